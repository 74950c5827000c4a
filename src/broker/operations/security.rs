//! Requests that change and list users, tokens, ACLs and quotas. `handle_request` has authorized them.

use super::{COMMAND_TIMEOUT, changes::change_refused};
use crate::{
    Broker,
    controller::{
        machine::{ChangeSecurity, Command, Subject},
        rejection_to_api_error,
    },
    security::{
        acl::Decision,
        auth::{Proof, Resource, Rights, Security},
    },
};
use highwater_protocol::{
    api::{self, AccessTrace, Done, Refused},
    construct, limits,
    types::security::{
        CLUSTER_NAME, Effect, Operation, Principal, ResourceType, SecurityChange, SecurityMode, TokenId, Verifier,
    },
};
use ring::rand::{SecureRandom as _, SystemRandom};
use std::time::Duration;

/// Longest wait for the changes that other nodes have accepted.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);

impl Broker {
    /// Returns the security state with all changes that were made before the call, at any node. Without a reachable
    /// controller, returns the state that this node has.
    pub(super) async fn newest_security(&self) -> Security {
        let _ = self.controller.sync(SYNC_TIMEOUT).await;
        self.controller.metadata().security.clone()
    }

    pub(super) async fn alter_security(&self, mut request: api::AlterSecurity) -> Result<Done, Refused> {
        let before = self.newest_security().await;
        if request.changes.iter().any(|change| matches!(change, SecurityChange::CreateToken(_))) {
            let room = limits::SECURITY_CHANGES_MAX.saturating_sub(request.changes.len());
            let removals = self.long_expired_tokens(&before).await.into_iter().map(SecurityChange::RevokeToken);
            request.changes.splice(..0, removals.take(room));
        }

        let after = before.with_changes(&request.changes).map_err(|rejection| rejection_to_api_error(&rejection))?;
        if !self.caller().principal().is_system() {
            let checked = request.changes.iter().try_for_each(SecurityChange::validate_request);
            checked.map_err(|error| Refused::new(api::Code::BadSetting, error.to_string()))?;
        }
        self.check_no_lockout(&before, &after)?;
        self.check_all_nodes_can_enforce(&before, &after)?;
        if !request.changes.is_empty()
            && !self.controller.has_feature_level(limits::STORAGE_QUOTAS_SINCE, COMMAND_TIMEOUT).await
        {
            // No quota of storage exists yet that could be removed.
            request
                .changes
                .retain(|it| !matches!(it, SecurityChange::SetQuota { kind, limit: None, .. } if kind.is_storage()));
        }
        let Some(level) = request.changes.iter().map(SecurityChange::feature_level).max() else { return Ok(Done {}) };
        self.controller.ensure_feature_level(level, COMMAND_TIMEOUT).await?;
        let seed = self.seed_for(&before);
        self.execute_command(Command::ChangeSecurity(ChangeSecurity { changes: request.changes, seed })).await?;
        Ok(Done {})
    }

    /// Returns the tokens that have been expired for [`limits::EXPIRED_TOKEN_KEPT_MS`], by the clock of every node that
    /// responds.
    async fn long_expired_tokens(&self, security: &Security) -> Vec<TokenId> {
        let expired_by = |now_ms: u64| -> Vec<_> {
            let is_old = |at_ms: u64| at_ms.saturating_add(limits::EXPIRED_TOKEN_KEPT_MS) < now_ms;
            security.tokens().filter(|token| token.expires_at_ms.is_some_and(is_old)).map(|token| token.id).collect()
        };
        if expired_by(self.env.now_ms()).is_empty() {
            return Vec::new();
        }

        let clocks = self.read_clocks().await;
        let slowest_ms = clocks.offsets_ms.iter().filter_map(|(_, offset_ms)| *offset_ms).min().unwrap_or(0);
        expired_by(clocks.now_ms.saturating_add_signed(slowest_ms))
    }

    /// Rejects a change after which its own caller could not undo it.
    fn check_no_lockout(&self, before: &Security, after: &Security) -> Result<(), Refused> {
        let caller = self.caller();
        let client = self.identity.client();
        let is_administrator =
            |it: &Security| it.acls().allows(client, Operation::Alter, ResourceType::Cluster, CLUSTER_NAME);
        // Under enforcement, any other caller can only have changed quotas.
        let has_rights_to_lose = before.mode() != SecurityMode::Enforce || is_administrator(before);
        if after.mode() != SecurityMode::Enforce || caller.rights == Rights::Superuser || !has_rights_to_lose {
            return Ok(());
        }

        let can_log_in = caller.login.as_ref().is_none_or(|login| match login.proof {
            // The caller may change its own password.
            Proof::Password { .. } | Proof::Token(_) | Proof::AccessKey { .. } => {
                let has_password = after.users().any(|(name, it)| *name == login.user && !it.credentials.is_empty());
                let now_ms = self.env.now_ms();
                let mut valid_tokens = after.tokens().filter(|it| it.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
                !after.is_disabled(&login.user) && (has_password || valid_tokens.any(|it| it.user == login.user))
            }
            Proof::Certificate | Proof::External => !after.is_disabled(&login.user),
        });
        let problem = if caller.login.is_none() && before.mode() != SecurityMode::Enforce {
            "an anonymous client cannot switch enforcement on; log in as a user that may alter the cluster".into()
        } else if !is_administrator(after) {
            format!(
                "{} would be locked out: no ACL would allow it to alter the cluster; \
                 add one, or make the change as another administrator",
                client.principal
            )
        } else if !can_log_in {
            format!(
                "{} would be locked out: it could not log in; make the change as another administrator",
                client.principal
            )
        } else {
            return Ok(());
        };
        Err(change_refused(problem))
    }

    /// Rejects the start of enforcement while a node is down: if it returned without a reachable controller, it would
    /// not know that the cluster has ACLs.
    fn check_all_nodes_can_enforce(&self, before: &Security, after: &Security) -> Result<(), Refused> {
        if after.mode() != SecurityMode::Enforce || before.mode() == SecurityMode::Enforce {
            return Ok(());
        }
        match self.controller.metadata().nodes.keys().find(|node| !self.is_alive(**node)) {
            Some(node) => Err(change_refused(format!(
                "cannot switch enforcement on while node {node} is unreachable; start or remove that node first"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the random seed that the first change of the security state needs; an empty one for later changes.
    pub fn seed_for(&self, security: &Security) -> Verifier {
        if !security.is_unused() {
            return Verifier::default();
        }
        let mut seed = vec![0; 32];
        if !self.env.is_simulated() {
            SystemRandom::new().fill(&mut seed).expect("the operating system should provide random bytes");
        }
        Verifier(seed)
    }

    pub(super) fn describe_security(&self) -> api::SecurityDescription {
        api::SecurityDescription {
            mode: self.controller.metadata().security.mode(),
            principal: self.caller().principal(),
            is_superuser: self.caller().rights == Rights::Superuser,
        }
    }

    pub(super) async fn list_users(&self) -> api::UserList {
        let security = self.newest_security().await;
        let users = security.users().map(|(name, user)| api::UserInfo {
            name: name.clone(),
            disabled: user.disabled,
            credentials: user.credentials.iter().map(|(it, _)| (it.mechanism, it.iterations)).collect(),
        });
        let tokens = security.tokens().map(|token| api::TokenInfo {
            id: token.id,
            user: token.user.clone(),
            expires_at_ms: token.expires_at_ms,
            description: token.description.clone(),
        });
        let access_keys = security
            .access_keys()
            .map(|key| api::AccessKeyInfo::new(key.id.clone(), key.user.clone(), key.description.clone()));
        api::UserList { users: users.collect(), tokens: tokens.collect(), access_keys: access_keys.collect() }
    }

    pub(super) async fn list_acls(&self, request: &api::ListAcls) -> api::AclList {
        let security = self.newest_security().await;
        api::AclList { acls: security.acls().iter().filter(|acl| request.filter.matches(acl)).cloned().collect() }
    }

    pub(super) async fn list_quotas(&self) -> api::QuotaList {
        api::QuotaList { quotas: self.newest_security().await.quotas().cloned().collect() }
    }

    pub(super) async fn trace_access(&self, request: api::TraceAccess) -> api::AccessTrace {
        let api::ExplainAccess { principal, host, operation, resource_type, name } = &request.access;
        let may_describe = self.may(Operation::Describe, Resource::Cluster);
        if may_describe {
            self.newest_security().await;
        }

        let metadata = self.controller.metadata();
        let name = if *resource_type == ResourceType::Cluster { CLUSTER_NAME } else { name };
        let groups: Vec<_> = request.groups.iter().cloned().map(Principal::Group).collect();
        let own = self.identity.client();
        let groups = if groups.is_empty() && principal == own.principal { own.groups } else { &groups };
        let subject = Subject { principal, groups, host: *host };
        let mut decision = Decision::new(&metadata, self.controller.feature_level(), subject, false);
        decision.steps = Some(Vec::new());
        let is_allowed = decision.allows(*operation, (*resource_type, name));

        let mut steps = decision.steps.unwrap_or_default();
        // The further steps name the topics whose copies this one holds.
        if !may_describe && !self.may(Operation::Describe, Resource::Topic(name)) {
            steps.truncate(1);
        }
        let effect = if is_allowed { Effect::Allow } else { Effect::Deny };
        let deciding = steps.iter().filter_map(|step| step.acl.as_ref()).find(|acl| acl.effect == effect).cloned();
        let is_disabled = matches!(principal, Principal::User(user) if metadata.security.is_disabled(user));
        let mode = metadata.security.mode();
        let explanation =
            api::AccessExplanation { mode, is_allowed: is_allowed && !is_disabled, is_disabled, deciding };
        construct!(AccessTrace { explanation, steps })
    }
}
