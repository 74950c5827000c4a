//! Work queues from the command line: `work`, `dlq`, `why`, `schedule`, and the queue output of `group` and `topic`.

use crate::support::{self, Cluster, Program};
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs};

/// Runs a command that must exit with `code`; returns its stdout and stderr.
fn ends(cluster: &Cluster, words: &str, code: i32) -> (String, String) {
    let output = cluster.try_run(&words.split(' ').collect::<Vec<_>>());
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(code), "{words}: {said}");
    (String::from_utf8(output.stdout).unwrap(), said)
}

fn run(cluster: &Cluster, words: &str) -> String {
    ends(cluster, words, 0).0
}

fn says(cluster: &Cluster, words: &str, code: i32, part: &str) {
    let (out, said) = ends(cluster, words, code);
    assert!(out.contains(part) || said.contains(part), "{words}: {out}{said}");
}

fn document(cluster: &Cluster, words: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("-o json {words}"))).unwrap()
}

fn records(cluster: &Cluster, words: &str) -> Vec<Value> {
    run(cluster, &format!("-o json {words}")).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn write(cluster: &Cluster, file: &str, text: &str) {
    fs::write(cluster.dir.path().join(file), text).unwrap();
}

fn read(cluster: &Cluster, file: &str) -> String {
    fs::read_to_string(cluster.dir.path().join(file)).unwrap_or_default()
}

/// Produces lines of `KEY:VALUE`.
fn produce(cluster: &Cluster, words: &str, lines: &str) {
    write(cluster, "lines", lines);
    run(cluster, &format!("produce {words} --file lines --key-separator :"));
}

/// Starts a worker of the queue `workers`; `name` is the script's `$0` and the file of the worker's stderr.
fn worker(cluster: &Cluster, topic: &str, name: &str, script: &str) -> Program {
    let mut command = cluster.command(&["work", topic, "-g", "workers", "--drain", "--", "sh", "-c", script, name]);
    command.stderr(fs::File::create(cluster.dir.path().join(name)).unwrap());
    Program(command.spawn().unwrap())
}

fn drain(cluster: &Cluster, topic: &str, script: &str) {
    let status = worker(cluster, topic, "said", script).ended("the queue is drained");
    assert!(status.success(), "{}", read(cluster, "said"));
}

/// Jobs from 30 on wait for the file `gate` to be removed, so that the kill happens in the middle of the work.
const JOB: &str = r#"
read n
echo "$n" >> ran
while [ "$n" -ge 30 ] && [ -e gate ]; do touch "$0.waits"; sleep 0.05; done
if [ "$0" = crashing ] && [ $((n % 10)) = 0 ] && [ "$HIGHWATER_ATTEMPT" = 1 ]; then kill -9 $$; fi
if [ "$n" = 13 ] || [ "$n" = 59 ]; then echo poison >&2; exit 1; fi
echo "$n" >> ran
echo "$n" >> finished
"#;

#[test]
fn two_workers_do_each_keys_jobs_in_order_while_a_node_is_killed() {
    let _turn = support::turn();
    let mut cluster = Cluster::three("");
    run(&cluster, "topic create jobs --partitions 3 --queue workers --mode keyed --backoff 10ms --lease 10s");
    let lines: Vec<_> = (0..60).map(|n| format!("k{}:{n}\n", n % 7)).collect();
    produce(&cluster, "jobs", &lines.concat());
    write(&cluster, "gate", "");

    let workers = ["sound", "crashing"].map(|name| (name, worker(&cluster, "jobs", name, JOB)));
    for (name, _) in &workers {
        support::wait("each worker has a job", || {
            cluster.dir.path().join(format!("{name}.waits")).exists().then_some(())
        });
    }

    let leader = support::wait("a job's partition has a leader", || {
        let queue = document(&cluster, "group describe workers");
        let busy = queue.as_array()?.iter().position(|partition| partition["leased"] != 0)?;
        document(&cluster, "topic describe jobs")["partitions"][busy]["leader"].as_u64()
    });
    let leader = u32::try_from(leader).unwrap();
    cluster.kill(leader);
    fs::remove_file(cluster.dir.path().join("gate")).unwrap();
    cluster.start(leader);

    for (name, mut worker) in workers {
        assert!(worker.ended("the queue is drained").success(), "{}", read(&cluster, name));
    }
    cluster.ready();

    let numbers = |text: String| text.lines().map(|n| n.parse::<u32>().unwrap()).collect::<Vec<_>>();
    let healthy: BTreeSet<u32> = (0..60).filter(|n| ![13, 59].contains(n)).collect();
    assert_eq!(BTreeSet::from_iter(numbers(read(&cluster, "finished"))), healthy);

    // A job may be repeated, but neither starts nor finishes once its key's next one has started.
    let ran = numbers(read(&cluster, "ran"));
    for key in 0..7 {
        assert!(ran.iter().filter(|n| **n % 7 == key).is_sorted(), "k{key}: {ran:?}");
    }

    let mut dead = numbers(run(&cluster, "dlq show jobs"));
    dead.sort_unstable();
    assert_eq!(dead, [13, 59]);
    // All attempts of the last job come after the kill.
    let letter = records(&cluster, "dlq list jobs").into_iter().find(|letter| letter["key"] == "k3").unwrap();
    assert_eq!(letter["attempts"], 5);
    says(&cluster, &format!("why {}", letter["from"].as_str().unwrap()), 0, "exit code 1: poison");
}

#[test]
fn dead_records_are_listed_shown_replayed_and_purged_by_their_queue() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    for topic in ["a", "b"] {
        run(&cluster, &format!("topic create {topic} --set queue.workers=dead=bad,mode=exclusive"));
        assert_eq!(run(&cluster, &format!("-o json dlq list {topic}")), "");
        produce(&cluster, topic, "x:one\ny:two\nz:three\n");
        drain(&cluster, topic, "echo no $(cat) >&2; exit 65");
    }

    assert_eq!(run(&cluster, "dlq show a"), "one\ntwo\nthree\n");
    assert_eq!(run(&cluster, "dlq show a --with-key y"), "two\n");
    assert_eq!(records(&cluster, "dlq replay a --reason three --dry-run")[0]["from"], "a/0:2");
    assert_eq!(records(&cluster, "dlq purge a --dry-run").len(), 3);
    says(&cluster, "why a/0:0", 0, "exit code 65: no one; see `highwater dlq list a");

    says(&cluster, "dlq replay a 0", 0, "every group that reads a");
    says(&cluster, "dlq replay a 0", 1, "not on the list: 0");
    says(&cluster, "why a/0:0", 0, "replayed or purged");
    says(&cluster, "group delete dlq", 1, "does not exist");
    says(&cluster, "group reset workers --topic b --to latest", 1, "topic alter b --unset");
    assert_eq!(document(&cluster, "why a/0:3")[0]["state"], "waiting");
    drain(&cluster, "a", "echo $HIGHWATER_KEY $(cat) >> again");
    assert_eq!(read(&cluster, "again"), "x one\n");
    let life = &document(&cluster, "why a/0:3")[0];
    assert_eq!((&life["state"], &life["attempts"]), (&json!("settled"), &Value::Null));

    assert_eq!(document(&cluster, "dlq replay a 1 --to b")["replayed"], 1);
    assert_eq!(run(&cluster, "consume b"), "one\ntwo\nthree\ntwo\n");
    assert_eq!(document(&cluster, "dlq purge a")["purged"], 1);
    says(&cluster, "dlq list a", 0, "has no dead records\n");
    assert_eq!(records(&cluster, "dlq list b").len(), 3);
    let queue = json!({ "group": "workers", "kind": "queue", "members": null, "generation": null });
    assert_eq!(document(&cluster, "group list"), json!([queue]));

    says(&cluster, "topic delete b", 0, "stay in topic bad");
    run(&cluster, "topic create b --set queue.workers=dead=bad");
    produce(&cluster, "b", "x:new\n");
    drain(&cluster, "b", "true");
    assert_eq!(document(&cluster, "why b/0:0")[0]["state"], "settled");
}

#[test]
fn scheduled_records_wait_are_cancelled_or_come_to_their_keys_partition() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    run(&cluster, "topic create t");
    assert_eq!(document(&cluster, "schedule list t"), json!([]));
    assert!(!run(&cluster, "topic list").contains("t.later"));
    produce(&cluster, "t --delay 1h", "a:late\n");
    assert_eq!(run(&cluster, "consume t"), "");
    assert_eq!(document(&cluster, "group list"), json!([]));

    says(&cluster, "schedule cancel t 0:0 0:1", 1, "no id 0:1");
    says(&cluster, "schedule cancel t 9:0", 1, "no id 9:0");
    assert_eq!(document(&cluster, "schedule list t")[0]["id"], "0:0");
    assert_eq!(run(&cluster, "schedule cancel t 0:0"), "cancelled: 0:0\n");
    says(&cluster, "schedule cancel t 0:0", 1, "too late");
    assert_eq!(document(&cluster, "schedule list t"), json!([]));

    says(&cluster, "produce t --delay 1h --file lines", 0, "`highwater schedule cancel t 0:1`");
    let sent = document(&cluster, "produce t --delay 1h --file lines");
    assert_eq!((&sent["topic"], &sent["scheduled"]), (&json!("t"), &json!([{ "line": 1, "id": "0:2" }])));
    says(&cluster, "produce t --delay 1h --file lines --partition 7", 1, "topic t has partitions 0 to 0");
    says(&cluster, "produce t --delay 99999h --file lines", 1, "scheduled records of t wait in topic t.later");

    run(&cluster, "topic alter t --partitions 3");
    produce(&cluster, "t", "a:now\n");
    produce(&cluster, "t --delay 1s", "a:soon\n");
    let both = support::wait("the scheduled record is delivered", || {
        let all = records(&cluster, "consume t");
        (all.len() >= 2).then_some(all)
    });
    assert!(both.iter().all(|record| record["partition"] == 1), "{both:?}");
    assert_eq!(both[1]["value"], "soon");

    run(&cluster, "topic create u");
    run(&cluster, "topic create u.later");
    says(&cluster, "produce u --delay 1s --file lines", 1, "is not the schedule of u");
}

#[test]
fn a_job_has_its_headers_and_comes_neither_before_its_time_nor_after_its_end() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    run(&cluster, "topic create jobs --queue workers");

    produce(&cluster, "jobs --ttl 1ms", "a:stale\n");
    produce(&cluster, "jobs --ttl 1h -H content-type=text", "a:fresh\n");
    let now_ms = records(&cluster, "consume jobs")[0]["timestamp"].as_u64().unwrap();
    produce(&cluster, &format!("jobs --at @{}", now_ms + 86_400_000), "a:later\n");

    drain(&cluster, "jobs", "echo $HIGHWATER_HEADER_CONTENT_TYPE $(cat) >> ran");
    assert_eq!(read(&cluster, "ran"), "text fresh\n");
    assert_eq!(document(&cluster, "group describe workers")[0]["expired"], 1);
    assert_eq!(document(&cluster, "schedule list jobs")[0]["id"], "0:0");
    says(&cluster, "group delete schedule", 1, "does not exist");
}

#[test]
fn a_queue_is_altered_and_started_anew_as_a_setting_of_its_topic() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    run(&cluster, "topic create jobs --queue workers --mode keyed");
    says(&cluster, "topic alter jobs --set queue.workers=attempts=7", 0, "mode=keyed attempts=7");
    produce(&cluster, "jobs", "a:1\n");
    drain(&cluster, "jobs", "cat >> ran");

    for words in ["group delete workers", "group reset workers --to earliest"] {
        says(&cluster, words, 1, "topic alter jobs --unset queue.workers");
    }
    run(&cluster, "topic alter jobs --unset queue.workers");
    says(&cluster, "group delete workers", 1, "does not exist");

    run(&cluster, "topic alter jobs --set queue.workers=start=earliest");
    drain(&cluster, "jobs", "cat >> ran");
    assert_eq!(read(&cluster, "ran"), "11");
}

#[test]
fn why_names_a_group_that_has_committed_in_other_partitions_only() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    run(&cluster, "topic create t --partitions 2");
    produce(&cluster, "t --partition 0", "a:1\n");
    produce(&cluster, "t --partition 1", "a:2\n");
    run(&cluster, "consume t -g readers --count 1");
    for record in ["t/0:0", "t/1:0"] {
        assert_eq!(document(&cluster, &format!("why {record}"))[0]["group"], "readers", "{record}");
    }
}

#[test]
fn a_queue_and_a_consumer_group_of_one_name_are_told_apart() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    run(&cluster, "topic create jobs");
    produce(&cluster, "jobs", "a:1\n");
    run(&cluster, "consume jobs -g workers");
    assert_eq!(ends(&cluster, "topic alter jobs --set queue.others=", 0).1, "");
    says(&cluster, "topic alter jobs --set queue.workers=", 0, "its consumers cannot join any more");

    let described = run(&cluster, "group describe workers");
    assert!(described.contains("AT WORK") && described.contains("COMMITTED"), "{described}");
    assert!(document(&cluster, "group describe workers").is_array());
    says(&cluster, "-o json group describe workers", 0, "also a consumer group");

    says(&cluster, "group reset workers --to latest", 0, "start=latest");
    for words in ["group reset workers --to earliest", "group delete workers"] {
        says(&cluster, words, 0, "topic alter jobs --unset queue.workers");
    }
    assert!(!run(&cluster, "group describe workers").contains("COMMITTED"));
}

#[test]
fn a_worker_copes_with_huge_keys_endless_lines_and_commands_that_ignore_signals() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    run(&cluster, "topic create jobs --queue workers");
    produce(&cluster, "jobs", &format!("{}:huge\na:loud\n", "k".repeat(140_000)));
    drain(&cluster, "jobs", "printf %0100000d 0 >&2; exit 65");
    assert_eq!(run(&cluster, "dlq show jobs --reason environment"), "huge\n");
    assert_eq!(run(&cluster, "dlq show jobs --reason 000"), "loud\n");
    assert!(run(&cluster, "dlq list jobs").len() < 2_000);

    produce(&cluster, "jobs", "a:stubborn\n");
    write(&cluster, "job.sh", "#!/bin/sh\r\ntrue\r\n");
    fs::set_permissions(cluster.dir.path().join("job.sh"), std::os::unix::fs::PermissionsExt::from_mode(0o755))
        .unwrap();
    says(&cluster, "work jobs -g workers -- ./job.sh", 1, "end as on Windows");

    let mut worker =
        worker(&cluster, "jobs", "said", "trap '' TERM; echo $$ > pid; while [ -e pid ]; do sleep 1; done");
    let pid = support::wait("the job runs", || Pid::from_raw(read(&cluster, "pid").trim().parse().ok()?));
    assert_eq!(document(&cluster, "why jobs/0:2")[0]["state"], "at work");

    worker.signal(Signal::TERM);
    support::wait("the worker reports the signal", || {
        read(&cluster, "said").contains("waits for 1 command").then_some(())
    });
    worker.signal(Signal::TERM);
    assert!(worker.ended("the worker exits").success());
    support::wait("the job's process has exited", || rustix::process::test_kill_process(pid).err());
    assert!(!read(&cluster, "said").contains("another worker"));
}
