//! Copies of a data directory: one that replaces a node's disk, and one that runs alongside its node.

use crate::support::{self, BINARY, Cluster, Program};
use rustix::process::Signal;
use std::{
    fs,
    process::{Command, Stdio},
};

/// Starts a node with `--accept-older-copies`.
pub(crate) fn start_accepting(cluster: &mut Cluster, id: u32) {
    let mut command = Command::new("sh");
    command.args(["-c", "exec \"$0\" \"$@\" --accept-older-copies", BINARY]);
    cluster.start_by(command, id);
}

/// Returns a stopped cluster: nodes 1 and 2 have acknowledged the record `kept`, then node 2 was restored from its
/// backup.
fn restored() -> Cluster {
    let mut cluster = Cluster::three("\n[log]\nwal_file_bytes = 8388608\n");
    cluster.run(&["topic", "create", "t", "--partitions", "1"]);
    produce(&cluster, 1, "first");
    support::runtime().block_on(async { support::settled(&cluster.client().await).await });
    cluster.kill_all();
    let data = cluster.data_of(2);
    assert!(Command::new("cp").arg("-a").args([&data, &data.with_extension("backup")]).status().unwrap().success());
    serve(&mut cluster, [1, 2], "kept");
    restore(&cluster);
    cluster
}

fn restore(cluster: &Cluster) {
    let data = cluster.data_of(2);
    fs::remove_dir_all(&data).unwrap();
    assert!(Command::new("cp").arg("-a").args([&data.with_extension("backup"), &data]).status().unwrap().success());
}

/// Runs two nodes until they have acknowledged a record.
fn serve(cluster: &mut Cluster, ids: [u32; 2], value: &str) {
    ids.into_iter().for_each(|id| cluster.start(id));
    cluster.ready();
    produce(cluster, ids[0], value);
    cluster.kill_all();
}

fn produce(cluster: &Cluster, id: u32, value: &str) {
    let input = cluster.dir.path().join("input");
    fs::write(&input, value).unwrap();
    let mut command = cluster.command(&["produce", "t"]);
    command.env("HIGHWATER_CLUSTER", cluster.config_of(id)).stdin(Stdio::from(fs::File::open(input).unwrap()));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Starts two nodes with new logs, and returns whether the second one rejects the first one for this `reason`.
fn is_refused(cluster: &mut Cluster, [id, by]: [u32; 2], reason: &str) -> bool {
    cluster.kill_all();
    for id in [id, by] {
        fs::remove_file(cluster.dir.path().join(format!("node-{id}.log"))).unwrap();
        cluster.start(id);
    }
    support::wait("the peer responds", || {
        let log = cluster.log_of(id);
        let is_connected = log.contains(&format!("connected node={by}"));
        (is_connected || log.contains(reason)).then_some(!is_connected)
    })
}

#[test]
fn two_histories_stay_apart_until_the_operator_chooses_one() {
    let _turn = support::turn();
    let mut cluster = restored();
    [2, 3].into_iter().for_each(|id| cluster.start(id));
    cluster.ready();

    // A rejection by a single peer does not stop a node that is part of a majority.
    cluster.start(1);
    support::wait("node 2 logs the rejection", || {
        cluster.log_of(2).contains("a peer knows another copy").then_some(())
    });
    cluster.kill(1);
    produce(&cluster, 2, "other");

    assert!(is_refused(&mut cluster, [3, 1], "two histories"), "node 1 must not accept entries of the other history");
    assert!(is_refused(&mut cluster, [1, 3], "two histories"));

    cluster.kill_all();
    restore(&cluster);
    fs::remove_dir_all(cluster.data_of(3)).unwrap();
    (1..=3).for_each(|id| start_accepting(&mut cluster, id));
    cluster.ready();
    assert_eq!(cluster.run(&["consume", "t"]), "first\nkept\n");
}

#[test]
fn a_refused_copy_ends_and_does_not_start_again() {
    let _turn = support::turn();
    let mut cluster = restored();
    assert!(is_refused(&mut cluster, [2, 1], "older copy"));
    assert!(!cluster.ended(2).success());

    cluster.kill(1);
    cluster.start(2);
    assert!(!cluster.ended(2).success(), "the stale copy must not start: it could form a majority with node 3");

    fs::remove_dir_all(cluster.data_of(2)).unwrap();
    (1..=3).for_each(|id| cluster.start(id));
    cluster.ready();
    assert_eq!(cluster.run(&["consume", "t"]), "first\nkept\n");
}

#[test]
fn accepting_older_copies_outlasts_a_restart() {
    let _turn = support::turn();
    let mut cluster = restored();
    start_accepting(&mut cluster, 1);
    support::wait("node 1 has started", || support::http(cluster.node(1).http, "/health"));
    cluster.stop(1, Signal::INT);
    assert!(!is_refused(&mut cluster, [2, 1], "older copy"));
}

#[test]
fn a_copy_that_runs_beside_its_node_ends() {
    let _turn = support::turn();
    let mut cluster = Cluster::three("\n[log]\nwal_file_bytes = 8388608\n");
    cluster.kill_all();
    let data = cluster.data_of(1);
    let dir = cluster.dir.path().to_owned();
    assert!(Command::new("cp").arg("-a").args([&data, &dir.join("copy")]).status().unwrap().success());
    (1..=3).for_each(|id| cluster.start(id));
    cluster.ready();

    let ports = [support::free_ports(1)[0], cluster.node(2).native.port(), cluster.node(3).native.port()];
    fs::write(dir.join("copy.toml"), support::config(1, &ports, 3).replace("highwater-data/node-1", "copy")).unwrap();
    let mut command = cluster.command(&["serve", "--config", "copy.toml"]);
    let mut copy = Program(command.stderr(fs::File::create(dir.join("copy.log")).unwrap()).spawn().unwrap());
    assert!(!copy.ended("the copy exits").success());
    let log = fs::read_to_string(dir.join("copy.log")).unwrap();
    assert!(log.contains("node 1 runs twice"), "{log}");
    support::runtime().block_on(async { support::settled(&cluster.client().await).await });
}
