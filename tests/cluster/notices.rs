//! Notices on stderr where a result would otherwise look like plain success, and commands whose stderr is closed.

use crate::support::{self, BINARY, ChildGuard, Cluster};
use rustix::process::Signal;
use std::{fs, process::Command};

/// Runs a command; returns its stdout and stderr.
fn run(cluster: &Cluster, args: &[&str]) -> (String, String) {
    let output = cluster.try_run(args);
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn produce(cluster: &Cluster, topic: &str, lines: &str) {
    fs::write(cluster.dir.path().join("lines"), lines).unwrap();
    cluster.run(&["produce", topic, "--file", "lines"]);
}

#[test]
fn cli_consume_warns_when_retention_deleted_records_before_they_were_consumed() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("\n[retention]\ncheck_ms = 1000\n");
    cluster.run(&["topic", "create", "orders"]);
    produce(&cluster, "orders", "a\n");
    assert_eq!(cluster.run(&["consume", "orders", "-g", "billing"]), "a\n");

    let [out, error] = ["out", "error"].map(|name| cluster.dir.path().join(name));
    let mut command = cluster.command(&["consume", "orders", "--follow"]);
    command.stdout(fs::File::create(&out).unwrap()).stderr(fs::File::create(&error).unwrap());
    let follower = ChildGuard(command.spawn().unwrap());
    let wait_for_output =
        |last| support::wait_until(last, || fs::read_to_string(&out).unwrap().ends_with(last).then_some(()));
    wait_for_output("a\n");

    follower.signal(Signal::STOP);
    // A fetch that is parked may still get the first of the two batches.
    produce(&cluster, "orders", "b\n");
    produce(&cluster, "orders", "c\nd\n");
    cluster.run(&["topic", "alter", "orders", "--set", "retention.ms=1"]);
    support::wait_until("retention has deleted all records", || {
        let topic = cluster.run(&["-o", "json", "topic", "describe", "orders"]);
        (serde_json::from_str::<serde_json::Value>(&topic).unwrap()["partitions"][0]["log_start"] == 4).then_some(())
    });

    cluster.run(&["topic", "alter", "orders", "--unset", "retention.ms"]);
    produce(&cluster, "orders", "e\n");
    follower.signal(Signal::CONT);
    wait_for_output("e\n");
    let stderr = fs::read_to_string(&error).unwrap();
    assert!(stderr.contains("to 3): deleted before being consumed"), "{stderr}");

    let (stdout, stderr) = run(&cluster, &["consume", "orders", "-g", "billing"]);
    assert_eq!(stdout, "e\n");
    assert!(stderr.contains("3 records were removed") && stderr.contains("(lag 1)"), "{stderr}");
    assert_eq!(stderr.matches("removed").count(), 1, "{stderr}");
    assert!(!stderr.contains("deleted before being consumed"), "the loss is reported only once: {stderr}");
}

#[test]
fn cli_warns_about_arguments_that_probably_do_not_do_what_the_user_intended() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    for topic in ["a", "b"] {
        let (_, stderr) = run(&cluster, &["topic", "create", topic, "--set", "retention.ms=604800"]);
        assert!(stderr.contains("retention.ms is 10"), "{stderr}");
        produce(&cluster, topic, "1\n2\n");
    }

    assert_eq!(cluster.run(&["consume", "a", "-g", "g"]), "1\n2\n");
    assert_eq!(cluster.run(&["consume", "b", "-g", "g", "--from", "latest"]), "");
    let (stdout, stderr) = run(&cluster, &["consume", "a", "-g", "g", "--from", "earliest"]);
    assert!(stdout.is_empty() && stderr.contains("highwater group reset g --topic a --to earliest"), "{stderr}");
    let (_, stderr) = run(&cluster, &["topic", "delete", "nope"]);
    assert!(stderr.contains("topic nope does not exist") && !stderr.contains("create"), "{stderr}");
}

#[test]
fn cli_commands_succeed_and_disconnect_cleanly_when_stderr_is_closed() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let commands = ["topic create t", "produce t --file node-1.toml", "consume t", "consume t -g g", "topic list"];
    for args in commands {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = cluster.command(&args.split(' ').collect::<Vec<_>>()).stderr(writer).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{args}");
    }

    let (_, page) = support::wait_until("metrics", || support::http_get(cluster.node(1).http, "/metrics"));
    let open = page.lines().find_map(|line| line.strip_prefix("highwater_connections ")?.parse::<usize>().ok());
    // The node may not have noticed the last disconnects yet.
    assert!(open.unwrap() < commands.len() - 1, "{open:?}");
}

#[test]
fn cli_bench_prints_the_parameters_of_a_measurement_before_starting_it() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let error = cluster.dir.path().join("error");
    let mut command = cluster.command(&["bench", "produce", "--inflight", "1,2", "--seconds", "600", "--warm", "0"]);
    let _bench = ChildGuard(command.stderr(fs::File::create(&error).unwrap()).spawn().unwrap());
    let hint = "run 1 of 2: 1 record in flight for 600 s";
    support::wait_until(hint, || fs::read_to_string(&error).unwrap().contains(hint).then_some(()));
}

#[test]
fn config_template_printed_by_the_cli_is_a_valid_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let config = |args: &[&str]| Command::new(BINARY).arg("config").args(args).current_dir(&dir).output().unwrap();
    let template = String::from_utf8(config(&["template"]).stdout).unwrap();
    assert!(template.contains("[node]"), "{template}");
    fs::write(dir.path().join("node.toml"), template).unwrap();
    assert!(config(&["check", "node.toml"]).status.success());
}
