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
use std::sync::Arc;
use tokio::time::Instant;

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
    // `None` at first: a lease may have expired before the first proposal.
    let mut last_proposal_at: Option<Instant> = None;
    while let Some(QueuedProposal { id: proposal, term, payload }) = replica.proposals.recv().await {
        let usage = UsageGuard::new(replica.shared.clone());
        let now = clock::now();
        if last_proposal_at
            .is_none_or(|last_proposal_at| now - last_proposal_at > replica.shared.options.timing.heartbeat)
            && is_lease_expiring(&replica)
        {
            // It is tried once; if that fails, Raft rejects the proposal.
            replica.renew_lease().await;
        }
        last_proposal_at = Some(now);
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

/// Whether this replica leads and its leader lease has expired or is about to, as happens when the group was idle.
fn is_lease_expiring(replica: &Instance) -> bool {
    if !replica.role.borrow().leading {
        return false;
    }

    // On a crowded node, a renewal for each slow proposal costs more than the few proposals that Raft rejects.
    let lease = replica.shared.options.timing.election_max;
    let age_max = if replica.shared.net.is_crowded() { lease * 7 / 8 } else { lease / 2 };
    let metrics = replica.raft.data_metrics();
    let acked = metrics.borrow_watched().last_quorum_acked;
    acked.is_none_or(|acked| acked.elapsed() > age_max)
}
