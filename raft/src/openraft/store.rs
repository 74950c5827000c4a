//! openraft's log storage over [`log::Group`].
//!
//! **Invariant:** the entries that openraft reads for apply and at start carry no content except memberships. Payloads
//! are read only by the [`Applier`](super::apply::Applier), once, and by replication.
//! **Invariant:** `UnappliedEntries` holds the content of all unapplied entries that are not commands.
//!
//! A command is an entry that holds a proposal, as opposed to Raft's own blank and membership entries.

use super::{
    codec::{self, from_log_entry, to_log_entry},
    replica::SharedReplicaState,
    types::{Entry, EntryContent, LogId, Proposal, Term, TypeConfig, Vote, from_openraft_log_id, to_openraft_log_id},
};
use crate::{group::Event, log, observe};
use ::openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use highwater_util::Bug;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use std::{
    collections::BTreeMap,
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds, RangeInclusive},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::oneshot;

/// Maximum number of attempts to read the same entries for a follower, before the error fails this replica.
const READ_ATTEMPTS_MAX: u32 = 10;
/// Delay between read attempts: the system may be out of files or memory.
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The log of one replica as openraft sees it. Clones refer to the same log.
#[derive(Clone)]
pub(super) struct LogStore(pub(super) Arc<SharedReplicaState>);

/// Content of the unapplied blank and membership entries, by log index.
#[derive(Default)]
pub(super) struct UnappliedEntries(Mutex<BTreeMap<u64, EntryContent>>);

impl UnappliedEntries {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, EntryContent>> {
        self.0.lock()
    }

    /// Drops the entries up to `index`, which are applied.
    pub(super) fn remove_applied(&self, index: u64) {
        let mut entries = self.lock();
        while entries.first_key_value().is_some_and(|(first, _)| *first <= index) {
            entries.pop_first();
        }
    }

    fn truncate(&self, from: u64) {
        self.lock().split_off(&from);
    }

    fn record(&self, entry: &Entry) {
        if !matches!(entry.payload, EntryContent::Normal(_)) {
            self.lock().insert(entry.log_id.index, entry.payload.clone());
        }
    }

    fn content(&self, index: u64) -> EntryContent {
        self.lock().get(&index).cloned().unwrap_or_else(|| EntryContent::Normal(Proposal::default()))
    }

    /// Loads the blank and membership entries after the index `applied` from the log, when the replica starts.
    pub(super) async fn load(&self, log: &log::Group, applied: Option<u64>) -> io::Result<()> {
        let Some(last) = log.last() else { return Ok(()) };
        let mut from = applied.map_or(0, |index| index + 1).max(log.purged().map_or(0, |purged| purged.index + 1));
        while from <= last.index {
            let entries = log.read(from, last.index + 1, 1 << 20).await?;
            from += u64::try_from(entries.len()).unwrap_or(u64::MAX);
            if entries.is_empty() {
                return Err(io::Error::other(format!("failed to read entries {from}..={}", last.index)));
            }
            for entry in entries {
                self.record(&from_log_entry(entry).map_err(io::Error::other)?);
            }
        }
        Ok(())
    }
}

impl LogStore {
    /// Clamps `range` to the entries that the log has.
    fn clamp_range(&self, range: &impl RangeBounds<u64>) -> Range<u64> {
        let log = &self.0.log;
        let start = match range.start_bound() {
            Bound::Included(n) => *n,
            Bound::Excluded(n) => *n + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(n) => *n + 1,
            Bound::Excluded(n) => *n,
            Bound::Unbounded => u64::MAX,
        };

        let first = log.purged().map_or(0, |purged| purged.index + 1);
        let log_end = log.last().map_or(0, |last| last.index + 1);
        start.max(first)..end.min(log_end)
    }

    /// Reports to the test checkers (`observe`) that entries up to `upto` are flushed: they must survive a restart,
    /// unless truncated first.
    fn observe_flushed(&self, upto: log::LogId) {
        let shared = &self.0;
        if !observe::is_on() || shared.log.last().is_none_or(|last| last.index < upto.index) {
            return;
        }
        let terms = shared.log.terms();
        let term_position = terms.partition_point(|first| first.index <= upto.index);
        if term_position.checked_sub(1).is_some_and(|term_position| terms[term_position].term == upto.term) {
            observe::entries_flushed(shared.group, shared.replica, upto.index + 1);
        }
    }

    /// Reports Raft's own entries to the test checkers.
    fn observe_appended(&self, entry: &Entry) {
        let sets = match &entry.payload {
            EntryContent::Normal(_) => return,
            EntryContent::Blank => &[][..],
            EntryContent::Membership(membership) => &membership.get_joint_config()[..],
        };
        observe::raft_entry_appended(self.0.group, self.0.replica, from_openraft_log_id(&entry.log_id), sets);
    }

    /// Returns the entries in `range` without the payloads of commands, and without reading the disk.
    fn entry_headers(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        let split = self.0.term_split();
        let mut headers = Vec::with_capacity(usize::try_from(range.end.saturating_sub(range.start)).unwrap_or(0));
        for index in range {
            let term =
                self.0.log.term_of(index).ok_or_else(|| io::Error::other(format!("unknown term for entry {index}")))?;
            headers.push(Entry {
                log_id: split.translate(log::LogId { term, index }),
                payload: self.0.unapplied.content(index),
            });
        }
        Ok(headers)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.entry_headers(self.clamp_range(&range))
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl futures_util::Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (headers, error) = match self.entry_headers(self.clamp_range(&range)) {
            Ok(headers) => (headers, None),
            Err(error) => (Vec::new(), Some(Err(error))),
        };
        futures_util::stream::iter(headers.into_iter().map(Ok).chain(error))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let vote = self.0.log.vote().map(codec::decode_vote).transpose().map_err(io::Error::other)?;
        // A replica without peers continues after the loss of its vote, and must not begin an earlier term.
        let last_term = self.0.log.last().map_or(0, |last| last.term);
        let is_lost =
            last_term > vote.as_ref().map_or(0, |vote| vote.leader_id.term.number()) && self.0.log.is_only_copy();
        if is_lost {
            return Ok(Some(Vote::new(Term::new(last_term), self.0.log.replica())));
        }

        Ok(vote.map(|Vote { leader_id, .. }| match self.0.term_split().is_resumed() {
            true => Vote::new_committed(Term::earlier_part(leader_id.term.number()), leader_id.voted_for),
            // With a committed vote, openraft would reject candidates for a lease after each load.
            false => Vote::new(leader_id.term, leader_id.voted_for),
        }))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        // openraft treats an error as fatal for this replica, although only one follower is waiting: transient errors
        // are retried.
        let mut attempts = 0;
        let entries = loop {
            let read = self.0.log.read(start, end, self.0.options.append_bytes).await;
            let error = match read {
                Ok(entries) if !entries.is_empty() || start >= end => break entries,
                // An empty result would be sent as a heartbeat and tried again at once.
                Ok(_) => io::Error::other(format!("the log returned no entries for {start}..{end}")),
                Err(error) => error,
            };

            // This replica may have the only copy of the other entries, so it must go on.
            let is_needed = |(first, after): &(u64, u64)| *first < end && start < *after;
            if self.0.log.fault().is_none() && self.0.log.damaged().iter().any(is_needed) {
                let term = self.0.log.terms().iter().rfind(|first| first.index <= start).map_or(0, |first| first.term);
                return Ok(vec![damaged_entry(self.0.term_split().translate(log::LogId { term, index: start }))]);
            }

            attempts += 1;
            if self.0.log.fault().is_some() || attempts == READ_ATTEMPTS_MAX {
                return Err(error);
            }
            tracing::warn!(raft_group = %self.0.log.name(), %error, "failed to read entries for a follower; retrying");
            tokio::time::sleep(READ_RETRY_DELAY).await;
        };

        let entries = entries.into_iter().map(from_log_entry).collect::<Result<Vec<_>, _>>();
        let mut entries = entries.map_err(io::Error::other)?;
        self.0.term_split().translate_all(entries.iter_mut().map(|entry| &mut entry.log_id));
        Ok(entries)
    }

    async fn get_key_log_ids(&mut self, range: RangeInclusive<LogId>) -> io::Result<Vec<LogId>> {
        let [first, last] = [range.start(), range.end()].map(from_openraft_log_id);
        let mut ids = last_log_id_of_each_term(&self.0.log.terms(), first, last);
        self.0.term_split().translate_all(&mut ids);
        Ok(ids)
    }
}

/// Payload of the stand-in for a damaged entry. No proposal begins with these bytes.
const DAMAGED_PAYLOAD: &[u8] = b"\xff\xff\xff\xffdamaged entry";

/// Returns the stand-in for an entry that cannot be read. [Replication](super::stream) never sends it.
fn damaged_entry(log_id: LogId) -> Entry {
    let payload = bytes::Bytes::from_static(DAMAGED_PAYLOAD).into();
    Entry { log_id, payload: EntryContent::Normal(Proposal { payload, id: None }) }
}

pub(super) fn is_damaged_entry(entry: &Entry) -> bool {
    let EntryContent::Normal(Proposal { payload, .. }) = &entry.payload else { return false };
    payload.len() == DAMAGED_PAYLOAD.len() && payload.contiguous() == DAMAGED_PAYLOAD
}

/// Returns the id of the last entry of each term within `first..=last`. `terms` lists the first entry of each term.
fn last_log_id_of_each_term(terms: &[log::LogId], first: log::LogId, last: log::LogId) -> Vec<LogId> {
    let mut ids = Vec::new();
    for (i, start) in terms.iter().enumerate() {
        let end = terms.get(i + 1).map_or(last.index, |next| (next.index - 1).min(last.index));
        if start.term <= last.term && end >= first.index && start.index <= last.index {
            ids.push(to_openraft_log_id(log::LogId { term: start.term, index: end }));
        }
    }
    ids
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let log = &self.0.log;
        let split = self.0.term_split();
        Ok(LogState {
            last_purged_log_id: log.purged().map(|purged| split.translate(purged)),
            last_log_id: log.last().map(|last| split.visible_end(log, last)),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let shared = &self.0;
        if let Some(stored) = shared.stored_vote().filter(|stored| stored.leader_id == vote.leader_id) {
            // Only the choice of a candidate must be durable. That it has won is synced with its first entry.
            if vote.committed && !stored.committed {
                shared.log.save_vote(codec::encode_vote(vote), Box::new(drop));
            }
            return Ok(());
        }

        let (done, saved) = oneshot::channel();
        shared.log.save_vote(codec::encode_vote(vote), shared.completions.wrap(move |result| drop(done.send(result))));
        shared.is_saving_vote.store(true, Relaxed);
        shared.role_changed.notify_one();
        let saved = if Bug::VoteNotSynced.is_injected() { Ok(Ok(())) } else { saved.await };
        shared.is_saving_vote.store(false, Relaxed);
        saved.unwrap_or_else(|_| Err(io::Error::other("the log writer has stopped")))
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let shared = &self.0;
        let mut append_events = SmallVec::<Event, 2>::new();
        let mut batch = Vec::new();
        let mut proposal_bytes = 0;
        // The first entry of a resumed term may be one that the log has already.
        let is_stored = |entry: &Entry| {
            matches!(entry.payload, EntryContent::Blank)
                && shared.log.last() == Some(from_openraft_log_id(&entry.log_id))
        };
        for entry in entries.into_iter().skip_while(is_stored) {
            shared.unapplied.record(&entry);
            shared.appended_bytes.fetch_add(super::stream::entry_bytes(&entry) as u64, Relaxed);
            self.observe_appended(&entry);
            if let EntryContent::Normal(Proposal { id: Some(proposal), ref payload }) = entry.payload {
                proposal_bytes += payload.len();
                append_events.push(Event::HandedOver { proposal, index: entry.log_id.index });
            }
            batch.push(to_log_entry(entry));
        }

        let Some(last) = batch.last().map(|entry| log::LogId { term: entry.term, index: entry.index }) else {
            flushed.io_completed(Ok(()));
            return Ok(());
        };

        let store = self.clone();
        shared.unflushed_appends.fetch_add(1, Relaxed);
        shared.net.unflushed_proposal_bytes.fetch_add(proposal_bytes, Relaxed);
        let mut done = shared.completions.wrap(move |result| {
            store.0.net.unflushed_proposal_bytes.fetch_sub(proposal_bytes, Relaxed);
            let succeeded = result.is_ok();
            // Notify Raft before the owner: a commit may be waiting for this flush.
            flushed.io_completed(result);
            // After a failed flush the count stays above zero, so that the replica is never loaded over that log.
            if succeeded {
                store.0.unflushed_appends.fetch_sub(1, Relaxed);
                store.observe_flushed(last);
                store.0.owner.event(Event::Flushed { index: last.index });
            }
        });
        Bug::AckBeforeSync.is_injected().then(|| std::mem::replace(&mut done, Box::new(drop))(Ok(())));

        shared.log.queue_append(batch, done);
        shared.rounds.flush_at_end();
        append_events.into_iter().for_each(|event| shared.owner.event(event));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        // No need to wait: a group's records become durable in order, so later appends are flushed with or after the
        // truncation.
        let log = &self.0.log;
        log.check_truncation(last.as_ref().map_or(0, |last| last.index + 1))?;
        observe::log_truncated(self.0.group, self.0.replica, last.as_ref().map_or(0, |last| last.index + 1));

        match last {
            Some(last) => {
                self.0.unapplied.truncate(last.index + 1);
                log.truncate_after(last.index, Box::new(|_| ()));
            }
            None => {
                self.0.unapplied.truncate(0);
                log.truncate_all(Box::new(|_| ()));
            }
        }
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let upto = from_openraft_log_id(&upto);
        // An installed checkpoint has moved the start already.
        if self.0.log.purged().is_none_or(|purged| purged.index < upto.index) {
            self.0.log.purge(upto, Box::new(|_| ()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_log_store_lists_the_last_log_id_of_each_term() {
        let id = |term, index| log::LogId { term, index };
        let keys = |terms: &[log::LogId], first, last| {
            last_log_id_of_each_term(terms, first, last)
                .iter()
                .map(|id| (id.leader_id.term.number(), id.index))
                .collect::<Vec<_>>()
        };
        // Term 2 has entries 2–3 and term 5 has 4–5, as in openraft's own example.
        assert_eq!(keys(&[id(2, 2), id(5, 4)], id(2, 2), id(5, 5)), [(2, 3), (5, 5)]);
        // Purged in the middle of a term, and right before the next.
        assert_eq!(keys(&[id(1, 10), id(2, 20)], id(1, 11), id(2, 25)), [(1, 19), (2, 25)]);
        assert_eq!(keys(&[id(1, 10), id(2, 11)], id(2, 11), id(2, 25)), [(2, 25)]);
        assert_eq!(keys(&[id(0, 0), id(1, 1)], id(0, 0), id(1, 1)), [(0, 0), (1, 1)]);
    }
}
