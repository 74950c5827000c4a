//! Behaviour that the manual describes in prose: supervision by `dev`, JSON output, start positions, and a cluster that
//! runs from config files.

use super::{
    page, read_page,
    terminal::{DevCluster, Terminal},
};
use crate::support::{self, ChildGuard, format_seconds, free_base_port};
use rustix::process::Signal;
use std::{
    collections::BTreeSet,
    fs,
    net::{TcpListener, UdpSocket},
    time::Instant,
};

#[test]
fn example_commands_that_the_dev_cluster_prints_at_startup_succeed() {
    let _guard = support::run_exclusively();
    let terminal = Terminal::new();
    let dev = DevCluster::start(&terminal);
    let readme = read_page("README.md");

    let commands: Vec<&str> = dev.banner.lines().filter(|line| line.contains(" highwater ")).map(str::trim).collect();
    assert_eq!(commands.len(), 4, "{}", dev.banner);
    for line in commands {
        assert!(readme.contains(line), "README.md lacks {line:?}");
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
    check_benchmarks(&terminal);
    check_positions_and_ack_levels(&terminal);
    check_invalid_config(&terminal);
    check_concurrent_workers(&terminal);
    dev.stop();
}

#[test]
fn dev_cluster_restarts_a_killed_node_and_stops_all_nodes_on_ctrl_c() {
    let _guard = support::run_exclusively();
    let terminal = Terminal::new();
    let dev = DevCluster::start(&terminal);
    let file = terminal.path("highwater-dev/dev.toml");

    let before = support::dev_pids(&file);
    support::kill(before[1]);
    let pids = support::wait_until("dev restarts the node", || {
        let pids = support::dev_pids(&file);
        (pids.len() == 3 && pids[1] != before[1]).then_some(pids)
    });
    assert_eq!((pids[0], pids[2]), (before[0], before[2]), "the other nodes must keep running");
    // `cluster status` fails while a node is down.
    support::wait_until("all three nodes are alive", || terminal.succeeds("highwater cluster status").then_some(()));

    let started = Instant::now();
    dev.stop();
    eprintln!("Ctrl-C: all stopped after {}", format_seconds(started.elapsed()));
    for pid in pids {
        let is_alive = rustix::process::test_kill_process(rustix::process::Pid::from_raw(pid).unwrap()).is_ok();
        assert!(!is_alive, "node process {pid} is still running");
    }

    // Without the cluster, commands print advice.
    let output = terminal.shell("cd bin && highwater cluster status").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && error.contains("highwater dev"), "{error}");
}

#[test]
fn all_nodes_of_a_dev_cluster_exit_when_their_supervisor_process_is_killed() {
    let _guard = support::run_exclusively();
    let terminal = Terminal::new();
    let port = free_base_port();
    let file = terminal.path("highwater-dev/dev.toml");

    // Nodes are detected by their ports, since reaping orphaned processes may take a while.
    let is_free =
        |port: u16| UdpSocket::bind(("127.0.0.1", port)).is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok();
    let free_port_count =
        || (0..3).flat_map(|node| (0..4).map(move |n| port + 10 * node + n)).filter(|port| is_free(*port)).count();

    // The second round checks that all ports are free again.
    for _ in 0..2 {
        // Probing a port binds it briefly, so the nodes must have started before that.
        let mut dev = DevCluster::start_at(&terminal, port).supervisor.process;
        support::wait_until("all nodes serve", || (free_port_count() == 0).then_some(()));

        let pids = support::dev_pids(&file);
        let started = Instant::now();
        dev.signal(Signal::KILL);
        assert!(!dev.wait_for_exit("SIGKILL").success());
        support::wait_until("no node serves", || (free_port_count() == 12).then_some(()));
        eprintln!("dev was killed: nodes {pids:?} exited after {}", format_seconds(started.elapsed()));
    }

    let log = fs::read_to_string(terminal.path("highwater-dev/node-1.log")).unwrap();
    assert_eq!(log.matches("supervisor exited").count(), 2, "{log}");
}

/// Checks that concurrent workers together process every record.
fn check_concurrent_workers(terminal: &Terminal) {
    terminal.run("highwater topic create jobs --queue workers && seq 100 | highwater produce jobs");
    let (out, _) = terminal.run(r#"highwater work jobs -g workers --workers 4 --drain -- sh -c 'read n; echo "$n"'"#);

    let done: BTreeSet<u32> = out.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(done, (1..=100).collect(), "{out}");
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
    let described = support::wait_until("all offsets are known", || {
        let described = terminal.run_json("topic describe orders");
        let is_known = described["partitions"].as_array()?.iter().all(|p| p["high_watermark"].is_u64());
        is_known.then_some(described)
    });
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
    let heading =
        format!("consumer group billing: 0 members, generation {}, starts at earliest, lag 0\n", group["generation"]);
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

    fs::write(terminal.path("keyed.txt"), "a:1\nb:2\n").unwrap();
    let sent = terminal.run_json("produce paid --file keyed.txt --key-separator :");
    assert_eq!((sent["acknowledged"].as_u64(), sent["failed"].as_u64()), (Some(2), Some(0)), "{sent}");
    assert!(terminal.run_json("topic delete paid").is_object());

    let created = terminal.run_json("cert ca --out other-certs");
    assert!(created[0]["certificate"].as_str().is_some_and(|file| file.ends_with("ca.pem")), "{created}");
    let checked = terminal.run_json("config check highwater-dev/node-1.toml");
    assert_eq!((checked[0]["node"].as_u64(), checked[0]["problems"].as_array().map(Vec::len)), (Some(1), Some(0)));
}

/// Checks the JSON fields of the benchmarks.
fn check_benchmarks(terminal: &Terminal) {
    let results = terminal.run_json("bench latency --records 20");
    assert!(results["disk"]["p50_ms"].is_number() && results["to_hand"]["p50_ms"].is_number(), "{results}");
    assert!(results["before_ack"].as_u64() <= Some(20) && results["wake_up"]["p50_ms"].is_number(), "{results}");
    let probed = results["disk"]["directory"].as_str().unwrap();
    assert!(probed.ends_with("highwater-dev/node-1"), "expected a node's data directory: {probed}");
    let results = terminal.run_json("bench consume --megabytes 1");
    assert!(results["disk"]["p50_ms"].is_number() && results["write_mb_per_s"].is_number(), "{results}");
    let results = terminal.run_json("bench consume --topic orders");
    assert!(results["megabytes"].as_f64() > Some(0.0) && results["write_mb_per_s"].is_null(), "{results}");

    fs::write(terminal.path("peers"), PEER_RESULTS).unwrap();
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
    assert!(error.contains("new consumer group late starts at latest"), "{error}");

    for (level, expected) in
        [("leader", "1 record acknowledged by the leader only"), ("none", "1 record sent without acknowledgement")]
    {
        let (_, error) = terminal.run(&format!("echo {level} | highwater produce steps --ack {level}"));
        assert!(error.contains(expected), "{error}");
        // Neither level guarantees that consumers can read the record yet.
        support::wait_until(level, || {
            terminal.run("highwater consume steps --from 10").0.contains(level).then_some(())
        });
    }
    assert_eq!(terminal.run("highwater consume steps -g late").0, "leader\nnone\n");

    let out = terminal.path("followed");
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
}

/// Checks that `config check` reports problems by file and line.
fn check_invalid_config(terminal: &Terminal) {
    fs::write(terminal.path("bad.toml"), "[node]\nid = 1\ncolour = \"red\"\n").unwrap();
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

/// Returns the commands of the deployment page's section "On one machine".
fn deployment_commands() -> Vec<String> {
    let text = read_page("docs/operations/deployment.md");
    let (_, section) = text.split_once("# On one machine\n").expect("the page has this heading");
    let section = section.split("\n## ").next().unwrap();
    page::parse_blocks(section).into_iter().flat_map(|block| block.commands).collect()
}

#[test]
fn documented_deployment_commands_start_a_healthy_three_node_cluster() {
    let _guard = support::run_exclusively();
    let terminal = Terminal::new();
    let ports = support::free_ports(3);
    fs::create_dir(terminal.path("config")).unwrap();
    for id in 1..=3 {
        fs::write(terminal.path(format!("config/node-{id}.toml")), support::node_config(id, &ports, 3)).unwrap();
    }

    let (checked, _) = terminal.run("highwater config check config/node-1.toml config/node-2.toml config/node-3.toml");
    assert_eq!(checked.matches("no problems").count(), 3, "{checked}");

    let mut nodes = Vec::new();
    for line in deployment_commands() {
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
