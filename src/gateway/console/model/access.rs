//! Clients, quotas, users and ACLs.

use super::{Paging, inputs, views};

inputs! {
    /// Selects connections to close, by the fields of the list of clients. All given fields must match.
    struct CloseClients {
        /// The node; all nodes by default.
        node: Option<u32>,
        /// The client's protocol.
        protocol: Option<String>,
        /// Its user.
        user: Option<String>,
        /// Its self-reported name.
        client_id: Option<String>,
        /// Whether to select only clients whose name is empty.
        unnamed: bool,
        /// Its host.
        host: Option<String>,
        /// The word `close`.
        confirm: String,
    }

    /// A quota to set or to remove.
    struct SetQuota {
        /// The user that it limits; `*` is the default for each user.
        user: Option<String>,
        /// The client id that it limits; `*` is the default for each client id.
        client_id: Option<String>,
        /// The start of the names of the topics that it limits, instead of a user; only for partitions and stored
        /// bytes.
        topic_prefix: Option<String>,
        /// What it limits: one of the `kinds` in the list of quotas.
        kind: String,
        /// The limit at each node, or for partitions and stored bytes in the cluster; null removes the quota.
        limit: Option<u64> as Rate,
        /// The kind again; needed only to remove the quota.
        confirm: Option<String>,
    }

    /// A user to create or to change.
    struct SetUser {
        /// The user's name.
        user: String,
        /// A new password, which ends the logins with the old one.
        password: Option<String>,
        /// Whether the user's logins are rejected.
        disabled: Option<bool>,
    }

    /// A user to delete.
    struct DeleteUser {
        /// The user's name.
        user: String,
        /// The user's name again.
        confirm: String,
    }

    /// An ACL to create or to delete.
    struct AclInput {
        /// The principal, such as `User:alice` or `User:*`.
        principal: String,
        /// One of the `resource_types` in the list of ACLs.
        resource_type: String,
        /// The resource's name, or `*`; not needed for the cluster.
        name: Option<String>,
        /// `literal` (the default) or `prefixed`.
        pattern_type: Option<String>,
        /// One of the `operations` in the list of ACLs.
        operation: String,
        /// The client's IP address; `*` by default.
        host: Option<String>,
        /// `allow` (the default) or `deny`.
        effect: Option<String>,
        /// The principal again; only needed to delete.
        confirm: Option<String>,
    }
}

views! {
    /// The caller.
    struct Identity {
        /// The principal whose ACLs apply.
        principal: String,
        /// Whether the ACLs do not apply.
        is_superuser: bool,
        /// The cluster's security mode.
        security_mode: String,
    }

    /// A page of clients.
    struct ClientList {
        /// The clients, the busiest first.
        items: Vec<ClientView>,
        /// The place of this page.
        paging: Paging,
        /// Whether clients are missing, because a node did not respond or has too many.
        is_partial: bool,
    }

    /// The connections of a client to one node.
    struct ClientView {
        /// The node.
        node: u32,
        /// The client's protocol.
        protocol: String,
        /// Its user.
        user: String,
        /// Its self-reported name.
        client_id: String,
        /// Its host.
        host: String,
        /// The number of its connections.
        connections: u64,
        /// For how long it has been connected.
        connected_s: u64,
        /// The bytes that it produces per second.
        produce_bytes_per_s: u64,
        /// The bytes that it fetches per second.
        fetch_bytes_per_s: u64,
        /// Its requests per second.
        requests_per_s: u64,
        /// The share of time for which quotas hold it.
        throttled_percent: u64,
    }

    /// The result of closing connections.
    struct ClosedClients {
        /// The number of connections that are being closed.
        connections: u64,
        /// The errors of the nodes whose connections may still be open.
        failures: Vec<String>,
    }

    /// A page of quotas.
    struct QuotaList {
        /// The quotas.
        items: Vec<QuotaView>,
        /// The place of this page.
        paging: Paging,
        /// All kinds of quotas.
        kinds: Vec<String>,
    }

    /// A quota.
    struct QuotaView {
        /// The user that it limits; `*` is the default for each user.
        user: Option<String>,
        /// The client id that it limits; `*` is the default for each client id.
        client_id: Option<String>,
        /// The start of the names of the topics that it limits.
        topic_prefix: Option<String>,
        /// What it limits.
        kind: String,
        /// The limit at each node, or for partitions and stored bytes in the cluster.
        limit: u64,
        /// The partitions or stored bytes that count against the limit now.
        used: Option<u64>,
    }

    /// A page of users.
    struct UserList {
        /// The users, by name.
        items: Vec<UserView>,
        /// The place of this page.
        paging: Paging,
    }

    /// A user, without secrets.
    struct UserView {
        /// The user's name.
        name: String,
        /// Whether the user's logins are rejected.
        disabled: bool,
        /// Whether the user has a password.
        has_password: bool,
        /// The number of the user's tokens.
        tokens: u64,
        /// The number of the user's access keys.
        access_keys: u64,
    }

    /// A page of ACLs.
    struct AclList {
        /// The ACLs.
        items: Vec<AclView>,
        /// The place of this page.
        paging: Paging,
        /// All types of resources.
        resource_types: Vec<String>,
        /// All operations.
        operations: Vec<String>,
    }

    /// An ACL.
    struct AclView {
        /// The principal.
        principal: String,
        /// The type of the resource.
        resource_type: String,
        /// The resource's name or prefix.
        name: String,
        /// `literal` or `prefixed`.
        pattern_type: String,
        /// The operation.
        operation: String,
        /// The client's IP address, or `*`.
        host: String,
        /// `allow` or `deny`.
        effect: String,
    }
}
