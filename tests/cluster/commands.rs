//! The command line: rejected input, exit behaviour, and reports of partial progress.

use crate::{
    environment::isolate,
    support::{self, BINARY, ChildGuard, Cluster, topic},
};
use highwater::types::Position;
use rustix::process::Signal;
use std::{
    fs,
    io::{Read as _, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{ChildStdin, Command, Stdio},
    time::Duration,
};

/// A command whose output goes to files.
struct CliRun {
    program: ChildGuard,
    stdout_path: std::path::PathBuf,
    stderr_path: std::path::PathBuf,
}

impl CliRun {
    fn start_with_input(cluster: &Cluster, args: &[&str], input: &[u8]) -> Self {
        let (run, mut stdin) = Self::start(cluster, args);
        // A process that has exited reads no more.
        let _ = stdin.write_all(input);
        run
    }

    /// Starts the command; its stdin stays open until the returned pipe is dropped.
    fn start(cluster: &Cluster, args: &[&str]) -> (Self, ChildStdin) {
        let path = |name: &str| cluster.dir.path().join(name);
        let out = path("out");
        let error = path("error");
        let mut command = cluster.command(args);
        command.stdout(fs::File::create(&out).unwrap()).stderr(fs::File::create(&error).unwrap()).stdin(Stdio::piped());
        let mut program = ChildGuard(command.spawn().unwrap());
        let stdin = program.0.stdin.take().unwrap();
        (Self { program, stdout_path: out, stderr_path: error }, stdin)
    }

    /// Returns the output so far.
    fn stdout(&self) -> String {
        fs::read_to_string(&self.stdout_path).unwrap()
    }

    /// Waits for the command to exit; returns its exit code and stderr.
    fn wait_for_exit(&mut self, description: &str) -> (Option<i32>, String) {
        let status = self.program.wait_for_exit(description);
        let stderr = fs::read_to_string(&self.stderr_path).unwrap();
        eprintln!("{description}: {}", stderr.trim());
        (status.code(), stderr)
    }
}

#[test]
fn cli_consume_fails_immediately_when_the_topic_does_not_exist() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    for args in
        [&["-g", "billing", "--follow"][..], &["-g", "billing", "--count", "3"], &["-g", "billing"], &["--follow"]]
    {
        let args = [&["consume", "nowhere"], args].concat();
        let (code, stderr) = CliRun::start_with_input(&cluster, &args, b"").wait_for_exit("consume of a missing topic");
        assert_eq!(code, Some(1), "{args:?}: {stderr}");
        assert!(
            stderr.contains("topic nowhere does not exist") && stderr.contains("topic create nowhere"),
            "{args:?}: {stderr}"
        );
    }

    assert_eq!(cluster.run(&["-o", "json", "group", "list"]).trim(), "[]", "no consumer group was created");
}

#[test]
fn cli_produce_reports_the_number_of_an_oversized_line_and_sends_the_other_lines() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    cluster.run(&["topic", "create", "small", "--set", "max.batch.bytes=2048"]);

    // The first is rejected by the client, the second by the topic's limit.
    for (topic, long) in [("orders", 2 << 20), ("small", 4_000)] {
        let long = "x".repeat(long);
        // A lingering batch is still sent.
        let args = ["produce", topic, "--linger-ms", "60000"];
        let (code, stderr) = CliRun::start_with_input(&cluster, &args, format!("one\ntwo\n{long}\nfour\n").as_bytes())
            .wait_for_exit("produce of an oversized line");
        assert_eq!(code, Some(1), "{stderr}");
        assert!(stderr.contains("3 records acknowledged"), "{stderr}");
        let last = stderr.lines().last().unwrap();
        assert!(last.starts_with("error: 1 record failed; first error: line 3: "), "{stderr}");
        assert_eq!(cluster.run(&["consume", topic]), "one\ntwo\nfour\n");
    }

    let (code, stderr) = CliRun::start_with_input(&cluster, &["produce", "orders", "--partition", "7"], b"one\n")
        .wait_for_exit("produce to a missing partition");
    assert_eq!(code, Some(1), "{stderr}");
    assert!(
        stderr.contains("0 records acknowledged")
            && stderr.contains("partition 7 not found: topic orders has partitions 0 to 0"),
        "{stderr}"
    );
}

#[test]
fn cli_produce_recreates_the_same_records_from_the_json_output_of_cli_consume() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let produce = |args: &[&str], input: &[u8]| {
        let (code, stderr) = CliRun::start_with_input(&cluster, args, input).wait_for_exit("produce");
        assert_eq!(code, Some(0), "{args:?}: {stderr}");
        stderr
    };

    cluster.run(&["topic", "create", "orders"]);
    cluster.run(&["topic", "create", "copy"]);
    // Covers an escaped tab, a header, a null value, invalid UTF-8, and a Windows file with a BOM and CRLF.
    let args = ["produce", "orders", "--key-separator", "\\t", "-H", "from=crm", "--null-marker", "NULL"];
    let stderr = produce(&args, b"\xef\xbb\xbfanna\tcaf\xe9\r\nbert\tNULL\r\nnobody\r\n");
    assert!(
        stderr.contains("3 records acknowledged") && stderr.contains("1 of 3 lines had no key separator"),
        "{stderr}"
    );

    let printed = cluster.run(&["-o", "json", "consume", "orders"]);
    produce(&["produce", "copy", "--json"], printed.as_bytes());
    let records = |topic: &str| {
        let lines = cluster.run(&["-o", "json", "consume", topic]);
        let records = lines.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        let fields = |record: serde_json::Value| {
            let names = ["key", "value", "value_base64", "headers", "timestamp"];
            names.map(|name| record[name].clone())
        };
        records.map(fields).collect::<Vec<_>>()
    };

    let orders = records("orders");
    let copy = records("copy");
    assert_eq!(orders, copy);
    let fields_of = |n: usize| (orders[n][0].as_str(), orders[n][1].as_str(), orders[n][2].as_str());
    assert_eq!(fields_of(0), (Some("anna"), Some("caf\u{fffd}"), Some("Y2Fm6Q==")));
    assert_eq!((fields_of(1), fields_of(2)), ((Some("bert"), None, None), (None, Some("nobody"), None)));
    assert_eq!(orders[2][3], serde_json::json!([{ "name": "from", "value": "crm" }]));
}

#[test]
fn cli_command_that_cannot_make_progress_prints_the_reason_and_exits_on_sigint() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    cluster.stop(1, Signal::INT);

    // More than any disk has free.
    let config = cluster.config_path(1);
    let text = fs::read_to_string(&config).unwrap();
    let full = "[log]\nfree_bytes_min = 9000000000000000\n";
    fs::write(&config, if text.contains("\n[log]\n") { text.replace("[log]\n", full) } else { text + "\n" + full })
        .unwrap();
    cluster.start(1);

    // The node is not ready, but it responds.
    support::wait_until("the node responds", || {
        cluster.try_run(&["topic", "describe", "orders"]).status.success().then_some(())
    });
    let mut run = CliRun::start_with_input(&cluster, &["produce", "orders"], b"one\ntwo\n");
    let stderr = |run: &CliRun| fs::read_to_string(&run.stderr_path).unwrap();
    support::wait_until("produce reports the reason", || stderr(&run).contains("free space").then_some(()));
    run.program.signal(Signal::INT);
    let (code, stderr) = run.wait_for_exit("produce to a full disk");
    assert_eq!(code, Some(130), "{stderr}");
    assert!(
        stderr.contains("0 records acknowledged") && stderr.contains("waiting for acknowledgement of 2 records"),
        "{stderr}"
    );

    // One command waits for its next line; the other has more lines than it may have in flight.
    fs::write(cluster.dir.path().join("many"), "x\n".repeat(200_000)).unwrap();
    for args in [&["produce", "orders"][..], &["produce", "orders", "--file", "many"]] {
        let (mut run, mut stdin) = CliRun::start(&cluster, args);
        stdin.write_all(b"three\n").unwrap();
        support::wait_until("produce reports the reason", || {
            fs::read_to_string(&run.stderr_path).unwrap().contains("free space").then_some(())
        });
        run.program.signal(Signal::INT);
        assert_eq!(run.wait_for_exit("produce with pending input").0, Some(130), "{args:?}");
    }

    let status = cluster.try_run(&["cluster", "status"]);
    assert!(!status.status.success() && String::from_utf8_lossy(&status.stdout).contains("full"), "{status:?}");

    // No node responds.
    cluster.node(1).signal(Signal::STOP);
    for args in [&["consume", "orders"][..], &["consume", "orders", "-g", "billing"], &["produce", "orders"]] {
        let (mut run, _stdin) = CliRun::start(&cluster, args);
        support::wait_until("the command reports that it is connecting", || {
            fs::read_to_string(&run.stderr_path).unwrap().contains("connecting to").then_some(())
        });
        run.program.signal(Signal::INT);
        let (code, stderr) = run.wait_for_exit("a command without a response");
        // On a busy machine it may have timed out already.
        assert!(
            matches!(code, None | Some(130)) || stderr.contains("failed to connect to any node"),
            "{args:?}: {stderr}"
        );
    }
    cluster.node(1).signal(Signal::CONT);
}

#[test]
fn cli_consume_exits_on_sigint_even_if_the_group_coordinator_is_unresponsive() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(
        CliRun::start_with_input(&cluster, &["produce", "orders"], b"a\nb\n").wait_for_exit("produce").0,
        Some(0)
    );
    let mut run = CliRun::start_with_input(&cluster, &["consume", "orders", "-g", "billing", "--count", "3"], b"");
    support::wait_until("two records are printed", || (run.stdout() == "a\nb\n").then_some(()));
    cluster.node(1).signal(Signal::STOP);
    run.program.signal(Signal::INT);
    let (_, stderr) = run.wait_for_exit("consume with an unresponsive coordinator");
    cluster.node(1).signal(Signal::CONT);
    assert!(stderr.contains("offset commit not confirmed: the last records"), "{stderr}");
}

#[test]
fn node_keeps_serving_after_its_stderr_pipe_is_closed() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::prepare(1, "");
    let mut command = Command::new(BINARY);
    command.args(["serve", "--config", "node-1.toml"]).current_dir(cluster.dir.path()).stdin(Stdio::null());
    let (reader, log) = std::io::pipe().unwrap();
    let _node = ChildGuard(command.stderr(log).spawn().unwrap());
    drop(reader);

    let http = cluster.node(1).http;
    support::wait_until("the node is ready", || {
        support::http_get(http, "/health/ready").filter(|response| response.0 == 200)
    });
    for name in ["a", "b"] {
        cluster.run(&["topic", "create", name]);
        // This is logged.
        cluster.run(&["topic", "delete", name]);
    }
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(
        CliRun::start_with_input(&cluster, &["produce", "orders"], b"one\n").wait_for_exit("produce").0,
        Some(0)
    );
}

#[test]
fn cli_produce_sends_each_line_without_waiting_for_more_input() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);

    let mut command = cluster.command(&["produce", "orders"]);
    let mut producer = ChildGuard(command.stdin(Stdio::piped()).spawn().unwrap());
    let mut stdin = producer.0.stdin.take().unwrap();
    let mut sent = String::new();
    for line in ["one\n", "two\n"] {
        stdin.write_all(line.as_bytes()).unwrap();
        sent += line;
        support::wait_until("the line is readable", || (cluster.run(&["consume", "orders"]) == sent).then_some(()));
    }

    drop(stdin);
    assert!(producer.wait_for_exit("produce exits at the end of its input").success());
}

#[test]
fn cli_produce_and_consume_commands_show_a_progress_bar_on_a_terminal() {
    if Command::new("script").arg("--version").output().is_err() {
        // Written to stderr directly, since the test harness captures the output of the print macros.
        let line = "not run: produce and consume on a terminal; `script` of util-linux is not installed\n";
        return std::io::stderr().write_all(line.as_bytes()).unwrap();
    }

    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    fs::write(cluster.dir.path().join("lines"), "x\n".repeat(1_000)).unwrap();

    let on_terminal = |args: &str| {
        let mut command = Command::new("script");
        command.args(["-qec", &format!("'{BINARY}' {args}"), "/dev/null"]);
        isolate(&mut command, cluster.dir.path()).env("HIGHWATER_CLUSTER", "node-1.toml").env("TERM", "xterm");
        let output = command.stdin(Stdio::null()).output().unwrap();
        let shown = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{}: {shown:?}", output.status);
        shown
    };

    let shown = on_terminal("produce orders --file lines");
    assert!(shown.contains("/1.95 KiB") && shown.contains("1,000 records acknowledged"), "{shown:?}");

    // A bar between the records would garble them.
    for (args, has_bar) in [("consume orders --count 3 > out", true), ("consume orders --count 3", false)] {
        let shown = on_terminal(args);
        assert_eq!(shown.contains("/3 records"), has_bar, "{shown:?}");
    }

    // Output that is not for a terminal has no progress bar.
    let stderr = String::from_utf8(cluster.try_run(&["produce", "orders", "--file", "lines"]).stderr).unwrap();
    assert!(!stderr.contains("KiB") && stderr.contains("1,000 records acknowledged"), "{stderr:?}");
}

#[test]
fn cli_bench_deletes_its_topic_whether_it_succeeds_fails_or_is_interrupted() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let topics = || cluster.run(&["-o", "json", "topic", "list"]);
    let wait_until_no_topics = || support::wait_until("no topic is left", || (topics().trim() == "[]").then_some(()));

    for (args, expected) in [
        // These fail when the topic is created, when it is filled, and on every record.
        (&["latency", "--replicas", "3"][..], "error: "),
        (&["consume", "--megabytes", "1", "--cold"][..], "--cold requires a `highwater dev` cluster"),
        (
            &["produce", "--size", "1100000", "--inflight", "4", "--warm", "0", "--seconds", "1"][..],
            "records failed; first error: ",
        ),
    ] {
        let (code, stderr) =
            CliRun::start_with_input(&cluster, &[&["bench"], args].concat(), b"").wait_for_exit("a failing bench");
        assert_eq!(code, Some(1), "{args:?}: {stderr}");
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
        wait_until_no_topics();
    }

    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let args = ["bench", "produce", "--inflight", "8", "--seconds", "600"];
        let mut bench = CliRun::start_with_input(&cluster, &args, b"");
        support::wait_until("the bench has created its topic", || topics().contains("bench-").then_some(()));
        bench.program.signal(signal);
        let (exit_code, stderr) = bench.wait_for_exit("an interrupted bench");
        assert_eq!(exit_code, Some(code), "{stderr}");
        wait_until_no_topics();
    }

    let args = ["bench", "produce", "--inflight", "8", "--warm", "0", "--seconds", "1"];
    let (code, stderr) = CliRun::start_with_input(&cluster, &args, b"").wait_for_exit("a bench");
    assert_eq!(code, Some(0), "{stderr}");
    wait_until_no_topics();
}

#[test]
fn cli_takes_its_cluster_config_path_from_the_flag_then_the_environment_then_the_default() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("highwater-dev")).unwrap();
    for file in ["option.toml", "variable.toml", "highwater-dev/dev.toml"] {
        fs::write(dir.path().join(file), "neither of the two").unwrap();
    }

    for (option, variable, found) in [
        (Some("option.toml"), Some("variable.toml"), "option.toml"),
        (Some("option.toml"), None, "option.toml"),
        (None, Some("variable.toml"), "variable.toml"),
        (None, None, "highwater-dev/dev.toml"),
    ] {
        let mut command = Command::new(BINARY);
        isolate(&mut command, dir.path()).stdin(Stdio::null());
        command.envs(variable.map(|file| ("HIGHWATER_CLUSTER", file)));
        command.args(["cluster", "status"]).args(option.into_iter().flat_map(|file| ["--cluster", file]));
        let stderr = String::from_utf8(command.output().unwrap().stderr).unwrap();
        assert!(stderr.starts_with(&format!("error: invalid TOML in {found}")), "{option:?} {variable:?}: {stderr}");
    }
}

#[test]
fn dev_cluster_leaves_a_killed_node_down_when_restarts_are_disabled() {
    let _guard = support::run_exclusively();
    let dir = tempfile::tempdir().unwrap();
    let port = support::free_ports(1)[0].to_string();
    let out = dir.path().join("out");
    let error = dir.path().join("error");
    let mut command = Command::new(BINARY);
    isolate(&mut command, dir.path()).args(["dev", "--nodes", "1", "--no-restart", "--port", &port]);
    command.stdout(fs::File::create(&out).unwrap()).stderr(fs::File::create(&error).unwrap()).stdin(Stdio::null());
    let mut dev = ChildGuard(command.spawn().unwrap());

    let read_file = |path: &Path| fs::read_to_string(path).unwrap();
    support::wait_until("dev is ready", || read_file(&out).contains("Press Ctrl-C to stop").then_some(()));
    let file = dir.path().join("highwater-dev/dev.toml");
    assert!(read_file(&out).contains("the CA certificate highwater-dev/certs/ca.pem"), "{}", read_file(&out));
    assert_eq!(fs::metadata(file.with_file_name("node-1.log")).unwrap().permissions().mode() & 0o077, 0);

    let second = Command::new(BINARY).args(["dev", "--nodes", "1"]).current_dir(dir.path()).output().unwrap();
    let advice = String::from_utf8(second.stderr).unwrap();
    assert!(advice.contains(&format!("or kill {};", support::dev_pids(&file)[0])), "{advice}");

    support::kill(support::dev_pids(&file)[0]);
    support::wait_until("dev reports the node's death", || {
        read_file(&error).contains("node 1 exited (signal: 9 (SIGKILL))").then_some(())
    });
    support::wait_until("dev.toml names no process", || support::dev_pids(&file).is_empty().then_some(()));
    // Longer than it takes `dev` to restart a node.
    std::thread::sleep(Duration::from_secs(2));
    assert!(!read_file(&error).contains("restarted") && support::dev_pids(&file).is_empty(), "{}", read_file(&error));

    dev.signal(Signal::INT);
    assert!(dev.wait_for_exit("dev stops").success());
}

#[test]
fn cli_treats_a_missing_config_as_a_usage_error() {
    for line in ["serve", "serve -o json", "config check", "doctor"] {
        let output = Command::new(BINARY).args(line.split(' ')).env_clear().output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{line}: {output:?}");
    }
}

#[test]
fn cli_rejects_an_invalid_start_offset_and_lists_the_accepted_formats() {
    for args in [&["consume", "orders", "--from"][..], &["group", "reset", "billing", "--to"]] {
        for text in ["-1", "@-1", "@x", ""] {
            let output = Command::new(BINARY).args(args).arg(text).stdin(Stdio::null()).output().unwrap();
            let stderr = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.code(), Some(2), "{args:?} {text:?}: {stderr}");
            let stderr = stderr.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(
                stderr.contains("expected earliest, latest, a non-negative offset, a time such as"),
                "{args:?} {text:?}: {stderr}"
            );
        }
    }
}

#[test]
fn cli_consume_in_a_group_exits_once_the_other_members_have_finished_their_partitions() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders", "--partitions", "2"]);
    for partition in ["0", "1"] {
        let (code, stderr) =
            CliRun::start_with_input(&cluster, &["produce", "orders", "--partition", partition], b"a\nb\nc\n")
                .wait_for_exit("produce");
        assert_eq!(code, Some(0), "{stderr}");
    }

    support::runtime().block_on(async {
        let client = cluster.client().await;
        let name = topic("orders");
        let group = "billing".parse().unwrap();
        let mut other = client.consumer().start(Position::Earliest).subscribe(group, [name]).await.unwrap();
        let mut command = CliRun::start_with_input(&cluster, &["consume", "orders", "-g", "billing"], b"");
        support::wait_until("the command reads its partition", || (command.stdout() == "a\nb\nc\n").then_some(()));
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(command.program.0.try_wait().unwrap().is_none(), "three records are still to be read");

        let mut received = 0;
        while received < 3 {
            received += other.poll(Duration::from_secs(1)).await.unwrap().len();
        }
        other.commit().await.unwrap();

        let (code, stderr) = command.wait_for_exit("consume after the group has reached the end");
        assert_eq!(code, Some(0), "{stderr}");
        assert!(stderr.contains("3 records"), "{stderr}");
        other.close().await.unwrap();
        client.close();
    });
}

#[test]
fn cli_consume_from_an_offset_past_the_log_end_fails_and_reports_the_end_offset() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(
        CliRun::start_with_input(&cluster, &["produce", "orders"], b"a\nb\n").wait_for_exit("produce").0,
        Some(0)
    );

    for args in [
        &[][..],
        &["--count", "1"],
        &["--follow"],
        &["--partition", "0"],
        &["-g", "billing"],
        &["-g", "billing", "--follow"],
    ] {
        let args = [&["consume", "orders", "--from", "999999"], args].concat();
        let (code, stderr) =
            CliRun::start_with_input(&cluster, &args, b"").wait_for_exit("consume from an offset past the end");
        assert_eq!(code, Some(1), "{args:?}: {stderr}");
        assert!(
            stderr.contains("offset 999999 is out of range: orders/0 currently ends at offset 2"),
            "{args:?}: {stderr}"
        );
        assert!(stderr.contains("earliest, latest or a specific offset"), "{args:?}: {stderr}");
    }

    assert_eq!(cluster.run(&["-o", "json", "group", "list"]).trim(), "[]", "no consumer group was created");
    // The end offset itself is a valid position.
    assert_eq!(cluster.run(&["consume", "orders", "--from", "2"]), "");
    assert_eq!(cluster.run(&["consume", "orders", "--from", "1"]), "b\n");
}

/// Returns the ids of the processes whose working directory is `dir`.
fn processes_in(dir: &Path) -> Vec<String> {
    let runs_in_dir = |name: &String| fs::read_link(format!("/proc/{name}/cwd")).is_ok_and(|cwd| cwd == dir);
    let all = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    all.filter(|name| name.parse::<u32>().is_ok()).filter(runs_in_dir).collect()
}

#[test]
fn dev_cluster_stops_all_nodes_if_one_fails_to_start() {
    let _guard = support::run_exclusively();
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().canonicalize().unwrap().join("dev");
    // A directory in place of the second node's log file makes its start fail.
    fs::create_dir_all(dir.join("node-2.log")).unwrap();
    let port = support::free_ports(2).into_iter().min().unwrap().to_string();
    let mut command = Command::new(BINARY);
    command.args(["dev", "--nodes", "2", "--port", &port, "--data-dir"]).arg(&dir);
    let output = command.stdin(Stdio::null()).output().unwrap();

    let stderr = String::from_utf8(output.stderr).unwrap();
    eprintln!("unwritable log: {}", stderr.trim());
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("failed to open") && stderr.contains("node-2.log"), "{stderr}");
    assert_eq!(processes_in(&dir), Vec::<String>::new());
    assert!(!fs::read_to_string(dir.join("dev.toml")).unwrap().contains("pid"), "dev.toml lists no process");
}

#[test]
fn interrupted_cli_consume_exits_with_128_plus_signal_number_but_with_0_in_follow_mode() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(
        CliRun::start_with_input(&cluster, &["produce", "orders"], b"a\nb\n").wait_for_exit("produce").0,
        Some(0)
    );

    for (args, signal, code) in [
        (&["--count", "3"][..], Signal::INT, 130),
        (&["--count", "3"], Signal::TERM, 143),
        // A signal is the normal way to end `--follow`.
        (&["--follow"], Signal::INT, 0),
    ] {
        let mut run = CliRun::start_with_input(&cluster, &[&["consume", "orders"], args].concat(), b"");
        support::wait_until("two records are printed", || (run.stdout() == "a\nb\n").then_some(()));
        run.program.signal(signal);
        let (exit_code, stderr) = run.wait_for_exit("an interrupted consume");
        assert_eq!(exit_code, Some(code), "{args:?}: {stderr}");
        assert!(stderr.contains("2 records"), "{args:?}: {stderr}");
    }
}

/// The output blocks, as it does when piped into `less`.
#[test]
fn cli_consume_stays_in_its_consumer_group_while_stdout_is_blocked() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("\n[groups]\nsession_grace_ms = 1000\n");
    cluster.run(&["topic", "create", "orders"]);
    // Much more than a pipe holds.
    let lines: String = (0..20_000).map(|n| format!("{n:0100}\n")).collect();
    assert_eq!(
        CliRun::start_with_input(&cluster, &["produce", "orders"], lines.as_bytes()).wait_for_exit("produce").0,
        Some(0)
    );

    let mut command = cluster.command(&["consume", "orders", "-g", "billing"]);
    let mut member = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    let members = || {
        let stdout =
            String::from_utf8(cluster.try_run(&["-o", "json", "group", "describe", "billing"]).stdout).unwrap();
        serde_json::from_str::<serde_json::Value>(&stdout)
            .map_or(Vec::new(), |group| group["members"].as_array().unwrap().iter().map(ToString::to_string).collect())
    };

    let mut out = member.0.stdout.take().unwrap();
    let buffered_bytes = || rustix::io::ioctl_fionread(&out).unwrap();
    support::wait_until("the pipe is full", || {
        let before = buffered_bytes();
        std::thread::sleep(Duration::from_millis(300));
        (before > 0 && buffered_bytes() == before).then_some(())
    });

    // Several session timeouts.
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(members().len(), 1);

    let mut read = String::new();
    out.read_to_string(&mut read).unwrap();
    assert!(read == lines, "expected each line once, got {} of {} bytes", read.len(), lines.len());
    assert!(member.wait_for_exit("consume exits at the end of the topic").success());
}

#[test]
fn cli_consume_reads_partitions_that_are_added_while_it_waits_for_records() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    let send = |line: &[u8], partition| {
        let args = ["produce", "orders", "--partition", partition];
        assert_eq!(CliRun::start_with_input(&cluster, &args, line).wait_for_exit("produce").0, Some(0));
    };

    send(b"a\n", "0");
    // A separate output file, since each `CliRun` overwrites the previous one's.
    let out = cluster.dir.path().join("followed");
    let mut command = cluster.command(&["consume", "orders", "--count", "2"]);
    let mut follower = ChildGuard(command.stdout(fs::File::create(&out).unwrap()).spawn().unwrap());
    let printed = || fs::read_to_string(&out).unwrap();
    support::wait_until("the first record is printed", || (printed() == "a\n").then_some(()));

    cluster.run(&["topic", "alter", "orders", "--partitions", "2"]);
    send(b"b\n", "1");
    assert!(follower.wait_for_exit("consume reaches its count").success());
    assert_eq!(printed(), "a\nb\n");
}

#[test]
fn cli_consume_does_not_commit_records_left_unread_when_its_output_pipe_is_closed() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    let lines: String = (0..50_000).map(|n| format!("{n}\n")).collect();
    assert_eq!(
        CliRun::start_with_input(&cluster, &["produce", "orders"], lines.as_bytes()).wait_for_exit("produce").0,
        Some(0)
    );
    let mut command = cluster.command(&["consume", "orders", "-g", "billing"]);
    let mut consume = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut first = [0; 2];
    consume.0.stdout.take().unwrap().read_exact(&mut first).unwrap();
    assert_eq!(&first, b"0\n");
    assert!(consume.wait_for_exit("consume into a closed pipe").success());
    let rest = cluster.run(&["consume", "orders", "-g", "billing"]);
    assert!(rest.ends_with("\n49999\n") && ["0", "1"].contains(&rest.lines().next().unwrap()), "{:.40}", rest);
}

#[test]
fn cli_consume_does_not_commit_records_unread_in_a_closed_pipe_even_if_all_were_written() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(
        CliRun::start_with_input(&cluster, &["produce", "orders"], b"a\nb\nc\n").wait_for_exit("produce").0,
        Some(0)
    );
    let mut command = cluster.command(&["consume", "orders", "-g", "billing"]);
    let mut consume = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    consume.0.stdout.take().unwrap().read_exact(&mut [0; 2]).unwrap();
    assert!(consume.wait_for_exit("consume into a closed pipe").success());

    // A program may also read only when the command has ended.
    let mut consume = ChildGuard(command.spawn().unwrap());
    assert!(consume.wait_for_exit("consume into an unread pipe").success());
    assert_eq!(std::io::read_to_string(consume.0.stdout.take().unwrap()).unwrap(), "b\nc\n");
    assert_eq!(cluster.run(&["consume", "orders", "-g", "billing"]), "");
}

#[test]
fn interrupted_cli_produce_reports_exactly_the_number_of_records_that_were_stored() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let acked_count = |stderr: &str| stderr.split_once(" record").and_then(|(count, _)| count.parse::<usize>().ok());
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let topic = format!("orders-{code}");
        cluster.run(&["topic", "create", &topic]);
        // With this linger, nothing is sent before the signal.
        let (mut run, mut stdin) = CliRun::start(&cluster, &["produce", &topic, "--linger-ms", "600000"]);
        stdin.write_all(b"one\ntwo\n").unwrap();
        support::wait_until("both lines are read", || (rustix::io::ioctl_fionread(&stdin).unwrap() == 0).then_some(()));

        run.program.signal(signal);
        let (exit_code, stderr) = run.wait_for_exit("an interrupted produce");
        assert_eq!(exit_code, Some(code), "{stderr}");
        let found = cluster.run(&["consume", &topic]).lines().count();
        assert_eq!(acked_count(&stderr), Some(found), "{stderr}");
    }
}

#[test]
fn cli_chaos_needs_no_other_binary_and_honors_global_options() {
    let _guard = support::run_exclusively();
    // The binary is alone in this directory.
    let dir = tempfile::tempdir_in(Path::new(BINARY).parent().unwrap()).unwrap();
    let program = dir.path().join("highwater");
    fs::hard_link(BINARY, &program).unwrap();
    let run = |args: &str| {
        Command::new(&program).args(args.split(' ')).current_dir(&dir).stdin(Stdio::null()).output().unwrap()
    };

    let output = run("--cluster missing.toml chaos --kill any");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("missing.toml does not exist"), "{stderr}");

    let scenario = "nodes = 1\npartitions = 1\nproducers = 1\nrate = 100\nfault = []\n";
    fs::write(dir.path().join("load.toml"), scenario).unwrap();
    for command in ["-o json chaos", "-o json chaos --json"] {
        let port = support::free_ports(1)[0];
        let output = run(&format!("{command} load.toml --minutes 0.05 --port {port}"));
        assert!(output.status.success(), "{command}: {output:?}");
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(report["acked"].as_u64().unwrap() > 0 && report["lost"] == 0, "{command}: {report}");
    }
}
