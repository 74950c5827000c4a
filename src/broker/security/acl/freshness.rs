//! The bound on the time for which a node that is cut off from the controller applies the users and ACLs that it has.
//!
//! A node *confirms* its security state when a majority of the controller's voters has none that is newer. That writes
//! nothing, and needs no leader.

use crate::{
    Broker,
    controller::{CONTROLLER_GROUP, machine::ReplicaState},
    runtime::Service,
    security::auth::{Resource, Rights},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use highwater_protocol::{
    api::{Code, Refused},
    clock,
    limits::PERMISSIONS_AGE_MS_MAX,
    types::{
        decode,
        security::{Operation, SecurityMode},
    },
};
use highwater_util::Backoff;
use std::time::Duration;
use tokio::time::{sleep, timeout_at};

/// Time after a confirmation for which the state is used.
const AGE_MAX: Duration = Duration::from_millis(PERMISSIONS_AGE_MS_MAX);
/// Delay between two confirmations.
const INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of an attempt, and the delay after one that has failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

impl Broker {
    /// Whether the caller has rights or a login that may have been revoked long ago.
    pub(crate) fn has_stale_rights(&self) -> bool {
        self.controller.has_stale_security()
            && self.caller().rights == Rights::Acls
            && (self.caller().login.is_some() || self.controller.metadata().security.mode() == SecurityMode::Enforce)
    }

    /// Fails if the caller's rights are stale. Descriptions and the operations on the cluster still
    /// pass: clients need them to find another node, and operators to repair this one.
    pub(super) fn check_fresh(&self, operation: Operation, resource: Resource<'_>) -> Result<(), Refused> {
        let is_stale = self.has_stale_rights()
            && resource != Resource::Cluster
            && !matches!(operation, Operation::Describe | Operation::DescribeConfigs);
        if !is_stale {
            return Ok(());
        }
        let message = format!(
            "node {} has not reached the controller for {} s, so its users and ACLs may be outdated: try again",
            self.node(),
            AGE_MAX.as_secs()
        );
        Err(Refused::new(Code::NotReady, message))
    }

    /// Keeps confirming the security state, once the cluster has one. Never returns.
    pub async fn confirm_security(self) {
        // `self` keeps the sender alive, so the wait does not fail.
        let _ = self.controller.watch_security_version().wait_for(|version| *version > 0).await;
        let mut confirmed_at = clock::now();
        loop {
            confirmed_at = match timeout_at(confirmed_at + AGE_MAX, self.next_confirmation(INTERVAL)).await {
                Ok(at) => at,
                Err(_) => {
                    self.controller.set_stale_security(true);
                    tracing::warn!(
                        "cannot confirm users and ACLs with the controller; serving no records until it can"
                    );
                    self.next_confirmation(Duration::ZERO).await
                }
            };
            if self.controller.set_stale_security(false) {
                tracing::info!("users and ACLs are confirmed again");
            }
        }
    }

    /// Waits for `delay`, and then tries until the state is confirmed. Returns when that attempt began.
    async fn next_confirmation(&self, delay: Duration) -> tokio::time::Instant {
        sleep(delay).await;
        let attempt = || async {
            let started = clock::now();
            let is_confirmed = self.controller.delays().timeout(ATTEMPT_TIMEOUT, self.confirm()).await == Ok(true);
            is_confirmed.then_some(started).ok_or("most voters of the controller are unreachable or ahead of this node")
        };
        let work = self.controller.background().work("confirm users and ACLs");
        work.retry(Backoff::constant(ATTEMPT_TIMEOUT), |_| true, attempt).await.expect("every error is retried")
    }

    async fn confirm(&self) -> bool {
        let Some(placement) = self.controller.metadata().groups.get(&CONTROLLER_GROUP).cloned() else { return false };
        let version_at = |node| async move {
            if node == self.node() {
                return Some(0);
            }
            let response = self.peer_client.send_request(node, Service::SecurityVersion, Bytes::new(), ATTEMPT_TIMEOUT);
            // A node of an older release sends an empty response.
            Some(decode::<u64>(&response.await.ok()?).unwrap_or(0))
        };
        let voters = placement.replicas.iter().filter(|replica| replica.state == ReplicaState::Voter);
        let responses: FuturesUnordered<_> = voters.map(|replica| version_at(replica.node)).collect();
        let versions: Vec<u64> = responses.filter_map(std::future::ready).take(placement.quorum()).collect().await;

        let newest = versions.iter().copied().max().unwrap_or(0);
        versions.len() == placement.quorum()
            && self.controller.watch_security_version().wait_for(|own| *own >= newest).await.is_ok()
    }
}
