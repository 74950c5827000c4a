//! Answers to Kafka requests that the gateway does not support or advertise. Clients take a closed connection for a
//! network fault and retry for ever; these error codes make them stop and report the reason.

use super::{
    answer::Serve,
    client::Client,
    error::ErrorCode,
    wire::{self, message},
};

const NO_ACLS: &str = "ACLs are not served: listeners decide what their clients may do";
const NO_GROUP_PROTOCOL: &str = "the consumer group protocol is not served: set group.protocol=classic";
const NO_LOGINS: &str = "SASL is not served: set security.protocol to PLAINTEXT or SSL";
const NO_QUOTAS: &str = "client quotas are not served";
const NO_SHARE_GROUPS: &str = "share groups are not served";

/// Refuses requests whose answers have a single top-level error code.
macro_rules! refuse {
    ($($request:ident $code:ident $($said:ident)?,)*) => {$(
        impl Serve for wire::$request {
            async fn serve(self, _: &Client, _: i16) -> Self::Response {
                message!(Self::Response { error_code: ErrorCode::$code.into() $(, error_message: Some($said.into()))? })
            }
        }
    )*};
}

refuse! {
    SaslHandshakeRequest UnsupportedSaslMechanism,
    SaslAuthenticateRequest IllegalSaslState NO_LOGINS,
    AddOffsetsToTxnRequest TransactionalIdAuthorizationFailed,
    EndTxnRequest TransactionalIdAuthorizationFailed,
    DescribeAclsRequest SecurityDisabled NO_ACLS,
    DescribeClientQuotasRequest UnsupportedVersion NO_QUOTAS,
    ConsumerGroupHeartbeatRequest UnsupportedVersion NO_GROUP_PROTOCOL,
    ShareGroupHeartbeatRequest UnsupportedVersion NO_SHARE_GROUPS,
}

impl Serve for wire::CreateAclsRequest {
    async fn serve(self, _: &Client, _: i16) -> Self::Response {
        let (error_code, error_message) = (ErrorCode::SecurityDisabled.into(), Some(NO_ACLS.into()));
        let result = message!(wire::create_acls_response::AclCreationResult { error_code, error_message });
        message!(Self::Response { results: vec![result; self.creations.len()] })
    }
}

impl Serve for wire::DeleteAclsRequest {
    async fn serve(self, _: &Client, _: i16) -> Self::Response {
        let (error_code, error_message) = (ErrorCode::SecurityDisabled.into(), Some(NO_ACLS.into()));
        let result = message!(wire::delete_acls_response::DeleteAclsFilterResult { error_code, error_message });
        message!(Self::Response { filter_results: vec![result; self.filters.len()] })
    }
}

impl Serve for wire::AlterClientQuotasRequest {
    async fn serve(self, _: &Client, _: i16) -> Self::Response {
        use wire::{alter_client_quotas_request as asked, alter_client_quotas_response as told};
        let entity = |one: asked::EntityData| {
            message!(told::EntityData { entity_type: one.entity_type, entity_name: one.entity_name })
        };
        let entry = |entry: asked::EntryData| {
            message!(told::EntryData {
                error_code: ErrorCode::UnsupportedVersion.into(),
                error_message: Some(NO_QUOTAS.into()),
                entity: entry.entity.into_iter().map(entity).collect(),
            })
        };
        message!(Self::Response { entries: self.entries.into_iter().map(entry).collect() })
    }
}
