//! The state machine of a connection, as the futures of its task share it, and the writing of its output.
//!
//! **Invariant:** the machine is borrowed only inside this module, and never while other code runs.

use super::protocol::{Command, Connection, Error, Event, Limits, LinkId};
use crate::tcp::{StreamEnded, WriteBatch};
use bytes::Bytes;
use highwater_broker::{quota::Pools, runtime::BytePermit};
use highwater_protocol::{clock, wire::quic::NetworkPath};
use std::{
    cell::{Cell, RefCell},
    time::Duration,
};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt as _},
    sync::Notify,
};

/// Unwritten bytes from which links send no further messages.
const SENDING_BYTES_MAX: usize = 256 << 10;
/// The bounds of [`Wire::burst_bytes`].
const BURST_BYTES_MIN: u32 = 16 << 10;
pub(super) const BURST_BYTES_MAX: u32 = 512 << 10;
const SLOW_WRITE: Duration = Duration::from_millis(500);
/// Unwritten bytes from which no further frames are read, since each may need a response.
const READING_BYTES_MAX: usize = 2 << 20;

pub(super) struct Wire {
    machine: RefCell<Connection>,
    /// Covers the messages in the machine's output.
    permit: RefCell<Option<BytePermit>>,
    /// The links that have stopped sending for lack of room.
    blocked: RefCell<Vec<LinkId>>,
    /// The links that the server has detached since the last call of [`take_detached`](Self::take_detached).
    detached: RefCell<Vec<LinkId>>,
    burst_bytes: Cell<u32>,
    has_output: Notify,
    has_news: Notify,
    room_changed: Notify,
    has_closed: Notify,
}

impl Wire {
    pub(super) fn new(limits: Limits, client_address: &str) -> Self {
        let is_remote = client_address.parse().map(NetworkPath::for_address) == Ok(NetworkPath::Remote);
        Self {
            machine: RefCell::new(Connection::new(limits)),
            permit: RefCell::default(),
            blocked: RefCell::default(),
            detached: RefCell::default(),
            burst_bytes: Cell::new(if is_remote { BURST_BYTES_MIN } else { BURST_BYTES_MAX }),
            has_output: Notify::new(),
            has_news: Notify::new(),
            room_changed: Notify::new(),
            has_closed: Notify::new(),
        }
    }

    fn update(&self, change: impl FnOnce(&mut Connection)) {
        let mut machine = self.machine.borrow_mut();
        change(&mut machine);

        if machine.is_closed() {
            self.has_closed.notify_one();
        }
        if machine.has_output() || machine.is_closed() {
            self.has_output.notify_one();
        }
    }

    pub(super) fn receive(&self, frame: Bytes) {
        self.update(|machine| machine.receive(frame));
        // The frame may have opened a session's window.
        if !self.blocked.borrow().is_empty() {
            self.room_changed.notify_waiters();
        }
    }

    pub(super) fn apply(&self, command: Command) {
        if let Command::Detach { link, .. } = &command {
            self.detached.borrow_mut().push(*link);
        }
        self.update(|machine| machine.apply(command));
        self.report_news();
    }

    /// Closes the connection at once, unless it is closed.
    pub(super) fn close(&self, error: Error) {
        if !self.is_closed() {
            tracing::debug!(%error, "closing AMQP connection");
            self.apply(Command::Close { error: Some(error) });
        }
    }

    /// Reports that the socket is lost, unless the connection is closed.
    pub(super) fn disconnect(&self) {
        if !self.is_closed() {
            self.update(Connection::disconnect);
        }
    }

    /// Sends a heartbeat if one is due. Silence counts against the client only if the node `is_listening`.
    pub(super) fn tick(&self, is_listening: bool) {
        self.update(|machine| {
            if !is_listening {
                machine.note_activity();
            }
            machine.tick();
        });
        self.report_news();
    }

    pub(super) fn tick_interval(&self) -> Duration {
        self.machine.borrow().tick_interval()
    }

    pub(super) fn next_event(&self) -> Option<Event> {
        self.machine.borrow_mut().next_event()
    }

    fn report_news(&self) {
        if self.machine.borrow().has_events() || !self.detached.borrow().is_empty() {
            self.has_news.notify_one();
        }
    }

    /// Waits until a command or a tick has caused an event, or has detached a link.
    pub(super) async fn news(&self) {
        self.has_news.notified().await;
    }

    pub(super) fn take_detached(&self) -> Vec<LinkId> {
        self.detached.take()
    }

    /// Returns the size of the messages of which only some frames have arrived.
    pub(super) fn partial_bytes(&self) -> usize {
        self.machine.borrow().partial_bytes()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.machine.borrow().is_closed()
    }

    /// Waits until the connection is closed. Only one future may wait at a time.
    pub(super) async fn closed(&self) {
        while !self.is_closed() {
            self.has_closed.notified().await;
        }
    }

    /// Keeps a permit of the response pool until the current output is written.
    pub(super) fn hold(&self, permit: BytePermit) {
        self.permit.borrow_mut().get_or_insert_with(BytePermit::for_internal_request).merge(permit);
    }

    /// Whether a link may send another message.
    pub(super) fn has_room(&self) -> bool {
        let machine = self.machine.borrow();
        machine.output_bytes() < self.burst_bytes() as usize / 2
            && machine.output_bytes() + machine.backlog_bytes() < SENDING_BYTES_MAX
    }

    /// Returns the size of the messages that a link may send at once. Responses wait for them, so it follows the rate.
    pub(super) fn burst_bytes(&self) -> u32 {
        self.burst_bytes.get()
    }

    /// Bursts grow gradually, because the socket's buffer accepts the first writes, and small ones, at any rate.
    fn record_write(&self, bytes: usize, elapsed: Duration) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let burst = self.burst_bytes();
        let grown = (burst + bytes / 4).min(bytes.saturating_mul(4)).clamp(burst, BURST_BYTES_MAX);
        self.burst_bytes.set(if elapsed >= SLOW_WRITE { BURST_BYTES_MIN } else { grown });
    }

    /// Adds a link to the next result of [`unblocked`](Self::unblocked).
    pub(super) fn block(&self, link: LinkId) {
        self.blocked.borrow_mut().push(link);
    }

    /// Waits until there is room for the links that are blocked, and returns them.
    pub(super) async fn unblocked(&self) -> Vec<LinkId> {
        loop {
            let is_needed = !self.blocked.borrow().is_empty();
            if is_needed && self.has_room() {
                // The first link may take all the room, so they take turns.
                let mut links = self.blocked.take();
                links.rotate_left(1);
                return links;
            }
            self.room_changed.notified().await;
        }
    }

    /// Waits until another frame may be read.
    pub(super) async fn readable(&self) {
        while self.machine.borrow().output_bytes() >= READING_BYTES_MAX {
            self.room_changed.notified().await;
        }
    }

    /// Writes the output until the connection is closed or a write fails.
    pub(super) async fn write_to(&self, mut writer: impl AsyncWrite + Unpin, pools: &Pools) -> Result<(), StreamEnded> {
        loop {
            let mut batch = WriteBatch::default();
            let output = self.machine.borrow_mut().take_output();
            batch.add(output, self.permit.take());

            if batch.bytes() > 0 {
                self.room_changed.notify_waiters();
                let bytes = batch.bytes();
                let started = clock::now();
                let written = pools.watch_send(bytes, batch.write(&mut writer)).await;
                written.map_err(|evicted| StreamEnded::rejected(evicted.to_string()))??;
                self.record_write(bytes, started.elapsed());
            } else if self.is_closed() {
                let _ = writer.shutdown().await;
                return Ok(());
            } else {
                drop(batch);
                self.has_output.notified().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bursts_grow_with_large_fast_writes_and_shrink_after_a_slow_one() {
        let wire = Wire::new(crate::amqp::serve::LIMITS, "192.0.2.1:1");
        (0..1_000).for_each(|_| wire.record_write(1_000, Duration::ZERO));
        assert_eq!(wire.burst_bytes(), BURST_BYTES_MIN);

        (0..16).for_each(|_| wire.record_write(wire.burst_bytes() as usize, Duration::ZERO));
        assert_eq!(wire.burst_bytes(), BURST_BYTES_MAX);

        wire.record_write(SENDING_BYTES_MAX, SLOW_WRITE);
        assert_eq!(wire.burst_bytes(), BURST_BYTES_MIN);
    }
}
