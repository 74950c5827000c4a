//! Coverage of simulations. A run whose faults did little proves little: a run below the minima is flagged, and so is a
//! set of runs that never reached one of the coverage points, which are named rare states such as a split vote.

use super::{Fault, FaultPattern, Options, membership, storage};
use std::{collections::BTreeMap, fmt::Write as _};

/// States that a set of runs must reach. The string literals are reported by the product's `observe::reached`; the
/// simulator itself counts the states that are named by constants.
const COVERAGE_POINTS: [&str; 36] = [
    UNSYNCED_BYTES_LOST,
    TORN_WRITE,
    SEND_FAILED,
    GROUP_RESET,
    TOPIC_EXISTS,
    PROTOCOL_SEND_ACKED,
    PROTOCOL_RECORDS_READ,
    UNAVAILABLE_REPORTED,
    UNDER_REPLICATED_REPORTED,
    "leader change with produce in flight",
    "node back before it was suspected",
    "checkpoint installed",
    "learner swap committed",
    "proposal refused in mid-pipeline",
    "split vote",
    "transfer timed out",
    "replica unloaded",
    "unloaded leader resumed its term",
    "write-ahead log file recycled",
    "write-ahead log file shared",
    "holes punched into a shared file",
    "tail carried forward",
    "groups shared a sync",
    "frame written in chunks",
    "damaged range found",
    "damaged range read from a peer",
    "damaged segment replaced",
    "damaged WAL entry replaced",
    "duplicate answered with its original offset",
    "trim past a follower",
    "group handed to a new coordinator",
    "watermark below a client's position",
    DATAGRAM_LOST,
    DATAGRAM_DUPLICATED,
    DATAGRAM_DELAYED,
    DATAGRAM_BLOCKED,
];
pub(super) const DATAGRAM_LOST: &str = "datagram lost";
pub(super) const DATAGRAM_DUPLICATED: &str = "datagram came twice";
pub(super) const DATAGRAM_DELAYED: &str = "datagram overtaken by those of 300 ms";
pub(super) const DATAGRAM_BLOCKED: &str = "datagram stopped on one way or both";
pub(super) const SEND_FAILED: &str = "send that surely failed";
pub(super) const GROUP_RESET: &str = "group reset";
pub(super) const TOPIC_EXISTS: &str = "topic refused that exists";
pub(super) const PROTOCOL_SEND_ACKED: &str = "send acknowledged in another protocol";
pub(super) const PROTOCOL_RECORDS_READ: &str = "records read in another protocol";
pub(super) const UNAVAILABLE_REPORTED: &str = "unavailable partition reported";
pub(super) const UNDER_REPLICATED_REPORTED: &str = "under-replicated partition reported";
pub(super) const TORN_WRITE: &str = "write of which a loss of power left a part";
const UNSYNCED_BYTES_LOST: &str = "unsynced bytes really lost";

fn required_points() -> impl Iterator<Item = &'static str> {
    COVERAGE_POINTS.into_iter().chain(storage::coverage_points())
}

/// Coverage counters of a run or a set of runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Coverage {
    /// Number of acknowledged records.
    pub acked: u64,
    /// Number of times that a node lost power.
    pub crashes: u64,
    /// Number of power losses that destroyed bytes which were written but not synced.
    pub lossy_crashes: u64,
    /// Unsynced bytes lost to power losses.
    pub bytes_lost: u64,
    /// Number of network partitions.
    pub partitions: u64,
    /// Number of times that all nodes lost power at once.
    pub blackouts: u64,
    /// Virtual milliseconds, from set-up to the last check, of the runs that pass whole messages in memory.
    pub frames_ms: u64,
    /// Virtual milliseconds, from set-up to the last check, of the runs that use QUIC over simulated UDP.
    pub full_ms: u64,
    /// Number of runs with membership changes.
    #[serde(default)]
    pub membership_runs: u64,
    /// Number of faults that had an effect, by kind.
    #[serde(rename = "made")]
    pub effective_faults: BTreeMap<String, u64>,
    /// How often each coverage point was reached.
    pub reached: BTreeMap<String, u64>,
}

/// Minimum number of crashes that lose bytes in a fault phase of 60 s.
pub(super) const DATA_LOSS_CRASHES_MIN: u64 = 5;
/// Minimum number of network partitions in a fault phase of 60 s.
pub(super) const NETWORK_PARTITIONS_MIN: u64 = 3;
/// Minimum coverage of a fault phase of 60 s: acknowledged records, crashes that lose bytes, partitions.
const COVERAGE_MIN: [u64; 3] = [1_000, DATA_LOSS_CRASHES_MIN, NETWORK_PARTITIONS_MIN];

impl Coverage {
    /// Adds another run's counters.
    pub fn add(&mut self, other: &Coverage) {
        self.acked += other.acked;
        self.crashes += other.crashes;
        self.lossy_crashes += other.lossy_crashes;
        self.bytes_lost += other.bytes_lost;
        self.partitions += other.partitions;
        self.blackouts += other.blackouts;
        self.frames_ms += other.frames_ms;
        self.full_ms += other.full_ms;
        self.membership_runs += other.membership_runs;
        for (ours, theirs) in
            [(&mut self.effective_faults, &other.effective_faults), (&mut self.reached, &other.reached)]
        {
            for (point, count) in theirs {
                *ours.entry(point.clone()).or_default() += count;
            }
        }
    }

    pub(super) fn add_time(&mut self, full_mode: bool, ms: u64) {
        *(if full_mode { &mut self.full_ms } else { &mut self.frames_ms }) += ms;
    }

    pub(super) fn count_fault(&mut self, kind: &'static str) {
        *self.effective_faults.entry(kind.into()).or_default() += 1;
    }

    pub(super) fn count_point(&mut self, point: &str, count: u64) {
        if count > 0 {
            *self.reached.entry(point.into()).or_default() += count;
        }
    }

    /// Formats the simulated hours, separately for runs with and without QUIC.
    pub fn format_hours(&self) -> String {
        let hours = |ms: u64| ms as f64 / 3_600_000.0;
        format!(
            "simulated: {:.2} h of in-memory frames, {:.2} h of QUIC over UDP",
            hours(self.frames_ms),
            hours(self.full_ms)
        )
    }

    /// Describes the first counter that is below its minimum in `COVERAGE_MIN`, scaled by the length of the fault
    /// phase; `None` if there is none. A run of `FaultPattern::Brief` only needs the minimum of acknowledged records.
    pub fn describe_unmet_minimum(&self, options: &Options) -> Option<String> {
        let reached = [self.acked, self.lossy_crashes, self.partitions];
        let names = ["acknowledged records", "crashes that lose bytes", "network partitions"];
        let min = COVERAGE_MIN.map(|min| min * options.seconds / 60);
        let checked = if options.pattern == FaultPattern::Brief || options.schedule.is_degraded() {
            1
        } else {
            COVERAGE_MIN.len()
        };
        let first = (0..checked).find(|i| reached[*i] < min[*i])?;
        Some(format!("{} {}, expected at least {}", reached[first], names[first], min[first]))
    }

    /// Returns how often a coverage point was reached, or a kind of fault had an effect.
    pub fn count(&self, point: &str) -> u64 {
        match point {
            UNSYNCED_BYTES_LOST => self.lossy_crashes,
            point => self.reached.get(point).or_else(|| self.effective_faults.get(point)).copied().unwrap_or(0),
        }
    }

    /// Returns the coverage points that were never reached, and the kinds of fault that never had an effect.
    pub fn unreached(&self) -> Vec<String> {
        let states = self.points().into_iter().filter(|point| self.count(point) == 0);
        let kinds = self.fault_kinds().iter().filter(|kind| !self.effective_faults.contains_key(**kind));
        states.chain(kinds.map(ToString::to_string)).collect()
    }

    /// Returns the coverage points that the runs must reach: with membership changes, only the points of those.
    fn points(&self) -> Vec<String> {
        match self.membership_runs {
            0 => required_points().map(String::from).collect(),
            _ => membership::coverage_points(),
        }
    }

    fn fault_kinds(&self) -> &'static [&'static str] {
        if self.membership_runs == 0 { &Fault::REQUIRED_KINDS } else { &[] }
    }
}

/// Formats how often each coverage point was reached, one line per point.
pub fn format_coverage(coverage: &Coverage) -> String {
    coverage.points().iter().fold(String::from("coverage:\n"), |mut out, point| {
        let _ = writeln!(out, "{:>10}  {point}", coverage.count(point));
        out
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Coverage {
        /// Returns counters in which each coverage point was reached once.
        pub(in crate::sim) fn complete() -> Self {
            let once = |point: &str| (point.to_owned(), 1);
            let reached = required_points().filter(|point| *point != UNSYNCED_BYTES_LOST).map(once).collect();
            Self {
                lossy_crashes: 1,
                effective_faults: Fault::REQUIRED_KINDS.map(once).into(),
                reached,
                ..Self::default()
            }
        }
    }

    #[test]
    fn simulation_coverage_lists_every_scenario_and_fault_kind_that_never_occurred() {
        assert_eq!(Coverage::complete().unreached(), [""; 0]);
        for point in required_points().chain(Fault::REQUIRED_KINDS) {
            let mut coverage = Coverage::complete();
            if point == UNSYNCED_BYTES_LOST {
                coverage.lossy_crashes = 0;
            } else {
                assert!(
                    coverage.reached.remove(point).or(coverage.effective_faults.remove(point)).is_some(),
                    "{point}"
                );
            }
            assert_eq!(coverage.unreached(), [point]);
        }
        assert_eq!(Coverage::default().unreached().len(), required_points().count() + Fault::REQUIRED_KINDS.len());

        let with_membership = Coverage { membership_runs: 1, ..Coverage::complete() };
        assert_eq!(with_membership.unreached(), membership::coverage_points());
    }
}
