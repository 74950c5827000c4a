//! Internal events of real nodes, which no client sees. Each incarnation (run of a node's process) writes them to a
//! separate file; the files are merged into the history of the run.
//!
//! - All files and the clients' events are timestamped by the same clock
//!   ([`monotonic_us`](crate::recorder::monotonic_us)).
//! - After SIGKILL the last line of a file may be truncated; any other invalid line is an error.
//! - Files are read after all nodes have exited: events that one node has not written yet would make another's look
//!   wrong.

use anyhow::{Context as _, ensure};
use highwater_checker::history::{Event, EventKind, History, NodeEvent};
use serde::Deserialize;
use std::{
    cell::RefCell,
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader, ErrorKind},
    path::{Path, PathBuf},
};

/// The node event files of one run.
pub(super) struct NodeEventFiles {
    dir: PathBuf,
    /// The node id of each incarnation, indexed by the incarnation's number.
    incarnations: RefCell<Vec<u32>>,
}

/// A line of a node event file.
#[derive(Deserialize)]
struct EventLine {
    at: u64,
    #[serde(flatten)]
    node_event: NodeEvent,
}

impl NodeEventFiles {
    /// Creates the directory for event files and removes an earlier run's: those concern other data, or have times from
    /// before a reboot.
    pub(super) fn create(dir: &Path) -> anyhow::Result<Self> {
        let dir = dir.join("facts");
        match fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error)?,
            _ => fs::create_dir(&dir)?,
        }
        Ok(Self { dir, incarnations: RefCell::default() })
    }

    /// Registers a new incarnation of a node and returns the path of its file.
    pub(super) fn add_incarnation(&self, node: u32) -> PathBuf {
        let mut incarnations = self.incarnations.borrow_mut();
        incarnations.push(node);
        self.path(incarnations.len() - 1, node)
    }

    fn path(&self, incarnation: usize, node: u32) -> PathBuf {
        self.dir.join(format!("life-{incarnation}-of-node-{node}.jsonl"))
    }

    /// Merges the nodes' events into the clients' history in time order, and returns their number. `origin_us` is the
    /// history's time origin; earlier events get time 0.
    ///
    /// # Errors
    /// When a file cannot be read or parsed, or a node wrote no events; the history is then unchanged.
    pub(super) fn merge_into(&self, history: &mut History, origin_us: u64) -> anyhow::Result<u64> {
        let incarnations = self.incarnations.borrow();
        let mut events = Vec::new();
        let mut silent: BTreeSet<u32> = incarnations.iter().copied().collect();
        for (incarnation, node) in incarnations.iter().enumerate() {
            let before = events.len();
            read_events(&self.path(incarnation, *node), incarnation as u64, *node, &mut events)?;
            if events.len() > before {
                silent.remove(node);
            }
        }
        ensure!(silent.is_empty(), "nodes {silent:?} recorded no internal events");

        let count = events.len() as u64;
        // The stable sort is fast on concatenated sorted files. It comes before the clamping to 0, so that early events
        // keep their order.
        events.sort_by_key(|event| event.at);
        events.iter_mut().for_each(|event| event.at = event.at.saturating_sub(origin_us));

        history.events.append(&mut events);
        history.events.sort_by_key(|event| event.at);
        history.events.insert(0, Event { at: 0, process: 0, kind: EventKind::RealTime });
        Ok(count)
    }
}

fn read_events(path: &Path, incarnation: u64, node: u32, events: &mut Vec<Event>) -> anyhow::Result<()> {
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

        let parsed: EventLine = serde_json::from_slice(&line)
            .with_context(|| format!("{}: invalid node event on line {number}", path.display()))?;
        events.push(Event {
            at: parsed.at,
            process: node,
            kind: EventKind::Node { incarnation, node_event: parsed.node_event },
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_checker as checker;

    const ELECTED_LINE: &str = "{\"at\":1005,\"fact\":\"leads\",\"group\":7,\"replica\":2,\"term\":3}\n";

    /// Creates event files with these contents for three incarnations: of nodes 1, 2 and again 1.
    fn write_files(contents: [&str; 3]) -> (tempfile::TempDir, NodeEventFiles) {
        let dir = tempfile::tempdir().unwrap();
        let files = NodeEventFiles::create(dir.path()).unwrap();
        for (node, text) in [1, 2, 1].into_iter().zip(contents) {
            fs::write(files.add_incarnation(node), text).unwrap();
        }
        (dir, files)
    }

    fn checkpoint_line(at: u64, replica: u64, digest: u64) -> String {
        format!(
            "{{\"at\":{at},\"fact\":\"boundary\",\"group\":7,\"replica\":{replica},\"index\":90,\"digest\":{digest}}}\n"
        )
    }

    fn merge(files: &NodeEventFiles) -> anyhow::Result<(History, u64)> {
        let mut history = History::default();
        history.push(0, 1, EventKind::Send { partition: 0, value: 1 });
        history.push(6, 1, EventKind::SendInfo { partition: 0, value: 1 });
        let count = files.merge_into(&mut history, 1_000)?;
        Ok((history, count))
    }

    #[test]
    fn chaos_tool_merges_node_events_with_client_events_in_time_order() {
        let killed = format!("{}{{\"at\":1009,\"fact\":\"lea", checkpoint_line(1_008, 3, 5));
        let (_dir, files) = write_files([&checkpoint_line(900, 1, 5), ELECTED_LINE, &killed]);
        let (history, count) = merge(&files).unwrap();
        let timeline: Vec<_> = history.events.iter().map(|event| (event.at, event.process)).collect();
        assert_eq!((timeline, count), (vec![(0, 0), (0, 1), (0, 1), (5, 2), (6, 1), (8, 1)], 3));
        let incarnations = history.events.iter().filter_map(|event| match event.kind {
            EventKind::Node { incarnation, .. } => Some(incarnation),
            _ => None,
        });
        assert_eq!(incarnations.collect::<Vec<_>>(), [0, 1, 2]);
        assert!(checker::check(&history).is_clean());
    }

    #[test]
    fn history_checker_reports_divergent_checkpoints_found_in_event_files_of_nodes() {
        let (_dir, files) = write_files([&checkpoint_line(1_001, 1, 5), &checkpoint_line(1_002, 2, 6), ""]);
        let verdict = checker::check(&merge(&files).unwrap().0);
        assert_eq!(verdict.count("checkpoints differ"), 1, "{verdict:?}");
    }

    #[test]
    fn chaos_tool_rejects_node_event_file_with_a_truncated_line_before_the_last() {
        let torn = format!("{{\"at\":1009,\"fact\":\"lea\n{ELECTED_LINE}");
        let (_dir, files) = write_files([ELECTED_LINE, ELECTED_LINE, &torn]);
        assert!(format!("{:#}", merge(&files).unwrap_err()).contains("invalid node event on line 1"));
    }

    #[test]
    fn chaos_tool_fails_if_a_node_recorded_no_events() {
        let (_dir, files) = write_files([ELECTED_LINE, "", ELECTED_LINE]);
        assert_eq!(merge(&files).unwrap_err().to_string(), "nodes {2} recorded no internal events");
        fs::remove_file(files.path(2, 1)).unwrap();
        fs::write(files.path(1, 2), ELECTED_LINE).unwrap();
        assert_eq!(merge(&files).unwrap().1, 2, "an incarnation may exit before it creates its file");
    }
}
