use super::*;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};
use rustls::{
    ClientConnection, HandshakeKind, ServerConnection, pki_types::ServerName, server::ServerSessionMemoryCache,
};

/// A CA for tests.
pub(crate) struct TestCa {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    pub(crate) fn new() -> TestCa {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        TestCa { pem, issuer: Issuer::new(params, key) }
    }

    /// Issues a node's identity, valid until the end of `until_year`.
    pub(crate) fn identity_until(&self, cluster: &str, node: u32, until_year: i32) -> NodeIdentity {
        let node = NodeId(node);
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let mut params = CertificateParams::new(vec![dns_name(cluster, node)]).unwrap();
        params.subject_alt_names.push(SanType::URI(uri_name(cluster, node).try_into().unwrap()));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = date_time_ymd(2000, 1, 1);
        params.not_after = date_time_ymd(until_year, 12, 31);

        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        NodeIdentity {
            cluster_name: cluster.into(),
            node,
            ca_pem: self.pem.clone().into(),
            cert_pem: certificate.pem().into(),
            key_pem: key.serialize_pem().into(),
        }
    }

    pub(crate) fn identity(&self, cluster: &str, node: u32) -> NodeIdentity {
        self.identity_until(cluster, node, 2999)
    }

    /// Returns the new trust bundle: the CA, and a revocation list with the certificate of `identity`.
    fn bundle_revoking(&self, identity: &NodeIdentity) -> Vec<u8> {
        let certificate = CertificateDer::from_pem_slice(&identity.cert_pem).unwrap();
        let certificate = webpki::EndEntityCert::try_from(&certificate).unwrap();
        let revoked = RevokedCertParams {
            serial_number: SerialNumber::from_slice(certificate.serial()),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };

        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2999, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        format!("{}\n{}", self.pem, list.signed_by(&self.issuer).unwrap().pem().unwrap()).into()
    }
}

fn validation_result(identity: &NodeIdentity) -> String {
    match identity.credentials(&Env::real()) {
        Ok(_) => "accepted".into(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn node_explains_why_its_own_tls_certificate_is_invalid() {
    let ca = TestCa::new();
    let other = TestCa::new();
    let valid = ca.identity("prod", 1);
    assert_eq!(validation_result(&valid), "accepted");

    let prefix = "peers will reject this node's own certificate: ";
    let cases = [
        (
            NodeIdentity { ca_pem: other.pem.clone().into(), ..valid.clone() },
            format!(
                "{prefix}the certificate of node 1 is signed by another CA: all nodes need the same ca.pem and \
                 certificates signed by that CA"
            ),
        ),
        (
            NodeIdentity { node: NodeId(2), ..valid.clone() },
            format!(
                "{prefix}the certificate is for node 1, expected node 2: check node ids, addresses and certificates"
            ),
        ),
        (
            NodeIdentity { cluster_name: "test".into(), ..valid.clone() },
            format!(
                "{prefix}the certificate is for cluster \"prod\", expected \"test\": check cluster.name and certificates"
            ),
        ),
        (
            NodeIdentity { cluster_name: "Prod".into(), ..valid.clone() },
            "invalid cluster name \"Prod\": expected 1 to 40 lower-case letters, digits or inner hyphens".into(),
        ),
    ];
    for (identity, expected) in cases {
        assert_eq!(validation_result(&identity), expected);
    }

    let expired = validation_result(&ca.identity_until("prod", 1, 2019));
    assert!(expired.starts_with(&format!("{prefix}the certificate of node 1 expired ")), "{expired}");

    let key_mismatch = validation_result(&NodeIdentity { key_pem: ca.identity("prod", 1).key_pem, ..valid.clone() });
    assert!(key_mismatch.starts_with("certificate and private key do not match"), "{key_mismatch}");

    let not_pem = validation_result(&NodeIdentity { cert_pem: b"nothing".to_vec(), ..valid });
    assert!(not_pem.contains("failed to parse node certificate as PEM"), "{not_pem}");
}

#[test]
fn cluster_name_and_node_id_are_extracted_from_tls_certificate() {
    let identity = TestCa::new().identity("prod", 7);
    let certificate = CertificateDer::from_pem_slice(&identity.cert_pem).unwrap();
    assert_eq!(node_in_certificate(&certificate), Some(("prod".into(), NodeId(7))));
    let error = rustls::Error::from(NotTrusted::NoNode).to_string();
    assert_eq!(extract_reason(&error), NotTrusted::NoNode.to_string());
    assert_eq!(extract_reason("timed out"), "timed out");
}

#[test]
fn tls_handshake_rejects_revoked_node_certificate_from_both_client_and_server() {
    let ca = TestCa::new();
    let revoked = ca.identity("prod", 2);
    let valid = ca.identity("prod", 1);
    let trusting = NodeIdentity { ca_pem: ca.bundle_revoking(&revoked), ..valid };
    let [old, new] = [&revoked, &trusting].map(|identity| identity.credentials(&Env::real()).unwrap());

    let handshake = |client: &ClientConfig, server: &ServerConfig, node| {
        let name = ServerName::try_from(dns_name("prod", NodeId(node))).unwrap();
        let mut client = ClientConnection::new(Arc::new(client.clone()), name).unwrap();
        let mut server = ServerConnection::new(Arc::new(server.clone())).unwrap();
        let mut result = Ok(());
        for _ in 0..4 {
            let mut bytes = Vec::new();
            while client.wants_write() {
                client.write_tls(&mut bytes).unwrap();
            }
            server.read_tls(&mut bytes.as_slice()).unwrap();
            result = result.and(server.process_new_packets().map(drop));

            let mut bytes = Vec::new();
            while server.wants_write() {
                server.write_tls(&mut bytes).unwrap();
            }
            client.read_tls(&mut bytes.as_slice()).unwrap();
            result = result.and(client.process_new_packets().map(drop));
        }
        result.map_err(|error| error.to_string())
    };

    for rejected in [handshake(&old.client, &new.server, 1), handshake(&new.client, &old.server, 2)] {
        assert!(rejected.as_ref().is_err_and(|why| why.to_lowercase().contains("revoked")), "{rejected:?}");
    }
    assert_eq!(handshake(&new.client, &new.server, 1), Ok(()));

    let own_error = validation_result(&NodeIdentity { ca_pem: ca.bundle_revoking(&revoked), ..revoked });
    assert!(own_error.contains("peers will reject this node's own certificate"), "{own_error}");
}

/// Runs two in-memory handshakes between the same client and server, and returns whether each was full or resumed.
fn handshake_twice(client: &ClientConfig, server: &ServerConfig) -> [HandshakeKind; 2] {
    let name = ServerName::try_from(dns_name("prod", NodeId(2))).unwrap();
    let client = Arc::new(client.clone());
    let server = Arc::new(server.clone());
    [(), ()].map(|()| {
        let mut client = ClientConnection::new(client.clone(), name.clone()).unwrap();
        let mut server = ServerConnection::new(server.clone()).unwrap();
        for _ in 0..4 {
            let mut bytes = Vec::new();
            while client.wants_write() {
                client.write_tls(&mut bytes).unwrap();
            }
            server.read_tls(&mut bytes.as_slice()).unwrap();
            server.process_new_packets().unwrap();

            let mut bytes = Vec::new();
            while server.wants_write() {
                server.write_tls(&mut bytes).unwrap();
            }
            client.read_tls(&mut bytes.as_slice()).unwrap();
            client.process_new_packets().unwrap();
        }

        assert_eq!(client.handshake_kind(), server.handshake_kind());
        server.handshake_kind().unwrap()
    })
}

/// Client and server must each reject resumption on their own: the peer may be another implementation that allows it.
#[test]
fn session_resumption_and_early_data_are_disabled() {
    let ca = TestCa::new();
    let credentials = |node| ca.identity("prod", node).credentials(&Env::real()).unwrap();
    let client = credentials(1).client;
    let server = credentials(2).server;

    let mut resuming_client = (*client).clone();
    let mut resuming_server = (*server).clone();
    resuming_client.resumption = Resumption::in_memory_sessions(8);
    resuming_server.session_storage = ServerSessionMemoryCache::new(8);
    resuming_server.send_tls13_tickets = 2;

    let both_full = [HandshakeKind::Full, HandshakeKind::Full];
    assert_eq!(handshake_twice(&client, &server), both_full);
    assert_eq!(handshake_twice(&resuming_client, &server), both_full);
    assert_eq!(handshake_twice(&client, &resuming_server), both_full);
    assert_eq!(handshake_twice(&resuming_client, &resuming_server), [HandshakeKind::Full, HandshakeKind::Resumed]);
    assert!(!client.enable_early_data && server.max_early_data_size == 0);
}
