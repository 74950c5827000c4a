//! The link to one peer: per lane, its outbox and its inbound and outbound connections.
//!
//! **Invariant:** the inbox gets `down` before any message or `up` of a connection that replaced a lost one: every call
//! to the inbox holds that lane's `status` lock.
//! **Invariant:** a message of a connection that was replaced or reported lost is never delivered.
//! **Invariant:** calls made while there was no inbound connection fail (`down`) when a new one arrives: the peer may
//! have responded over a connection that only it still had.
//!
//! A lane is one of three kinds of traffic (control, data, bulk), and its outbox is its send queue. The inbox receives
//! all messages and connection events. HELLO is the first message on a connection. A boot is one run of a node's
//! process, known by a random boot id.

use super::{Shared, hello::Close, outbox::Outbox, stream_count};
use crate::{
    BootId, NodeId, clock,
    transport::{Inbox, Lane, Peer},
};
use bytes::Bytes;
use highwater_util::Bug;
use parking_lot::{Mutex, MutexGuard};
use quinn::Connection;
use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

/// Time without control messages after which a peer's process counts as dead, so that another process with the same
/// node id may connect from a different address. Heartbeats come every 100 ms.
const GONE: Duration = Duration::from_millis(500);

pub(super) struct Link {
    pub(super) node: NodeId,
    /// Whether the node is unlisted: it is not in the list of peers but dialled this node, and is dialled back so that
    /// it can receive responses.
    pub(super) guest: AtomicBool,
    peer: Mutex<Peer>,
    lanes: [LaneLink; 3],
    stop: watch::Sender<bool>,
    /// Listen address of the peer's most recently admitted process.
    listens: Mutex<Option<String>>,
}

pub(super) struct LaneLink {
    pub(super) node: NodeId,
    pub(super) lane: Lane,
    pub(super) outbox: Outbox,
    /// Signal to dial at once, because the peer is reachable.
    pub(super) redial: Notify,
    /// Handles for closing the connections from other tasks. This lock is never held while the inbox is called.
    handles: Mutex<Handles>,
    status: Mutex<LaneStatus>,
    /// Why the lane has no outbound connection, worded for an operator.
    trouble: Mutex<Option<String>>,
}

#[derive(Default)]
struct Handles {
    outbound: Option<Connection>,
    inbound: Option<Connection>,
}

#[derive(Default)]
struct LaneStatus {
    outbound: Option<BootId>,
    inbound: Option<(u64, BootId)>,
    arrivals: u64,
    /// Whether the outbox was opened to messages for the outbound connection.
    begun: bool,
    up: bool,
    /// Arrival time of the last message; control lane only.
    heard: Option<Instant>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Link {
    pub(super) fn new(peer: Peer, guest: bool, shared: &Shared) -> Arc<Link> {
        let node = peer.node;
        let lane = |lane| LaneLink {
            node,
            lane,
            outbox: Outbox::new(
                node,
                stream_count(lane),
                shared.options.waiting_max,
                shared.options.message_max(lane),
                lane == Lane::Bulk,
            ),
            redial: Notify::new(),
            handles: Mutex::default(),
            status: Mutex::default(),
            trouble: Mutex::default(),
        };

        Arc::new(Link {
            node,
            guest: AtomicBool::new(guest),
            peer: Mutex::new(peer),
            lanes: Lane::ALL.map(lane),
            stop: watch::Sender::new(false),
            listens: Mutex::default(),
        })
    }

    pub(super) fn lane(&self, lane: Lane) -> &LaneLink {
        &self.lanes[usize::from(super::hello::lane_number(lane))]
    }

    pub(super) fn address(&self, lane: Lane) -> String {
        let peer = lock(&self.peer);
        if lane == Lane::Control { peer.control_address.clone() } else { peer.address.clone() }
    }

    /// Marks the peer as listed and stores its addresses; redials if they changed.
    pub(super) fn list(&self, peer: &Peer) {
        self.guest.store(false, Relaxed);
        let before = std::mem::replace(&mut *lock(&self.peer), peer.clone());
        if before != *peer {
            for lane in &self.lanes {
                lane.end_outbound(&Close::Replaced);
                lane.redial.notify_one();
            }
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    pub(super) fn stopped(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    pub(super) fn stop(&self) {
        self.stop.send_replace(true);
        self.lanes.iter().for_each(|lane| lane.end(&Close::Bye));
    }

    /// Whether any inbound connection is established.
    pub(super) fn is_visited(&self) -> bool {
        self.lanes.iter().any(|lane| lock(&lane.status).inbound.is_some())
    }

    /// Detects two processes with the peer's node id, on two machines or on one. The connecting process has the id
    /// `boot`, the IP `from` and the listen address `advertised`. If another boot with a different IP or listen address
    /// sent a control message within `PROCESS_TIMEOUT`, returns that boot's IP and listen address.
    pub(super) fn double(&self, boot: BootId, from: IpAddr, listens: &str) -> Option<(IpAddr, String)> {
        let mut known = lock(&self.listens);
        let heard = || {
            let lane = self.lane(Lane::Control);
            let status = lock(&lane.status);
            let (_, other) = status.inbound?;
            let last_message_at = status.heard?;
            let at = lock(&lane.handles).inbound.as_ref()?.remote_address().ip().to_canonical();
            (other != boot && clock::now() - last_message_at < GONE).then_some(at)
        };

        if let (Some(at), Some(former)) = (heard(), &*known)
            && (at != from.to_canonical() || former != listens)
        {
            return Some((at, former.clone()));
        }

        *known = Some(listens.to_owned());
        None
    }

    /// Closes and redials the outbound connections that lead to another process of the peer than `boot`, which has just
    /// sent HELLO.
    pub(super) fn end_other_lives(&self, boot: BootId) {
        for lane in &self.lanes {
            let outbound = lock(&lane.status).outbound;
            if outbound.is_some_and(|other| other != boot) {
                lane.end_outbound(&Close::Replaced);
                lane.redial.notify_one();
            }
        }
    }
}

impl LaneLink {
    /// Closes the inbound and the outbound connection; their tasks then notify the inbox.
    pub(super) fn end(&self, why: &Close) {
        let handles = std::mem::take(&mut *lock(&self.handles));
        handles.outbound.iter().chain(&handles.inbound).for_each(|connection| why.close(connection));
    }

    fn end_outbound(&self, why: &Close) {
        let outbound = lock(&self.handles).outbound.take();
        outbound.iter().for_each(|connection| why.close(connection));
    }

    pub(super) fn has_outbound(&self) -> bool {
        lock(&self.handles).outbound.is_some()
    }

    pub(super) fn trouble(&self) -> Option<String> {
        lock(&self.trouble).clone()
    }

    /// Records why there is no connection; returns whether the reason is new.
    pub(super) fn set_trouble(&self, why: Option<String>) -> bool {
        let before = std::mem::replace(&mut *lock(&self.trouble), why.clone());
        before != why && why.is_some()
    }

    /// Opens the outbox, once HELLO was sent.
    pub(super) fn outbound_begins(&self, connection: &Connection) {
        let mut status = lock(&self.status);
        lock(&self.handles).outbound = Some(connection.clone());
        status.begun = true;
        self.outbox.open();
    }

    /// Marks the outbound connection as established, once HELLO was answered.
    pub(super) fn outbound_stands(&self, boot: BootId, inbox: &dyn Inbox) {
        let mut status = lock(&self.status);
        status.outbound = Some(boot);
        self.tell_up(&mut status, inbox);
    }

    /// Drops the queued messages and notifies the inbox, after the outbound connection ended or failed to come up.
    pub(super) fn outbound_lost(&self, inbox: &dyn Inbox) {
        let mut status = lock(&self.status);
        lock(&self.handles).outbound = None;
        let (waited, waiting) = self.outbox.close();
        let stood = status.outbound.take().is_some();

        if waited | std::mem::take(&mut status.begun) {
            status.up = false;
            inbox.down(self.node, self.lane);
        }
        if !stood {
            waiting.iter().for_each(|message| inbox.lost(self.node, self.lane, message));
        }
    }

    /// Registers an inbound connection after a valid HELLO. Returns the connection's generation, which `deliver` and
    /// `inbound_lost` take to distinguish it from its successors.
    pub(super) fn inbound_stands(&self, connection: &Connection, boot: BootId, inbox: &dyn Inbox) -> u64 {
        let mut status = lock(&self.status);
        let before = lock(&self.handles).inbound.replace(connection.clone());
        before.iter().for_each(|connection| Close::Replaced.close(connection));

        let responses_lost = status.arrivals > 0 && !Bug::AnswersIntoNothing.is_injected();
        if status.inbound.is_some() || responses_lost {
            status.up = false;
            inbox.down(self.node, self.lane);
        }

        status.arrivals += 1;
        status.inbound = Some((status.arrivals, boot));
        let number = status.arrivals;
        self.tell_up(&mut status, inbox);
        number
    }

    pub(super) fn inbound_lost(&self, number: u64, inbox: &dyn Inbox) {
        let mut status = lock(&self.status);
        if status.inbound.is_some_and(|(current, _)| current == number) {
            lock(&self.handles).inbound = None;
            status.inbound = None;
            status.up = false;
            inbox.down(self.node, self.lane);
        }
    }

    /// Delivers a message unless its connection has been replaced.
    pub(super) fn deliver(&self, number: u64, message: Bytes, inbox: &dyn Inbox) {
        let mut status = lock(&self.status);
        if let Some((current, boot)) = status.inbound
            && current == number
        {
            if self.lane == Lane::Control {
                status.heard = Some(clock::now());
            }
            inbox.message(self.node, boot, self.lane, message.into());
        }
    }

    fn tell_up(&self, status: &mut LaneStatus, inbox: &dyn Inbox) {
        let (Some(to), Some((_, from))) = (status.outbound, status.inbound) else { return };
        if to == from && !status.up {
            status.up = true;
            inbox.up(self.node, to, self.lane);
        }
    }
}
