//! The rehearsal's accounts: a history for each workload, which the checker judges, and the times of the steps.

use highwater_checker::{
    Verdict,
    history::{CompactionEvent, EventKind, History, QueueEvent, TransactionEvent},
};
use highwater_harness::{
    real::{Report, Timeline},
    transactions::COPIER_IDS,
};
use serde::Deserialize;
use std::{collections::BTreeMap, fs::File, io::BufWriter, ops::Range, path::Path, time::Duration};
use tokio::time::Instant;

/// A workload. The Java clients use the same names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) enum Workload {
    NativeStream,
    NativeJobs,
    NativeTransactions,
    Service,
    KafkaStream,
    KafkaTransactions,
    KafkaCompaction,
    RocketMqStream,
    RocketMqTransactions,
    JmsTransactions,
}

impl Workload {
    pub(super) const ALL: [Self; 10] = [
        Self::NativeStream,
        Self::NativeJobs,
        Self::NativeTransactions,
        Self::Service,
        Self::KafkaStream,
        Self::KafkaTransactions,
        Self::KafkaCompaction,
        Self::RocketMqStream,
        Self::RocketMqTransactions,
        Self::JmsTransactions,
    ];

    /// Returns the number of consumer groups and queues whose deliveries the history has.
    fn readers(self) -> usize {
        match self {
            Self::Service | Self::KafkaCompaction => 0,
            Self::NativeTransactions => 2,
            _ => 1,
        }
    }
}

#[derive(Default)]
struct Account {
    history: History,
    /// By the id of the first record of each send or transaction: its time, and its number of records.
    sent: BTreeMap<u64, (Duration, u64)>,
    acked: u64,
    /// Number of records that were rolled back.
    aborted: u64,
    /// Number of scheduled records that were acknowledged, and then cancelled.
    cancelled: u64,
    /// When the last acknowledged record was sent.
    last_acked_sent_at: Option<Duration>,
    /// The last delivery to each of the [readers](Workload::readers).
    last_read_at: [Option<Duration>; 2],
    /// The number of records that the final read found.
    stored: u64,
}

pub(super) struct Ledger {
    started_at: Instant,
    accounts: BTreeMap<Workload, Account>,
    /// The start of each step, and its description.
    steps: Vec<(Duration, String)>,
    /// Time and value of each acknowledgement of the native stream.
    pub(super) stream_acks: Vec<(Duration, u64)>,
    pub(super) timeline: Timeline,
}

/// Returns the ids of the records that an event sends.
fn sent_ids(event: &EventKind) -> Option<Range<u64>> {
    match *event {
        EventKind::Send { value: id, .. }
        | EventKind::Queue(QueueEvent::Sent { job: id, .. })
        | EventKind::Compaction(CompactionEvent::Sent { write: id, .. }) => Some(id..id + 1),
        EventKind::Transaction(TransactionEvent::Began { first, records }) => Some(first..first + records),
        _ => None,
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Ledger {
    pub(super) fn new() -> Self {
        Self {
            started_at: Instant::now(),
            accounts: Workload::ALL.map(|workload| (workload, Account::default())).into(),
            steps: Vec::new(),
            stream_acks: Vec::new(),
            timeline: Timeline::default(),
        }
    }

    /// Returns the time since the start of the rehearsal.
    pub(super) fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    pub(super) fn acked(&self) -> u64 {
        self.accounts.values().map(|account| account.acked).sum()
    }

    pub(super) fn begin_step(&mut self, step: String) {
        self.timeline.faults.push((micros(self.now()), step.clone()));
        self.steps.push((self.now(), step));
    }

    pub(super) fn end_step(&mut self) {
        self.timeline.faults.push((micros(self.now()), format!("{}: done", self.step_at(self.now()))));
    }

    /// Returns the last step that had begun by this time.
    pub(super) fn step_at(&self, at: Duration) -> &str {
        self.steps.iter().rfind(|(began_at, _)| *began_at <= at).map_or("the setup", |(_, step)| step)
    }

    pub(super) fn record(&mut self, workload: Workload, process: u32, event: EventKind) {
        let now = self.now();
        let account = self.accounts.entry(workload).or_default();
        if let Some(ids) = sent_ids(&event) {
            account.sent.insert(ids.start, (now, ids.end - ids.start));
        }

        match event {
            EventKind::SendOk { value: id, .. }
            | EventKind::Queue(QueueEvent::Acked { job: id })
            | EventKind::Compaction(CompactionEvent::Acked((_, id)))
            | EventKind::Transaction(TransactionEvent::Ended { first: id, is_committed: true }) => {
                let (sent_at, records) = account.sent.get(&id).copied().unwrap_or((now, 1));
                account.acked += records;
                account.last_acked_sent_at = account.last_acked_sent_at.max(Some(sent_at));
                self.timeline.acked.extend((0..records).map(|_| (now, now - sent_at)));
                self.stream_acks.extend((workload == Workload::NativeStream).then_some((now, id)));
            }
            EventKind::Transaction(TransactionEvent::Ended { first, is_committed: false }) => {
                account.aborted += account.sent.get(&first).map_or(0, |(_, records)| *records);
            }
            EventKind::Queue(QueueEvent::Cancelled { .. }) => account.cancelled += 1,
            EventKind::Delivered { .. }
            | EventKind::JobStarted { .. }
            | EventKind::Transaction(TransactionEvent::Received { .. }) => {
                let is_copier = workload == Workload::NativeTransactions && COPIER_IDS.contains(&process);
                account.last_read_at[usize::from(is_copier)] = Some(now);
            }
            EventKind::FinalRead { ref records, .. }
            | EventKind::Compaction(CompactionEvent::Scanned { ref records, .. }) => {
                account.stored += records.len() as u64;
            }
            EventKind::Queue(QueueEvent::Stored { .. }) | EventKind::Transaction(TransactionEvent::Stored { .. }) => {
                account.stored += 1;
            }
            _ => {}
        }
        account.history.push(micros(now), process, event);
    }

    /// Fails unless each workload has had a record acknowledged that it sent after `since`, and has read one since.
    pub(super) fn ensure_progress(&self, workloads: &[Workload], since: Duration) -> anyhow::Result<()> {
        for workload in workloads {
            let Account { last_acked_sent_at, last_read_at, .. } = self.accounts[workload];
            anyhow::ensure!(last_acked_sent_at >= Some(since), "{workload:?} cannot write");
            let have_read = last_read_at[..workload.readers()].iter().all(|at| *at >= Some(since));
            anyhow::ensure!(have_read, "{workload:?} cannot read");
        }
        Ok(())
    }

    /// Whether a workload's history would have no anomaly with these events at its end.
    pub(super) fn would_pass(&self, workload: Workload, events: &[EventKind]) -> bool {
        let mut history = self.accounts[&workload].history.clone();
        events.iter().for_each(|event| history.push(micros(self.now()), 0, event.clone()));
        highwater_checker::check(&history).is_clean()
    }

    /// Whether the final read of a workload found fewer than half of its acknowledged records.
    pub(super) fn is_mostly_removed(&self, workload: Workload) -> bool {
        2 * self.accounts[&workload].stored < self.accounts[&workload].acked
    }

    /// Checks all histories, and adds a line for each to the timeline.
    pub(super) fn judge(&mut self) -> Report {
        let mut total = Verdict::default();
        for (workload, account @ Account { acked, aborted, cancelled, stored, .. }) in &self.accounts {
            let Verdict { mut anomalies, .. } = highwater_checker::check(&account.history);
            for anomaly in &mut anomalies {
                let sent_at = account.find_send(&anomaly.evidence);
                let step = sent_at.map(|at| format!(", sent at {at:.1?} in {}", self.step_at(at))).unwrap_or_default();
                anomaly.evidence = format!("{} ({workload:?}{step})", anomaly.evidence);
            }

            let unknown =
                account.sent.values().map(|(_, records)| records).sum::<u64>().saturating_sub(acked + aborted);
            self.timeline.checks.push(format!(
                "{workload:?}: {acked} records acknowledged, {aborted} aborted, {cancelled} cancelled, \
                 {unknown} failed or unknown; {stored} in the final read; {} anomalies",
                anomalies.len()
            ));
            total.acked += acked;
            total.failed += unknown;
            total.read += stored;
            total.anomalies.extend(anomalies);
        }

        let late = self.timeline.acked.iter().filter(|(_, latency)| latency.as_secs() >= 5).count() as u64;
        Report { seconds: self.now().as_secs_f64(), late, ..Report::from_verdict(total) }
    }

    /// Writes each history to `WORKLOAD.jsonl`, for `highwater-chaos check`.
    pub(super) fn write_histories(&self, dir: &Path) -> std::io::Result<()> {
        self.accounts.iter().try_for_each(|(workload, account)| {
            account.history.write(&mut BufWriter::new(File::create(dir.join(format!("{workload:?}.jsonl")))?))
        })
    }
}

impl Account {
    /// Returns when the record was sent that an anomaly's evidence names, as a hint for the reader.
    fn find_send(&self, evidence: &str) -> Option<Duration> {
        let words: Vec<&str> = evidence.split([' ', ',']).collect();
        let id: u64 = words.windows(2).find_map(|pair| match pair {
            ["value" | "record" | "transaction" | "write", id] => id.parse().ok(),
            _ => None,
        })?;
        let (first, (at, records)) = self.sent.range(..=id).next_back()?;
        (id - first < *records).then_some(*at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_checker::history::TransactionTopic;

    /// Returns a ledger in which the values 10 and 11 were acknowledged, each during a step of its own.
    async fn ledger_with_two_records() -> Ledger {
        let mut ledger = Ledger::new();
        for (offset, value) in [(0, 10), (1, 11)] {
            ledger.begin_step(format!("step {offset}"));
            ledger.record(Workload::KafkaStream, 1, EventKind::Send { partition: 0, value });
            ledger.record(Workload::KafkaStream, 1, EventKind::SendOk { partition: 0, value, offset, epoch: 0 });
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        ledger
    }

    fn final_read(records: &[(u64, u64)]) -> EventKind {
        EventKind::FinalRead { partition: 0, start: 0, records: records.to_vec() }
    }

    #[tokio::test(start_paused = true)]
    async fn rehearsal_flags_a_lost_record_with_its_workload_and_step() {
        let mut ledger = ledger_with_two_records().await;
        assert!(ledger.would_pass(Workload::KafkaStream, &[final_read(&[(0, 10), (1, 11)])]));
        assert!(!ledger.would_pass(Workload::KafkaStream, &[final_read(&[(0, 10)])]));

        ledger.record(Workload::KafkaStream, 0, final_read(&[(1, 11)]));
        let report = ledger.judge();
        assert_eq!((report.acked, report.read, report.lost, report.passed()), (2, 1, 1, false));
        let evidence = &report.evidence[0].evidence;
        assert!(evidence.starts_with("value 10 ") && evidence.ends_with("(KafkaStream, sent at 0.0ns in step 0)"));
    }

    #[tokio::test(start_paused = true)]
    async fn rehearsal_flags_a_committed_transaction_that_lacks_a_record() {
        let mut ledger = Ledger::new();
        for event in [
            TransactionEvent::Began { first: 5, records: 2 },
            TransactionEvent::Ended { first: 5, is_committed: true },
            TransactionEvent::Stored { topic: TransactionTopic::Copies, id: 6, source: None },
            TransactionEvent::Audited,
        ] {
            ledger.record(Workload::JmsTransactions, 1, EventKind::Transaction(event));
        }
        let report = ledger.judge();
        assert_eq!((report.acked, report.read, report.lost, report.other), (2, 1, 1, 1), "{:?}", report.evidence);
    }

    #[tokio::test(start_paused = true)]
    async fn rehearsal_flags_a_workload_that_has_stopped_writing_or_reading() {
        let ledger = ledger_with_two_records().await;
        let stall = |since| ledger.ensure_progress(&[Workload::KafkaStream], since).unwrap_err().to_string();
        assert_eq!(stall(Duration::ZERO), "KafkaStream cannot read");
        assert_eq!(stall(ledger.now()), "KafkaStream cannot write");
    }
}
