//! A node that cannot start reports the reason and the line to change; a peer with a false node id is rejected with a
//! reason.

use crate::support::{self, BINARY, ChildGuard, Cluster, topic};
use highwater::client::Record;
use highwater_raft::{
    NodeId,
    env::Env,
    transport::tls::{NodeIdentity, dns_name},
};
use quinn::crypto::rustls::QuicClientConfig;
use std::{
    fs,
    io::Read as _,
    net::{TcpListener, UdpSocket},
    process::{Command, Stdio},
    sync::Arc,
};

/// Runs `serve`, which must exit with code 1; returns its stderr.
fn serve_expecting_failure(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.dir.path().join(format!("{name}.toml"));
    fs::write(&path, text).unwrap();
    let mut command = Command::new(BINARY);
    command.arg("serve").arg("--config").arg(&path).current_dir(cluster.dir.path());
    let mut program =
        ChildGuard(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());

    let status = program.wait_for_exit(name);
    let mut stderr = String::new();
    program.0.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert_eq!(status.code(), Some(1), "{name}: {stderr}");
    assert!(!stderr.contains("panicked"), "{name}: {stderr}");
    stderr
}

#[test]
fn misconfigured_node_fails_to_start_and_reports_the_cause() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let good = fs::read_to_string(cluster.config_path(1)).unwrap();
    cluster.run(&["cert", "node", "--node", "2"]);
    let ports = support::free_ports(1);
    // Other ports and another directory, so that each case has only the intended error.
    let other = support::node_config(1, &ports, 1).replace("highwater-data/node-1", "other-data");
    let port = |offset: u16| format!("127.0.0.1:{}", ports[0] + offset);

    let cases = [
        ("unknown-key", other.replace("data_dir", "data_dri"), &["data_dri", "data_dir", ".toml:"][..]),
        ("unknown-table", other.clone() + "\n[pool]\nproduce_bytes = 1\n", &["pool", "pools"]),
        ("bad-value", other.replace("id = 1\n", "id = 0\n"), &["id"]),
        ("no-toml", "[cluster\n".into(), &[".toml:1"]),
        ("long-name", other.replace("name = \"highwater\"", &format!("name = \"{}\"", "x".repeat(41))), &["1 to 40"]),
        ("no-certificate", other.replace("node-1.pem", "nowhere.pem"), &["nowhere.pem", "the [tls] files"]),
        (
            "others-certificate",
            other.replace("certs/node-1.", "certs/node-2."),
            &["for node 2, expected node 1", "`node.id`"],
        ),
    ];
    for (name, text, expected) in &cases {
        let stderr = serve_expecting_failure(&cluster, name, text);
        eprintln!("{name}: {}", stderr.trim());
        for phrase in *expected {
            assert!(stderr.contains(phrase), "{name}: {phrase:?} is not in {stderr}");
        }
    }

    // Each of the four addresses is in use by another socket.
    for (name, offset) in [("native-in-use", 0), ("peer-in-use", 1), ("control-in-use", 2)] {
        let _taken = UdpSocket::bind(port(offset)).unwrap();
        let stderr = serve_expecting_failure(&cluster, name, &other);
        eprintln!("{name}: {}", stderr.trim());
        assert!(stderr.contains(&port(offset)) && stderr.contains("in use"), "{name}: {stderr}");
    }
    let taken = TcpListener::bind(port(3)).unwrap();
    let stderr = serve_expecting_failure(&cluster, "http-in-use", &other);
    assert!(stderr.contains(&port(3)) && stderr.contains("in use"), "{stderr}");
    drop(taken);

    let archive =
        format!("\n[archive]\nurl = \"file://{}/bucket\"\nkey_file = \"none.key\"\n", cluster.dir.path().display());
    assert!(serve_expecting_failure(&cluster, "no-archive-key", &(other.clone() + &archive)).contains("none.key"));
    assert!(!cluster.dir.path().join("other-data").exists(), "a node that fails its checks must write nothing");

    // Data directories: below a file, in use by another node, and not writable.
    fs::write(cluster.dir.path().join("file"), "").unwrap();
    let stderr = serve_expecting_failure(&cluster, "no-directory", &other.replace("other-data", "file/data"));
    eprintln!("no-directory: {}", stderr.trim());
    assert!(stderr.contains("file/data"), "{stderr}");
    let stderr =
        serve_expecting_failure(&cluster, "directory-in-use", &other.replace("other-data", "highwater-data/node-1"));
    eprintln!("directory-in-use: {}", stderr.trim());
    assert!(stderr.contains("highwater-data/node-1"), "{stderr}");
    let stderr = serve_expecting_failure(&cluster, "no-right", &other.replace("other-data", "/proc/other-data"));
    eprintln!("no-right: {}", stderr.trim());
    assert!(stderr.contains("/proc/other-data"), "{stderr}");

    // The running node, whose directory was contended, is unaffected.
    support::wait_until("node 1 is ready", || {
        support::http_get(cluster.node(1).http, "/health/ready").filter(|it| it.0 == 200)
    });
    assert!(good.contains("127.0.0.1"));
}

/// A peer's first message on a connection.
#[derive(serde::Serialize)]
struct Hello {
    v: u16,
    c: &'static str,
    n: u32,
    b: u64,
    l: u8,
    a: &'static str,
    k: &'static str,
}

const CONTROL_LANE: (u16, u8) = (2, 0);
const DATA_LANE: (u16, u8) = (1, 1);

/// Dials a peer port of node 1 with the certificate of node 2, claiming to be `node`. `Err` holds node 1's reason for
/// closing the connection.
async fn send_hello(cluster: &Cluster, (port, lane): (u16, u8), node: u32) -> Result<(), String> {
    let read = |name: &str| fs::read(cluster.dir.path().join("highwater-certs").join(name)).unwrap();
    let ca_pem = read("ca.pem");
    let cert_pem = read("node-2.pem");
    let key_pem = read("node-2.key");
    let cluster_name = "highwater";
    let identity = NodeIdentity { cluster_name: cluster_name.into(), node: NodeId(2), ca_pem, cert_pem, key_pem };
    let tls = identity.credentials(&Env::real()).unwrap().client;
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));

    let mut address = cluster.node(1).native;
    address.set_port(address.port() + port);
    let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    let dialled = endpoint.connect_with(config, address, &dns_name(cluster_name, NodeId(1))).unwrap();
    let connection = dialled.await.expect("the certificate is valid");

    let hello = Hello { v: 1, c: cluster_name, n: node, b: 7, l: lane, a: "", k: "" };
    let hello = rmp_serde::to_vec_named(&hello).unwrap();
    let length = u32::try_from(hello.len()).unwrap().to_le_bytes();
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    send.write_all(&[&length[..], &hello].concat()).await.unwrap();

    let response = tokio::time::timeout(support::WAIT_TIMEOUT, receive.read_exact(&mut [0; 4]))
        .await
        .expect("no response in time");
    if response.is_ok() {
        return Ok(());
    }
    match connection.closed().await {
        quinn::ConnectionError::ApplicationClosed(close) => Err(String::from_utf8_lossy(&close.reason).into()),
        other => panic!("{other}"),
    }
}

#[test]
fn peer_whose_id_differs_from_its_certificate_is_rejected() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    cluster.run(&["cert", "node", "--node", "2"]);
    let runtime = support::runtime();
    let name = topic("orders");
    runtime.block_on(async {
        let client = cluster.client().await;
        support::create_topic(&client, &name, 1).await;

        for port in [DATA_LANE, CONTROL_LANE] {
            for claimed in [1, 3, 9] {
                let reason = send_hello(&cluster, port, claimed).await.expect_err("a false node id must be rejected");
                eprintln!("node 2 as node {claimed}: {reason}");
                let expected = format!("HELLO has node {claimed}, the certificate node 2");
                assert!(reason.contains(&expected) && reason.contains("check node.id"), "{reason}");
            }
            assert_eq!(send_hello(&cluster, port, 2).await, Ok(()), "the same HELLO with the true node id is accepted");
        }

        // The node keeps serving.
        let record = Record::new(name.clone(), "after").partition(0);
        client.producer().build().send(record).await.unwrap().await.unwrap();
    });

    support::wait_until("node 1 is ready", || {
        support::http_get(cluster.node(1).http, "/health/ready").filter(|it| it.0 == 200)
    });
    assert!(!cluster.read_log(1).contains("panicked"), "{}", cluster.read_log(1));
}
