//! The output and the exit codes of the commands that change a cluster's shape.

use crate::support::{self, Cluster};
use rustix::process::Signal;
use serde_json::Value;
use std::{
    io::{BufRead as _, BufReader, Read as _},
    process::Stdio,
};

/// Runs a command, and returns its exit code and its stdout followed by its stderr.
fn run(cluster: &Cluster, command: &str) -> (i32, String) {
    let output = cluster.try_run(&command.split(' ').collect::<Vec<_>>());
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn assert_output(cluster: &Cluster, command: &str, code: i32, parts: &[&str]) {
    let (actual, output) = run(cluster, command);
    assert!(actual == code && parts.iter().all(|part| output.contains(part)), "{command}: exit {actual}\n{output}");
}

fn run_json(cluster: &Cluster, command: &str) -> Value {
    let args: Vec<_> = ["-o", "json"].into_iter().chain(command.split(' ')).collect();
    serde_json::from_str(&cluster.run(&args)).unwrap()
}

#[test]
fn commands_show_their_plan_and_progress_and_leave_moves_running_when_interrupted() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_three_nodes("");
    cluster.run(&["topic", "create", "orders", "--replication-factor", "1"]);
    let records = cluster.config_path(1).with_file_name("records.txt");
    std::fs::write(&records, format!("{}\n", "x".repeat(100_000)).repeat(100)).unwrap();
    cluster.run(&["produce", "orders", "--file", records.to_str().unwrap()]);

    support::wait_until("the status is healthy, and names the remedy for a single replica", || {
        let (code, output) = run(&cluster, "cluster status");
        (code == 0 && output.contains("run `highwater topic alter orders --replication-factor 3`")).then_some(())
    });
    let alter = "topic alter orders --replication-factor 3";
    assert_output(&cluster, &format!("{alter} --dry-run"), 0, &["1 move, 20.", "orders/0", "nothing was changed"]);
    assert_output(&cluster, "topic alter orders --partitions 2 --dry-run", 1, &["apply only to --replication-factor"]);
    assert_output(&cluster, "topic move orders --to 1,2", 1, &["has replication factor 1"]);

    let mut command = cluster.command(&format!("{alter} --throttle 10kB").split(' ').collect::<Vec<_>>());
    let mut child = support::ChildGuard(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
    let mut stderr = BufReader::new(child.0.stderr.take().unwrap());
    assert!(stderr.by_ref().lines().any(|line| line.unwrap().starts_with("0 of 1 move done")));
    child.signal(Signal::INT);
    assert_eq!(child.wait_for_exit("the command is interrupted").code(), Some(130));
    assert!(stderr.lines().any(|line| line.unwrap().contains("highwater cluster moves --cancel")));

    assert_output(&cluster, "topic describe orders", 0, &["MOVING", "10.0 kB/s"]);
    assert_eq!(run_json(&cluster, "cluster moves")[0]["throttle"], 10_000);
    assert_output(&cluster, "cluster moves --cancel --topic orders", 0, &["1 move cancelled"]);
    assert_eq!(run_json(&cluster, alter)["state"], "done");

    assert_output(&cluster, "cluster remove 3", 1, &["topic orders needs 3 nodes"]);
    assert_output(&cluster, "cluster drain 3", 0, &["node 3 is drained"]);
    assert_output(&cluster, "cluster drain 3 --undo", 0, &["node 3 is active"]);
}
