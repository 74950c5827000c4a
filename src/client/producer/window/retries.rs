//! What a window does with responses: it reports outcomes, pauses sending, splits batches and restarts its sequence.

use super::{
    BatchContent, PendingBatch, ProduceResult, ProducerIdentity, ResponseSummary, SEQUENCE_MAX, SendPauseReason,
    SendWindow, build_batch,
};
use crate::{
    ProduceError,
    connection::cluster::Route,
    producer::{dedup::Assignment, receipt::Outcome},
};
use futures_util::future::FutureExt as _;
use highwater_protocol::{
    api::{Code, Refused},
    batch::Producer,
    types::dedup::DedupIds,
};
use tokio::sync::oneshot;

/// Number of consecutive `OutOfOrderSequence` rejections of the oldest batch after which sequence numbers restart under
/// a new producer epoch.
const OUT_OF_ORDER_ERRORS_MAX: u32 = 4;

/// Largest producer epoch that fits into a batch's header.
pub(super) const EPOCH_MAX: u16 = 0x7fff;

impl SendWindow {
    /// Applies the result of a batch's produce request. Results for abandoned batches are ignored.
    pub(in crate::producer) fn handle_result(
        &mut self,
        id: u64,
        from: Route,
        result: ProduceResult,
    ) -> Option<ResponseSummary> {
        let index = self.entries.iter().position(|entry| entry.id == id && entry.in_flight)?;
        let is_oldest = index == 0;
        let entry = &mut self.entries[index];
        entry.in_flight = false;

        match result {
            ProduceResult::Acked(produced) => {
                self.out_of_order_errors = 0;
                self.consecutive_holds = 0;
                let duplicate = produced.duplicate;
                let now = highwater_protocol::clock::now();
                self.progress_at = Some(now);
                self.note_acknowledgement(index, from, now);
                if let Some(entry) = self.entries.remove(index) {
                    let _ = entry.outcome_sender.send(Outcome::Acked(produced));
                }
                Some(ResponseSummary::Acked { duplicate })
            }
            ProduceResult::Conflicts(found) => {
                // The smaller batch would leave a gap before the sequence numbers of the later ones.
                if entry.sequence.is_some() {
                    self.pause_sending(SendPauseReason::BumpEpoch);
                    // No attempt of this batch was appended, so none of a later one was.
                    self.entries.iter_mut().skip(index).for_each(|entry| entry.maybe_appended = false);
                }
                let assignment = Assignment { found, ..Assignment::default() };
                self.remove_conflicts(index, self.destination.partition, assignment);
                None
            }
            ProduceResult::Lost(reason) => {
                self.mark_outcome_unknown(index, reason);
                self.pause_sending(SendPauseReason::Reconnect);
                None
            }
            ProduceResult::Rejected(rejection) => {
                entry.last_error.clone_from(&rejection.message);
                match rejection.code {
                    Code::NotLeader | Code::UnknownPartition | Code::OutcomeUnknown => {
                        let is_repeat = entry.rejected_by.replace(from) == Some(from);
                        if rejection.code == Code::OutcomeUnknown {
                            self.mark_outcome_unknown(index, rejection.message);
                        }
                        self.pause_sending(SendPauseReason::Reroute);
                        return Some(ResponseSummary::NotLeader { is_repeat });
                    }
                    // A lagging node may not know the topic yet. If it was deleted, the next metadata refresh shows
                    // that.
                    Code::NotReady | Code::Overloaded | Code::DiskFull | Code::UnknownTopic => {
                        self.pause_sending(SendPauseReason::Backoff)
                    }
                    Code::NoQuorum | Code::TimedOut | Code::Internal => {
                        self.mark_outcome_unknown(index, rejection.message);
                        self.pause_sending(SendPauseReason::Backoff);
                    }
                    Code::ShuttingDown => {
                        self.mark_outcome_unknown(index, rejection.message);
                        self.pause_sending(SendPauseReason::Reroute);
                        return Some(ResponseSummary::NotLeader { is_repeat: false });
                    }
                    Code::OutOfOrderSequence => {
                        self.out_of_order_errors += u32::from(is_oldest);
                        let is_persistent = self.out_of_order_errors >= OUT_OF_ORDER_ERRORS_MAX;
                        self.pause_sending(if is_persistent {
                            SendPauseReason::BumpEpoch
                        } else {
                            SendPauseReason::Backoff
                        });
                    }
                    Code::Offline => self.fail_unavailable(&rejection),
                    Code::BatchTooLarge if entry.record_count() > 1 && !entry.is_atomic && !entry.maybe_appended => {
                        entry.too_large = true;
                        self.pause_sending(SendPauseReason::Split);
                    }
                    // For a later batch this only means that earlier ones are not in the log yet; for the first, the
                    // partition has lost the producer's state.
                    Code::UnknownProducer => self.pause_sending(if is_oldest {
                        SendPauseReason::BumpEpoch
                    } else {
                        SendPauseReason::Backoff
                    }),
                    _ => {
                        let error = self.destination.refused(rejection, entry.maybe_appended);
                        self.fail(index, error);
                        if self.settings.idempotent {
                            self.pause_sending(SendPauseReason::BumpEpoch);
                        }
                    }
                }
                None
            }
        }
    }

    /// Records that the outcome of a batch is unknown. A batch that has a sequence number or ids is sent again;
    /// any other fails.
    fn mark_outcome_unknown(&mut self, index: usize, reason: String) {
        if self.settings.idempotent || self.entries[index].is_repeatable() {
            let entry = &mut self.entries[index];
            entry.maybe_appended = true;
            entry.last_error = reason;
        } else {
            self.fail(index, self.destination.outcome_unknown(reason));
        }
    }

    /// Fails all batches that are not in flight: the partition is offline or deleted.
    pub(in crate::producer) fn fail_unavailable(&mut self, rejection: &Refused) {
        let mut has_sequence_gap = false;
        for index in (0..self.entries.len()).rev().filter(|index| !self.entries[*index].in_flight).collect::<Vec<_>>() {
            let entry = &self.entries[index];
            has_sequence_gap |= entry.sequence.is_some();
            let topic = self.destination.topic.name.clone();
            let partition = self.destination.partition;
            let rejection = rejection.clone();
            let maybe_appended = entry.maybe_appended;
            let error = match rejection.code {
                Code::Offline => ProduceError::Offline { topic, partition, refused: rejection, maybe_appended },
                _ => ProduceError::Refused { topic, partition, refused: rejection, maybe_appended },
            };
            self.fail(index, error);
        }

        if has_sequence_gap {
            self.pause_sending(SendPauseReason::BumpEpoch);
        }
    }

    fn pause_sending(&mut self, hold: SendPauseReason) {
        if self.hold.is_none() {
            self.consecutive_holds += 1;
        }
        self.hold = self.hold.max(Some(hold));
    }

    /// Ends the current hold once nothing is in flight; returns its reason, and the number of holds since the last
    /// acknowledgement.
    pub(in crate::producer) fn try_resume_sending(&mut self) -> Option<(SendPauseReason, u32)> {
        if self.in_flight() > 0 {
            return None;
        }

        let hold = self.hold.take()?;
        if hold == SendPauseReason::BumpEpoch {
            self.bump_epoch();
        }

        for index in (0..self.entries.len()).rev().filter(|index| self.entries[*index].too_large).collect::<Vec<_>>() {
            self.split(index);
        }
        Some((hold, self.consecutive_holds))
    }

    /// Splits a batch into two halves, which keep the sequence numbers of their records. No batch may be in flight.
    fn split(&mut self, index: usize) {
        let entry = &mut self.entries[index];
        entry.too_large = false;
        let BatchContent::Sealed(batch) = &entry.content else { return };

        let records: Vec<_> =
            batch.records().map(|record| record.expect("a batch built by this window is valid")).collect();
        let split_index = records.len() / 2;
        let (first, second) = records.split_at(split_index);
        let split_index = u32::try_from(split_index).expect("a batch's record count fits in u32");

        let producer = |skipped: u32| {
            let ProducerIdentity { id, epoch } = self.identity?;
            let sequence = entry.sequence?;
            Some(Producer { id, epoch, sequence: sequence.wrapping_add(skipped) & SEQUENCE_MAX })
        };
        let compression = self.settings.compression.unwrap_or_default();
        let batches = build_batch(first, compression, producer(0))
            .and_then(|first| Ok([first, build_batch(second, compression, producer(split_index))?]));
        let [first, second] = match batches {
            Ok(batches) => batches,
            Err(error) => {
                self.fail(index, error.into());
                return self.bump_epoch();
            }
        };

        let permit = entry.permit.as_mut().and_then(|permit| permit.split(permit.num_permits() / 2));
        let [(sender, future), (second_sender, second_future)] = [(), ()].map(|()| {
            let (sender, future) = oneshot::channel();
            (sender, future.shared())
        });
        let second_entry = PendingBatch {
            content: BatchContent::Sealed(second),
            sequence: entry.sequence.map(|sequence| sequence.wrapping_add(split_index) & SEQUENCE_MAX),
            ids: DedupIds(entry.ids.0.split_off(entry.ids.0.len().min(split_index as usize))),
            rejected_by: None,
            last_error: entry.last_error.clone(),
            permit,
            outcome_sender: second_sender,
            outcome_future: second_future.clone(),
            waiters: entry.waiters.clone(),
            ..*entry
        };

        entry.content = BatchContent::Sealed(first);
        entry.outcome_future = future.clone();
        let original = std::mem::replace(&mut entry.outcome_sender, sender);
        let _ = original.send(Outcome::Split(split_index, [future, second_future]));
        self.entries.insert(index + 1, second_entry);

        // All batches get new consecutive ids, so that late responses to abandoned batches match none of them.
        for entry in &mut self.entries {
            entry.id = self.next_id;
            self.next_id += 1;
        }
    }

    pub(super) fn bump_epoch(&mut self) {
        if let Some(ProducerIdentity { id, epoch }) = self.identity {
            self.identity = (epoch < EPOCH_MAX).then(|| ProducerIdentity { id, epoch: epoch + 1 });
            self.needs_new_id |= self.identity.is_none();
        }

        self.next_sequence = 0;
        self.out_of_order_errors = 0;

        for index in (0..self.entries.len()).rev() {
            if self.entries[index].maybe_appended && !self.entries[index].is_repeatable() {
                self.fail(index, self.destination.outcome_unknown(self.entries[index].last_error.clone()));
            } else {
                self.entries[index].sequence = None;
            }
        }
    }

    /// Stops waiting for the responses to all batches in flight, whose outcome is then unknown. Starts no hold, so
    /// unacknowledged batches may be sent again at once.
    pub(in crate::producer) fn abandon_in_flight(&mut self, reason: &str) {
        for index in (0..self.entries.len()).rev() {
            if std::mem::take(&mut self.entries[index].in_flight) {
                self.mark_outcome_unknown(index, reason.to_owned());
            }
        }
    }
}
