//! The bytes that wait for the socket. Frames share a buffer, and large payloads stay slices of their records.

use super::{
    DispositionFrame, Payload, Performative, Transfer,
    codec::Writer,
    frame::{self, Layer},
};
use bytes::Bytes;
use std::mem;

/// The frame size that every peer accepts, in bytes.
pub(super) const FRAME_BYTES_MIN: u32 = 512;
/// Size of the largest `transfer` that the server sends, without its payload, in bytes.
const TRANSFER_BYTES_MAX: usize = 48;
/// Size up to which a part of a payload is copied, which costs less than another buffer in a vectored write, in bytes.
const COPY_BYTES_MAX: usize = 1 << 10;

/// The encoded frames of a connection, in order.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// Size of the largest frame that the client accepts, in bytes.
    pub(super) frame_bytes_max: usize,
    /// Whether a frame was dropped because the client does not accept its size.
    pub(super) has_overflowed: bool,
    chunks: Vec<Bytes>,
    chunk_bytes: usize,
    /// The bytes after `chunks`.
    buffer: Writer,
    /// The frame after `buffer`, with its channel. Its range may still grow.
    disposition: Option<(u16, DispositionFrame)>,
}

impl Output {
    pub(super) fn new() -> Self {
        Self { frame_bytes_max: FRAME_BYTES_MIN as usize, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.chunk_bytes + self.buffer.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes() == 0 && self.disposition.is_none()
    }

    pub(super) fn take(&mut self) -> Vec<Bytes> {
        self.flush_disposition();
        self.finish_buffer();
        self.chunk_bytes = 0;
        mem::take(&mut self.chunks)
    }

    pub(super) fn heartbeat(&mut self) {
        frame::write(&mut self.buffer, Layer::Amqp, 0, None, 0);
    }

    pub(super) fn frame(&mut self, channel: u16, performative: &Performative) {
        self.flush_disposition();
        let start = self.buffer.0.len();
        if frame::write(&mut self.buffer, Layer::Amqp, channel, Some(performative), 0) > self.frame_bytes_max {
            self.buffer.0.truncate(start);
            self.has_overflowed = true;
        }
    }

    /// Writes the disposition of one delivery, or adds it to the previous frame if that is its predecessor's.
    pub(super) fn disposition(&mut self, channel: u16, next: DispositionFrame) {
        // Some clients do not expect a range to wrap.
        if let Some((previous_channel, previous)) = &mut self.disposition
            && previous.last.unwrap_or(previous.first).checked_add(1) == Some(next.first)
            && (*previous_channel, previous.role, &previous.state) == (channel, next.role, &next.state)
        {
            previous.last = Some(next.first);
            return;
        }
        self.flush_disposition();
        self.disposition = Some((channel, next));
    }

    /// Writes one frame of a message, and removes what it carries from `payload`. Returns whether it was the last.
    pub(super) fn transfer(&mut self, channel: u16, mut transfer: Transfer, payload: &mut Payload) -> bool {
        let mut remaining = payload.len().min(self.frame_bytes_max - TRANSFER_BYTES_MAX);
        let is_last = remaining == payload.len();
        transfer.more = !is_last;

        self.flush_disposition();
        frame::write(&mut self.buffer, Layer::Amqp, channel, Some(&Performative::Transfer(transfer)), remaining);
        for part in &mut payload.0 {
            let piece = part.split_to(remaining.min(part.len()));
            remaining -= piece.len();
            if piece.len() <= COPY_BYTES_MAX {
                self.buffer.raw(&piece);
            } else {
                self.finish_buffer();
                self.push_chunk(piece);
            }
        }
        is_last
    }

    fn flush_disposition(&mut self) {
        if let Some((channel, disposition)) = self.disposition.take() {
            self.frame(channel, &Performative::Disposition(disposition));
        }
    }

    fn finish_buffer(&mut self) {
        if !self.buffer.0.is_empty() {
            let buffer = mem::take(&mut self.buffer.0);
            self.push_chunk(buffer.into());
        }
    }

    fn push_chunk(&mut self, chunk: Bytes) {
        self.chunk_bytes += chunk.len();
        self.chunks.push(chunk);
    }
}
