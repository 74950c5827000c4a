//! Property test of the producer table against a model of KIP-98 that keeps every batch: all replies must be equal.

use super::*;
use highwater_protocol::limits;
use proptest::prelude::*;
use std::collections::BTreeMap;

/// The sequence number that a producer sends, relative to its earlier batches.
#[derive(Clone, Copy, Debug)]
enum Sequence {
    Next,
    /// A repeat of the batch sent this many batches ago.
    Retry(usize),
    /// The sequence of the batch sent this many batches ago, with another number of records.
    RetryWithOtherCount(usize),
    Ahead(u32),
    Zero,
    Any(u32),
}

#[derive(Clone, Debug)]
enum Step {
    Send {
        id: i64,
        epoch_increment: u16,
        stale: bool,
        sequence: Sequence,
        records: i32,
    },
    NonIdempotent,
    /// Expires producers that were idle for longer than `idle_ms` milliseconds.
    Expire {
        idle_ms: u64,
    },
    NewTerm,
    Restart,
}

fn step_strategy() -> impl Strategy<Value = Step> {
    let sequence = prop_oneof![
        6 => Just(Sequence::Next),
        4 => (0usize..8).prop_map(Sequence::Retry),
        1 => (0usize..6).prop_map(Sequence::RetryWithOtherCount),
        1 => (1u32..4).prop_map(Sequence::Ahead),
        1 => Just(Sequence::Zero),
        1 => (0..=i32::MAX.cast_unsigned()).prop_map(Sequence::Any),
    ];
    let records = prop_oneof![6 => 1i32..4, 2 => Just(i32::MAX), 1 => Just(i32::MAX / 2 + 1)];
    let epoch_increment = prop_oneof![8 => Just(0u16), 1 => 1u16..3];

    prop_oneof![
        12 => (0i64..3, epoch_increment, prop::bool::weighted(0.05), sequence, records)
            .prop_map(|(id, epoch_increment, stale, sequence, records)| Step::Send { id, epoch_increment, stale, sequence, records }),
        1 => Just(Step::NonIdempotent),
        1 => (0u64..12).prop_map(|idle_ms| Step::Expire { idle_ms }),
        1 => Just(Step::NewTerm),
        1 => Just(Step::Restart),
    ]
}

#[derive(Clone, Copy, Debug)]
struct ModelBatch {
    epoch: u16,
    sequence: u32,
    records: u32,
    base_offset: u64,
    timestamp_ms: u64,
}

/// A model of the producer table: all batches that each producer has appended since it last expired.
#[derive(Default)]
struct Model {
    log: BTreeMap<i64, Vec<ModelBatch>>,
    next_offset: u64,
    timestamp_ms: u64,
}

impl Model {
    fn next_sequence(sent: &ModelBatch) -> u32 {
        u32::try_from((u64::from(sent.sequence) + u64::from(sent.records)) % (1 << 31)).unwrap()
    }

    /// Returns the expected reply to a batch, and appends the batch if it is accepted.
    fn send(&mut self, id: i64, epoch: u16, found: u32, records: u32) -> Reply {
        let producer = ProducerId(id);
        let batches = self.log.get(&id).map_or(&[][..], |log| log);
        let result = match batches.last() {
            None if found == 0 => Ok(()),
            None => Err(CommandRejection::UnknownProducer { producer, found }),
            Some(last) if epoch < last.epoch => {
                Err(CommandRejection::Fenced { producer, current: last.epoch, found: epoch })
            }
            Some(last) if epoch > last.epoch && found == 0 => Ok(()),
            Some(last) if epoch > last.epoch => Err(CommandRejection::OutOfOrder { producer, expected: 0, found }),
            Some(last) => {
                let of_epoch: Vec<_> = batches.iter().filter(|sent| sent.epoch == epoch).collect();
                let window_start = of_epoch.len().saturating_sub(limits::PRODUCER_BATCHES_REMEMBERED as usize);
                let same =
                    of_epoch[window_start..].iter().find(|sent| (sent.sequence, sent.records) == (found, records));
                if let Some(same) = same {
                    return Reply::Produced {
                        base_offset: same.base_offset,
                        records,
                        max_timestamp: 9,
                        duplicate: true,
                    };
                }
                let expected = Self::next_sequence(last);
                if found == expected { Ok(()) } else { Err(CommandRejection::OutOfOrder { producer, expected, found }) }
            }
        };

        match result {
            Err(rejection) => Reply::Rejected(rejection),
            Ok(()) => {
                let base_offset = self.next_offset;
                let sent = ModelBatch { epoch, sequence: found, records, base_offset, timestamp_ms: self.timestamp_ms };
                self.log.entry(id).or_default().push(sent);
                self.append(records)
            }
        }
    }

    fn append(&mut self, records: u32) -> Reply {
        let base_offset = self.next_offset;
        self.next_offset += u64::from(records);
        Reply::Produced { base_offset, records, max_timestamp: 9, duplicate: false }
    }

    fn expire(&mut self, before_ms: u64) -> Reply {
        let before = self.log.len();
        self.log.retain(|_, log| log.last().unwrap().timestamp_ms >= before_ms);
        Reply::Expired { producers: u32::try_from(before - self.log.len()).unwrap() }
    }

    /// Returns the epoch, sequence and record count of the batch that a `Send` step stands for.
    fn choose_batch(
        &self,
        id: i64,
        epoch_increment: u16,
        stale: bool,
        sequence: Sequence,
        records: i32,
    ) -> (u16, u32, u32) {
        let log = self.log.get(&id).map_or(&[][..], |log| log);
        let records = records.cast_unsigned();
        let newest = log.last().map_or(0, |last| last.epoch);
        let epoch = if stale { newest.saturating_sub(1) } else { newest + epoch_increment };
        let next = if epoch == newest { log.last().map_or(0, Self::next_sequence) } else { 0 };
        let past = |back: usize| log.len().checked_sub(back + 1).map(|at| (log[at].sequence, log[at].records));

        let (sequence, records) = match sequence {
            Sequence::Next => (next, records),
            Sequence::Retry(back) => past(back).unwrap_or((next, records)),
            Sequence::RetryWithOtherCount(back) => {
                past(back).map_or((next, records), |(sequence, _)| (sequence, records))
            }
            Sequence::Ahead(by) => ((next + by) % (1 << 31), records),
            Sequence::Zero => (0, records),
            Sequence::Any(sequence) => (sequence, records),
        };
        (epoch, sequence, records)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 512, ..Default::default() })]

    #[test]
    fn producer_deduplication_agrees_with_reference_model_that_remembers_every_batch(
        steps in prop::collection::vec((step_strategy(), 0u64..3), 1..150),
    ) {
        let mut machine = PartitionMachine::default();
        let mut model = Model::default();
        let mut at = EntryContext { index: 0, term: 1, stamp_ms: 10 };

        for (step, elapsed) in steps {
            at = EntryContext { index: at.index + 1, stamp_ms: at.stamp_ms + elapsed, ..at };
            model.timestamp_ms = at.stamp_ms;
            let (command, expected) = match step {
                Step::Send { id, epoch_increment, stale, sequence, records } => {
                    let (epoch, sequence, records) = model.choose_batch(id, epoch_increment, stale, sequence, records);
                    let bytes = batch(Some((id, epoch.cast_signed(), sequence)), records.cast_signed());
                    (produce(bytes), model.send(id, epoch, sequence, records))
                }
                Step::NonIdempotent => (produce(batch(None, 2)), model.append(2)),
                Step::Expire { idle_ms } => {
                    let before_ms = at.stamp_ms.saturating_sub(idle_ms);
                    (ExpireProducers { before_ms }.command(), model.expire(before_ms))
                }
                Step::NewTerm => {
                    at.term += 1;
                    continue;
                }
                Step::Restart => {
                    machine = checkpoint_round_trip(&machine);
                    continue;
                }
            };

            prop_assert_eq!(machine.apply(at, &command, &mut Vec::new()), expected);
            prop_assert_eq!(machine.next_offset(), model.next_offset);
            prop_assert_eq!(machine.producer_count(), model.log.len());
            let oldest = model.log.values().map(|log| log.last().unwrap().timestamp_ms).min();
            prop_assert_eq!(machine.oldest_producer_timestamp_ms(), oldest);
        }
    }
}
