//! A new user's session: start a cluster with `highwater dev`, pipe lines in, read them with two consumer groups while
//! `highwater chaos` kills nodes, then stop and restart everything.
//!
//! Needs the `highwater` program beside `highwater-chaos`, so it runs by name:
//! `cargo build --release && cargo test --release -p highwater-chaos --test story`.

#![allow(clippy::disallowed_methods, reason = "tests of real processes use wall-clock time and threads")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod common;

use common::{free_ports, wait};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    thread::sleep,
    time::Duration,
};

const LINES: usize = 20_000;

struct Terminal {
    dir: tempfile::TempDir,
    highwater: PathBuf,
    port: u16,
}

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Running {
    fn interrupt(mut self) {
        let pid = rustix::process::Pid::from_raw(i32::try_from(self.0.id()).unwrap()).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
        let status = self.0.wait().unwrap();
        assert!(status.success(), "{status}");
    }
}

/// A consumer group's values by `(partition, offset)`, and counts of all duplicates and of those not marked as
/// redelivered.
#[derive(Default)]
struct Seen {
    values: BTreeMap<(u64, u64), String>,
    again: usize,
    unsaid: usize,
}

impl Terminal {
    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.highwater);
        command.args(words).current_dir(self.dir.path());
        command
    }

    fn types(&self, words: &[&str]) -> String {
        let output = self.command(words).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "highwater {words:?}: {}\n{error}", output.status);
        String::from_utf8(output.stdout).unwrap()
    }

    fn dev(&self) -> Running {
        let mut command = self.command(&["dev", "--port", &self.port.to_string()]);
        let dev = Running(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        wait("the cluster responds", || {
            self.command(&["cluster", "status"]).output().unwrap().status.success().then_some(())
        });
        dev
    }

    /// Starts a consumer group member, whose output is collected in `received` until it is stopped.
    fn member(&self, group: &str, seen: &Arc<Mutex<Seen>>) -> Running {
        let mut command = self.command(&["-o", "json", "consume", "lines", "-g", group, "--follow"]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let stdout = child.stdout.take().unwrap();
        let seen = seen.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines() {
                let said: serde_json::Value = serde_json::from_str(&line.unwrap()).unwrap();
                let at = (said["partition"].as_u64().unwrap(), said["offset"].as_u64().unwrap());
                let mut seen = seen.lock();
                if seen.values.insert(at, said["value"].as_str().unwrap().to_owned()).is_some() {
                    seen.again += 1;
                    seen.unsaid += usize::from(!said["redelivered"].as_bool().unwrap());
                }
            }
        });
        Running(child)
    }

    /// Pipes lines into `highwater produce lines`.
    fn produce(&self, lines: std::ops::Range<usize>) {
        let text: String = lines.map(|n| format!("key-{:04}|line {n:06}\n", n % 1_000)).collect();
        let mut command = self.command(&["produce", "lines", "--key-separator", "|"]);
        let mut child = Running(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
        // Dropping stdin closes the pipe, which ends the program's input.
        child.0.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
        let status = child.0.wait().unwrap();
        assert!(status.success(), "produce: {status}");
    }
}

#[test]
fn groups_see_everything_over_kills_and_a_restart_of_all() {
    let chaos = Path::new(env!("CARGO_BIN_EXE_highwater-chaos"));
    let highwater = chaos.with_file_name("highwater");
    assert!(highwater.exists(), "{} not found; build it with `cargo build --release`", highwater.display());
    let terminal = Terminal { dir: tempfile::tempdir().unwrap(), highwater, port: free_ports() };

    let dev = terminal.dev();
    terminal.types(&["topic", "create", "lines", "--partitions", "12"]);
    let a = Arc::<Mutex<Seen>>::default();
    let b = Arc::<Mutex<Seen>>::default();
    let members = [terminal.member("a", &a), terminal.member("a", &a), terminal.member("b", &b)];
    terminal.produce(0..LINES);

    // `chaos` kills leaders under its own load, while these consumer groups keep reading.
    let args = ["chaos", "--kill", "leader", "--every", "5s", "--for", "25s", "--json"];
    let told = std::thread::scope(|scope| {
        let storm = scope.spawn(|| terminal.types(&args));
        for part in 1..5 {
            terminal.produce(part * LINES..(part + 1) * LINES);
            sleep(Duration::from_secs(4));
        }
        storm.join().unwrap()
    });

    let told: serde_json::Value = serde_json::from_str(&told).unwrap();
    eprintln!("{told}");
    let kills: u64 = told["faults"].as_object().unwrap().values().filter_map(serde_json::Value::as_u64).sum();
    assert!(kills >= 3, "{told}");
    assert!(told["failovers"].as_u64().unwrap() > 0 && told["acked"].as_u64() == told["read"].as_u64(), "{told}");
    assert!(terminal.dir.path().join("highwater-chaos.html").exists());

    let has = |seen: &Mutex<Seen>, count| (seen.lock().values.len() >= count).then_some(());
    for seen in [&a, &b] {
        wait("the consumer group has received all records", || has(seen, 5 * LINES));
    }
    members.into_iter().for_each(Running::interrupt);

    // After a clean restart, each consumer group resumes at its committed offsets and receives no duplicates.
    let again = [&a, &b].map(|seen| seen.lock().again);
    dev.interrupt();
    let dev = terminal.dev();
    terminal.produce(5 * LINES..6 * LINES);
    let members = [terminal.member("a", &a), terminal.member("a", &a), terminal.member("b", &b)];

    for ((name, seen), again) in [("a", &a), ("b", &b)].into_iter().zip(again) {
        wait("the consumer group has received the remaining records", || has(seen, 6 * LINES));
        let seen = seen.lock();
        let mut found: Vec<&String> = seen.values.values().collect();
        found.sort_unstable();
        let sent: Vec<String> = (0..6 * LINES).map(|n| format!("line {n:06}")).collect();
        assert!(found.into_iter().eq(&sent), "consumer group {name}: received records differ from those sent");

        eprintln!(
            "consumer group {name}: {} records, {} duplicates, {} not marked as redelivered",
            seen.values.len(),
            seen.again,
            seen.unsaid
        );
        assert_eq!(seen.unsaid, 0, "consumer group {name}: duplicates not marked as redelivered");
        assert_eq!(seen.again, again, "consumer group {name}: duplicates after a clean stop");
    }

    members.into_iter().for_each(Running::interrupt);
    dev.interrupt();
}
