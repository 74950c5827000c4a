//! The frames that wait to be written to a connection. All that are ready go out in one vectored write.
//!
//! **Invariant:** while the outbox is full, no request is read and none is sent to the client. Only the responses of
//! the requests in flight are added to it.

use super::{
    Command,
    frame::{self, Encoding},
};
use crate::tcp::{StreamEnded, WriteBatch};
use highwater_broker::{
    quota::Pools,
    runtime::{BytePermit, BytePool},
};
use highwater_protocol::limits;
use std::cell::{Cell, RefCell};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt as _},
    sync::Notify,
};

/// Size in bytes up to which a body is copied next to its header.
const COPIED_BODY_BYTES_MAX: usize = 4 << 10;
/// Size in bytes from which the outbox is full, not counting the frames that are being written.
const FULL_BYTES: usize = 1 << 20;

pub(super) struct Outbox {
    queued: RefCell<Queued>,
    /// The connection's share of the pool for responses that wait for their permit.
    pub(super) waiting_pool: BytePool,
    /// The encoding of the client's latest frame. Some clients decode no other.
    pub(super) encoding: Cell<Encoding>,
    is_closed: Cell<bool>,
    has_frames: Notify,
    /// Notified when the writer takes the queued frames.
    pub(super) has_room: Notify,
}

#[derive(Default)]
struct Queued {
    batch: WriteBatch,
    /// The bytes that follow `batch`.
    tail: Vec<u8>,
}

impl Queued {
    fn bytes(&self) -> usize {
        self.batch.bytes() + self.tail.len()
    }
}

impl Outbox {
    pub(super) fn new(waiting_pool: &BytePool) -> Self {
        Self {
            queued: RefCell::default(),
            waiting_pool: waiting_pool.share("connection's waiting", waiting_pool.limit() / limits::POOL_SHARE),
            encoding: Cell::default(),
            is_closed: Cell::new(false),
            has_frames: Notify::new(),
            has_room: Notify::new(),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.queued.borrow().bytes() >= FULL_BYTES
    }

    /// Queues a frame. `permit` is released as the body is written.
    pub(super) fn push(&self, command: Command, permit: Option<BytePermit>) {
        let queued = &mut *self.queued.borrow_mut();
        if queued.bytes() == 0 {
            self.has_frames.notify_one();
        }

        frame::encode_header(&command, self.encoding.get(), &mut queued.tail);
        if command.body.len() <= COPIED_BODY_BYTES_MAX {
            queued.tail.extend_from_slice(&command.body);
            queued.batch.add([], permit);
        } else {
            queued.batch.add([std::mem::take(&mut queued.tail).into(), command.body], permit);
        }
    }

    /// Makes the writer end once the queued frames are written.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
        self.has_frames.notify_one();
    }

    /// Writes frames until the outbox is closed or a write fails.
    pub(super) async fn write_to(&self, mut writer: impl AsyncWrite + Unpin, pools: &Pools) -> Result<(), StreamEnded> {
        loop {
            let Queued { mut batch, tail } = self.queued.take();
            batch.add([tail.into()], None);

            if batch.bytes() > 0 {
                self.has_room.notify_waiters();
                let written = pools.watch_send(batch.bytes(), batch.write(&mut writer)).await;
                written.map_err(|evicted| StreamEnded::rejected(evicted.to_string()))??;
            } else if self.is_closed.get() {
                let _ = writer.shutdown().await;
                return Ok(());
            } else {
                self.has_frames.notified().await;
            }
        }
    }
}
