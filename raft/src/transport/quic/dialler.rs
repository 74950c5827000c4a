//! The dialling side: keeps one lane to one peer connected and writes its queued messages.
//!
//! A lane is one of the three connections to a peer (control, data, bulk); the link holds all three, each with an
//! outbox of queued messages. HELLO is the first message on a connection, in which this node identifies itself.

use super::{
    Shared,
    config::Profile,
    hello::{self, Close, Hello, VERSION, Welcome, explain, lane_number},
    link::{LaneLink, Link},
    stream_count,
};
use crate::clock;
use crate::transport::{Lane, tls::dns_name};
use futures_util::future::{join_all, select_ok};
use highwater_util::Backoff;
use quinn::{Connection, Endpoint, VarInt};
use std::{
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{sleep, sleep_until, timeout};

const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// Timeout of each of three steps: the DNS look-up, the handshake, and the response to HELLO.
const PATIENCE: Duration = Duration::from_secs(3);

/// Age from which an unfinished connection attempt is abandoned for a new one, if the peer turns out to be reachable.
const SLOW: Duration = Duration::from_millis(250);
/// Delay between dialling one address of a host name and dialling the next (Happy Eyeballs, RFC 8305, section 5).
const HEAD_START: Duration = Duration::from_millis(100);

/// Dials the peer, sends HELLO and writes messages; reconnects until the link is stopped.
pub(super) async fn run(shared: Arc<Shared>, endpoint: Endpoint, profile: Arc<Profile>, link: Arc<Link>, lane: Lane) {
    let mut stopped = link.stopped();
    let dialler = Dialler { shared, endpoint, profile, link, lane, tries: AtomicUsize::new(0) };
    tokio::select! {
        biased;
        _ = stopped.wait_for(|stopped| *stopped) => {}
        () = dialler.keep_connected() => {}
    }
    dialler.lane().end(&Close::Bye);
    dialler.lane().outbound_lost(dialler.shared.inbox());
}

struct Dialler {
    shared: Arc<Shared>,
    endpoint: Endpoint,
    profile: Arc<Profile>,
    link: Arc<Link>,
    lane: Lane,
    /// Number of failed connection attempts. After each, the next address of the peer's host name is dialled first.
    tries: AtomicUsize,
}

impl Dialler {
    fn lane(&self) -> &LaneLink {
        self.link.lane(self.lane)
    }

    async fn keep_connected(&self) {
        let mut backoff = RECONNECT_BACKOFF;
        loop {
            if self.lane == Lane::Bulk && self.lane().outbox.waiting() == 0 {
                self.lane().outbox.wanted.notified().await;
                continue;
            }

            let begun = clock::now();
            let ended = self.session().await;
            self.lane().outbound_lost(self.shared.inbox());
            let Some(why) = ended else { continue };

            let node = self.link.node;
            let lane = self.lane;
            if self.lane().set_trouble(Some(why.clone())) {
                tracing::warn!(%node, %lane, %why, "peer connection unavailable");
            } else {
                tracing::debug!(%node, %lane, %why, "peer connection unavailable");
            }

            if begun.elapsed() > PATIENCE {
                backoff.reset();
            }
            let wait = backoff.next_delay() + Duration::from_millis(self.shared.env.random_below(20));
            tokio::select! {
                biased;
                () = self.lane().redial.notified() => {}
                () = sleep(wait) => {}
            }
        }
    }

    /// Runs one connection from dialling to its end, and returns why it ended. Returns `None` if the peer is to be
    /// dialled again at once.
    async fn session(&self) -> Option<String> {
        let slow = sleep(SLOW);
        let kicked = async {
            slow.await;
            self.lane().redial.notified().await;
        };
        let connection = tokio::select! {
            biased;
            connection = self.connect() => match connection {
                Ok(connection) => connection,
                Err(why) => return Some(why),
            },
            // The peer has just dialled us, so it is up: start afresh rather than wait for a slow attempt's next
            // retransmission.
            () = kicked => return None,
        };

        let talk = self.talk(&connection);
        let mut talk = pin!(talk);
        let why = tokio::select! {
            biased;
            // Checked first: the connection's own close reason says more than the stream error that follows from it.
            error = connection.closed() => explain(&error),
            ended = &mut talk => {
                ended.close(&connection);
                match connection.close_reason() {
                    Some(quinn::ConnectionError::LocallyClosed) | None => ended.to_string(),
                    Some(error) => explain(&error),
                }
            }
        };

        match connection.close_reason() {
            Some(error) if hello::is_older_copy(&error) => self.shared.older_copy.notify_one(),
            Some(error) if hello::is_double(&error) => self.shared.double.notify_one(),
            Some(_) | None => {}
        }
        Some(why)
    }

    /// Dials all addresses of the peer's host name concurrently, `CONNECTION_ATTEMPT_DELAY` apart: over UDP a wrong
    /// address does not refuse, it only stays silent. The first completed handshake wins.
    async fn connect(&self) -> Result<Connection, String> {
        let address = &self.link.address(self.lane);
        let mut found = self.resolve(address).await?;
        let count = found.len();
        found.rotate_left(self.tries.fetch_add(1, Relaxed) % count);

        // Keep the first error: it is a better error than the timeouts of the other addresses.
        let refusal = &OnceLock::new();
        let dials = (0_u32..).zip(found).map(|(place, remote)| {
            Box::pin(async move {
                if place > 0 {
                    sleep(HEAD_START * place).await;
                }
                self.handshake(remote).await.map_err(|why| {
                    refusal.get_or_init(|| match count {
                        1 => format!("{address}: {why}"),
                        _ => format!("{address} ({remote}): {why}"),
                    });
                })
            })
        });

        let Ok(Ok((connection, _))) = timeout(PATIENCE, select_ok(dials)).await else {
            return Err(refusal.get().cloned().unwrap_or_else(|| format!("timed out connecting to {address}")));
        };
        self.tries.fetch_sub(1, Relaxed);
        Ok(connection)
    }

    async fn handshake(&self, remote: SocketAddr) -> Result<Connection, String> {
        let mut config =
            self.profile.client(&self.shared.credentials(), self.lane, remote).map_err(|error| error.to_string())?;
        self.shared.env.seed_dialling(&mut config);
        let name = dns_name(&self.shared.options.identity.cluster_name, self.link.node);
        let connecting = self.endpoint.connect_with(config, remote, &name).map_err(|error| error.to_string())?;
        connecting.await.map_err(|error| explain(&error))
    }

    /// Resolves `address` to the socket addresses that the endpoint can reach; fails if there is none.
    async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, String> {
        if let Ok(address) = address.parse() {
            return Ok(vec![address]);
        }

        let local = self.endpoint.local_addr().map_err(|error| error.to_string())?;
        let found = timeout(PATIENCE, self.shared.env.look_up(address)).await;
        let found = found.map_err(|_| format!("timed out resolving {address}"))?;
        let found = found.map_err(|error| format!("failed to resolve {address}: {error}"))?;

        match reachable(local.ip(), found) {
            found if found.is_empty() => Err(format!("{address} resolves to no address of this node's IP version")),
            found => Ok(found),
        }
    }

    /// Sends HELLO, then writes messages until the response to HELLO fails or all streams have failed. Returns the
    /// reason for closing.
    async fn talk(&self, connection: &Connection) -> Close {
        let broken = Close::Broken { what: "HELLO exchange failed" };
        let Ok((mut hello, mut answer)) = connection.open_bi().await else { return broken };
        if let Err(close) = hello::write(&mut hello, &self.hello()).await {
            return close;
        }
        self.lane().outbound_begins(connection);

        let welcome = async {
            let welcome = timeout(PATIENCE, hello::read::<Welcome>(&mut answer)).await;
            match welcome.map_err(|_| broken).and_then(|read| read).and_then(|welcome| self.check(welcome)) {
                Ok(welcome) => {
                    self.lane().set_trouble(None);
                    tracing::info!(node = %self.link.node, lane = %self.lane, boot = %welcome.boot, "connected to peer");
                    self.lane().outbound_stands(welcome.boot, self.shared.inbox());
                    std::future::pending().await
                }
                Err(close) => close,
            }
        };

        let writers = join_all((0..stream_count(self.lane)).map(|stream| self.write(connection, stream)));
        tokio::select! {
            biased;
            close = welcome => close,
            _ = writers => Close::Broken { what: "stream write failed" },
        }
    }

    fn hello(&self) -> Hello {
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
        }
    }

    fn check(&self, welcome: Welcome) -> Result<Welcome, Close> {
        if welcome.version != VERSION {
            return Err(Close::Version { ours: VERSION, theirs: welcome.version });
        }
        if welcome.node != self.link.node {
            return Err(Close::Node { said: welcome.node, proved: self.link.node });
        }
        self.shared.check_cluster_id(welcome.cluster_id)?;
        Ok(welcome)
    }

    /// Opens one stream and writes the outbox's messages to it until a write fails.
    async fn write(&self, connection: &Connection, stream: usize) {
        let outbox = &self.lane().outbox;
        let Ok(mut sender) = connection.open_uni().await else { return };
        let mut not_before = clock::now();
        loop {
            let mut batch = outbox.next(stream).await;
            if self.lane == Lane::Bulk {
                sleep_until(not_before).await;
            }

            if sender.write_all_chunks(&mut batch.chunks).await.is_err() {
                let _ = sender.reset(VarInt::from_u32(0));
                return;
            }
            outbox.written(batch.bytes);
            if self.lane == Lane::Bulk {
                let share = Duration::from_secs(1).mul_f64(batch.bytes as f64 / self.shared.options.bulk_rate as f64);
                not_before = not_before.max(clock::now()) + share;
            }
        }
    }
}

/// Keeps the addresses that a socket bound to `local` can reach: those of its own IP version, or all if it is bound to
/// `[::]`.
fn reachable(local: IpAddr, mut found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let both = local.is_ipv6() && local.is_unspecified();
    found.retain(|found| both || found.is_ipv6() == local.is_ipv6());
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_on_all_addresses_reaches_names_of_both_families() {
        let found: Vec<SocketAddr> = vec!["10.0.0.1:1".parse().unwrap(), "[fd00::1]:1".parse().unwrap()];
        let reached = |local: &str| reachable(local.parse().unwrap(), found.clone());
        assert_eq!(reached("::"), found);
        assert_eq!(reached("fd00::2"), found[1..]);
        assert_eq!((reached("0.0.0.0"), reached("10.0.0.2")), (found[..1].to_vec(), found[..1].to_vec()));
    }
}
