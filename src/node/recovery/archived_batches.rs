//! Puts the batches of lost entries back into a partition's log, from the bucket's objects and packs.
//!
//! **Invariant:** each batch gets the offset that it has in the bucket, and none is in an intact entry as well.

use super::replay::for_each_entry;
use crate::startup::Startup;
use highwater_broker::{
    partition::machine::{self, PartitionMachine, Precondition, compaction::TimedBatch},
    replica::{ENTRY_BYTES_MAX, ENTRY_COMMANDS_MAX},
};
use highwater_protocol::batch::Header;
use highwater_raft::{
    log::{self, Entry},
    machine::{Command, EntryContext, Machine as _, decode},
};
use std::{collections::BTreeSet, io, ops::Range};

/// The first batches of a range of lost entries.
#[derive(Clone, Default)]
pub(super) struct Recovered {
    /// The time and the commands of the first entries.
    pub(super) entries: Vec<(u64, Vec<Command>)>,
    pub(super) offsets: Range<u64>,
    /// Whether the range had no further records.
    pub(super) is_complete: bool,
    /// Whether the bucket did not respond.
    pub(super) is_unavailable: bool,
}

/// The intact batches after a loss, each identified by the time of its entry and its checksum.
#[derive(Default)]
struct Successors {
    first: Option<(u64, u32)>,
    all: BTreeSet<(u64, u32)>,
}

/// Returns what the bucket has of the `lost` entries, which follow `state`. Those below `intact_end` are intact.
pub(super) async fn recover(
    node: &Startup,
    log: &log::Group,
    state: &PartitionMachine,
    lost: Range<u64>,
    intact_end: u64,
) -> io::Result<Recovered> {
    let mut successors = Successors::default();
    for_each_entry(log, lost.end..intact_end, |entry| successors.add(entry)).await?;
    if successors.first.is_none() && intact_end != u64::MAX {
        return Ok(Recovered::default());
    }

    #[cfg(feature = "archive")]
    let saved = super::bucket::saved_batches(node, log.id(), state.next_offset(), successors.first_ms()).await?;
    #[cfg(not(feature = "archive"))]
    let (saved, _) = (Vec::new(), node);
    Ok(fill(state.clone(), &saved, &successors, lost.end - lost.start))
}

impl Successors {
    fn add(&mut self, entry: &Entry) {
        // Raft's own entries do not decode.
        let Ok((header, commands)) = decode(&entry.payload) else { return };
        let produced = commands.iter().filter(|command| Precondition::of(command) == Some(Precondition::Produced));
        for batch in produced.filter_map(|command| Header::read(&command.body).ok()) {
            self.first.get_or_insert((header.stamp_ms, batch.crc));
            self.all.insert((header.stamp_ms, batch.crc));
        }
    }

    fn first_ms(&self) -> Option<u64> {
        self.first.map(|(stamp_ms, _)| stamp_ms)
    }
}

fn identify(timed: &TimedBatch) -> (u64, u32) {
    (timed.appended_ms, timed.batch.header().crc)
}

/// Spreads the lost batches among `saved` over at most `entries_max` entries, as far as `state` accepts them.
fn fill(mut state: PartitionMachine, saved: &[TimedBatch], successors: &Successors, entries_max: u64) -> Recovered {
    let mut recovered = Recovered { offsets: state.next_offset()..state.next_offset(), ..Recovered::default() };
    let mut entry_bytes = 0;
    for timed in saved {
        if timed.offsets().start != recovered.offsets.end {
            break;
        }
        let id = identify(timed);
        if successors.all.contains(&id) || successors.first_ms().is_some_and(|first_ms| first_ms < timed.appended_ms) {
            // A later time proves nothing, since a clock may have stepped back. Nor does a batch with an identical twin.
            recovered.is_complete =
                successors.first == Some(id) && saved.iter().filter(|other| identify(other) == id).count() == 1;
            break;
        }

        let command = machine::produce_allowing_unknown_producer(timed.batch.bytes().clone());
        state.apply(EntryContext { index: u64::MAX, term: u64::MAX, stamp_ms: 0 }, &command, &mut Vec::new());
        // The bucket lacks the tickets of transactions.
        if timed.batch.header().is_transactional() || state.next_offset() != timed.offsets().end {
            break;
        }

        let has_spare_entry = (recovered.entries.len() as u64) < entries_max;
        entry_bytes += command.body.len();
        match recovered.entries.last_mut() {
            Some((stamp_ms, commands))
                if (*stamp_ms == timed.appended_ms || !has_spare_entry)
                    && entry_bytes <= ENTRY_BYTES_MAX
                    && commands.len() < ENTRY_COMMANDS_MAX =>
            {
                *stamp_ms = timed.appended_ms;
                commands.push(command);
            }
            _ if has_spare_entry => {
                entry_bytes = command.body.len();
                recovered.entries.push((timed.appended_ms, vec![command]));
            }
            _ => break,
        }
        recovered.offsets.end = timed.offsets().end;
    }
    recovered
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::batch::{Batch, Builder, Compression, patch_offset_and_epoch};

    fn batch(offset: u64, (appended_ms, value): (u64, u8)) -> TimedBatch {
        let mut builder = Builder::new(Compression::None);
        builder.push(0, None, Some(&[value]), &[]).unwrap();
        let (prefix, rest) = patch_offset_and_epoch(builder.build().unwrap().bytes(), offset, 0);
        TimedBatch { batch: Batch::trusted([prefix, rest].concat().into()).unwrap(), appended_ms, compacted_ms: None }
    }

    #[test]
    fn only_batches_that_were_certainly_lost_are_recovered() {
        let intact = (5, b'i');
        let id = identify(&batch(0, intact));
        let successors = Successors { first: Some(id), all: [id].into() };
        for (saved, expected) in [
            (&[(3, b'a'), (4, b'i'), (5, b'b'), intact][..], (0..3, true)),
            (&[(3, b'a'), (6, b'b'), intact], (0..1, false)),
            (&[(3, b'a')], (0..1, false)),
            (&[(3, b'a'), intact, intact], (0..1, false)),
            (&[intact, (5, b'a'), intact], (0..0, false)),
        ] {
            let saved: Vec<_> = (0..).zip(saved).map(|(offset, saved)| batch(offset, *saved)).collect();
            let recovered = fill(PartitionMachine::default(), &saved, &successors, 2);
            assert!(recovered.entries.len() <= 2);
            assert_eq!((recovered.offsets, recovered.is_complete), expected);
        }
    }
}
