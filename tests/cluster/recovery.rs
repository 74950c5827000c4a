//! `highwater repair` against real nodes.

use crate::support::{self, Cluster};
use serde_json::Value;
use std::fs;

#[test]
fn cli_repair_continues_from_the_last_of_three_nodes_and_fences_the_others() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_three_nodes("\n[log]\nwal_file_bytes = 8388608\n");
    let run = |cluster: &Cluster, args: &str| cluster.run(&args.split(' ').collect::<Vec<_>>());
    fs::write(cluster.dir.path().join("lines"), "one\ntwo\n").unwrap();
    run(&cluster, "topic create orders --partitions 1");
    run(&cluster, "produce orders --file lines");
    assert!(run(&cluster, "repair").contains("nothing to repair"));

    // With node 3 down, a write is acknowledged only when node 1 has the whole log.
    cluster.kill(3);
    run(&cluster, "produce orders --file lines");
    cluster.kill_all();
    cluster.start(1);

    let plan = support::wait_until("node 1 has a plan", || {
        let output = cluster.try_run(&["repair", "-o", "json"]);
        assert!(!output.status.success(), "a cluster without a majority needs attention");
        serde_json::from_slice::<Value>(&output.stdout).ok()
    });
    let partition = plan["raft_groups"].as_array().unwrap().last().unwrap();
    assert_eq!(partition["name"], "orders/0");
    assert_eq!(partition["survivors"][0]["end_offset"], 4);
    assert_eq!(plan["lost_nodes"], serde_json::json!([2, 3]));

    let repaired = run(&cluster, &format!("repair --confirm {}", plan["plan"].as_str().unwrap()));
    assert!(repaired.contains("records from offset 4"), "{repaired}");
    assert!(repaired.contains("revoked access may be valid again"), "{repaired}");
    run(&cluster, "produce orders --file lines");

    cluster.start(2);
    assert!(!cluster.wait_for_exit(2).success());
    assert!(cluster.read_log(2).contains("declared this data directory lost"), "{}", cluster.read_log(2));

    fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    cluster.start(2);
    cluster.wait_until_ready();
    assert_eq!(run(&cluster, "consume orders --from earliest"), "one\ntwo\n".repeat(3));
}
