//! The state of the simulated network: connections, messages in flight and scheduled events. Takes time as an argument;
//! makes no callbacks.
//!
//! A *boot* or *incarnation* is one run of a node's process. A *lane* is a class of traffic (control, data or bulk). A
//! *link* is the connection that one node, the *dialler*, opens to another for one lane; its *ends* are the two boots.

use super::Timing;
use crate::{
    BootId, NodeId, Payload,
    env::{Env, TaskSet},
    transport::{Inbox, Lane, SendError},
};
use bytes::{Bytes, BytesMut};
use highwater_util::Backoff;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::{sync::Notify, time::Instant};

/// Number of streams per connection; messages keep their order only within a stream.
const STREAMS_PER_CONNECTION: usize = 4;

/// Id of a node's boot; never reused.
pub(super) type IncarnationId = u64;
/// Key of a connection: the node that dialled, the node that was dialled, and the lane.
type LinkKey = (NodeId, NodeId, Lane);

pub(super) struct NetworkState {
    pub(super) timing: Timing,
    pub(super) rng: Env,
    pub(super) incarnations: BTreeMap<IncarnationId, Incarnation>,
    pub(super) nodes: BTreeMap<NodeId, IncarnationId>,
    pub(super) blocked: BTreeSet<(NodeId, NodeId)>,
    pub(super) break_one_in: u64,
    pub(super) delivered: u64,
    pub(super) fingerprint: u64,
    connections: BTreeMap<LinkKey, Connection>,
    /// Ends that have not yet noticed that a connection broke (whichever side dialled it), each with the id of its
    /// pending `Event::DelayedDown`.
    unnotified_ends: BTreeMap<(IncarnationId, LinkKey), u64>,
    /// Links whose dialler has sent into a broken connection since it last connected.
    links_with_lost_sends: BTreeSet<LinkKey>,
    /// The value of the counter `last_id` when each boot was cut off from the network; no message sent later may be
    /// delivered.
    cut_sequences: BTreeMap<IncarnationId, u64>,
    last_id: u64,
}

pub(super) struct Incarnation {
    pub(super) node: NodeId,
    pub(super) boot: BootId,
    pub(super) inbox: Option<Arc<dyn Inbox>>,
    pub(super) wake: Arc<Notify>,
    cluster_id: Option<[u8; 16]>,
    peers: BTreeSet<NodeId>,
    dialling: BTreeSet<(NodeId, Lane)>,
    events: BTreeMap<(Instant, u64), Event>,
}

struct Connection {
    id: u64,
    ends: (IncarnationId, IncarnationId),
    in_flight_bytes: usize,
    /// When the last message of each stream arrives.
    last_arrival: [Option<Instant>; STREAMS_PER_CONNECTION],
    held: Vec<Message>,
}

pub(super) struct Message {
    pub(super) from: NodeId,
    pub(super) boot: BootId,
    pub(super) lane: Lane,
    pub(super) bytes: Bytes,
    incarnation: IncarnationId,
    link: LinkKey,
    connection_id: u64,
    stream: usize,
    sequence: u64,
}

enum Event {
    Message(Message),
    Up(NodeId, BootId, Lane),
    Down(NodeId, Lane),
    /// The delayed notification to one end that its connection broke.
    DelayedDown {
        link: LinkKey,
        id: u64,
    },
    Dial {
        to: NodeId,
        lane: Lane,
        attempt: u32,
        retry: bool,
    },
    /// The idle timeout of a connection: it breaks the connection if that is still blocked or one of its ends is dead.
    IdleTimeout {
        link: LinkKey,
        connection_id: u64,
    },
}

/// The next event for a node's inbox.
pub(super) enum DueEvent {
    Message(Message),
    Up(NodeId, BootId, Lane),
    Down(NodeId, Lane),
    /// An internal event with nothing for the inbox; the caller polls again at once.
    Internal,
    /// No event is due before this instant; with `None`, no event is scheduled.
    Wait(Option<Instant>),
}

impl NetworkState {
    pub(super) fn new(seed: u64, timing: Timing) -> Self {
        NetworkState {
            timing,
            rng: Env::simulated(seed, 0, TaskSet::default()),
            incarnations: BTreeMap::new(),
            nodes: BTreeMap::new(),
            blocked: BTreeSet::new(),
            break_one_in: 0,
            delivered: 0,
            fingerprint: 0xcbf2_9ce4_8422_2325,
            connections: BTreeMap::new(),
            unnotified_ends: BTreeMap::new(),
            links_with_lost_sends: BTreeSet::new(),
            cut_sequences: BTreeMap::new(),
            last_id: 1,
        }
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn schedule(&mut self, incarnation: IncarnationId, at: Instant, event: Event) {
        let event_id = self.next_id();
        if let Some(incarnation) = self.incarnations.get_mut(&incarnation) {
            incarnation.events.insert((at, event_id), event);
            incarnation.wake.notify_one();
        }
    }

    pub(super) fn join(&mut self, now: Instant, node: NodeId, boot: BootId) -> (IncarnationId, Arc<Notify>) {
        self.disconnect_node(now, node);
        let incarnation_id = self.next_id();
        let wake = Arc::new(Notify::new());
        let incarnation = Incarnation {
            node,
            boot,
            inbox: None,
            cluster_id: None,
            wake: wake.clone(),
            peers: BTreeSet::new(),
            dialling: BTreeSet::new(),
            events: BTreeMap::new(),
        };
        self.incarnations.insert(incarnation_id, incarnation);
        self.nodes.insert(node, incarnation_id);
        (incarnation_id, wake)
    }

    pub(super) fn disconnect_node(&mut self, now: Instant, node: NodeId) {
        if let Some(incarnation) = self.nodes.get(&node).copied() {
            self.disconnect_incarnation(now, incarnation);
        }
    }

    pub(super) fn disconnect_incarnation(&mut self, now: Instant, incarnation_id: IncarnationId) {
        let Some(incarnation) = self.incarnations.remove(&incarnation_id) else { return };
        incarnation.wake.notify_one();
        self.nodes.remove(&incarnation.node);
        let seq = self.next_id();
        self.cut_sequences.insert(incarnation_id, seq);
        self.unnotified_ends.retain(|(end, _), _| *end != incarnation_id);
        self.schedule_idle_timeouts(now, |link| link.0 == incarnation.node || link.1 == incarnation.node);
    }

    /// Schedules the idle timeout at both ends of each connection that `is_affected` selects.
    pub(super) fn schedule_idle_timeouts(&mut self, now: Instant, is_affected: impl Fn(&LinkKey) -> bool) {
        let at = now + self.timing.notice;
        let targets: Vec<_> =
            self.connections.iter().filter(|(link, _)| is_affected(link)).map(idle_timeout_key).collect();
        for (link, connection_id, ends) in targets {
            self.schedule(ends.0, at, Event::IdleTimeout { link, connection_id });
            self.schedule(ends.1, at, Event::IdleTimeout { link, connection_id });
        }
    }

    /// Resends the messages held back on links that are no longer blocked.
    pub(super) fn resend_unblocked_messages(&mut self, now: Instant) {
        let links: Vec<LinkKey> = self.connections.keys().copied().collect();
        for link in links {
            if self.blocked.contains(&(link.0, link.1)) {
                continue;
            }
            let held = self.connections.get_mut(&link).map(|c| std::mem::take(&mut c.held)).unwrap_or_default();
            for message in held {
                self.schedule_delivery(now, message);
            }
        }
    }

    pub(super) fn set_peers(&mut self, now: Instant, incarnation_id: IncarnationId, peers: BTreeSet<NodeId>) {
        let Some(incarnation) = self.incarnations.get_mut(&incarnation_id) else { return };
        let node = incarnation.node;
        let old_peers = std::mem::replace(&mut incarnation.peers, peers.clone());
        for removed in old_peers.difference(&peers) {
            for lane in Lane::ALL {
                self.break_link(now, (node, *removed, lane));
                self.break_link(now, (*removed, node, lane));
            }
        }
        for added in peers.difference(&old_peers).filter(|peer| **peer != node) {
            Lane::ALL.into_iter().for_each(|lane| self.start_dialling(now, incarnation_id, *added, lane));
        }
    }

    pub(super) fn set_cluster_id(&mut self, now: Instant, incarnation_id: IncarnationId, id: [u8; 16]) {
        let Some(incarnation) = self.incarnations.get_mut(&incarnation_id) else { return };
        incarnation.cluster_id.get_or_insert(id);

        let foreign = self.connections.iter().filter(|(_, connection)| self.are_in_different_clusters(connection.ends));
        for link in foreign.map(|(link, _)| *link).collect::<Vec<_>>() {
            self.break_link(now, link);
        }
    }

    fn are_in_different_clusters(&self, (one, other): (IncarnationId, IncarnationId)) -> bool {
        let cluster_of = |end| self.incarnations.get(&end)?.cluster_id;
        cluster_of(one).zip(cluster_of(other)).is_some_and(|(one, other)| one != other)
    }

    fn start_dialling(&mut self, now: Instant, incarnation_id: IncarnationId, to: NodeId, lane: Lane) {
        let Some(incarnation) = self.incarnations.get_mut(&incarnation_id) else { return };
        if incarnation.peers.contains(&to) && incarnation.dialling.insert((to, lane)) {
            let at = now + self.latency() * 3;
            self.schedule(incarnation_id, at, Event::Dial { to, lane, attempt: 0, retry: true });
        }
    }

    fn latency(&mut self) -> std::time::Duration {
        let jitter = u64::try_from(self.timing.jitter.as_micros()).unwrap_or(u64::MAX);
        self.timing.delay + std::time::Duration::from_micros(self.rng.random_below(jitter + 1))
    }

    pub(super) fn send(
        &mut self,
        now: Instant,
        incarnation_id: IncarnationId,
        (to, lane, key): (NodeId, Lane, u64),
        message: &Payload,
    ) -> Result<(), SendError> {
        let Some(incarnation) = self.incarnations.get(&incarnation_id) else {
            return Err(SendError::NotConnected { node: to });
        };
        let from = incarnation.node;
        let boot = incarnation.boot;
        let is_known_peer = incarnation.peers.contains(&to);

        let link = (from, to, lane);
        let limit = self.timing.waiting_max;
        // The connection of an earlier boot may not have timed out yet.
        match self.connections.get(&link).filter(|c| c.ends.0 == incarnation_id) {
            Some(c) if c.in_flight_bytes > 0 && c.in_flight_bytes + message.len() > limit => {
                return Err(SendError::Full { node: to, waiting: c.in_flight_bytes, limit });
            }
            Some(_) => {}
            None if self.unnotified_ends.contains_key(&(incarnation_id, link)) => {
                self.links_with_lost_sends.insert(link);
                return Ok(());
            }
            None if is_known_peer => return Err(SendError::NotConnected { node: to }),
            None => return Err(SendError::UnknownPeer { node: to }),
        }

        if self.break_one_in > 0 && self.rng.random_below(self.break_one_in) == 0 {
            self.break_link(now, link);
            return Ok(());
        }

        let sequence = self.next_id();
        let Some(connection) = self.connections.get_mut(&link) else { return Ok(()) };
        connection.in_flight_bytes += message.len();
        let stream = if lane == Lane::Data { stream_for_key(key) } else { 0 };
        let connection = connection.id;
        let bytes = copy_contiguous(message);
        self.schedule_delivery(
            now,
            Message {
                from,
                boot,
                lane,
                bytes,
                incarnation: incarnation_id,
                link,
                connection_id: connection,
                stream,
                sequence,
            },
        );
        Ok(())
    }

    fn schedule_delivery(&mut self, now: Instant, message: Message) {
        let earliest = now + self.latency();
        let Some(connection) = self.connections.get_mut(&message.link) else { return };
        let last = &mut connection.last_arrival[message.stream];
        let at = last.map_or(earliest, |last| last.max(earliest));
        *last = Some(at);
        let receiver = connection.ends.1;
        self.schedule(receiver, at, Event::Message(message));
    }

    /// Breaks one connection: messages in flight are lost, both ends are notified (either may be late), and the dialler
    /// redials.
    pub(super) fn break_link(&mut self, now: Instant, link: LinkKey) {
        self.close_link(now, link, None);
    }

    /// Breaks a connection. The end `closed_by`, if given, closed the connection itself and so is notified at once.
    pub(super) fn close_link(&mut self, now: Instant, link: LinkKey, closed_by: Option<IncarnationId>) {
        let Some(connection) = self.connections.remove(&link) else { return };
        let (dialler, dialled) = connection.ends;

        let max_delay_us = u64::try_from(self.timing.apart.as_micros()).unwrap_or(u64::MAX);
        let delayed = (max_delay_us > 0).then(|| {
            let drawn = if self.rng.random_below(2) == 0 { dialler } else { dialled };
            let end = closed_by.map_or(drawn, |closed_by| if closed_by == dialler { dialled } else { dialler });
            (end, self.rng.random_below(max_delay_us))
        });

        for end in [dialler, dialled] {
            match delayed {
                Some((delayed_end, delay_us)) if delayed_end == end => {
                    let id = self.next_id();
                    self.unnotified_ends.insert((end, link), id);
                    self.schedule(
                        end,
                        now + std::time::Duration::from_micros(delay_us),
                        Event::DelayedDown { link, id },
                    );
                }
                _ => self.notify_link_down(now, end, link),
            }
        }
    }

    /// Notifies one end that its connection is gone; the dialler redials.
    fn notify_link_down(&mut self, now: Instant, end: IncarnationId, (from, to, lane): LinkKey) {
        let is_dialler = self.incarnations.get(&end).is_some_and(|incarnation| incarnation.node == from);
        self.schedule(end, now, Event::Down(if is_dialler { to } else { from }, lane));
        if is_dialler {
            self.start_dialling(now, end, to, lane);
        }
    }

    /// Returns the next due event of a boot; `None` when the boot has ended.
    pub(super) fn next_due(&mut self, now: Instant, incarnation_id: IncarnationId) -> Option<DueEvent> {
        let incarnation = self.incarnations.get_mut(&incarnation_id)?;
        let node = incarnation.node;
        match incarnation.events.first_entry() {
            None => return Some(DueEvent::Wait(None)),
            Some(entry) if entry.key().0 > now => return Some(DueEvent::Wait(Some(entry.key().0))),
            Some(_) => {}
        }

        let (_, event) = incarnation.events.pop_first()?;
        Some(match event {
            Event::Message(message) => self.handle_arrival(message),
            Event::Up(peer, boot, lane) => {
                let is_connected = |a, b| self.connections.contains_key(&(a, b, lane));
                if is_connected(node, peer) && is_connected(peer, node) {
                    DueEvent::Up(peer, boot, lane)
                } else {
                    DueEvent::Internal
                }
            }
            Event::Down(peer, lane) => DueEvent::Down(peer, lane),
            Event::DelayedDown { link, id: event_id } => {
                if self.unnotified_ends.get(&(incarnation_id, link)) == Some(&event_id) {
                    self.unnotified_ends.remove(&(incarnation_id, link));
                    self.notify_link_down(now, incarnation_id, link);
                }
                DueEvent::Internal
            }
            Event::Dial { to, lane, attempt, retry } => {
                self.dial(now, incarnation_id, (node, to, lane), attempt, retry);
                DueEvent::Internal
            }
            Event::IdleTimeout { link, connection_id } => {
                self.handle_idle_timeout(now, link, connection_id);
                DueEvent::Internal
            }
        })
    }

    fn handle_arrival(&mut self, message: Message) -> DueEvent {
        let Some(connection) = self.connections.get_mut(&message.link) else { return DueEvent::Internal };
        if connection.id != message.connection_id {
            return DueEvent::Internal;
        }

        let blocked = self.blocked.contains(&(message.link.0, message.link.1));
        if blocked || connection.held.iter().any(|held| held.stream == message.stream) {
            connection.held.push(message);
            return DueEvent::Internal;
        }

        connection.in_flight_bytes -= message.bytes.len();
        let cut = self.cut_sequences.get(&message.incarnation);
        assert!(
            cut.is_none_or(|cut| message.sequence < *cut),
            "node {} sent a message after it was disconnected",
            message.from
        );

        self.delivered += 1;
        self.update_fingerprint(u64::from(message.from.0) << 32 | u64::from(message.link.1.0));
        self.update_fingerprint(message.sequence);
        self.update_fingerprint(u64::from(crc32c::crc32c(&message.bytes)));
        DueEvent::Message(message)
    }

    fn update_fingerprint(&mut self, value: u64) {
        self.fingerprint = (self.fingerprint ^ value).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
    }

    fn dial(&mut self, now: Instant, incarnation_id: IncarnationId, link: LinkKey, attempt: u32, retry: bool) {
        let (node, to, lane) = link;
        let is_open = |a, b| !self.blocked.contains(&(a, b));
        let target = self.nodes.get(&to).copied().filter(|incarnation| self.incarnations[incarnation].inbox.is_some());
        match target.filter(|target| !self.are_in_different_clusters((incarnation_id, *target))) {
            Some(target) if is_open(node, to) && is_open(to, node) => self.connect(now, (incarnation_id, target), link),
            _ if retry => {
                let delay = Backoff::new(self.timing.redial_min, self.timing.redial_max).delay(attempt.min(10));
                let event = Event::Dial { to, lane, attempt: attempt + 1, retry };
                let delay = delay + self.latency();
                self.schedule(incarnation_id, now + delay, event);
                return;
            }
            _ => {}
        }

        if let Some(incarnation) = self.incarnations.get_mut(&incarnation_id) {
            incarnation.dialling.remove(&(to, lane));
        }
    }

    fn connect(&mut self, now: Instant, ends: (IncarnationId, IncarnationId), link: LinkKey) {
        let (node, to, lane) = link;
        // The HELLO message carries the boot id, so connections to and from earlier boots end here.
        for lane in Lane::ALL {
            for (link, ends) in [((node, to, lane), ends), ((to, node, lane), (ends.1, ends.0))] {
                if self.connections.get(&link).is_some_and(|c| c.ends != ends) {
                    self.break_link(now, link);
                }
            }
        }
        if self.connections.contains_key(&link) {
            return;
        }

        // If one end has not noticed an earlier break yet, responses may have been lost in that connection: both ends
        // get `down`.
        let is_unnotified = |(end, broken_link): &(IncarnationId, LinkKey)| {
            (*end == ends.0 || *end == ends.1) && has_same_endpoints(*broken_link, link)
        };
        let unnotified: Vec<_> = self.unnotified_ends.keys().copied().filter(is_unnotified).collect();
        for (end, broken_link) in &unnotified {
            self.unnotified_ends.remove(&(*end, *broken_link));
            self.notify_link_down(now, ends.0, *broken_link);
            self.notify_link_down(now, ends.1, *broken_link);
        }

        // As over QUIC, a new inbound connection fails the calls whose responses may have been sent on the previous
        // one.
        if self.links_with_lost_sends.remove(&link) {
            self.schedule(ends.1, now, Event::Down(node, lane));
        }

        let id = self.next_id();
        let connection =
            Connection { id, ends, in_flight_bytes: 0, last_arrival: [None; STREAMS_PER_CONNECTION], held: Vec::new() };
        self.connections.insert(link, connection);
        if self.connections.contains_key(&(to, node, lane)) {
            let boots = (self.incarnations[&ends.0].boot, self.incarnations[&ends.1].boot);
            self.schedule(ends.0, now, Event::Up(to, boots.1, lane));
            self.schedule(ends.1, now, Event::Up(node, boots.0, lane));
        } else {
            // A dialled node dials back, also when its list of peers does not have the other yet.
            let at = now + self.latency();
            self.schedule(ends.1, at, Event::Dial { to: node, lane, attempt: 0, retry: false });
        }
    }

    fn handle_idle_timeout(&mut self, now: Instant, link: LinkKey, connection_id: u64) {
        let Some(connection) = self.connections.get(&link) else { return };
        let (from, to, _) = link;
        let dead =
            !self.incarnations.contains_key(&connection.ends.0) || !self.incarnations.contains_key(&connection.ends.1);
        let blocked = self.blocked.contains(&(from, to)) || self.blocked.contains(&(to, from));
        if connection.id == connection_id && (dead || blocked) {
            self.break_link(now, link);
        }
    }
}

/// Whether two links join the same two nodes on the same lane, in either direction.
fn has_same_endpoints(a: LinkKey, b: LinkKey) -> bool {
    a == b || a == (b.1, b.0, b.2)
}

fn idle_timeout_key((link, connection): (&LinkKey, &Connection)) -> (LinkKey, u64, (IncarnationId, IncarnationId)) {
    (*link, connection.id, connection.ends)
}

fn stream_for_key(key: u64) -> usize {
    usize::try_from(key).map_or(0, |key| key % STREAMS_PER_CONNECTION)
}

fn copy_contiguous(message: &Payload) -> Bytes {
    let mut bytes = BytesMut::with_capacity(message.len());
    message.parts().iter().for_each(|part| bytes.extend_from_slice(part));
    bytes.freeze()
}
