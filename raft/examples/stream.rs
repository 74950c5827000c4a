//! Benchmark of a bare QUIC stream: a read without requests, records or checksums, as a reference for `bench consume`.
//!
//! ```text
//! cargo run --release -p highwater-raft --example stream
//! ```
//! One thread sends 200 MB from memory over loopback, with the packet size and windows of the native protocol. Another
//! thread receives the bytes and drops them. Prints one JSON line for each of five transfers with AES-128-GCM, and
//! of five with AES-256-GCM, which nodes and clients use.

#![allow(clippy::print_stdout, reason = "the benchmark prints its results")]

use bytes::Bytes;
use highwater_raft::transport::quic::Mtu;
use quinn::{
    AckFrequencyConfig, ClientConfig, Endpoint, EndpointConfig, ServerConfig, TokioRuntime, TransportConfig,
    congestion::CubicConfig, crypto::rustls::QuicClientConfig, udp::UdpSocketState,
};
use rustls::{CipherSuite, RootCertStore, pki_types::PrivatePkcs8KeyDer};
use std::{
    error::Error,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

type Fallible<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

const MEGABYTES: usize = 200;
const TRANSFERS: usize = 5;
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
const STREAM_WINDOW_BYTES: u32 = 2 << 20;

fn main() -> Fallible {
    [CipherSuite::TLS13_AES_128_GCM_SHA256, CipherSuite::TLS13_AES_256_GCM_SHA384].into_iter().try_for_each(measure)
}

fn measure(cipher_suite: CipherSuite) -> Fallible {
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let mut server = ServerConfig::with_single_cert(vec![identity.cert.der().clone()], key.into())?;
    server.transport_config(transport());

    let mut roots = RootCertStore::empty();
    roots.add(identity.cert.der().clone())?;
    let mut provider = highwater_quic::crypto_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != cipher_suite);
    let tls = rustls::ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions()?;
    let tls = tls.with_root_certificates(roots).with_no_client_auth();
    let mut client = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    client.transport_config(transport());

    let socket = bind()?;
    let address = socket.local_addr()?;
    #[allow(clippy::disallowed_methods, reason = "the benchmark is not simulated")]
    let sender = std::thread::spawn(|| block_on(send(socket, server)));
    block_on(receive(address, client, cipher_suite))?;
    sender.join().map_err(|_| "the sender panicked")?
}

fn block_on(task: impl Future<Output = Fallible>) -> Fallible {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(task)
}

fn transport() -> Arc<TransportConfig> {
    let mut cubic = CubicConfig::default();
    cubic.initial_window(1 << 20);
    let mut ack_frequency = AckFrequencyConfig::default();
    ack_frequency.ack_eliciting_threshold(8_u32.into()).max_ack_delay(Some(Duration::from_millis(5)));

    let mut transport = TransportConfig::default();
    transport
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .initial_mtu(Mtu::JUMBO.initial)
        .mtu_discovery_config(None)
        .initial_rtt(Duration::from_millis(1))
        .ack_frequency_config(Some(ack_frequency))
        .congestion_controller_factory(Arc::new(cubic));
    Arc::new(transport)
}

fn bind() -> Fallible<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let state = UdpSocketState::new((&socket).into())?;
    state.set_send_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES)?;
    state.set_recv_buffer_size((&socket).into(), SOCKET_BUFFER_BYTES)?;
    Ok(socket)
}

fn endpoint(socket: UdpSocket, server: Option<ServerConfig>) -> Fallible<Endpoint> {
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(Mtu::JUMBO.initial)?;
    Ok(Endpoint::new(config, server, socket, Arc::new(TokioRuntime))?)
}

/// Responds to each stream that the receiver opens with all the data.
async fn send(socket: UdpSocket, config: ServerConfig) -> Fallible {
    // Larger than the processor's caches, like the records that a node holds.
    let data = Bytes::from(vec![b'x'; MEGABYTES * 1_000_000]);
    let endpoint = endpoint(socket, Some(config))?;
    let connection = endpoint.accept().await.ok_or("the endpoint was closed")?.await?;

    while let Ok((mut response, _request)) = connection.accept_bi().await {
        response.write_chunk(data.clone()).await?;
        response.finish()?;
    }
    Ok(())
}

async fn receive(address: SocketAddr, config: ClientConfig, cipher_suite: CipherSuite) -> Fallible {
    let socket = bind()?;
    // The system may grant less than was requested, which lowers the rate.
    let buffer_bytes = socket2::SockRef::from(&socket).recv_buffer_size()?;
    let endpoint = endpoint(socket, None)?;
    let connection = endpoint.connect_with(config, address, "localhost")?.await?;

    for _ in 0..TRANSFERS {
        let started = Instant::now();
        let (mut request, mut response) = connection.open_bi().await?;
        request.finish()?;

        let mut bytes = 0;
        while let Some(chunk) = response.read_chunk(usize::MAX, true).await? {
            bytes += chunk.bytes.len();
        }
        let mb_per_s = bytes as f64 / 1e6 / started.elapsed().as_secs_f64();
        println!(
            r#"{{"cipher_suite":"{cipher_suite:?}","socket_buffer_bytes":{buffer_bytes},"mb_per_s":{mb_per_s:.0}}}"#
        );
    }

    connection.close(0_u32.into(), b"done");
    endpoint.wait_idle().await;
    Ok(())
}
