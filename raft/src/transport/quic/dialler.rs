//! The dialling side: keeps one lane to one peer connected and writes its queued messages.
//!
//! A lane is one of the three connections to a peer (control, data, bulk); the link holds all three, each with an
//! outbox of queued messages. HELLO is the first message on a connection, in which this node identifies itself.

mod further;

use super::{
    NetworkState,
    config::QuicProfile,
    hello::{self, CloseReason, Hello, HelloResponse, VERSION, describe_error, lane_number},
    link::{LaneLink, PeerLink},
    writer,
};
use crate::transport::{Lane, tls::dns_name};
use crate::{BootId, clock, env::PlacedEndpoint};
use futures_util::{
    future::select_ok,
    stream::{FuturesUnordered, StreamExt as _},
};
use highwater_quic::ping;
use highwater_util::Backoff;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use std::{
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// Time without an acknowledgement of any packet, pings included, after which a lane is dialled again.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of the DNS look-up, and of the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Age from which an unfinished connection attempt is abandoned for a new one, if the peer turns out to be reachable.
const SLOW_ATTEMPT_THRESHOLD: Duration = Duration::from_millis(250);
/// Delay between dialling one address of a host name and dialling the next (Happy Eyeballs, RFC 8305, section 5).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(100);
/// Interval at which the control lane adds a handshake to those without a response. QUIC doubles its pauses between
/// retransmissions, and a peer with an empty disk listens only briefly for its cluster.
const CONTROL_HANDSHAKE_INTERVAL: Duration = Duration::from_millis(500);

/// Dials the peer, sends HELLO and writes messages; reconnects until the link is stopped. Runs on the runtime of the
/// endpoint `home`.
pub(super) async fn run(
    shared: Arc<NetworkState>,
    (endpoints, home): (Arc<[PlacedEndpoint]>, usize),
    profile: Arc<QuicProfile>,
    link: Arc<PeerLink>,
    lane: Lane,
) {
    let mut stopped = link.stopped();
    let dialler = Dialler {
        shared,
        endpoints,
        home,
        profile,
        link,
        lane,
        failed_attempts: AtomicUsize::new(0),
        further_writers: watch::Sender::new(()),
        narrow_link_to: Mutex::new(None),
    };
    tokio::select! {
        biased;
        _ = stopped.wait_for(|stopped| *stopped) => {}
        () = dialler.keep_connected() => {}
    }
    dialler.lane().close(&CloseReason::Shutdown);
    dialler.lane().on_outbound_lost(dialler.shared.inbox());
}

struct Dialler {
    shared: Arc<NetworkState>,
    endpoints: Arc<[PlacedEndpoint]>,
    /// The endpoint of the lane's first connection.
    home: usize,
    profile: Arc<QuicProfile>,
    link: Arc<PeerLink>,
    lane: Lane,
    /// Number of failed connection attempts. After each, the next address of the peer's host name is dialled first.
    failed_attempts: AtomicUsize,
    /// A channel of which each task that writes to a further connection holds a receiver.
    further_writers: watch::Sender<()>,
    /// The peer's process, if the lane is to have no further connections to it.
    narrow_link_to: Mutex<Option<BootId>>,
}

impl Dialler {
    fn lane(&self) -> &LaneLink {
        self.link.lane(self.lane)
    }

    async fn keep_connected(&self) {
        let mut backoff = RECONNECT_BACKOFF;
        let mut unanswered = None;
        loop {
            let started = clock::now();
            let close_reason = self.run_connection(&mut unanswered).await;
            self.lane().on_outbound_lost(self.shared.inbox());
            // A writer of a closed connection would lose the messages for the next one.
            self.further_writers.closed().await;
            let Some(reason) = close_reason else { continue };

            let node = self.link.node;
            let lane = self.lane;
            if self.lane().set_last_error(Some(reason.clone())) {
                tracing::warn!(%node, %lane, %reason, "peer connection unavailable");
            } else {
                tracing::debug!(%node, %lane, %reason, "peer connection unavailable");
            }

            if started.elapsed() > CONNECT_TIMEOUT {
                backoff.reset();
            }
            let delay = backoff.next_delay() + Duration::from_millis(self.shared.env.random_below(20));
            tokio::select! {
                biased;
                () = self.lane().redial.notified() => {}
                () = sleep(delay) => {}
            }
        }
    }

    /// Runs one connection from dialling to its end, and returns why it ended. Returns `None` if the peer is to be
    /// dialled again at once. `unanswered` is the end of the previous connection, if its pings failed.
    async fn run_connection(&self, unanswered: &mut Option<CloseReason>) -> Option<String> {
        let slow = sleep(SLOW_ATTEMPT_THRESHOLD);
        let redial_requested = async {
            slow.await;
            self.lane().redial.notified().await;
        };
        let connection = tokio::select! {
            biased;
            connection = self.connect() => match (connection, unanswered.take()) {
                (Ok(connection), _) => connection,
                // The data lane has the same path, on which its small pings may be all that still passes.
                (Err(reason), Some(close)) if self.lane == Lane::Bulk => {
                    self.link.lane(Lane::Data).close(&close);
                    return Some(reason);
                }
                (Err(reason), _) => return Some(reason),
            },
            // The peer has just dialled us, so it is up: start afresh rather than wait for a slow attempt's next
            // retransmission.
            () = redial_requested => return None,
        };

        let sending = self.send_messages(&connection);
        let mut sending = pin!(sending);
        let reason = tokio::select! {
            biased;
            // Checked first: the connection's own close reason says more than the stream error that follows from it.
            error = connection.closed() => describe_error(&error),
            close = &mut sending => {
                close.close_connection(&connection);
                *unanswered = matches!(close, CloseReason::Unanswered { .. }).then(|| close.clone());
                match connection.close_reason() {
                    Some(quinn::ConnectionError::LocallyClosed) | None => close.to_string(),
                    Some(error) => describe_error(&error),
                }
            }
        };

        match connection.close_reason() {
            Some(error) if hello::is_stale_data_dir_error(&error) => self.shared.rejected_as_older_copy.notify_one(),
            Some(error) if hello::is_duplicate_node(&error) => self.shared.rejected_as_duplicate.notify_one(),
            Some(_) | None => {}
        }
        Some(reason)
    }

    /// Dials all addresses of the peer's host name concurrently, `CONNECTION_ATTEMPT_DELAY` apart: over UDP a wrong
    /// address does not refuse, it only stays silent. The first completed handshake wins.
    async fn connect(&self) -> Result<Connection, String> {
        let address = &self.link.address(self.lane);
        let mut addresses = self.resolve(address).await?;
        let count = addresses.len();
        addresses.rotate_left(self.failed_attempts.fetch_add(1, Relaxed) % count);

        // Keep the first error: it is a better error than the timeouts of the other addresses.
        let first_error = &OnceLock::new();
        let attempts = (0_u32..).zip(addresses).map(|(position, remote)| {
            Box::pin(async move {
                if position > 0 {
                    sleep(CONNECTION_ATTEMPT_DELAY * position).await;
                }
                self.handshake_until_response(remote).await.map_err(|error| {
                    first_error.get_or_init(|| match count {
                        1 => format!("{address}: {error}"),
                        _ => format!("{address} ({remote}): {error}"),
                    });
                })
            })
        });

        let Ok(Ok((connection, _))) = timeout(CONNECT_TIMEOUT, select_ok(attempts)).await else {
            return Err(first_error.get().cloned().unwrap_or_else(|| format!("timed out connecting to {address}")));
        };
        self.failed_attempts.fetch_sub(1, Relaxed);
        Ok(connection)
    }

    async fn handshake_until_response(&self, remote: SocketAddr) -> Result<Connection, String> {
        if self.lane != Lane::Control {
            return self.handshake(remote, self.home).await;
        }
        let mut handshakes = FuturesUnordered::new();
        loop {
            handshakes.push(self.handshake(remote, self.home));
            if let Ok(Some(result)) = timeout(CONTROL_HANDSHAKE_INTERVAL, handshakes.next()).await {
                return result;
            }
        }
    }

    async fn handshake(&self, remote: SocketAddr, endpoint: usize) -> Result<Connection, String> {
        let mut config = self
            .profile
            .client_config(&self.shared.credentials(), self.lane, remote)
            .map_err(|error| error.to_string())?;
        if self.lane().outbox.placement().connections() > 1 {
            // On a peer with as many runtimes, a Raft group's messages then arrive on the group's own.
            self.shared.env.steer_connections(&mut config, endpoint);
        } else {
            self.shared.env.seed_connection_ids(&mut config);
        }

        let name = dns_name(&self.shared.options.identity.cluster_name, self.link.node);
        let endpoint = &self.endpoints[endpoint];
        let connecting =
            endpoint.enter(|| endpoint.quic.connect_with(config, remote, &name)).map_err(|error| error.to_string())?;
        connecting.await.map_err(|error| describe_error(&error))
    }

    /// Resolves `address` to the socket addresses that the endpoint can reach; fails if there is none.
    async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, String> {
        if let Ok(address) = address.parse() {
            return Ok(vec![address]);
        }

        let local = self.endpoints[self.home].quic.local_addr().map_err(|error| error.to_string())?;
        let addresses = timeout(CONNECT_TIMEOUT, self.shared.env.look_up(address)).await;
        let addresses = addresses.map_err(|_| format!("timed out resolving {address}"))?;
        let addresses = addresses.map_err(|error| format!("failed to resolve {address}: {error}"))?;

        match filter_reachable(local.ip(), addresses) {
            addresses if addresses.is_empty() => {
                Err(format!("{address} resolves to no address of this node's IP version"))
            }
            addresses => Ok(addresses),
        }
    }

    /// Sends HELLO, then writes messages until the response to HELLO, all streams or a further connection have failed.
    /// Returns the reason for closing.
    async fn send_messages(&self, connection: &Connection) -> CloseReason {
        let (_hello_stream, mut response_stream) = match self.send_hello(connection, None).await {
            Ok(streams) => streams,
            Err(close) => return close,
        };
        self.lane().on_hello_sent(connection);

        let index = self.lane().outbox.placement().first_connection(self.link.node);
        let response = async {
            let response = hello::read::<HelloResponse>(&mut response_stream).await;
            match response.and_then(|response| self.check_response(response)) {
                Ok(response) => {
                    self.lane().set_last_error(None);
                    tracing::info!(node = %self.link.node, lane = %self.lane, boot = %response.boot, "connected to peer");
                    self.lane().on_outbound_established(response.boot, self.shared.inbox());
                    self.run_further_connections(connection, index, &response).await
                }
                Err(close) => close,
            }
        };

        tokio::select! {
            biased;
            close = self.shared.revoked(connection) => close,
            close = response => close,
            close = self.unanswered(connection) => close,
            close = writer::run(&self.shared, self.lane(), connection, index) => close,
        }
    }

    async fn send_hello(
        &self,
        connection: &Connection,
        joins: Option<u64>,
    ) -> Result<(SendStream, RecvStream), CloseReason> {
        let hello_failed = CloseReason::Protocol { reason: "HELLO exchange failed" };
        let (mut hello_stream, response_stream) = connection.open_bi().await.map_err(|_| hello_failed)?;
        // On a narrow link, HELLO must not wait behind the messages that follow it.
        let _ = hello_stream.set_priority(i32::MAX);
        hello::write(&mut hello_stream, &self.build_hello(joins)).await?;
        Ok((hello_stream, response_stream))
    }

    /// Resolves when the peer no longer acknowledges the connection's pings.
    async fn unanswered(&self, connection: &Connection) -> CloseReason {
        ping::unanswered(connection, PING_TIMEOUT..=PING_TIMEOUT).await;
        CloseReason::Unanswered { address: self.link.address(self.lane) }
    }

    fn build_hello(&self, joins: Option<u64>) -> Hello {
        let shared = &self.shared;
        Hello {
            version: VERSION,
            cluster: shared.options.identity.cluster_name.clone(),
            cluster_id: shared.cluster_id(),
            node: shared.options.identity.node,
            boot: shared.options.boot,
            lane: lane_number(self.lane),
            address: shared.advertised.address.clone(),
            control_address: shared.advertised.control_address.clone(),
            directory: shared.options.directory,
            boots: shared.options.boots.clone(),
            lineages: shared.lineages().clone(),
            is_address_unconfirmed: self.link.unlisted.load(Relaxed)
                || shared.unconfirmed_peers.lock().contains(&self.link.node),
            joins,
        }
    }

    fn check_response(&self, response: HelloResponse) -> Result<HelloResponse, CloseReason> {
        if response.version != VERSION {
            return Err(CloseReason::VersionMismatch { ours: VERSION, theirs: response.version });
        }
        if response.node != self.link.node {
            return Err(CloseReason::NodeIdMismatch { claimed: response.node, certified: self.link.node });
        }
        self.shared.check_cluster_id(response.cluster_id)?;
        Ok(response)
    }
}

/// Keeps the addresses that a socket bound to `local` can reach: those of its own IP version, or all if it is bound to
/// `[::]`.
fn filter_reachable(local: IpAddr, mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let dual_stack = local.is_ipv6() && local.is_unspecified();
    addresses.retain(|addresses| dual_stack || addresses.is_ipv6() == local.is_ipv6());
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quic_transport_dials_both_ipv4_and_ipv6_addresses_only_from_a_dual_stack_socket() {
        let addresses: Vec<SocketAddr> = vec!["10.0.0.1:1".parse().unwrap(), "[fd00::1]:1".parse().unwrap()];
        let reached = |local: &str| filter_reachable(local.parse().unwrap(), addresses.clone());
        assert_eq!(reached("::"), addresses);
        assert_eq!(reached("fd00::2"), addresses[1..]);
        assert_eq!((reached("0.0.0.0"), reached("10.0.0.2")), (addresses[..1].to_vec(), addresses[..1].to_vec()));
    }
}
