//! Explains the state of one record in a work queue.

use super::{RecordHistory, RecordLocation, RecordProgress};
use crate::{
    Client, DeadLetter, Delivery, GroupKind, QueueDetails, QueuePartition, QueueQuery, RecordState, Stage, WorkerLeases,
};
use highwater_protocol::{
    filter::Filter,
    types::{
        DEAD_LETTER_QUEUE, EXPIRY_HEADER, GroupName, Position, QueueConfig, QueueMode, QueueProtocol,
        REPLAY_QUEUE_HEADER, SCHEDULE_HEADER, TARGET_QUEUE_HEADER, TopicName, format_duration,
    },
};
use std::{borrow::Cow, time::Duration};

/// A record, as one queue sees it.
pub(super) struct QueuedRecord<'a> {
    pub(super) location: &'a RecordLocation,
    /// The record itself, unless it could not be read.
    pub(super) record: Option<&'a Delivery>,
    pub(super) group: &'a GroupName,
    pub(super) config: &'a QueueConfig,
    pub(super) queue: QueuePartition,
    pub(super) details: QueueDetails,
    pub(super) now_ms: u64,
}

impl QueuedRecord<'_> {
    /// Returns the record's history, with its dead letter if it has one.
    pub(super) async fn explain(&self, client: &Client) -> RecordHistory {
        let mut history = self.history();
        // A restored queue counts the records that it had dead-lettered as purged.
        if self.state().stage != Stage::Settled || self.queue.dead + self.queue.purged == 0 || self.is_schedule() {
            return history;
        }
        // A dead letter that names this record may also be from an earlier topic or queue of the same name.
        let is_own = |letter: &Delivery| {
            self.queue.dead > 0 || self.record.is_some_and(|record| record.timestamp == letter.timestamp)
        };

        match self.find_dead_letter(client).await {
            Ok(Some(letter)) if is_own(&letter) => {
                explain_dead_letter(client, &self.location.topic, letter.into(), &mut history).await;
            }
            Ok(_) => {}
            Err(error) => history.details = format!("its dead letter, if it has one, could not be read: {error}"),
        }
        history
    }

    fn is_schedule(&self) -> bool {
        self.config.spec.mode == QueueMode::Schedule
    }

    fn state(&self) -> RecordState {
        self.queue.record.clone().unwrap_or_default()
    }

    /// Returns the history as far as the queue knows it.
    fn history(&self) -> RecordHistory {
        let record = self.state();
        let deliveries = self.details.record.as_ref().map(|details| details.deliveries);
        let worker = self.details.record.as_ref().and_then(|it| it.worker.clone());

        let mut details = Vec::new();
        if record.attempts > 0 {
            details.push(format!("last failure {}: {}", self.format_relative_time(record.last_ms), record.reason));
        }
        let progress = match record.stage {
            Stage::Unborn => RecordProgress::NotArrived,
            Stage::Fresh | Stage::Failed => {
                details.extend(self.reasons_for_waiting(&record));
                if record.attempts > 0 { RecordProgress::Failed } else { RecordProgress::Waiting }
            }
            Stage::Leased => {
                let lease = worker.as_ref().map_or_else(|| "leased to a worker".into(), describe_lease);
                details.push(match deliveries {
                    Some(delivery @ 2..) => format!("{lease}, delivery {delivery}"),
                    _ if record.attempts == 0 => format!("{lease}, first attempt"),
                    _ => lease,
                });
                RecordProgress::Leased
            }
            Stage::Dying if self.is_schedule() => {
                details.push("due; being moved to its topic".into());
                RecordProgress::Waiting
            }
            Stage::Dying => {
                details.push("being moved to the dead-letter topic".into());
                RecordProgress::DeadLettered
            }
            Stage::Settled => {
                details.push(self.describe_outcome());
                RecordProgress::Settled
            }
        };

        let is_unsettled = !matches!(record.stage, Stage::Unborn | Stage::Settled);
        let pauses =
            if is_unsettled && record.stage != Stage::Leased { self.details.pauses.clone() } else { Vec::new() };
        let age = self.arrival_ms().map(|arrival| self.now_ms.saturating_sub(arrival.max(0).unsigned_abs()));
        details.extend(pauses.iter().cloned());
        details.extend(age.filter(|_| is_unsettled).map(|age| format!("{} old", format_duration(age))));
        RecordHistory {
            attempts: (record.stage != Stage::Settled).then_some(record.attempts),
            deliveries: deliveries.filter(|_| is_unsettled),
            worker,
            age: age.map(Duration::from_millis),
            pauses,
            ..RecordHistory::new(self.group, GroupKind::Lease, progress, details.join("; "))
        }
    }

    fn reasons_for_waiting(&self, record: &RecordState) -> Vec<String> {
        if let Some(exclusion) = self.other_addressee().or_else(|| self.filter_mismatch()).or_else(|| self.expiry()) {
            return vec![format!("will be removed when a worker next asks for records: {exclusion}")];
        }

        let RecordLocation { topic, partition, offset } = self.location;
        let mut reasons = Vec::new();
        if record.not_before_ms > self.now_ms {
            let event = if self.is_schedule() { "due" } else { "next attempt" };
            reasons.push(format!("{event} {}", self.format_relative_time(record.not_before_ms)));
        }
        if let Some(blocking_offset) = record.behind {
            reasons.push(format!("blocked by {topic}/{partition}:{blocking_offset}, which has the same key"));
        } else if matches!(self.config.spec.mode, QueueMode::Exclusive | QueueMode::Failover)
            && self.queue.start < *offset
        {
            let mode = self.config.spec.mode;
            reasons
                .push(format!("blocked by {topic}/{partition}:{}, which is earlier (mode {mode})", self.queue.start));
        }
        if self.details.record.as_ref().is_some_and(|details| details.is_suspect) {
            reasons
                .push("its worker was lost; it waits for its turn, as a worker runs one such record at a time".into());
        }

        if reasons.is_empty() {
            reasons.push(if self.is_schedule() { "waiting for its due time" } else { "waiting for a worker" }.into());
        }
        reasons
    }

    /// Returns the value of the record's last header of this name; `None` in a schedule, which only passes records on.
    fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        Some(String::from_utf8_lossy(self.record.filter(|_| !self.is_schedule())?.header(name)?))
    }

    /// Returns the time from which the record's age counts: its timestamp, or its due time if that is later.
    fn arrival_ms(&self) -> Option<i64> {
        let timestamp = self.record?.timestamp;
        let due_ms = self.header(SCHEDULE_HEADER).and_then(|text| text.parse().ok());
        Some(timestamp.max(due_ms.unwrap_or(timestamp)))
    }

    fn protocol(&self) -> QueueProtocol {
        self.config.protocol(&self.location.topic, self.group)
    }

    fn other_addressee(&self) -> Option<String> {
        let native_target = || self.header(TARGET_QUEUE_HEADER).filter(|_| self.protocol() == QueueProtocol::Native);
        let target = self.header(REPLAY_QUEUE_HEADER).or_else(native_target);
        let target = target.filter(|target| target != self.group.as_str())?;
        Some(format!("it is addressed to the queue {target}"))
    }

    fn filter_mismatch(&self) -> Option<String> {
        let headers = &self.record.filter(|_| !self.is_schedule())?.headers;
        let filter: Filter = self.config.filter.as_ref()?.parse().ok()?;
        (!filter.matches(headers)).then(|| format!("it does not match the queue's filter ({filter})"))
    }

    fn expiry(&self) -> Option<String> {
        let is_obeyed =
            self.protocol().obeys_expiry(self.header(highwater_protocol::filter::jms::header::ENVELOPE).is_some());
        let expiry_ms: u64 = self.header(EXPIRY_HEADER).filter(|_| is_obeyed)?.parse().ok()?;
        (expiry_ms <= self.now_ms).then(|| format!("it expired {}", self.format_relative_time(expiry_ms)))
    }

    /// Describes how a record without a dead letter was settled. A queue keeps only totals, so all outcomes seen in the
    /// partition are named.
    fn describe_outcome(&self) -> String {
        if self.is_schedule() {
            return "delivered or cancelled".into();
        }

        let Self { queue, details, .. } = self;
        let total = queue.unsettled + queue.accepted + queue.dead + queue.expired + queue.purged + details.filtered;
        // The totals omit offsets without a record, so they give only an upper bound on the start.
        let start_max = queue.end.saturating_sub(total);
        let stated = self.config.starts.get(self.location.partition as usize).copied().flatten();
        let (start_offset, caveat) = match (stated, self.config.spec.start) {
            (Some(offset), _) | (None, Position::Offset(offset)) => (start_max.min(offset), ""),
            (None, Position::Earliest) => (if self.record.is_some() { 0 } else { start_max }, ""),
            _ => (start_max, "; if the partition has gaps, it started earlier and may have delivered the record"),
        };
        if self.location.offset < start_offset {
            return format!("skipped: the queue started at offset {start_offset}{caveat}");
        }
        if let Some(exclusion) = self.other_addressee().filter(|_| details.filtered > 0) {
            return format!("skipped: {exclusion}");
        }

        let outcomes = [
            (queue.accepted > 0, "completed by a worker"),
            (queue.expired > 0, "expired"),
            (queue.purged > 0, "purged, or settled before a restore"),
            (details.filtered > 0 || self.config.filter.is_some(), "filtered out"),
        ];
        let outcomes: Vec<_> = outcomes.into_iter().filter_map(|(is_possible, it)| is_possible.then_some(it)).collect();
        let outcome = match (outcomes.join(", or "), queue.dead) {
            (outcomes, _) if outcomes.is_empty() => "moved to another topic (no matching dead letter found)".into(),
            (outcomes, 0) => outcomes,
            (outcomes, _) => format!("{outcomes} (no matching dead letter found)"),
        };

        // This decides nothing: the filter may have changed since the record was settled.
        match self.filter_mismatch() {
            Some(mismatch) => format!("{outcome}; {mismatch} as it is now"),
            None => outcome,
        }
    }

    /// Finds the newest dead letter of the record, even if it was replayed or purged.
    async fn find_dead_letter(&self, client: &Client) -> highwater_protocol::Result<Option<Delivery>> {
        let RecordLocation { topic, partition, offset } = self.location;
        let Some(dead) = client.admin().dead_letter_topic(topic, self.group).await? else { return Ok(None) };
        let origin = Some((topic.clone(), *partition, *offset));

        let is_match =
            |dead: &Delivery| dead.is_dead_letter_of(topic, self.group) && dead.dead_letter_origin() == origin;
        super::find_last(client.read_all(&dead).await?, &is_match).await
    }

    /// Formats a time, in milliseconds since 1970, relative to now: `3 s ago`, `in 5 min`.
    fn format_relative_time(&self, ms: u64) -> String {
        let span = format_duration(ms.abs_diff(self.now_ms));
        if ms < self.now_ms { format!("{span} ago") } else { format!("in {span}") }
    }
}

/// Ends the history of a record of `topic` with its dead letter.
pub(super) async fn explain_dead_letter(
    client: &Client,
    topic: &TopicName,
    letter: DeadLetter,
    history: &mut RecordHistory,
) {
    let follow_up = match is_replayed_or_purged(client, &letter.record).await {
        Some(true) => "already replayed or purged".to_owned(),
        _ => format!("see `highwater dlq list {topic} -g {}`", history.group),
    };
    history.progress = RecordProgress::DeadLettered;
    history.attempts = Some(letter.attempts().unwrap_or(0));
    history.details = format!("{}; {follow_up}", letter.reason().unwrap_or_default());
}

/// `None` if that is not known: a dead-letter topic that the user created may lack the `dlq` queue.
async fn is_replayed_or_purged(client: &Client, letter: &Delivery) -> Option<bool> {
    let query = QueueQuery::default().partition(letter.partition).record(letter.offset);
    let group = GroupName::from_static(DEAD_LETTER_QUEUE);
    let (queue, _) =
        client.admin().inspect_queue(&group, std::slice::from_ref(&letter.topic), query).await.ok()?.pop()?;
    Some(queue.state.record?.stage == Stage::Settled)
}

/// Describes the worker as the holder of a record: `leased to web-1:4711 for 3 s`.
fn describe_lease(worker: &WorkerLeases) -> String {
    let name = if worker.name.is_empty() { "an unnamed worker" } else { &worker.name };
    format!("leased to {name} for {}", format_duration(worker.held_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RecordDetails;
    use highwater_protocol::{batch::RecordHeader, construct};

    const NOW_MS: u64 = 1_769_860_800_000;

    fn explain(config: &str, offset: u64, queue: QueuePartition, details: QueueDetails) -> String {
        let location = RecordLocation { topic: "jobs".parse().unwrap(), partition: 0, offset };
        let group = "workers".parse().unwrap();
        let config = config.parse().unwrap();
        QueuedRecord {
            location: &location,
            record: None,
            group: &group,
            config: &config,
            queue,
            details,
            now_ms: NOW_MS,
        }
        .history()
        .details
    }

    #[test]
    fn explanation_of_finished_job_names_only_outcomes_that_occurred_in_its_partition() {
        let outcome = |accepted, expired, filtered, offset| {
            let queue = QueuePartition { end: 9, unsettled: 2, accepted, expired, ..Default::default() };
            explain("", offset, queue, construct!(QueueDetails { filtered, ..Default::default() }))
        };
        assert_eq!(outcome(4, 0, 0, 3), "completed by a worker");
        assert_eq!(outcome(0, 4, 0, 3), "expired");
        assert_eq!(outcome(2, 2, 0, 3), "completed by a worker, or expired");
        assert_eq!(outcome(2, 0, 2, 3), "completed by a worker, or filtered out");
        assert_eq!(outcome(4, 0, 0, 2), "skipped: the queue started at offset 3");
    }

    #[test]
    fn explanation_names_the_worker_of_a_leased_record_and_every_reason_why_another_waits() {
        let queue = |stage, behind| QueuePartition {
            record: Some(RecordState { stage, behind, ..Default::default() }),
            ..Default::default()
        };
        let details = |record| {
            construct!(QueueDetails { record: Some(record), pauses: vec!["paused".into()], ..Default::default() })
        };

        let worker = Some(construct!(WorkerLeases { name: "web-1".into(), records: 1, held_ms: 3_000 }));
        let leased = details(construct!(RecordDetails { deliveries: 2, worker, is_suspect: false }));
        assert_eq!(explain("", 5, queue(Stage::Leased, None), leased), "leased to web-1 for 3 s, delivery 2");

        let suspect = details(construct!(RecordDetails { is_suspect: true, ..Default::default() }));
        assert_eq!(
            explain("mode=keyed", 5, queue(Stage::Failed, Some(2)), suspect),
            "blocked by jobs/0:2, which has the same key; its worker was lost; it waits for its turn, as a worker runs \
             one such record at a time; paused"
        );
        assert_eq!(
            explain("mode=exclusive", 5, queue(Stage::Fresh, None), QueueDetails::default()),
            "blocked by jobs/0:0, which is earlier (mode exclusive)"
        );
    }

    fn history_with_header(config: &str, (name, value): (&str, &str), stage: Stage) -> RecordHistory {
        let location = RecordLocation { topic: "jobs".parse().unwrap(), partition: 0, offset: 0 };
        let record = Delivery {
            topic: location.topic.clone(),
            partition: 0,
            offset: 0,
            timestamp: 0,
            key: None,
            value: None,
            headers: vec![RecordHeader::new(name, value.to_owned())],
            leader_epoch: 1,
            attempt: 1,
            redelivered: false,
        };
        let state = Some(RecordState { stage, ..Default::default() });
        QueuedRecord {
            location: &location,
            record: Some(&record),
            group: &"workers".parse().unwrap(),
            config: &config.parse().unwrap(),
            queue: QueuePartition { end: 3, unsettled: 1, accepted: 1, record: state, ..Default::default() },
            details: construct!(QueueDetails { filtered: 1, ..Default::default() }),
            now_ms: NOW_MS,
        }
        .history()
    }

    #[test]
    fn explanation_does_not_infer_the_outcome_of_a_record_from_the_current_filter() {
        let outcome = |config, header| history_with_header(config, header, Stage::Settled).details;
        let both = "completed by a worker, or filtered out";
        assert_eq!(outcome("", ("tier", "a")), both);
        assert_eq!(outcome("filter=tier = 'a'", ("tier", "a")), both);
        assert_eq!(
            outcome("filter=tier = 'b'", ("tier", "a")),
            format!("{both}; it does not match the queue's filter (tier = 'b') as it is now")
        );
        assert_eq!(outcome("", (TARGET_QUEUE_HEADER, "other")), "skipped: it is addressed to the queue other");
    }

    #[test]
    fn explanation_says_that_a_waiting_record_which_is_expired_or_filtered_out_will_be_removed() {
        for (config, header, expected) in [
            ("", (EXPIRY_HEADER, "1"), "will be removed when a worker next asks for records: it expired "),
            ("filter=tier = 'b'", ("tier", "a"), "will be removed when a worker next asks for records: it does not"),
            ("", (EXPIRY_HEADER, "99999999999999"), "waiting for a worker"),
            ("mode=schedule", (EXPIRY_HEADER, "1"), "waiting for its due time"),
        ] {
            let details = history_with_header(config, header, Stage::Fresh).details;
            assert!(details.starts_with(expected), "{details}");
        }
    }

    #[test]
    fn explanation_does_not_take_gaps_for_a_later_start_of_the_queue() {
        let outcome = |config| {
            let queue = QueuePartition { end: 9, accepted: 4, ..Default::default() };
            explain(config, 2, queue, QueueDetails::default())
        };
        assert_eq!(["start=1", "start=latest starts=1"].map(outcome), ["completed by a worker"; 2]);
        assert!(outcome("start=latest").ends_with("may have delivered the record"));
    }

    #[test]
    fn explanation_counts_the_age_of_a_scheduled_record_from_its_due_time() {
        let age_ms = |config| {
            history_with_header(config, (SCHEDULE_HEADER, "99999999999999"), Stage::Fresh)
                .age
                .map(|age| age.as_millis())
        };
        assert_eq!(age_ms(""), Some(0));
        assert!(age_ms("mode=schedule") > Some(0));
    }
}
