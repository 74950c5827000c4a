//! The pipeline of appends to one follower: many in flight, bounded in number and in bytes, acknowledged in order.
//!
//! **Invariant:** a stream uses one lane (the data or the bulk connection) at a time, and one ordered channel in it. It
//! ends at the first error and forgets the appends in flight; openraft then starts another from the last entry known to
//! match.
//! **Invariant:** only an append without entries (a commit notification) is held back, for `commit_hold`; the next
//! append, which carries the same commit index or a later one, replaces it. Otherwise each lone entry would cost two
//! round trips.
//! **Invariant:** entries that are no longer in memory go over the rate-limited bulk connection, so that they block no
//! other traffic. The stream switches connections only with nothing in flight, which preserves order.
//!
//! The timeout of an append is very long, because openraft reacts to an error by resending from an earlier entry.
//! Instead, the failure detector ends the calls to a node that it suspects.

use super::{
    codec::{Reply, Request},
    network::{AskError, Client},
    types::Types,
};
use crate::{
    Payload, clock,
    transport::{
        Lane, SendError,
        rpc::{APPEND, CallError},
    },
};
use ::openraft::{
    EntryPayload,
    errors::RPCError,
    raft::{AppendEntriesRequest, StreamAppendResult},
};
use futures_util::{Stream, StreamExt};
use std::{
    collections::VecDeque,
    future::Future,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::Sleep;

/// Timeout of an append: far above the time after which the failure detector suspects a node, and above the time that
/// a full send queue takes to drain over a slow network.
const DEADLINE: Duration = Duration::from_secs(60);
/// Delay between retries while a connection's send queue is full. Either the queue drains, or the connection and this
/// stream end.
const ROOM: Duration = Duration::from_millis(2);

/// A stream that sends the appends of `input` and yields their responses.
pub(super) struct Pipeline<'c, S> {
    client: &'c Client,
    number: u64,
    input: Option<S>,
    in_flight: VecDeque<InFlight>,
    bytes: usize,
    term: u64,
    /// The newest append without entries, held back until the timer `hold_timer` fires or a later append replaces it.
    held: Option<AppendEntriesRequest<Types>>,
    hold: Pin<Box<Sleep>>,
    begun: bool,
    lane: Lane,
    /// The next append, if it needs the other lane (data or bulk): it is sent once all earlier appends are
    /// acknowledged.
    turning: Option<AppendEntriesRequest<Types>>,
    /// Delay before the next send: for the bulk rate limit, or while the connection is full.
    paced: Option<Pin<Box<Sleep>>>,
    /// The next append, if the connection's send queue was full; it is retried after `QUEUE_FULL_RETRY_DELAY`.
    refused: Option<AppendEntriesRequest<Types>>,
}

type Answered = Pin<Box<dyn Future<Output = Result<Payload, CallError>> + Send>>;

struct InFlight {
    answer: Answered,
    bytes: usize,
}

impl<'c, S> Pipeline<'c, S> {
    pub(super) fn new(client: &'c Client, input: S) -> Self {
        let number = client.shared.net.next_stream();
        Pipeline {
            client,
            number,
            input: Some(input),
            in_flight: VecDeque::new(),
            bytes: 0,
            term: 0,
            held: None,
            hold: Box::pin(tokio::time::sleep(Duration::ZERO)),
            begun: false,
            lane: Lane::Data,
            turning: None,
            paced: None,
            refused: None,
        }
    }

    fn has_room(&self) -> bool {
        let options = &self.client.shared.options;
        self.turning.is_none()
            && self.refused.is_none()
            && self.in_flight.len() < options.append_window
            && self.bytes < options.append_window_bytes
    }

    /// Chooses the lane for an append: data if its first entry is in memory, else bulk. An append without entries stays
    /// on the current lane.
    fn lane_of(&self, append: &AppendEntriesRequest<Types>) -> Lane {
        match append.entries.first() {
            None => self.lane,
            Some(first) if self.client.shared.log.is_cached(first.log_id.index) => Lane::Data,
            Some(_) => Lane::Bulk,
        }
    }

    fn send(&mut self, append: AppendEntriesRequest<Types>) {
        let bytes = append.entries.iter().map(|entry| 64 + content_len(&entry.payload)).sum::<usize>();
        self.term = append.vote.leader_id.term;

        let request = Request::Append { stream: self.number, append };
        let answer: Answered = match self.client.send(self.lane, APPEND, &request, DEADLINE) {
            Ok(answer) => Box::pin(answer),
            Err(SendError::Full { .. }) => {
                if let Request::Append { append, .. } = request {
                    self.refused = Some(append);
                    self.paced = Some(Box::pin(tokio::time::sleep(ROOM)));
                }
                return;
            }
            Err(error) => Box::pin(std::future::ready(Err(error.into()))),
        };

        if self.lane == Lane::Bulk {
            let wait = self.client.shared.net.pace.book(bytes);
            self.paced = Some(Box::pin(tokio::time::sleep(wait)));
        }
        self.in_flight.push_back(InFlight { answer, bytes });
        self.bytes += bytes;
    }

    /// Sends an append, or holds it back if it has no entries, is not the stream's first and `commit_hold` is not zero.
    /// Either way, an append that was held back before is dropped.
    fn take(&mut self, append: AppendEntriesRequest<Types>) {
        let before = self.held.take();
        let hold = self.client.shared.options.commit_hold;

        // A stream's first append is never held back: it is a probe, and openraft waits for its response.
        if append.entries.is_empty() && self.begun && !hold.is_zero() {
            if before.is_none() {
                self.hold.as_mut().reset(clock::now() + hold);
            }
            self.held = Some(append);
        } else {
            self.begun = true;
            let lane = self.lane_of(&append);
            if lane != self.lane && !self.in_flight.is_empty() {
                self.turning = Some(append);
            } else {
                self.lane = lane;
                self.paced = self.paced.take().filter(|_| lane == Lane::Bulk);
                self.send(append);
            }
        }
    }

    fn end(&mut self) {
        self.input = None;
        self.held = None;
        self.turning = None;
        self.refused = None;
        self.in_flight.clear();
    }

    fn settle(&mut self, answer: Result<Payload, CallError>) -> Result<StreamAppendResult<Types>, RPCError<Types>> {
        let reply = answer.map_err(AskError::from).and_then(|answer| self.client.read(&answer));
        let result = match reply {
            Ok(Reply::Append(result)) => self.client.check(self.term, result).map_err(RPCError::from),
            Ok(_) => Err(AskError::Mismatch.into()),
            Err(error) => Err(error.into()),
        };

        if !matches!(result, Ok(Ok(_))) {
            self.end();
        }
        result
    }
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> Stream for Pipeline<'_, S> {
    type Item = Result<StreamAppendResult<Types>, RPCError<Types>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            // Read responses first, so that nothing is sent after an error that has already arrived.
            if let Some(first) = this.in_flight.front_mut()
                && let Poll::Ready(answer) = first.answer.as_mut().poll(cx)
            {
                this.bytes -= first.bytes;
                this.in_flight.pop_front();
                return Poll::Ready(Some(this.settle(answer)));
            }

            if this.in_flight.is_empty()
                && let Some(append) = this.turning.take()
            {
                this.take(append);
                continue;
            }

            if let Some(paced) = &mut this.paced {
                if paced.as_mut().poll(cx).is_pending() {
                    return Poll::Pending;
                }
                this.paced = None;
            }
            if let Some(append) = this.refused.take() {
                this.send(append);
                continue;
            }

            if !this.has_room() {
                return Poll::Pending;
            }
            let Some(input) = &mut this.input else {
                if let Some(held) = this.held.take() {
                    this.send(held);
                    continue;
                }
                return if this.in_flight.is_empty() { Poll::Ready(None) } else { Poll::Pending };
            };

            match input.poll_next_unpin(cx) {
                Poll::Ready(Some(append)) => {
                    // Checked only after polling `input`, because that poll is where openraft's backoff waits.
                    if this.client.shared.net.is_suspected(this.client.node) {
                        this.end();
                        return Poll::Ready(Some(Err(AskError::Suspected { node: this.client.node }.into())));
                    }
                    this.take(append);
                }
                Poll::Ready(None) => this.input = None,
                Poll::Pending => match this.held.take() {
                    Some(held) if this.hold.as_mut().poll(cx).is_ready() => this.send(held),
                    held => {
                        this.held = held;
                        return Poll::Pending;
                    }
                },
            }
        }
    }
}

fn content_len(content: &super::types::Content) -> usize {
    match content {
        EntryPayload::Normal(proposal) => proposal.payload.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}
