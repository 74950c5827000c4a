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
    let provider = Arc::new(highwater_quic::crypto_provider());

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
        let (client, server) = tokio::join!(connect(client.into(), address, "localhost", Arc::default()), accept);
        ConnectedPair { client: client.unwrap(), server: server.unwrap().0, _sockets: () }
    }

    #[tokio::test]
    async fn node_reads_requests_while_its_responses_are_held_up() {
        use crate::wire::quic::KEEP_ALIVE_INTERVAL;
        use tokio::{
            io::copy,
            net::{TcpListener, TcpStream},
        };

        let (server, client) = tls_configs();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accept_through_proxy = async {
            let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (mut from_node, mut to_node) = TcpStream::connect(address).await.unwrap().into_split();
            let (hold, held) = tokio::sync::oneshot::channel::<()>();
            tokio::spawn(async move { copy(&mut from_client, &mut to_node).await });
            tokio::spawn(async move {
                futures_util::future::select(held, Box::pin(copy(&mut from_node, &mut to_client))).await;
                std::future::pending::<()>().await;
            });
            (accept(listener.accept().await.unwrap().0, server.into(), CONNECTION_WINDOW).await.unwrap().0, hold)
        };
        let (client, (server, hold)) =
            tokio::join!(connect(client.into(), address, "localhost", Arc::default()), accept_through_proxy);
        let client = client.unwrap();
        let (mut request, _response) = client.open_bytes().await.unwrap();
        let (mut response, mut received) = server.accept_bytes().await.unwrap();

        hold.send(()).unwrap();
        tokio::spawn(async move { write_all(&mut response, &vec![0; 32 << 20]).await });
        // Both sides send a ping in this time.
        tokio::time::sleep(KEEP_ALIVE_INTERVAL + Duration::from_millis(500)).await;

        write_all(&mut request, b"heartbeat").await;
        assert_eq!(received.read().await.unwrap().unwrap(), "heartbeat");
    }

    mod cases;
}
