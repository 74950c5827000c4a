//! A cluster that has grown from one seed, whose seed then loses its disk.

use crate::support::{self, Cluster};
use std::fs;

/// Returns a cluster of three nodes with node 1 as its only seed, and a topic with one record.
fn grown_cluster() -> Cluster {
    let mut cluster = Cluster::start_one_node("\n[log]\nwal_file_bytes = 4194304\n");
    cluster.add_nodes(2);
    cluster.run(&["topic", "create", "orders", "--replication-factor", "3"]);
    fs::write(cluster.dir.path().join("lines"), "kept\n").unwrap();
    cluster.run(&["produce", "orders", "--file", "lines"]);
    // Only once the new nodes vote everywhere.
    support::wait_until("node 1 may stop", || {
        cluster.try_run(&["cluster", "safe-to-stop", "1"]).status.success().then_some(())
    });
    cluster
}

/// Stops all nodes, and lets node 1 found a second cluster with an empty disk.
fn found_second_cluster(cluster: &mut Cluster) {
    cluster.kill_all();
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.start(1);
    cluster.wait_until_ready();
}

#[test]
fn wiped_sole_seed_joins_its_running_cluster_and_the_checks_have_warned() {
    let _guard = support::run_exclusively();
    let mut cluster = grown_cluster();
    for line in ["doctor --config node-1.toml", "config check node-1.toml node-2.toml", "config check node-3.toml"] {
        let output = cluster.try_run(&line.split(' ').collect::<Vec<_>>());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains("node 1 is the only seed"), "{line}: {text}");
    }

    cluster.kill(1);
    support::wait_until("the others dial node 1", || {
        let status = cluster.try_run(&["--cluster", "node-2.toml", "cluster", "status"]);
        String::from_utf8(status.stdout).unwrap().contains("unreachable").then_some(())
    });
    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.start(1);
    cluster.wait_until_ready();
    assert_eq!(cluster.read_log(1).matches("creating a new cluster").count(), 1);
    assert_eq!(cluster.run(&["consume", "orders", "--from", "earliest"]), "kept\n");
}

#[test]
fn second_cluster_of_a_wiped_sole_seed_stops_when_the_first_returns_and_serves_no_more_after_a_restart() {
    let _guard = support::run_exclusively();
    let mut cluster = grown_cluster();
    found_second_cluster(&mut cluster);

    (2..=3).for_each(|node| cluster.start(node));
    assert!(!cluster.wait_for_exit(1).success());
    let log = cluster.read_log(1);
    assert!(log.contains("belongs to a second cluster") && log.contains("move the data directory aside"), "{log}");

    cluster.start(1);
    assert!(!cluster.wait_for_exit(1).success());
    assert!(!cluster.read_log(1)[log.len()..].contains("serving"));

    fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.start(1);
    cluster.wait_until_ready();
    assert_eq!(cluster.run(&["consume", "orders", "--from", "earliest"]), "kept\n");
}

#[test]
fn node_of_another_cluster_that_only_names_a_new_cluster_as_its_seed_does_not_stop_it() {
    let _guard = support::run_exclusively();
    let mut cluster = grown_cluster();

    // The new node 1 has other peer ports than the old cluster's, and node 2's config points to those.
    let old_port = cluster.node(1).native.port();
    let new_port = support::free_ports(1)[0];
    for node in [1, 2] {
        let mut text = fs::read_to_string(cluster.config_path(node)).unwrap();
        for offset in [1, 2] {
            text = text.replace(&format!(":{}\"", old_port + offset), &format!(":{}\"", new_port + offset));
        }
        fs::write(cluster.config_path(node), text).unwrap();
    }
    found_second_cluster(&mut cluster);

    cluster.start(2);
    support::wait_until("node 2 is rejected", || cluster.read_log(2).contains("cluster id mismatch").then_some(()));
    cluster.run(&["topic", "create", "fresh"]);
    cluster.run(&["produce", "fresh", "--file", "lines"]);
    assert!(!cluster.read_log(1).contains("second cluster"));
}
