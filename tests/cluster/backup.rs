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
fn topic_restored_under_another_name_has_its_dead_letters_schedule_and_half_messages_in_every_command() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    let fail_all = |topic: &str, queue: &str| {
        run(&format!("work {topic} -g {queue} --drain -- false"));
        let list = format!("dlq list {topic} -g {queue}");
        support::wait_until("both letters have arrived", || (run(&list).lines().count() == 3).then_some(()));
    };
    fs::write(cluster.dir.path().join("lines"), "a\nb\n").unwrap();
    run("topic create jobs --queue w --attempts 1 --set queue.idle=dead=jobs.idle.dead");
    run("produce jobs --file lines");
    run("produce jobs --file lines --delay 1h");
    fail_all("jobs", "w");
    run("topic alter jobs.w.dead --set queue.audit=attempts=1");
    fail_all("jobs.w.dead", "audit");
    run("topic create jobs.rmq-half --set queue.schedule=mode=schedule,due=commit,dead=jobs");
    run("produce jobs.rmq-half --file lines");

    run("topic backup jobs first");
    run("topic restore first --as copy");
    run("topic backup copy second");
    run("topic restore second --as a-longer-name");
    for line in [
        "dlq list jobs -g w",
        "dlq show jobs -g w -o json",
        "dlq list jobs.w.dead -g audit",
        "schedule list jobs",
        "consume jobs.rmq-half --from earliest",
    ] {
        let words = |text: String| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        for name in ["copy", "a-longer-name"] {
            assert_eq!(words(run(&line.replace("jobs", name))), words(run(line).replace("jobs", name)), "{line}");
        }
    }
    assert!(run("why copy/0:1").contains("see `highwater dlq list copy -g w`"));
    assert!(run("topic describe copy").contains("dead=copy.idle.dead"));
    assert!(run("topic describe copy.rmq-half").contains("dead=copy "));

    run("dlq replay copy -g w 1");
    assert_eq!(run("consume copy --from earliest"), "a\nb\nb\n");
    assert_eq!(run("consume jobs --from earliest"), "a\nb\n");

    // A dead-letter topic with a backup of its own can be given to another topic.
    run("topic create other --queue w");
    run("topic backup jobs.w.dead letters");
    run("topic restore letters --as other.w.dead");
    assert_eq!(run("dlq show other"), "a\nb\n");

    fs::write(cluster.dir.path().join("topics.toml"), run("cluster export")).unwrap();
    run("topic delete copy");
    assert!(run("cluster apply topics.toml").contains("copy.rmq-half"));

    run("topic restore first --as other.later");
    assert_eq!(run("schedule list other"), "");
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
