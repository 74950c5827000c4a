//! The link to one peer: per lane, its outbox and its inbound and outbound connections.
//!
//! **Invariant:** the inbox gets `down` before any message or `up` of a connection that replaced a lost one: every call
//! to the inbox holds that lane's `status` lock, which only deliveries share.
//! **Invariant:** further connections have the generation of the first one, and the loss of any closes them all. So the
//! inbox sees them as one connection.
//! **Invariant:** a message of a connection that was replaced or reported lost is never delivered.
//! **Invariant:** calls made while there was no inbound connection fail (`down`) when a new one arrives: the peer may
//! have responded over a connection that only it still had.
//!
//! A lane is one of three kinds of traffic (control, data, bulk), and its outbox is its send queue. The inbox receives
//! all messages and connection events. HELLO is the first message on a connection. A boot is one run of a node's
//! process, known by a random boot id.

use super::{NetworkState, hello::CloseReason, outbox::Outbox, placement::Placement, stream_count};
use crate::{
    BootId, NodeId, clock,
    env::ENDPOINTS_MAX,
    transport::{Inbox, Lane, Path, Peer},
};
use bytes::Bytes;
use highwater_util::Bug;
use parking_lot::{Mutex, MutexGuard, RwLock};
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
const PEER_SILENCE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct PeerLink {
    pub(super) node: NodeId,
    /// Whether the node is unlisted: it is not in the list of peers but dialled this node, and is dialled back so that
    /// it can receive responses.
    pub(super) unlisted: AtomicBool,
    peer: Mutex<Peer>,
    lanes: [LaneLink; 3],
    stop: watch::Sender<bool>,
    /// Listen address of the peer's most recently admitted process.
    advertised_address: Mutex<Option<String>>,
}

pub(super) struct LaneLink {
    pub(super) node: NodeId,
    pub(super) lane: Lane,
    pub(super) outbox: Outbox,
    /// Signal to dial at once, because the peer is reachable.
    pub(super) redial: Notify,
    /// Handles for closing the connections from other tasks. This lock is never held while the inbox is called.
    handles: Mutex<ConnectionHandles>,
    status: RwLock<LaneStatus>,
    /// Arrival time of the last message; control lane only.
    last_message_at: Mutex<Option<Instant>>,
    /// Why the lane has no outbound connection, worded for an operator.
    last_error: Mutex<Option<String>>,
}

#[derive(Default)]
struct ConnectionHandles {
    outbound: Option<Connection>,
    inbound: Option<Connection>,
    further_outbound: Vec<Connection>,
    further_inbound: Vec<Connection>,
}

impl ConnectionHandles {
    fn all(&self) -> impl Iterator<Item = &Connection> {
        self.outbound.iter().chain(&self.inbound).chain(&self.further_outbound).chain(&self.further_inbound)
    }
}

fn close_all(connections: Vec<Connection>, reason: &CloseReason) {
    connections.iter().for_each(|connection| reason.close_connection(connection));
}

#[derive(Default)]
struct LaneStatus {
    outbound: Option<BootId>,
    inbound: Option<(u64, BootId)>,
    inbound_generation: u64,
    /// Whether the outbox was opened to messages for the outbound connection.
    outbox_opened: bool,
    up: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl PeerLink {
    pub(super) fn new(peer: Peer, unlisted: bool, shared: &NetworkState) -> Arc<PeerLink> {
        let node = peer.node;
        let lane = |lane: Lane| LaneLink {
            node,
            lane,
            outbox: Outbox::new(
                node,
                if lane == Lane::Data { shared.placement } else { Placement::SINGLE },
                stream_count(lane),
                shared.options.waiting_max,
                shared.options.message_bytes_max(lane),
            ),
            redial: Notify::new(),
            handles: Mutex::default(),
            status: RwLock::default(),
            last_message_at: Mutex::default(),
            last_error: Mutex::default(),
        };

        Arc::new(PeerLink {
            node,
            unlisted: AtomicBool::new(unlisted),
            peer: Mutex::new(peer),
            lanes: Lane::ALL.map(lane),
            stop: watch::Sender::new(false),
            advertised_address: Mutex::default(),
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
    pub(super) fn mark_as_configured_peer(&self, peer: &Peer) {
        self.unlisted.store(false, Relaxed);
        let previous = std::mem::replace(&mut *lock(&self.peer), peer.clone());
        if previous != *peer {
            for lane in &self.lanes {
                lane.close_outbound(&CloseReason::Replaced);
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
        self.lanes.iter().for_each(|lane| lane.close(&CloseReason::Shutdown));
    }

    /// Returns the number of packets that the current connections have received.
    pub(super) fn packets_received(&self) -> u64 {
        let received = |lane: &LaneLink| -> u64 {
            let handles = lock(&lane.handles);
            handles.all().map(|connection| connection.stats().udp_rx.datagrams).sum()
        };
        self.lanes.iter().map(received).sum()
    }

    /// Whether any inbound connection is established.
    pub(super) fn has_inbound(&self) -> bool {
        self.lanes.iter().any(|lane| lane.status.read().inbound.is_some())
    }

    /// Detects two processes with the peer's node id, on two machines or on one. The connecting process has the id
    /// `boot`, the IP `from` and the listen address `advertised`. If another boot with a different IP or listen address
    /// sent a control message within `PEER_SILENCE_TIMEOUT`, returns that boot's IP and listen address.
    pub(super) fn find_process_with_same_node_id(
        &self,
        boot: BootId,
        from: IpAddr,
        advertised: &str,
    ) -> Option<(IpAddr, String)> {
        let mut known = lock(&self.advertised_address);
        let active = || {
            let lane = self.lane(Lane::Control);
            let status = lane.status.read();
            let (_, other) = status.inbound?;
            let last_message_at = (*lock(&lane.last_message_at))?;
            let ip = lock(&lane.handles).inbound.as_ref()?.remote_address().ip().to_canonical();
            (other != boot && clock::now() - last_message_at < PEER_SILENCE_TIMEOUT).then_some(ip)
        };

        if let (Some(ip), Some(existing_address)) = (active(), &*known)
            && (ip != from.to_canonical() || existing_address != advertised)
        {
            return Some((ip, existing_address.clone()));
        }

        *known = Some(advertised.to_owned());
        None
    }

    /// Closes and redials the outbound connections that lead to another process of the peer than `boot`, which has just
    /// sent HELLO.
    pub(super) fn close_stale_connections(&self, boot: BootId) {
        for lane in &self.lanes {
            let outbound = lane.status.read().outbound;
            if outbound.is_some_and(|other| other != boot) {
                lane.close_outbound(&CloseReason::Replaced);
                lane.redial.notify_one();
            }
        }
    }
}

impl LaneLink {
    /// Closes the inbound and the outbound connections; their tasks then notify the inbox.
    pub(super) fn close(&self, reason: &CloseReason) {
        let handles = std::mem::take(&mut *lock(&self.handles));
        handles.all().for_each(|connection| reason.close_connection(connection));
    }

    fn close_outbound(&self, reason: &CloseReason) {
        let outbound = lock(&self.handles).outbound.take();
        outbound.iter().for_each(|connection| reason.close_connection(connection));
    }

    pub(super) fn is_up(&self) -> bool {
        self.status.read().up
    }

    /// Returns the further outbound and inbound connections.
    #[cfg(test)]
    pub(super) fn further_connections(&self) -> [Vec<Connection>; 2] {
        let handles = lock(&self.handles);
        [handles.further_outbound.clone(), handles.further_inbound.clone()]
    }

    pub(super) fn has_outbound(&self) -> bool {
        lock(&self.handles).outbound.is_some()
    }

    pub(super) fn path(&self) -> Option<Path> {
        let handles = lock(&self.handles);
        let path = handles.outbound.as_ref()?.stats().path;
        let mut total = Path {
            node: self.node,
            round_trip: path.rtt,
            round_trip_min: path.min_rtt,
            sent_packets: path.sent_packets.saturating_sub(path.sent_plpmtud_probes),
            lost_packets: path.lost_packets,
            window_bytes: path.cwnd,
            packet_bytes: path.current_mtu,
        };

        for stats in handles.further_outbound.iter().map(Connection::stats) {
            total.round_trip = total.round_trip.max(stats.path.rtt);
            total.round_trip_min = total.round_trip_min.min(stats.path.min_rtt);
            // With the pings of all connections, an idle lane would look busy. Probes for larger packets are pings too.
            total.sent_packets += stats.path.sent_packets.saturating_sub(stats.frame_tx.ping);
            total.lost_packets += stats.path.lost_packets;
            total.window_bytes += stats.path.cwnd;
        }
        Some(total)
    }

    pub(super) fn last_error(&self) -> Option<String> {
        lock(&self.last_error).clone()
    }

    /// Records why there is no connection; returns whether the reason is new.
    pub(super) fn set_last_error(&self, reason: Option<String>) -> bool {
        let previous = std::mem::replace(&mut *lock(&self.last_error), reason.clone());
        previous != reason && reason.is_some()
    }

    /// Opens the outbox, once HELLO was sent.
    pub(super) fn on_hello_sent(&self, connection: &Connection) {
        let mut status = self.status.write();
        lock(&self.handles).outbound = Some(connection.clone());
        status.outbox_opened = true;
        self.outbox.open();
    }

    /// Marks the outbound connection as established, once HELLO was answered.
    pub(super) fn on_outbound_established(&self, boot: BootId, inbox: &dyn Inbox) {
        let mut status = self.status.write();
        status.outbound = Some(boot);
        self.outbox.confirm();
        self.notify_if_up(&mut status, inbox);
    }

    /// Registers a further outbound connection, which is closed with the first.
    pub(super) fn join_outbound(&self, connection: &Connection) {
        lock(&self.handles).further_outbound.push(connection.clone());
    }

    /// Drops the queued messages and notifies the inbox, after the outbound connection ended or failed to come up.
    pub(super) fn on_outbound_lost(&self, inbox: &dyn Inbox) {
        let mut status = self.status.write();
        lock(&self.handles).outbound = None;
        let further = std::mem::take(&mut lock(&self.handles).further_outbound);
        close_all(further, &CloseReason::LaneLost);
        let (had_unwritten, unnoticed) = self.outbox.close();
        status.outbound = None;

        if had_unwritten | std::mem::take(&mut status.outbox_opened) {
            status.up = false;
            inbox.down(self.node, self.lane);
        }
        unnoticed.iter().for_each(|message| inbox.lost(self.node, self.lane, message));
    }

    /// Registers an inbound connection after a valid HELLO. Returns the connection's generation, which `deliver` and
    /// `on_inbound_lost` take to distinguish it from its successors.
    pub(super) fn on_inbound_established(&self, connection: &Connection, boot: BootId, inbox: &dyn Inbox) -> u64 {
        let mut status = self.status.write();
        let previous = lock(&self.handles).inbound.replace(connection.clone());
        previous.iter().for_each(|connection| CloseReason::Replaced.close_connection(connection));
        let further = std::mem::take(&mut lock(&self.handles).further_inbound);
        close_all(further, &CloseReason::Replaced);

        let responses_lost = status.inbound_generation > 0 && !Bug::AnswersIntoNothing.is_injected();
        if status.inbound.is_some() || responses_lost {
            status.up = false;
            inbox.down(self.node, self.lane);
        }

        status.inbound_generation += 1;
        status.inbound = Some((status.inbound_generation, boot));
        let generation = status.inbound_generation;
        self.notify_if_up(&mut status, inbox);
        generation
    }

    /// Adds a further connection to the inbound connection `generation` of the process `boot`, if that still exists.
    pub(super) fn join_inbound(
        &self,
        connection: &Connection,
        generation: u64,
        boot: BootId,
    ) -> Result<(), CloseReason> {
        let status = self.status.read();
        if status.inbound != Some((generation, boot)) {
            return Err(CloseReason::LaneLost);
        }
        let mut handles = lock(&self.handles);
        if 1 + handles.further_inbound.len() >= ENDPOINTS_MAX {
            return Err(CloseReason::Protocol { reason: "too many connections" });
        }
        handles.further_inbound.push(connection.clone());
        Ok(())
    }

    /// Notifies the inbox that one of the inbound connections of `generation` has ended, and closes the others.
    pub(super) fn on_inbound_lost(&self, generation: u64, inbox: &dyn Inbox) {
        let mut status = self.status.write();
        if status.inbound.is_some_and(|(current, _)| current == generation) {
            let first = lock(&self.handles).inbound.take();
            let mut open = std::mem::take(&mut lock(&self.handles).further_inbound);
            if !open.is_empty() {
                open.extend(first);
                close_all(open, &CloseReason::LaneLost);
            }
            status.inbound = None;
            status.up = false;
            inbox.down(self.node, self.lane);
        }
    }

    /// Delivers a message unless its connection has been replaced.
    pub(super) fn deliver(&self, generation: u64, message: Bytes, inbox: &dyn Inbox) {
        let status = self.status.read();
        if let Some((current, boot)) = status.inbound
            && current == generation
        {
            if self.lane == Lane::Control {
                *lock(&self.last_message_at) = Some(clock::now());
            }
            inbox.message(self.node, boot, self.lane, message.into());
        }
    }

    fn notify_if_up(&self, status: &mut LaneStatus, inbox: &dyn Inbox) {
        let (Some(outbound_boot), Some((_, inbound_boot))) = (status.outbound, status.inbound) else { return };
        if outbound_boot == inbound_boot && !status.up {
            status.up = true;
            inbox.up(self.node, outbound_boot, self.lane);
        }
    }
}
