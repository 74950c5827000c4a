//! Coverage of simulations. A run whose faults did little proves little: a run below the minima is flagged, and so is a
//! set of runs that never reached one of the coverage points, which are named rare states such as a split vote.

use super::{Course, Fault, Options};
use std::{collections::BTreeMap, fmt::Write as _};

/// States that a set of runs must reach. The string literals are reported by the product's `observe::reached`; the
/// simulator itself counts the states that are named by constants.
const INTERESTING: [&str; 22] = [
    LOSSY,
    TORN,
    FAILED,
    RESET,
    EXISTS,
    "leader change with produce in flight",
    "node back before it was suspected",
    "checkpoint installed",
    "learner swap committed",
    "proposal refused in mid-pipeline",
    "split vote",
    "transfer timed out",
    "write-ahead log file recycled",
    "tail carried forward",
    "duplicate answered with its original offset",
    "trim past a follower",
    "group handed to a new coordinator",
    "watermark below a client's position",
    LOST,
    TWICE,
    LATE,
    BLOCKED,
];
pub(super) const LOST: &str = "datagram lost";
pub(super) const TWICE: &str = "datagram came twice";
pub(super) const LATE: &str = "datagram overtaken by those of 300 ms";
pub(super) const BLOCKED: &str = "datagram stopped on one way or both";
pub(super) const FAILED: &str = "send that surely failed";
pub(super) const RESET: &str = "group reset";
pub(super) const EXISTS: &str = "topic refused that exists";
pub(super) const TORN: &str = "write of which a loss of power left a part";
const LOSSY: &str = "unsynced bytes really lost";

/// Coverage counters of a run or a set of runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Sums {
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
    /// Number of faults that had an effect, by kind.
    pub made: BTreeMap<String, u64>,
    /// How often each coverage point was reached.
    pub reached: BTreeMap<String, u64>,
}

/// Minimum number of crashes that lose bytes in a fault phase of 60 s.
pub(super) const LOSSY_CRASHES_MIN: u64 = 5;
/// Minimum number of network partitions in a fault phase of 60 s.
pub(super) const PARTITIONS_MIN: u64 = 3;
/// Minimum coverage of a fault phase of 60 s: acknowledged records, crashes that lose bytes, partitions.
const LEAST: [u64; 3] = [1_000, LOSSY_CRASHES_MIN, PARTITIONS_MIN];

impl Sums {
    /// Adds another run's counters.
    pub fn add(&mut self, other: &Sums) {
        self.acked += other.acked;
        self.crashes += other.crashes;
        self.lossy_crashes += other.lossy_crashes;
        self.bytes_lost += other.bytes_lost;
        self.partitions += other.partitions;
        self.blackouts += other.blackouts;
        self.frames_ms += other.frames_ms;
        self.full_ms += other.full_ms;
        for (ours, theirs) in [(&mut self.made, &other.made), (&mut self.reached, &other.reached)] {
            for (what, times) in theirs {
                *ours.entry(what.clone()).or_default() += times;
            }
        }
    }

    pub(super) fn add_time(&mut self, full: bool, ms: u64) {
        *(if full { &mut self.full_ms } else { &mut self.frames_ms }) += ms;
    }

    pub(super) fn make(&mut self, kind: &'static str) {
        *self.made.entry(kind.into()).or_default() += 1;
    }

    pub(super) fn reach(&mut self, what: &str, times: u64) {
        if times > 0 {
            *self.reached.entry(what.into()).or_default() += times;
        }
    }

    /// Formats the simulated hours, separately for runs with and without QUIC.
    pub fn hours(&self) -> String {
        let hours = |ms: u64| ms as f64 / 3_600_000.0;
        format!(
            "simulated: {:.2} h of in-memory frames, {:.2} h of QUIC over UDP",
            hours(self.frames_ms),
            hours(self.full_ms)
        )
    }

    /// Describes the first counter that is below its minimum in `COVERAGE_MIN`, scaled by the length of the fault
    /// phase; `None` if there is none. A run of `Course::Brief` only needs the minimum of acknowledged records.
    pub fn short_of(&self, options: &Options) -> Option<String> {
        let reached = [self.acked, self.lossy_crashes, self.partitions];
        let names = ["acknowledged records", "crashes that lose bytes", "network partitions"];
        let least = LEAST.map(|least| least * options.seconds / 60);
        let asked = if options.course == Course::Brief { 1 } else { LEAST.len() };
        let first = (0..asked).find(|i| reached[*i] < least[*i])?;
        Some(format!("{} {}, expected at least {}", reached[first], names[first], least[first]))
    }

    /// Returns how often a coverage point was reached, or a kind of fault had an effect.
    pub fn times(&self, what: &str) -> u64 {
        match what {
            LOSSY => self.lossy_crashes,
            what => self.reached.get(what).or_else(|| self.made.get(what)).copied().unwrap_or(0),
        }
    }

    /// Returns the coverage points that were never reached, and the kinds of fault that never had an effect.
    pub fn never(&self) -> Vec<&'static str> {
        let states = INTERESTING.into_iter().filter(|what| self.times(what) == 0);
        states.chain(Fault::KINDS.into_iter().filter(|kind| !self.made.contains_key(*kind))).collect()
    }
}

/// Formats how often each coverage point was reached, one line per point.
pub fn table(sums: &Sums) -> String {
    INTERESTING.iter().fold(String::from("coverage:\n"), |mut out, what| {
        let _ = writeln!(out, "{:>10}  {what}", sums.times(what));
        out
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Sums {
        /// Returns counters in which each coverage point was reached once.
        pub(in crate::sim) fn of_everything() -> Self {
            let once = |what: &str| (what.to_owned(), 1);
            let reached = INTERESTING.into_iter().filter(|what| *what != LOSSY).map(once).collect();
            Self { lossy_crashes: 1, made: Fault::KINDS.map(once).into(), reached, ..Self::default() }
        }
    }

    #[test]
    fn a_state_that_no_run_reached_is_missed() {
        assert_eq!(Sums::of_everything().never(), [""; 0]);
        for what in INTERESTING.into_iter().chain(Fault::KINDS) {
            let mut sums = Sums::of_everything();
            if what == LOSSY {
                sums.lossy_crashes = 0;
            } else {
                assert!(sums.reached.remove(what).or(sums.made.remove(what)).is_some(), "{what}");
            }
            assert_eq!(sums.never(), [what]);
        }
        assert_eq!(Sums::default().never().len(), INTERESTING.len() + Fault::KINDS.len());
    }
}
