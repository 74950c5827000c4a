//! ApiVersions: the first request of most clients.

use super::{
    answer::{Api, Call, PendingReply, failed, reply},
    apis::SERVED,
    client::Client,
    error::ErrorCode,
    wire::{ApiVersionsRequest, ApiVersionsResponse, api_versions_response::ApiVersion, message},
};
use futures_util::FutureExt;
use std::rc::Rc;

/// The newest version of the ApiVersions request that the gateway can decode.
const NEWEST: i16 = 4;

impl Api for ApiVersionsRequest {
    async fn begin(_: &Rc<Client>, call: Call) -> PendingReply {
        let (error, version) = match call.version {
            // A request in a newer version gets an error in version 0, which every client can read; the client then
            // retries.
            ..=NEWEST => match call.decode::<Self>() {
                Ok(request) if call.version >= 3 && !is_sound(&request) => (ErrorCode::InvalidRequest, call.version),
                Ok(_) => (ErrorCode::None, call.version),
                Err(ended) => return failed(ended),
            },
            _ => (ErrorCode::UnsupportedVersion, 0),
        };

        let key = |served: &super::apis::Served| {
            message!(ApiVersion { api_key: served.key, min_version: served.oldest, max_version: served.newest })
        };
        let api_keys = SERVED.iter().map(key).collect();
        let answer = message!(ApiVersionsResponse { error_code: error.into(), api_keys, finalized_features_epoch: -1 });
        std::future::ready(reply::<Self>(call.correlation, version, &answer)).boxed_local()
    }
}

/// Checks the client software's name and version by Kafka's rule: letters, digits, dots and dashes, alphanumeric at
/// both ends.
fn is_sound(request: &ApiVersionsRequest) -> bool {
    let is_name = |name: &str| {
        let ends = [name.chars().next(), name.chars().next_back()];
        ends.iter().all(|end| end.is_some_and(|c| c.is_ascii_alphanumeric()))
            && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-'))
    };
    is_name(&request.client_software_name) && is_name(&request.client_software_version)
}
