//! openraft's state machine: hands committed entries to the owner, and gives the log the resulting stamps and
//! checkpoints.
//!
//! **Invariant:** one `Committed` at a time: the next is sent after the response to the previous one.
//! **Invariant:** segment boundaries depend on the log alone, so they are the same on every replica: a segment ends
//! with the entry that brings the payload bytes since the last boundary to the log's limit.
//! **Invariant:** a checkpoint is taken between two applies, so machine, membership and applied id belong together.
//!
//! A [lost entry](log::Entry::is_lost) cannot be applied. The applier skips it and the entries after it up to a
//! checkpoint of a replica that has applied the original, and takes their stamps from such a replica.
//!
//! The owner holds the application's state machine. A stamp holds the record offsets and the highest timestamp that
//! applying gave to one entry. A checkpoint is the serialized state at one log index, and serves as Raft's snapshot.

use super::{
    codec::{CheckpointMetadata, MEMBERSHIP, from_log_entry},
    replica::SharedReplicaState,
    resumption::TermSplit,
    types::{
        EntryContent, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, from_openraft_log_id,
        to_openraft_log_id,
    },
};
use crate::{
    Payload,
    group::{AppliedAnswer, Committed, Event},
    log, observe,
};
use ::openraft::{
    OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use futures_util::{Stream, TryStreamExt};
use smallvec::SmallVec;
use std::{io, sync::Arc, time::Duration};
use tokio::sync::oneshot;

/// Attempts to get a checkpoint or stamps from a peer, and the delay between them, before the replica fails.
const PEER_ATTEMPTS_MAX: u32 = 20;
const PEER_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The offset in a snapshot that stands in for a damaged checkpoint. It satisfies openraft, and is never sent.
pub(super) const DAMAGED_SNAPSHOT_OFFSET: u64 = u64::MAX;

/// The state machine of one replica as openraft sees it.
pub(crate) struct Applier {
    shared: Arc<SharedReplicaState>,
    applied: Option<LogId>,
    metadata: CheckpointMetadata,
    /// The checkpoint up to which entries are being skipped, because one of them is lost.
    skipping_to: Option<log::Checkpoint>,
    /// Where the applier goes when openraft drops it. Taken while it applies, so that a failed one never returns.
    return_to: Option<oneshot::Sender<Applier>>,
}

impl Drop for Applier {
    fn drop(&mut self) {
        if let Some(return_to) = self.return_to.take() {
            let metadata = std::mem::take(&mut self.metadata);
            let (shared, skipping_to) = (self.shared.clone(), self.skipping_to.take());
            let applier = Applier { shared, applied: self.applied, metadata, skipping_to, return_to: None };
            let _ = return_to.send(applier);
        }
    }
}

impl Applier {
    /// Creates the applier, and restores the owner's state from the log's newest checkpoint if there is one.
    pub(super) async fn start(shared: Arc<SharedReplicaState>) -> io::Result<Self> {
        let newest = shared.log.newest_checkpoint().await?;
        let mut applier = Applier {
            shared,
            applied: None,
            metadata: CheckpointMetadata::default(),
            skipping_to: None,
            return_to: None,
        };
        if let Some(checkpoint) = newest {
            applier.restore(checkpoint).await?;
        }
        Ok(applier)
    }

    /// Returns the channel on which this applier comes back once openraft has stopped using it.
    pub(super) fn return_on_drop(&mut self) -> oneshot::Receiver<Applier> {
        let (return_to, returned) = oneshot::channel();
        self.return_to = Some(return_to);
        returned
    }

    pub(super) fn applied_index(&self) -> Option<u64> {
        self.applied.as_ref().map(|applied| applied.index)
    }

    /// Returns where to split `term` in order to resume it.
    pub(super) async fn split_term(&self, term: u64) -> io::Result<TermSplit> {
        let log = &self.shared.log;
        let Some(last) = log.last() else { return Ok(TermSplit::default()) };
        let snapshot = log.base_checkpoint().await?.map(|base| base.last).max(log.purged());
        let membership = self.metadata.membership.log_id().as_ref().map(from_openraft_log_id);
        let known = snapshot.max(membership).map_or(0, |known| known.index);
        Ok(TermSplit::new(term, last, self.shared.applied.get(), known))
    }

    async fn restore(&mut self, checkpoint: log::Checkpoint) -> io::Result<()> {
        let metadata = CheckpointMetadata::decode(checkpoint.membership).map_err(io::Error::other)?;
        let (done, restored) = oneshot::channel();
        let log::Checkpoint { last, offset, machine, .. } = checkpoint;
        self.shared.owner.event(Event::Restore { machine, offset, last, done });

        match restored.await {
            Ok(Ok(())) => {}
            Ok(Err(damaged)) => {
                self.shared.log.mark_faulty(damaged.to_string());
                return Err(io::Error::other(damaged));
            }
            Err(_) => return Err(io::Error::other("the state machine dropped the request to restore a checkpoint")),
        }

        self.metadata = metadata;
        self.skipping_to = None;
        self.set_applied(last);
        Ok(())
    }

    /// Takes a checkpoint at the last applied entry; `None` if no entry is applied yet, or if the owner does not
    /// respond.
    pub(super) async fn take_checkpoint(&self) -> Option<log::Checkpoint> {
        let last = from_openraft_log_id(self.applied.as_ref().filter(|_| self.skipping_to.is_none())?);
        let (reply, state) = oneshot::channel();
        self.shared.owner.event(Event::Checkpoint { reply });
        let state = state.await.ok()?;
        Some(log::Checkpoint { last, offset: state.offset, membership: self.metadata.encode(), machine: state.machine })
    }

    fn set_applied(&mut self, last: log::LogId) {
        debug_assert!(self.applied_index() <= Some(last.index), "the applied index does not go back");
        debug_assert!(self.shared.log.applied() >= Some(last), "the log has the stamps of all applied entries");
        self.applied = Some(to_openraft_log_id(last));
        self.shared.unapplied.remove_applied(last.index);
        let previous = self.shared.applied.send_replace(Some(last));
        if previous.is_none_or(|previous| previous.term != last.term) {
            self.shared.role_changed.notify_one();
        }
    }

    /// Applies entries `from..end`, in chunks bounded by bytes and cut at segment boundaries.
    pub(super) async fn apply_range(&mut self, mut from: u64, end: u64) -> io::Result<()> {
        while from < end {
            let mut entries = self.shared.log.read(from, end, self.shared.options.apply_bytes).await?;
            if entries.first().is_none_or(|entry| entry.index != from) {
                return Err(io::Error::other(format!("failed to read committed entry {from}")));
            }
            if self.skipping_to.is_some() || entries[0].is_lost() {
                from = Box::pin(self.skip(entries)).await?;
                continue;
            }
            entries.truncate(entries.iter().position(log::Entry::is_lost).unwrap_or(entries.len()));
            let mut remaining = entries.into_iter().peekable();
            while remaining.peek().is_some() {
                let (chunk, boundary) = self.next_chunk(&mut remaining)?;
                from += u64::try_from(chunk.len()).unwrap_or(u64::MAX);
                self.apply_chunk(chunk, boundary).await?;
            }
        }
        Ok(())
    }

    /// Skips entries up to the checkpoint after a lost one, and restores that once it is reached. Returns the index of
    /// the next entry.
    async fn skip(&mut self, mut entries: Vec<log::Entry>) -> io::Result<u64> {
        let (log, group, first) = (self.shared.log.clone(), self.shared.group, entries[0].index);
        let checkpoint = match self.skipping_to.clone() {
            Some(checkpoint) => checkpoint,
            None => match log.checkpoint_after(first).await? {
                Some(checkpoint) => checkpoint,
                None => {
                    let request = || async { log.peer_copies()?.checkpoint_after(group, first).await };
                    retry_with_peers("a checkpoint after a lost entry", request).await?
                }
            },
        };
        entries.retain(|entry| entry.index <= checkpoint.last.index);
        let last = entries.last().ok_or_else(|| io::Error::other("the checkpoint precedes the lost entry"))?;
        let last = log::LogId { term: last.term, index: last.index };

        while let Some(from) = Some(log.applied().map_or(0, |it| it.index + 1)).filter(|from| *from <= last.index) {
            let request = || async {
                let copies = log.peer_copies()?.entries(group, from..last.index + 1, None).await;
                let stamp = |(entry, copy): (&log::Entry, log::Applied)| {
                    let is_same = (entry.index, entry.term) == (copy.entry.index, copy.entry.term);
                    let note = if entry.is_lost() { Default::default() } else { copy.stamp.note };
                    (is_same && (entry.is_lost() || !copy.entry.is_lost())).then_some(log::Stamp { note, ..copy.stamp })
                };
                let unstamped = entries.iter().filter(|entry| entry.index >= from);
                Some(unstamped.zip(copies).map_while(stamp).collect::<Vec<_>>()).filter(|stamps| !stamps.is_empty())
            };
            log.note_applied(retry_with_peers("the offsets after a lost entry", request).await?);
        }

        if last.index == checkpoint.last.index {
            log.seal(checkpoint.clone());
            self.restore(checkpoint).await?;
        } else {
            let mut remaining = entries.into_iter().peekable();
            while remaining.peek().is_some() {
                self.next_chunk(&mut remaining)?;
            }
            self.skipping_to = Some(checkpoint);
            self.set_applied(last);
        }
        Ok(last.index + 1)
    }

    /// Takes entries up to and including the next segment boundary, and records their bytes and memberships in
    /// `self.metadata`. Also returns whether a boundary was reached.
    fn next_chunk(&mut self, entries: &mut impl Iterator<Item = log::Entry>) -> io::Result<(Vec<Committed>, bool)> {
        let limit = self.shared.log.boundary_bytes();
        let mut chunk = Vec::with_capacity(entries.size_hint().0);
        for entry in entries {
            let index = entry.index;
            let term = entry.term;
            self.metadata.bytes_since_boundary += u64::try_from(entry.payload.len()).unwrap_or(u64::MAX);
            let boundary = self.metadata.bytes_since_boundary >= limit;
            if boundary {
                self.metadata.bytes_since_boundary = 0;
            }

            if entry.kind == MEMBERSHIP {
                let entry = from_log_entry(entry).map_err(io::Error::other)?;
                if let EntryContent::Membership(membership) = entry.payload {
                    let voter_sets = membership.get_joint_config().iter().map(|set| set.iter().copied());
                    observe::voters_committed(self.shared.group, index, voter_sets);
                    self.metadata.membership = StoredMembership::new(Some(entry.log_id), membership);
                }
                chunk.push(Committed { index, term, payload: Payload::default() });
            } else {
                chunk.push(Committed { index, term, payload: entry.payload });
            }

            if boundary {
                return Ok((chunk, true));
            }
        }
        Ok((chunk, false))
    }

    async fn apply_chunk(&mut self, entries: Vec<Committed>, boundary: bool) -> io::Result<()> {
        let Some(last) = entries.last().map(|entry| log::LogId { term: entry.term, index: entry.index }) else {
            return Ok(());
        };

        let count = entries.len();
        let (done, response) = oneshot::channel();
        self.shared.owner.event(Event::Committed { entries, checkpoint_after: boundary, done });
        let AppliedAnswer { stamps, machine } = response.await.map_err(|_| {
            io::Error::other(format!("the state machine did not apply entries up to index {}", last.index))
        })?;

        let stamps_match = stamps.len() == count && stamps.last().is_some_and(|stamp| stamp.index == last.index);
        if !stamps_match {
            return Err(io::Error::other(format!(
                "the state machine returned {} stamps that do not match the {count} entries up to index {}",
                stamps.len(),
                last.index
            )));
        }

        self.shared.log.note_applied(stamps);
        if boundary {
            let Some(state) = machine else {
                return Err(io::Error::other(format!(
                    "the state machine returned no checkpoint for the segment boundary at index {}",
                    last.index
                )));
            };
            let membership = self.metadata.encode();
            self.shared.log.seal(log::Checkpoint { last, offset: state.offset, membership, machine: state.machine });
        }

        self.set_applied(last);
        Ok(())
    }
}

async fn retry_with_peers<T, F: Future<Output = Option<T>>>(wanted: &str, request: impl Fn() -> F) -> io::Result<T> {
    for _ in 0..PEER_ATTEMPTS_MAX {
        if let Some(response) = request().await {
            return Ok(response);
        }
        tokio::time::sleep(PEER_RETRY_DELAY).await;
    }
    Err(io::Error::other(format!("no other replica has supplied {wanted}")))
}

/// Returns the checkpoint at the start of the log's first retained segment, or a stand-in if that is damaged.
async fn current_snapshot(shared: &SharedReplicaState) -> io::Result<Option<Snapshot>> {
    let log = &shared.log;
    if let Some(base) = log.base_checkpoint().await? {
        return to_snapshot(base, shared.term_split()).map(Some);
    }
    let Some(last) = log.purged().filter(|_| log.has_damaged_base()) else { return Ok(None) };
    let Some(newest) = log.newest_checkpoint().await? else { return Ok(None) };
    to_snapshot(
        log::Checkpoint { last, offset: DAMAGED_SNAPSHOT_OFFSET, machine: Default::default(), ..newest },
        shared.term_split(),
    )
    .map(Some)
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotData = log::Checkpoint;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let split = self.shared.term_split();
        let applied = self.applied.map(|applied| split.visible_end(&self.shared.log, from_openraft_log_id(&applied)));
        Ok((applied, split.translate_membership(&self.metadata.membership)))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        // The entries carry no payload: they only give the committed range and the responders that wait for it.
        let mut range: Option<(u64, u64)> = None;
        let mut responders = SmallVec::<_, 2>::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            let index = entry.log_id.index;
            range = Some((range.map_or(index, |(from, _)| from), index + 1));
            responders.extend(responder);
        }

        let Some((from, end)) = range else { return Ok(()) };
        let return_to = self.return_to.take();
        // The first entry of a resumed term may be applied already.
        let from = self.applied_index().map_or(from, |applied| from.max(applied + 1));
        self.apply_range(from, end).await?;
        self.return_to = return_to;
        responders.into_iter().for_each(|responder| responder.send(()));
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder(self.shared.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, checkpoint: log::Checkpoint) -> io::Result<()> {
        if meta.last_log_id.as_ref().map(from_openraft_log_id) != Some(checkpoint.last) {
            return Err(io::Error::other(format!(
                "checkpoint ends at {:?}, but its snapshot metadata specifies {:?}",
                checkpoint.last, meta.last_log_id
            )));
        }

        let sets = meta.last_membership.membership().get_joint_config();
        observe::raft_entry_appended(self.shared.group, self.shared.replica, checkpoint.last, sets);

        let return_to = self.return_to.take();
        let (done, installed) = oneshot::channel();
        // Local entries after the checkpoint stay: openraft has already truncated any that conflict with it.
        self.shared.log.install(checkpoint.clone(), Box::new(move |result| drop(done.send(result))));
        installed.await.unwrap_or_else(|_| Err(io::Error::other("the log writer has stopped")))?;

        observe::reached("checkpoint installed");
        self.restore(checkpoint).await?;
        self.return_to = return_to;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        current_snapshot(&self.shared).await
    }
}

/// A snapshot builder that builds nothing: it returns the checkpoint that the log keeps at the start of its first
/// retained segment.
pub(crate) struct SnapshotBuilder(Arc<SharedReplicaState>);

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = log::Checkpoint;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        current_snapshot(&self.0).await?.ok_or_else(|| io::Error::other("purged log is missing its base checkpoint"))
    }
}

pub(super) fn to_snapshot(checkpoint: log::Checkpoint, split: TermSplit) -> io::Result<Snapshot> {
    let metadata = CheckpointMetadata::decode(checkpoint.membership.clone()).map_err(io::Error::other)?;
    let meta = SnapshotMeta {
        last_log_id: Some(split.translate(checkpoint.last)),
        last_membership: split.translate_membership(&metadata.membership),
    };
    Ok(Snapshot { meta, snapshot: checkpoint })
}
