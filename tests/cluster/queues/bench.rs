//! `bench queues` and `bench work --backlog`, at sizes that show only that they run.

use super::{run, run_expecting_code, run_json_lines};
use crate::support::{self, Cluster};

#[test]
fn queue_benchmarks_report_their_comparisons_and_delete_their_topics() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_three_nodes("");

    let options = "--records 200 --rounds 1 --mode keyed";
    let rows = run_json_lines(&cluster, &format!("bench queues fail old-record {options}"));
    assert!(rows.iter().all(|row| row["ratio"].as_f64().is_some_and(|ratio| ratio > 0.0)), "{rows:?}");
    let judged: Vec<_> = rows.iter().filter(|row| row["is_met"].is_boolean()).map(|row| &row["case"]).collect();
    assert_eq!(judged, ["fail", "old-record"]);

    let (_, stderr) = run_expecting_code(&cluster, "bench queues partitions", 1);
    assert!(stderr.contains("requires a `highwater dev` cluster"), "{stderr}");

    // The first run drains its backlog, and the second gets a new one.
    let rows = run_json_lines(&cluster, "bench work --backlog 20 --unsettled 20,10");
    assert_eq!(rows.iter().map(|row| &row["backlog"]).collect::<Vec<_>>(), [20, 20]);

    support::wait_until("no topic is left", || (run(&cluster, "-o json topic list").trim() == "[]").then_some(()));
}
