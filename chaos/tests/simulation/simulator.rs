//! End-to-end tests of the simulator: equal seeds give equal histories in any process, and coverage is counted
//! correctly.

use highwater_chaos::sim::{self, Options, Script, Step};
use std::{collections::BTreeMap, process::Command, rc::Rc};

/// Runs a seed in a separate process and returns the hash of its history.
fn history_hash(seed: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_highwater-chaos"))
        .args(["sim", "--uneven", "--seed", seed, "--nodes", "3", "--seconds", "4"])
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let line = text.lines().find(|line| line.starts_with("seed ")).unwrap_or_else(|| panic!("{text}"));
    line.split_whitespace().skip_while(|word| *word != "hash").nth(1).unwrap().to_owned()
}

#[test]
fn simulation_with_same_seed_produces_same_history_in_two_processes() {
    // `tests/run full` compares longer runs with an optimised build, also over QUIC and with five nodes.
    let [first, again, other] = ["8", "8", "9"].map(history_hash);
    assert_eq!(first, again);
    assert_ne!(first, other, "different seeds give different histories");
}

/// Runs a script and returns the counts of the states it reached.
fn run_script(steps: &[&str]) -> sim::Coverage {
    let steps = steps.iter().map(|step| serde_json::from_str::<Step>(step).unwrap()).collect();
    let options = Options { nodes: 3, seconds: 3, script: Some(Rc::new(steps)), ..Options::new(1) };
    let outcome = sim::run(&options).unwrap();
    assert!(outcome.passed(), "{:?} {:?} {:?}", outcome.stuck, outcome.failures, outcome.verdict);
    outcome.coverage
}

#[test]
fn simulator_counts_only_injected_faults_that_had_an_effect() {
    let down = r#"{"pause_ms": 0, "do": "down", "node": 1, "loses": "power"}"#;
    let ineffective = [
        down,
        r#"{"pause_ms": 0, "do": "down", "node": 1, "loses": "process"}"#,
        r#"{"pause_ms": 0, "do": "jump", "node": 1, "by_ms": 50}"#,
        r#"{"pause_ms": 0, "do": "stall", "node": 1, "ms": 50}"#,
        r#"{"pause_ms": 0, "do": "pause", "node": 1, "ms": 10}"#,
        r#"{"pause_ms": 0, "do": "full", "node": 1, "ms": 10}"#,
        r#"{"pause_ms": 0, "do": "alone", "node": 1, "clients": true, "ms": 10}"#,
        r#"{"pause_ms": 0, "do": "one_way", "from": 1, "to": 2, "ms": 10}"#,
        r#"{"pause_ms": 0, "do": "break", "from": 2, "to": 1}"#,
        r#"{"pause_ms": 0, "do": "bridge", "node": 2, "ms": 10}"#,
        r#"{"pause_ms": 0, "do": "deaf", "process": 999, "ms": 10}"#,
        r#"{"pause_ms": 0, "do": "slow", "jitter_ms": 0, "break_one_in": 0, "ms": 10}"#,
        r#"{"pause_ms": 0, "do": "link_quality", "from": 0, "to": 0, "jitter_ms": 0, "lost": 300, "twice": 0, "late": 0, "ms": 10}"#,
        r#"{"pause_ms": 0, "do": "together", "faults": [{"do": "stall", "node": 2, "ms": 10}, {"do": "stall", "node": 1, "ms": 10}]}"#,
        r#"{"pause_ms": 0, "do": "crash", "node": 1, "down_ms": 10}"#,
        down,
        r#"{"pause_ms": 0, "do": "kill", "node": 1, "down_ms": 10}"#,
        down,
        r#"{"pause_ms": 0, "do": "flip", "node": 1, "within": "no such file", "draw": 0, "down_ms": 10}"#,
        down,
        r#"{"pause_ms": 0, "do": "wipe", "node": 1, "down_ms": 10}"#,
    ];
    // Each `down` with a power loss hit a running node 1; of the two concurrent stalls, one hit a running node.
    let counted = BTreeMap::from([("down".into(), 4), ("stall".into(), 1)]);
    assert_eq!(run_script(&ineffective).effective_faults, counted);

    let effective = [
        r#"{"pause_ms": 0, "do": "jump", "node": 1, "by_ms": 50}"#,
        r#"{"pause_ms": 0, "do": "alone", "node": 1, "clients": true, "ms": 10}"#,
        r#"{"pause_ms": 0, "do": "full", "node": 1, "ms": 400}"#,
        r#"{"pause_ms": 0, "do": "crash", "node": 3, "down_ms": 10}"#,
        r#"{"pause_ms": 500, "do": "sync_error", "node": 2}"#,
        // Gives the sync time to fail: pending disk errors are cleared when the fault phase ends.
        r#"{"pause_ms": 1000, "do": "jump", "node": 3, "by_ms": 0}"#,
    ];
    let counted = ["jump", "alone", "full", "crash", "sync_error"].map(|kind| (kind.to_owned(), 1));
    assert_eq!(run_script(&effective).effective_faults, BTreeMap::from(counted));
}

#[test]
fn faults_spare_the_last_intact_copy_of_an_entry_and_the_other_replicas_are_repaired_from_it() {
    // Nodes 1 and 2 lose the same segment. Node 3 may then lose neither that segment nor its disk.
    let text = r#"{"about": "last copy", "nodes": 3, "partitions": 1, "seconds": 2,
        "storm": {"topics": false, "members": 1, "wal_file_bytes": 131072, "segment_bytes": 4194304}, "faults": [
        {"pause_ms": 3000, "do": "damage", "node": 1, "file": "open_segment", "how": "lost_file", "draw": 1},
        {"pause_ms": 0, "do": "damage", "node": 2, "file": "open_segment", "how": "lost_file", "near": true, "draw": 1},
        {"pause_ms": 0, "do": "damage", "node": 3, "file": "open_segment", "how": "lost_file", "near": true, "draw": 1},
        {"pause_ms": 0, "do": "wipe", "node": 3, "down_ms": 10},
        {"pause_ms": 0, "do": "blackout", "down_ms": 10}]}"#;
    let outcome = sim::run(&serde_json::from_str::<Script>(text).unwrap().options()).unwrap();

    assert!(outcome.passed(), "{:?} {:?} {:?}", outcome.stuck, outcome.failures, outcome.verdict);
    assert_eq!(["damage", "wipe"].map(|fault| outcome.coverage.count(fault)), [2, 0]);
    assert!(outcome.coverage.count("damaged segment replaced") >= 2);
}

#[test]
fn cluster_grows_from_one_node_and_moves_replicas_while_nodes_crash_at_the_steps_of_moves() {
    let text = r#"{"about": "membership changes", "seed": 1, "nodes": 1, "partitions": 1, "seconds": 5,
        "storm": {"deck": {"break": 1}, "topics": false, "members": 1, "membership":
            {"changes": {"add": 1, "move": 1, "remove": 1}, "pause_ms": [200, 800], "replicas_min": 1}},
        "reaches": ["node added", "move: finished", "down"]}"#;
    let script: Script = serde_json::from_str(text).unwrap();

    let mut lines = Vec::new();
    assert!(script.replay(|line| lines.push(line)).unwrap(), "{lines:#?}");
}

#[test]
fn node_that_restarts_quickly_is_not_suspected_by_failure_detector() {
    let count = |steps: &[&str]| run_script(steps).count("node back before it was suspected");
    let at_once = r#"{"pause_ms": 300, "do": "crash", "node": 1, "down_ms": 20}"#;
    assert_eq!(count(&[at_once]), 2, "both peers observed the restart");
    let late = r#"{"pause_ms": 300, "do": "crash", "node": 1, "down_ms": 1500}"#;
    assert_eq!(count(&[late]), 0);
}
