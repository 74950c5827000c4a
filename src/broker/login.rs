//! A gateway's access to logins and to the audit log.

use super::Broker;
use crate::{
    api::{Code, Refused},
    auth::{Audit, Authenticator},
};
use std::sync::Arc;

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

    /// Returns the node's audit log.
    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Returns the security mode that this node knows, even if it has not caught up with the controller.
    pub fn last_known_security_mode(&self) -> crate::types::security::SecurityMode {
        self.controller.with_metadata(|metadata| metadata.security.mode())
    }
}
