//! Scripts: runs saved as a seed plus the faults that it drew, so that a finding stays reproducible when fault
//! schedules change.
//!
//! A coverage point is a named rare state, such as a split vote. The scripts in `chaos/controls` test the checker: they
//! run with an injected bug.

use super::{Course, Options, Outcome, Step, Storm, run};
use serde::{Deserialize, Serialize};
use std::{path::Path, rc::Rc, sync::Arc};

/// Maximum number of seeds that a replay tries in order to reach the script's `required_coverage`.
const TRIES: u64 = 40;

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
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
    /// Mode of a work queue beside the topic; no queue, if absent.
    #[serde(default, with = "crate::jobs::by_name", skip_serializing_if = "Option::is_none")]
    pub queue: Option<highwater::types::QueueMode>,
    /// The mix of faults and the world's settings; the default schedule if absent.
    #[serde(default, skip_serializing_if = "Storm::is_ordinary")]
    pub storm: Storm,
    /// Coverage points that a replay must reach, and kinds of fault that must have an effect in it, or it fails. A
    /// newly saved script lists all that its run reached: remove those that are irrelevant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reaches: Vec<String>,
    /// For an injected bug, the name of the checker's rule that it must break; any rule, if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub breaks: Option<String>,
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
    pub fn of(options: &Options, outcome: &Outcome) -> Script {
        Script {
            about: outcome.verdict.lines().next().unwrap_or_default(),
            seed: options.seed,
            nodes: options.nodes,
            partitions: Some(options.partitions),
            seconds: options.seconds,
            retention_ms: options.retention_ms,
            full: options.full,
            queue: options.queue,
            storm: Storm::clone(&options.storm),
            reaches: outcome.sums.reached.keys().chain(outcome.sums.made.keys()).cloned().collect(),
            breaks: None,
            faults: outcome.faults.clone(),
        }
    }

    /// Formats the script as a file, one fault per line.
    ///
    /// # Errors
    /// When JSON serialisation fails, which no script's content can cause.
    pub fn to_text(&self) -> serde_json::Result<String> {
        let head = serde_json::to_string_pretty(&Script { faults: Vec::new(), ..self.clone() })?;
        let faults = self.faults.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
        let head = head.trim_end().trim_end_matches('}').trim_end().trim_end_matches("[]");
        Ok(format!("{head}[\n    {}\n  ]\n}}\n", faults.join(",\n    ")))
    }

    /// Runs the script with successive seeds until a run reaches all of `required_coverage`, and reports the result.
    /// Each run must pass.
    ///
    /// # Errors
    /// When this build cannot run a seed deterministically.
    pub fn replay(&self, mut say: impl FnMut(String)) -> anyhow::Result<bool> {
        Ok(self.judge(&self.search(TRIES)?, &mut say))
    }

    /// Returns the first run that fails or reaches all of `required_coverage`, or else the last of `tries` runs.
    fn search(&self, tries: u64) -> anyhow::Result<(u64, Outcome)> {
        let mut seed = self.seed;
        loop {
            let outcome = run(&Options { seed, ..self.options() }).map_err(anyhow::Error::msg)?;
            if !outcome.is_good() || self.missed(&outcome).is_empty() || seed + 1 >= self.seed + tries {
                return Ok((seed, outcome));
            }
            seed += 1;
        }
    }

    /// Reports the script's outcome. Missing any of `required_coverage` is a failure.
    fn judge(&self, (seed, outcome): &(u64, Outcome), say: &mut impl FnMut(String)) -> bool {
        let missed = self.missed(outcome);
        missed.iter().for_each(|what| say(format!("  ERROR: required coverage not reached: {what}")));
        let good = outcome.is_good() && missed.is_empty();
        say(format!("  {} hash {:016x} seed {seed}", if good { "ok" } else { "WRONG" }, outcome.history.hash()));
        tell_wrong(outcome, say);
        good
    }

    fn missed(&self, outcome: &Outcome) -> Vec<&str> {
        self.reaches.iter().map(String::as_str).filter(|what| outcome.sums.times(what) == 0).collect()
    }

    /// Returns the options of the script's run.
    pub fn options(&self) -> Options {
        Options {
            nodes: self.nodes,
            partitions: self.partitions.unwrap_or(2),
            seconds: self.seconds,
            retention_ms: self.retention_ms,
            full: self.full,
            queue: self.queue,
            storm: Arc::new(self.storm.clone()),
            script: (!self.faults.is_empty()).then(|| Rc::new(self.faults.clone())),
            // The file defines the mix of faults, so it must not vary with the seed as in `Options::new`.
            course: Course::Deck,
            ..Options::new(self.seed)
        }
    }
}

fn tell_wrong(outcome: &Outcome, say: &mut impl FnMut(String)) {
    outcome.stuck.iter().chain(&outcome.failures).for_each(|why| say(format!("  {why}")));
    outcome.verdict.lines().for_each(|line| say(format!("  {line}")));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_scripts_read_and_are_written_as_they_are_read() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
        let mut count = 0;
        // The scripts of the injected bugs have the same format.
        let folders = [folder.join("../controls"), folder];
        let kept = folders.iter().filter_map(|folder| std::fs::read_dir(folder).ok()).flatten();
        for path in
            kept.map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|kind| kind == "json"))
        {
            let script = Script::read(&path).unwrap();
            let again: Script = serde_json::from_str(&script.to_text().unwrap()).unwrap();
            assert_eq!((&again.about, &again.faults, &again.storm), (&script.about, &script.faults, &script.storm));
            assert!(!script.about.is_empty());
            count += 1;
        }
        assert!(count > 0);
    }

    fn script(reaches: &[&str]) -> Script {
        let text = r#"{"about": "a node loses power", "seed": 1, "nodes": 3, "seconds": 1,
            "faults": [{"pause_ms": 200, "do": "crash", "node": 1, "down_ms": 20}]}"#;
        let reaches = reaches.iter().map(|what| (*what).to_owned()).collect();
        Script { reaches, ..serde_json::from_str(text).unwrap() }
    }

    #[test]
    fn a_script_that_misses_what_it_is_kept_for_fails() {
        let mut lines = Vec::new();
        assert!(script(&["crash"]).replay(|line| lines.push(line)).unwrap(), "{lines:?}");
        assert!(lines.len() == 1 && lines[0].starts_with("  ok hash "), "{lines:?}");

        lines.clear();
        let misses = script(&["crash", "wipe"]);
        assert!(!misses.judge(&misses.search(2).unwrap(), &mut |line| lines.push(line)));
        assert_eq!(lines[0], "  ERROR: required coverage not reached: wipe");
        assert!(lines.len() == 2 && lines[1].starts_with("  WRONG hash "), "{lines:?}");
        assert!(lines[1].ends_with("seed 2"), "{lines:?}");
    }
}
