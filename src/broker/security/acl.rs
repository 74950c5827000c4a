//! Authorization of a handle's caller, by principal, operation and resource.
//!
//! **Invariants**
//! - Every decision reads the newest snapshot of the security state. Nothing is cached, so nothing can be stale.
//! - A denial by name does not depend on whether the resource exists. By id, a topic that the caller may not describe
//!   is indistinguishable from one that does not exist.
//! - A node whose security state may be outdated denies everything, except to superusers. One that has been cut off
//!   from the controller for too long serves no records (`freshness`).

mod audit;
mod derived;
mod freshness;
mod groups;
mod requests;

pub(crate) use derived::Decision;
pub use groups::AuthorizedGroups;
pub(crate) use groups::DeniedOffsets;
pub(crate) use requests::check_reserved_names;

use crate::{
    Broker,
    controller::machine::{Metadata, Subject},
    security::auth::{Audit, Caller, GatewayProtocol, Resource, Rights, Security},
};
use highwater_protocol::{
    api::{Code, ErrorCode, NodeState, Refused},
    types::{
        GroupName, TopicId, kafka_group,
        security::{CLUSTER_NAME, Host, Operation, Principal, ResourceType, SecurityMode},
    },
};
use std::{borrow::Cow, sync::Arc, time::Duration};

/// Interval at which a request checks whether its node has caught up with the controller.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest sleep before an expiry is compared with the wall clock again, which may have been set meanwhile.
const EXPIRY_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A handle's caller, with the values that ACLs are compared with.
pub(crate) struct Identity {
    pub(crate) caller: Caller,
    principal: Principal,
    groups: Vec<Principal>,
    host: Host,
}

impl Identity {
    pub(crate) fn new(caller: Caller) -> Self {
        let groups = caller.login.iter().flat_map(|login| &login.groups).cloned().map(Principal::Group).collect();
        Self { principal: caller.principal(), groups, host: caller.host(), caller }
    }

    pub(crate) fn client(&self) -> Subject<'_> {
        Subject { principal: &self.principal, groups: &self.groups, host: self.host }
    }
}

impl Broker {
    fn decision<'a>(&'a self, metadata: &'a Metadata) -> Decision<'a> {
        let is_rocketmq = self.caller().gateway == Some(GatewayProtocol::RocketMq);
        Decision::new(metadata, self.controller.feature_level(), self.identity.client(), is_rocketmq)
    }

    /// Whether the ACLs allow an operation, whatever the security mode.
    fn is_allowed(&self, metadata: &Metadata, operation: Operation, resource: Resource<'_>) -> bool {
        named(metadata, resource)
            .is_some_and(|(resource_type, name)| self.decision(metadata).allows(operation, (resource_type, &name)))
    }

    fn denial(&self, metadata: &Metadata, operation: Operation, resource: Resource<'_>) -> Refused {
        let principal = &self.identity.principal;
        // Clients retry for as long as their metadata has the topic, so only one that they cannot look up is hidden.
        if let Resource::TopicId(topic) = resource
            && !self.is_allowed(metadata, Operation::Describe, resource)
            && !self.is_allowed(metadata, Operation::DescribeConfigs, resource)
        {
            return hidden_topic_error(topic, principal);
        }

        let resource = visible(metadata, resource);
        let code = match resource {
            Resource::Cluster => ErrorCode::CLUSTER_DENIED,
            Resource::Topic(_) | Resource::TopicId(_) => ErrorCode::TOPIC_DENIED,
            Resource::Group(_) => ErrorCode::GROUP_DENIED,
            Resource::TransactionalId(_) => ErrorCode::TRANSACTIONAL_ID_DENIED,
        };
        let advice = if *principal == Principal::Anonymous { "log in" } else { "ask an administrator for an ACL" };
        let cause = self.missing_origin(metadata, operation, resource).unwrap_or_default();
        Refused::with_error_code(code, format!("{principal} is not allowed to {operation} {resource}{cause}; {advice}"))
    }

    /// Describes the right on another topic that a denied operation on a copy lacks, if the caller may see the copy.
    fn missing_origin(&self, metadata: &Metadata, operation: Operation, resource: Resource<'_>) -> Option<String> {
        let Resource::Topic(name) = resource else { return None };
        let mut decision = self.decision(metadata);
        decision.allows(operation, (ResourceType::Topic, name));
        let (operation, origin) =
            decision.missing.filter(|_| self.is_allowed(metadata, Operation::Describe, resource))?;
        Some(format!(
            ": it holds copies of the records of topic {origin}, so that needs the right to {operation} {origin}"
        ))
    }
}

/// Replaces a topic's id by its name, if the topic exists.
fn visible<'a>(metadata: &'a Metadata, resource: Resource<'a>) -> Resource<'a> {
    match resource {
        Resource::TopicId(topic) => metadata.name_of(topic).map_or(resource, |name| Resource::Topic(name.as_str())),
        named => named,
    }
}

/// Returns what ACLs call a resource; `None` for the id of a topic that does not exist.
fn named<'a>(metadata: &'a Metadata, resource: Resource<'a>) -> Option<(ResourceType, Cow<'a, str>)> {
    match visible(metadata, resource) {
        Resource::Cluster => Some((ResourceType::Cluster, CLUSTER_NAME.into())),
        Resource::Topic(name) => Some((ResourceType::Topic, name.into())),
        Resource::TopicId(_) => None,
        Resource::Group(name) => Some((ResourceType::Group, kafka_group::acl_name(name))),
        Resource::TransactionalId(name) => Some((ResourceType::TransactionalId, name.into())),
    }
}

fn hidden_topic_error(topic: TopicId, principal: &Principal) -> Refused {
    Refused::new(Code::UnknownTopic, format!("topic {topic} does not exist, or {principal} may not describe it"))
}

/// Whether a listener with `manage = false` forbids an operation.
fn is_administrative(operation: Operation) -> bool {
    use Operation as O;
    matches!(operation, O::All | O::Create | O::Delete | O::Alter | O::AlterConfigs | O::ClusterAction)
}

impl Broker {
    /// Returns the security state, for a handle with any caller. Fails with `NotReady` while it may be outdated.
    pub fn security(&self) -> Result<Arc<Security>, Refused> {
        self.controller.with_metadata(|metadata| {
            self.check_caught_up(metadata)?;
            Ok(Arc::new(metadata.security.clone()))
        })
    }

    /// Checks that the caller may perform an operation. A denial is written to the audit log.
    pub fn check(&self, operation: Operation, resource: Resource<'_>) -> Result<(), Refused> {
        self.controller.with_metadata(|metadata| {
            let mode = self.mode_for_caller(metadata)?;
            if is_administrative(operation) {
                self.caller().check_can_manage()?;
            }
            self.check_fresh(operation, resource)?;
            if mode == SecurityMode::Off || self.is_allowed(metadata, operation, resource) {
                return Ok(());
            }

            // An unknown id is no denial: clients send those of deleted topics.
            if named(metadata, resource).is_some() {
                let log = if mode == SecurityMode::Enforce { Audit::denied } else { Audit::would_deny };
                log(&self.audit, self.caller(), &operation, &visible(metadata, resource));
            }
            match mode {
                SecurityMode::Enforce => Err(self.denial(metadata, operation, resource)),
                _ => Ok(()),
            }
        })
    }

    /// Whether the caller may perform an operation. A denial is not logged, so this is for filtering lists.
    pub fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.controller.with_metadata(|metadata| {
            let Ok(mode) = self.mode_for_caller(metadata) else { return false };
            if mode == SecurityMode::Audit && operation == Operation::Describe {
                self.log_if_nothing_is_visible(metadata, resource);
            }
            (self.caller().can_manage || !is_administrative(operation))
                && (mode != SecurityMode::Enforce || self.is_allowed(metadata, operation, resource))
        })
    }

    /// Logs an item of a list that enforcement will leave empty. Hiding the resources of others is no denial.
    fn log_if_nothing_is_visible(&self, metadata: &Metadata, resource: Resource<'_>) {
        let Some((resource_type, _)) = named(metadata, resource) else { return };
        let sees = |resource_type| self.acls_allow_any(Operation::Describe, resource_type);
        if resource != Resource::Cluster
            && !sees(resource_type)
            && !sees(ResourceType::Cluster)
            && !self.is_allowed(metadata, Operation::Describe, resource)
        {
            self.audit.would_deny(self.caller(), &"list", &format_args!("{resource_type}s"));
        }
    }

    /// Whether a resource appears in the caller's view of the cluster's state. `Describe` on the cluster shows all.
    pub(crate) fn may_list(&self, resource: Resource<'_>) -> bool {
        self.may(Operation::Describe, resource) || self.may(Operation::Describe, Resource::Cluster)
    }

    /// Whether the caller may look up a topic. Kafka's requests about settings do not require `Describe`.
    pub(crate) fn may_look_up(&self, topic: Resource<'_>) -> bool {
        self.may(Operation::Describe, topic) || self.may(Operation::DescribeConfigs, topic)
    }

    /// Like [`may_look_up`](Self::may_look_up), for an existing topic that the caller has named. The mode `audit` logs
    /// it.
    pub(crate) fn may_look_up_named(&self, topic: &str) -> bool {
        let (resource, is_audited) = (Resource::Topic(topic), self.assumed_security_mode() == SecurityMode::Audit);
        if is_audited && !self.acls_allow(Operation::DescribeConfigs, resource) {
            let _ = self.check(Operation::Describe, resource);
        }
        self.may_look_up(resource)
    }

    /// Whether the ACLs allow an operation, whatever the security mode. Selects among alternative rights to check.
    pub(crate) fn acls_allow(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.controller.with_metadata(|metadata| self.is_allowed(metadata, operation, resource))
    }

    /// Whether an ACL other than one for all consumer groups lets the caller read this one.
    pub(crate) fn is_named_reader_of(&self, group: &GroupName) -> bool {
        let name = kafka_group::acl_name(group.as_str());
        self.controller.metadata().security.acls().allows_by_name(
            self.identity.client(),
            Operation::Read,
            ResourceType::Group,
            &name,
        )
    }

    /// Checks that a caller who may read all consumer groups may add a source to the topics of one. Its members could
    /// no longer read those, unless they may read that source.
    pub(crate) fn check_locks_out_no_member(&self, group: &GroupName, source: &str) -> Result<(), Refused> {
        let name = kafka_group::acl_name(group.as_str());
        if !self.controller.metadata().security.acls().has_member_without(&name, source) {
            return Ok(());
        }
        self.check(Operation::Alter, Resource::Cluster).map_err(|error| match error.code {
            Code::Denied => {
                let message = format!(
                    "consumer group {group} belongs to users who may not read topic {source}; use another group"
                );
                Refused::with_error_code(ErrorCode::GROUP_DENIED, message)
            }
            _ => error,
        })
    }

    /// Like [`acls_allow`](Self::acls_allow), for at least one resource of a type.
    fn acls_allow_any(&self, operation: Operation, resource_type: ResourceType) -> bool {
        self.controller.metadata().security.acls().allows_any(self.identity.client(), operation, resource_type)
    }

    /// Calls `find_denial` now and after each change of the security state, until it returns a value. A request that
    /// waits selects on this, so that it ends when its caller loses a right.
    pub(crate) async fn until_denied<T>(&self, find_denial: impl Fn() -> Option<T>) -> T {
        let mut changes = self.controller.watch_security_version();
        loop {
            if let Some(denial) = find_denial() {
                return denial;
            }
            // `self` keeps the sender alive, so this does not fail.
            let _ = changes.changed().await;
        }
    }

    /// Checks what every request requires: a caller whose user has not been revoked, and a node that can tell.
    pub fn check_login(&self) -> Result<(), Refused> {
        self.controller.with_metadata(|metadata| self.mode_for_caller(metadata).map(drop))
    }

    /// Resolves when the caller's login ends: its user is disabled, or its credential is changed, deleted or expired.
    /// The gateway must then close the connection. Never resolves for an anonymous caller.
    pub fn revoked(&self) -> impl Future<Output = Refused> + Send + 'static + use<> {
        let broker = self.clone();
        async move {
            let Some(login) = &broker.caller().login else { return std::future::pending().await };
            let mut changes = broker.controller.watch_security_version();
            loop {
                changes.mark_unchanged();
                let now_ms = broker.env.now_ms();
                let checked = broker.controller.with_metadata(|it| login.check_credential(&it.security, now_ms));
                if let Err(error) = checked {
                    return error;
                }

                // `broker` keeps the sender alive, so `changed` does not fail.
                match login.expires_at_ms.map(|expiry| Duration::from_millis(expiry - now_ms)) {
                    Some(left) => {
                        let _ = tokio::time::timeout(left.min(EXPIRY_CHECK_INTERVAL_MAX), changes.changed()).await;
                    }
                    None => drop(changes.changed().await),
                }
            }
        }
    }

    /// Fails if the caller may do nothing at present, so that a list which is filtered by its rights would be empty.
    pub(crate) fn check_rights_are_known(&self) -> Result<(), Refused> {
        self.controller.with_metadata(|metadata| self.mode_for_caller(metadata).map(drop))
    }

    /// Returns the mode in which ACLs apply to the caller, or the reason why it may do nothing.
    fn mode_for_caller(&self, metadata: &Metadata) -> Result<SecurityMode, Refused> {
        let caller = self.caller();
        match caller.rights {
            Rights::None => Err(Refused::new(Code::Denied, "the request has no caller; report this as a bug")),
            Rights::Superuser => Ok(SecurityMode::Off),
            Rights::Acls => {
                self.check_caught_up(metadata)?;
                if let Some(login) = &caller.login {
                    login.check_user(&metadata.security)?;
                }
                Ok(metadata.security.mode())
            }
        }
    }

    /// Fails if the node has not caught up with the controller since its start. The exception is a node that has
    /// never seen security state and reaches no controller leader: a cluster without security outlasts its controller.
    fn check_caught_up(&self, metadata: &Metadata) -> Result<(), Refused> {
        // A restarted follower remembers its last leader.
        let is_gone = |leader| {
            self.node_fault() == Some(NodeState::Isolated)
                || self.controller.replica_health().has_session_expired(leader)
        };
        if self.controller.has_caught_up(metadata)
            || (!self.controller.has_seen_security(metadata) && self.controller.leader().is_none_or(is_gone))
        {
            return Ok(());
        }
        Err(not_caught_up_error())
    }

    /// Whether requests are rejected because the node has not caught up with the controller.
    pub(crate) fn may_be_outdated(&self) -> bool {
        self.controller.with_metadata(|metadata| self.check_caught_up(metadata).is_err())
    }

    /// Waits until the node has caught up with the controller since its start, for at most `timeout`.
    pub(crate) async fn wait_until_caught_up(&self, timeout: Duration) -> Result<(), Refused> {
        let caught_up = async {
            while !self.has_caught_up() {
                tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        self.controller.delays().timeout(timeout, caught_up).await.map_err(|_| not_caught_up_error())
    }
}

fn not_caught_up_error() -> Refused {
    let message = "this node has not caught up with the cluster's metadata since its start; if most nodes are lost, use a \
                   superuser listener";
    Refused::new(Code::NotReady, message)
}
