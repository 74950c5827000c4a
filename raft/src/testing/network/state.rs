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
const STREAMS: usize = 4;

/// Id of a node's boot; never reused.
pub(super) type LifeNumber = u64;
/// Key of a connection: the node that dialled, the node that was dialled, and the lane.
type Link = (NodeId, NodeId, Lane);

pub(super) struct State {
    pub(super) timing: Timing,
    pub(super) rng: Env,
    pub(super) lives: BTreeMap<LifeNumber, Life>,
    pub(super) nodes: BTreeMap<NodeId, LifeNumber>,
    pub(super) blocked: BTreeSet<(NodeId, NodeId)>,
    pub(super) break_one_in: u64,
    pub(super) delivered: u64,
    pub(super) fingerprint: u64,
    connections: BTreeMap<Link, Connection>,
    /// Ends that have not yet noticed that a connection broke (whichever side dialled it), each with the id of its
    /// pending `Event::DelayedDown`.
    unaware: BTreeMap<(LifeNumber, Link), u64>,
    /// Links whose dialler has sent into a broken connection since it last connected.
    swallowed: BTreeSet<Link>,
    /// The value of the counter `last_id` when each boot was cut off from the network; no message sent later may be
    /// delivered.
    cuts: BTreeMap<LifeNumber, u64>,
    next: u64,
}

pub(super) struct Life {
    pub(super) node: NodeId,
    pub(super) boot: BootId,
    pub(super) inbox: Option<Arc<dyn Inbox>>,
    pub(super) wake: Arc<Notify>,
    peers: BTreeSet<NodeId>,
    dialling: BTreeSet<(NodeId, Lane)>,
    agenda: BTreeMap<(Instant, u64), Event>,
}

struct Connection {
    number: u64,
    ends: (LifeNumber, LifeNumber),
    under_way: usize,
    /// When the last message of each stream arrives.
    last: [Option<Instant>; STREAMS],
    held: Vec<Message>,
}

pub(super) struct Message {
    pub(super) from: NodeId,
    pub(super) boot: BootId,
    pub(super) lane: Lane,
    pub(super) bytes: Bytes,
    life: LifeNumber,
    link: Link,
    connection: u64,
    stream: usize,
    sent: u64,
}

enum Event {
    Message(Message),
    Up(NodeId, BootId, Lane),
    Down(NodeId, Lane),
    /// The delayed notification to one end that its connection broke.
    Late {
        link: Link,
        number: u64,
    },
    Dial {
        to: NodeId,
        lane: Lane,
        attempt: u32,
        repeat: bool,
    },
    /// The idle timeout of a connection: it breaks the connection if that is still blocked or one of its ends is dead.
    Notice {
        link: Link,
        number: u64,
    },
}

/// The next event for a node's inbox.
pub(super) enum Due {
    Message(Message),
    Up(NodeId, BootId, Lane),
    Down(NodeId, Lane),
    /// An internal event with nothing for the inbox; the caller polls again at once.
    Internal,
    /// No event is due before this instant; with `None`, no event is scheduled.
    Wait(Option<Instant>),
}

impl State {
    pub(super) fn new(seed: u64, timing: Timing) -> Self {
        State {
            timing,
            rng: Env::simulated(seed, 0, TaskSet::default()),
            lives: BTreeMap::new(),
            nodes: BTreeMap::new(),
            blocked: BTreeSet::new(),
            break_one_in: 0,
            delivered: 0,
            fingerprint: 0xcbf2_9ce4_8422_2325,
            connections: BTreeMap::new(),
            unaware: BTreeMap::new(),
            swallowed: BTreeSet::new(),
            cuts: BTreeMap::new(),
            next: 1,
        }
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn schedule(&mut self, life: LifeNumber, at: Instant, event: Event) {
        let number = self.number();
        if let Some(life) = self.lives.get_mut(&life) {
            life.agenda.insert((at, number), event);
            life.wake.notify_one();
        }
    }

    pub(super) fn join(&mut self, now: Instant, node: NodeId, boot: BootId) -> (LifeNumber, Arc<Notify>) {
        self.cut(now, node);
        let number = self.number();
        let wake = Arc::new(Notify::new());
        let life = Life {
            node,
            boot,
            inbox: None,
            wake: wake.clone(),
            peers: BTreeSet::new(),
            dialling: BTreeSet::new(),
            agenda: BTreeMap::new(),
        };
        self.lives.insert(number, life);
        self.nodes.insert(node, number);
        (number, wake)
    }

    pub(super) fn cut(&mut self, now: Instant, node: NodeId) {
        if let Some(life) = self.nodes.get(&node).copied() {
            self.cut_life(now, life);
        }
    }

    pub(super) fn cut_life(&mut self, now: Instant, number: LifeNumber) {
        let Some(life) = self.lives.remove(&number) else { return };
        life.wake.notify_one();
        self.nodes.remove(&life.node);
        let seq = self.number();
        self.cuts.insert(number, seq);
        self.unaware.retain(|(end, _), _| *end != number);
        self.expect_notice(now, |link| link.0 == life.node || link.1 == life.node);
    }

    /// Schedules the idle timeout at both ends of each connection that `is_affected` selects.
    pub(super) fn expect_notice(&mut self, now: Instant, concerned: impl Fn(&Link) -> bool) {
        let at = now + self.timing.notice;
        let found: Vec<_> = self.connections.iter().filter(|(link, _)| concerned(link)).map(notice_of).collect();
        for (link, number, ends) in found {
            self.schedule(ends.0, at, Event::Notice { link, number });
            self.schedule(ends.1, at, Event::Notice { link, number });
        }
    }

    /// Resends the messages held back on links that are no longer blocked.
    pub(super) fn release_held(&mut self, now: Instant) {
        let links: Vec<Link> = self.connections.keys().copied().collect();
        for link in links {
            if self.blocked.contains(&(link.0, link.1)) {
                continue;
            }
            let held = self.connections.get_mut(&link).map(|c| std::mem::take(&mut c.held)).unwrap_or_default();
            for message in held {
                self.send_on(now, message);
            }
        }
    }

    pub(super) fn set_peers(&mut self, now: Instant, number: LifeNumber, peers: BTreeSet<NodeId>) {
        let Some(life) = self.lives.get_mut(&number) else { return };
        let node = life.node;
        let before = std::mem::replace(&mut life.peers, peers.clone());
        for gone in before.difference(&peers) {
            for lane in Lane::ALL {
                self.break_link(now, (node, *gone, lane));
                self.break_link(now, (*gone, node, lane));
            }
        }
        for new in peers.difference(&before).filter(|peer| **peer != node) {
            Lane::ALL.into_iter().for_each(|lane| self.begin_dialling(now, number, *new, lane));
        }
    }

    fn begin_dialling(&mut self, now: Instant, number: LifeNumber, to: NodeId, lane: Lane) {
        let Some(life) = self.lives.get_mut(&number) else { return };
        if life.peers.contains(&to) && life.dialling.insert((to, lane)) {
            let at = now + self.latency() * 3;
            self.schedule(number, at, Event::Dial { to, lane, attempt: 0, repeat: true });
        }
    }

    fn latency(&mut self) -> std::time::Duration {
        let jitter = u64::try_from(self.timing.jitter.as_micros()).unwrap_or(u64::MAX);
        self.timing.delay + std::time::Duration::from_micros(self.rng.random_below(jitter + 1))
    }

    pub(super) fn send(
        &mut self,
        now: Instant,
        number: LifeNumber,
        (to, lane, key): (NodeId, Lane, u64),
        message: &Payload,
    ) -> Result<(), SendError> {
        let Some(life) = self.lives.get(&number) else { return Err(SendError::NotConnected { node: to }) };
        let from = life.node;
        let boot = life.boot;
        let known = life.peers.contains(&to);

        let link = (from, to, lane);
        let limit = self.timing.waiting_max;
        match self.connections.get(&link) {
            Some(c) if c.under_way > 0 && c.under_way + message.len() > limit => {
                return Err(SendError::Full { node: to, waiting: c.under_way, limit });
            }
            Some(_) => {}
            None if self.unaware.contains_key(&(number, link)) => {
                self.swallowed.insert(link);
                return Ok(());
            }
            None if known => return Err(SendError::NotConnected { node: to }),
            None => return Err(SendError::UnknownPeer { node: to }),
        }

        if self.break_one_in > 0 && self.rng.random_below(self.break_one_in) == 0 {
            self.break_link(now, link);
            return Ok(());
        }

        let sent = self.number();
        let Some(connection) = self.connections.get_mut(&link) else { return Ok(()) };
        connection.under_way += message.len();
        let stream = if lane == Lane::Data { stream_of(key) } else { 0 };
        let connection = connection.number;
        let bytes = on_the_wire(message);
        self.send_on(now, Message { from, boot, lane, bytes, life: number, link, connection, stream, sent });
        Ok(())
    }

    fn send_on(&mut self, now: Instant, message: Message) {
        let soonest = now + self.latency();
        let Some(connection) = self.connections.get_mut(&message.link) else { return };
        let last = &mut connection.last[message.stream];
        let at = last.map_or(soonest, |last| last.max(soonest));
        *last = Some(at);
        let receiver = connection.ends.1;
        self.schedule(receiver, at, Event::Message(message));
    }

    /// Breaks one connection: messages in flight are lost, both ends are notified (either may be late), and the dialler
    /// redials.
    pub(super) fn break_link(&mut self, now: Instant, link: Link) {
        self.end_link(now, link, None);
    }

    /// Breaks a connection. The end `closed_by`, if given, closed the connection itself and so is notified at once.
    pub(super) fn end_link(&mut self, now: Instant, link: Link, by: Option<LifeNumber>) {
        let Some(connection) = self.connections.remove(&link) else { return };
        let (dialler, dialled) = connection.ends;

        let apart = u64::try_from(self.timing.apart.as_micros()).unwrap_or(u64::MAX);
        let late = (apart > 0).then(|| {
            let drawn = if self.rng.random_below(2) == 0 { dialler } else { dialled };
            let end = by.map_or(drawn, |by| if by == dialler { dialled } else { dialler });
            (end, self.rng.random_below(apart))
        });

        for end in [dialler, dialled] {
            match late {
                Some((unaware, time)) if unaware == end => {
                    let number = self.number();
                    self.unaware.insert((end, link), number);
                    self.schedule(end, now + std::time::Duration::from_micros(time), Event::Late { link, number });
                }
                _ => self.hear_end(now, end, link),
            }
        }
    }

    /// Notifies one end that its connection is gone; the dialler redials.
    fn hear_end(&mut self, now: Instant, end: LifeNumber, (from, to, lane): Link) {
        let is_dialler = self.lives.get(&end).is_some_and(|life| life.node == from);
        self.schedule(end, now, Event::Down(if is_dialler { to } else { from }, lane));
        if is_dialler {
            self.begin_dialling(now, end, to, lane);
        }
    }

    /// Returns the next due event of a boot; `None` when the boot has ended.
    pub(super) fn next_due(&mut self, now: Instant, number: LifeNumber) -> Option<Due> {
        let life = self.lives.get_mut(&number)?;
        let node = life.node;
        match life.agenda.first_entry() {
            None => return Some(Due::Wait(None)),
            Some(entry) if entry.key().0 > now => return Some(Due::Wait(Some(entry.key().0))),
            Some(_) => {}
        }

        let (_, event) = life.agenda.pop_first()?;
        Some(match event {
            Event::Message(message) => self.arrive(message),
            Event::Up(peer, boot, lane) => {
                let stands = |a, b| self.connections.contains_key(&(a, b, lane));
                if stands(node, peer) && stands(peer, node) { Due::Up(peer, boot, lane) } else { Due::Internal }
            }
            Event::Down(peer, lane) => Due::Down(peer, lane),
            Event::Late { link, number: late } => {
                if self.unaware.get(&(number, link)) == Some(&late) {
                    self.unaware.remove(&(number, link));
                    self.hear_end(now, number, link);
                }
                Due::Internal
            }
            Event::Dial { to, lane, attempt, repeat } => {
                self.dial(now, number, (node, to, lane), attempt, repeat);
                Due::Internal
            }
            Event::Notice { link, number: connection_id } => {
                self.notice(now, link, connection_id);
                Due::Internal
            }
        })
    }

    fn arrive(&mut self, message: Message) -> Due {
        let Some(connection) = self.connections.get_mut(&message.link) else { return Due::Internal };
        if connection.number != message.connection {
            return Due::Internal;
        }

        let blocked = self.blocked.contains(&(message.link.0, message.link.1));
        if blocked || connection.held.iter().any(|held| held.stream == message.stream) {
            connection.held.push(message);
            return Due::Internal;
        }

        connection.under_way -= message.bytes.len();
        let cut = self.cuts.get(&message.life);
        assert!(
            cut.is_none_or(|cut| message.sent < *cut),
            "node {} sent a message after it was disconnected",
            message.from
        );

        self.delivered += 1;
        self.mix(u64::from(message.from.0) << 32 | u64::from(message.link.1.0));
        self.mix(message.sent);
        self.mix(u64::from(crc32c::crc32c(&message.bytes)));
        Due::Message(message)
    }

    fn mix(&mut self, value: u64) {
        self.fingerprint = (self.fingerprint ^ value).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
    }

    fn dial(&mut self, now: Instant, number: LifeNumber, link: Link, attempt: u32, repeat: bool) {
        let (node, to, lane) = link;
        let open = |a, b| !self.blocked.contains(&(a, b));
        let other = self.nodes.get(&to).copied().filter(|life| self.lives[life].inbox.is_some());
        match other {
            Some(other) if open(node, to) && open(to, node) => self.connect(now, (number, other), link),
            _ if repeat => {
                let wait = Backoff::new(self.timing.redial_min, self.timing.redial_max).delay(attempt.min(10));
                let event = Event::Dial { to, lane, attempt: attempt + 1, repeat };
                let wait = wait + self.latency();
                self.schedule(number, now + wait, event);
                return;
            }
            _ => {}
        }

        if let Some(life) = self.lives.get_mut(&number) {
            life.dialling.remove(&(to, lane));
        }
    }

    fn connect(&mut self, now: Instant, ends: (LifeNumber, LifeNumber), link: Link) {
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
        let unaware = |(end, of): &(LifeNumber, Link)| (*end == ends.0 || *end == ends.1) && is_between(*of, link);
        let late: Vec<_> = self.unaware.keys().copied().filter(unaware).collect();
        for (end, of) in &late {
            self.unaware.remove(&(*end, *of));
            self.hear_end(now, ends.0, *of);
            self.hear_end(now, ends.1, *of);
        }

        // As over QUIC, a new inbound connection fails the calls whose responses may have been sent on the previous
        // one.
        if self.swallowed.remove(&link) {
            self.schedule(ends.1, now, Event::Down(node, lane));
        }

        let number = self.number();
        let connection = Connection { number, ends, under_way: 0, last: [None; STREAMS], held: Vec::new() };
        self.connections.insert(link, connection);
        if self.connections.contains_key(&(to, node, lane)) {
            let boots = (self.lives[&ends.0].boot, self.lives[&ends.1].boot);
            self.schedule(ends.0, now, Event::Up(to, boots.1, lane));
            self.schedule(ends.1, now, Event::Up(node, boots.0, lane));
        } else {
            // A dialled node dials back, also when its list of peers does not have the other yet.
            let at = now + self.latency();
            self.schedule(ends.1, at, Event::Dial { to: node, lane, attempt: 0, repeat: false });
        }
    }

    fn notice(&mut self, now: Instant, link: Link, number: u64) {
        let Some(connection) = self.connections.get(&link) else { return };
        let (from, to, _) = link;
        let dead = !self.lives.contains_key(&connection.ends.0) || !self.lives.contains_key(&connection.ends.1);
        let blocked = self.blocked.contains(&(from, to)) || self.blocked.contains(&(to, from));
        if connection.number == number && (dead || blocked) {
            self.break_link(now, link);
        }
    }
}

/// Whether two links join the same two nodes on the same lane, in either direction.
fn is_between(a: Link, b: Link) -> bool {
    a == b || a == (b.1, b.0, b.2)
}

fn notice_of((link, connection): (&Link, &Connection)) -> (Link, u64, (LifeNumber, LifeNumber)) {
    (*link, connection.number, connection.ends)
}

fn stream_of(key: u64) -> usize {
    usize::try_from(key).map_or(0, |key| key % STREAMS)
}

fn on_the_wire(message: &Payload) -> Bytes {
    let mut bytes = BytesMut::with_capacity(message.len());
    message.parts().iter().for_each(|part| bytes.extend_from_slice(part));
    bytes.freeze()
}
