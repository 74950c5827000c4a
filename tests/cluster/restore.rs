//! Copies of a data directory: one that replaces a node's disk, and one that runs alongside its node.

use crate::support::{self, BINARY, ChildGuard, Cluster};
use rustix::process::Signal;
use std::{
    fs,
    process::{Command, Stdio},
};

/// Starts a node with `--accept-older-copies`.
pub(crate) fn start_accepting_older_copies(cluster: &mut Cluster, id: u32) {
    let mut command = Command::new("sh");
    command.args(["-c", "exec \"$0\" \"$@\" --accept-older-copies", BINARY]);
    cluster.start_with(command, id);
}

/// Returns a stopped cluster: nodes 1 and 2 have acknowledged the record `kept`, then node 2 was restored from its
/// backup.
fn cluster_with_restored_node() -> Cluster {
    let mut cluster = Cluster::start_three_nodes("\n[log]\nwal_file_bytes = 8388608\n");
    cluster.run(&["topic", "create", "t", "--partitions", "1"]);
    produce(&cluster, 1, "first");
    support::runtime().block_on(async { support::wait_until_healthy(&cluster.client().await).await });
    cluster.kill_all();
    let data = cluster.data_dir(2);
    assert!(Command::new("cp").arg("-a").args([&data, &data.with_extension("backup")]).status().unwrap().success());
    produce_on_two_nodes(&mut cluster, [1, 2], "kept");
    restore_backup(&cluster);
    cluster
}

fn restore_backup(cluster: &Cluster) {
    let data = cluster.data_dir(2);
    fs::remove_dir_all(&data).unwrap();
    assert!(Command::new("cp").arg("-a").args([&data.with_extension("backup"), &data]).status().unwrap().success());
}

/// Runs two nodes until they have acknowledged a record.
fn produce_on_two_nodes(cluster: &mut Cluster, ids: [u32; 2], value: &str) {
    ids.into_iter().for_each(|id| cluster.start(id));
    cluster.wait_until_ready();
    produce(cluster, ids[0], value);
    cluster.kill_all();
}

fn produce(cluster: &Cluster, id: u32, value: &str) {
    let input = cluster.dir.path().join("input");
    fs::write(&input, value).unwrap();
    let mut command = cluster.command(&["produce", "t"]);
    command.env("HIGHWATER_CLUSTER", cluster.config_path(id)).stdin(Stdio::from(fs::File::open(input).unwrap()));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Starts two nodes with new logs, and returns whether the second one rejects the first one for this `reason`.
fn is_rejected(cluster: &mut Cluster, [id, peer]: [u32; 2], reason: &str) -> bool {
    cluster.kill_all();
    for id in [id, peer] {
        fs::remove_file(cluster.dir.path().join(format!("node-{id}.log"))).unwrap();
        cluster.start(id);
    }
    support::wait_until("the peer responds", || {
        let log = cluster.read_log(id);
        let is_connected = log.contains(&format!("connected to peer node={peer}"));
        (is_connected || log.contains(reason)).then_some(!is_connected)
    })
}

#[test]
fn nodes_whose_logs_diverged_after_a_restore_reject_each_other_until_an_operator_intervenes() {
    let _guard = support::run_exclusively();
    let mut cluster = cluster_with_restored_node();
    [2, 3].into_iter().for_each(|id| cluster.start(id));
    cluster.wait_until_ready();

    // A rejection by a single peer does not stop a node that is part of a majority.
    cluster.start(1);
    support::wait_until("node 2 logs the rejection", || {
        cluster.read_log(2).contains("a peer knows another copy").then_some(())
    });
    cluster.kill(1);
    produce(&cluster, 2, "other");

    assert!(is_rejected(&mut cluster, [3, 1], "two histories"), "node 1 must not accept entries of the other history");
    assert!(is_rejected(&mut cluster, [1, 3], "two histories"));

    cluster.kill_all();
    restore_backup(&cluster);
    fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    (1..=3).for_each(|id| start_accepting_older_copies(&mut cluster, id));
    cluster.wait_until_ready();
    assert_eq!(cluster.run(&["consume", "t"]), "first\nkept\n");
}

#[test]
fn node_restored_from_an_outdated_backup_exits_and_refuses_to_restart() {
    let _guard = support::run_exclusively();
    let mut cluster = cluster_with_restored_node();
    assert!(is_rejected(&mut cluster, [2, 1], "older copy"));
    assert!(!cluster.wait_for_exit(2).success());

    cluster.kill(1);
    cluster.start(2);
    assert!(!cluster.wait_for_exit(2).success(), "the stale copy must not start: it could form a majority with node 3");

    fs::remove_dir_all(cluster.data_dir(2)).unwrap();
    (1..=3).for_each(|id| cluster.start(id));
    cluster.wait_until_ready();
    assert_eq!(cluster.run(&["consume", "t"]), "first\nkept\n");
}

#[test]
fn operator_override_that_accepts_peers_restored_from_outdated_backups_survives_a_restart() {
    let _guard = support::run_exclusively();
    let mut cluster = cluster_with_restored_node();
    start_accepting_older_copies(&mut cluster, 1);
    support::wait_until("node 1 has started", || support::http_get(cluster.node(1).http, "/health"));
    cluster.stop(1, Signal::INT);
    assert!(!is_rejected(&mut cluster, [2, 1], "older copy"));
}

#[test]
fn node_exits_when_another_node_with_the_same_id_is_already_running() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_three_nodes("\n[log]\nwal_file_bytes = 8388608\n");
    cluster.kill_all();
    let data = cluster.data_dir(1);
    let dir = cluster.dir.path().to_owned();
    assert!(Command::new("cp").arg("-a").args([&data, &dir.join("copy")]).status().unwrap().success());
    (1..=3).for_each(|id| cluster.start(id));
    cluster.wait_until_ready();

    let ports = [support::free_ports(1)[0], cluster.node(2).native.port(), cluster.node(3).native.port()];
    fs::write(dir.join("copy.toml"), support::node_config(1, &ports, 3).replace("highwater-data/node-1", "copy"))
        .unwrap();
    let mut command = cluster.command(&["serve", "--config", "copy.toml"]);
    let mut copy = ChildGuard(command.stderr(fs::File::create(dir.join("copy.log")).unwrap()).spawn().unwrap());
    assert!(!copy.wait_for_exit("the copy exits").success());
    let log = fs::read_to_string(dir.join("copy.log")).unwrap();
    assert!(log.contains("duplicate node id: node 1 is running at"), "{log}");
    support::runtime().block_on(async { support::wait_until_healthy(&cluster.client().await).await });
}
