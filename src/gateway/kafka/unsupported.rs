//! Responses to Kafka requests that the gateway does not support or advertise. Clients treat a closed connection as a
//! network fault and retry forever; these error codes make them stop and report the reason.

use super::{
    client::Client,
    error::ErrorCode,
    handler::SimpleHandler,
    wire::{self, message},
};

const ACLS_UNSUPPORTED: &str = "ACLs are not supported; permissions are configured per listener";
const CONSUMER_PROTOCOL_UNSUPPORTED: &str = "group.protocol=consumer is not supported; set group.protocol=classic";
const SASL_UNSUPPORTED: &str = "SASL is not supported; set security.protocol to PLAINTEXT or SSL";
const QUOTAS_UNSUPPORTED: &str = "client quotas are not supported";
const SHARE_GROUPS_UNSUPPORTED: &str = "share groups are not supported";

/// Rejects requests whose responses have a single top-level error code.
macro_rules! reject {
    ($($request:ident $code:ident $($text:ident)?,)*) => {$(
        impl SimpleHandler for wire::$request {
            async fn handle(self, _: &Client, _: i16) -> Self::Response {
                message!(Self::Response { error_code: ErrorCode::$code.into() $(, error_message: Some($text.into()))? })
            }
        }
    )*};
}

reject! {
    SaslHandshakeRequest UnsupportedSaslMechanism,
    SaslAuthenticateRequest IllegalSaslState SASL_UNSUPPORTED,
    AddOffsetsToTxnRequest TransactionalIdAuthorizationFailed,
    EndTxnRequest TransactionalIdAuthorizationFailed,
    DescribeAclsRequest SecurityDisabled ACLS_UNSUPPORTED,
    DescribeClientQuotasRequest UnsupportedVersion QUOTAS_UNSUPPORTED,
    ConsumerGroupHeartbeatRequest UnsupportedVersion CONSUMER_PROTOCOL_UNSUPPORTED,
    ShareGroupHeartbeatRequest UnsupportedVersion SHARE_GROUPS_UNSUPPORTED,
}

impl SimpleHandler for wire::CreateAclsRequest {
    async fn handle(self, _: &Client, _: i16) -> Self::Response {
        let error_code = ErrorCode::SecurityDisabled.into();
        let error_message = Some(ACLS_UNSUPPORTED.into());
        let result = message!(wire::create_acls_response::AclCreationResult { error_code, error_message });
        message!(Self::Response { results: vec![result; self.creations.len()] })
    }
}

impl SimpleHandler for wire::DeleteAclsRequest {
    async fn handle(self, _: &Client, _: i16) -> Self::Response {
        let error_code = ErrorCode::SecurityDisabled.into();
        let error_message = Some(ACLS_UNSUPPORTED.into());
        let result = message!(wire::delete_acls_response::DeleteAclsFilterResult { error_code, error_message });
        message!(Self::Response { filter_results: vec![result; self.filters.len()] })
    }
}

impl SimpleHandler for wire::AlterClientQuotasRequest {
    async fn handle(self, _: &Client, _: i16) -> Self::Response {
        use wire::{alter_client_quotas_request as request, alter_client_quotas_response as response};
        let entity = |entity: request::EntityData| {
            message!(response::EntityData { entity_type: entity.entity_type, entity_name: entity.entity_name })
        };
        let entry = |entry: request::EntryData| {
            message!(response::EntryData {
                error_code: ErrorCode::UnsupportedVersion.into(),
                error_message: Some(QUOTAS_UNSUPPORTED.into()),
                entity: entry.entity.into_iter().map(entity).collect(),
            })
        };
        message!(Self::Response { entries: self.entries.into_iter().map(entry).collect() })
    }
}
