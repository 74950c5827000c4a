//! Scripts: runs saved as a seed plus the faults that it drew, so that a finding stays reproducible when fault
//! schedules change.
//!
//! A coverage point is a named rare state, such as a split vote. The scripts in `chaos/controls` test the checker: they
//! run with an injected bug.

use super::{FaultPattern, FaultSchedule, Options, Outcome, Protocol, Step, run};
use crate::QueueWorkload;
use serde::{Deserialize, Serialize};
use std::{path::Path, rc::Rc, sync::Arc};

/// Maximum number of seeds that a replay tries in order to reach the script's `required_coverage`.
const REPLAY_SEEDS_MAX: u64 = 40;

/// A saved simulation: its settings and faults, stored in a file as one JSON object.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Script {
    /// Description of the problem that the run showed.
    pub about: String,
    /// The first seed to try, which decides everything but the listed faults; 0 if absent.
    #[serde(default)]
    pub seed: u64,
    /// Number of nodes.
    pub nodes: u32,
    /// Number of partitions of the topic; two, if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitions: Option<u32>,
    /// Duration of the fault phase in virtual seconds.
    pub seconds: u64,
    /// The topic's retention time in milliseconds; unlimited if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
    /// Whether nodes and clients use QUIC and TLS over simulated UDP, instead of passing whole messages in memory.
    #[serde(rename = "full")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full_mode: bool,
    /// Mode of a work queue beside the topic; no queue, if absent.
    #[serde(default, with = "crate::jobs::by_name", skip_serializing_if = "Option::is_none")]
    pub queue: Option<highwater::types::QueueMode>,
    /// The jobs and workers of that queue; the default workload if absent.
    #[serde(rename = "jobs")]
    #[serde(default, skip_serializing_if = "QueueWorkload::is_default")]
    pub queue_workload: QueueWorkload,
    /// The protocols whose clients run beside the native ones; none, if absent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protocols: Vec<Protocol>,
    /// Whether each node's status and metrics are sampled, and compared with the truth.
    #[serde(rename = "health")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checks_health: bool,
    /// The mix of faults and the world's settings; the default schedule if absent.
    #[serde(rename = "storm")]
    #[serde(default, skip_serializing_if = "FaultSchedule::is_default")]
    pub schedule: FaultSchedule,
    /// Coverage points that a replay must reach, and kinds of fault that must have an effect in it, or it fails. A
    /// newly saved script lists all that its run reached: remove those that are irrelevant.
    #[serde(rename = "reaches")]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub required_coverage: Vec<String>,
    /// For an injected bug, the name of the checker's rule that it must break; any rule, if absent.
    #[serde(rename = "breaks")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_anomaly: Option<String>,
    /// The faults in order; if empty, they are drawn from the schedule.
    #[serde(default)]
    pub faults: Vec<Step>,
}

impl Script {
    /// Reads a script from a JSON file.
    pub fn read(path: &Path) -> anyhow::Result<Script> {
        Ok(serde_json::from_slice(&std::fs::read(path)?)?)
    }

    /// Builds a script from a finished run.
    pub fn from_run(options: &Options, outcome: &Outcome) -> Script {
        Script {
            about: outcome.verdict.lines().next().unwrap_or_default(),
            seed: options.seed,
            nodes: options.nodes,
            partitions: Some(options.partitions),
            seconds: options.seconds,
            retention_ms: options.retention_ms,
            full_mode: options.full_mode,
            queue: options.queue,
            queue_workload: options.queue_workload.clone(),
            protocols: options.protocols.clone(),
            checks_health: options.checks_health,
            schedule: FaultSchedule::clone(&options.schedule),
            required_coverage: outcome
                .coverage
                .reached
                .keys()
                .chain(outcome.coverage.effective_faults.keys())
                .cloned()
                .collect(),
            expected_anomaly: None,
            faults: outcome.faults.clone(),
        }
    }

    /// Formats the script as a file, one fault per line.
    ///
    /// # Errors
    /// When JSON serialisation fails, which no script's content can cause.
    pub fn to_text(&self) -> serde_json::Result<String> {
        let header = serde_json::to_string_pretty(&Script { faults: Vec::new(), ..self.clone() })?;
        let faults = self.faults.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
        let header = header.trim_end().trim_end_matches('}').trim_end().trim_end_matches("[]");
        Ok(format!("{header}[\n    {}\n  ]\n}}\n", faults.join(",\n    ")))
    }

    /// Runs the script with successive seeds until a run reaches all of `required_coverage`, and reports the result.
    /// Each run must pass.
    ///
    /// # Errors
    /// When this build cannot run a seed deterministically.
    pub fn replay(&self, mut print: impl FnMut(String)) -> anyhow::Result<bool> {
        Ok(self.report(&self.search(REPLAY_SEEDS_MAX)?, &mut print))
    }

    /// Returns the first run that fails or reaches all of `required_coverage`, or else the last of `tries` runs.
    fn search(&self, tries: u64) -> anyhow::Result<(u64, Outcome)> {
        let mut seed = self.seed;
        loop {
            let outcome = run(&Options { seed, ..self.options() }).map_err(anyhow::Error::msg)?;
            if !outcome.passed() || self.missed_coverage(&outcome).is_empty() || seed + 1 >= self.seed + tries {
                return Ok((seed, outcome));
            }
            seed += 1;
        }
    }

    /// Reports the script's outcome. Missing any of `required_coverage` is a failure.
    fn report(&self, (seed, outcome): &(u64, Outcome), print: &mut impl FnMut(String)) -> bool {
        let missed = self.missed_coverage(outcome);
        missed.iter().for_each(|point| print(format!("  ERROR: required coverage not reached: {point}")));
        let passed = outcome.passed() && missed.is_empty();
        print(format!("  {} hash {:016x} seed {seed}", if passed { "ok" } else { "WRONG" }, outcome.history.hash()));
        report_problems(outcome, print);
        passed
    }

    fn missed_coverage(&self, outcome: &Outcome) -> Vec<&str> {
        self.required_coverage.iter().map(String::as_str).filter(|point| outcome.coverage.count(point) == 0).collect()
    }

    /// Returns the options of the script's run.
    pub fn options(&self) -> Options {
        Options {
            nodes: self.nodes,
            partitions: self.partitions.unwrap_or(2),
            seconds: self.seconds,
            retention_ms: self.retention_ms,
            full_mode: self.full_mode,
            queue: self.queue,
            queue_workload: self.queue_workload.clone(),
            protocols: self.protocols.clone(),
            checks_health: self.checks_health,
            schedule: Arc::new(self.schedule.clone()),
            script: (!self.faults.is_empty()).then(|| Rc::new(self.faults.clone())),
            // The file defines the mix of faults, so it must not vary with the seed as in `Options::new`.
            pattern: FaultPattern::Standard,
            ..Options::new(self.seed)
        }
    }
}

fn report_problems(outcome: &Outcome, print: &mut impl FnMut(String)) {
    outcome.stuck.iter().chain(&outcome.failures).for_each(|problem| print(format!("  {problem}")));
    outcome.verdict.lines().for_each(|line| print(format!("  {line}")));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_fault_scripts_round_trip_through_json() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
        let mut count = 0;
        // The scripts of the injected bugs have the same format.
        let dirs = [dir.join("../controls"), dir];
        let entries = dirs.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten();
        for path in entries
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|kind| kind == "json"))
        {
            let script = Script::read(&path).unwrap();
            let reparsed: Script = serde_json::from_str(&script.to_text().unwrap()).unwrap();
            assert_eq!(
                (&reparsed.about, &reparsed.faults, &reparsed.schedule, &reparsed.queue_workload),
                (&script.about, &script.faults, &script.schedule, &script.queue_workload)
            );
            assert!(!script.about.is_empty());
            count += 1;
        }
        assert!(count > 0);
    }

    fn crash_script(required_coverage: &[&str]) -> Script {
        let text = r#"{"about": "a node loses power", "seed": 1, "nodes": 3, "seconds": 1,
            "faults": [{"pause_ms": 200, "do": "crash", "node": 1, "down_ms": 20}]}"#;
        let required_coverage = required_coverage.iter().map(|point| (*point).to_owned()).collect();
        Script { required_coverage, ..serde_json::from_str(text).unwrap() }
    }

    #[test]
    fn fault_script_fails_if_a_fault_it_requires_never_occurs() {
        let mut lines = Vec::new();
        assert!(crash_script(&["crash"]).replay(|line| lines.push(line)).unwrap(), "{lines:?}");
        assert!(lines.len() == 1 && lines[0].starts_with("  ok hash "), "{lines:?}");

        lines.clear();
        let incomplete = crash_script(&["crash", "wipe"]);
        assert!(!incomplete.report(&incomplete.search(2).unwrap(), &mut |line| lines.push(line)));
        assert_eq!(lines[0], "  ERROR: required coverage not reached: wipe");
        assert!(lines.len() == 2 && lines[1].starts_with("  WRONG hash "), "{lines:?}");
        assert!(lines[1].ends_with("seed 2"), "{lines:?}");
    }
}
