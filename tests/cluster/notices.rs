//! Notices on stderr where a result would otherwise look like plain success, and commands whose stderr is closed.

use crate::support::{self, BINARY, Cluster, Program};
use rustix::process::Signal;
use std::{fs, process::Command};

/// Runs a command; returns its stdout and stderr.
fn run(cluster: &Cluster, words: &[&str]) -> (String, String) {
    let output = cluster.try_run(words);
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn produce(cluster: &Cluster, topic: &str, lines: &str) {
    fs::write(cluster.dir.path().join("lines"), lines).unwrap();
    cluster.run(&["produce", topic, "--file", "lines"]);
}

#[test]
fn readers_are_told_of_records_that_retention_took_from_them() {
    let _turn = support::turn();
    let cluster = Cluster::one("\n[retention]\ncheck_ms = 1000\n");
    cluster.run(&["topic", "create", "orders"]);
    produce(&cluster, "orders", "a\n");
    assert_eq!(cluster.run(&["consume", "orders", "-g", "billing"]), "a\n");

    let [out, error] = ["out", "error"].map(|name| cluster.dir.path().join(name));
    let mut command = cluster.command(&["consume", "orders", "--follow"]);
    command.stdout(fs::File::create(&out).unwrap()).stderr(fs::File::create(&error).unwrap());
    let follower = Program(command.spawn().unwrap());
    let printed = |last| support::wait(last, || fs::read_to_string(&out).unwrap().ends_with(last).then_some(()));
    printed("a\n");

    follower.signal(Signal::STOP);
    // A fetch that is parked may still get the first of the two batches.
    produce(&cluster, "orders", "b\n");
    produce(&cluster, "orders", "c\nd\n");
    cluster.run(&["topic", "alter", "orders", "--set", "retention.ms=1"]);
    support::wait("retention has deleted all records", || {
        let topic = cluster.run(&["-o", "json", "topic", "describe", "orders"]);
        (serde_json::from_str::<serde_json::Value>(&topic).unwrap()["partitions"][0]["log_start"] == 4).then_some(())
    });

    cluster.run(&["topic", "alter", "orders", "--unset", "retention.ms"]);
    produce(&cluster, "orders", "e\n");
    follower.signal(Signal::CONT);
    printed("e\n");
    let said = fs::read_to_string(&error).unwrap();
    assert!(said.contains("to 3) went unread"), "{said}");

    let (read, said) = run(&cluster, &["consume", "orders", "-g", "billing"]);
    assert_eq!(read, "e\n");
    assert!(said.contains("3 records were removed") && said.contains("(lag 1)"), "{said}");
    assert_eq!(said.matches("removed").count(), 1, "{said}");
}

#[test]
fn words_that_do_not_do_what_they_seem_to_are_explained() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    for topic in ["a", "b"] {
        let (_, said) = run(&cluster, &["topic", "create", topic, "--set", "retention.ms=604800"]);
        assert!(said.contains("retention.ms is 10"), "{said}");
        produce(&cluster, topic, "1\n2\n");
    }

    assert_eq!(cluster.run(&["consume", "a", "-g", "g"]), "1\n2\n");
    assert_eq!(cluster.run(&["consume", "b", "-g", "g", "--from", "latest"]), "");
    let (read, said) = run(&cluster, &["consume", "a", "-g", "g", "--from", "earliest"]);
    assert!(read.is_empty() && said.contains("highwater group reset g --topic a --to earliest"), "{said}");
    let (_, said) = run(&cluster, &["topic", "delete", "nope"]);
    assert!(said.contains("there is no topic nope") && !said.contains("create"), "{said}");
}

#[test]
fn commands_end_well_without_stderr_and_leave_no_connections() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    let commands = ["topic create t", "produce t --file node-1.toml", "consume t", "consume t -g g", "topic list"];
    for words in commands {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = cluster.command(&words.split(' ').collect::<Vec<_>>()).stderr(writer).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{words}");
    }

    let (_, page) = support::wait("metrics", || support::http(cluster.node(1).http, "/metrics"));
    let open = page.lines().find_map(|line| line.strip_prefix("highwater_connections ")?.parse::<usize>().ok());
    // The node may not have noticed the last disconnects yet.
    assert!(open.unwrap() < commands.len() - 1, "{open:?}");
}

#[test]
fn a_bench_says_what_it_measures_before_it_has_figures() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    let error = cluster.dir.path().join("error");
    let mut command = cluster.command(&["bench", "produce", "--inflight", "1,2", "--seconds", "600", "--warm", "0"]);
    let _bench = Program(command.stderr(fs::File::create(&error).unwrap()).spawn().unwrap());
    let hint = "load 1 of 2: 1 record in flight, for 600 s";
    support::wait(hint, || fs::read_to_string(&error).unwrap().contains(hint).then_some(()));
}

#[test]
fn the_template_is_a_config_without_problems() {
    let folder = tempfile::tempdir().unwrap();
    let config = |words: &[&str]| Command::new(BINARY).arg("config").args(words).current_dir(&folder).output().unwrap();
    let template = String::from_utf8(config(&["template"]).stdout).unwrap();
    assert!(template.contains("[node]"), "{template}");
    fs::write(folder.path().join("node.toml"), template).unwrap();
    assert!(config(&["check", "node.toml"]).status.success());
}
