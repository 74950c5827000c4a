//! A gateway's access to logins and to the audit log.

use crate::{
    Broker,
    security::auth::{Audit, Authenticator, Caller},
};
use highwater_protocol::{
    api::{Code, Refused},
    types::security::SecurityMode,
};
use std::{sync::Arc, time::Duration};

/// Longest wait for the credentials that another node has accepted.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

impl Broker {
    /// Returns the node's authenticator.
    pub fn authenticator(&self) -> Authenticator {
        let controller = self.controller.clone();
        // Outdated users would reject valid credentials, with an error that clients do not retry.
        Authenticator::new(self.logins.clone(), move || {
            controller.with_metadata(|metadata| match controller.has_caught_up(metadata) {
                true => Ok(Arc::new(metadata.security.clone())),
                false => {
                    Err(Refused::new(Code::NotReady, "this node has not loaded the cluster's users yet: try again"))
                }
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
