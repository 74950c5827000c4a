//! The task that feeds a group's proposals to Raft, in order.
//!
//! **Invariant:** Raft gets proposals in the order of `Replica::propose`; each has exactly one outcome: it is
//! applied, or rejected.
//! The queue needs no bound, because the caller of `propose` limits the bytes of its pending proposals.

use super::{
    instance::Instance,
    replica::UsageGuard,
    types::{Proposal, ProposalResponder, Term},
};
use crate::Payload;
use crate::clock;
use ::openraft::vote::leader_id_std::CommittedLeaderId;
use openraft_rt::{Instant as _, WatchReceiver};
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

/// The most bytes that a node's leaders may have appended and not flushed. Followers can commit without their leader's
/// disk, so nothing else bounds what a slow one keeps in memory.
const UNFLUSHED_BYTES_MAX: usize = 128 << 20;
const UNFLUSHED_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A queued proposal.
pub(crate) struct QueuedProposal {
    /// The number that the caller of `propose` chose, by which events refer to this proposal.
    pub(crate) id: u64,
    /// The only term in which the proposal may be appended.
    pub(crate) term: u64,
    /// The content of the entry.
    pub(crate) payload: Payload,
}

pub(super) async fn run(replica: Arc<Instance>) {
    let lease = replica.shared.options.timing.election_max;
    let mut check_lease_at = clock::now();
    while let Some(QueuedProposal { id: proposal, term, payload }) = replica.proposals.recv().await {
        let usage = UsageGuard::new(replica.shared.clone());
        while replica.shared.net.unflushed_proposal_bytes.load(Relaxed) > UNFLUSHED_BYTES_MAX
            && replica.role.borrow().leading
        {
            tokio::time::sleep(UNFLUSHED_POLL_INTERVAL).await;
        }

        let now = clock::now();
        if now >= check_lease_at {
            if is_lease_expiring(&replica, now - replica.last_activity.get()) {
                // It is tried once; if that fails, Raft rejects the proposal.
                replica.renew_lease().await;
            }
            check_lease_at = clock::now() + lease / 16;
        }
        replica.last_activity.send_replace(now);

        let responder = ProposalResponder::new(usage, proposal);
        let write = replica
            .raft
            .write(Proposal { payload, id: Some(proposal) })
            .with_leader(CommittedLeaderId::new(Term::new(term)))
            .responder(responder);
        // An error means that Raft has stopped: dropping the responder has already reported the outcome.
        let _ = write.await;
    }
}

/// Whether this replica leads and its leader lease has expired or is about to, as happens when the group was idle
/// or its followers are slow. `quiet_time` is the time since the previous proposal.
fn is_lease_expiring(replica: &Instance, quiet_time: Duration) -> bool {
    if !replica.role.borrow().leading {
        return false;
    }

    // Under load, a renewal for each slow proposal costs more than the few proposals that Raft rejects.
    let lease = replica.shared.options.timing.election_max;
    let is_busy = replica.shared.net.is_crowded() || quiet_time <= replica.shared.options.timing.heartbeat;
    let age_max = if is_busy { lease * 7 / 8 } else { lease / 2 };
    let metrics = replica.raft.data_metrics();
    let acked = metrics.borrow_watched().last_quorum_acked;
    acked.is_none_or(|acked| acked.elapsed() > age_max)
}
