//! `topic backup`, `topic restore`, `cluster export` and `cluster apply` against a real node.

use crate::support::{self, Cluster};
use std::fs;

#[test]
fn cli_restores_a_deleted_topic_and_its_definition_and_rejects_a_truncated_backup() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let path = |name: &str| cluster.dir.path().join(name);
    let lines: String = (0..20_000).map(|n| format!("{n:0100}\n")).collect();
    fs::write(path("lines"), &lines).unwrap();
    cluster.run(&["topic", "create", "orders", "--queue", "billing", "--set", "retention.ms=1d"]);
    cluster.run(&["produce", "orders", "--file", "lines"]);
    cluster.run(&["consume", "orders", "-g", "audit", "--from", "earliest", "--count", "19999"]);

    let exported = cluster.run(&["cluster", "export"]);
    let saved = cluster.run(&["topic", "backup", "orders", "saved", "-o", "json"]);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&saved).unwrap()["topics"][0]["records"], 20_000);
    cluster.run(&["topic", "delete", "orders"]);

    assert!(cluster.run(&["topic", "restore", "saved", "--dry-run"]).starts_with("saved is intact"));
    cluster.run(&["topic", "restore", "saved"]);
    assert!(cluster.run(&["consume", "orders", "--from", "earliest"]) == lines);
    assert_eq!(cluster.run(&["consume", "orders", "-g", "audit"]), format!("{:0100}\n", 19_999));
    assert_eq!(cluster.run(&["cluster", "export"]), exported);

    cluster.run(&["topic", "delete", "orders"]);
    let batches = fs::File::options().write(true).open(path("saved/topic0-partition0.batches")).unwrap();
    batches.set_len(1_000).unwrap();
    let rejected = cluster.try_run(&["topic", "restore", "saved"]);
    let message = String::from_utf8(rejected.stderr).unwrap();
    assert!(!rejected.status.success() && message.contains("topic0-partition0.batches has 1000 bytes"), "{message}");

    fs::write(path("topics.toml"), &exported).unwrap();
    assert!(cluster.run(&["cluster", "apply", "topics.toml", "--dry-run"]).contains("create"));
    assert!(cluster.run(&["cluster", "apply", "topics.toml"]).contains("create"));
    assert_eq!(cluster.run(&["cluster", "apply", "topics.toml"]), "");
    assert_eq!(cluster.run(&["cluster", "export"]), exported);
}

#[test]
fn cli_finishes_its_work_and_keeps_its_exit_code_if_stdout_is_closed() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    fs::write(cluster.dir.path().join("topics.toml"), "[topics.orders]").unwrap();

    for (line, code) in [
        ("cluster apply topics.toml", 0),
        ("topic describe orders", 0),
        ("cluster safe-to-stop 1", 1),
        ("config check node-1.toml missing.toml", 1),
    ] {
        let (_, closed) = std::io::pipe().unwrap();
        let output = cluster.command(&line.split(' ').collect::<Vec<_>>()).stdout(closed).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    }
}
