//! Definitions of queues from the command line: their options, their number, and the changes that are rejected.

use super::{assert_prints, run, run_json, run_json_lines, write_file};
use crate::support::{self, Cluster};

/// Runs a command whose last argument contains spaces; returns its exit code and stderr.
fn run_with_last(cluster: &Cluster, args: &str, last: &str) -> (Option<i32>, String) {
    let output = cluster.try_run(&args.split(' ').chain([last]).collect::<Vec<_>>());
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn cli_sets_and_changes_the_time_limit_priorities_and_filter_of_a_queue() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let queue = || run_json(&cluster, "topic describe jobs")["settings"][0][1].as_str().unwrap().to_owned();

    let create = "topic create jobs --queue w --timeout 300s --priorities --filter";
    let (code, stderr) = run_with_last(&cluster, create, "region = ");
    assert!(code == Some(2) && stderr.contains("invalid filter at position"), "{stderr}");
    assert_eq!(run_with_last(&cluster, create, "region IN ('a, b')").0, Some(0));
    assert!(queue().ends_with(" timeout=5m priorities=on filter=region IN ('a, b')"), "{}", queue());

    write_file(&cluster, "lines", "one\n");
    let (code, stderr) = run_with_last(&cluster, "produce jobs --file lines --priority", "9");
    assert!(code == Some(0) && !stderr.contains("no effect"), "{stderr}");
    let records = run_json_lines(&cluster, "consume jobs --from earliest --count 1");
    assert!(records[0]["headers"].to_string().contains("priority"), "{records:?}");
    assert_prints(&cluster, "produce jobs --file lines --priority 10", 2, "--priority");

    run(&cluster, "topic alter jobs --set queue.w=priorities=,timeout=1h");
    assert!(queue().ends_with(" timeout=1h filter=region IN ('a, b')"), "{}", queue());
    assert_prints(&cluster, "produce jobs --file lines --priority 9", 0, "no queue of jobs has priorities on");

    let (code, stderr) = run_with_last(&cluster, "topic alter jobs --set", "queue.w=filter=a = 1 attempts=3");
    assert!(code == Some(1) && stderr.contains("queue w: invalid filter at position 7"), "{stderr}");
    run(&cluster, "topic alter jobs --set queue.w=filter=");
    assert!(queue().ends_with(" timeout=1h"), "{}", queue());

    assert_prints(&cluster, "topic alter jobs --set queue.w=dead=jobs", 1, "cycle: jobs (queue w) -> jobs");
    assert_prints(&cluster, "topic alter jobs --set queue.w=mode=keyed --partitions 9", 1, "stop the producers");
}

#[test]
fn cli_lists_a_topic_with_a_thousand_queues() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let queues: Vec<_> = (0..1_000).map(|n| format!("--queue q{n}")).collect();
    run(&cluster, &format!("topic create jobs --partitions 1 {}", queues.join(" ")));

    assert_prints(&cluster, "topic list", 0, "(1,000 queues)");
    assert_eq!(run(&cluster, "topic describe jobs").matches("queue.q").count(), 1_000);
    assert_eq!(run_json(&cluster, "group list").as_array().unwrap().len(), 1_000);
}
