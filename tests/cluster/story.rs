//! A new user's session: start a cluster with `highwater dev`, pipe lines in, read them with two consumer groups while
//! `highwater chaos` kills nodes, then stop and restart everything.

use crate::support::{self, BINARY, ChildGuard, wait_until};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io::{BufRead as _, BufReader, Write as _},
    process::{Command, Stdio},
    sync::Arc,
    thread::sleep,
    time::Duration,
};

const LINES: usize = 20_000;

struct Terminal {
    dir: tempfile::TempDir,
    port: u16,
}

impl ChildGuard {
    fn interrupt(mut self) {
        self.signal(rustix::process::Signal::INT);
        let status = self.0.wait().unwrap();
        assert!(status.success(), "{status}");
    }
}

/// A consumer group's values by `(partition, offset)`, and counts of all duplicates and of those not marked as
/// redelivered.
#[derive(Default)]
struct ReceivedRecords {
    values: BTreeMap<(u64, u64), String>,
    duplicates: usize,
    unmarked_duplicates: usize,
}

impl Terminal {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        crate::environment::isolate(&mut command, self.dir.path()).args(args);
        command
    }

    fn run(&self, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "highwater {args:?}: {}\n{error}", output.status);
        String::from_utf8(output.stdout).unwrap()
    }

    fn start_dev(&self) -> ChildGuard {
        let mut command = self.command(&["dev", "--port", &self.port.to_string()]);
        let dev = ChildGuard(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        wait_until("the cluster responds", || {
            self.command(&["cluster", "status"]).output().unwrap().status.success().then_some(())
        });
        dev
    }

    /// Starts a consumer group member, whose output is collected in `received` until it is stopped.
    fn start_member(&self, group: &str, received: &Arc<Mutex<ReceivedRecords>>) -> ChildGuard {
        let mut command = self.command(&["-o", "json", "consume", "lines", "-g", group, "--follow"]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let stdout = child.stdout.take().unwrap();
        let received = received.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines() {
                let record: serde_json::Value = serde_json::from_str(&line.unwrap()).unwrap();
                let at = (record["partition"].as_u64().unwrap(), record["offset"].as_u64().unwrap());
                let mut received = received.lock();
                if received.values.insert(at, record["value"].as_str().unwrap().to_owned()).is_some() {
                    received.duplicates += 1;
                    received.unmarked_duplicates += usize::from(!record["redelivered"].as_bool().unwrap());
                }
            }
        });
        ChildGuard(child)
    }

    /// Pipes lines into `highwater produce lines`.
    fn produce(&self, lines: std::ops::Range<usize>) {
        let text: String = lines.map(|n| format!("key-{:04}|line {n:06}\n", n % 1_000)).collect();
        let mut command = self.command(&["produce", "lines", "--key-separator", "|"]);
        let mut child = ChildGuard(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
        // Dropping stdin closes the pipe, which ends the program's input.
        child.0.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
        let status = child.0.wait().unwrap();
        assert!(status.success(), "produce: {status}");
    }
}

#[test]
fn consumer_groups_receive_all_records_across_kills_and_full_restart() {
    let _guard = support::run_exclusively();
    let terminal = Terminal { dir: tempfile::tempdir().unwrap(), port: support::free_base_port() };

    let dev = terminal.start_dev();
    terminal.run(&["topic", "create", "lines", "--partitions", "12"]);
    let a = Arc::<Mutex<ReceivedRecords>>::default();
    let b = Arc::<Mutex<ReceivedRecords>>::default();
    let members = [terminal.start_member("a", &a), terminal.start_member("a", &a), terminal.start_member("b", &b)];
    terminal.produce(0..LINES);

    // `chaos` kills leaders under its own load, while these consumer groups keep reading.
    let args = ["chaos", "--kill", "leader", "--every", "5s", "--for", "25s", "--json"];
    let report = std::thread::scope(|scope| {
        let chaos_run = scope.spawn(|| terminal.run(&args));
        for part in 1..5 {
            terminal.produce(part * LINES..(part + 1) * LINES);
            sleep(Duration::from_secs(4));
        }
        chaos_run.join().unwrap()
    });

    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    eprintln!("{report}");
    let kills: u64 = report["faults"].as_object().unwrap().values().filter_map(serde_json::Value::as_u64).sum();
    assert!(kills >= 3, "{report}");
    assert!(
        report["failovers"].as_u64().unwrap() > 0 && report["acked"].as_u64() == report["read"].as_u64(),
        "{report}"
    );
    assert!(terminal.dir.path().join("highwater-chaos.html").exists());

    let has_received = |received: &Mutex<ReceivedRecords>, count| (received.lock().values.len() >= count).then_some(());
    for received in [&a, &b] {
        wait_until("the consumer group has received all records", || has_received(received, 5 * LINES));
    }
    members.into_iter().for_each(ChildGuard::interrupt);

    // After a clean restart, each consumer group resumes at its committed offsets and receives no duplicates.
    let duplicates = [&a, &b].map(|received| received.lock().duplicates);
    dev.interrupt();
    let dev = terminal.start_dev();
    terminal.produce(5 * LINES..6 * LINES);
    let members = [terminal.start_member("a", &a), terminal.start_member("a", &a), terminal.start_member("b", &b)];

    for ((name, received), duplicates) in [("a", &a), ("b", &b)].into_iter().zip(duplicates) {
        wait_until("the consumer group has received the remaining records", || has_received(received, 6 * LINES));
        let received = received.lock();
        let mut found: Vec<&String> = received.values.values().collect();
        found.sort_unstable();
        let sent: Vec<String> = (0..6 * LINES).map(|n| format!("line {n:06}")).collect();
        assert!(found.into_iter().eq(&sent), "consumer group {name}: received records differ from those sent");

        eprintln!(
            "consumer group {name}: {} records, {} duplicates, {} not marked as redelivered",
            received.values.len(),
            received.duplicates,
            received.unmarked_duplicates
        );
        assert_eq!(received.unmarked_duplicates, 0, "consumer group {name}: duplicates not marked as redelivered");
        assert_eq!(received.duplicates, duplicates, "consumer group {name}: duplicates after a clean stop");
    }

    members.into_iter().for_each(ChildGuard::interrupt);
    dev.interrupt();
}
