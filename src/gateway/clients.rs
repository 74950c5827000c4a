//! Accounting of client connections, and their admission under load. Each connection takes one slot of the node's
//! connection limit.
//!
//! **Invariants**
//! - A connection counts from its first packet, so the limit also bounds a burst of handshakes.
//! - Once half of all slots are taken, one client (IP address and client name) may hold at most
//!   1/[`limits::CONNECTIONS_SHARE`] of them.
//! - The last slots are reserved for clients on this machine, so that an operator can connect.
//! - Rejections cannot fill a disk: at most one line is logged every ten seconds, and a metric counts them all.

use super::{
    Gateway,
    bad_input::{BadInput, BadInputLog},
};
use highwater_broker::metrics::{Metrics, ReasonLabel};
use highwater_protocol::{
    api::{Code, Refused},
    clock, limits,
};
use parking_lot::Mutex;
use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The minimum interval between log lines about rejected connections.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Length to which a client's name is truncated, in characters.
const NAME_CHARS_MAX: usize = 100;

/// Registry of all client connections of a node. Clones share the same registry.
#[derive(Clone)]
pub struct ConnectionRegistry(Arc<RegistryState>);

struct RegistryState {
    connections_max: u32,
    metrics: Metrics,
    counts: Mutex<ConnectionCounts>,
    bad_input: BadInputLog,
}

/// Identity of a client program: its address and client name. The name distinguishes a program that leaks connections
/// from other programs at the same address.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ClientKey {
    /// The client's IP address; absent for clients in this process.
    ip: Option<IpAddr>,
    /// The client's name; empty until the client has sent it in its first request.
    client: String,
}

#[derive(Default)]
struct ConnectionCounts {
    connections: u32,
    by_client: BTreeMap<ClientKey, u32>,
    rejected_since_log: u64,
    last_logged_at: Option<Instant>,
}

impl ConnectionCounts {
    fn increment(&mut self, key: ClientKey) {
        *self.by_client.entry(key).or_default() += 1;
    }

    fn decrement(&mut self, key: &ClientKey) {
        if let Some(count) = self.by_client.get_mut(key) {
            *count -= 1;
            if *count == 0 {
                self.by_client.remove(key);
            }
        }
    }
}

/// A connection's slot under the limit; freed on drop.
pub struct ConnectionSlot {
    registry: ConnectionRegistry,
    key: ClientKey,
}

impl ConnectionRegistry {
    pub(super) fn new(max: u32, metrics: Metrics) -> Self {
        let bad_input = BadInputLog::default();
        Self(Arc::new(RegistryState { connections_max: max, metrics, counts: Mutex::default(), bad_input }))
    }

    /// Returns the number of open connections.
    pub(super) fn count(&self) -> u32 {
        self.0.counts.lock().connections
    }

    /// Whether half of the slots are taken. From then on, QUIC clients must prove their address, and each client is
    /// limited to its share.
    pub(super) fn is_half_full(&self) -> bool {
        self.count() >= self.0.connections_max / 2
    }

    /// Whether a client may take a slot that only makes it faster. Such slots must not bring the others under their share.
    pub(super) fn has_spare_slots(&self) -> bool {
        self.count() <= self.0.connections_max / 8
    }

    /// Reserves a slot for a connection from `ip` (`None` for this process); fails if none is free.
    pub fn admit(&self, ip: Option<IpAddr>) -> Result<ConnectionSlot, &'static str> {
        let reserved = if ip.is_none_or(|ip| ip.to_canonical().is_loopback()) {
            0
        } else {
            self.0.connections_max.div_ceil(limits::RESERVED_CONNECTIONS_DIVISOR)
        };

        let mut counts = self.0.counts.lock();
        if ip.is_some() && counts.connections + reserved >= self.0.connections_max {
            return Err("too many connections");
        }

        let key = ClientKey { ip: ip.map(|ip| ip.to_canonical()), client: String::new() };
        counts.connections += 1;
        counts.increment(key.clone());
        Ok(ConnectionSlot { registry: self.clone(), key })
    }

    /// Counts a rejected connection, and logs it at a limited rate.
    pub(super) fn record_rejection(&self, reason: &'static str, from: &str, error: &str) {
        self.0.metrics.connections_rejected.get_or_create(&ReasonLabel { reason }).inc();

        let now = clock::now();
        let rejected = {
            let mut counts = self.0.counts.lock();
            counts.rejected_since_log += 1;
            if counts.last_logged_at.is_some_and(|logged_at| now < logged_at + REJECTION_LOG_INTERVAL) {
                return;
            }
            counts.last_logged_at = Some(now);
            std::mem::take(&mut counts.rejected_since_log)
        };

        let connections = self.count();
        let top_clients = self.describe_top_clients();
        tracing::warn!(rejected, connections, last_client = from, error, top_clients, "rejected connections");
    }

    /// Counts a connection that is closed because of its client, and logs it at a limited rate.
    pub(super) fn record_bad_input(&self, reason: &'static str, input: &BadInput<'_>) {
        self.0.metrics.connections_rejected.get_or_create(&ReasonLabel { reason }).inc();
        self.0.bad_input.record(input);
    }

    /// Returns the log of closed connections.
    #[cfg(any(test, feature = "testing"))]
    pub fn bad_input(&self) -> &BadInputLog {
        &self.0.bad_input
    }

    /// Describes the three clients that hold the most connections, for the log.
    pub(super) fn describe_top_clients(&self) -> String {
        let mut counts: Vec<_> = self.0.counts.lock().by_client.clone().into_iter().collect();
        counts.sort_by_key(|(_, count)| Reverse(*count));

        let describe = |(ClientKey { ip, client }, count): &(ClientKey, u32)| {
            let from = ip.map_or("this process".to_owned(), |ip| ip.to_string());
            format!("{count} from {from} ({client:?})")
        };
        counts.iter().take(3).map(describe).collect::<Vec<_>>().join(", ")
    }
}

impl Gateway {
    /// Applies changes of quotas to the open connections, and samples their usage. Never returns.
    pub fn monitor_clients(&self) -> impl Future<Output = ()> + use<> {
        self.0.broker.clone().monitor_clients()
    }
}

impl ConnectionSlot {
    /// Waits until a new connection that has sent nothing is to be closed: after `idle_timeout`, or much earlier while
    /// half of the slots are taken.
    #[cfg(any(feature = "kafka", feature = "rocketmq", feature = "amqp"))]
    pub(super) async fn silence_expired(&self, idle_timeout: Duration) {
        const SCARCE_TIMEOUT: Duration = Duration::from_secs(10);

        let deadline = clock::now() + idle_timeout;
        loop {
            tokio::time::sleep(SCARCE_TIMEOUT).await;
            if self.registry.is_half_full() || clock::now() >= deadline {
                return;
            }
        }
    }

    /// Records the client's name, and rejects the connection if that client exceeds its share.
    pub(super) fn set_client_name(&mut self, client: &str) -> Result<(), Refused> {
        let state = &self.registry.0;
        let key = ClientKey { ip: self.key.ip, client: client.chars().take(NAME_CHARS_MAX).collect() };

        let mut counts = self.registry.0.counts.lock();
        counts.decrement(&self.key);
        counts.increment(key.clone());
        let held = counts.by_client[&key];
        let share = (state.connections_max / limits::CONNECTIONS_SHARE).max(1);
        let is_over_half = counts.connections > state.connections_max / 2;
        drop(counts);

        self.key = key;
        match self.key.ip {
            Some(ip) if is_over_half && held > share => {
                let message = format!(
                    "{ip} has {held} connections as client {client:?}, more than its share of this node's connection \
                     limit; reuse one client per program and close unused clients, or raise pools.connections in the \
                     node's config"
                );
                Err(Refused::new(Code::Overloaded, message))
            }
            _ => Ok(()),
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.registry.0.counts.lock();
        counts.connections -= 1;
        counts.decrement(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::types::NodeId;

    /// Admits connections until one is rejected; returns their slots and the reason for the rejection.
    fn connect_until_rejected(
        clients: &ConnectionRegistry,
        ip: [u8; 4],
        client: &str,
    ) -> (Vec<ConnectionSlot>, String) {
        let mut slots = Vec::new();
        loop {
            let reason = match clients.admit(Some(ip.into())) {
                Ok(mut slot) => match slot.set_client_name(client) {
                    Ok(()) => {
                        slots.push(slot);
                        continue;
                    }
                    Err(error) => error.message,
                },
                Err(reason) => reason.to_owned(),
            };
            return (slots, reason);
        }
    }

    #[test]
    fn client_that_leaks_connections_does_not_lock_out_others() {
        let clients = ConnectionRegistry::new(20, Metrics::new(NodeId(1)));
        let (leaked, reason) = connect_until_rejected(&clients, [10, 0, 0, 7], "shop");
        assert_eq!(leaked.len(), 10, "a single client gets half of the slots");
        assert!(reason.starts_with("10.0.0.7 has 11 connections as client \"shop\""), "{reason}");
        assert_eq!(clients.describe_top_clients(), "10 from 10.0.0.7 (\"shop\")");

        let others = [([10, 0, 0, 8], "shop"), ([10, 0, 0, 7], "highwater")]
            .map(|(ip, name)| connect_until_rejected(&clients, ip, name).0);
        assert_eq!(others.each_ref().map(Vec::len), [2, 2], "other addresses and client names get their share");

        drop((leaked, others));
        assert_eq!((clients.count(), clients.describe_top_clients()), (0, String::new()));
    }

    #[test]
    fn last_connection_slots_are_reserved_for_loopback_clients() {
        let clients = ConnectionRegistry::new(200, Metrics::new(NodeId(1)));
        let admit_from = |n: u8| clients.admit(Some([10, 0, 0, n].into()));
        let slots: Vec<_> = (0..=u8::MAX).map_while(|n| admit_from(n).ok()).collect();
        assert_eq!(slots.len(), 198);

        let operator = clients.admit(Some([127, 0, 0, 1].into()));
        assert!(operator.is_ok_and(|mut slot| slot.set_client_name("highwater").is_ok()));
    }
}
