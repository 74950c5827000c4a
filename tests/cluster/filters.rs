//! `consume --filter` against a real node.

use crate::support::{self, Cluster};
use std::fs;

#[test]
fn cli_consume_with_filter_prints_matching_records_and_ends_at_the_end_of_the_topic() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    let produce = |region: &str, compression: &str, lines: String| {
        fs::write(cluster.dir.path().join("lines"), lines).unwrap();
        let header = format!("x-region={region}");
        cluster.run(&["produce", "orders", "--file", "lines", "--header", &header, "--compression", compression]);
    };
    produce("us", "zstd", "other\n".repeat(60_000));
    produce("eu", "lz4", "a\nb\n".into());
    produce("us", "none", "other\n".repeat(5_000));

    let consume = |args: &[&str]| cluster.run(&[&["consume", "orders"], args].concat());
    let filter = r#""x-region" = 'eu'"#;
    assert_eq!(consume(&["--filter", filter]), "a\nb\n");
    assert_eq!(consume(&["--filter", filter, "-g", "billing", "--count", "1"]), "a\n");
    assert_eq!(consume(&["--filter", filter, "-g", "billing"]), "b\n");
    assert_eq!(consume(&["-g", "billing"]), "", "the group should have committed past the other records");

    let stderr = |filter: &str| {
        let output = cluster.try_run(&["consume", "orders", "--from", "latest", "--filter", filter]);
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    let (code, message) = stderr("region = eu");
    assert!(code == 0 && message.contains("write 'eu' in single quotes"), "{message}");
    let (code, message) = stderr(&"(".repeat(10_000));
    assert!(code == 2 && message.contains("position 65") && message.len() < 500, "{message}");
}
