//! UDP proxies that inject network faults: one in front of each peer port and, if the scenario needs it, each client
//! port.
//!
//! ```text
//!   node 1 ──▶ proxy of 2 ──▶ node 2          rule (1, 2)
//!   node 1 ◀── proxy of 2 ◀── node 2          rule (2, 1)
//! ```
//! Nodes dial from the ports that they listen on, so the source address identifies the sender; any other address is a
//! client's. No privileges are needed.

use super::net::{CLIENTS_PSEUDO_NODE_ID, LinkRules};
use highwater_raft::env::Env;
use std::{cell::RefCell, collections::BTreeMap, io, net::SocketAddr, rc::Rc, time::Duration};
use tokio::net::UdpSocket;

/// Size of a receive buffer in bytes, enough for the largest UDP datagram.
const DATAGRAM_BYTES_MAX: usize = 65_536;

/// All proxies of a cluster. Clones share their state.
#[derive(Clone)]
pub(super) struct Proxies(Rc<ProxyState>);

struct ProxyState {
    rules: RefCell<LinkRules>,
    /// Node ids by the address that each node listens on and sends from.
    nodes: RefCell<BTreeMap<SocketAddr, u32>>,
    env: Env,
    dropped: RefCell<u64>,
}

impl Proxies {
    pub(super) fn new() -> Self {
        let (rules, nodes, dropped) = Default::default();
        Self(Rc::new(ProxyState { rules, nodes, env: Env::real(), dropped }))
    }

    /// Opens a proxy that listens at `front` and forwards to `node` at `upstream`.
    pub(super) async fn open(&self, node: u32, front: SocketAddr, upstream: SocketAddr) -> io::Result<()> {
        let socket = Rc::new(UdpSocket::bind(front).await?);
        self.0.nodes.borrow_mut().insert(upstream, node);
        tokio::task::spawn_local(self.clone().forward(node, socket, upstream));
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

    async fn forward(self, node: u32, front: Rc<UdpSocket>, upstream: SocketAddr) {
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
                        source,
                    ));
                    relay
                }
            };

            self.send_with_faults((from, node), relay, None, &buffer[..len]).await;
        }
    }

    /// Forwards the datagrams that the node sends to socket `relay` back to their client or peer at `source`.
    async fn forward_replies(
        self,
        relay: Rc<UdpSocket>,
        front: Rc<UdpSocket>,
        direction: (u32, u32),
        source: SocketAddr,
    ) {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            if let Ok(len) = relay.recv(&mut buffer).await {
                self.send_with_faults(direction, front.clone(), Some(source), &buffer[..len]).await;
            }
        }
    }

    async fn send_with_faults(
        &self,
        direction: (u32, u32),
        socket: Rc<UdpSocket>,
        to: Option<SocketAddr>,
        datagram: &[u8],
    ) {
        let rule = self.0.rules.borrow().get(&direction).copied().unwrap_or_default();
        let hits = |percent: u32| percent > 0 && self.0.env.random_u64() % 100 < u64::from(percent);
        if rule.cut || hits(rule.loss_percent) {
            *self.0.dropped.borrow_mut() += 1;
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
    use crate::real::net::cut_links;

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
                proxies.open(2, front, two.local_addr().unwrap()).await.unwrap();
                proxies.open(1, unused, one.local_addr().unwrap()).await.unwrap();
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
            })
            .await;
    }
}
