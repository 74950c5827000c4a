//! The command line: rejected input, exit behaviour, and reports of partial progress.

use crate::support::{self, BINARY, Cluster, Program, topic};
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
struct Run {
    program: Program,
    out: std::path::PathBuf,
    error: std::path::PathBuf,
}

impl Run {
    fn begin(cluster: &Cluster, words: &[&str], input: &[u8]) -> Self {
        let (run, mut stdin) = Self::open(cluster, words);
        // A process that has exited reads no more.
        let _ = stdin.write_all(input);
        run
    }

    /// Starts the command; its stdin stays open until the returned pipe is dropped.
    fn open(cluster: &Cluster, words: &[&str]) -> (Self, ChildStdin) {
        let path = |name: &str| cluster.dir.path().join(name);
        let out = path("out");
        let error = path("error");
        let mut command = cluster.command(words);
        command.stdout(fs::File::create(&out).unwrap()).stderr(fs::File::create(&error).unwrap()).stdin(Stdio::piped());
        let mut program = Program(command.spawn().unwrap());
        let stdin = program.0.stdin.take().unwrap();
        (Self { program, out, error }, stdin)
    }

    /// Returns the output so far.
    fn out(&self) -> String {
        fs::read_to_string(&self.out).unwrap()
    }

    /// Waits for the command to exit; returns its exit code and stderr.
    fn ended(&mut self, what: &str) -> (Option<i32>, String) {
        let status = self.program.ended(what);
        let said = fs::read_to_string(&self.error).unwrap();
        eprintln!("{what}: {}", said.trim());
        (status.code(), said)
    }
}

#[test]
fn consume_does_not_wait_for_a_topic_that_is_not_there() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    for words in
        [&["-g", "billing", "--follow"][..], &["-g", "billing", "--count", "3"], &["-g", "billing"], &["--follow"]]
    {
        let words = [&["consume", "nowhere"], words].concat();
        let (code, said) = Run::begin(&cluster, &words, b"").ended("consume of a missing topic");
        assert_eq!(code, Some(1), "{words:?}: {said}");
        assert!(
            said.contains("there is no topic nowhere") && said.contains("topic create nowhere"),
            "{words:?}: {said}"
        );
    }

    assert_eq!(cluster.run(&["-o", "json", "group", "list"]).trim(), "[]", "no consumer group was created");
}

#[test]
fn a_line_that_can_be_no_record_fails_alone_and_by_its_number() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);
    cluster.run(&["topic", "create", "small", "--set", "max.batch.bytes=2048"]);

    // The first is rejected by the client, the second by the topic's limit.
    for (topic, long) in [("orders", 2 << 20), ("small", 4_000)] {
        let long = "x".repeat(long);
        // A lingering batch is still sent.
        let words = ["produce", topic, "--linger-ms", "60000"];
        let (code, said) = Run::begin(&cluster, &words, format!("one\ntwo\n{long}\nfour\n").as_bytes())
            .ended("produce of an oversized line");
        assert_eq!(code, Some(1), "{said}");
        assert!(said.contains("3 records acknowledged"), "{said}");
        let last = said.lines().last().unwrap();
        assert!(last.starts_with("error: 1 record failed, the first with: line 3: "), "{said}");
        assert_eq!(cluster.run(&["consume", topic]), "one\ntwo\nfour\n");
    }

    let (code, said) = Run::begin(&cluster, &["produce", "orders", "--partition", "7"], b"one\n")
        .ended("produce to a missing partition");
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("0 records acknowledged") && said.contains("partitions 0 to 0, not 7"), "{said}");
}

#[test]
fn what_consume_prints_as_json_produce_takes() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    let sent = |words: &[&str], input: &[u8]| {
        let (code, said) = Run::begin(&cluster, words, input).ended("produce");
        assert_eq!(code, Some(0), "{words:?}: {said}");
        said
    };

    cluster.run(&["topic", "create", "orders"]);
    cluster.run(&["topic", "create", "copy"]);
    // Covers an escaped tab, a header, a null value, invalid UTF-8, and a Windows file with a BOM and CRLF.
    let words = ["produce", "orders", "--key-separator", "\\t", "-H", "from=crm", "--null-marker", "NULL"];
    let said = sent(&words, b"\xef\xbb\xbfanna\tcaf\xe9\r\nbert\tNULL\r\nnobody\r\n");
    assert!(said.contains("3 records acknowledged") && said.contains("1 of 3 lines had no separator"), "{said}");

    let printed = cluster.run(&["-o", "json", "consume", "orders"]);
    sent(&["produce", "copy", "--json"], printed.as_bytes());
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
    let of = |n: usize| (orders[n][0].as_str(), orders[n][1].as_str(), orders[n][2].as_str());
    assert_eq!(of(0), (Some("anna"), Some("caf\u{fffd}"), Some("Y2Fm6Q==")));
    assert_eq!((of(1), of(2)), ((Some("bert"), None, None), (None, Some("nobody"), None)));
    assert_eq!(orders[2][3], serde_json::json!([{ "name": "from", "value": "crm" }]));
}

#[test]
fn what_stands_still_says_why_and_ends_when_it_is_told_to() {
    let _turn = support::turn();
    let mut cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);
    cluster.stop(1, Signal::INT);

    // More than any disk has free.
    let config = cluster.config_of(1);
    let text = fs::read_to_string(&config).unwrap();
    let full = "[log]\nfree_bytes_min = 9000000000000000\n";
    fs::write(&config, if text.contains("\n[log]\n") { text.replace("[log]\n", full) } else { text + "\n" + full })
        .unwrap();
    cluster.start(1);

    // The node is not ready, but it responds.
    support::wait("the node responds", || {
        cluster.try_run(&["topic", "describe", "orders"]).status.success().then_some(())
    });
    let mut run = Run::begin(&cluster, &["produce", "orders"], b"one\ntwo\n");
    let said = |run: &Run| fs::read_to_string(&run.error).unwrap();
    support::wait("produce reports the reason", || said(&run).contains("free space").then_some(()));
    run.program.signal(Signal::INT);
    let (code, said) = run.ended("produce to a full disk");
    assert_eq!(code, Some(130), "{said}");
    assert!(said.contains("0 records acknowledged") && said.contains("2 records not waited for"), "{said}");

    // One command waits for its next line; the other has more lines than it may have in flight.
    fs::write(cluster.dir.path().join("many"), "x\n".repeat(200_000)).unwrap();
    for words in [&["produce", "orders"][..], &["produce", "orders", "--file", "many"]] {
        let (mut run, mut stdin) = Run::open(&cluster, words);
        stdin.write_all(b"three\n").unwrap();
        support::wait("produce reports the reason", || {
            fs::read_to_string(&run.error).unwrap().contains("free space").then_some(())
        });
        run.program.signal(Signal::INT);
        assert_eq!(run.ended("produce with pending input").0, Some(130), "{words:?}");
    }

    let status = cluster.try_run(&["cluster", "status"]);
    assert!(!status.status.success() && String::from_utf8_lossy(&status.stdout).contains("full"), "{status:?}");

    // No node responds.
    cluster.node(1).signal(Signal::STOP);
    for words in [&["consume", "orders"][..], &["consume", "orders", "-g", "billing"], &["produce", "orders"]] {
        let (mut run, _stdin) = Run::open(&cluster, words);
        support::wait("the command reports that it is waiting", || {
            fs::read_to_string(&run.error).unwrap().contains("waits for").then_some(())
        });
        run.program.signal(Signal::INT);
        let (code, said) = run.ended("a command without a response");
        // On a busy machine it may have timed out already.
        assert!(matches!(code, None | Some(130)) || said.contains("no node answers"), "{words:?}: {said}");
    }
    cluster.node(1).signal(Signal::CONT);
}

#[test]
fn a_member_that_is_stopped_does_not_wait_for_a_silent_group() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(Run::begin(&cluster, &["produce", "orders"], b"a\nb\n").ended("produce").0, Some(0));
    let mut run = Run::begin(&cluster, &["consume", "orders", "-g", "billing", "--count", "3"], b"");
    support::wait("two records are printed", || (run.out() == "a\nb\n").then_some(()));
    cluster.node(1).signal(Signal::STOP);
    run.program.signal(Signal::INT);
    let (_, said) = run.ended("consume with an unresponsive coordinator");
    cluster.node(1).signal(Signal::CONT);
    assert!(said.contains("the group does not answer: what was read last"), "{said}");
}

#[test]
fn a_node_goes_on_when_nobody_reads_its_log() {
    let _turn = support::turn();
    let cluster = Cluster::prepared(1, "");
    let mut command = Command::new(BINARY);
    command.args(["serve", "--config", "node-1.toml"]).current_dir(cluster.dir.path()).stdin(Stdio::null());
    let (reader, log) = std::io::pipe().unwrap();
    let _node = Program(command.stderr(log).spawn().unwrap());
    drop(reader);

    let http = cluster.node(1).http;
    support::wait("the node is ready", || support::http(http, "/health/ready").filter(|answer| answer.0 == 200));
    for name in ["a", "b"] {
        cluster.run(&["topic", "create", name]);
        // This is logged.
        cluster.run(&["topic", "delete", name]);
    }
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(Run::begin(&cluster, &["produce", "orders"], b"one\n").ended("produce").0, Some(0));
}

#[test]
fn a_line_is_sent_before_the_next_one_is_typed() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);

    let mut command = cluster.command(&["produce", "orders"]);
    let mut producer = Program(command.stdin(Stdio::piped()).spawn().unwrap());
    let mut typed = producer.0.stdin.take().unwrap();
    let mut sent = String::new();
    for line in ["one\n", "two\n"] {
        typed.write_all(line.as_bytes()).unwrap();
        sent += line;
        support::wait("the line is readable", || (cluster.run(&["consume", "orders"]) == sent).then_some(()));
    }

    drop(typed);
    assert!(producer.ended("produce exits at the end of its input").success());
}

#[test]
fn produce_and_consume_show_on_a_terminal_how_far_they_are() {
    if Command::new("script").arg("--version").output().is_err() {
        // Written to stderr directly, since the test harness captures the output of the print macros.
        let line = "SKIPPED: produce and consume on a terminal; `script` of util-linux is not installed\n";
        return std::io::stderr().write_all(line.as_bytes()).unwrap();
    }

    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);
    fs::write(cluster.dir.path().join("lines"), "x\n".repeat(1_000)).unwrap();

    let on_terminal = |words: &str| {
        let mut command = Command::new("script");
        command.args(["-qec", &format!("'{BINARY}' {words}"), "/dev/null"]);
        command.current_dir(cluster.dir.path()).env("HIGHWATER_CLUSTER", "node-1.toml").env("TERM", "xterm");
        let output = command.stdin(Stdio::null()).output().unwrap();
        let shown = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{}: {shown:?}", output.status);
        shown
    };

    let shown = on_terminal("produce orders --file lines");
    assert!(shown.contains("/1.95 KiB") && shown.contains("1,000 records acknowledged"), "{shown:?}");

    // A bar between the records would garble them.
    for (words, has_bar) in [("consume orders --count 3 > out", true), ("consume orders --count 3", false)] {
        let shown = on_terminal(words);
        assert_eq!(shown.contains("/3 records"), has_bar, "{shown:?}");
    }

    // Output that is not for a terminal has no progress bar.
    let said = String::from_utf8(cluster.try_run(&["produce", "orders", "--file", "lines"]).stderr).unwrap();
    assert!(!said.contains("KiB") && said.contains("1,000 records acknowledged"), "{said:?}");
}

#[test]
fn bench_leaves_no_topic_behind_however_it_ends() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    let topics = || cluster.run(&["-o", "json", "topic", "list"]);
    let none_is_left = || support::wait("no topic is left", || (topics().trim() == "[]").then_some(()));

    for (words, why) in [
        // These fail when the topic is created, when it is filled, and on every record.
        (&["latency", "--replicas", "3"][..], "error: "),
        (&["consume", "--megabytes", "1", "--cold"][..], "--cold is for a cluster of `highwater dev`"),
        (
            &["produce", "--size", "1100000", "--inflight", "4", "--warm", "0", "--seconds", "1"][..],
            "records failed, the first with: ",
        ),
    ] {
        let (code, said) = Run::begin(&cluster, &[&["bench"], words].concat(), b"").ended("a failing bench");
        assert_eq!(code, Some(1), "{words:?}: {said}");
        assert!(said.contains(why), "{words:?}: {said}");
        none_is_left();
    }

    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let words = ["bench", "produce", "--inflight", "8", "--seconds", "600"];
        let mut bench = Run::begin(&cluster, &words, b"");
        support::wait("the bench has created its topic", || topics().contains("bench-").then_some(()));
        bench.program.signal(signal);
        let (ended, said) = bench.ended("an interrupted bench");
        assert_eq!(ended, Some(code), "{said}");
        none_is_left();
    }

    let words = ["bench", "produce", "--inflight", "8", "--warm", "0", "--seconds", "1"];
    let (code, said) = Run::begin(&cluster, &words, b"").ended("a bench");
    assert_eq!(code, Some(0), "{said}");
    none_is_left();
}

#[test]
fn a_cluster_is_looked_for_in_an_order() {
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
        command.current_dir(dir.path()).env_remove("HIGHWATER_CLUSTER").stdin(Stdio::null());
        command.envs(variable.map(|file| ("HIGHWATER_CLUSTER", file)));
        command.args(["cluster", "status"]).args(option.into_iter().flat_map(|file| ["--cluster", file]));
        let said = String::from_utf8(command.output().unwrap().stderr).unwrap();
        assert!(said.starts_with(&format!("error: {found} is not TOML")), "{option:?} {variable:?}: {said}");
    }
}

#[test]
fn dev_leaves_a_node_dead_when_it_is_told_to() {
    let _turn = support::turn();
    let dir = tempfile::tempdir().unwrap();
    let port = support::free_ports(1)[0].to_string();
    let out = dir.path().join("out");
    let error = dir.path().join("error");
    let mut command = Command::new(BINARY);
    command.args(["dev", "--nodes", "1", "--no-restart", "--port", &port]).current_dir(dir.path());
    command.stdout(fs::File::create(&out).unwrap()).stderr(fs::File::create(&error).unwrap()).stdin(Stdio::null());
    let mut dev = Program(command.spawn().unwrap());

    let said = |path: &Path| fs::read_to_string(path).unwrap();
    support::wait("dev is ready", || said(&out).contains("Ctrl-C stops it").then_some(()));
    let file = dir.path().join("highwater-dev/dev.toml");
    assert!(said(&out).contains("the CA highwater-dev/certs/ca.pem"), "{}", said(&out));
    assert_eq!(fs::metadata(file.with_file_name("node-1.log")).unwrap().permissions().mode() & 0o077, 0);

    let second = Command::new(BINARY).args(["dev", "--nodes", "1"]).current_dir(dir.path()).output().unwrap();
    let advice = String::from_utf8(second.stderr).unwrap();
    assert!(advice.contains(&format!("or kill {};", support::pids(&file)[0])), "{advice}");

    support::kill(support::pids(&file)[0]);
    support::wait("dev reports the node's death", || {
        said(&error).contains("node 1 died (signal: 9 (SIGKILL))").then_some(())
    });
    support::wait("dev.toml names no process", || support::pids(&file).is_empty().then_some(()));
    // Longer than it takes `dev` to restart a node.
    std::thread::sleep(Duration::from_secs(2));
    assert!(!said(&error).contains("started again") && support::pids(&file).is_empty(), "{}", said(&error));

    dev.signal(Signal::INT);
    assert!(dev.ended("dev stops").success());
}

#[test]
fn what_is_no_position_is_answered_with_what_is() {
    for words in [&["consume", "orders", "--from"][..], &["group", "reset", "billing", "--to"]] {
        for text in ["-1", "@-1", "@x", ""] {
            let output = Command::new(BINARY).args(words).arg(text).stdin(Stdio::null()).output().unwrap();
            let said = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.code(), Some(2), "{words:?} {text:?}: {said}");
            let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(
                said.contains("use earliest, latest, an offset from 0 on, a time such as"),
                "{words:?} {text:?}: {said}"
            );
        }
    }
}

#[test]
fn a_member_ends_where_the_topic_ended_whoever_read_the_rest() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders", "--partitions", "2"]);
    for partition in ["0", "1"] {
        let (code, said) =
            Run::begin(&cluster, &["produce", "orders", "--partition", partition], b"a\nb\nc\n").ended("produce");
        assert_eq!(code, Some(0), "{said}");
    }

    support::runtime().block_on(async {
        let client = cluster.client().await;
        let name = topic("orders");
        let group = "billing".parse().unwrap();
        let mut other = client.consumer().start(Position::Earliest).subscribe(group, [name]).await.unwrap();
        let mut command = Run::begin(&cluster, &["consume", "orders", "-g", "billing"], b"");
        support::wait("the command reads its partition", || (command.out() == "a\nb\nc\n").then_some(()));
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(command.program.0.try_wait().unwrap().is_none(), "three records are still to be read");

        let mut given = 0;
        while given < 3 {
            given += other.poll(Duration::from_secs(1)).await.unwrap().len();
        }
        other.commit().await.unwrap();

        let (code, said) = command.ended("consume after the group has reached the end");
        assert_eq!(code, Some(0), "{said}");
        assert!(said.contains("3 records"), "{said}");
        other.close().await.unwrap();
        client.close();
    });
}

#[test]
fn an_offset_that_is_not_there_is_answered_with_where_the_topic_ends() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(Run::begin(&cluster, &["produce", "orders"], b"a\nb\n").ended("produce").0, Some(0));

    for words in [
        &[][..],
        &["--count", "1"],
        &["--follow"],
        &["--partition", "0"],
        &["-g", "billing"],
        &["-g", "billing", "--follow"],
    ] {
        let words = [&["consume", "orders", "--from", "999999"], words].concat();
        let (code, said) = Run::begin(&cluster, &words, b"").ended("consume from an offset past the end");
        assert_eq!(code, Some(1), "{words:?}: {said}");
        assert!(said.contains("orders/0 ends at offset 2, offset 999999 is not there yet"), "{words:?}: {said}");
        assert!(said.contains("earliest, latest or an offset"), "{words:?}: {said}");
    }

    assert_eq!(cluster.run(&["-o", "json", "group", "list"]).trim(), "[]", "no consumer group was created");
    // The end offset itself is a valid position.
    assert_eq!(cluster.run(&["consume", "orders", "--from", "2"]), "");
    assert_eq!(cluster.run(&["consume", "orders", "--from", "1"]), "b\n");
}

/// Returns the ids of the processes whose working directory is `dir`.
fn processes_in(folder: &Path) -> Vec<String> {
    let is_there = |name: &String| fs::read_link(format!("/proc/{name}/cwd")).is_ok_and(|cwd| cwd == folder);
    let all = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    all.filter(|name| name.parse::<u32>().is_ok()).filter(is_there).collect()
}

#[test]
fn dev_leaves_no_node_behind_when_another_cannot_start() {
    let _turn = support::turn();
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().canonicalize().unwrap().join("dev");
    // A directory in place of the second node's log file makes its start fail.
    fs::create_dir_all(folder.join("node-2.log")).unwrap();
    let port = support::free_ports(2).into_iter().min().unwrap().to_string();
    let mut command = Command::new(BINARY);
    command.args(["dev", "--nodes", "2", "--port", &port, "--data-dir"]).arg(&folder);
    let output = command.stdin(Stdio::null()).output().unwrap();

    let said = String::from_utf8(output.stderr).unwrap();
    eprintln!("unwritable log: {}", said.trim());
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("could not write") && said.contains("node-2.log"), "{said}");
    assert_eq!(processes_in(&folder), Vec::<String>::new());
    assert!(!fs::read_to_string(folder.join("dev.toml")).unwrap().contains("pid"), "dev.toml lists no process");
}

#[test]
fn a_reader_that_is_stopped_says_that_it_did_not_end() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(Run::begin(&cluster, &["produce", "orders"], b"a\nb\n").ended("produce").0, Some(0));

    for (words, signal, code) in [
        (&["--count", "3"][..], Signal::INT, 130),
        (&["--count", "3"], Signal::TERM, 143),
        // A signal is the normal way to end `--follow`.
        (&["--follow"], Signal::INT, 0),
    ] {
        let mut run = Run::begin(&cluster, &[&["consume", "orders"], words].concat(), b"");
        support::wait("two records are printed", || (run.out() == "a\nb\n").then_some(()));
        run.program.signal(signal);
        let (ended, said) = run.ended("an interrupted consume");
        assert_eq!(ended, Some(code), "{words:?}: {said}");
        assert!(said.contains("2 records"), "{words:?}: {said}");
    }
}

/// The output blocks, as it does when piped into `less`.
#[test]
fn a_member_whose_output_stands_still_for_a_while_stays_one() {
    let _turn = support::turn();
    let cluster = Cluster::one("\n[groups]\nsession_grace_ms = 1000\n");
    cluster.run(&["topic", "create", "orders"]);
    // Much more than a pipe holds.
    let lines: String = (0..20_000).map(|n| format!("{n:0100}\n")).collect();
    assert_eq!(Run::begin(&cluster, &["produce", "orders"], lines.as_bytes()).ended("produce").0, Some(0));

    let mut command = cluster.command(&["consume", "orders", "-g", "billing"]);
    let mut member = Program(command.stdout(Stdio::piped()).spawn().unwrap());
    let members = || {
        let said = String::from_utf8(cluster.try_run(&["-o", "json", "group", "describe", "billing"]).stdout).unwrap();
        serde_json::from_str::<serde_json::Value>(&said)
            .map_or(Vec::new(), |group| group["members"].as_array().unwrap().iter().map(ToString::to_string).collect())
    };

    let mut out = member.0.stdout.take().unwrap();
    let held = || rustix::io::ioctl_fionread(&out).unwrap();
    support::wait("the pipe is full", || {
        let before = held();
        std::thread::sleep(Duration::from_millis(300));
        (before > 0 && held() == before).then_some(())
    });

    // Several session timeouts.
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(members().len(), 1);

    let mut read = String::new();
    out.read_to_string(&mut read).unwrap();
    assert!(read == lines, "expected each line once, got {} of {} bytes", read.len(), lines.len());
    assert!(member.ended("consume exits at the end of the topic").success());
}

#[test]
fn a_reader_that_waits_gets_what_comes_to_partitions_that_are_added() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);
    let send = |line: &[u8], partition| {
        let words = ["produce", "orders", "--partition", partition];
        assert_eq!(Run::begin(&cluster, &words, line).ended("produce").0, Some(0));
    };

    send(b"a\n", "0");
    // A separate output file, since each `CliRun` overwrites the previous one's.
    let out = cluster.dir.path().join("followed");
    let mut command = cluster.command(&["consume", "orders", "--count", "2"]);
    let mut follower = Program(command.stdout(fs::File::create(&out).unwrap()).spawn().unwrap());
    let printed = || fs::read_to_string(&out).unwrap();
    support::wait("the first record is printed", || (printed() == "a\n").then_some(()));

    cluster.run(&["topic", "alter", "orders", "--partitions", "2"]);
    send(b"b\n", "1");
    assert!(follower.ended("consume reaches its count").success());
    assert_eq!(printed(), "a\nb\n");
}

#[test]
fn a_group_gives_again_what_lay_in_the_pipe_of_a_reader_that_ended() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);
    let lines: String = (0..50_000).map(|n| format!("{n}\n")).collect();
    assert_eq!(Run::begin(&cluster, &["produce", "orders"], lines.as_bytes()).ended("produce").0, Some(0));
    let mut command = cluster.command(&["consume", "orders", "-g", "billing"]);
    let mut consume = Program(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut first = [0; 2];
    consume.0.stdout.take().unwrap().read_exact(&mut first).unwrap();
    assert_eq!(&first, b"0\n");
    assert!(consume.ended("consume into a closed pipe").success());
    let rest = cluster.run(&["consume", "orders", "-g", "billing"]);
    assert!(rest.ends_with("\n49999\n") && ["0", "1"].contains(&rest.lines().next().unwrap()), "{:.40}", rest);
}

#[test]
fn a_group_gives_again_the_last_lines_of_an_output_that_fitted_the_pipe() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    cluster.run(&["topic", "create", "orders"]);
    assert_eq!(Run::begin(&cluster, &["produce", "orders"], b"a\nb\nc\n").ended("produce").0, Some(0));
    let mut command = cluster.command(&["consume", "orders", "-g", "billing"]);
    let mut consume = Program(command.stdout(Stdio::piped()).spawn().unwrap());
    consume.0.stdout.take().unwrap().read_exact(&mut [0; 2]).unwrap();
    assert!(consume.ended("consume into a closed pipe").success());

    // A program may also read only when the command has ended.
    let mut consume = Program(command.spawn().unwrap());
    assert!(consume.ended("consume into an unread pipe").success());
    assert_eq!(std::io::read_to_string(consume.0.stdout.take().unwrap()).unwrap(), "b\nc\n");
    assert_eq!(cluster.run(&["consume", "orders", "-g", "billing"]), "");
}

#[test]
fn a_writer_that_is_stopped_waits_for_what_it_took() {
    let _turn = support::turn();
    let cluster = Cluster::one("");
    let taken = |said: &str| said.split_once(" record").and_then(|(count, _)| count.parse::<usize>().ok());
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let topic = format!("orders-{code}");
        cluster.run(&["topic", "create", &topic]);
        // With this linger, nothing is sent before the signal.
        let (mut run, mut stdin) = Run::open(&cluster, &["produce", &topic, "--linger-ms", "600000"]);
        stdin.write_all(b"one\ntwo\n").unwrap();
        support::wait("both lines are read", || (rustix::io::ioctl_fionread(&stdin).unwrap() == 0).then_some(()));

        run.program.signal(signal);
        let (ended, said) = run.ended("an interrupted produce");
        assert_eq!(ended, Some(code), "{said}");
        let found = cluster.run(&["consume", &topic]).lines().count();
        assert_eq!(taken(&said), Some(found), "{said}");
    }
}

#[test]
fn chaos_is_the_program_beside_it_and_ends_with_it() {
    // No other test may fork while the script is open for writing.
    let _turn = support::turn();
    let dir = tempfile::tempdir_in(Path::new(BINARY).parent().unwrap()).unwrap();
    let program = dir.path().join("highwater");
    let chaos = dir.path().join("highwater-chaos");
    fs::hard_link(BINARY, &program).unwrap();
    fs::write(&chaos, "#!/bin/sh\necho \"$$ $*\"\nexit 3\n").unwrap();
    fs::set_permissions(&chaos, fs::Permissions::from_mode(0o755)).unwrap();

    for (words, passed) in [
        (&["chaos", "--kill", "any"][..], "run --kill any"),
        (&["-o", "json", "chaos", "--kill", "any"], "run --kill any --json"),
        (&["-o", "json", "chaos", "--json"], "run --json"),
    ] {
        let mut command = Command::new(&program);
        command.args(["--cluster", "dev.toml"]).args(words).stdout(Stdio::piped());
        let run = command.spawn().unwrap();
        let id = run.id();
        let output = run.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(3));
        // The process id is unchanged, so signals reach the other program.
        assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{id} {passed} --cluster dev.toml\n"));
    }
}
