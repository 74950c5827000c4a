//! Connections from a client to nodes over QUIC, the default transport.

use super::{
    dial::{Dialer, first_of},
    error::ConnectError,
};
use crate::{
    types::NodeId,
    wire::{
        Connection, LinkClosed,
        quic::{self, Way},
    },
};
use futures_util::future::BoxFuture;
use quinn::{ClientConfig, Endpoint, EndpointConfig, TokioRuntime};
use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

/// Dialer over QUIC, with one UDP socket per address family.
pub struct QuicDialer {
    ways: Ways,
    server_name: Option<String>,
}

impl std::fmt::Debug for QuicDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("QuicDialer").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct Ways {
    v4: Endpoint,
    v6: Option<Endpoint>,
    loopback: ClientConfig,
    network: ClientConfig,
}

impl Ways {
    /// Connects to the first of these socket addresses that responds; `name` is the server name that its certificate
    /// must have.
    async fn connect(
        &self,
        addresses: impl IntoIterator<Item = SocketAddr>,
        name: &str,
    ) -> Result<Arc<dyn Connection>, Vec<LinkClosed>> {
        let connect = async |socket: SocketAddr| {
            let endpoint = if socket.is_ipv4() { Some(&self.v4) } else { self.v6.as_ref() };
            let endpoint =
                endpoint.ok_or_else(|| LinkClosed(format!("cannot connect to {socket}: IPv6 is not available")))?;
            let config = match Way::to(socket) {
                Way::Loopback => self.loopback.clone(),
                Way::Network => self.network.clone(),
            };
            Ok(Arc::new(quic::connect(endpoint, config, socket, name).await?) as Arc<dyn Connection>)
        };
        first_of(addresses, connect).await
    }
}

impl QuicDialer {
    /// Creates a dialer with these TLS settings (trusted roots, and a client certificate where the cluster asks for
    /// one), on the current tokio runtime.
    ///
    /// # Errors
    /// Returns [`ConnectError::Setup`] if the TLS settings cannot be used for QUIC, or no IPv4 UDP socket can be bound.
    pub fn new(tls: rustls::ClientConfig) -> Result<Self, ConnectError> {
        let setup = |why: String| ConnectError::Setup { why };
        let config = |way| quic::client_config(tls.clone(), way).map_err(|e| setup(e.to_string()));
        let endpoint = |address: SocketAddr| {
            let mut config = EndpointConfig::default();
            quic::take_large_packets(&mut config);
            Endpoint::new(config, None, quic::bind(address)?.0, Arc::new(TokioRuntime))
        };

        let v4 = endpoint((Ipv4Addr::UNSPECIFIED, 0).into())
            .map_err(|e| setup(format!("failed to bind a UDP socket: {e}")))?;
        // This socket is optional, as the machine may not support IPv6.
        let v6 = endpoint((Ipv6Addr::UNSPECIFIED, 0).into()).ok();

        let ways = Ways { v4, v6, loopback: config(Way::Loopback)?, network: config(Way::Network)? };
        Ok(Self { ways, server_name: None })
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
        let config = |way| {
            let config = quic::client_config(tls.clone(), way);
            let mut config = config.map_err(|error| ConnectError::Setup { why: error.to_string() })?;
            prepare(&mut config);
            Ok(config)
        };

        let loopback = config(Way::Loopback)?;
        let network = config(Way::Network)?;
        Ok(Self { ways: Ways { v4: endpoint, v6: None, loopback, network }, server_name: None })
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
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, LinkClosed>> {
        let ways = self.ways.clone();
        let server_name = self.server_name.clone();
        let address = address.to_owned();
        Box::pin(async move {
            let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
            let name = server_name.unwrap_or_else(|| host.trim_matches(['[', ']']).to_owned());

            let found = tokio::net::lookup_host(&address)
                .await
                .map_err(|e| LinkClosed(format!("failed to resolve {address}: {e}")))?;
            ways.connect(found, &name).await.map_err(|failed| {
                let failed: Vec<_> = failed.into_iter().map(|LinkClosed(why)| why).collect();
                LinkClosed(if failed.is_empty() {
                    format!("{address} did not resolve to any IP address")
                } else {
                    failed.join("; ")
                })
            })
        })
    }

    fn told(&self) -> BoxFuture<'static, ()> {
        let Ways { v4, v6, .. } = self.ways.clone();
        Box::pin(async move {
            v4.wait_idle().await;
            if let Some(v6) = v6 {
                v6.wait_idle().await;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::{self, Authority, ClientCertificates};
    use std::{net::UdpSocket, time::Duration};

    /// UDP does not report that an address has no listener, and `localhost` may resolve to `::1` first.
    #[tokio::test]
    async fn a_name_is_reached_by_its_second_address_when_the_first_is_silent() {
        let now_ms = highwater_raft::env::Env::real().now_ms();
        let ca = Authority::create("test", 1, now_ms).unwrap();
        let identity = ca.issue_node(NodeId(1), &[], 1).unwrap().identity().unwrap();
        let roots = ca.roots().unwrap();
        let server = tls::server_config(&identity, &roots, ClientCertificates::Ignored).unwrap();

        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let node = Endpoint::server(quic::server_config(server, Way::Loopback).unwrap(), any).unwrap();
        let silent = UdpSocket::bind(any).unwrap();

        let dialer = QuicDialer::new(tls::client_config(&roots, None).unwrap()).unwrap();
        let addresses = [silent.local_addr().unwrap(), node.local_addr().unwrap()];
        let (connected, _accepted) = tokio::join!(
            tokio::time::timeout(Duration::from_secs(5), dialer.ways.connect(addresses, "localhost")),
            tokio::time::timeout(Duration::from_secs(5), async { node.accept().await.unwrap().await }),
        );
        assert!(connected.expect("connect timed out").is_ok());
    }
}
