//! The send queue for one peer and lane (the control, data or bulk connection).
//!
//! **Invariant:** `queued_bytes` is the total size of the messages that were accepted and neither written nor dropped.
//! It exceeds the limit only for a single message that was accepted when nothing else was queued, and by the urgent
//! messages.
//!
//! A lane with several streams has one more, for *urgent* messages: small ones that need no order, mostly the responses
//! to appends. QUIC sends it first, so they do not wait behind payloads.
//!
//! Each connection of the lane has these streams, and each stream has a queue. All queues share the limit.

use super::placement::Placement;
use crate::{NodeId, Payload, transport::SendError};
use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use tokio::sync::Notify;

/// Maximum bytes of messages in one write; a larger message is written alone.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Size in bytes from which a part of a `Payload` goes to QUIC without a copy. Smaller parts are copied into one
/// buffer, because QUIC walks its list of chunks for each packet.
const ZERO_COPY_BYTES_MIN: usize = 16 << 10;
/// Size limit of an urgent message, in bytes.
const URGENT_BYTES_MAX: usize = 1 << 10;
/// The fraction of the limit by which urgent messages may exceed it.
const URGENT_RESERVE_DIVISOR: usize = 16;
/// Size in bytes of the length prefix of each message.
pub(super) const FRAME_HEADER_BYTES: usize = 4;

pub(super) struct Outbox {
    node: NodeId,
    limit: usize,
    message_max: usize,
    placement: Placement,
    /// The streams of each connection: all of them, and those for ordered messages.
    streams: usize,
    ordered_streams: usize,
    state: Mutex<OutboxState>,
    /// A signal per queue, which wakes that queue's writer when a message is queued.
    writer_wakeups: Vec<Notify>,
}

struct OutboxState {
    is_open: bool,
    queued_bytes: usize,
    queues: Vec<VecDeque<Payload>>,
    /// The connection that takes all messages, if the peer accepts no others.
    sole_connection: Option<usize>,
    /// The messages that were written before the peer has accepted the connection; `None` once it has.
    unconfirmed: Option<Vec<Payload>>,
}

/// Framed messages, as the chunks of one write to a QUIC stream.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) chunks: Vec<Bytes>,
    /// Bytes of the messages in the batch, without their length prefixes.
    pub(super) bytes: usize,
}

impl Outbox {
    pub(super) fn new(
        node: NodeId,
        placement: Placement,
        ordered_streams: usize,
        limit: usize,
        message_max: usize,
    ) -> Self {
        let streams = ordered_streams + usize::from(ordered_streams > 1);
        let queue_count = streams * placement.connections();
        let queues = (0..queue_count).map(|_| VecDeque::new()).collect();
        let unconfirmed = Some(Vec::new());
        Outbox {
            node,
            limit,
            message_max,
            placement,
            streams,
            ordered_streams,
            state: Mutex::new(OutboxState {
                is_open: false,
                queued_bytes: 0,
                queues,
                sole_connection: None,
                unconfirmed,
            }),
            writer_wakeups: (0..queue_count).map(|_| Notify::new()).collect(),
        }
    }

    fn state(&self) -> MutexGuard<'_, OutboxState> {
        self.state.lock()
    }

    pub(super) fn placement(&self) -> Placement {
        self.placement
    }

    /// Returns the queues of a connection's streams.
    pub(super) fn queues_of(&self, connection: usize) -> std::ops::Range<usize> {
        connection * self.streams..(connection + 1) * self.streams
    }

    pub(super) fn is_urgent(&self, queue: usize) -> bool {
        queue % self.streams >= self.ordered_streams
    }

    pub(super) fn push(&self, key: u64, message: Payload) -> Result<(), SendError> {
        self.push_to(key, stream_for_key(key, self.ordered_streams), self.limit, message)
    }

    pub(super) fn push_unordered(&self, key: u64, message: Payload) -> Result<(), SendError> {
        let last = self.streams - 1;
        match self.is_urgent(last) && message.len() <= URGENT_BYTES_MAX {
            true => self.push_to(key, last, self.limit.saturating_add(self.limit / URGENT_RESERVE_DIVISOR), message),
            false => self.push(key, message),
        }
    }

    fn push_to(&self, key: u64, stream: usize, limit: usize, message: Payload) -> Result<(), SendError> {
        let bytes = message.len();
        let mut state = self.state();
        if !state.is_open {
            return Err(SendError::NotConnected { node: self.node });
        }
        if bytes > self.message_max {
            return Err(SendError::TooLarge { node: self.node, bytes, limit: self.message_max });
        }
        if state.queued_bytes > 0 && state.queued_bytes + bytes > limit {
            return Err(SendError::Full { node: self.node, waiting: state.queued_bytes, limit: self.limit });
        }

        state.queued_bytes += bytes;
        let connection = state.sole_connection.unwrap_or_else(|| self.placement.connection_for(key));
        let queue = self.queues_of(connection).start + stream;
        state.queues[queue].push_back(message);
        drop(state);

        self.writer_wakeups[queue].notify_one();
        Ok(())
    }

    /// Starts accepting messages.
    pub(super) fn open(&self) {
        self.state().is_open = true;
    }

    /// Gives all messages to `connection` until the outbox is closed. The other connections must not have written any,
    /// so that each key keeps its order.
    pub(super) fn use_only(&self, connection: usize) {
        let own = self.queues_of(connection);
        let mut state = self.state();
        state.sole_connection = Some(connection);
        for queue in (0..self.writer_wakeups.len()).filter(|queue| !own.contains(queue)) {
            let target = own.start + queue % self.streams;
            let messages = std::mem::take(&mut state.queues[queue]);
            state.queues[target].extend(messages);
            self.writer_wakeups[target].notify_one();
        }
    }

    /// Records that the peer has accepted the connection, and so will notice its loss.
    pub(super) fn confirm(&self) {
        self.state().unconfirmed = None;
    }

    /// Empties the queues, and stops accepting messages. Returns whether any bytes
    /// were unwritten (also in a batch that a writer had taken), and the messages whose loss the peer cannot notice:
    /// all of them, if it has not accepted the connection.
    pub(super) fn close(&self) -> (bool, Vec<Payload>) {
        let mut state = self.state();
        let had_unwritten = state.queued_bytes > 0;
        state.is_open = false;
        state.sole_connection = None;
        state.queued_bytes = 0;
        let queued: Vec<_> = state.queues.iter_mut().flat_map(std::mem::take).collect();
        let written = state.unconfirmed.replace(Vec::new());
        (had_unwritten, written.map_or_else(Vec::new, |written| [written, queued].concat()))
    }

    #[cfg(test)]
    fn queued_bytes(&self) -> usize {
        self.state().queued_bytes
    }

    /// Waits for the next batch of a queue. Cancel-safe.
    pub(super) async fn next_batch(&self, queue: usize) -> Batch {
        loop {
            let messages = self.take_messages(queue);
            if messages.is_empty() {
                self.writer_wakeups[queue].notified().await;
            } else {
                return encode(&messages);
            }
        }
    }

    fn take_messages(&self, queue: usize) -> Vec<Payload> {
        let mut state = self.state();
        let queue = &mut state.queues[queue];
        let mut messages = Vec::new();
        let mut bytes = 0;
        while let Some(message) = queue.front()
            && (messages.is_empty() || bytes + message.len() <= BATCH_BYTES_MAX)
        {
            bytes += message.len();
            messages.extend(queue.pop_front());
        }
        if let Some(unconfirmed) = &mut state.unconfirmed {
            unconfirmed.extend_from_slice(&messages);
        }
        messages
    }

    /// Subtracts `bytes` from the queued total, once QUIC has taken them.
    pub(super) fn mark_written(&self, bytes: usize) {
        let mut state = self.state();
        state.queued_bytes = state.queued_bytes.saturating_sub(bytes);
    }
}

/// Maps a key to a stream. The hash spreads consecutive keys over the streams, and also keys that differ only in high
/// bits.
fn stream_for_key(key: u64, streams: usize) -> usize {
    let mixed = key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
    usize::try_from(mixed).unwrap_or(0) % streams
}

/// Frames each message as `length u32 │ bytes`. Small parts are copied into one buffer, large ones are shared.
fn encode(messages: &[Payload]) -> Batch {
    let bytes = messages.iter().map(Payload::len).sum::<usize>();
    let parts = || messages.iter().flat_map(Payload::parts);
    let copied_bytes = parts().map(Bytes::len).filter(|len| *len < ZERO_COPY_BYTES_MIN).sum::<usize>();
    let mut buffer = BytesMut::with_capacity(copied_bytes + FRAME_HEADER_BYTES * messages.len());

    let mut chunks = Vec::new();
    for message in messages {
        buffer.put_u32_le(u32::try_from(message.len()).unwrap_or(u32::MAX));
        for part in message.parts() {
            if part.len() < ZERO_COPY_BYTES_MIN {
                buffer.put_slice(part);
            } else {
                chunks.push(buffer.split().freeze());
                chunks.push(part.clone());
            }
        }
    }

    chunks.push(buffer.freeze());
    chunks.retain(|chunk| !chunk.is_empty());
    Batch { chunks, bytes }
}

/// The reassembler of length-prefixed messages from a stream's bytes.
pub(super) struct Framer {
    message_max: usize,
    header: Vec<u8>,
    body: Option<BytesMut>,
    remaining: usize,
}

/// The error for a length prefix above the message size limit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MessageTooLarge;

/// Maximum bytes allocated for a message before its content arrives.
const PREALLOCATE_BYTES_MAX: usize = 1 << 20;

impl Framer {
    pub(super) fn new(message_max: usize) -> Self {
        Framer { message_max, header: Vec::with_capacity(FRAME_HEADER_BYTES), body: None, remaining: 0 }
    }

    /// Copies received bytes into messages, each in a buffer of its own size, and hands out the complete ones.
    pub(super) fn feed(&mut self, mut input: &[u8], mut on_message: impl FnMut(Bytes)) -> Result<(), MessageTooLarge> {
        loop {
            if self.body.is_none() {
                let take = (FRAME_HEADER_BYTES - self.header.len()).min(input.len());
                self.header.extend_from_slice(&input[..take]);
                input = &input[take..];
                let Ok(header) = <[u8; FRAME_HEADER_BYTES]>::try_from(self.header.as_slice()) else { return Ok(()) };
                self.header.clear();
                self.remaining = usize::try_from(u32::from_le_bytes(header)).unwrap_or(usize::MAX);
                if self.remaining > self.message_max {
                    return Err(MessageTooLarge);
                }
                self.body = Some(BytesMut::with_capacity(self.remaining.min(PREALLOCATE_BYTES_MAX)));
            }

            if let Some(body) = &mut self.body {
                let take = self.remaining.min(input.len());
                body.extend_from_slice(&input[..take]);
                input = &input[take..];
                self.remaining -= take;
            }

            if self.remaining > 0 {
                return Ok(());
            }
            on_message(self.body.take().unwrap_or_default().freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flatten(batch: Batch) -> Vec<u8> {
        batch.chunks.concat()
    }

    #[test]
    fn quic_frame_decoder_reassembles_messages_from_chunks_of_any_size() {
        let sizes = [0, 1, 3, ZERO_COPY_BYTES_MIN - 1, ZERO_COPY_BYTES_MIN, 100_000];
        let part = |(i, size): (usize, usize)| Bytes::from(vec![u8::try_from(i).unwrap(); size]);
        let mut messages: Vec<_> = sizes.into_iter().enumerate().map(part).map(Payload::from).collect();
        messages.push(Payload::new(sizes.into_iter().enumerate().map(part)));
        let wire = flatten(encode(&messages));

        for step in [1, 2, 5, 1200, wire.len()] {
            let mut framer = Framer::new(1 << 20);
            let mut out = Vec::new();
            wire.chunks(step).for_each(|chunk| framer.feed(chunk, |m| out.push(Payload::from(m))).unwrap());
            assert_eq!(out, messages, "chunk size {step}");
        }

        let mut framer = Framer::new(99_999);
        assert_eq!(framer.feed(&wire, |_| {}), Err(MessageTooLarge));
    }

    #[test]
    fn quic_message_encoder_merges_small_buffers_and_does_not_copy_large_ones() {
        let large = Bytes::from(vec![7; ZERO_COPY_BYTES_MIN]);
        let batch =
            encode(&[Payload::new([Bytes::from_static(b"head"), large.clone()]), Bytes::from_static(b"x").into()]);
        let lengths: Vec<_> = batch.chunks.iter().map(Bytes::len).collect();
        assert_eq!(lengths, [8, ZERO_COPY_BYTES_MIN, 5]);
        assert_eq!(batch.chunks[1].as_ptr(), large.as_ptr());
        assert_eq!(batch.bytes, 4 + ZERO_COPY_BYTES_MIN + 1);
    }

    #[test]
    fn framing_of_peer_messages_on_quic_stream_matches_golden_file() {
        let messages =
            [Payload::new([Bytes::from_static(b"in two "), Bytes::from_static(b"parts")]), Payload::default()];
        let name = format!("peers/stream-v{}.hex", super::super::hello::VERSION);
        crate::testing::golden(&name, &flatten(encode(&messages)));
    }

    #[test]
    fn outgoing_message_counts_against_send_queue_limit_until_written_to_quic_stream() {
        let message = |n: usize| Payload::from(Bytes::from(vec![0; n]));
        let full = |waiting| Err(SendError::Full { node: NodeId(2), waiting, limit: 100 });
        let outbox = Outbox::new(NodeId(2), Placement::SINGLE, 4, 100, 1000);
        assert_eq!(outbox.push(1, message(1)), Err(SendError::NotConnected { node: NodeId(2) }));

        outbox.open();
        outbox.confirm();
        outbox.push(1, message(200)).unwrap();
        assert_eq!(outbox.push(2, message(1)), full(200));
        assert_eq!(outbox.take_messages(stream_for_key(1, 4)).len(), 1);
        assert_eq!(outbox.push(2, message(1)), full(200));

        outbox.mark_written(200);
        outbox.push(2, message(60)).unwrap();
        assert_eq!(outbox.push(2, message(41)), full(60));
        outbox.push_unordered(2, message(41)).unwrap();
        assert_eq!(outbox.take_messages(4).len(), 1, "an urgent message should pass a full queue");

        let too_large = SendError::TooLarge { node: NodeId(2), bytes: 1001, limit: 1000 };
        assert_eq!(outbox.push(2, message(1001)), Err(too_large));

        assert_eq!(outbox.close(), (true, Vec::new()));
        assert_eq!(outbox.queued_bytes(), 0);
        assert_eq!(outbox.push(1, message(1)), Err(SendError::NotConnected { node: NodeId(2) }));
    }

    #[test]
    fn messages_queued_for_further_connections_move_to_the_only_one_in_order() {
        let outbox = Outbox::new(NodeId(2), Placement::new(4), 2, 1000, 1000);
        let push_round = |round: u8| {
            (0..32_u8).for_each(|key| outbox.push(key.into(), Bytes::from(vec![key, round]).into()).unwrap());
        };
        outbox.open();
        push_round(0);
        outbox.use_only(2);
        push_round(1);

        let mut rounds = [0_u8; 32];
        for message in outbox.queues_of(2).flat_map(|queue| outbox.take_messages(queue)) {
            let bytes = message.contiguous();
            assert_eq!(bytes[1], rounds[usize::from(bytes[0])]);
            rounds[usize::from(bytes[0])] += 1;
        }
        assert_eq!(rounds, [2; 32]);
    }

    #[test]
    fn messages_written_to_a_connection_that_the_peer_never_accepted_are_reported_as_lost() {
        let message = |text: &'static str| Payload::from(Bytes::from(text));
        let outbox = Outbox::new(NodeId(2), Placement::SINGLE, 1, 100, 1000);
        for is_accepted in [false, true, false] {
            outbox.open();
            outbox.push(1, message("written")).unwrap();
            outbox.take_messages(0);
            outbox.push(1, message("queued")).unwrap();
            if is_accepted {
                outbox.confirm();
            }

            let expected = if is_accepted { Vec::new() } else { vec![message("written"), message("queued")] };
            assert_eq!(outbox.close().1, expected);
        }
    }
}
