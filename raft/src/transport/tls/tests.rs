use super::*;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};
use rustls::{
    ClientConnection, HandshakeKind, ServerConnection, pki_types::ServerName, server::ServerSessionMemoryCache,
};

/// A CA for tests.
pub(crate) struct Ca {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    pub(crate) fn new() -> Ca {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        Ca { pem, issuer: Issuer::new(params, key) }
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
    fn without(&self, gone: &NodeIdentity) -> Vec<u8> {
        let certificate = CertificateDer::from_pem_slice(&gone.cert_pem).unwrap();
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

fn refused(identity: &NodeIdentity) -> String {
    match identity.credentials(&Env::real()) {
        Ok(_) => "accepted".into(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn an_identity_is_checked_as_a_peer_would() {
    let ca = Ca::new();
    let other = Ca::new();
    let good = ca.identity("prod", 1);
    assert_eq!(refused(&good), "accepted");

    let own = "peers will reject this node's own certificate: ";
    let cases = [
        (
            NodeIdentity { ca_pem: other.pem.clone().into(), ..good.clone() },
            format!(
                "{own}the certificate of node 1 is signed by another CA: all nodes need the same ca.pem and \
                 certificates signed by that CA"
            ),
        ),
        (
            NodeIdentity { node: NodeId(2), ..good.clone() },
            format!("{own}the certificate is for node 1, expected node 2: check node ids, addresses and certificates"),
        ),
        (
            NodeIdentity { cluster_name: "test".into(), ..good.clone() },
            format!(
                "{own}the certificate is for cluster \"prod\", expected \"test\": check cluster.name and certificates"
            ),
        ),
        (
            NodeIdentity { cluster_name: "Prod".into(), ..good.clone() },
            "invalid cluster name \"Prod\": expected 1 to 40 lower-case letters, digits or inner hyphens".into(),
        ),
    ];
    for (identity, expected) in cases {
        assert_eq!(refused(&identity), expected);
    }

    let expired = refused(&ca.identity_until("prod", 1, 2019));
    assert!(expired.starts_with(&format!("{own}the certificate of node 1 expired ")), "{expired}");

    let key = refused(&NodeIdentity { key_pem: ca.identity("prod", 1).key_pem, ..good.clone() });
    assert!(key.starts_with("certificate and private key do not match"), "{key}");

    let none = refused(&NodeIdentity { cert_pem: b"nothing".to_vec(), ..good });
    assert!(none.contains("failed to parse node certificate as PEM"), "{none}");
}

#[test]
fn names_are_read_from_certificates_and_reasons_from_wrapped_text() {
    let identity = Ca::new().identity("prod", 7);
    let certificate = CertificateDer::from_pem_slice(&identity.cert_pem).unwrap();
    assert_eq!(named(&certificate), Some(("prod".into(), NodeId(7))));
    let error = rustls::Error::from(NotTrusted::NoNode).to_string();
    assert_eq!(told(&error), NotTrusted::NoNode.to_string());
    assert_eq!(told("timed out"), "timed out");
}

#[test]
fn a_revoked_node_is_refused_in_both_roles() {
    let ca = Ca::new();
    let gone = ca.identity("prod", 2);
    let stays = ca.identity("prod", 1);
    let trusting = NodeIdentity { ca_pem: ca.without(&gone), ..stays };
    let [old, new] = [&gone, &trusting].map(|identity| identity.credentials(&Env::real()).unwrap());

    let dials = |client: &ClientConfig, server: &ServerConfig, node| {
        let name = ServerName::try_from(dns_name("prod", NodeId(node))).unwrap();
        let mut client = ClientConnection::new(Arc::new(client.clone()), name).unwrap();
        let mut server = ServerConnection::new(Arc::new(server.clone())).unwrap();
        let mut ended = Ok(());
        for _ in 0..4 {
            let mut bytes = Vec::new();
            while client.wants_write() {
                client.write_tls(&mut bytes).unwrap();
            }
            server.read_tls(&mut bytes.as_slice()).unwrap();
            ended = ended.and(server.process_new_packets().map(drop));

            let mut bytes = Vec::new();
            while server.wants_write() {
                server.write_tls(&mut bytes).unwrap();
            }
            client.read_tls(&mut bytes.as_slice()).unwrap();
            ended = ended.and(client.process_new_packets().map(drop));
        }
        ended.map_err(|error| error.to_string())
    };

    for refused in [dials(&old.client, &new.server, 1), dials(&new.client, &old.server, 2)] {
        assert!(refused.as_ref().is_err_and(|why| why.to_lowercase().contains("revoked")), "{refused:?}");
    }
    assert_eq!(dials(&new.client, &new.server, 1), Ok(()));

    let own = refused(&NodeIdentity { ca_pem: ca.without(&gone), ..gone });
    assert!(own.contains("peers will reject this node's own certificate"), "{own}");
}

/// Runs two in-memory handshakes between the same client and server, and returns whether each was full or resumed.
fn twice(client: &ClientConfig, server: &ServerConfig) -> [HandshakeKind; 2] {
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
fn no_session_is_resumed_and_nothing_is_said_early() {
    let ca = Ca::new();
    let credentials = |node| ca.identity("prod", node).credentials(&Env::real()).unwrap();
    let client = credentials(1).client;
    let server = credentials(2).server;

    let mut resuming_client = (*client).clone();
    let mut resuming_server = (*server).clone();
    resuming_client.resumption = Resumption::in_memory_sessions(8);
    resuming_server.session_storage = ServerSessionMemoryCache::new(8);
    resuming_server.send_tls13_tickets = 2;

    let both_full = [HandshakeKind::Full, HandshakeKind::Full];
    assert_eq!(twice(&client, &server), both_full);
    assert_eq!(twice(&resuming_client, &server), both_full);
    assert_eq!(twice(&client, &resuming_server), both_full);
    assert_eq!(twice(&resuming_client, &resuming_server), [HandshakeKind::Full, HandshakeKind::Resumed]);
    assert!(!client.enable_early_data && server.max_early_data_size == 0);
}
