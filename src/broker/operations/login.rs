//! A gateway's access to logins and to the audit log.

use crate::{
    Broker,
    config::Listener,
    security::auth::{Audit, Authenticator, Caller, Rights},
};
use highwater_protocol::{
    api::{Code, Refused},
    types::security::SecurityMode,
};
use std::{sync::Arc, time::Duration};

/// Longest wait for the credentials that another node has accepted.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which the ignored credentials of an open connection are logged again.
const IGNORED_LOGIN_INTERVAL: Duration = Duration::from_secs(60);

impl Broker {
    /// Has the node's certificates and credential files read again, in the background. Each reader logs its result.
    pub fn reload_credentials(&self) {
        self.logins.reload();
    }

    /// Subscribes to the calls of [`reload_credentials`](Self::reload_credentials).
    pub fn watch_reloads(&self) -> tokio::sync::watch::Receiver<()> {
        self.logins.reloads.subscribe()
    }

    /// Begins the background work of reloading some of those files.
    pub fn begin_reload(&self, name: &'static str) -> crate::runtime::Reload {
        crate::runtime::Reload::new(self.controller.background(), name)
    }

    /// Returns the node's authenticator.
    pub fn authenticator(&self) -> Authenticator {
        let controller = self.controller.clone();
        // Outdated users would reject valid credentials, with an error that clients do not retry.
        Authenticator::new(self.logins.clone(), move || {
            controller.with_metadata(|metadata| match controller.has_caught_up(metadata) {
                true => Ok(Arc::new(metadata.security.clone())),
                false => Err(Refused::new(
                    Code::NotReady,
                    "this node has not loaded the cluster's users yet: try again, or use a superuser listener if most \
                     nodes are lost",
                )),
            })
        })
    }

    /// Makes sure that this node knows a login that another node has accepted, unless that login has ended since.
    ///
    /// # Errors
    /// Fails with a retriable error if the node does not know the login, and cannot reach the controller.
    pub async fn catch_up_with_login(&self, caller: &Caller) -> Result<(), Refused> {
        let Some(login) = &caller.login else { return Ok(()) };
        let now_ms = self.env.now_ms();
        if self.controller.with_metadata(|metadata| login.check_credential(&metadata.security, now_ms)).is_ok() {
            return Ok(());
        }

        self.controller.sync(SYNC_TIMEOUT).await.map_err(|_| {
            let message = format!("node {} cannot confirm the login of {} yet: try again", self.node(), login.user);
            Refused::new(Code::NotReady, message)
        })
    }

    /// Returns the listeners in this node's config.
    pub fn listeners(&self) -> &[Listener] {
        &self.config.listeners.0
    }

    /// Returns the caller for a listener's clients. They are superusers if the node's own config says so.
    pub fn caller_for_listener(&self, listener: &Listener) -> Caller {
        let is_local = listener.bind.ip().is_loopback() && listener.advertised().is_loopback();
        let is_superuser = listener.superuser && is_local && self.config.listeners.0.contains(listener);
        let rights = if is_superuser { Rights::Superuser } else { Rights::Acls };
        Caller { rights, ..Caller::for_listener(listener.bind, listener.manage) }
    }

    /// Whether a listener without `require_login` ignores wrong passwords and signatures. It does until the ACLs are
    /// enforced, so that applications with the credentials of their former broker keep working.
    pub fn ignores_foreign_credentials(&self) -> bool {
        self.assumed_security_mode() != SecurityMode::Enforce
    }

    /// Logs credentials that are ignored only because the ACLs are not enforced, if the cluster has security state.
    pub fn log_ignored_login(&self, caller: &Caller, mechanism: &str) {
        if !self.controller.with_metadata(|metadata| metadata.security.is_unused()) {
            self.audit.would_deny(caller, &"login", &format_args!("credentials: {mechanism}"));
        }
    }

    /// Keeps logging such credentials of an open connection, which may be older than the mode `audit`. Never returns.
    pub async fn keep_logging_ignored_login(&self, mechanism: &str) -> ! {
        let mut changes = self.controller.watch_security_version();
        loop {
            self.log_ignored_login(self.caller(), mechanism);
            let _ = tokio::time::timeout(IGNORED_LOGIN_INTERVAL, changes.changed()).await;
        }
    }

    /// Returns the node's audit log.
    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Returns the security mode. A node that has seen security state assumes `Enforce` until it has caught up with the
    /// controller, because its checkpoint may be older than the start of enforcement.
    pub fn assumed_security_mode(&self) -> SecurityMode {
        self.controller.with_metadata(|metadata| {
            let is_unknown = self.controller.has_seen_security(metadata) && !self.controller.has_caught_up(metadata);
            if is_unknown { SecurityMode::Enforce } else { metadata.security.mode() }
        })
    }
}
