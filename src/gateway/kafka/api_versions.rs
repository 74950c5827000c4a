//! ApiVersions: the first request of most clients.

use super::{
    apis::SUPPORTED,
    error::ErrorCode,
    handler::{PendingResponse, RawRequest, close_connection_with, encode_response},
    wire::{
        ApiVersionsRequest, ApiVersionsResponse,
        api_versions_response::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey},
        message,
    },
};
use futures_util::FutureExt;

/// The newest version of the ApiVersions request that the gateway can decode.
const MAX_VERSION: i16 = 4;
/// The first version that reports features.
const FEATURES_MIN_VERSION: i16 = 3;
/// Kafka's features that are enabled, each with its level. `metadata.version` is that of Kafka 4.2 (`4.2-IV1`), whose
/// requests are served: consoles show it as the version, and clients choose no request by it.
const FEATURES: &[(&str, i16)] =
    &[("metadata.version", 29), ("transaction.version", 2), ("group.version", 1), ("share.version", 1)];

/// Responds with the supported versions, also before login.
pub(super) fn respond(raw: &RawRequest) -> PendingResponse {
    let (error, version) = match raw.version {
        // A request in a newer version gets an error in version 0, which every client can read; the client then
        // retries.
        ..=MAX_VERSION => match raw.decode::<ApiVersionsRequest>() {
            Ok(request) if raw.version >= 3 && !has_valid_software_info(&request) => {
                (ErrorCode::InvalidRequest, raw.version)
            }
            Ok(_) => (ErrorCode::None, raw.version),
            Err(reason) => return close_connection_with(reason),
        },
        _ => (ErrorCode::UnsupportedVersion, 0),
    };

    let to_api_version = |spec: &super::apis::ApiSpec| {
        message!(ApiVersion { api_key: spec.key, min_version: spec.min_version, max_version: spec.max_version })
    };
    let api_keys = SUPPORTED.iter().map(to_api_version).collect();
    let mut response = message!(ApiVersionsResponse { error_code: error.into(), api_keys });
    if version >= FEATURES_MIN_VERSION {
        response.finalized_features_epoch = 0;
        for &(name, level) in FEATURES {
            let supported = message!(SupportedFeatureKey { name: name.into(), min_version: level, max_version: level });
            let finalized =
                message!(FinalizedFeatureKey { name: name.into(), min_version_level: level, max_version_level: level });
            response.supported_features.push(supported);
            response.finalized_features.push(finalized);
        }
    }
    std::future::ready(encode_response::<ApiVersionsRequest>(raw.correlation_id, version, &response)).boxed_local()
}

/// Checks the client software's name and version by Kafka's rule: letters, digits, dots and dashes, alphanumeric at
/// both ends.
fn has_valid_software_info(request: &ApiVersionsRequest) -> bool {
    let is_valid = |name: &str| {
        let ends = [name.chars().next(), name.chars().next_back()];
        ends.iter().all(|end| end.is_some_and(|c| c.is_ascii_alphanumeric()))
            && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-'))
    };
    is_valid(&request.client_software_name) && is_valid(&request.client_software_version)
}
