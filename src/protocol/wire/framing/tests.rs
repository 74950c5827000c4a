//! Tests of frames over real connections of each transport.

#![allow(clippy::duplicate_mod, reason = "the same cases run over each transport")]

use super::*;
use crate::{
    api::{Hello, Produced},
    wire::{
        Connection as _,
        quic::{CONNECTION_WINDOW, STREAM_WINDOW},
    },
};
use std::sync::Arc;

struct ConnectedPair<C, S = ()> {
    client: C,
    server: C,
    _sockets: S,
}

fn tls_configs() -> (rustls::ServerConfig, rustls::ClientConfig) {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());

    let server = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certified.cert.der().clone()], key)
        .unwrap();

    let mut roots = rustls::RootCertStore::empty();
    roots.add(certified.cert.der().clone()).unwrap();
    let client = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();

    (server, client)
}

async fn write_all(stream: &mut impl ByteSender, bytes: &[u8]) {
    let mut chunks = [Bytes::copy_from_slice(bytes)];
    while stream.write(&mut chunks).await.unwrap() == 0 {}
}

#[test]
fn stream_without_progress_expires_unless_other_streams_occupy_a_slow_link() {
    for (bytes, has_expired) in [(300, true), (100_000, false), (100_000_000, true)] {
        let mut stall = StallTimer::new(clock::now(), READ_STALL_TIMEOUT);
        assert!(!stall.has_expired(0, false));
        assert_eq!(stall.has_expired(bytes, false), has_expired, "{bytes}");
    }
}

#[test]
fn silent_stream_expires_later_after_slow_round_trips() {
    let mut stall = StallTimer::new(clock::now(), READ_STALL_TIMEOUT);
    assert_eq!((0..20).position(|_| stall.has_expired(0, true)), Some(8));
}

#[path = "."]
mod quic {
    use super::*;
    use crate::wire::quic::{NetworkPath, QuicConnection, client_config, connect, server_config};

    async fn connected_pair() -> ConnectedPair<QuicConnection, [quinn::Endpoint; 2]> {
        let (server, client) = tls_configs();
        let any_port = ([127, 0, 0, 1], 0).into();
        let listener = quinn::Endpoint::server(server_config(server, NetworkPath::Remote).unwrap(), any_port).unwrap();
        let endpoint = quinn::Endpoint::client(any_port).unwrap();
        let (config, address) = (client_config(client, NetworkPath::Remote).unwrap(), listener.local_addr().unwrap());

        let accept = async { QuicConnection::new(listener.accept().await.unwrap().await.unwrap()) };
        let (client, server) = tokio::join!(connect(&endpoint, config, address, "localhost"), accept);
        ConnectedPair { client: client.unwrap(), server, _sockets: [listener, endpoint] }
    }

    mod cases;
}

#[path = "."]
mod tcp {
    use super::*;
    use crate::wire::tcp::{TcpConnection, accept, connect};

    async fn connected_pair() -> ConnectedPair<TcpConnection> {
        let (server, client) = tls_configs();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();

        let accept = async { accept(listener.accept().await.unwrap().0, server.into(), CONNECTION_WINDOW).await };
        let (client, server) = tokio::join!(connect(client.into(), address, "localhost"), accept);
        ConnectedPair { client: client.unwrap(), server: server.unwrap().0, _sockets: () }
    }

    mod cases;
}
