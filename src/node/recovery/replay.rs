//! Replay of a log into a scratch state machine, which needs no leader and changes nothing.

use highwater_broker::replica::ProposalSequence;
use highwater_raft::{
    log::{self, Checkpoint, Entry},
    machine::{self, Command, EntryContext, Machine},
};
use std::{io, ops::Range};

const READ_BYTES: usize = 1 << 20;

/// The state that a replica would have if its log were committed up to some index.
#[derive(Default)]
pub(super) struct Replay<M> {
    pub(super) state: M,
    sequence: ProposalSequence,
    /// The index of the next entry.
    pub(super) next: u64,
}

impl<M: Machine + Default> Replay<M> {
    pub(super) fn new(checkpoint: Option<Checkpoint>) -> io::Result<Self> {
        let mut replay = Self::default();
        let Some(checkpoint) = checkpoint else { return Ok(replay) };
        replay.next = checkpoint.last.index + 1;
        if !checkpoint.machine.is_empty() {
            let (sequence, bytes) = ProposalSequence::split_from(checkpoint.machine).map_err(io::Error::other)?;
            replay.state.restore(&bytes).map_err(io::Error::other)?;
            replay.sequence = sequence;
        }
        Ok(replay)
    }

    /// Applies an entry, and shows `observe` the result of each of its commands.
    pub(super) fn apply(&mut self, entry: &Entry, mut observe: impl FnMut(&M, &Command, M::Reply)) {
        self.next = entry.index + 1;
        // Raft's own entries do not decode.
        let Ok((header, commands)) = machine::decode(&entry.payload) else { return };
        if self.sequence.admit(entry.term, &header) {
            let at = EntryContext { index: entry.index, term: entry.term, stamp_ms: self.sequence.stamp_ms };
            for command in &commands {
                let reply = self.state.apply(at, command, &mut Vec::new());
                observe(&self.state, command, reply);
            }
        }
    }

    /// Whether the last proposal was one that a repair has put in the place of a lost entry.
    pub(super) fn is_after_loss(&self) -> bool {
        self.sequence.n == machine::EnvelopeHeader::AFTER_LOSS
    }
}

/// Visits those of the entries that the log has now.
pub(super) async fn for_each_entry(
    log: &log::Group,
    mut entries: Range<u64>,
    mut visit: impl FnMut(&Entry),
) -> io::Result<()> {
    entries.end = entries.end.min(log.last().map_or(0, |last| last.index + 1));
    loop {
        let read = log.read(entries.start, entries.end, READ_BYTES).await?;
        let Some(last) = read.last() else { return Ok(()) };
        entries.start = last.index + 1;
        read.iter().for_each(&mut visit);
        tokio::task::yield_now().await;
    }
}

/// Returns the state before the entry `end`, replayed from the newest checkpoint.
pub(super) async fn replay<M: Machine + Default>(log: &log::Group, end: u64) -> io::Result<M> {
    let mut replay = Replay::new(log.newest_checkpoint().await?)?;
    for_each_entry(log, replay.next..end, |entry| replay.apply(entry, |_, _, _| ())).await?;
    Ok(replay.state)
}

/// Returns the first damaged entry after the newest checkpoint.
pub(super) async fn first_needed_damage(log: &log::Group) -> Option<u64> {
    let next = log.newest_checkpoint().await.ok()?.map_or(0, |checkpoint| checkpoint.last.index + 1);
    log.damaged().into_iter().find(|(_, end)| *end > next).map(|(first, _)| first.max(next))
}
