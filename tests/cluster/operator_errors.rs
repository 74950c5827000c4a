//! Operator errors that a node must detect: a restored disk, world-readable files and keys, a low limit of file
//! descriptors.

use crate::support::{self, BINARY, Cluster};
use rustix::process::Signal;
use std::{fs, io::Write as _, os::unix::fs::PermissionsExt as _, process::Command};

#[test]
fn peers_reject_a_node_restored_from_an_outdated_backup_until_its_latest_data_is_put_back() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_three_nodes("\n[log]\nwal_file_bytes = 8388608\n");
    let data = cluster.data_dir(2);
    let older = data.with_extension("older");
    let newest = data.with_extension("newest");
    cluster.stop(2, Signal::INT);
    assert!(Command::new("cp").arg("-a").args([&data, &older]).status().unwrap().success());

    // Starts node 2 with a fresh log, and returns whether both peers accept it.
    let is_accepted = |cluster: &mut Cluster| {
        fs::remove_file(cluster.dir.path().join("node-2.log")).unwrap();
        cluster.start(2);
        let is_accepted = support::wait_until("the peers respond", || {
            let log = cluster.read_log(2);
            let is_connected = [1, 3].iter().all(|peer| log.contains(&format!("connected to peer node={peer}")));
            (is_connected || log.contains("restarting will not fix this")).then_some(is_connected)
        });
        cluster.stop(2, Signal::INT);
        is_accepted
    };

    assert!(is_accepted(&mut cluster));
    // Both peers write this entry after their records of that start, which makes those durable.
    support::runtime()
        .block_on(async { support::create_topic(&cluster.client().await, &support::topic("t"), 1).await });
    for id in [1, 3] {
        cluster.stop(id, Signal::INT);
        cluster.start(id);
    }
    cluster.wait_until_ready();

    fs::rename(&data, &newest).unwrap();
    fs::rename(&older, &data).unwrap();
    assert_eq!([(); 3].map(|()| is_accepted(&mut cluster)), [false; 3]);
    let pages = [1, 3]
        .map(|id| support::wait_until("metrics", || support::http_get(cluster.node(id).http, "/metrics")).1)
        .concat();
    assert!(pages.contains("highwater_connections_refused_total{reason=\"peer_port\"}"), "{pages}");

    fs::rename(&data, &older).unwrap();
    fs::rename(&newest, &data).unwrap();
    assert!(is_accepted(&mut cluster));

    // The operator can override the check.
    fs::rename(&data, &newest).unwrap();
    fs::rename(&older, &data).unwrap();
    cluster.kill_all();
    (1..=3).for_each(|id| crate::restore::start_accepting_older_copies(&mut cluster, id));
    cluster.wait_until_ready();
    cluster.stop(2, Signal::INT);
    assert!(is_accepted(&mut cluster));
}

#[test]
fn node_restored_from_an_outdated_backup_is_rejected_even_after_restarting_without_peers() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_three_nodes("\n[log]\nwal_file_bytes = 8388608\n");
    let data = cluster.data_dir(2);
    let older = data.with_extension("older");
    cluster.stop(2, Signal::INT);
    assert!(Command::new("cp").arg("-a").args([&data, &older]).status().unwrap().success());

    // Without node 3, node 2 gets ready only by what node 1 writes after it has seen this start.
    cluster.kill(3);
    cluster.start(2);
    cluster.wait_until_ready();
    cluster.stop(1, Signal::INT);
    cluster.kill(2);

    fs::remove_dir_all(&data).unwrap();
    fs::rename(&older, &data).unwrap();
    for _ in 0..2 {
        cluster.kill(2);
        cluster.start(2);
        support::wait_until("node 2 has started", || support::http_get(cluster.node(2).http, "/health"));
    }

    cluster.start(1);
    support::wait_until("node 2 is rejected", || {
        cluster.read_log(2).contains("restarting will not fix this").then_some(())
    });
}

#[test]
fn node_reloads_its_certificate_for_peer_connections_if_the_file_changes_during_startup() {
    let _guard = support::run_exclusively();
    let listener = "kind = 'native'\nbind = '127.0.0.1:0'\nclient_certificates = true\nclient_ca = 'clients.pem'";
    let mut cluster = Cluster::prepare(1, &format!("\n[[listener]]\n{listener}\n"));
    let tls = highwater::config::Config::load(&cluster.config_path(1)).unwrap().tls;
    let [ca, own, clients] = [tls.ca, tls.certificate, "clients.pem".into()].map(|file| cluster.dir.path().join(file));

    // A named pipe holds the start at the listeners, after the certificate was read for peers.
    assert!(Command::new("mkfifo").arg(&clients).status().unwrap().success());
    cluster.start(1);
    let path = clients.clone();
    let opening = std::thread::spawn(move || fs::File::create(path).unwrap());
    support::wait_until("the node reads the pipe", || opening.is_finished().then_some(()));

    fs::write(&own, fs::read_to_string(&own).unwrap() + "\n").unwrap();
    fs::remove_file(&clients).unwrap();
    fs::copy(&ca, &clients).unwrap();
    opening.join().unwrap().write_all(&fs::read(&ca).unwrap()).unwrap();
    cluster.wait_until_ready();
    support::wait_until("the new certificate is loaded", || {
        cluster.read_log(1).contains("reloaded the [tls] files for peer connections").then_some(())
    });
}

#[test]
fn starting_node_warns_about_loose_file_permissions_and_raises_its_open_file_limit() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_one_node("");
    let count_notices = |cluster: &Cluster| {
        let texts = ["the data directory is empty", "chmod 600", "chmod 700"];
        texts.map(|text| cluster.read_log(1).matches(text).count())
    };
    assert_eq!(count_notices(&cluster), [1, 0, 0]);
    assert!(cluster.read_log(1).contains("auth=\"none\""), "{}", cluster.read_log(1));

    cluster.stop(1, Signal::INT);
    for (path, mode) in [(cluster.dir.path().join("highwater-certs/node-1.key"), 0o644), (cluster.data_dir(1), 0o755)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -Sn 200; exec \"$0\" \"$@\"", BINARY]);
    cluster.start_with(limited, 1);
    cluster.wait_until_ready();
    assert_eq!(count_notices(&cluster), [1, 1, 1]);

    let limits = fs::read_to_string(format!("/proc/{}/limits", cluster.node(1).pid())).unwrap();
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let mut soft_and_hard = files.split_whitespace();
    assert_eq!(soft_and_hard.next(), soft_and_hard.next());
}

#[test]
fn cli_cluster_status_fails_while_the_node_has_not_joined_its_cluster() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::prepare(3, "");
    cluster.start(1);
    support::wait_until("status reports that the node has not joined", || {
        let status = cluster.try_run(&["cluster", "status"]);
        assert!(!status.status.success(), "{status:?}");
        String::from_utf8_lossy(&status.stderr).contains("has not joined its cluster").then_some(())
    });
}
