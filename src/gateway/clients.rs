//! Accounting of client connections, and their admission under load. Each connection takes one slot of the node's
//! connection limit.
//!
//! **Invariants**
//! - A connection counts from its first packet, so the limit also bounds a burst of handshakes.
//! - Once half of all slots are taken, one client (IP address and client name) may hold at most
//!   1/[`limits::CONNECTIONS_SHARE`] of them.
//! - The last slots are reserved for clients on this machine, so that an operator can connect.
//! - Rejections cannot fill a disk: at most one line is logged every ten seconds, and a metric counts them all.

use crate::{
    api::{Code, Refused},
    clock, limits,
    metrics::{Metrics, Reason},
};
use parking_lot::{Mutex, MutexGuard};
use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The minimum interval between log lines about rejected connections.
const SAY_AGAIN: Duration = Duration::from_secs(10);
/// Length to which a client's name is truncated, in characters.
const NAME_CHARS_MAX: usize = 100;

/// Registry of all client connections of a node. Clones share the same registry.
#[derive(Clone)]
pub(super) struct Clients(Arc<Shared>);

struct Shared {
    max: u32,
    metrics: Metrics,
    table: Mutex<Table>,
}

/// Identity of a client program: its address and client name. The name distinguishes a program that leaks connections
/// from other programs at the same address.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Program {
    /// The client's IP address; absent for clients in this process.
    ip: Option<IpAddr>,
    /// The client's name; empty until the client has sent it in its first request.
    client: String,
}

#[derive(Default)]
struct Table {
    connections: u32,
    held: BTreeMap<Program, u32>,
    refused: u64,
    said: Option<Instant>,
}

impl Table {
    fn take(&mut self, program: Program) {
        *self.held.entry(program).or_default() += 1;
    }

    fn give_back(&mut self, program: &Program) {
        if let Some(held) = self.held.get_mut(program) {
            *held -= 1;
            if *held == 0 {
                self.held.remove(program);
            }
        }
    }
}

/// A connection's slot under the limit; freed on drop.
pub(super) struct Seat {
    clients: Clients,
    program: Program,
}

impl Clients {
    pub(super) fn new(max: u32, metrics: Metrics) -> Self {
        Self(Arc::new(Shared { max, metrics, table: Mutex::default() }))
    }

    /// Returns the number of open connections.
    pub(super) fn count(&self) -> u32 {
        self.table().connections
    }

    /// Whether half of the slots are taken. From then on, QUIC clients must prove their address, and each client is
    /// limited to its share.
    pub(super) fn are_many(&self) -> bool {
        self.count() >= self.0.max / 2
    }

    /// Reserves a slot for a connection from `ip` (`None` for this process); fails if none is free.
    pub(super) fn admit(&self, ip: Option<IpAddr>) -> Result<Seat, &'static str> {
        let kept = if ip.is_none_or(|ip| ip.to_canonical().is_loopback()) {
            0
        } else {
            self.0.max.div_ceil(limits::CONNECTIONS_KEPT)
        };

        let mut table = self.table();
        if ip.is_some() && table.connections + kept >= self.0.max {
            return Err("too many connections");
        }

        let program = Program { ip: ip.map(|ip| ip.to_canonical()), client: String::new() };
        table.connections += 1;
        table.take(program.clone());
        Ok(Seat { clients: self.clone(), program })
    }

    /// Counts a rejected connection, and logs it at a limited rate.
    pub(super) fn refused(&self, reason: &'static str, from: &str, error: &str) {
        self.0.metrics.connections_refused.get_or_create(&Reason { reason }).inc();

        let now = clock::now();
        let rejected = {
            let mut table = self.table();
            table.refused += 1;
            if table.said.is_some_and(|said| now < said + SAY_AGAIN) {
                return;
            }
            table.said = Some(now);
            std::mem::take(&mut table.refused)
        };

        let connections = self.count();
        let top_clients = self.most();
        tracing::warn!(rejected, connections, last_client = from, error, top_clients, "rejected connections");
    }

    /// Describes the three clients that hold the most connections, for the log.
    pub(super) fn most(&self) -> String {
        let mut counts: Vec<_> = self.table().held.clone().into_iter().collect();
        counts.sort_by_key(|(_, count)| Reverse(*count));

        let say = |(Program { ip, client }, count): &(Program, u32)| {
            let from = ip.map_or("this process".to_owned(), |ip| ip.to_string());
            format!("{count} from {from} ({client:?})")
        };
        counts.iter().take(3).map(say).collect::<Vec<_>>().join(", ")
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock()
    }
}

impl Seat {
    /// Records the client's name, and rejects the connection if that client exceeds its share.
    pub(super) fn name(&mut self, client: &str) -> Result<(), Refused> {
        let shared = &self.clients.0;
        let program = Program { ip: self.program.ip, client: client.chars().take(NAME_CHARS_MAX).collect() };

        let mut table = self.clients.table();
        table.give_back(&self.program);
        table.take(program.clone());
        let held = table.held[&program];
        let share = (shared.max / limits::CONNECTIONS_SHARE).max(1);
        let are_many = table.connections > shared.max / 2;
        drop(table);

        self.program = program;
        match self.program.ip {
            Some(ip) if are_many && held > share => {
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

impl Drop for Seat {
    fn drop(&mut self) {
        let mut table = self.clients.table();
        table.connections -= 1;
        table.give_back(&self.program);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    /// Admits connections until one is rejected; returns their slots and the reason for the rejection.
    fn fill(clients: &Clients, ip: [u8; 4], client: &str) -> (Vec<Seat>, String) {
        let mut seats = Vec::new();
        loop {
            let why = match clients.admit(Some(ip.into())) {
                Ok(mut seat) => match seat.name(client) {
                    Ok(()) => {
                        seats.push(seat);
                        continue;
                    }
                    Err(refused) => refused.message,
                },
                Err(why) => why.to_owned(),
            };
            return (seats, why);
        }
    }

    #[test]
    fn one_program_that_leaks_connections_locks_out_nobody_else() {
        let clients = Clients::new(20, Metrics::new(NodeId(1)));
        let (leaked, why) = fill(&clients, [10, 0, 0, 7], "shop");
        assert_eq!(leaked.len(), 10, "a single client gets half of the slots");
        assert!(why.starts_with("10.0.0.7 has 11 connections as client \"shop\""), "{why}");
        assert_eq!(clients.most(), "10 from 10.0.0.7 (\"shop\")");

        let others =
            [([10, 0, 0, 8], "shop"), ([10, 0, 0, 7], "highwater")].map(|(ip, name)| fill(&clients, ip, name).0);
        assert_eq!(others.each_ref().map(Vec::len), [2, 2], "other addresses and client names get their share");

        drop((leaked, others));
        assert_eq!((clients.count(), clients.most()), (0, String::new()));
    }

    #[test]
    fn the_last_places_are_for_this_machine() {
        let clients = Clients::new(200, Metrics::new(NodeId(1)));
        let from = |n: u8| clients.admit(Some([10, 0, 0, n].into()));
        let seats: Vec<_> = (0..=u8::MAX).map_while(|n| from(n).ok()).collect();
        assert_eq!(seats.len(), 198);

        let operator = clients.admit(Some([127, 0, 0, 1].into()));
        assert!(operator.is_ok_and(|mut seat| seat.name("highwater").is_ok()));
    }
}
