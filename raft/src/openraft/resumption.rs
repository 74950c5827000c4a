//! How a leader that was [unloaded](super::lifecycle) continues in its term.
//!
//! openraft leads only after an election, in a term above that of its last entry. A real election would cost the first
//! write to an idle Raft group three syncs, and its clients a new leader epoch. So the new instance sees the term split
//! in two: the entries before some index belong to an [earlier part](Term::earlier_part), and it campaigns for the
//! rest. The votes that it won before are granted locally. Disk and peers know only whole terms.
//!
//! A new leader appends a blank entry. If possible, the term is split at the last entry, which is hidden when the
//! instance starts and then takes the place of the blank one. Loading a leader thus writes nothing.
//!
//! **Invariant:** each log id that enters openraft passes [`TermSplit::translate`], which preserves their order.
//! **Invariant:** a term is resumed only in the process that won it, over a log that has all that was ever sent in it.

use super::{
    codec::{Reply, Request},
    types::{LogId, StoredMembership, Term, Vote, from_openraft_log_id, to_openraft_log_id},
};
use crate::log;
use ::openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest};

/// The first entry of the later part of a resumed term; `None` in an instance that did not resume one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TermSplit(Option<log::LogId>);

impl TermSplit {
    /// Chooses where to split `term`. The last entry cannot be hidden if openraft learns of it in another way: it must
    /// not be at or before `known`, the index of the newest membership or snapshot.
    pub(super) fn new(term: u64, last: log::LogId, applied: Option<log::LogId>, known: u64) -> Self {
        let hides_last = last.term == term && applied == Some(last) && known < last.index;
        Self(Some(if hides_last { last } else { log::LogId { term, index: last.index + 1 } }))
    }

    pub(super) fn is_resumed(self) -> bool {
        self.0.is_some()
    }

    /// Whether `vote` is for the resumed term, which this replica has won before.
    pub(super) fn has_won(self, vote: &Vote) -> bool {
        self.0.is_some_and(|split| split.term == vote.leader_id.term.number())
    }

    /// Whether the later part of the term starts with this entry.
    pub(super) fn is_at(self, id: &LogId) -> bool {
        self.0 == Some(from_openraft_log_id(id))
    }

    /// Returns the id by which openraft knows an entry.
    pub(super) fn translate(self, id: log::LogId) -> LogId {
        match self.0 {
            Some(split) if id.term == split.term && id.index < split.index => {
                LogId::new_term_index(Term::earlier_part(id.term), id.index)
            }
            _ => to_openraft_log_id(id),
        }
    }

    pub(super) fn translate_all<'a>(self, ids: impl IntoIterator<Item = &'a mut LogId>) {
        if self.is_resumed() {
            ids.into_iter().for_each(|id| *id = self.translate(from_openraft_log_id(id)));
        }
    }

    /// Returns the entry that a starting instance takes for the last one, in place of `last`.
    pub(super) fn visible_end(self, log: &log::Group, last: log::LogId) -> LogId {
        if self.0 != Some(last) {
            return self.translate(last);
        }
        let index = last.index - 1;
        let first_of_term = log.terms().into_iter().rfind(|first| first.index <= index).or(log.purged());
        self.translate(log::LogId { term: first_of_term.map_or(0, |first| first.term), index })
    }

    pub(super) fn translate_membership(self, stored: &StoredMembership) -> StoredMembership {
        let mut id = *stored.log_id();
        self.translate_all(&mut id);
        StoredMembership::new(id, stored.membership().clone())
    }

    pub(super) fn translate_request(self, request: &mut Request) {
        match request {
            Request::Append { append, .. } | Request::Heartbeat(append) => {
                let AppendEntriesRequest { vote: _, prev_log_id, entries, leader_commit } = append;
                let entries = entries.iter_mut().map(|entry| &mut entry.log_id);
                self.translate_all(entries.chain(prev_log_id).chain(leader_commit));
            }
            Request::Vote(vote) | Request::PreVote(vote) => self.translate_all(&mut vote.last_log_id),
            Request::Transfer(transfer) => {
                let mut last = transfer.last_log_id().copied();
                self.translate_all(&mut last);
                *transfer = TransferLeaderRequest::new(*transfer.from_leader(), *transfer.to_node_id(), last);
            }
            // A checkpoint is translated when it becomes a snapshot.
            Request::Snapshot { .. } | Request::Elect { .. } | Request::FindLeader => {}
        }
    }

    pub(super) fn translate_reply(self, reply: &mut Reply) {
        match reply {
            Reply::Append(Ok(matching)) | Reply::LazyAppend(matching) => self.translate_all(matching),
            Reply::Append(Err(AppendError::Conflict { log_id, hint })) => {
                self.translate_all(hint.iter_mut().flat_map(|hint| &mut hint.log_ids).chain([log_id]));
            }
            Reply::Vote(response) => self.translate_all(&mut response.last_log_id),
            Reply::Append(Err(AppendError::HigherVote(_)))
            | Reply::UnknownReplica
            | Reply::Stopped
            | Reply::StreamClosed
            | Reply::Snapshot(_)
            | Reply::Transfer(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translation_keeps_the_order_of_log_ids_and_is_reversible() {
        let last = log::LogId { term: 2, index: 3 };
        let ids = Vec::from_iter((0..5).flat_map(|term| (0..7).map(move |index| log::LogId { term, index })));
        for split in [TermSplit::default(), TermSplit::new(2, last, Some(last), 0), TermSplit::new(2, last, None, 0)] {
            let translated = Vec::from_iter(ids.iter().map(|id| split.translate(*id)));
            assert!(translated.is_sorted_by(|earlier, later| earlier < later), "{split:?}");
            assert_eq!(Vec::from_iter(translated.iter().map(from_openraft_log_id)), ids);
        }
    }
}
