use super::*;
use crate::types::NodeId;
use rustls::{
    ClientConnection, HandshakeKind, ServerConnection, client::Resumption, pki_types::ServerName,
    server::ServerSessionMemoryCache,
};
use std::time::SystemTime;

#[allow(clippy::disallowed_methods, reason = "rustls compares certificates with the real clock")]
fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    u64::try_from(since_epoch.as_millis()).unwrap()
}

fn authority(cluster: &str) -> Authority {
    Authority::create(cluster, 10, now_ms()).unwrap()
}

/// Runs a handshake in memory. The error names the side that failed first, and its reason.
fn handshake(server: ServerConfig, client: ClientConfig, dialled: &str) -> Result<(), String> {
    handshake_kind(server, client, dialled).map(|_| ())
}

fn handshake_kind(server: ServerConfig, client: ClientConfig, dialled: &str) -> Result<HandshakeKind, String> {
    let name = ServerName::try_from(dialled.to_owned()).unwrap();
    let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
    let mut server = ServerConnection::new(Arc::new(server)).unwrap();

    for _ in 0..4 {
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        server.read_tls(&mut bytes.as_slice()).unwrap();
        server.process_new_packets().map_err(|error| format!("server: {error}"))?;

        let mut bytes = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut bytes).unwrap();
        }
        client.read_tls(&mut bytes.as_slice()).unwrap();
        client.process_new_packets().map_err(|error| format!("client: {error}"))?;
    }

    assert!(!client.is_handshaking() && !server.is_handshaking());
    assert_eq!(client.alpn_protocol(), Some(ALPN_NATIVE));
    Ok(client.handshake_kind().unwrap())
}

fn node_server_config(ca: &Authority, clients: ClientCertificates) -> ServerConfig {
    let issued = ca.issue_node(NodeId(2), &["broker.example.org".into(), "10.1.2.3".into()], 5).unwrap();
    server_config(&issued.identity().unwrap(), &ca.roots().unwrap(), clients).unwrap()
}

#[test]
fn node_certificate_is_valid_for_all_host_names_and_ip_addresses_of_the_node() {
    let ca = authority("orders");
    for name in ["node-2.orders.highwater", "localhost", "127.0.0.1", "::1", "broker.example.org", "10.1.2.3"] {
        let client = client_config(&ca.roots().unwrap(), None).unwrap();
        assert_eq!(handshake(node_server_config(&ca, ClientCertificates::Ignored), client, name), Ok(()), "{name}");
    }
}

#[test]
fn tls_handshake_errors_state_their_cause() {
    let ca = authority("orders");
    let client = || client_config(&ca.roots().unwrap(), None).unwrap();
    let open_server = |ca: &Authority| node_server_config(ca, ClientCertificates::Ignored);
    let expired = Authority::create("orders", 20, now_ms() - 15 * 86_400_000).unwrap();
    let mutual_tls_server = node_server_config(&ca, ClientCertificates::Required);
    let untrusted = authority("orders").issue_client("shop", 5).unwrap().identity().unwrap();

    let errors = [
        handshake(open_server(&authority("orders")), client(), "localhost").unwrap_err(),
        handshake(open_server(&ca), client(), "node-3.orders.highwater").unwrap_err(),
        handshake(open_server(&expired), client_config(&expired.roots().unwrap(), None).unwrap(), "localhost")
            .unwrap_err()
            .split(':')
            .take(3)
            .collect(),
        handshake(mutual_tls_server.clone(), client(), "localhost").unwrap_err(),
        handshake(mutual_tls_server, client_config(&ca.roots().unwrap(), Some(&untrusted)).unwrap(), "localhost")
            .unwrap_err(),
    ];

    insta::assert_snapshot!(errors.join("\n"), @r#"
    client: invalid peer certificate: UnknownIssuer
    client: invalid peer certificate: certificate not valid for name "node-3.orders.highwater"; certificate is only valid for DnsName("node-2.orders.highwater"), DnsName("localhost"), IpAddress(127.0.0.1), IpAddress(0::1), DnsName("broker.example.org"), IpAddress(10.1.2.3) or UniformResourceIdentifier("highwater://orders/node/2")
    client invalid peer certificate certificate expired
    server: peer sent no certificates
    server: invalid peer certificate: UnknownIssuer
    "#);
}

#[test]
fn mutual_tls_server_accepts_both_client_certificates_and_node_certificates() {
    let ca = authority("orders");
    for issued in [ca.issue_client("shop", 5).unwrap(), ca.issue_node(NodeId(1), &[], 5).unwrap()] {
        let client = client_config(&ca.roots().unwrap(), Some(&issued.identity().unwrap())).unwrap();
        assert_eq!(handshake(node_server_config(&ca, ClientCertificates::Required), client, "localhost"), Ok(()));
    }
}

/// Client and server each reject resumption on their own, since the other side may be a different implementation.
#[test]
fn session_resumption_and_early_data_are_disabled() {
    let ca = authority("orders");
    let shop = ca.issue_client("shop", 5).unwrap().identity().unwrap();
    for (clients, identity) in [(ClientCertificates::Ignored, None), (ClientCertificates::Required, Some(&shop))] {
        let client = client_config(&ca.roots().unwrap(), identity).unwrap();
        let server = node_server_config(&ca, clients);
        let mut resuming_client = client.clone();
        let mut resuming_server = server.clone();
        resuming_client.resumption = Resumption::in_memory_sessions(8);
        resuming_server.session_storage = ServerSessionMemoryCache::new(8);
        resuming_server.send_tls13_tickets = 2;

        let handshake_twice = |server: &ServerConfig, client: &ClientConfig| {
            [(), ()].map(|()| handshake_kind(server.clone(), client.clone(), "localhost").unwrap())
        };
        let both_full = [HandshakeKind::Full, HandshakeKind::Full];
        assert_eq!(handshake_twice(&server, &client), both_full);
        assert_eq!(handshake_twice(&server, &resuming_client), both_full);
        assert_eq!(handshake_twice(&resuming_server, &client), both_full);
        assert_eq!(handshake_twice(&resuming_server, &resuming_client), [HandshakeKind::Full, HandshakeKind::Resumed]);
        assert!(!client.enable_early_data && server.max_early_data_size == 0);
    }
}

#[test]
fn client_certificate_is_rejected_as_server_certificate() {
    let ca = authority("orders");
    let identity = ca.issue_client("shop", 5).unwrap().identity().unwrap();
    let server = server_config(&identity, &ca.roots().unwrap(), ClientCertificates::Ignored).unwrap();
    assert!(handshake(server, client_config(&ca.roots().unwrap(), None).unwrap(), "localhost").is_err());
}

#[test]
fn certificate_authority_writes_owner_only_key_files_and_never_overwrites_an_existing_ca() {
    let directory = tempfile::tempdir().unwrap();
    let certs = directory.path().join("certs");
    let ca = authority("orders");
    let (certificate, key) = ca.write(&certs).unwrap();
    let before = std::fs::read(&key).unwrap();

    let other = authority("orders");
    assert_eq!(other.write(&certs), Err(TlsError::AuthorityExists { file: certificate.display().to_string() }));
    std::fs::remove_file(&certificate).unwrap();
    assert_eq!(other.write(&certs), Err(TlsError::AuthorityExists { file: key.display().to_string() }));
    assert_eq!(std::fs::read(&key).unwrap(), before);
    std::fs::write(&certificate, ca.certificate_pem()).unwrap();

    let loaded = Authority::read(&certs, "orders", now_ms()).unwrap();
    let issued = loaded.issue_node(NodeId(1), &[], 5).unwrap();
    let (certificate, node_key) = issued.write(&certs, "node-1").unwrap();
    issued.write(&certs, "node-1").unwrap();
    let identity = Identity::read(&certificate, &node_key).unwrap();
    let server = server_config(&identity, &loaded.roots().unwrap(), ClientCertificates::Ignored).unwrap();
    let client = client_config(&Roots::read(&certs.join("ca.pem")).unwrap(), None).unwrap();
    assert_eq!(handshake(server, client, "localhost"), Ok(()));

    #[cfg(unix)]
    for path in [&key, &node_key] {
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(std::fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    let mut names: Vec<_> =
        std::fs::read_dir(&certs).unwrap().map(|f| f.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    assert_eq!(names, ["ca.key", "ca.pem", "node-1.key", "node-1.pem"]);
}

#[test]
fn loading_a_ca_fails_if_it_belongs_to_another_cluster_or_its_key_does_not_match() {
    let directory = tempfile::tempdir().unwrap();
    let (certificate, key) = authority("orders").write(directory.path()).unwrap();
    let read_error = |cluster| Authority::read(directory.path(), cluster, now_ms()).err().unwrap();
    let expected_error =
        |cluster: &str| TlsError::OtherAuthority { file: certificate.display().to_string(), cluster: cluster.into() };
    assert_eq!(read_error("payments"), expected_error("payments"));
    let elsewhere = tempfile::tempdir().unwrap();
    let (_, other_key) = authority("orders").write(elsewhere.path()).unwrap();
    std::fs::copy(other_key, key).unwrap();
    assert_eq!(read_error("orders"), expected_error("orders"));
}

#[test]
fn tls_setup_rejects_invalid_names_unreadable_files_and_mismatched_keys() {
    for name in ["", "A", "a.b", "-a", "a-", &"x".repeat(41), "ä"] {
        assert!(Authority::create(name, 1, 0).is_err(), "{name:?}");
    }
    assert!(Authority::create(&"x".repeat(40), 1, 0).is_ok());

    let ca = authority("orders");
    for host in ["", "a b", "h:1", "[::1]"] {
        assert!(matches!(ca.issue_node(NodeId(1), &[host.into()], 1), Err(TlsError::Host { .. })), "{host:?}");
    }
    assert!(matches!(Roots::from_pem("no PEM"), Err(TlsError::Pem { what: "certificate", .. })));

    let a = ca.issue_node(NodeId(1), &[], 1).unwrap();
    let b = ca.issue_node(NodeId(1), &[], 1).unwrap();
    assert!(matches!(Identity::from_pem(&a.certificate_pem, &a.certificate_pem), Err(TlsError::Pem { .. })));
    let mixed = Identity::from_pem(&a.certificate_pem, &b.key_pem).unwrap();
    let error = server_config(&mixed, &ca.roots().unwrap(), ClientCertificates::Ignored).unwrap_err();
    assert!(matches!(error, TlsError::Refused { .. }), "{error}");

    let missing = Identity::read("no/such.pem".as_ref(), "no/such.key".as_ref()).unwrap_err();
    assert!(matches!(missing, TlsError::Read { .. }));
}

#[test]
fn expiry_and_client_name_are_read_from_certificate() {
    let ca = authority("orders");
    let identity = ca.issue_client("shop", 5).unwrap().identity().unwrap();
    let days = (identity.expires_at_s().unwrap() - now_ms() / 1_000 + 60) / 86_400;
    assert_eq!(days, 5);
    assert_eq!(name_in(&identity.chain[0]).unwrap(), "orders/client/shop");
}

/// When two clusters share a CA, as is common in companies, a listener rejects certificates that name the other
/// cluster.
#[test]
fn tls_listener_rejects_client_certificates_issued_for_another_cluster() {
    let ca = authority("a");
    let server = ca.issue_node(NodeId(1), &[], 5).unwrap().identity().unwrap();
    let roots = ca.roots().unwrap();
    let clients = Clients { cluster: "a".into(), roots: roots.clone(), revoked: Revoked::default(), unnamed: false };
    let try_handshake = |clients: &Clients, identity: &Identity| {
        let server = listener_config(&server, Some(clients)).unwrap();
        handshake(server, client_config(&roots, Some(identity)).unwrap(), "localhost")
    };
    let identity = |issued: Issued| issued.identity().unwrap();

    assert_eq!(try_handshake(&clients, &identity(ca.issue_client("shop", 5).unwrap())), Ok(()));
    assert_eq!(
        try_handshake(&clients, &identity(ca.issue_node(NodeId(2), &[], 5).unwrap())),
        Ok(()),
        "a node certificate works for clients too"
    );

    let other = identity(ca.issue_with_custom_uris(&["highwater://b/client/shop"]).unwrap());
    let error = try_handshake(&clients, &other).unwrap_err();
    assert!(error.contains(r#"the certificate is for cluster "b", expected "a""#), "{error}");

    let unnamed = identity(ca.issue_with_custom_uris(&[]).unwrap());
    let error = try_handshake(&clients, &unnamed).unwrap_err();
    assert!(error.contains(r#"has no client identity for cluster "a""#), "{error}");

    let allowing_unnamed = Clients { unnamed: true, ..clients };
    assert_eq!(try_handshake(&allowing_unnamed, &unnamed), Ok(()));
    assert!(
        try_handshake(&allowing_unnamed, &other).is_err(),
        "a certificate that names another cluster must still be rejected"
    );
}

#[test]
fn revoking_a_certificate_succeeds_despite_a_leftover_temporary_file() {
    let ca = authority("a");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("sold.pem");
    std::fs::write(&file, ca.issue_node(NodeId(1), &[], 5).unwrap().certificate_pem).unwrap();
    std::fs::create_dir(directory.path().join("revoked")).unwrap();
    std::fs::write(directory.path().join("revoked/0123.pem.new"), "-----BEGIN CERT").unwrap();
    Revoked::read(&ca.write_revoked(directory.path(), &[file]).unwrap()).unwrap();
}

#[test]
fn revoked_client_certificate_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let ca = authority("a");
    let other_ca = authority("b");
    let [revoked_client, valid_client] = ["sold", "kept"].map(|name| ca.issue_client(name, 5).unwrap());
    let server = ca.issue_node(NodeId(1), &[], 5).unwrap().identity().unwrap();

    let file = directory.path().join("revoked.pem");
    let lists = [
        ca.revoke(&[&revoked_client.certificate_pem]).unwrap(),
        other_ca.revoke(&[&valid_client.certificate_pem]).unwrap(),
    ];
    std::fs::write(&file, lists.concat()).unwrap();

    let roots = ca.roots().unwrap();
    let revoked = Revoked::read(&file).unwrap();
    let clients = Clients { cluster: "a".into(), roots: roots.clone(), revoked, unnamed: false };
    let try_handshake = |issued: &Issued| {
        let client = client_config(&roots, Some(&issued.identity().unwrap())).unwrap();
        handshake(listener_config(&server, Some(&clients)).unwrap(), client, "localhost")
    };

    assert!(try_handshake(&revoked_client).is_err());
    assert_eq!(try_handshake(&valid_client), Ok(()), "a revocation list applies only to its own CA");
}

#[test]
fn certificates_without_a_name_are_told_apart_by_their_serial_numbers() {
    let ca = authority("orders");
    let name = || name_in(&ca.issue_with_custom_uris(&[]).unwrap().identity().unwrap().chain[0]).unwrap();
    let (one, other) = (name(), name());
    assert!(one.starts_with("serial ") && one != other, "{one}, {other}");
}

#[test]
fn new_certificates_work_for_clients_without_ed25519_also_under_an_ed25519_ca() {
    let directory = tempfile::tempdir().unwrap();
    Authority::seeded("orders", u32::MAX, 1).unwrap().write(directory.path()).unwrap();
    let stored = Authority::read(directory.path(), "orders", now_ms()).unwrap();

    // Only the signature of the handshake is restricted: the mapping is what the client offers.
    let mut provider = highwater_quic::crypto_provider();
    let algorithms = &mut provider.signature_verification_algorithms;
    let offered = algorithms.mapping.iter().filter(|(scheme, _)| *scheme != rustls::SignatureScheme::ED25519);
    algorithms.mapping = offered.copied().collect::<Vec<_>>().leak();
    let provider = Arc::new(provider);

    for ca in [authority("orders"), stored] {
        let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
        let mut client = builder.unwrap().with_root_certificates(ca.roots().unwrap().0).with_no_client_auth();
        client.alpn_protocols = vec![ALPN_NATIVE.to_vec()];
        assert_eq!(handshake(node_server_config(&ca, ClientCertificates::Ignored), client, "localhost"), Ok(()));
    }
}
