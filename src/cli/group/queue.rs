//! `highwater group describe` for a work queue: its records by state, its workers, and the reasons for pauses.

use crate::{
    CommandContext, error_with_advice,
    output::{self, OutputFormat, Row, or_dash},
    time,
};
use highwater_client::{Admin, QueueDetails, QueueQuery, QueueState, WorkerLeases};
use highwater_protocol::types::{GroupName, QueueConfig, QueueMode, TopicName};
use serde::Serialize;
use std::collections::BTreeMap;

/// State of a work queue in one partition.
#[derive(Serialize)]
struct QueueRow {
    topic: String,
    partition: u32,
    unsettled: u64,
    leased: u64,
    failed: u64,
    #[serde(rename = "dying")]
    pending_dead_letters: u64,
    /// Highest number of failed attempts of any record that is still in the queue.
    attempts: u32,
    /// Offset of the oldest record that is still in the queue, if there is one.
    oldest: Option<u64>,
    accepted: u64,
    dead: u64,
    expired: u64,
    /// The part of `expired` that retention removed because the queue does not hold it back.
    removed_by_retention: u64,
    purged: u64,
    /// Number of keys blocked by a failed record. `blocked_records` counts the records that wait behind such records,
    /// and `top_blocking_offset` is the offset of the failed record that blocks the most.
    blocked_keys: u64,
    blocked_records: u64,
    #[serde(rename = "blocked_most_by")]
    top_blocking_offset: Option<u64>,
    #[serde(rename = "stuck")]
    blocked_reason: String,
    ready: u64,
    delayed: u64,
    suspects: u64,
    filtered: u64,
    oldest_age_ms: Option<u64>,
    lateness_ms: u64,
    workers: Vec<WorkerSummary>,
    pauses: Vec<String>,
    timeout_ms: Option<u64>,
    priorities: bool,
    filter: Option<String>,
    #[serde(skip)]
    is_schedule: bool,
    /// Number of records that wait to be moved to another topic: dead letters, or the due records of a schedule.
    #[serde(skip)]
    pending_forwards: u64,
}

/// The records of one partition that a worker holds.
#[derive(Serialize)]
pub(crate) struct WorkerSummary {
    /// Empty for a worker of an older release.
    name: String,
    records: u64,
    held_ms: u64,
}

impl From<WorkerLeases> for WorkerSummary {
    fn from(worker: WorkerLeases) -> Self {
        Self { name: worker.name, records: worker.records, held_ms: worker.held_ms }
    }
}

impl Row for QueueRow {
    const COLUMNS: &'static [&'static str] = &[
        "TOPIC",
        "PARTITION",
        "REMAINING",
        "IN PROGRESS",
        "FAILED",
        "ATTEMPTS",
        "OLDEST OFFSET",
        "DONE",
        "DEAD",
        "EXPIRED",
        "PURGED",
    ];
    fn cells(&self) -> Vec<String> {
        let remaining = [self.unsettled, self.leased, self.failed, self.attempts.into()].map(|n| n.to_string());
        let settled = [self.accepted, self.dead + self.pending_dead_letters, self.expired, self.purged];
        let cells = [self.topic.clone(), self.partition.to_string()].into_iter().chain(remaining);
        cells.chain([or_dash(self.oldest)]).chain(settled.map(|n| n.to_string())).collect()
    }
}

impl QueueRow {
    const WAITING_COLUMNS: &'static [&'static str] =
        &["TOPIC", "PARTITION", "READY", "DELAYED", "SUSPECT", "PENDING DEAD", "FILTERED", "OLDEST AGE"];
    const WORKER_COLUMNS: &'static [&'static str] = &["TOPIC", "PARTITION", "WORKER", "RECORDS", "HELD FOR"];

    fn new(QueueState { topic, partition, state }: QueueState, details: QueueDetails, config: QueueConfig) -> Self {
        // The broker counts all records that it moves to another topic as dead, but a schedule delivers them that way.
        let is_schedule = config.spec.mode == QueueMode::Schedule;
        let (delivered, due) = if is_schedule { (state.dead, state.dying) } else { (0, 0) };
        Self {
            topic: topic.to_string(),
            partition,
            unsettled: state.unsettled,
            leased: state.leased,
            failed: state.failed,
            pending_dead_letters: state.dying - due,
            attempts: state.attempts,
            oldest: (state.unsettled > 0).then_some(state.start),
            accepted: state.accepted + delivered,
            dead: state.dead - delivered,
            expired: state.expired,
            removed_by_retention: details.removed_by_retention,
            purged: state.purged,
            blocked_keys: state.blocked.map_or(0, |blocked| blocked.keys),
            blocked_records: state.blocked.map_or(0, |blocked| blocked.records),
            top_blocking_offset: state.blocked.map(|blocked| blocked.worst),
            blocked_reason: state.stuck,
            ready: details.ready + due,
            delayed: details.delayed,
            suspects: details.suspects,
            filtered: details.filtered,
            oldest_age_ms: details.oldest_timestamp.map(age_ms),
            lateness_ms: details.lateness_ms,
            workers: details.workers.into_iter().map(WorkerSummary::from).collect(),
            pauses: details.pauses,
            timeout_ms: config.timeout_ms,
            priorities: config.has_priorities,
            filter: config.filter,
            is_schedule,
            pending_forwards: state.dying,
        }
    }

    fn waiting_cells(&self) -> Vec<String> {
        let counts = [self.ready, self.delayed, self.suspects, self.pending_dead_letters, self.filtered];
        let cells = [self.topic.clone(), self.partition.to_string()].into_iter().chain(counts.map(|n| n.to_string()));
        cells.chain([or_dash(self.oldest_age_ms.map(time::format_duration))]).collect()
    }

    fn worker_cells(&self) -> impl Iterator<Item = Vec<String>> {
        self.workers.iter().map(|worker| {
            vec![
                self.topic.clone(),
                self.partition.to_string(),
                or_dash(Some(&worker.name).filter(|name| !name.is_empty())),
                worker.records.to_string(),
                time::format_duration(worker.held_ms),
            ]
        })
    }

    /// Returns the reasons why records of this partition wait for more than a free worker, except `blocked_reason`.
    fn notices(&self) -> Vec<String> {
        let location = format!("{}/{}", self.topic, self.partition);
        let mut notices: Vec<_> = self.pauses.iter().filter(|pause| **pause != self.blocked_reason).cloned().collect();
        if let Some(offset) = self.top_blocking_offset {
            let keys = output::pluralize(self.blocked_keys, "key");
            let records = output::pluralize(self.blocked_records, "record");
            notices.push(format!("{keys} blocked, with {records} waiting; see `highwater why {location}:{offset}`"));
        }
        if self.lateness_ms > 0 {
            notices.push(format!("scheduled records are up to {} late", time::format_duration(self.lateness_ms)));
        }
        notices.iter().map(|notice| format!("{location}: {}", output::escape(notice))).collect()
    }
}

/// Returns the age of a record with this timestamp, in milliseconds; 0 if its producer's clock is ahead.
fn age_ms(timestamp: i64) -> u64 {
    time::now_ms().cast_signed().saturating_sub(timestamp).max(0).unsigned_abs()
}

/// Prints the state of the queue `group` in each partition of the topics of `queues`.
pub(super) async fn describe(
    context: &CommandContext,
    admin: &Admin,
    group: &GroupName,
    queues: BTreeMap<TopicName, QueueConfig>,
) -> anyhow::Result<()> {
    let topics: Vec<_> = queues.keys().cloned().collect();
    let partitions = admin.inspect_queue(group, &topics, QueueQuery::default()).await.map_err(error_with_advice)?;
    let to_row = |(state, details): (QueueState, QueueDetails)| {
        let config = queues.get(&state.topic).cloned().unwrap_or_default();
        QueueRow::new(state, details, config)
    };
    let rows: Vec<_> = partitions.into_iter().map(to_row).collect();

    match context.output {
        OutputFormat::Json => context.output.print_rows(&rows, "")?,
        OutputFormat::Table => {
            for (topic, queue) in &queues {
                output::print_line(output::escape(&format!("work queue {group} of topic {topic}: {queue}")))?;
            }
            output::print_line(format_tables(&rows))?;
        }
    }

    for row in rows.iter().filter(|row| !row.blocked_reason.is_empty()) {
        let QueueRow { topic, partition, pending_forwards: pending, blocked_reason, .. } = row;
        let activity = if row.is_schedule { "delivery" } else { "dead-lettering" };
        let reason = output::escape(blocked_reason);
        output::eprint_line(format!("{topic}/{partition}: {activity} is blocked with {pending} pending: {reason}"));
    }
    for QueueRow { topic, partition, removed_by_retention, .. } in rows.iter().filter(|it| it.removed_by_retention > 0)
    {
        let records = output::pluralize(*removed_by_retention, "unconsumed record");
        output::eprint_line(format!(
            "{topic}/{partition}: retention has removed {records}; \
             keep such records with `highwater topic alter {topic} --set queue.{group}=hold=on --unset retention.hold`"
        ));
    }
    if let Some(row) = rows.iter().find(|row| row.dead > 0) {
        context.print_hint(|| format!("list the dead letters with `highwater dlq list {} -g {group}`", row.topic));
    }
    Ok(())
}

/// Formats the totals and, if there are any, the waiting records, the workers and the pauses.
fn format_tables(rows: &[QueueRow]) -> String {
    let mut sections = vec![output::format_rows(rows)];

    let waiting = rows.iter().filter(|row| row.unsettled > 0 || row.filtered > 0).map(QueueRow::waiting_cells);
    let workers = rows.iter().flat_map(QueueRow::worker_cells);
    for (columns, cells) in
        [(QueueRow::WAITING_COLUMNS, waiting.collect::<Vec<_>>()), (QueueRow::WORKER_COLUMNS, workers.collect())]
    {
        if !cells.is_empty() {
            sections.push(output::format_table(columns, cells));
        }
    }

    let notices: Vec<_> = rows.iter().flat_map(QueueRow::notices).collect();
    if !notices.is_empty() {
        sections.push(notices.join("\n"));
    }
    sections.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_client::{Blocked, QueuePartition};
    use highwater_protocol::construct;

    #[test]
    fn queue_description_names_workers_and_pauses_and_escapes_their_text() {
        let blocked = Some(Blocked { keys: 1, records: 2, worst: 4 });
        let state = QueuePartition { start: 4, unsettled: 6, leased: 2, failed: 1, blocked, ..Default::default() };
        let details = construct!(QueueDetails {
            ready: 3,
            delayed: 1,
            workers: vec![construct!(WorkerLeases { name: "web\n\x1b[2J".into(), records: 2, held_ms: 65_000 })],
            pauses: vec!["topic \x07 is full".into()],
            ..Default::default()
        });
        let state = QueueState { topic: "jobs".parse().unwrap(), partition: 0, state };

        insta::assert_snapshot!(format_tables(&[QueueRow::new(state, details, QueueConfig::default())]), @r"
        TOPIC  PARTITION  REMAINING  IN PROGRESS  FAILED  ATTEMPTS  OLDEST OFFSET  DONE  DEAD  EXPIRED  PURGED
        jobs           0          6            2       1         0              4     0     0        0       0

        TOPIC  PARTITION  READY  DELAYED  SUSPECT  PENDING DEAD  FILTERED  OLDEST AGE
        jobs           0      3        1        0             0         0           -

        TOPIC  PARTITION  WORKER        RECORDS  HELD FOR
        jobs           0  web\n\x1b[2J        2  1 min 5 s

        jobs/0: topic \x07 is full
        jobs/0: 1 key blocked, with 2 records waiting; see `highwater why jobs/0:4`
        ");
    }

    #[test]
    fn schedule_counts_delivered_records_as_done_and_due_ones_as_ready() {
        let state = QueuePartition { unsettled: 2, dying: 2, dead: 5, ..Default::default() };
        let state = QueueState { topic: "jobs.later".parse().unwrap(), partition: 0, state };
        let row = QueueRow::new(state, QueueDetails::default(), "mode=schedule".parse().unwrap());
        assert_eq!((row.accepted, row.ready, row.dead, row.pending_dead_letters), (5, 2, 0, 0));
    }
}
