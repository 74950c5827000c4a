//! UDP in virtual time: one [`Wire`] per simulation, one [`SimHost`] per *boot* (one run of a node's or client's
//! process), and sockets for quinn. To *cut* a host is to end its boot.
//!
//! As on a real network, datagrams are delayed unevenly and so reordered, lost, duplicated, or blocked in one
//! direction. Each directed link can have its own [`LinkQuality`].
//!
//! **Invariant:** same seed and same calls, same history ([`Wire::fingerprint`]).
//! **Invariant:** nothing that a host sends after it was cut is delivered (asserted). Earlier datagrams are, also to
//! the next boot at the same address.
//! The content of datagrams is not interpreted.

mod socket;

use crate::env::{Datagrams, Env, TaskSet};
use parking_lot::{Mutex, MutexGuard};
use quinn::{AsyncUdpSocket, udp::EcnCodepoint};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    task::Waker,
    time::Duration,
};
use tokio::time::Instant;

#[doc(hidden)]
pub use crate::released::wire::*;

/// Maximum number of datagrams that may queue at an address; more are dropped, as by a full socket buffer.
const QUEUED_DATAGRAMS_MAX: usize = 16 << 10;
/// The first ephemeral port.
const FIRST_EPHEMERAL_PORT: u16 = 40_000;

/// Delay, loss and duplication on a link. Virtual time moves in steps of 1 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkQuality {
    /// Minimum time that a datagram takes from sender to receiver.
    pub delay: Duration,
    /// Upper bound of the random delay that each datagram gets in addition to `delay`; it reorders datagrams.
    pub jitter: Duration,
    /// Datagrams lost, per thousand.
    pub lost: u16,
    /// Datagrams duplicated, per thousand.
    pub twice: u16,
    /// Datagrams delayed by up to [`LinkQuality::LATE`], per thousand.
    pub late: u16,
}

impl LinkQuality {
    /// Maximum extra delay of a late datagram: longer than any loss detection timer.
    pub const LATE: Duration = Duration::from_millis(300);

    /// The quality of a healthy network: short delays, and one datagram in a thousand each lost or duplicated.
    pub const HEALTHY: LinkQuality =
        LinkQuality { delay: Duration::from_micros(300), jitter: Duration::from_millis(2), lost: 1, twice: 1, late: 0 };
}

/// The UDP network between all hosts of a simulation. Clones share state.
#[derive(Clone)]
pub struct Wire(Arc<Mutex<NetworkState>>);

/// Id of a host's boot; never reused.
type IncarnationId = u64;

struct NetworkState {
    rng: Env,
    default_quality: LinkQuality,
    link_qualities: BTreeMap<(IpAddr, IpAddr), LinkQuality>,
    blocked: BTreeSet<(IpAddr, IpAddr)>,
    blocked_ports: BTreeSet<SocketAddr>,
    bottlenecks: BTreeMap<(IpAddr, IpAddr), Bottleneck>,
    dns_records: BTreeMap<String, Vec<SocketAddr>>,
    hosts: BTreeMap<IpAddr, IncarnationId>,
    sockets: BTreeMap<SocketAddr, BoundSocket>,
    /// Datagrams in flight, by destination and arrival time.
    in_flight: BTreeMap<SocketAddr, BTreeMap<(Instant, u64), Datagram>>,
    /// The value of the counter `last_id` when each boot was cut; no datagram sent later may be delivered.
    cut_sequences: BTreeMap<IncarnationId, u64>,
    counts: Counts,
    fingerprint: u64,
    last_id: u64,
}

/// Counts of datagrams by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Datagrams delivered to a socket.
    pub delivered: u64,
    /// Datagrams dropped by their link's loss rate.
    pub lost: u64,
    /// Datagrams that were duplicated.
    pub twice: u64,
    /// Datagrams that got an extra delay of up to [`LinkQuality::LATE`].
    pub late: u64,
    /// Datagrams dropped because their link was blocked.
    pub blocked: u64,
}

/// A link of limited rate, with a queue that drops what does not fit.
struct Bottleneck {
    bits_per_s: u32,
    /// The time at which the queue will be empty.
    idle_at: Instant,
}

impl Bottleneck {
    const QUEUE_TIME_MAX: Duration = Duration::from_millis(400);

    /// Returns when a datagram leaves the queue; `None` if it is dropped.
    fn enqueue(&mut self, now: Instant, bytes: usize) -> Option<Instant> {
        if self.idle_at > now + Self::QUEUE_TIME_MAX {
            return None;
        }
        self.idle_at = self.idle_at.max(now) + Duration::from_secs(bytes as u64 * 8) / self.bits_per_s;
        Some(self.idle_at)
    }
}

struct BoundSocket {
    incarnation: IncarnationId,
    waker: Option<Waker>,
    broken: bool,
}

struct Datagram {
    from: SocketAddr,
    incarnation: IncarnationId,
    sequence: u64,
    ecn: Option<EcnCodepoint>,
    bytes: Vec<u8>,
}

impl Wire {
    /// Creates a network without hosts; delay, loss and duplication of datagrams are drawn from `seed`.
    pub fn new(seed: u64, quality: LinkQuality) -> Wire {
        Wire(Arc::new(Mutex::new(NetworkState {
            rng: Env::simulated(seed, 0, TaskSet::default()),
            default_quality: quality,
            link_qualities: BTreeMap::new(),
            blocked: BTreeSet::new(),
            blocked_ports: BTreeSet::new(),
            bottlenecks: BTreeMap::new(),
            dns_records: BTreeMap::new(),
            hosts: BTreeMap::new(),
            sockets: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            cut_sequences: BTreeMap::new(),
            counts: Counts::default(),
            fingerprint: 0xcbf2_9ce4_8422_2325,
            last_id: 0,
        })))
    }

    fn state(&self) -> MutexGuard<'_, NetworkState> {
        self.0.lock()
    }

    /// Attaches a new boot of a host and cuts the previous one. Each socket of the new boot works until it is dropped
    /// or the host is cut.
    pub fn join(&self, host: IpAddr) -> Arc<SimHost> {
        let mut state = self.state();
        state.disconnect_host(host);
        let incarnation = state.next_id();
        state.hosts.insert(host, incarnation);
        Arc::new(SimHost { wire: self.clone(), address: host, incarnation })
    }

    /// Ends a host's current boot: nothing that it sends from now on is delivered, and its sockets are gone.
    pub fn cut(&self, host: IpAddr) {
        self.state().disconnect_host(host);
    }

    /// Makes `host:port` resolve to these addresses, in order.
    pub fn set_dns_record(&self, address: &str, resolved: Vec<SocketAddr>) {
        self.state().dns_records.insert(address.to_owned(), resolved);
    }

    /// Makes every later receive on the host's bound sockets fail.
    pub fn break_sockets(&self, host: IpAddr) {
        let mut state = self.state();
        for (_, socket) in state.sockets.iter_mut().filter(|(address, _)| address.ip() == host) {
            socket.broken = true;
            socket.waker.take().iter().for_each(Waker::wake_by_ref);
        }
    }

    /// Drops all datagrams from `from` to `to` until the link is unblocked or healed.
    pub fn block(&self, from: IpAddr, to: IpAddr) {
        self.state().blocked.insert((from, to));
    }

    /// Removes the block from `from` to `to`.
    pub fn unblock(&self, from: IpAddr, to: IpAddr) {
        self.state().blocked.remove(&(from, to));
    }

    /// Drops all datagrams to `address`, as a firewall would, until `heal` is called.
    pub fn block_port(&self, address: SocketAddr) {
        self.state().blocked_ports.insert(address);
    }

    /// Removes the block of `address`.
    pub fn unblock_port(&self, address: SocketAddr) {
        self.state().blocked_ports.remove(&address);
    }

    /// Removes all rate limits.
    pub fn remove_rate_limits(&self) {
        self.state().bottlenecks.clear();
    }

    /// Limits the rate of the link from `from` to `to`, until `heal` is called.
    pub fn limit_rate(&self, from: IpAddr, to: IpAddr, bits_per_s: u32) {
        self.state().bottlenecks.insert((from, to), Bottleneck { bits_per_s, idle_at: Instant::now() });
    }

    /// Removes all blocks, rate limits and per-link qualities.
    pub fn heal(&self) {
        let mut state = self.state();
        state.blocked.clear();
        state.blocked_ports.clear();
        state.bottlenecks.clear();
        state.link_qualities.clear();
    }

    /// Sets the quality of all links that have no quality of their own.
    pub fn set_quality(&self, quality: LinkQuality) {
        self.state().default_quality = quality;
    }

    /// Sets the quality of the link from `from` to `to`, until `heal` is called.
    pub fn set_quality_of(&self, from: IpAddr, to: IpAddr, quality: LinkQuality) {
        self.state().link_qualities.insert((from, to), quality);
    }

    /// Returns the counts of datagrams so far.
    pub fn counts(&self) -> Counts {
        self.state().counts
    }

    /// Returns a digest of the ports, length and delay (or loss) of every datagram sent: equal for equal histories.
    pub fn fingerprint(&self) -> u64 {
        self.state().fingerprint
    }
}

impl NetworkState {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn disconnect_host(&mut self, host: IpAddr) {
        let Some(incarnation) = self.hosts.remove(&host) else { return };
        let sequence = self.next_id();
        self.cut_sequences.insert(incarnation, sequence);
        self.sockets.retain(|_, socket| socket.incarnation != incarnation);
    }

    fn is_alive(&self, host: IpAddr, incarnation: IncarnationId) -> bool {
        self.hosts.get(&host) == Some(&incarnation)
    }

    fn update_fingerprint(
        &mut self,
        from: SocketAddr,
        to: SocketAddr,
        bytes: usize,
        arrival: Option<Instant>,
        now: Instant,
    ) {
        let delay_us =
            arrival.map_or(u64::MAX, |arrival| u64::try_from((arrival - now).as_micros()).unwrap_or(u64::MAX));
        let mut mix = |value: u64| {
            self.fingerprint = (self.fingerprint ^ value).wrapping_mul(0x100_0000_01b3);
        };
        mix(u64::from(from.port()) << 32 | u64::from(to.port()));
        mix(bytes as u64);
        mix(delay_us);
    }

    /// Sends one datagram, which its link may block, lose, duplicate or delay.
    fn send(
        &mut self,
        now: Instant,
        incarnation: IncarnationId,
        from: SocketAddr,
        to: SocketAddr,
        contents: (&[u8], Option<EcnCodepoint>),
    ) {
        let (bytes, ecn) = contents;
        if !self.is_alive(from.ip(), incarnation) {
            return;
        }

        if self.blocked.contains(&(from.ip(), to.ip())) || self.blocked_ports.contains(&to) {
            self.counts.blocked += 1;
            return self.update_fingerprint(from, to, bytes.len(), None, now);
        }

        let bottleneck = self.bottlenecks.get_mut(&(from.ip(), to.ip()));
        let Some(departure) = bottleneck.map_or(Some(now), |bottleneck| bottleneck.enqueue(now, bytes.len())) else {
            self.counts.lost += 1;
            return self.update_fingerprint(from, to, bytes.len(), None, now);
        };

        let quality = self.link_qualities.get(&(from.ip(), to.ip())).copied().unwrap_or(self.default_quality);
        let draw = |per_thousand: u16| per_thousand > 0 && self.rng.random_below(1_000) < u64::from(per_thousand);
        let lost = draw(quality.lost);
        let duplicated = draw(quality.twice);
        self.counts.lost += u64::from(lost);
        self.counts.twice += u64::from(duplicated);
        if lost {
            return self.update_fingerprint(from, to, bytes.len(), None, now);
        }

        for _ in 0..1 + usize::from(duplicated) {
            let arrival = departure + self.sample_delay(&quality);
            self.update_fingerprint(from, to, bytes.len(), Some(arrival), now);
            let sequence = self.next_id();
            let datagram = Datagram { from, incarnation, sequence, ecn, bytes: bytes.to_vec() };
            let queue = self.in_flight.entry(to).or_default();
            if queue.len() < QUEUED_DATAGRAMS_MAX {
                queue.insert((arrival, sequence), datagram);
            }
        }

        // Wakes the receiving task, so that it sets its timer for the earliest datagram.
        if let Some(waker) = self.sockets.get_mut(&to).and_then(|socket| socket.waker.take()) {
            waker.wake();
        }
    }

    fn sample_delay(&mut self, quality: &LinkQuality) -> Duration {
        let random_up_to = |max: Duration| {
            let max_us = u64::try_from(max.as_micros()).unwrap_or(u64::MAX);
            Duration::from_micros(self.rng.random_below(max_us.saturating_add(1)))
        };
        let jitter = random_up_to(quality.jitter);
        if quality.late > 0 && self.rng.random_below(1_000) < u64::from(quality.late) {
            self.counts.late += 1;
            return quality.delay + jitter + random_up_to(LinkQuality::LATE);
        }
        quality.delay + jitter
    }

    /// Takes the oldest datagram that has arrived at an address by `now`.
    fn take_arrived(&mut self, now: Instant, address: SocketAddr) -> Option<Datagram> {
        let queue = self.in_flight.get_mut(&address)?;
        let first = queue.first_entry()?;
        if first.key().0 > now {
            return None;
        }
        let datagram = first.remove();
        let cut = self.cut_sequences.get(&datagram.incarnation);
        assert!(cut.is_none_or(|cut| datagram.sequence < *cut), "a host sent a datagram after it was disconnected");
        self.counts.delivered += 1;
        Some(datagram)
    }

    fn next_arrival(&self, at: SocketAddr) -> Option<Instant> {
        self.in_flight.get(&at)?.first_key_value().map(|((at, _), _)| *at)
    }
}

/// A simulated host during one boot.
pub struct SimHost {
    wire: Wire,
    address: IpAddr,
    incarnation: IncarnationId,
}

impl Datagrams for SimHost {
    fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let mut state = self.wire.state();
        if address.ip() != self.address || !state.is_alive(self.address, self.incarnation) {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }

        let mut address = address;
        if address.port() == 0 {
            let taken = |port| state.sockets.contains_key(&SocketAddr::new(address.ip(), port));
            let free = (FIRST_EPHEMERAL_PORT..u16::MAX).find(|port| !taken(*port));
            address.set_port(free.ok_or(io::ErrorKind::AddrInUse)?);
        }
        if state.sockets.contains_key(&address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        state.sockets.insert(address, BoundSocket { incarnation: self.incarnation, waker: None, broken: false });

        // Datagrams that arrived while no socket was bound are lost.
        let now = Instant::now();
        if let Some(queue) = state.in_flight.get_mut(&address) {
            queue.retain(|(arrival, _), _| *arrival >= now);
        }

        drop(state);
        Ok(socket::new(self.wire.clone(), self.incarnation, address))
    }

    fn look_up(&self, address: &str) -> Option<Vec<SocketAddr>> {
        self.wire.state().dns_records.get(address).cloned()
    }
}

#[cfg(test)]
mod tests;
