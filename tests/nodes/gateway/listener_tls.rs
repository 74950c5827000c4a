//! Tests of listeners' TLS modes, versions and certificates, over sockets on loopback.

use super::*;
use highwater_broker::config::TlsMode;
use rustls::{
    ClientConfig, RootCertStore, SupportedProtocolVersion,
    pki_types::{CertificateDer, pem::PemObject as _},
    version::{TLS12, TLS13},
};
use std::net::SocketAddr;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite},
    net::TcpStream,
};

/// Whether the other end responds to an ApiVersions request of version 0.
async fn responds(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> bool {
    let is_sent = stream.write_all(b"\0\0\0\x0a\0\x12\0\0\0\0\0\x01\0\0").await.is_ok();
    is_sent && stream.flush().await.is_ok() && stream.read_i32().await.is_ok()
}

async fn responds_over_tls(
    address: SocketAddr,
    authority: &tls::Authority,
    version: &'static SupportedProtocolVersion,
) -> bool {
    match connect_tls(address, authority, version).await {
        Ok(stream) => responds(stream).await,
        Err(_) => false,
    }
}

async fn connect_tls(
    address: SocketAddr,
    authority: &tls::Authority,
    version: &'static SupportedProtocolVersion,
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.certificate_pem().as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(highwater_quic::crypto_provider()));
    let config = builder.with_protocol_versions(&[version]).unwrap().with_root_certificates(roots);

    let connector = tokio_rustls::TlsConnector::from(Arc::new(config.with_no_client_auth()));
    connector.connect("localhost".try_into().unwrap(), TcpStream::connect(address).await.unwrap()).await
}

/// Opens an AMQP connection with SASL `ANONYMOUS`. Returns whether the other end has accepted it.
async fn opens_amqp(stream: std::io::Result<impl AsyncRead + AsyncWrite + Unpin>) -> bool {
    use highwater_gateway::amqp::protocol::{AMQP_HEADER, Frame, Open, Performative, SASL_HEADER, SaslFrame};

    let Ok(mut stream) = stream else { return false };
    let init = SaslFrame::Init { mechanism: "ANONYMOUS".into(), response: None }.to_bytes();
    let open = Frame::new(0, Performative::Open(Box::new(Open { container_id: "a".into(), ..Open::default() })));
    let close = Frame::new(0, Performative::Close(None));
    let request = [&SASL_HEADER[..], &init[..], &AMQP_HEADER[..], &open.to_bytes()[..], &close.to_bytes()[..]].concat();

    let mut response = Vec::new();
    let _ = stream.write_all(&request).await;
    let _ = stream.flush().await;
    let _ = stream.read_to_end(&mut response).await;
    response.ends_with(&close.to_bytes())
}

/// Returns a node and a gateway to it that has an arbiter thread, which TCP listeners need for their connections.
async fn gateway_with_thread() -> (TestNode, Gateway, Arbiters) {
    let node = TestNode::new(Env::real(), config::Pools::default()).await;
    let arbiters = Arbiters::spawn("test", 1).unwrap();
    let pools = Pools::new(&config::Pools::default());
    let gateway =
        Gateway::new(Env::real(), arbiters.clone(), node.phases.clone(), pools, node.gateway.broker().clone());
    (node, gateway, arbiters)
}

fn new_authority(cluster: &str) -> tls::Authority {
    tls::Authority::create(cluster, 100, Env::real().now_ms()).unwrap()
}

#[tokio::test]
async fn kafka_listener_accepts_plaintext_and_tls_1_2_and_1_3_as_its_mode_says() {
    run_local(async {
        let (_node, gateway, arbiters) = gateway_with_thread().await;
        let authority = new_authority("test");

        for (tls, client_certificates, expected) in [
            (None, false, [true, true, true]),
            (Some(TlsMode::Required), false, [false, true, true]),
            (Some(TlsMode::Off), false, [true, false, false]),
            (Some(TlsMode::Off), true, [false, false, false]),
        ] {
            let listener = Listener { tls, client_certificates, ..listener(ListenerKind::Kafka, [127, 0, 0, 1]) };
            let address = gateway.listen_kafka(&listener, 0, &certificates(&authority)).await.unwrap();
            let served = [
                responds(TcpStream::connect(address).await.unwrap()).await,
                responds_over_tls(address, &authority, &TLS12).await,
                responds_over_tls(address, &authority, &TLS13).await,
            ];
            assert_eq!(served, expected, "{tls:?} {client_certificates}");
        }
        arbiters.stop();
    })
    .await;
}

#[tokio::test]
async fn kafka_listener_serves_anonymous_clients_unless_it_requires_a_login() {
    run_local(async {
        let (_node, gateway, arbiters) = gateway_with_thread().await;
        let certificates = certificates(&new_authority("test"));

        for require_login in [false, true] {
            let listener = Listener { require_login, ..listener(ListenerKind::Kafka, [127, 0, 0, 1]) };
            let address = gateway.listen_kafka(&listener, 0, &certificates).await.unwrap();
            assert!(responds(TcpStream::connect(address).await.unwrap()).await);

            // Metadata of version 0.
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"\0\0\0\x0e\0\x03\0\0\0\0\0\x01\0\0\0\0\0\0").await.unwrap();
            assert_eq!(stream.read_i32().await.is_err(), require_login);
        }
        arbiters.stop();
    })
    .await;
}

#[tokio::test]
async fn amqp_listener_accepts_plaintext_tls_and_anonymous_clients_as_its_settings_say() {
    run_local(async {
        let (_node, gateway, arbiters) = gateway_with_thread().await;
        let authority = new_authority("test");

        for (tls, client_certificates, require_login, expected) in [
            (None, false, false, [true, true, true]),
            (Some(TlsMode::Required), false, false, [false, true, true]),
            (Some(TlsMode::Off), false, false, [true, false, false]),
            (None, true, false, [false, false, false]),
            (None, false, true, [false, false, false]),
        ] {
            let defaults = Listener::with_protocol(config::Protocol::Amqp, ([127, 0, 0, 1], 0).into());
            let listener = Listener { tls, client_certificates, require_login, ..defaults };
            let address = gateway.listen_amqp(&listener, &certificates(&authority)).await.unwrap();
            let served = [
                opens_amqp(TcpStream::connect(address).await).await,
                opens_amqp(connect_tls(address, &authority, &TLS12).await).await,
                opens_amqp(connect_tls(address, &authority, &TLS13).await).await,
            ];
            assert_eq!(served, expected, "{tls:?} {client_certificates} {require_login}");
        }
        arbiters.stop();
    })
    .await;
}

#[tokio::test]
async fn listeners_present_their_own_certificate_and_do_not_open_without_it() {
    run_local(async {
        let (_node, gateway, arbiters) = gateway_with_thread().await;
        let [cluster_ca, public_ca] = ["test", "public"].map(new_authority);
        let certificates = certificates(&cluster_ca);
        let directory = tempfile::tempdir().unwrap();
        let [kafka, native] = [ListenerKind::Kafka, ListenerKind::Native].map(|kind| Listener {
            certificate: Some(directory.path().join("own.pem")),
            key: Some(directory.path().join("own.key")),
            ..listener(kind, [127, 0, 0, 1])
        });
        assert!(gateway.listen_kafka(&kafka, 0, &certificates).await.is_err());

        public_ca.issue_node(NodeId(1), &[], 50).unwrap().write(directory.path(), "own").unwrap();
        let address = gateway.listen_kafka(&kafka, 0, &certificates).await.unwrap();
        assert!(responds_over_tls(address, &public_ca, &TLS13).await);
        assert!(!responds_over_tls(address, &cluster_ca, &TLS13).await);

        let native = gateway.listen_native(&native, &certificates).unwrap();
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
        let trusting = tls::client_config(&public_ca.roots().unwrap(), None).unwrap();
        let config = quic::client_config(trusting, quic::NetworkPath::Loopback).unwrap();
        assert!(quic::connect(&endpoint, config, native.local_addr().unwrap(), "localhost").await.is_ok());
        arbiters.stop();
    })
    .await;
}
