//! UDP proxies that inject network faults: one in front of each peer port and, if the scenario needs it, each client
//! port.
//!
//! ```text
//!   node 1 ──▶ proxy of 2 ──▶ node 2          rule (1, 2)
//!   node 1 ◀── proxy of 2 ◀── node 2          rule (2, 1)
//! ```
//! Nodes dial from the ports that they listen on, so the source address identifies the sender; any other address is a
//! client's. No privileges are needed.

use super::{
    net::{CLIENTS_PSEUDO_NODE_ID, LinkRules},
    scenario::Port,
};
use highwater_raft::env::Env;
use std::{cell::RefCell, collections::BTreeMap, io, net::SocketAddr, num::NonZeroU32, rc::Rc, time::Duration};
use tokio::{net::UdpSocket, sync::Mutex, time::Instant};

/// Size of a receive buffer in bytes, enough for the largest UDP datagram.
const DATAGRAM_BYTES_MAX: usize = 65_536;
/// Bytes of the IP and UDP headers, which count towards a link's rate.
const HEADER_BYTES: u64 = 28;
/// A link with a limited rate drops the datagrams that would wait longer than this.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(200);

/// The queue of one direction of a link with a limited rate.
#[derive(Default)]
struct Bottleneck {
    busy_until: Option<Instant>,
    /// A fair lock that keeps datagrams in order, which timers alone do not within a millisecond.
    turn: Rc<Mutex<()>>,
}

impl Bottleneck {
    /// Returns the time at which a datagram has crossed the link; `None` if the queue is full.
    fn enqueue(&mut self, now: Instant, bytes: usize, kbit: NonZeroU32) -> Option<Instant> {
        let start = self.busy_until.map_or(now, |until| until.max(now));
        let transfer = Duration::from_millis(8 * (bytes as u64 + HEADER_BYTES)) / kbit.get();
        (start - now <= QUEUE_TIME_MAX).then(|| *self.busy_until.insert(start + transfer))
    }
}

/// All proxies of a cluster. Clones share their state.
#[derive(Clone)]
pub(super) struct Proxies(Rc<ProxyState>);

struct ProxyState {
    rules: RefCell<LinkRules>,
    /// Node ids by the address that each node listens on and sends from.
    nodes: RefCell<BTreeMap<SocketAddr, u32>>,
    bottlenecks: RefCell<BTreeMap<(u32, u32), Bottleneck>>,
    env: Env,
    dropped: RefCell<u64>,
}

impl Proxies {
    pub(super) fn new() -> Self {
        let (rules, nodes, bottlenecks, dropped) = Default::default();
        Self(Rc::new(ProxyState { rules, nodes, bottlenecks, env: Env::real(), dropped }))
    }

    /// Opens a proxy that listens at `front` and forwards to `node` at `upstream`. `port` is `None` for clients.
    pub(super) async fn open(
        &self,
        node: u32,
        port: Option<Port>,
        front: SocketAddr,
        upstream: SocketAddr,
    ) -> io::Result<()> {
        let socket = Rc::new(UdpSocket::bind(front).await?);
        self.0.nodes.borrow_mut().insert(upstream, node);
        tokio::task::spawn_local(self.clone().forward(node, port, socket, upstream));
        Ok(())
    }

    /// Replaces all rules.
    pub(super) fn set_rules(&self, rules: LinkRules) {
        *self.0.rules.borrow_mut() = rules;
    }

    /// Returns the number of dropped datagrams.
    pub(super) fn dropped_packet_count(&self) -> u64 {
        *self.0.dropped.borrow()
    }

    async fn forward(self, node: u32, port: Option<Port>, front: Rc<UdpSocket>, upstream: SocketAddr) {
        let mut relays: BTreeMap<SocketAddr, Rc<UdpSocket>> = BTreeMap::new();
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            // An ICMP error for an earlier datagram surfaces here when a node is down; it is ignored.
            let Ok((len, source)) = front.recv_from(&mut buffer).await else { continue };

            let from = self.0.nodes.borrow().get(&source).copied().unwrap_or(CLIENTS_PSEUDO_NODE_ID);
            let relay = match relays.get(&source) {
                Some(relay) => relay.clone(),
                None => {
                    let Ok(relay) = connect_relay(upstream).await else { continue };
                    relays.insert(source, relay.clone());
                    tokio::task::spawn_local(self.clone().forward_replies(
                        relay.clone(),
                        front.clone(),
                        (node, from),
                        port,
                        source,
                    ));
                    relay
                }
            };

            self.send_with_faults((from, node), port, relay, None, &buffer[..len]).await;
        }
    }

    /// Forwards the datagrams that the node sends to socket `relay` back to their client or peer at `source`.
    async fn forward_replies(
        self,
        relay: Rc<UdpSocket>,
        front: Rc<UdpSocket>,
        direction: (u32, u32),
        port: Option<Port>,
        source: SocketAddr,
    ) {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            if let Ok(len) = relay.recv(&mut buffer).await {
                self.send_with_faults(direction, port, front.clone(), Some(source), &buffer[..len]).await;
            }
        }
    }

    async fn send_with_faults(
        &self,
        direction: (u32, u32),
        port: Option<Port>,
        socket: Rc<UdpSocket>,
        to: Option<SocketAddr>,
        datagram: &[u8],
    ) {
        let rule = self.0.rules.borrow().get(&direction).copied().unwrap_or_default();
        let hits = |percent: u32| percent > 0 && self.0.env.random_u64() % 100 < u64::from(percent);
        if rule.cut || (port.is_some() && port == rule.blocked_port) || hits(rule.loss_percent) {
            *self.0.dropped.borrow_mut() += 1;
            return;
        }

        if let Some(kbit) = rule.kbit {
            let mut bottlenecks = self.0.bottlenecks.borrow_mut();
            let bottleneck = bottlenecks.entry(direction).or_default();
            let Some(arrival) = bottleneck.enqueue(Instant::now(), datagram.len(), kbit) else {
                *self.0.dropped.borrow_mut() += 1;
                return;
            };

            let turn = bottleneck.turn.clone();
            let datagram = datagram.to_vec();
            tokio::task::spawn_local(async move {
                let _turn = turn.lock().await;
                tokio::time::sleep_until(arrival).await;
                let _ = send(&socket, to, &datagram).await;
            });
            return;
        }

        for _ in 0..if hits(rule.duplicate_percent) { 2 } else { 1 } {
            let jitter = u64::try_from(rule.jitter.as_micros()).unwrap_or(0);
            let extra = Duration::from_micros(if jitter == 0 { 0 } else { self.0.env.random_u64() % jitter });
            let delay = rule.delay + extra;
            if delay.is_zero() {
                // A datagram that cannot be sent is lost, as datagrams are.
                let _ = send(&socket, to, datagram).await;
            } else {
                let socket = socket.clone();
                let datagram = datagram.to_vec();
                tokio::task::spawn_local(async move {
                    tokio::time::sleep(delay).await;
                    let _ = send(&socket, to, &datagram).await;
                });
            }
        }
    }
}

async fn connect_relay(upstream: SocketAddr) -> io::Result<Rc<UdpSocket>> {
    let relay = UdpSocket::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await?;
    relay.connect(upstream).await?;
    Ok(Rc::new(relay))
}

async fn send(socket: &UdpSocket, to: Option<SocketAddr>, datagram: &[u8]) -> io::Result<usize> {
    match to {
        Some(to) => socket.send_to(datagram, to).await,
        None => socket.send(datagram).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::net::{LinkRule, between, cut_links};

    #[tokio::test]
    async fn fault_injecting_udp_proxy_drops_packets_only_in_the_blocked_direction() {
        let local = tokio::task::LocalSet::new();
        local
            .run_until(async {
                let proxies = Proxies::new();
                let bind = || async { UdpSocket::bind("127.0.0.1:0").await.unwrap() };
                let one = bind().await;
                let two = bind().await;
                let front = bind().await.local_addr().unwrap();
                let unused = bind().await.local_addr().unwrap();
                proxies.open(2, Some(Port::Peer), front, two.local_addr().unwrap()).await.unwrap();
                proxies.open(1, Some(Port::Peer), unused, one.local_addr().unwrap()).await.unwrap();
                let (mut buffer, timeout) = ([0; 16], Duration::from_millis(100));

                one.send_to(b"hello", front).await.unwrap();
                let (len, relay_address) = two.recv_from(&mut buffer).await.unwrap();
                assert_eq!(&buffer[..len], b"hello");
                two.send_to(b"yes", relay_address).await.unwrap();
                let (len, from) = one.recv_from(&mut buffer).await.unwrap();
                assert_eq!((&buffer[..len], from), (&b"yes"[..], front));

                proxies.set_rules(cut_links(&[2], &[1]));
                one.send_to(b"again", front).await.unwrap();
                assert_eq!(two.recv_from(&mut buffer).await.unwrap().1, relay_address);
                two.send_to(b"lost", relay_address).await.unwrap();
                assert!(
                    tokio::time::timeout(timeout, one.recv_from(&mut buffer)).await.is_err(),
                    "the return path is cut"
                );
                assert_eq!(proxies.dropped_packet_count(), 1);

                proxies.set_rules(LinkRules::new());
                two.send_to(b"there", relay_address).await.unwrap();
                assert_eq!(one.recv_from(&mut buffer).await.unwrap().0, 5);

                // Cutting clients off does not affect nodes.
                let client = bind().await;
                proxies.set_rules(cut_links(&[CLIENTS_PSEUDO_NODE_ID], &[2]));
                client.send_to(b"lost", front).await.unwrap();
                one.send_to(b"heard", front).await.unwrap();
                assert_eq!(two.recv_from(&mut buffer).await.unwrap(), (5, relay_address));
                assert_eq!(proxies.dropped_packet_count(), 2);

                // A blocked port does not affect the other one.
                for (port, arrives) in [(Port::Control, true), (Port::Peer, false)] {
                    proxies.set_rules(between(
                        &[1],
                        &[2],
                        LinkRule { blocked_port: Some(port), ..LinkRule::default() },
                    ));
                    one.send_to(b"port", front).await.unwrap();
                    let limit = if arrives { Duration::MAX } else { timeout };
                    assert_eq!(tokio::time::timeout(limit, two.recv_from(&mut buffer)).await.is_ok(), arrives);
                }
            })
            .await;
    }

    #[test]
    fn narrow_link_spaces_datagrams_and_drops_those_beyond_its_queue() {
        let start = Instant::now();
        let mut link = Bottleneck::default();
        let arrivals = [0, 0, 0, 0, 100, 1_000].map(|ms| {
            let arrival = link.enqueue(start + Duration::from_millis(ms), 972, NonZeroU32::new(80).unwrap());
            arrival.map(|arrival| (arrival - start).as_millis())
        });
        assert_eq!(arrivals, [Some(100), Some(200), Some(300), None, Some(400), Some(1_100)]);
    }
}
