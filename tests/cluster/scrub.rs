//! The commands that scrub, that report damage, and that change the catch-up throttle.

use crate::support::{self, Cluster};
use serde_json::Value;
use std::{fs, os::unix::fs::FileExt as _, path::Path};

const MARKER: &str = "record 000100";

/// Runs a command, and returns its exit code, and its output with that on stderr.
fn run(cluster: &Cluster, command: &str) -> (Option<i32>, String) {
    let output = cluster.try_run(&command.split(' ').collect::<Vec<_>>());
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn json(cluster: &Cluster, command: &str) -> Value {
    let args: Vec<_> = ["-o", "json"].into_iter().chain(command.split(' ')).collect();
    serde_json::from_slice(&cluster.try_run(&args).stdout).unwrap()
}

/// Overwrites a byte of the marked record, if a segment below `path` has it.
fn damage(path: &Path) -> Option<()> {
    if path.is_dir() {
        return fs::read_dir(path).ok()?.find_map(|entry| damage(&entry.ok()?.path()));
    }
    let content = fs::read(path).ok().filter(|_| path.extension().is_some_and(|it| it == "seg"))?;
    let position = content.windows(MARKER.len()).position(|window| window == MARKER.as_bytes())?;
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(b"R", position as u64).unwrap();
    file.sync_all().ok()
}

#[test]
fn scrub_status_and_topic_description_name_lost_offsets_and_advise_a_repair() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("\n[log]\nwal_file_bytes = 4194304\nshared_files = false\n");
    cluster.run(&["topic", "create", "orders"]);
    let lines: String = (0..2_000).map(|n| format!("record {n:06} {}\n", "x".repeat(10_000))).collect();
    fs::write(cluster.dir.path().join("lines"), lines).unwrap();
    cluster.run(&["produce", "orders", "--file", "lines"]);

    let (code, text) = run(&cluster, "cluster scrub --rate unlimited");
    assert!(code == Some(0) && text.contains("intact"), "{text}");
    let (code, text) = run(&cluster, "cluster scrub --node 9");
    assert!(code == Some(1) && text.contains("no node 9"), "{text}");

    support::wait_until("the record is in a segment", || damage(&cluster.data_dir(1)));
    for (command, expected) in [("cluster scrub", 1), ("cluster status", 1), ("topic describe orders", 0)] {
        let (code, text) = run(&cluster, command);
        assert_eq!(code, Some(expected), "{command}: {text}");
        assert!(text.contains("orders/0") && text.contains("lost") && text.contains("highwater repair"), "{text}");

        let range = &json(&cluster, command)["damage"][0];
        let [first, last] = ["first_offset", "last_offset"].map(|key| range[key].as_u64().unwrap());
        assert!((first..=last).contains(&100) && range["lost"] == true && range["node"] == 1, "{range}");
    }

    assert_eq!(json(&cluster, "cluster scrub --no-wait --rate 1kB")["nodes"][0]["state"], "running");
    support::wait_until("the status shows the scrub", || {
        run(&cluster, "cluster status").1.contains("node 1: scrubbing: ").then_some(())
    });
}

#[test]
fn catch_up_throttle_can_be_shown_changed_and_reset() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let default = Some(128 << 20);
    assert_eq!(json(&cluster, "cluster throttle")["throttle"].as_u64(), default);

    for (rate, expected) in [("50MB", Some(50_000_000)), ("unlimited", None), ("default", default)] {
        cluster.run(&["cluster", "throttle", rate]);
        assert_eq!(json(&cluster, "cluster throttle")["throttle"].as_u64(), expected);
    }
    assert_eq!(run(&cluster, "cluster throttle 50").0, Some(2));
}
