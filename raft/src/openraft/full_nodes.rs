//! Replication to nodes whose disk is full.
//!
//! A full follower rejects appends with records, and so falls behind while the other voters commit them. If those are
//! no majority, the leader's owner stops proposing records, and a full follower accepts the ones that were already in
//! flight: the entries that delete records come after them in the log.
//!
//! **Invariant:** rejecting an append is like losing it, so no decision here affects what is committed.

use super::{
    replica::Replica,
    types::{EntryContent, TypeConfig},
};
use crate::NodeId;
use ::openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// The nodes that are known to be low on disk space. While there is none, a query takes no lock.
#[derive(Default)]
pub(crate) struct FullNodes {
    any: AtomicBool,
    nodes: Mutex<BTreeSet<NodeId>>,
}

impl FullNodes {
    pub(crate) fn set(&self, nodes: BTreeSet<NodeId>) {
        let mut known = self.nodes.lock();
        self.any.store(!nodes.is_empty(), Relaxed);
        *known = nodes;
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.any.load(Relaxed) && self.nodes.lock().contains(&node)
    }
}

impl Replica {
    /// Whether full disks keep this replica from committing records as a leader: its own, or those of voters that a
    /// majority would need.
    pub(crate) fn lacks_space_for_records(&self) -> bool {
        let full_nodes = &self.shared.net.full_nodes;
        let has_full_voter =
            || self.role.borrow().members.values().any(|member| member.voter && full_nodes.contains(member.node));
        self.shared.log.is_low_on_space()
            || (full_nodes.any.load(Relaxed) && has_full_voter() && !self.has_majority_with_space())
    }

    /// Whether a majority of the voters is alive and intact, and has disk space.
    fn has_majority_with_space(&self) -> bool {
        let net = &self.shared.net;
        let has_space = |node: &NodeId| match *node == net.node {
            true => !self.shared.log.is_low_on_space(),
            false => !net.full_nodes.contains(*node) && !net.is_suspected(*node),
        };
        let role = self.role.borrow();
        let faulty = self.faulty_members.lock();
        let voters = || role.members.iter().filter(|(_, member)| member.voter);
        2 * voters().filter(|(id, member)| !faulty.contains(id) && has_space(&member.node)).count() > voters().count()
    }

    /// Whether this follower rejects an append for lack of disk space.
    pub(super) fn lacks_space_for(&self, append: &AppendEntriesRequest<TypeConfig>) -> bool {
        let log = &self.shared.log;
        let Some(holds_records) = self.holds_records.get().filter(|_| log.is_low_on_space()) else { return false };

        let next = log.last().map_or(0, |last| last.index + 1);
        let first_with_records =
            append.entries.iter().filter(|entry| entry.log_id.index >= next).find(
                |entry| matches!(&entry.payload, EntryContent::Normal(proposal) if holds_records(&proposal.payload)),
            );
        let Some(entry) = first_with_records else { return false };

        // Uncommitted records are bounded by the leader's memory for requests. A backlog of committed ones is not.
        let is_backlog = append.leader_commit.as_ref().is_some_and(|commit| entry.log_id.index <= commit.index);
        self.has_majority_with_space() || (is_backlog && log.is_very_low_on_space())
    }
}
