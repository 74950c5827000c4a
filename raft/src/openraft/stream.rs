//! The pipeline of appends to one follower: many in flight, bounded in number and in bytes, acknowledged in order.
//!
//! **Invariant:** a stream uses one lane (the data or the bulk connection) at a time, and one ordered channel in it. It
//! ends at the first error and forgets the appends in flight; openraft then starts another from the last entry known to
//! match.
//! **Invariant:** only an append without entries (a commit notification) is held back (`commit_hold.rs`); the next
//! append, which carries the same commit index or a later one, replaces it. Otherwise each lone entry would cost two
//! round trips.
//! **Invariant:** entries that are no longer in memory go over the rate-limited bulk connection, so that they block no
//! other traffic. So do all entries for a learner that a move adds, at the pace of the move's throttle. The stream
//! switches connections only with nothing in flight, which preserves order.
//! **Invariant:** a voter that may be in sync is not throttled, since commits may wait for it.
//!
//! An append has no timeout: openraft would send it again, behind the original. It fails when its lane's pings fail, or
//! when the failure detector suspects the follower's node. The exception is [`STARTING_NODE_TIMEOUT`].

use super::{
    codec::{Reply, Request},
    commit_hold::{CommitHold, lazy_hold},
    network::{ReplicaCallError, ReplicaClient},
    rate_limiter::StreamPacer,
    store::is_damaged_entry,
    types::{Entry, TypeConfig},
};
use crate::{
    Payload, clock,
    transport::{
        Lane, SendError,
        rpc::{APPEND, CallError, PendingCall},
    },
};
use ::openraft::{
    EntryPayload,
    errors::RPCError,
    raft::{AppendEntriesRequest, AppendError, AppendResult},
};
use futures_util::{Stream, StreamExt, future::BoxFuture};
use std::{
    collections::VecDeque,
    future::Future,
    pin::Pin,
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::{Instant, Sleep};

/// Delay between retries while a connection's send queue is full. Either the queue drains, or the connection and this
/// stream end.
const QUEUE_FULL_RETRY_DELAY: Duration = Duration::from_millis(2);
/// The timeout of a stream's first append to a node that has sent no heartbeat yet. While they start, releases up to 0.1.3
/// accept connections, and drop their messages.
const STARTING_NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of entries before the commit index that are sent to a voter without regard to the throttle.
const UNTHROTTLED_ENTRIES: u64 = 32;

/// A stream that sends the appends of `input` and yields their responses.
pub(super) struct AppendPipeline<'c, S> {
    client: &'c ReplicaClient,
    stream_id: u64,
    input: Option<S>,
    in_flight: VecDeque<InFlightAppend>,
    in_flight_bytes: usize,
    term: u64,
    /// The newest append without entries, held back until the timer `hold_timer` fires or a later append replaces it. A
    /// lazy follower's is not counted as a hold.
    held_commit: Option<(AppendEntriesRequest<TypeConfig>, Option<CommitHold>)>,
    hold_timer: Pin<Box<Sleep>>,
    /// Whether the follower's last reply said that it is lazy.
    is_follower_lazy: bool,
    /// The index of the last blank or membership entry that was sent, until its commit has been sent too.
    urgent_commit: Option<u64>,
    /// The time that the follower took to acknowledge the last append.
    round_trip: Duration,
    started: bool,
    lane: Lane,
    /// The next append, if it needs the other lane (data or bulk) or follows a probe: it is sent once all earlier
    /// appends are acknowledged.
    awaiting_lane_switch: Option<AppendEntriesRequest<TypeConfig>>,
    /// Delay before the next send, while the connection is full.
    send_delay: Option<Pin<Box<Sleep>>>,
    /// The next append, if it waits for `throttle_delay`, or for `send_delay` because the send queue was full.
    awaiting_capacity: Option<AppendEntriesRequest<TypeConfig>>,
    pacer: StreamPacer,
    /// Delay before the next send, for the throttle of a move or of catch-up.
    throttle_delay: Option<BoxFuture<'static, ()>>,
    /// Whether the next response is to a probe that this stream added, and that openraft does not know of.
    is_probing: bool,
    has_sent_entries: bool,
    first_response_timer: Option<Pin<Box<Sleep>>>,
}

struct InFlightAppend {
    response: Result<PendingCall, SendError>,
    bytes: usize,
    sent_at: Instant,
    /// The index of the damaged entry that the append asks about.
    damaged_index: Option<u64>,
}

impl<'c, S> AppendPipeline<'c, S> {
    pub(super) fn new(client: &'c ReplicaClient, input: S) -> Self {
        let shared = &client.shared;
        let stream_id = shared.net.allocate_stream_id();
        let pacer = shared.net.move_throttle.pacer((shared.group, client.target), shared.appended_bytes.load(Relaxed));
        AppendPipeline {
            client,
            stream_id,
            input: Some(input),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            term: 0,
            held_commit: None,
            hold_timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            is_follower_lazy: false,
            urgent_commit: None,
            round_trip: Duration::ZERO,
            started: false,
            lane: Lane::Data,
            awaiting_lane_switch: None,
            send_delay: None,
            awaiting_capacity: None,
            pacer,
            throttle_delay: None,
            is_probing: false,
            has_sent_entries: false,
            first_response_timer: (!shared.net.is_alive(client.node))
                .then(|| Box::pin(tokio::time::sleep(STARTING_NODE_TIMEOUT))),
        }
    }

    fn has_capacity(&self) -> bool {
        let options = &self.client.shared.options;
        self.awaiting_lane_switch.is_none()
            && self.awaiting_capacity.is_none()
            && self.in_flight.len() < options.append_window
            && self.in_flight_bytes < options.append_window_bytes
            // A full follower probably rejects the append, and with it all that were sent after it.
            && (self.in_flight.is_empty() || !self.client.shared.net.full_nodes.contains(self.client.node))
    }

    /// Chooses the lane for an append: data if its first entry is in memory and it is not part of a move, else bulk. An
    /// append without entries stays on the current lane.
    fn select_lane(&self, append: &AppendEntriesRequest<TypeConfig>, is_move: bool) -> Lane {
        match append.entries.first() {
            None => self.lane,
            Some(first) if !is_move && self.client.shared.log.is_cached(first.log_id.index) => Lane::Data,
            Some(_) => Lane::Bulk,
        }
    }

    /// Whether an append is for a voter that may be in sync, so that commits may wait for it. That is the first of a
    /// stream, or one of the last entries.
    fn may_hold_up_commits(&self, append: &AppendEntriesRequest<TypeConfig>) -> bool {
        let (shared, target) = (&self.client.shared, self.client.target);
        let [previous, commit] = [append.prev_log_id, append.leader_commit].map(|id| id.map_or(0, |id| id.index));
        (!self.has_sent_entries || previous + UNTHROTTLED_ENTRIES >= commit) && shared.voters.lock().contains(&target)
    }

    fn send(&mut self, append: AppendEntriesRequest<TypeConfig>) {
        let bytes = append.entries.iter().map(entry_bytes).sum::<usize>();
        self.term = append.vote.leader_id.term.number();
        let is_throttled = self.lane == Lane::Bulk && !self.may_hold_up_commits(&append);

        let last_raft_entry = append.entries.iter().rfind(|entry| !matches!(entry.payload, EntryPayload::Normal(_)));
        let urgent_commit = last_raft_entry.map(|entry| entry.log_id.index).or(self.urgent_commit);
        self.urgent_commit = urgent_commit.filter(|index| append.leader_commit.is_none_or(|id| id.index < *index));

        // In place of a damaged entry, the follower is asked whether it has that entry already.
        let damaged = append.entries.first().filter(|entry| is_damaged_entry(entry)).map(|entry| entry.log_id);
        let (append, original) = match damaged {
            Some(_) => (AppendEntriesRequest { prev_log_id: damaged, entries: Vec::new(), ..append }, Some(append)),
            None => (append, None),
        };

        let request = Request::Append { stream_id: self.stream_id, append };
        let response = match self.client.send(self.lane, APPEND, &request) {
            Err(SendError::Full { .. }) => {
                if let Request::Append { append, .. } = request {
                    self.awaiting_capacity = original.or(Some(append));
                    self.send_delay = Some(Box::pin(tokio::time::sleep(QUEUE_FULL_RETRY_DELAY)));
                }
                return;
            }
            response => response,
        };

        if !self.pacer.is_move() {
            // Entries on the data lane use up credit too, or a follower that is in sync would hoard it.
            let charged = self.pacer.charge(bytes, self.client.shared.appended_bytes.load(Relaxed));
            if is_throttled {
                self.throttle_delay = Some(Box::pin(self.client.shared.net.catch_up_limiter.admit(charged)));
            }
        }
        self.in_flight.push_back(InFlightAppend {
            response,
            bytes,
            sent_at: clock::now(),
            damaged_index: damaged.map(|id| id.index),
        });
        self.in_flight_bytes += bytes;
        self.has_sent_entries |= bytes > 0;
    }

    /// Sends an append, or holds it back if it has no entries, is not the stream's first and `commit_hold` is not zero.
    /// Either way, an append that was held back before is dropped.
    fn send_or_defer_append(&mut self, append: AppendEntriesRequest<TypeConfig>) {
        let previously_held = self.held_commit.take();
        let shared = &self.client.shared;

        // A stream's first append is never held back: it is a probe, and openraft waits for its response.
        if append.entries.is_empty() && self.started && !shared.options.commit_hold.is_zero() {
            let hold = previously_held.map(|(_, hold)| hold).unwrap_or_else(|| self.start_hold());
            self.held_commit = Some((append, hold));
        } else {
            let is_first = !std::mem::replace(&mut self.started, true);
            let is_move = self.pacer.is_move() && !append.entries.is_empty();
            let lane = self.select_lane(&append, is_move);
            if lane != self.lane && !self.in_flight.is_empty() {
                self.awaiting_lane_switch = Some(append);
            } else {
                self.lane = lane;
                self.throttle_delay = self.throttle_delay.take().filter(|_| lane == Lane::Bulk);
                match (is_move, is_first && lane == Lane::Bulk) {
                    (_, true) => self.send_after_probe(append),
                    (true, false) => self.send_after_throttle(append),
                    (false, false) => self.send(append),
                }
            }
        }
    }

    fn start_hold(&mut self) -> Option<CommitHold> {
        let shared = &self.client.shared;
        let is_lazy = self.is_follower_lazy && self.urgent_commit.is_none();
        let (hold, length) =
            (!is_lazy).then(|| shared.net.commit_holds.start(&shared.options, self.round_trip)).unzip();
        self.hold_timer.as_mut().reset(clock::now() + length.unwrap_or_else(|| lazy_hold(&shared.options)));
        hold
    }

    /// Notes whether the follower is lazy, and shortens the current hold if it no longer is.
    fn note_laziness(&mut self, reply: Reply) -> Reply {
        self.is_follower_lazy = matches!(reply, Reply::LazyAppend(_));
        if let Some((append, _)) = self.held_commit.take_if(|(_, hold)| hold.is_none() && !self.is_follower_lazy) {
            self.held_commit = Some((append, self.start_hold()));
        }
        match reply {
            Reply::LazyAppend(matching) => Reply::Append(Ok(matching)),
            other => other,
        }
    }

    /// Sends an append without its entries first. openraft looks for the end of a new learner's log with full
    /// appends that the learner rejects; they would use up the throttle, and for a small log exceed its size.
    fn send_after_probe(&mut self, append: AppendEntriesRequest<TypeConfig>) {
        let AppendEntriesRequest { vote, prev_log_id, leader_commit, .. } = append;
        self.is_probing = true;
        self.send(AppendEntriesRequest { vote, prev_log_id, leader_commit, entries: Vec::new() });
        self.awaiting_lane_switch = Some(append);
    }

    fn send_after_throttle(&mut self, append: AppendEntriesRequest<TypeConfig>) {
        let bytes = append.entries.iter().map(entry_bytes).sum();
        self.throttle_delay = Some(Box::pin(self.pacer.admit(bytes, self.client.shared.appended_bytes.load(Relaxed))));
        self.awaiting_capacity = Some(append);
    }

    fn close(&mut self) {
        self.input = None;
        self.held_commit = None;
        self.awaiting_lane_switch = None;
        self.awaiting_capacity = None;
        self.throttle_delay = None;
        self.in_flight.clear();
    }

    /// Takes the oldest append in flight once it has a response, or has failed.
    fn poll_response(&mut self, cx: &mut Context<'_>) -> Option<(InFlightAppend, Result<Payload, CallError>)> {
        let first = self.in_flight.front_mut()?;
        let response = match &mut first.response {
            Ok(call) => Pin::new(call).poll(cx),
            Err(error) => Poll::Ready(Err(error.clone().into())),
        };

        let response = match response {
            Poll::Ready(response) => response,
            Poll::Pending if self.first_response_timer.as_mut()?.as_mut().poll(cx).is_pending() => return None,
            Poll::Pending => Err(CallError::TimedOut { node: self.client.node, after: STARTING_NODE_TIMEOUT }),
        };
        self.first_response_timer = None;
        Some((self.in_flight.pop_front()?, response))
    }

    fn handle_response(
        &mut self,
        response: Result<Payload, CallError>,
        damaged_index: Option<u64>,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let reply = response.map_err(ReplicaCallError::from).and_then(|response| self.client.decode_reply(&response));
        let result = match (reply.map(|reply| self.note_laziness(reply)), damaged_index) {
            // An error makes openraft back off, and lets it purge the entries that it was sending.
            (Ok(Reply::Append(Err(AppendError::Conflict { .. }))), Some(index)) => {
                Err(ReplicaCallError::Unreadable { index }.into())
            }
            (Ok(Reply::Append(result)), _) => {
                self.client.validate_append_result(self.term, result).map_err(RPCError::from)
            }
            (Ok(_), _) => Err(ReplicaCallError::UnexpectedReply.into()),
            (Err(error), _) => Err(error.into()),
        };

        if !matches!(result, Ok(Ok(_))) {
            self.close();
        }
        result
    }
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> Stream for AppendPipeline<'_, S> {
    type Item = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            // Read responses first, so that nothing is sent after an error that has already arrived.
            if let Some((first, response)) = this.poll_response(cx) {
                this.in_flight_bytes -= first.bytes;
                this.round_trip = clock::now() - first.sent_at;
                let result = this.handle_response(response, first.damaged_index);
                if std::mem::take(&mut this.is_probing) && matches!(result, Ok(Ok(_))) {
                    continue;
                }
                return Poll::Ready(Some(result));
            }

            if this.in_flight.is_empty()
                && this.awaiting_capacity.is_none()
                && let Some(append) = this.awaiting_lane_switch.take()
            {
                this.send_or_defer_append(append);
                continue;
            }

            if let Some(send_delay) = &mut this.send_delay {
                if send_delay.as_mut().poll(cx).is_pending() {
                    return Poll::Pending;
                }
                this.send_delay = None;
            }
            if let Some(throttle_delay) = &mut this.throttle_delay {
                std::task::ready!(throttle_delay.as_mut().poll(cx));
                this.throttle_delay = None;
            }
            if let Some(append) = this.awaiting_capacity.take() {
                this.send(append);
                continue;
            }

            if !this.has_capacity() {
                return Poll::Pending;
            }
            let Some(input) = &mut this.input else {
                if let Some((held, _)) = this.held_commit.take() {
                    this.send(held);
                    continue;
                }
                return if this.in_flight.is_empty() { Poll::Ready(None) } else { Poll::Pending };
            };

            match input.poll_next_unpin(cx) {
                Poll::Ready(Some(append)) => {
                    // Checked only after polling `input`, because that poll is where openraft's backoff waits.
                    if this.client.shared.net.is_suspected(this.client.node) {
                        this.close();
                        return Poll::Ready(Some(Err(ReplicaCallError::Suspected { node: this.client.node }.into())));
                    }
                    this.send_or_defer_append(append);
                }
                Poll::Ready(None) => this.input = None,
                Poll::Pending => match this.held_commit.take() {
                    Some((held, _)) if this.hold_timer.as_mut().poll(cx).is_ready() => this.send(held),
                    held => {
                        this.held_commit = held;
                        return Poll::Pending;
                    }
                },
            }
        }
    }
}

/// Returns the size of an entry for the append window and the rate limits.
pub(super) fn entry_bytes(entry: &Entry) -> usize {
    const OVERHEAD_BYTES: usize = 64;
    match &entry.payload {
        EntryPayload::Normal(proposal) => OVERHEAD_BYTES + proposal.payload.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => OVERHEAD_BYTES,
    }
}
