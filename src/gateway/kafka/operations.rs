//! Authorized operations (KIP-430): what the client may do with a resource, as a bit for each ACL operation.

use super::client::Client;
use highwater_broker::security::auth::Resource;
use highwater_protocol::types::security::Operation;

/// The value of a field whose operations the request did not ask for.
const NOT_REQUESTED: i32 = i32::MIN;

/// Returns the operations that the client may use on a resource.
pub(super) fn authorized(client: &Client, resource: Resource<'_>, is_requested: bool) -> i32 {
    use Operation as O;
    let applicable: &[Operation] = match resource {
        _ if !is_requested => return NOT_REQUESTED,
        Resource::Cluster if !client.broker.may(O::Describe, resource) => &[],
        Resource::Cluster => &[
            O::Create,
            O::Alter,
            O::Describe,
            O::ClusterAction,
            O::DescribeConfigs,
            O::AlterConfigs,
            O::IdempotentWrite,
        ],
        Resource::Group(_) => &[O::Read, O::Delete, O::Describe, O::DescribeConfigs, O::AlterConfigs],
        _ => &[O::Read, O::Write, O::Create, O::Delete, O::Alter, O::Describe, O::DescribeConfigs, O::AlterConfigs],
    };
    let allowed = applicable.iter().filter(|operation| client.broker.may(**operation, resource));
    allowed.map(|operation| 1 << operation.code()).sum()
}
