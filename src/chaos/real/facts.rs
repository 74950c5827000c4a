//! Internal events of real nodes, which no client sees. Each incarnation (run of a node's process) writes them to a
//! separate file; the files are merged into the history of the run.
//!
//! - All files and the clients' events are timestamped by the same clock
//!   ([`monotonic_us`](crate::chaos::recorder::monotonic_us)).
//! - After SIGKILL the last line of a file may be truncated; any other invalid line is an error.
//! - Files are read after all nodes have exited: events that one node has not written yet would make another's look
//!   wrong.

use crate::chaos::history::{Event, Fact, History, What};
use anyhow::{Context as _, ensure};
use serde::Deserialize;
use std::{
    cell::RefCell,
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader, ErrorKind},
    path::{Path, PathBuf},
};

/// The node event files of one run.
pub(super) struct Facts {
    folder: PathBuf,
    /// The node id of each incarnation, indexed by the incarnation's number.
    lives: RefCell<Vec<u32>>,
}

/// A line of a node event file.
#[derive(Deserialize)]
struct Said {
    at: u64,
    #[serde(flatten)]
    fact: Fact,
}

impl Facts {
    /// Creates the directory for event files and removes an earlier run's: those concern other data, or have times from
    /// before a reboot.
    pub(super) fn make(folder: &Path) -> anyhow::Result<Self> {
        let folder = folder.join("facts");
        match fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error)?,
            _ => fs::create_dir(&folder)?,
        }
        Ok(Self { folder, lives: RefCell::default() })
    }

    /// Registers a new incarnation of a node and returns the path of its file.
    pub(super) fn born(&self, node: u32) -> PathBuf {
        let mut lives = self.lives.borrow_mut();
        lives.push(node);
        self.at(lives.len() - 1, node)
    }

    fn at(&self, life: usize, node: u32) -> PathBuf {
        self.folder.join(format!("life-{life}-of-node-{node}.jsonl"))
    }

    /// Merges the nodes' events into the clients' history in time order, and returns their number. `origin_us` is the
    /// history's time origin; earlier events get time 0.
    ///
    /// # Errors
    /// When a file cannot be read or parsed, or a node wrote no events; the history is then unchanged.
    pub(super) fn merge_into(&self, history: &mut History, begun: u64) -> anyhow::Result<u64> {
        let lives = self.lives.borrow();
        let mut facts = Vec::new();
        let mut silent: BTreeSet<u32> = lives.iter().copied().collect();
        for (life, node) in lives.iter().enumerate() {
            let before = facts.len();
            read(&self.at(life, *node), life as u64, *node, &mut facts)?;
            if facts.len() > before {
                silent.remove(node);
            }
        }
        ensure!(silent.is_empty(), "nodes {silent:?} recorded no internal events");

        let count = facts.len() as u64;
        // The stable sort is fast on concatenated sorted files. It comes before the clamping to 0, so that early events
        // keep their order.
        facts.sort_by_key(|event| event.at);
        facts.iter_mut().for_each(|event| event.at = event.at.saturating_sub(begun));

        history.events.append(&mut facts);
        history.events.sort_by_key(|event| event.at);
        history.events.insert(0, Event { at: 0, process: 0, what: What::RealTime });
        Ok(count)
    }
}

fn read(path: &Path, life: u64, node: u32, events: &mut Vec<Event>) -> anyhow::Result<()> {
    let file = match fs::File::open(path) {
        // The node exited before it created the file.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        opened => opened.with_context(|| format!("failed to open {}", path.display()))?,
    };

    let mut file = BufReader::new(file);
    let mut line = Vec::new();
    for number in 1.. {
        line.clear();
        file.read_until(b'\n', &mut line)?;
        if line.last() != Some(&b'\n') {
            break;
        }

        let said: Said = serde_json::from_slice(&line)
            .with_context(|| format!("{}: invalid node event on line {number}", path.display()))?;
        events.push(Event { at: said.at, process: node, what: What::Saw { life, fact: said.fact } });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::checker;

    const LED: &str = "{\"at\":1005,\"fact\":\"leads\",\"group\":7,\"replica\":2,\"term\":3}\n";

    /// Creates event files with these contents for three incarnations: of nodes 1, 2 and again 1.
    fn run(lives: [&str; 3]) -> (tempfile::TempDir, Facts) {
        let dir = tempfile::tempdir().unwrap();
        let facts = Facts::make(dir.path()).unwrap();
        for (node, text) in [1, 2, 1].into_iter().zip(lives) {
            fs::write(facts.born(node), text).unwrap();
        }
        (dir, facts)
    }

    fn boundary(at: u64, replica: u64, digest: u64) -> String {
        format!(
            "{{\"at\":{at},\"fact\":\"boundary\",\"group\":7,\"replica\":{replica},\"index\":90,\"digest\":{digest}}}\n"
        )
    }

    fn merged(facts: &Facts) -> anyhow::Result<(History, u64)> {
        let mut history = History::default();
        history.push(0, 1, What::Send { partition: 0, value: 1 });
        history.push(6, 1, What::SendInfo { partition: 0, value: 1 });
        let count = facts.merge_into(&mut history, 1_000)?;
        Ok((history, count))
    }

    #[test]
    fn facts_stand_between_what_clients_saw() {
        let killed = format!("{}{{\"at\":1009,\"fact\":\"lea", boundary(1_008, 3, 5));
        let (_dir, facts) = run([&boundary(900, 1, 5), LED, &killed]);
        let (history, count) = merged(&facts).unwrap();
        let told: Vec<_> = history.events.iter().map(|event| (event.at, event.process)).collect();
        assert_eq!((told, count), (vec![(0, 0), (0, 1), (0, 1), (5, 2), (6, 1), (8, 1)], 3));
        let lives = history.events.iter().filter_map(|event| match event.what {
            What::Saw { life, .. } => Some(life),
            _ => None,
        });
        assert_eq!(lives.collect::<Vec<_>>(), [0, 1, 2]);
        assert!(checker::check(&history).is_clean());
    }

    #[test]
    fn a_lie_of_a_node_is_found() {
        let (_dir, facts) = run([&boundary(1_001, 1, 5), &boundary(1_002, 2, 6), ""]);
        let verdict = checker::check(&merged(&facts).unwrap().0);
        assert_eq!(verdict.count("checkpoints differ"), 1, "{verdict:?}");
    }

    #[test]
    fn only_the_end_of_a_life_may_be_torn() {
        let torn = format!("{{\"at\":1009,\"fact\":\"lea\n{LED}");
        let (_dir, facts) = run([LED, LED, &torn]);
        assert!(format!("{:#}", merged(&facts).unwrap_err()).contains("invalid node event on line 1"));
    }

    #[test]
    fn a_node_that_says_nothing_is_told() {
        let (_dir, facts) = run([LED, "", LED]);
        assert_eq!(merged(&facts).unwrap_err().to_string(), "nodes {2} recorded no internal events");
        fs::remove_file(facts.at(2, 1)).unwrap();
        fs::write(facts.at(1, 2), LED).unwrap();
        assert_eq!(merged(&facts).unwrap().1, 2, "an incarnation may exit before it creates its file");
    }
}
