//! Real nodes under `highwater-chaos run`, which forwards to `highwater chaos`: their node events are checked, and
//! faults are injected into a cluster that runs from config files just as into one of `highwater dev`.

#![allow(clippy::disallowed_methods, reason = "tests of real processes use threads and wall-clock waits")]

use crate::processes::{free_ports, wait_until};
use highwater::{
    cli::{create_certificates, find_cluster_file, is_ready},
    client::Client,
    tls::{self, Roots},
};
use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    io::{ErrorKind, Write as _},
    net::UdpSocket,
    path::Path,
    process::{Child, Command, Output, Stdio},
};

/// Lock that runs clusters one at a time: together they would be slow enough to fail.
static CLUSTER_LOCK: Mutex<()> = Mutex::new(());

fn run_exclusively() -> MutexGuard<'static, ()> {
    CLUSTER_LOCK.lock()
}

fn chaos_command(args: &[&str], dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_highwater-chaos"));
    command.args(args).current_dir(dir).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn stdout_and_stderr(output: &Output) -> (String, String) {
    (String::from_utf8_lossy(&output.stdout).into_owned(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Reports a skipped test. Writes to stderr directly, since the test harness captures the output of the print macros.
fn report_skipped(reason: &str) {
    let line = format!("not run: {}; {reason}\n", std::thread::current().name().unwrap_or("a test"));
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Returns the command that kills leaders for a few seconds.
fn kill_scenario_args(dir: &Path) -> String {
    let scenario = "about = \"kills\"\npause_s = 2\npartitions = 2\nproducers = 1\nrate = 200\n\
                    [[fault]]\ndo = \"kill\"\nwho = \"leader\"\ndown_s = 0\n";
    std::fs::write(dir.join("kills.toml"), scenario).unwrap();
    format!("run kills.toml --minutes 0.1 --dir nodes --port {}", free_ports())
}

// ---- progress

/// Counts of acknowledged records that a progress line showed.
fn progress_counts(text: &str) -> BTreeSet<u64> {
    let before = text.match_indices(" acknowledged · ").filter_map(|(at, _)| text[..at].split_whitespace().next_back());
    before.filter_map(|count| count.parse().ok()).collect()
}

#[test]
fn chaos_tool_shows_progress_when_attached_to_a_terminal() {
    let _guard = run_exclusively();
    let dir = tempfile::tempdir().unwrap();
    let command_line = format!("'{}' {}", env!("CARGO_BIN_EXE_highwater-chaos"), kill_scenario_args(dir.path()));
    let mut script = Command::new("script");
    script.args(["-qec", &command_line, "/dev/null"]).current_dir(dir.path()).stdin(Stdio::null());
    let output = match script.env("TERM", "xterm").output() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return report_skipped("`script` of util-linux is not installed, so there is no terminal");
        }
        output => output.unwrap(),
    };

    let (stdout, stderr) = stdout_and_stderr(&output);
    assert!(output.status.success() && stdout.contains(" · lost 0 · "), "{stdout}{stderr}");
    assert!(progress_counts(&stdout).len() > 3, "{stdout}");
}

// ---- recovery

#[test]
fn chaos_tool_reports_writes_during_each_fault_and_the_recovery_from_it() {
    let _guard = run_exclusively();
    let dir = tempfile::tempdir().unwrap();
    let scenario = r#"
        measure_recovery = true
        pause_s = 0.1
        partitions = 2
        producers = 1
        rate = 20
        fault = [
            { do = "slow_sync", who = "all", sync_ms = 50, for_s = 1, and_kill = "any" },
            { do = "block_port", who = "all", port = "peer", for_s = 1 },
        ]"#;
    std::fs::write(dir.path().join("slow.toml"), scenario).unwrap();
    let args = format!("run slow.toml --minutes 0 --json --dir nodes --port {}", free_ports());
    let output = chaos_command(&args.split(' ').collect::<Vec<_>>(), dir.path()).output().unwrap();
    let (stdout, stderr) = stdout_and_stderr(&output);
    assert!(output.status.success(), "{stdout}{stderr}");

    let report: Value = serde_json::from_str(&stdout).unwrap();
    let [slow, blocked] = &report["recoveries"].as_array().unwrap()[..] else { panic!("{report}") };
    assert!(slow["writes_continued"] == true && slow["killed"] == json!([1]), "{slow}");
    assert!(blocked["writes_continued"] == false && blocked["without_majority"] == json!([0, 1]), "{blocked}");
    for recovery in [slow, blocked] {
        assert!(recovery["writable_after_ms"].is_u64() && recovery["healthy_after_ms"].is_u64(), "{recovery}");
    }
}

// ---- signals

#[test]
fn chaos_tool_stops_all_its_nodes_on_sigint_or_sigterm() {
    let _guard = run_exclusively();
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let dir = tempfile::tempdir().unwrap();
        let command_line = kill_scenario_args(dir.path());
        let port: u16 = command_line.rsplit_once(' ').unwrap().1.parse().unwrap();
        // The client port of each node.
        let serving = || [0, 10, 20].map(|node| UdpSocket::bind(("127.0.0.1", port + node)).is_err());

        let run = chaos_command(&command_line.split(' ').collect::<Vec<_>>(), dir.path()).spawn().unwrap();
        // Probing a port binds it briefly, so wait until the nodes have bound theirs.
        wait_until("all nodes have bound their ports", || {
            let table = std::fs::read_to_string("/proc/net/udp").unwrap();
            let is_bound = |node: u16| table.contains(&format!(":{:04X} 00000000:0000 ", port + node));
            [0, 10, 20].into_iter().all(is_bound).then_some(())
        });
        wait_until("all nodes serve", || (serving() == [true; 3]).then_some(()));

        kill_process(Pid::from_raw(i32::try_from(run.id()).unwrap()).unwrap(), signal).unwrap();
        let output = run.wait_with_output().unwrap();
        let (stdout, stderr) = stdout_and_stderr(&output);
        assert_eq!(output.status.code(), Some(code), "{stdout}{stderr}");
        assert!(stderr.contains("interrupted by a signal"), "{stderr}");
        wait_until("no node serves", || (serving() == [false; 3]).then_some(()));
    }
}

// ---- node events

/// Starts a run that kills leaders and records node events.
fn spawn_with_node_events(dir: &Path) -> Child {
    let args = format!("{} --node-events --json --history history.jsonl", kill_scenario_args(dir));
    chaos_command(&args.split(' ').collect::<Vec<_>>(), dir).spawn().unwrap()
}

#[test]
fn chaos_tool_records_topic_creation_and_deletion_in_its_operation_history() {
    let _guard = run_exclusively();
    let dir = tempfile::tempdir().unwrap();
    let output = spawn_with_node_events(dir.path()).wait_with_output().unwrap();
    let (stdout, stderr) = stdout_and_stderr(&output);
    assert!(output.status.success(), "{stdout}{stderr}");

    let report: Value = serde_json::from_str(&stdout).unwrap();
    assert!(report["facts"].as_u64().unwrap() > report["acked"].as_u64().unwrap(), "{report}");
    assert!(report["faults"]["kill of a leader"].as_u64().unwrap() >= 1, "{report}");
    assert_eq!(progress_counts(&stderr), BTreeSet::new(), "progress is shown only on a terminal");

    // Administrative requests are in the history too, before and after all other client operations.
    let history = std::fs::read_to_string(dir.path().join("history.jsonl")).unwrap();
    let events: Vec<Value> = history.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let kinds = ["admin", "admin_ok", "admin_fail", "admin_info", "topics", "send", "final"];
    let kind = |event: &Value| kinds.into_iter().find(|kind| event["e"] == *kind);
    let mut sequence: Vec<_> =
        events.iter().filter_map(|event| Some((kind(event)?, event["operation"]["do"].as_str()))).collect();
    sequence.dedup();

    let start = [(0, ("admin", Some("create"))), (1, ("admin_ok", Some("create"))), (2, ("send", None))];
    assert!(start.into_iter().all(|(at, event)| sequence[at] == event), "{:?}", &sequence[..3]);
    let end =
        [("final", None), ("topics", None), ("admin", Some("delete")), ("admin_ok", Some("delete")), ("topics", None)];
    assert!(sequence.ends_with(&end), "{:?}", &sequence[sequence.len() - 5..]);
}

#[test]
fn chaos_tool_fails_when_two_replicas_report_different_digests_for_one_entry() {
    let _guard = run_exclusively();
    let dir = tempfile::tempdir().unwrap();
    let child = spawn_with_node_events(dir.path());
    let event_file =
        |incarnation: u32, node: u32| dir.path().join(format!("nodes/facts/life-{incarnation}-of-node-{node}.jsonl"));

    // Node 2 repeats node 1's report of an entry with another digest, so their replicas seem to differ.
    let mut event = wait_until("an entry is applied", || {
        let text = std::fs::read_to_string(event_file(0, 1)).ok()?;
        text.lines().find_map(|line| serde_json::from_str(line).ok().filter(|event: &Value| event["fact"] == "applied"))
    });
    event["digest"] = (event["digest"].as_u64().unwrap() ^ 1).into();
    let mut other =
        wait_until("node 2 has an event file", || std::fs::File::options().append(true).open(event_file(1, 2)).ok());
    other.write_all(format!("{event}\n").as_bytes()).unwrap();

    let output = child.wait_with_output().unwrap();
    let (stdout, stderr) = stdout_and_stderr(&output);
    assert!(!output.status.success(), "{stdout}{stderr}");
    let report: Value = serde_json::from_str(&stdout).unwrap();
    let kinds: Vec<_> = report["evidence"].as_array().unwrap().iter().map(|anomaly| &anomaly["kind"]).collect();
    assert!(!kinds.is_empty() && kinds.iter().all(|kind| *kind == "entries differ"), "{report}");
}

// ---- a cluster from config files

/// Nodes that are restarted whenever they exit, as by a service supervisor. Dropping this kills them and the chaos run.
struct SupervisedNodes<'d> {
    dir: &'d Path,
    nodes: Vec<Child>,
    chaos_run: Option<Child>,
}

impl<'d> SupervisedNodes<'d> {
    fn start(dir: &'d Path) -> Self {
        Self { dir, nodes: (1..=3).map(|id| Self::serve(dir, id)).collect(), chaos_run: None }
    }

    fn serve(dir: &Path, id: usize) -> Child {
        let config = format!("config/node-{id}.toml");
        let log = dir.join(format!("node-{id}.log"));
        let log = std::fs::File::options().create(true).append(true).open(log).unwrap();
        chaos_command(&["serve", "--config", &config], dir).stdout(Stdio::null()).stderr(log).spawn().unwrap()
    }

    /// Returns the nodes' logs.
    fn logs(&self) -> String {
        (1..=3).map(|id| std::fs::read_to_string(self.dir.join(format!("node-{id}.log"))).unwrap()).collect()
    }

    /// Restarts the nodes that have exited, and returns their number.
    fn restart_exited(&mut self) -> usize {
        let mut exited = 0;
        for (node, id) in self.nodes.iter_mut().zip(1..) {
            if node.try_wait().unwrap().is_some() {
                *node = Self::serve(self.dir, id);
                exited += 1;
            }
        }
        exited
    }
}

impl Drop for SupervisedNodes<'_> {
    fn drop(&mut self) {
        for node in self.chaos_run.iter_mut().chain(&mut self.nodes) {
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

/// Copies the shipped `config/node-1.toml` to `node-3.toml` with free ports; returns the nodes' HTTP addresses.
fn write_shipped_configs(dir: &Path) -> Vec<String> {
    let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../config");
    let first = free_ports();
    create_certificates(&dir.join("highwater-certs"), "highwater", 3, |_| None).unwrap();
    std::fs::create_dir(dir.join("config")).unwrap();
    for id in 1..=3 {
        let name = format!("node-{id}.toml");
        let text = std::fs::read_to_string(shipped.join(&name)).unwrap();
        let replace_port =
            |text: String, port: u16| text.replace(&format!(":{port}\""), &format!(":{}\"", first + port - 7420));
        let text = text.replace(&format!(":{}\"", 9091 + id), &format!(":{}\"", first + 10 * id - 6));
        std::fs::write(dir.join("config").join(name), (7420..7450).fold(text, replace_port)).unwrap();
    }
    (0..3).map(|node| format!("127.0.0.1:{}", first + 10 * node + 3)).collect()
}

#[test]
fn chaos_tool_kills_leaders_of_existing_cluster_and_deletes_its_test_topic_afterwards() {
    let _guard = run_exclusively();
    let dir = tempfile::tempdir().unwrap();
    let http = write_shipped_configs(dir.path());
    let mut nodes = SupervisedNodes::start(dir.path());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for address in &http {
        wait_until("a node is ready", || runtime.block_on(is_ready(address)).then_some(()));
    }

    let load = ["--partitions", "2", "--producers", "1", "--rate", "200"];
    let kill_args = ["run", "--cluster", "config/node-2.toml", "--kill", "leader", "--every", "2s", "--for", "8s"];
    nodes.chaos_run = Some(chaos_command(&[&kill_args[..], &load].concat(), dir.path()).spawn().unwrap());
    let mut exited = 0;
    wait_until("the run ends", || {
        exited += nodes.restart_exited();
        nodes.chaos_run.as_mut().unwrap().try_wait().unwrap()
    });

    let output = nodes.chaos_run.take().unwrap().wait_with_output().unwrap();
    let (stdout, stderr) = stdout_and_stderr(&output);
    assert!(output.status.success() && exited >= 1, "{exited} nodes exited\n{stdout}{stderr}{}", nodes.logs());
    let line = stdout.lines().last().unwrap();
    let (acked, rest) = line.strip_prefix("acked ").unwrap().split_once(" · ").unwrap();
    assert!(acked.parse::<u64>().unwrap() > 500, "{line}");
    let expected = format!("read {acked} · lost 0 · duplicated 0 · reordered 0 · other 0 · failovers ");
    assert!(rest.starts_with(&expected) && rest.contains(" · write gap p50 "), "{line}");
    assert!(stdout.contains(&format!("kill of a leader {exited}\n")), "{stdout}");
    assert_eq!(runtime.block_on(count_topics_and_groups(dir.path())), (0, 0), "leftover topics and consumer groups");

    // An interrupted run cleans up too. Its interval is so long that it neither kills nor finishes before the signal.
    let kill_args = ["run", "--cluster", "config/node-2.toml", "--kill", "leader", "--every", "200s", "--for", "400s"];
    let mut chaos_run = chaos_command(&[&kill_args[..], &load].concat(), dir.path()).spawn().unwrap();
    wait_until("the run has created its topic and consumer group", || {
        (runtime.block_on(count_topics_and_groups(dir.path())) == (1, 1)).then_some(())
    });
    kill_process(Pid::from_raw(i32::try_from(chaos_run.id()).unwrap()).unwrap(), Signal::INT).unwrap();
    assert_eq!(wait_until("the run ends", || chaos_run.try_wait().unwrap()).code(), Some(130));
    let (_, stderr) = stdout_and_stderr(&chaos_run.wait_with_output().unwrap());
    assert_eq!(
        runtime.block_on(count_topics_and_groups(dir.path())),
        (0, 0),
        "leftover topics and consumer groups: {stderr}"
    );
}

/// Returns the numbers of topics and consumer groups in the cluster.
async fn count_topics_and_groups(dir: &Path) -> (usize, usize) {
    // The config's certificate paths are relative to the nodes' working directory.
    let before = std::env::current_dir().unwrap();
    std::env::set_current_dir(dir).unwrap();
    let cluster = find_cluster_file(Some("config/node-2.toml".as_ref())).unwrap();
    let roots = Roots::read(&cluster.ca).unwrap();
    std::env::set_current_dir(before).unwrap();

    let client = Client::connect(cluster.addresses(), tls::client_config(&roots, None).unwrap()).await.unwrap();
    let topics = client.admin().topics().await.unwrap();
    let groups = client.admin().groups().await.unwrap();
    client.close();
    (topics.len(), groups.groups.len())
}
