//! `highwater work` as a process supervisor: signals, descendants, output and time limits.

use super::{assert_prints, drain_queue, produce, read_file, run, run_json, run_json_lines, start_worker, write_file};
use crate::support::{self, BINARY, ChildGuard, Cluster};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::{fs, process::Stdio};

/// Starts a child, a child without environment in another process group, and an orphan in another session, and writes
/// all pids to `$0.pids`.
const FAMILY_SCRIPT: &str = r#"
sleep 600 & child=$!
env -i timeout 600 sleep 600 & grouped=$!
daemon=$(setsid sleep 600 >/dev/null 2>&1 & echo $!)
echo $$ $child $grouped $daemon > "$0.pids"
wait
"#;

fn wait_for_pids(cluster: &Cluster, worker: &str) -> Vec<Pid> {
    support::wait_until("the job has started its processes", || {
        let text = read_file(cluster, &format!("{worker}.pids"));
        text.strip_suffix('\n')?.split(' ').map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
    })
}

fn is_running(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_pid())).is_ok_and(|stat| !stat.contains(") Z "))
}

fn wait_for_message(cluster: &Cluster, worker: &str, message: &str) {
    support::wait_until(message, || read_file(cluster, worker).contains(message).then_some(()));
}

/// Asserts that the queue of `topic` has all its records, and has counted no failure.
fn assert_not_charged(cluster: &Cluster, topic: &str, records: u64) {
    let queues = run_json(cluster, "group describe workers");
    let queue = queues.as_array().unwrap().iter().find(|queue| queue["topic"] == topic).unwrap();
    let counts = ["unsettled", "attempts", "dying", "dead"].map(|field| queue[field].as_u64().unwrap());
    assert_eq!(counts, [records, 0, 0, 0], "{queue}");
}

#[test]
fn jobs_and_their_descendants_end_with_their_worker_and_never_read_a_truncated_value() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    for (topic, signal) in [("hangup", Signal::HUP), ("quit", Signal::QUIT), ("kill", Signal::KILL)] {
        run(&cluster, &format!("topic create {topic} --queue workers --attempts 1"));
        produce(&cluster, topic, &format!("a:{}\n", "x".repeat(500_000)));
        let mut command = std::process::Command::new("env");
        command.args(["--default-signal=HUP", BINARY, "--cluster", "node-1.toml", "work", topic, "-g", "workers"]);
        command.args(["--", "sh", "-c", FAMILY_SCRIPT, topic]).current_dir(cluster.dir.path());
        let mut worker = ChildGuard(command.spawn().unwrap());
        let pids = wait_for_pids(&cluster, topic);
        let input = fs::File::open(format!("/proc/{}/fd/0", pids[0].as_raw_pid())).unwrap();

        worker.signal(signal);
        assert!(!worker.wait_for_exit("the worker exits").success());
        support::wait_until("all processes have ended", || (!pids.iter().copied().any(is_running)).then_some(()));
        assert_eq!(input.metadata().unwrap().len(), 500_000);
        if signal != Signal::KILL {
            assert_not_charged(&cluster, topic, 1);
        }
    }

    run(&cluster, "topic create leftovers --queue workers");
    produce(&cluster, "leftovers", "a:1\n");
    drain_queue(&cluster, "leftovers", "env -i sleep 600 & echo $! > left.pids");
    assert!(!is_running(wait_for_pids(&cluster, "left")[0]));
}

#[test]
fn failures_of_the_workers_surroundings_are_not_charged_to_records() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    run(&cluster, "topic create jobs --queue workers --attempts 1");
    produce(&cluster, "jobs", "a:1\nb:2\n");
    let worker = |script| cluster.command(&["work", "jobs", "-g", "workers", "--drain", "--", "sh", "-c", script]);
    let closed_pipe = || Stdio::from(std::io::pipe().unwrap().1);
    let full_disk = || Stdio::from(fs::File::options().write(true).open("/dev/full").unwrap());

    for (stdout, script) in [(closed_pipe(), "echo result"), (closed_pipe(), "yes"), (full_disk(), "echo result")] {
        let output = worker(script).stdout(stdout).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && stderr.contains("cannot write to stdout"), "{stderr}");
        assert_not_charged(&cluster, "jobs", 2);
    }

    assert_prints(&cluster, "work jobs -g workers -- ./missing", 1, "failed to run ./missing: No such file");
    assert_not_charged(&cluster, "jobs", 2);

    // A service manager signals the worker and its jobs in any order.
    for (name, trap) in [("job-first", ""), ("worker-first", "trap 'exit 1' TERM;")] {
        let mut worker = start_worker(&cluster, "jobs", name, &format!("{trap} sleep 600 & echo $$ > $0.pids; wait"));
        let job = wait_for_pids(&cluster, name)[0];
        if name == "job-first" {
            kill_process_group(job, Signal::TERM).unwrap();
            worker.signal(Signal::TERM);
        } else {
            worker.signal(Signal::TERM);
            wait_for_message(&cluster, name, "waiting for 1 command");
            kill_process_group(job, Signal::TERM).unwrap();
        }
        assert!(worker.wait_for_exit("the worker exits").success());
        assert_not_charged(&cluster, "jobs", 2);
    }

    let script = "echo noise >&2 && echo $(cat) $HIGHWATER_REDELIVERED $HIGHWATER_FAILURES >> ran";
    assert!(worker(script).stderr(closed_pipe()).status().unwrap().success());
    assert!(read_file(&cluster, "ran").lines().any(|line| line == "1 1 0"), "{}", read_file(&cluster, "ran"));
    assert_eq!(run_json(&cluster, "group describe workers")[0]["accepted"], 2);
}

#[test]
fn worker_reports_a_stopped_job_declines_suspension_and_reaps_orphans() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    run(&cluster, "topic create jobs --queue workers");
    produce(&cluster, "jobs", "a:1\n");
    let script = "echo $$ $(sleep 600 >/dev/null & echo $!) > $0.pids; kill -STOP $$";
    let mut worker = start_worker(&cluster, "jobs", "worker", script);
    let [job, orphan] = wait_for_pids(&cluster, "worker")[..] else { panic!("expected two pids") };
    assert_eq!(rustix::process::getsid(Some(job)), Ok(job), "a new session has no controlling terminal");
    wait_for_message(&cluster, "worker", "jobs/0:0: command stopped by signal");

    worker.signal(Signal::TSTP);
    wait_for_message(&cluster, "worker", "not suspended");

    let status = fs::read_to_string(format!("/proc/{}/status", orphan.as_raw_pid())).unwrap();
    assert!(status.contains(&format!("PPid:\t{}\n", worker.0.id())), "{status}");
    kill_process(orphan, Signal::KILL).unwrap();
    support::wait_until("the orphan is reaped", || rustix::process::test_kill_process(orphan).err());

    kill_process(job, Signal::CONT).unwrap();
    assert!(worker.wait_for_exit("the queue is drained").success());
}

#[test]
fn job_that_exceeds_the_workers_or_the_queues_time_limit_is_terminated_and_fails() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    write_file(&cluster, "job.sh", "trap '' TERM; setsid sleep 600 & echo $! >> pids; sleep 600");
    for (topic, queue_limit, worker_limit) in [("a", "1h", "500ms"), ("b", "500ms", "1h")] {
        run(&cluster, &format!("topic create {topic} --queue workers --attempts 1 --timeout {queue_limit}"));
        produce(&cluster, topic, "a:1\n");
        let work = format!("work {topic} -g workers --drain --timeout {worker_limit} -- sh job.sh");
        assert_prints(&cluster, &work, 0, "attempt 1 of 1: timed out after 500 ms; dead-lettered");
        assert_eq!(run_json_lines(&cluster, &format!("dlq list {topic}"))[0]["reason"], "timed out after 500 ms");
    }

    let pids = read_file(&cluster, "pids");
    assert!(!pids.lines().map(|pid| Pid::from_raw(pid.parse().unwrap()).unwrap()).any(is_running));
    assert_prints(&cluster, "work a -g workers --timeout 0s -- true", 2, "at least 1ms");
}

#[test]
fn worker_with_a_filter_drains_only_matching_records_and_passes_only_their_own_key_and_headers() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    run(&cluster, "topic create jobs --queue workers");
    produce(&cluster, "jobs -H tier=1", "a:left\n");
    produce(&cluster, "jobs -H tier=2 -H x-a=first -H x_a=last", "a\0b:taken\n");

    let script = "echo $(cat) [$HIGHWATER_HEADER_OUTER$HIGHWATER_KEY] $HIGHWATER_BASE64_KEY $HIGHWATER_HEADER_X_A";
    let mut worker = cluster.command(&["work", "jobs", "-g", "workers", "--drain", "--filter", "tier = '2'"]);
    worker.args(["--lease", "5s", "--keep-leases", "--", "sh", "-fc", script]);
    worker.envs(["HIGHWATER_ATTEMPT", "HIGHWATER_KEY", "HIGHWATER_HEADER_OUTER"].map(|name| (name, "1")));
    let output = worker.output().unwrap();

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "taken [] YQBi last\n", "{stderr}");
    assert!(stderr.contains("NUL byte") && stderr.contains("share HIGHWATER_HEADER_X_A"), "{stderr}");
    assert_not_charged(&cluster, "jobs", 1);
    assert_prints(&cluster, "work jobs -g workers --filter tier= -- true", 2, "invalid filter at position 6");
}
