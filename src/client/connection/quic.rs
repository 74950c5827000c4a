//! Connections from a client to nodes over QUIC, the default transport, and over TCP for bulk reads and where UDP
//! is blocked.

use super::dial::{Dialer, dial_first_reachable};
use crate::error::ConnectError;
use futures_util::future::BoxFuture;
use highwater_protocol::{
    types::{CauseTag, NodeId},
    wire::{
        Connection, StreamClosed,
        quic::{self, NetworkPath},
        socket::SharedLink,
        tcp,
    },
};
use quinn::{ClientConfig, Endpoint, EndpointConfig, TokioRuntime};
use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

/// Time without a response over QUIC after which TCP is tried too.
const FALLBACK_DELAY: Duration = Duration::from_millis(500);

/// The transport between a client and the nodes. Both use the same port number and the same certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transport {
    /// QUIC, or TCP if a node does not respond to UDP. While consumers poll a node at 100 MB/s or more, their fetches
    /// use an additional TCP connection if one can be established.
    Auto,
    /// QUIC only.
    Quic,
    /// TLS over TCP only.
    Tcp,
}

impl std::str::FromStr for Transport {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            "quic" => Ok(Self::Quic),
            "tcp" => Ok(Self::Tcp),
            _ => Err(format!("unknown transport {text:?}; use auto, quic or tcp")),
        }
    }
}

/// Dialer over QUIC, with one UDP socket per address family. It can [also use TCP](Self::transport).
pub struct QuicDialer {
    endpoints: Endpoints,
    server_name: Option<String>,
}

impl std::fmt::Debug for QuicDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("QuicDialer").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct Endpoints {
    v4: Endpoint,
    v6: Option<Endpoint>,
    loopback_config: ClientConfig,
    network_config: ClientConfig,
    transport: Transport,
    tcp_config: Arc<rustls::ClientConfig>,
    tcp_link: Arc<SharedLink>,
    /// Whether the last connection has fallen back to TCP. The next then tries both transports at once.
    has_fallen_back: Arc<AtomicBool>,
}

type Connected = Result<Arc<dyn Connection>, Vec<StreamClosed>>;

impl Endpoints {
    fn new(
        v4: Endpoint,
        v6: Option<Endpoint>,
        mut tls: rustls::ClientConfig,
        prepare: impl Fn(&mut ClientConfig),
    ) -> Result<Self, ConnectError> {
        let config = |path| {
            let config = quic::client_config(tls.clone(), path);
            let mut config = config.map_err(|error| ConnectError::Setup { why: error.to_string() })?;
            prepare(&mut config);
            Ok(config)
        };
        let (loopback_config, network_config) = (config(NetworkPath::Loopback)?, config(NetworkPath::Remote)?);

        tls.alpn_protocols = vec![highwater_protocol::tls::ALPN_NATIVE.to_vec()];
        let (transport, tcp_config) = (Transport::Quic, Arc::new(tls));
        Ok(Self {
            v4,
            v6,
            loopback_config,
            network_config,
            transport,
            tcp_config,
            tcp_link: Arc::default(),
            has_fallen_back: Arc::default(),
        })
    }

    /// Connects to the first of these socket addresses that responds; `name` is the server name that its certificate
    /// must have.
    async fn connect(&self, addresses: &[SocketAddr], name: &str) -> Connected {
        let fall_back = async {
            if !self.has_fallen_back.load(Relaxed) {
                tokio::time::sleep(FALLBACK_DELAY).await;
            }
            let connected = self.connect_tcp(addresses, name).await;
            // A node of an earlier release, or one that is starting, may still respond over QUIC.
            match &connected {
                Err(errors) if !errors.iter().any(is_about_certificates) => std::future::pending().await,
                _ => connected,
            }
        };

        let (connected, has_fallen_back) = match self.transport {
            Transport::Quic => return self.connect_quic(addresses, name).await,
            Transport::Tcp => return self.connect_tcp(addresses, name).await,
            Transport::Auto => tokio::select! {
                biased;
                connected = self.connect_quic(addresses, name) => (connected, false),
                connected = fall_back => (connected, true),
            },
        };
        if !self.has_fallen_back.swap(has_fallen_back, Relaxed) && has_fallen_back {
            tracing::info!(node = name, "no response over UDP; connecting over TCP");
        }
        connected
    }

    async fn connect_tcp(&self, addresses: &[SocketAddr], name: &str) -> Connected {
        let connect = async |socket: SocketAddr| {
            let connection = tcp::connect(self.tcp_config.clone(), socket, name, self.tcp_link.clone()).await?;
            Ok(Arc::new(connection) as Arc<dyn Connection>)
        };
        dial_first_reachable(addresses.to_vec(), connect).await
    }

    async fn connect_quic(&self, addresses: &[SocketAddr], name: &str) -> Connected {
        let connect = async |socket: SocketAddr| {
            let endpoint = if socket.is_ipv4() { Some(&self.v4) } else { self.v6.as_ref() };
            let endpoint =
                endpoint.ok_or_else(|| StreamClosed(format!("cannot connect to {socket}: IPv6 is not available")))?;
            let config = match NetworkPath::for_address(socket) {
                NetworkPath::Loopback => self.loopback_config.clone(),
                NetworkPath::Remote => self.network_config.clone(),
            };
            Ok(Arc::new(quic::connect(endpoint, config, socket, name).await?) as Arc<dyn Connection>)
        };
        dial_first_reachable(addresses.to_vec(), connect).await
    }
}

fn is_about_certificates(StreamClosed(reason): &StreamClosed) -> bool {
    [CauseTag::UntrustedCertificate, CauseTag::CertificateRequired].iter().any(|tag| tag.is_in(reason))
}

impl QuicDialer {
    /// Creates a dialer with these TLS settings (trusted roots, and a client certificate where the cluster asks for
    /// one), on the current tokio runtime.
    ///
    /// # Errors
    /// Returns [`ConnectError::Setup`] if the TLS settings cannot be used for QUIC, or no IPv4 UDP socket can be bound.
    pub fn new(tls: rustls::ClientConfig) -> Result<Self, ConnectError> {
        let setup_error = |reason: String| ConnectError::Setup { why: reason };
        let endpoint = |address: SocketAddr| {
            let mut config = EndpointConfig::default();
            quic::allow_large_packets(&mut config);
            Endpoint::new(config, None, quic::bind(address)?.0, Arc::new(TokioRuntime))
        };

        let v4 = endpoint((Ipv4Addr::UNSPECIFIED, 0).into())
            .map_err(|e| setup_error(format!("failed to bind a UDP socket: {e}")))?;
        // This socket is optional, as the machine may not support IPv6.
        let v6 = endpoint((Ipv6Addr::UNSPECIFIED, 0).into()).ok();

        Ok(Self { endpoints: Endpoints::new(v4, v6, tls, |_| ())?, server_name: None })
    }

    /// Creates a dialer over an existing QUIC endpoint, such as that of a simulated network. `prepare` may change the
    /// QUIC settings; it is called once for loopback addresses and once for all others.
    ///
    /// # Errors
    /// Returns [`ConnectError::Setup`] if the TLS settings cannot be used for QUIC.
    pub fn over(
        endpoint: Endpoint,
        tls: rustls::ClientConfig,
        prepare: impl Fn(&mut ClientConfig),
    ) -> Result<Self, ConnectError> {
        Ok(Self { endpoints: Endpoints::new(endpoint, None, tls, prepare)?, server_name: None })
    }

    /// Chooses the transport. Default: QUIC only.
    #[must_use]
    pub fn transport(mut self, transport: Transport) -> Self {
        self.endpoints.transport = transport;
        self
    }

    /// Expects the nodes' certificates to be for this name instead of the host that is dialled.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }
}

impl Dialer for QuicDialer {
    fn dial(
        &self,
        _node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let endpoints = self.endpoints.clone();
        let server_name = self.server_name.clone();
        let address = address.to_owned();
        Box::pin(async move {
            // A node that has not registered yet has no address either.
            if address.is_empty() {
                return Err(StreamClosed("the node advertises no listener for the native protocol".into()));
            }

            let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
            let name = server_name.unwrap_or_else(|| host.trim_matches(['[', ']']).to_owned());

            let resolved = tokio::net::lookup_host(&address)
                .await
                .map_err(|e| StreamClosed(format!("failed to resolve {address}: {e}")))?;
            endpoints.connect(&Vec::from_iter(resolved), &name).await.map_err(|errors| {
                let errors: Vec<_> = errors.into_iter().map(|StreamClosed(reason)| reason).collect();
                StreamClosed(if errors.is_empty() {
                    format!("{address} did not resolve to any IP address")
                } else {
                    errors.join("; ")
                })
            })
        })
    }

    fn told(&self) -> BoxFuture<'static, ()> {
        let Endpoints { v4, v6, .. } = self.endpoints.clone();
        Box::pin(async move {
            v4.wait_idle().await;
            if let Some(v6) = v6 {
                v6.wait_idle().await;
            }
        })
    }

    fn for_bulk_reads(&self) -> Option<Arc<dyn Dialer>> {
        if self.endpoints.transport != Transport::Auto || self.endpoints.has_fallen_back.load(Relaxed) {
            return None;
        }
        let dialer = Self { endpoints: self.endpoints.clone(), server_name: self.server_name.clone() };
        Some(Arc::new(dialer.transport(Transport::Tcp)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::tls::{self, Authority, ClientCertificates};
    use std::net::UdpSocket;

    #[tokio::test]
    async fn dialer_offers_bulk_reads_only_if_its_transport_is_automatic_and_on_quic() {
        let ca = Authority::create("test", 1, highwater_raft::env::Env::real().now_ms()).unwrap();
        let tls = tls::client_config(&ca.roots().unwrap(), None).unwrap();

        for transport in [Transport::Auto, Transport::Quic, Transport::Tcp] {
            let dialer = QuicDialer::new(tls.clone()).unwrap().transport(transport);
            assert_eq!(dialer.for_bulk_reads().is_some(), transport == Transport::Auto);

            dialer.endpoints.has_fallen_back.store(true, Relaxed);
            assert!(dialer.for_bulk_reads().is_none());
        }
    }

    /// UDP does not report that an address has no listener, and `localhost` may resolve to `::1` first.
    #[tokio::test]
    async fn quic_client_connects_to_second_address_when_first_is_unresponsive() {
        let now_ms = highwater_raft::env::Env::real().now_ms();
        let ca = Authority::create("test", 1, now_ms).unwrap();
        let identity = ca.issue_node(NodeId(1), &[], 1).unwrap().identity().unwrap();
        let roots = ca.roots().unwrap();
        let server = tls::server_config(&identity, &roots, ClientCertificates::Ignored).unwrap();

        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let node = Endpoint::server(quic::server_config(server, NetworkPath::Loopback).unwrap(), any_port).unwrap();
        let unresponsive = UdpSocket::bind(any_port).unwrap();

        let dialer = QuicDialer::new(tls::client_config(&roots, None).unwrap()).unwrap();
        let addresses = [unresponsive.local_addr().unwrap(), node.local_addr().unwrap()];
        let (connected, _accepted) = tokio::join!(
            tokio::time::timeout(Duration::from_secs(5), dialer.endpoints.connect(&addresses, "localhost")),
            tokio::time::timeout(Duration::from_secs(5), async { node.accept().await.unwrap().await }),
        );
        assert!(connected.expect("connect timed out").is_ok());
    }
}
