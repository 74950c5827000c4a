//! What `group describe` and `why` say about a queue's workers and records.

use super::{assert_prints, produce, run, run_json};
use crate::support::{self, ChildGuard, Cluster};
use serde_json::json;

#[test]
fn queue_inspection_names_workers_filters_and_blocked_keys_with_users_text_escaped() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    run(&cluster, "topic create jobs --queue workers --mode keyed --timeout 1h --filter tier='1'");
    produce(&cluster, "jobs -H tier=2", "b:skipped\n");
    produce(&cluster, "jobs -H tier=1", "a:running\na:blocked\n");
    let name = "web\n\x1b[2J";
    let mut worker = cluster.command(&["work", "jobs", "-g", "workers", "--name", name, "--", "sleep", "600"]);
    let _worker = ChildGuard(worker.spawn().unwrap());

    let queue = support::wait_until("the worker holds a record", || {
        Some(run_json(&cluster, "group describe workers")[0].clone())
            .filter(|it| it["leased"] == 1 && it["filtered"] == 1)
    });
    assert_eq!((&queue["workers"][0]["name"], &queue["workers"][0]["records"]), (&json!(name), &json!(1)));
    assert_eq!((&queue["ready"], &queue["timeout_ms"]), (&json!(1), &json!(3_600_000)));
    assert!(queue["oldest_age_ms"].is_u64(), "{queue}");

    assert_prints(&cluster, "group describe workers", 0, r"web\n\x1b[2J");
    assert_prints(&cluster, "why jobs/0:0", 0, "does not match the queue's filter (tier='1')");
    assert_prints(&cluster, "why jobs/0:1", 0, r"leased to web\n\x1b[2J for ");
    assert_eq!(run_json(&cluster, "why jobs/0:1")[0]["worker"]["name"], name);
    assert_prints(&cluster, "why jobs/0:2", 0, "blocked by jobs/0:1, which has the same key");
    assert_prints(&cluster, "group reset workers --to latest", 1, r"timeout=1h filter=tier='\''1'\'''");
}

#[test]
fn record_can_be_explained_while_another_partition_has_no_leader() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_three_nodes("");
    run(&cluster, "topic create jobs --partitions 3 --replication-factor 1 --queue workers");
    let leaders: Vec<u64> = support::wait_until("each partition has a leader", || {
        let topic = run_json(&cluster, "topic describe jobs");
        topic["partitions"].as_array()?.iter().map(|partition| partition["leader"].as_u64()).collect()
    });
    produce(&cluster, "jobs --partition 0", "a:1\n");

    let other = leaders.iter().find(|leader| **leader != leaders[0]).unwrap();
    cluster.kill(u32::try_from(*other).unwrap());
    assert_eq!(run_json(&cluster, "why jobs/0:0")[0]["state"], "waiting");
}
