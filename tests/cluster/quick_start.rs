//! Runs the commands in the documentation as a new user would type them.

use crate::support::{self, BINARY, ChildGuard, format_seconds};
use rustix::process::Signal;
use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader},
    net::{TcpListener, UdpSocket},
    os::unix::fs::symlink,
    path::Path,
    process::{Command, Stdio},
    time::Instant,
};

/// The lines of the shell blocks under a heading of a page.
fn documented_commands(page: &str, heading: &str) -> Vec<String> {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).unwrap();
    let section = text.split(&format!("\n## {heading}\n")).nth(1).unwrap().split("\n## ").next().unwrap();
    let blocks = section.split("```sh\n").skip(1).map(|block| block.split("\n```").next().unwrap());
    blocks.flat_map(str::lines).map(str::to_owned).collect()
}

/// A directory with the binary on the `PATH`, in which shell commands run as a user would type them.
struct Terminal {
    dir: tempfile::TempDir,
}

impl Terminal {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("bin")).unwrap();
        symlink(BINARY, dir.path().join("bin/highwater")).unwrap();
        Self { dir }
    }

    fn shell(&self, line: &str) -> Command {
        let path = format!("{}:{}", self.dir.path().join("bin").display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("sh");
        command.arg("-c").arg(line).current_dir(self.dir.path()).env("PATH", path).env_remove("HIGHWATER_CLUSTER");
        command
    }

    fn run(&self, line: &str) -> (String, String) {
        let output = self.shell(line).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        let out = text(output.stdout);
        let error = text(output.stderr);
        assert!(output.status.success(), "$ {line}\n{out}{error}");
        eprintln!("$ {line}");
        (out, error)
    }

    fn run_json(&self, line: &str) -> serde_json::Value {
        let (out, _) = self.run(&format!("highwater -o json {line}"));
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{line}: {error}\n{out}"))
    }
}

#[test]
fn readme_quick_start_works() {
    let _guard = support::run_exclusively();
    let terminal = Terminal::new();
    let lines = documented_commands("README.md", "Start");
    assert_eq!(lines[0], "cargo run --release -- dev");

    let started = Instant::now();
    let port = support::free_ports(3).into_iter().min().unwrap();
    // `dev` uses consecutive ports.
    let mut command = terminal.shell(&format!("exec highwater dev --port {port}"));
    let mut dev = ChildGuard(command.stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn().unwrap());
    let mut banner = String::new();
    let mut out = BufReader::new(dev.0.stdout.take().unwrap());
    while !banner.contains("Ctrl-C stops it") {
        assert_ne!(out.read_line(&mut banner).unwrap(), 0, "dev exited: {banner}");
    }
    eprintln!("dev is ready after {}", format_seconds(started.elapsed()));

    let (stream_commands, queue_commands) =
        lines.split_at(lines.iter().position(|line| line.contains("--queue")).unwrap());
    for line in &stream_commands[1..] {
        if line.starts_with("alias ") {
            continue;
        }
        assert!(banner.contains(line.trim()), "dev did not print {line:?}:\n{banner}");
        let (out, error) = terminal.run(line);
        match line {
            line if line.contains("produce") => assert!(error.contains("1,000 records acknowledged"), "{error}"),
            line if line.contains("consume") => {
                let mut numbers: Vec<u32> = out.lines().map(|n| n.parse().unwrap()).collect();
                numbers.sort_unstable();
                assert_eq!(numbers, (1..=1000).collect::<Vec<_>>());
                assert!(error.contains("starts at earliest"), "{error}");
            }
            line if line.contains("cluster status") => assert!(out.contains("controller"), "{out}"),
            _ => {}
        }
    }

    // Records that a consumer group has consumed are not delivered again.
    let (out, error) = terminal.run("highwater consume orders -g billing");
    assert_eq!(out, "", "{error}");
    check_json_output(&terminal);
    check_positions_and_ack_levels(&terminal);

    // A user would stop the worker with Ctrl-C; the test adds `--drain` instead.
    let worker_output: String =
        queue_commands.iter().map(|line| terminal.run(&line.replace(" -- ", " --drain -- ")).0).collect();
    let done: BTreeSet<u32> =
        worker_output.lines().filter_map(|line| line.strip_prefix("did ")?.parse().ok()).collect();
    assert_eq!(done, (1..=100).collect(), "{worker_output}");

    let file = terminal.dir.path().join("highwater-dev/dev.toml");
    let before = support::dev_pids(&file);
    support::kill(before[1]);
    let pids = support::wait_until("dev restarts the node", || {
        let pids = support::dev_pids(&file);
        (pids.len() == 3 && pids[1] != before[1]).then_some(pids)
    });
    assert_eq!((pids[0], pids[2]), (before[0], before[2]), "the other nodes were not restarted");
    // `cluster status` fails while a node is down.
    let is_healthy = || terminal.shell("highwater cluster status").output().unwrap().status.success();
    support::wait_until("all three nodes are alive", || is_healthy().then_some(()));

    let started = Instant::now();
    dev.signal(Signal::INT);
    let status = dev.wait_for_exit("dev stops");
    assert!(status.success(), "{status}");
    eprintln!("Ctrl-C: all stopped after {}", format_seconds(started.elapsed()));
    for pid in pids {
        let alive = rustix::process::test_kill_process(rustix::process::Pid::from_raw(pid).unwrap()).is_ok();
        assert!(!alive, "node process {pid} is still running");
    }

    // Without the cluster, commands print advice.
    let output = terminal.shell("cd bin && highwater cluster status").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && error.contains("highwater dev"), "{error}");
}

#[test]
fn killing_dev_stops_all_nodes() {
    let _guard = support::run_exclusively();
    let terminal = Terminal::new();
    let port = support::free_ports(3).into_iter().min().unwrap();
    let file = terminal.dir.path().join("highwater-dev/dev.toml");

    // Nodes are detected by their ports, since reaping orphaned processes may take a while.
    let is_free =
        |port: u16| UdpSocket::bind(("127.0.0.1", port)).is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok();
    let free_port_count =
        || (0..3).flat_map(|node| (0..4).map(move |n| port + 10 * node + n)).filter(|port| is_free(*port)).count();

    // The second round checks that all ports are free again.
    for _ in 0..2 {
        let mut command = terminal.shell(&format!("exec highwater dev --port {port}"));
        let out = terminal.dir.path().join("out");
        command.stdout(fs::File::create(&out).unwrap()).stderr(Stdio::inherit());
        let mut dev = ChildGuard(command.spawn().unwrap());
        // Probing a port binds it briefly, so wait until the nodes have started.
        support::wait_until("dev is ready", || {
            fs::read_to_string(&out).unwrap().contains("Ctrl-C stops it").then_some(())
        });
        support::wait_until("all nodes serve", || (free_port_count() == 0).then_some(()));

        let pids = support::dev_pids(&file);
        let started = Instant::now();
        dev.signal(Signal::KILL);
        assert!(!dev.wait_for_exit("SIGKILL").success());
        support::wait_until("no node serves", || (free_port_count() == 12).then_some(()));
        eprintln!("dev was killed: nodes {pids:?} exited after {}", format_seconds(started.elapsed()));
    }

    let log = fs::read_to_string(terminal.dir.path().join("highwater-dev/node-1.log")).unwrap();
    assert_eq!(log.matches("the supervisor is gone").count(), 2, "{log}");
}

/// Benchmark results of another broker.
const PEER_RESULTS: &str = r#"{"peer":"another","inflight":8,"size":1024,"partitions":1,"replicas":3,"acks_per_s":1.0,"mb_per_s":1.0,"p50_ms":1.0,"p99_ms":1.0,"p999_ms":1.0,"max_ms":1.0,"errors":0,"gap_ms":1.0}"#;

/// Checks that each command that prints results supports `-o json`.
fn check_json_output(terminal: &Terminal) {
    let created = terminal.run_json("topic create paid --partitions 2 --set retention.ms=86400000");
    assert_eq!((created["topic"].as_str(), created["partitions"].as_u64()), (Some("paid"), Some(2)), "{created}");
    let topics = terminal.run_json("topic list");
    assert_eq!(topics.as_array().unwrap().len(), 2, "{topics}");

    // The JSON has everything that the table shows.
    let described = terminal.run_json("topic describe orders");
    let ends = described["partitions"].as_array().unwrap().iter().map(|p| p["high_watermark"].as_u64().unwrap());
    assert_eq!(ends.sum::<u64>(), 1000, "{described}");
    let (table, _) = terminal.run("highwater topic describe orders");
    assert!(table.starts_with(&format!("topic orders, id {}\n", described["id"].as_str().unwrap())), "{table}");
    let settings = &terminal.run_json("topic describe paid")["settings"];
    assert_eq!(*settings, serde_json::json!([["retention.ms", "86400000"]]));
    assert!(terminal.run_json("topic alter paid --partitions 3").is_array());

    assert!(terminal.run_json("group list").as_array().unwrap().iter().any(|group| group["group"] == "billing"));
    let group = terminal.run_json("group describe billing");
    let lags = group["partitions"].as_array().unwrap().iter().map(|p| p["lag"].as_u64().unwrap());
    assert_eq!((lags.sum::<u64>(), group["lag"].as_u64()), (0, Some(0)), "{group}");
    assert_eq!((&group["start"], &group["members"]), (&"earliest".into(), &serde_json::json!([])), "{group}");
    let (table, _) = terminal.run("highwater group describe billing");
    let heading = format!("group billing: 0 members, generation {}, starts at earliest, lag 0\n", group["generation"]);
    assert!(table.starts_with(&heading), "{table}");
    assert_eq!(terminal.run_json("group reset billing --to earliest").as_array().unwrap().len(), 3);
    assert!(terminal.run_json("group delete billing").is_object());

    let status = terminal.run_json("cluster status");
    assert_eq!((status["nodes"].as_array().unwrap().len(), status["leaderless"].as_u64()), (3, Some(0)), "{status}");
    let (lines, _) = terminal.run("highwater -o json consume orders --count 3");
    assert_eq!(
        lines.lines().filter(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()).count(),
        3,
        "{lines}"
    );

    fs::write(terminal.dir.path().join("config-of-nobody.txt"), "a:1\nb:2\n").unwrap();
    let sent = terminal.run_json("produce paid --file config-of-nobody.txt --key-separator :");
    assert_eq!((sent["acknowledged"].as_u64(), sent["failed"].as_u64()), (Some(2), Some(0)), "{sent}");
    assert!(terminal.run_json("topic delete paid").is_object());

    let created = terminal.run_json("cert ca --out certs-of-nobody");
    assert!(created[0]["certificate"].as_str().is_some_and(|file| file.ends_with("ca.pem")), "{created}");
    let checked = terminal.run_json("config check highwater-dev/node-1.toml");
    assert_eq!((checked[0]["node"].as_u64(), checked[0]["problems"].as_array().map(Vec::len)), (Some(1), Some(0)));

    let results = terminal.run_json("bench latency --records 20");
    assert!(results["disk"]["p50_ms"].is_number() && results["to_hand"]["p50_ms"].is_number(), "{results}");
    assert!(results["before_ack"].as_u64() <= Some(20) && results["wake_up"]["p50_ms"].is_number(), "{results}");
    let probed = results["disk"]["directory"].as_str().unwrap();
    assert!(probed.ends_with("highwater-dev/node-1"), "probed where the nodes' data are: {probed}");
    let results = terminal.run_json("bench consume --megabytes 1");
    assert!(results["disk"]["p50_ms"].is_number() && results["write_mb_per_s"].is_number(), "{results}");
    let results = terminal.run_json("bench consume --topic orders");
    assert!(results["megabytes"].as_f64() > Some(0.0) && results["write_mb_per_s"].is_null(), "{results}");

    fs::write(terminal.dir.path().join("peers"), PEER_RESULTS).unwrap();
    let (lines, _) = terminal.run(
        "highwater -o json bench produce --inflight 8 --batch-bytes 4096 --partitions 2 --seconds 1 --warm 0 --beside peers",
    );
    let lines: Vec<serde_json::Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!((lines.len(), lines[1]["peer"].as_str()), (2, Some("another")), "{lines:?}");
    assert!(lines[0]["disk"]["p50_ms"].is_number() && lines[0]["inflight"] == 16, "{lines:?}");
    assert!(lines[0]["batch_bytes"].as_f64() > Some(2_000.0), "{lines:?}");
}

/// Checks start positions and acknowledgement levels.
fn check_positions_and_ack_levels(terminal: &Terminal) {
    terminal.run("highwater topic create steps");
    let (_, error) = terminal.run("seq 0 9 | highwater produce steps");
    assert!(error.contains("10 records acknowledged"), "{error}");
    assert_eq!(terminal.run("highwater consume steps --from 5").0, "5\n6\n7\n8\n9\n");
    let (out, error) = terminal.run("highwater consume steps -g late --from latest");
    assert_eq!(out, "", "{error}");
    assert!(error.contains("group late is new and starts at latest"), "{error}");

    for (level, expected) in
        [("leader", "1 record acknowledged by their leaders alone"), ("none", "1 record sent, acknowledged by nobody")]
    {
        let (_, error) = terminal.run(&format!("echo {level} | highwater produce steps --ack {level}"));
        assert!(error.contains(expected), "{error}");
        // Neither level guarantees that consumers can read the record yet.
        support::wait_until(level, || {
            terminal.run("highwater consume steps --from 10").0.contains(level).then_some(())
        });
    }
    assert_eq!(terminal.run("highwater consume steps -g late").0, "leader\nnone\n");

    let out = terminal.dir.path().join("followed");
    let mut follow = terminal.shell("exec highwater consume steps --from latest --follow");
    let mut follow = ChildGuard(follow.stdout(fs::File::create(&out).unwrap()).spawn().unwrap());
    let followed = || fs::read_to_string(&out).unwrap();
    // The consumer does not print its position, so produce until it prints a record.
    support::wait_until("a new record is printed", || {
        terminal.run("echo new | highwater produce steps");
        (!followed().is_empty()).then_some(())
    });
    assert!(followed().lines().all(|line| line == "new"), "expected only new records: {}", followed());
    follow.signal(Signal::INT);
    assert!(follow.wait_for_exit("Ctrl-C").success());

    fs::write(terminal.dir.path().join("bad.toml"), "[node]\nid = 1\ncolour = \"red\"\n").unwrap();
    let checked = terminal.shell("highwater config check bad.toml").output().unwrap();
    let error = String::from_utf8(checked.stderr).unwrap();
    assert_eq!(checked.status.code(), Some(1), "{error}");
    assert!(error.contains("bad.toml:3: unknown key `colour` in [node]"), "{error}");

    let checked = terminal.shell("highwater -o json config check bad.toml highwater-dev/node-1.toml").output().unwrap();
    assert_eq!(checked.status.code(), Some(1));
    let checked: serde_json::Value = serde_json::from_slice(&checked.stdout).unwrap();
    let expected = |n: usize| checked[n]["problems"].as_array().unwrap().iter().map(|p| p.as_str().unwrap());
    assert!(expected(0).any(|problem| problem.contains("bad.toml:3: unknown key `colour`")), "{checked}");
    assert_eq!(expected(1).count(), 0, "{checked}");
}

#[test]
fn documented_cluster_from_config_files_works() {
    let _guard = support::run_exclusively();
    let terminal = Terminal::new();
    let ports = support::free_ports(3);
    fs::create_dir(terminal.dir.path().join("config")).unwrap();
    for id in 1..=3 {
        fs::write(terminal.dir.path().join(format!("config/node-{id}.toml")), support::node_config(id, &ports, 3))
            .unwrap();
    }

    let (checked, _) = terminal.run("highwater config check config/node-1.toml config/node-2.toml config/node-3.toml");
    assert_eq!(checked.matches("no problems").count(), 3, "{checked}");

    let mut nodes = Vec::new();
    for line in documented_commands("config/README.md", "On one machine") {
        match line.as_str() {
            serve if serve.starts_with("highwater serve ") => {
                nodes.push(ChildGuard(terminal.shell(&format!("exec {serve} 2>{}.log", nodes.len())).spawn().unwrap()))
            }
            _ if line.contains("cluster status") => {
                let http = ports.iter().map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], port + 3)));
                for address in http {
                    support::wait_until("ready", || {
                        support::http_get(address, "/health/ready").filter(|response| response.0 == 200)
                    });
                }
                let (status, _) = terminal.run(&line);
                assert_eq!(status.matches("alive").count(), 3, "{status}");
            }
            _ => drop(terminal.run(&line)),
        }
    }

    assert_eq!(nodes.len(), 3);
    let page = support::http_get(std::net::SocketAddr::from(([127, 0, 0, 1], ports[0] + 3)), "/metrics").unwrap();
    assert!(page.0 == 200 && page.1.contains("highwater_build_info{"), "{page:?}");

    for node in &nodes {
        node.signal(Signal::INT);
    }
    for node in &mut nodes {
        assert!(node.wait_for_exit("a node stops").success());
    }
}
