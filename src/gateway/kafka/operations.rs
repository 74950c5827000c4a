//! Authorized operations (KIP-430): what the connection's listener allows, as a bit for each of Kafka's ACL operations.

use super::client::Client;
use crate::auth::Permission;

const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
const DELETE: i32 = 1 << 6;
const ALTER: i32 = 1 << 7;
const DESCRIBE: i32 = 1 << 8;
const CLUSTER_ACTION: i32 = 1 << 9;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;
/// Operations that are allowed only on a listener whose config sets `manage`.
const ADMIN_OPERATIONS: i32 = CREATE | DELETE | ALTER | CLUSTER_ACTION | ALTER_CONFIGS;

/// Operations that apply to each kind of resource: topic, group and cluster.
pub(super) const TOPIC: i32 = READ | WRITE | CREATE | DELETE | ALTER | DESCRIBE | DESCRIBE_CONFIGS | ALTER_CONFIGS;
pub(super) const GROUP: i32 = READ | DELETE | DESCRIBE;
pub(super) const CLUSTER: i32 =
    CREATE | ALTER | DESCRIBE | CLUSTER_ACTION | DESCRIBE_CONFIGS | ALTER_CONFIGS | IDEMPOTENT_WRITE;

/// Returns those of `operations` that the client may use; `i32::MIN` if the request did not ask for them.
pub(super) fn authorized(client: &Client, operations: i32, is_requested: bool) -> i32 {
    match (is_requested, client.broker.caller().has_permission(Permission::Manage)) {
        (false, _) => i32::MIN,
        (true, true) => operations,
        (true, false) => operations & !ADMIN_OPERATIONS,
    }
}
