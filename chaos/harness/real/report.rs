//! The report of a chaos run on real nodes, in numbers and text.
//!
//! An anomaly is a violated guarantee that the checker found in the run's history. A failover is the failure of a node
//! that led a partition; its write gap is the longest time without an acknowledgement in any partition that the node
//! led.

use super::{Capability, Recovery, Scenario};
use highwater_checker::{Anomaly, Verdict};
use std::{collections::BTreeMap, time::Duration};

const NO_FAULT_INJECTED_MESSAGE: &str = "no fault was injected: the run is too short for one, or this machine supports \
    none of them; run longer (--for, --minutes), or shorten the pause between faults (--every, pause_s)";

/// The result of a run.
#[derive(Debug, Default, serde::Serialize)]
pub struct Report {
    /// Number of records that were acknowledged.
    pub acked: u64,
    /// Number of records in the read of all partitions at the end of the run.
    pub read: u64,
    /// Number of acknowledged records that are missing, including those above the last offset read.
    pub lost: usize,
    /// Number of records that were stored more than once.
    pub duplicated: usize,
    /// Number of cases in which a producer's records were stored in a different order than they were sent.
    pub reordered: usize,
    /// Number of anomalies other than lost, duplicated and reordered records.
    pub other: usize,
    /// Number of sends that failed, or whose outcome is unknown.
    pub failed: u64,
    /// Number of sends that were acknowledged after 5 s or more.
    pub late: u64,
    /// How long records were sent, in seconds.
    pub seconds: f64,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of the nodes' internal events that were checked along with the clients' events.
    #[serde(rename = "facts")]
    pub node_events: u64,
    /// Number of jobs that workers completed, if the run had a work queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jobs_done: Option<usize>,
    /// Number of transactions whose commit was confirmed, if the scenario has transactions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transactions_committed: Option<usize>,
    /// Number of datagrams that network faults dropped.
    pub datagrams_lost: u64,
    /// Features that the scenario's faults need and this machine lacks, each with the reason.
    pub not_applied: Vec<String>,
    /// Descriptions of problems other than anomalies, such as a node that exited unexpectedly.
    pub failures: Vec<String>,
    /// Number of failures of nodes that led a partition of the load's topic.
    pub failovers: u64,
    /// Median write gap of the failovers, in milliseconds.
    pub gap_p50_ms: u64,
    /// Longest write gap of any failover, in milliseconds.
    pub gap_max_ms: u64,
    /// The measurements of each fault, if the scenario has `measure_recovery`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recoveries: Vec<Recovery>,
    /// The first ten anomalies at most, with their evidence.
    pub evidence: Vec<Anomaly>,
}

impl Report {
    /// Builds a report from the checker's verdict.
    pub fn from_verdict(verdict: Verdict) -> Self {
        let lost = verdict.count("lost write") + verdict.count("unseen");
        let duplicated = verdict.count("duplicate");
        let reordered = verdict.count("reordered");
        Self {
            acked: verdict.acked,
            failed: verdict.failed,
            late: verdict.late,
            read: verdict.read,
            lost,
            duplicated,
            reordered,
            other: verdict.anomalies.len() - lost - duplicated - reordered,
            evidence: verdict.anomalies.into_iter().take(10).collect(),
            ..Self::default()
        }
    }

    /// Builds the report of a run that failed to start.
    pub(super) fn from_startup_error(error: &anyhow::Error) -> Self {
        Self { failures: vec![format!("{error:#}")], ..Self::default() }
    }

    /// Adds a failure for each capability (machine feature, such as namespaces) that `--require` names and no injected
    /// fault used.
    pub(super) fn check_required_capabilities_used(&mut self, required: &[Capability]) {
        let unused = required
            .iter()
            .filter(|capability| capability.fault_names().iter().all(|kind| !self.faults.contains_key(kind)));
        self.failures
            .extend(unused.map(|capability| format!("{capability:?} is required, but no injected fault used it")));
    }

    /// Adds a failure if the scenario has faults, but none was injected: such a run has not tested them.
    pub(super) fn check_faults_injected(&mut self, scenario: &Scenario) {
        if self.faults.is_empty() && !scenario.faults.is_empty() {
            self.failures.push(NO_FAULT_INJECTED_MESSAGE.into());
        }
    }

    /// Whether the run passed. Sends may fail or be late only if there were faults.
    pub fn passed(&self) -> bool {
        let is_intact = self.lost + self.duplicated + self.reordered + self.other == 0;
        let is_explained = !self.faults.is_empty() || self.failed + self.late == 0;
        let has_progressed = self.acked > 0 && self.jobs_done != Some(0) && self.transactions_committed != Some(0);
        is_intact && is_explained && self.failures.is_empty() && has_progressed
    }

    /// Formats a one-line summary.
    pub fn summary_line(&self) -> String {
        format!(
            "acked {} · read {} · lost {} · duplicated {} · reordered {} · other {} · failovers {} · \
             write gap p50 {:.1} s max {:.1} s · failed sends {} · late sends {}",
            self.acked,
            self.read,
            self.lost,
            self.duplicated,
            self.reordered,
            self.other,
            self.failovers,
            Duration::from_millis(self.gap_p50_ms).as_secs_f64(),
            Duration::from_millis(self.gap_max_ms).as_secs_f64(),
            self.failed,
            self.late,
        )
    }

    /// Summarizes the injected faults.
    pub fn fault_summary(&self) -> String {
        let mut parts: Vec<String> = self.faults.iter().map(|(kind, times)| format!("{kind} {times}")).collect();
        if self.datagrams_lost > 0 {
            parts.push(format!("{} datagrams lost", self.datagrams_lost));
        }
        if self.node_events > 0 {
            parts.push(format!("{} node events", self.node_events));
        }
        parts.extend(self.jobs_done.map(|jobs| format!("{jobs} jobs done")));
        parts.extend(self.transactions_committed.map(|count| format!("{count} transactions committed")));
        parts.join(" · ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::{Fault, FaultTarget};
    use highwater_checker::{
        self as checker,
        history::{EventKind, History},
    };

    #[test]
    fn chaos_report_counts_acked_records_missing_from_the_end_of_the_log_as_lost() {
        let mut history = History::default();
        for (at, value) in (0u64..).zip(10..14) {
            history.push(at, 1, EventKind::Send { partition: 0, value });
            history.push(at, 1, EventKind::SendOk { partition: 0, value, offset: at, epoch: 1 });
        }
        // Of offsets 0 to 3, two are missing: one below the last offset read, one above it.
        history.push(9, 0, EventKind::FinalRead { partition: 0, start: 0, records: vec![(0, 10), (2, 12)] });

        let report = Report::from_verdict(checker::check(&history));
        assert_eq!((report.acked, report.read, report.lost, report.other), (4, 2, 2, 1), "{:?}", report.evidence);
        assert!(report.summary_line().contains("lost 2") && !report.passed());
    }

    #[test]
    fn failed_or_slow_sends_fail_a_chaos_test_only_if_no_fault_was_injected() {
        let mut history = History::default();
        for (at, value) in [(0, 1), (1, 2), (2, 3)] {
            history.push(at, 1, EventKind::Send { partition: 0, value });
        }
        history.push(9, 1, EventKind::SendInfo { partition: 0, value: 1 });
        history.push(4_999_999, 1, EventKind::SendOk { partition: 0, value: 2, offset: 0, epoch: 1 });
        history.push(5_000_003, 1, EventKind::SendOk { partition: 0, value: 3, offset: 1, epoch: 1 });
        history.push(5_000_004, 0, EventKind::FinalRead { partition: 0, start: 0, records: vec![(0, 2), (1, 3)] });

        let mut report = Report::from_verdict(checker::check(&history));
        assert_eq!((report.failed, report.late, report.other), (1, 1, 0), "{:?}", report.evidence);
        assert!(report.summary_line().contains("failed sends 1 · late sends 1") && !report.passed());
        report.faults = [("kill", 1)].into();
        assert!(report.passed());
    }

    #[test]
    fn chaos_test_that_injected_no_fault_fails_unless_its_scenario_has_none() {
        let passes = |listed: &[Fault], injected: &[(&'static str, u64)]| {
            let mut report = Report { acked: 1, faults: injected.iter().copied().collect(), ..Report::default() };
            report.check_faults_injected(&Scenario {
                faults: listed.iter().cloned().map(Into::into).collect(),
                ..Scenario::default()
            });
            report.passed()
        };
        let kill = [Fault::Kill { who: FaultTarget::Any, down_s: 0.0 }];
        assert_eq!([passes(&kill, &[]), passes(&kill, &[("kill", 1)]), passes(&[], &[])], [false, true, true]);
    }

    #[test]
    fn chaos_test_fails_if_a_required_fault_type_was_never_injected() {
        let mut report =
            Report { acked: 1, faults: [("power loss of all", 2), ("mute", 1)].into(), ..Report::default() };
        report.check_required_capabilities_used(&[Capability::PowerLoss, Capability::Netns]);
        assert!(report.passed(), "{report:?}");
        report.check_required_capabilities_used(&[Capability::PowerLoss, Capability::Clock, Capability::Delay]);
        assert_eq!(
            report.failures,
            ["Clock is required, but no injected fault used it", "Delay is required, but no injected fault used it"]
        );
        assert!(!report.passed());
    }
}
