//! `serve -o json` logs nothing but JSON.

use crate::support::{self, Cluster};
use rustix::process::Signal;
use serde_json::Value;

fn parse_lines(log: &str) -> Vec<Value> {
    log.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))).collect()
}

#[test]
fn node_with_json_output_logs_one_object_per_line_including_its_fatal_error() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_one_node("");
    cluster.stop(1, Signal::TERM);
    let text_bytes = cluster.read_log(1).len();

    cluster.start_with(cluster.command(&["-o", "json"]), 1);
    cluster.wait_until_ready();
    cluster.run(&["topic", "create", "orders"]);
    cluster.stop(1, Signal::TERM);

    let lines = parse_lines(&cluster.read_log(1)[text_bytes..]);
    let keys = ["timestamp", "level", "target", "message"];
    assert!(lines.iter().all(|line| keys.iter().all(|key| line[key].is_string())), "{lines:#?}");
    assert!(lines.iter().any(|line| line.to_string().contains("orders")), "{lines:#?}");

    let failed = cluster.try_run(&["serve", "-o", "json", "--config", "missing.toml"]);
    let lines = parse_lines(&String::from_utf8(failed.stderr).unwrap());
    assert_eq!((failed.status.code(), lines[0]["level"].as_str()), (Some(1), Some("ERROR")));
    assert!(lines[0]["message"].as_str().unwrap().contains("missing.toml"), "{lines:#?}");
}
