//! Recovery of a group that has lost its majority: one replica is made the only voter, without anyone's consent.
//!
//! Terms are divided into *eras*. Elections never reach the end of an era; a recovery starts the next one.
//!
//! **Invariant:** a replica ignores requests from an earlier era, and so never reveals its term to the lost majority,
//! which could otherwise elect a leader in a higher term and overwrite the recovered log.

use super::{
    codec::{self, CheckpointMetadata, MEMBERSHIP, Request, from_log_entry, to_log_entry},
    node::append_and_flush,
    types::{Entry, EntryContent, Membership, Proposal, Term, Vote, to_openraft_log_id},
};
use crate::{GroupId, NodeId, Payload, ReplicaId, group::RaftHost, log};
use futures_util::future::BoxFuture;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

/// The number of terms in an era. Valid terms have room for 127 recoveries of a group.
pub const TERMS_PER_ERA: u64 = 1 << 24;

impl Request {
    /// Whether the sender's term is of an earlier era than `term`.
    pub(super) fn predates_era_of(&self, term: u64) -> bool {
        let vote = match self {
            Self::Append { append, .. } | Self::Heartbeat(append) => &append.vote,
            Self::Vote(request) | Self::PreVote(request) => &request.vote,
            Self::Snapshot { vote, .. } => vote,
            Self::Transfer(_) | Self::Elect { .. } | Self::FindLeader => return false,
        };
        vote.leader_id.term.number() / TERMS_PER_ERA < term / TERMS_PER_ERA
    }
}

impl RaftHost {
    /// Returns an entry that makes these replicas the voters, to take the place of a group's lost first entry.
    pub fn membership_entry(id: log::LogId, voters: BTreeMap<ReplicaId, NodeId>) -> log::Entry {
        to_log_entry(Entry { log_id: to_openraft_log_id(id), payload: EntryContent::Membership(voters.into()) })
    }

    /// Returns the highest term that a replica, open or closed, has seen.
    pub fn term(&self, log: &log::Group) -> u64 {
        let vote = log.vote().and_then(|vote| codec::decode_vote(vote).ok());
        vote.map_or(0, |vote| vote.leader_id.term.number()).max(log.last().map_or(0, |last| last.term))
    }

    /// Returns the voters of the newest membership of a replica, open or closed: two sets during a change, each of
    /// which needs a majority, and none if the log is empty.
    pub fn voter_sets<'a>(&'a self, log: &'a log::Group) -> BoxFuture<'a, io::Result<Vec<BTreeSet<ReplicaId>>>> {
        Box::pin(async move {
            if let Some(replica) = self.node.replica(log.id()) {
                let (_, membership) = replica.membership();
                return Ok(membership.get_joint_config().clone());
            }

            let mut sets = Vec::new();
            let mut next = 0;
            if let Some(checkpoint) = log.newest_checkpoint().await? {
                let metadata = CheckpointMetadata::decode(checkpoint.membership).map_err(io::Error::other)?;
                sets.clone_from(metadata.membership.membership().get_joint_config());
                next = checkpoint.last.index + 1;
            }
            loop {
                let entries = match log.read(next, u64::MAX, 1 << 20).await {
                    Ok(entries) => entries,
                    // A repair gives up the entries that no peer supplies.
                    Err(error) => {
                        (_, next) = log
                            .damaged()
                            .into_iter()
                            .find(|(first, end)| (*first..*end).contains(&next))
                            .ok_or(error)?;
                        continue;
                    }
                };
                let Some(last) = entries.last() else { return Ok(sets) };
                next = last.index + 1;
                if let Some(entry) = entries.into_iter().rfind(|entry| entry.kind == MEMBERSHIP)
                    && let EntryContent::Membership(found) = from_log_entry(entry).map_err(io::Error::other)?.payload
                {
                    sets.clone_from(found.get_joint_config());
                }
            }
        })
    }

    /// Makes a closed replica the only voter of its group, from `term` on, which must start a new era. When it is
    /// opened again, it commits its whole log, and then `proposal`. Durable on return; a crash leaves either all of the
    /// new entries or none. Does nothing if the log has reached `term` already.
    ///
    /// Entries that only other replicas have are lost, even if they were committed.
    pub fn force_sole_voter(
        &self,
        group: GroupId,
        replica: ReplicaId,
        term: u64,
        proposal: Option<Payload>,
    ) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let opening = self.node.start_opening(group, replica).map_err(io::Error::other)?;
            let log = match self.node.directory.quarantined(group).filter(|log| log.replica() == replica) {
                Some(log) => log,
                None => self.node.get_or_create_log(group, replica).await.map_err(io::Error::other)?,
            };
            if log.last().is_some_and(|last| last.term >= term) {
                return Ok(());
            }

            let membership = Membership::from(BTreeMap::from([(replica, self.node.net.node)]));
            let proposal = proposal.map(|payload| EntryContent::Normal(Proposal { payload, id: None }));
            let contents = [EntryContent::Membership(membership)].into_iter().chain(proposal);
            let entry = |(payload, index)| {
                to_log_entry(Entry { log_id: to_openraft_log_id(log::LogId { term, index }), payload })
            };
            let entries = contents.zip(log.last().map_or(0, |last| last.index + 1)..).map(entry).collect();

            // The vote comes first, since no entry may have a higher term. Writes become durable in order.
            if self.term(&log) < term {
                log.save_vote(codec::encode_vote(&Vote::new(Term::new(term), replica)), Box::new(drop));
            }
            append_and_flush(&log, entries).await?;
            drop(opening);
            self.node.directory.end_quarantine(group).await
        })
    }
}
