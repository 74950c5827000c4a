//! The task that feeds a group's proposals to Raft, in order.
//!
//! **Invariant:** Raft gets proposals in the order of [`Replica::propose`]; each has exactly one outcome: it is
//! applied, or rejected.
//! The queue needs no bound, because the caller of `propose` limits the bytes of its pending proposals.

use super::{
    replica::Replica,
    types::{Proposal, ProposalResponder},
};
use crate::Payload;
use crate::clock;
use openraft_rt::{Instant as _, WatchReceiver};
use std::sync::Arc;
use tokio::{sync::mpsc, time::Instant};

/// A queued proposal.
pub(crate) struct QueuedProposal {
    /// The number that the caller of `propose` chose, by which events refer to this proposal.
    pub(crate) id: u64,
    /// The only term in which the proposal may be appended.
    pub(crate) term: u64,
    /// The content of the entry.
    pub(crate) payload: Payload,
}

pub(super) async fn run(replica: Arc<Replica>, mut proposals: mpsc::UnboundedReceiver<QueuedProposal>) {
    // `None` at first: a lease may have expired before the first proposal.
    let mut last_proposal_at: Option<Instant> = None;
    while let Some(QueuedProposal { id: proposal, term, payload }) = proposals.recv().await {
        let now = clock::now();
        if last_proposal_at
            .is_none_or(|last_proposal_at| now - last_proposal_at > replica.shared.options.timing.heartbeat)
            && is_lease_expiring(&replica)
        {
            // The barrier renews the lease. It is tried once; if no quorum responds, Raft rejects the proposal.
            let _ = replica.read_index_barrier().await;
        }
        last_proposal_at = Some(now);
        replica.last_activity.send_replace(now);

        let responder = ProposalResponder::new(replica.shared.clone(), proposal);
        let write = replica.raft.write(Proposal { payload, id: Some(proposal) }).with_leader(term).responder(responder);
        // An error means that Raft has stopped: dropping the responder has already reported the outcome.
        let _ = write.await;
    }
}

/// Whether this replica leads and its leader lease has expired or is about to, as happens when the group was idle.
fn is_lease_expiring(replica: &Replica) -> bool {
    if !replica.role.borrow().leading {
        return false;
    }
    let metrics = replica.raft.data_metrics();
    let acked = metrics.borrow_watched().last_quorum_acked;
    acked.is_none_or(|acked| acked.elapsed() > replica.shared.options.timing.election_max / 2)
}
