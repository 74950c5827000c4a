//! The actor of a connection: drives the session's state machine, reads records and sends responses. Handlers only
//! enqueue their message and schedule a turn, in which the actor works through the queue.
//!
//! A connection carries several ordered streams of requests. A parked fetch waits for records. Credit is the number of
//! records and bytes that a subscriber allows the node to push to it. The response pool bounds the memory of responses.
//! An arbiter is a thread that runs actors.

use super::{
    filtered,
    machine::{Effect, FetchId, Input, ReadOutcome, SessionMachine, StreamId, SubscriptionId},
    observe,
    read::{
        FetchData, PreparedDelivery, SubscriptionRead, partition_removed_notice, read_for_fetch, read_for_subscription,
    },
    subscription::{credit_bytes, filtered_backlog_bytes},
};
use crate::{
    Broker,
    metrics::GaugeShares,
    partition::{ParkRequest, Waiter, WakeReason, WakeTarget, Wakeup},
    runtime::{self, BytePermit, LostResponse, ReplySlot, Turn, Wake},
    security::auth::Rights,
};
use actix::{Actor, ActorContext, Addr, AsyncContext, Context, Handler, Message, Recipient, SpawnHandle};
use bytes::Bytes;
use futures_util::FutureExt;
use highwater_protocol::{
    api::{self, Code, Refused},
    clock,
    types::TopicPartition,
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

/// Maximum inputs handled in one turn; the actor then yields to the other tasks of its thread.
const INPUTS_PER_TURN: usize = 128;

/// A response to a fetch; `permit` is held until the response is sent.
#[derive(Debug)]
pub struct FetchResponse {
    /// The result for each partition.
    pub fetched: api::Fetched,
    /// The record batches of the response.
    pub body: Vec<Bytes>,
    /// The batches' permit from the response pool.
    pub permit: Option<BytePermit>,
}

impl LostResponse for Result<FetchResponse, Refused> {
    fn lost() -> Self {
        Err(session_closed_error())
    }
}

impl LostResponse for Result<api::Done, Refused> {
    fn lost() -> Self {
        Err(session_closed_error())
    }
}

fn session_closed_error() -> Refused {
    Refused::new(Code::ShuttingDown, "session closed before the request completed; reconnect")
}

/// Records pushed to a subscriber, within its credit; `permit` is held until they are sent.
#[derive(Debug)]
pub struct PushedDelivery {
    /// The correlation id of the request that started the subscription.
    pub correlation_id: u32,
    /// The delivery's message: the partition and the number of records.
    pub delivery: api::Delivery,
    /// The record batches of the delivery.
    pub body: Vec<Bytes>,
    /// The batches' permit from the response pool.
    pub permit: Option<BytePermit>,
}

impl PushedDelivery {
    /// Returns the amount to pass to [`Session::report_bytes_written`] once this delivery is written.
    pub fn backlog_bytes(&self) -> u64 {
        let api::FetchedPartition { bytes, next_offset, .. } = self.delivery.partition;
        if next_offset.is_some() { filtered_backlog_bytes(bytes.into()) } else { bytes.into() }
    }
}

/// A handle to the actor that holds a connection's fetches and subscriptions. Clones address the same actor, from any
/// thread.
#[derive(Clone)]
pub struct Session {
    actor: Addr<ConsumerSession>,
    /// The reason why the session ended. If the sender is dropped without a reason, the session has failed.
    close_reason: watch::Receiver<Option<&'static str>>,
}

impl Session {
    /// Starts the actor on the current arbiter.
    pub fn start(broker: Broker) -> Self {
        let env = broker.env.clone();
        let (close_tx, close_rx) = watch::channel(None);
        let security_changes =
            (broker.caller().rights == Rights::Acls).then(|| broker.controller.watch_security_version());
        let session =
            Self { actor: runtime::start(&env, |_| ConsumerSession::new(broker, close_tx)), close_reason: close_rx };
        if let Some(changes) = security_changes {
            env.spawn_local(session.clone().report_security_changes(changes));
        }
        session
    }

    /// Tells the actor of each change of the security state, until the session ends.
    async fn report_security_changes(self, mut changes: watch::Receiver<u64>) {
        loop {
            tokio::select! {
                biased;
                _ = self.closed() => return,
                changed = changes.changed() => match changed {
                    Ok(()) => self.actor.do_send(Request::Input(Input::RightsChanged)),
                    Err(_) => return,
                },
            }
        }
    }

    /// Waits until the session ends and returns the reason. All later requests are rejected, so the connection is
    /// useless.
    pub async fn closed(&self) -> &'static str {
        let mut close_reason = self.close_reason.clone();
        let reason = close_reason.wait_for(Option::is_some).await.ok().and_then(|reason| *reason);
        reason.unwrap_or("consumer session failed on this node; reconnect")
    }

    /// Starts a long-poll fetch; `slot` receives the response when the fetch completes.
    pub fn fetch(&self, stream_id: u64, fetch: api::Fetch, slot: ReplySlot<Result<FetchResponse, Refused>>) {
        self.actor.do_send(Request::Fetch { stream_id, fetch, slot });
    }

    /// Starts a push subscription. Deliveries and rejections of partitions go to `pushes`; a second subscription on a
    /// stream ends the session.
    pub fn subscribe(
        &self,
        stream_id: u64,
        correlation_id: u32,
        subscribe: api::Subscribe,
        pushes: mpsc::UnboundedSender<PushedDelivery>,
    ) {
        self.actor.do_send(Request::Subscribe { stream_id, correlation_id, subscribe, pushes });
    }

    /// Adds credit to a stream's subscription.
    pub fn grant_credit(&self, stream_id: u64, grant: api::Grant) {
        self.actor.do_send(Request::Grant { stream_id, grant });
    }

    /// Ends a subscription or removes partitions from it; `slot` receives the response after the last delivery.
    pub fn unsubscribe(
        &self,
        stream_id: u64,
        unsubscribe: api::Unsubscribe,
        slot: ReplySlot<Result<api::Done, Refused>>,
    ) {
        self.actor.do_send(Request::Unsubscribe { stream_id, unsubscribe, slot });
    }

    /// Reports that `bytes` bytes of deliveries were written to the stream.
    pub fn report_bytes_written(&self, stream_id: u64, bytes: u64) {
        self.actor.do_send(Request::Input(Input::Written { stream_id, bytes }));
    }

    /// Reports that a stream accepts no more requests: its parked fetches complete and its subscription ends.
    pub fn report_stream_closed(&self, stream_id: u64) {
        self.actor.do_send(Request::StreamClosed { stream_id });
    }

    /// Drains the session as the node closes: parked fetches and new ones are rejected with `ShuttingDown`.
    pub fn drain(&self) {
        self.actor.do_send(Request::Input(Input::Drain));
    }

    /// Ends the session because its connection is gone.
    pub fn close(&self) {
        self.actor.do_send(Request::Close);
    }
}

/// A message to the actor, which waits in its queue for the next turn.
enum Request {
    Fetch {
        stream_id: StreamId,
        fetch: api::Fetch,
        slot: ReplySlot<Result<FetchResponse, Refused>>,
    },
    Subscribe {
        stream_id: StreamId,
        correlation_id: u32,
        subscribe: api::Subscribe,
        pushes: mpsc::UnboundedSender<PushedDelivery>,
    },
    Grant {
        stream_id: StreamId,
        grant: api::Grant,
    },
    Unsubscribe {
        stream_id: StreamId,
        unsubscribe: api::Unsubscribe,
        slot: ReplySlot<Result<api::Done, Refused>>,
    },
    StreamClosed {
        stream_id: StreamId,
    },
    FetchRead(FetchId, Result<FetchData, Refused>),
    /// The result of a read for the partition at an index of a subscription.
    SubscriptionRead(SubscriptionId, usize, SubscriptionRead),
    ReadPanicked(String),
    /// An input that concerns only the state machine.
    Input(Input),
    Close,
}

impl Message for Request {
    type Result = ();
}

struct Wakeups(Vec<Wakeup>);

impl Message for Wakeups {
    type Result = ();
}

struct SessionWakeTarget(Recipient<Wakeups>);

impl WakeTarget for SessionWakeTarget {
    fn wake(&self, wakeups: Vec<Wakeup>) {
        self.0.do_send(Wakeups(wakeups));
    }
}

struct PendingResponse {
    slot: ReplySlot<Result<FetchResponse, Refused>>,
    data: FetchData,
}

struct Subscriber {
    correlation_id: u32,
    pushes: mpsc::UnboundedSender<PushedDelivery>,
}

/// The actor that serves a connection's fetches and subscriptions.
pub(super) struct ConsumerSession {
    /// The session's number, unique on the node.
    session_id: u64,
    close_reason: watch::Sender<Option<&'static str>>,
    broker: Broker,
    machine: SessionMachine,
    last_id: u64,
    pending_responses: BTreeMap<FetchId, PendingResponse>,
    subscribers: BTreeMap<StreamId, Subscriber>,
    deliveries: BTreeMap<(SubscriptionId, usize), PreparedDelivery>,
    work_queue: VecDeque<Request>,
    wake: Wake,
    timer: Option<(Instant, SpawnHandle)>,
    addresses: Option<SessionActorAddresses>,
    /// Counts parked fetches and subscriptions.
    gauges: GaugeShares<2>,
}

struct SessionActorAddresses {
    wake_target: Arc<dyn WakeTarget>,
    read_completions: Recipient<Request>,
}

impl ConsumerSession {
    fn new(broker: Broker, close_reason: watch::Sender<Option<&'static str>>) -> Self {
        Self {
            close_reason,
            session_id: broker.id_counter.fetch_add(1, Relaxed),
            machine: SessionMachine::new(broker.id_counter.clone()),
            gauges: GaugeShares::new([&broker.metrics.fetches_parked, &broker.metrics.subscriptions]),
            broker,
            last_id: 0,
            pending_responses: BTreeMap::new(),
            subscribers: BTreeMap::new(),
            deliveries: BTreeMap::new(),
            work_queue: VecDeque::new(),
            wake: Wake::default(),
            timer: None,
            addresses: None,
        }
    }

    fn enqueue(&mut self, request: Request) {
        self.work_queue.push_back(request);
        self.wake.arm();
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn handle_request(&mut self, request: Request, context: &mut Context<Self>) {
        match request {
            Request::Fetch { stream_id, mut fetch, slot } => {
                self.broker.metrics.fetch_partitions.inc_by(fetch.partitions.len() as u64);
                fetch.bytes_max = self.broker.meter().limit_response_bytes(fetch.bytes_max);
                let id = self.next_id();
                self.pending_responses.insert(id, PendingResponse { slot, data: FetchData::default() });
                self.step(Input::Fetch { stream_id, id, fetch });
            }
            Request::Subscribe { stream_id, correlation_id, subscribe, pushes } => {
                if self.machine.is_subscribed(stream_id) {
                    // End the session rather than reject: rejections that the client does not read would pile up
                    // without a bound.
                    self.close_reason.send_replace(Some(
                        "stream already has a subscription; unsubscribe first, or open another stream",
                    ));
                    return;
                }

                self.subscribers.insert(stream_id, Subscriber { correlation_id, pushes });
                observe::credit_granted(self.session_id, stream_id, true, subscribe.records, subscribe.bytes);
                let id = self.next_id();
                self.step(Input::Subscribe { stream_id, id, subscribe });
            }
            Request::Grant { stream_id, grant } => {
                observe::credit_granted(self.session_id, stream_id, false, grant.records, grant.bytes);
                self.step(Input::Grant { stream_id, records: grant.records, bytes: grant.bytes });
            }
            Request::Unsubscribe { stream_id, unsubscribe, slot } => {
                let partitions = unsubscribe.partitions.into_iter();
                let partitions = partitions.map(|(topic, partition)| TopicPartition { topic, partition }).collect();
                self.step(Input::Unsubscribe { stream_id, partitions });
                slot.respond(Ok(api::Done {}));
            }
            Request::StreamClosed { stream_id } => {
                self.subscribers.remove(&stream_id);
                self.step(Input::StreamClosed { stream_id });
            }
            Request::FetchRead(id, Ok(data)) => {
                let summary = data.summary.clone();
                match self.pending_responses.get_mut(&id) {
                    Some(pending) => pending.data = data,
                    None => return,
                }

                self.step(Input::FetchReadCompleted { id, summary });
                // If the fetch was parked, drop its data: a waiting fetch holds no pool bytes, and reads again when it
                // wakes.
                if let Some(pending) = self.pending_responses.get_mut(&id) {
                    pending.data = FetchData::default();
                }
            }
            Request::FetchRead(id, Err(rejection)) => self.step(Input::FetchReadFailed { id, rejection }),
            Request::SubscriptionRead(subscription, index, result) => {
                let (outcome, delivery) = result.unwrap_or_else(|rejection| (ReadOutcome::Rejected(rejection), None));
                if let Some(delivery) = delivery {
                    self.deliveries.insert((subscription, index), delivery);
                }
                self.step(Input::SubscriptionReadCompleted { subscription, index, outcome });
                // Drop an unsent delivery, whose subscription or partition was removed during the read, to free its
                // pool bytes.
                self.deliveries.remove(&(subscription, index));
            }
            // Stop the session: the fetch or subscription would wait forever for the failed read.
            Request::ReadPanicked(reason) => {
                tracing::error!(reason, "consumer session read panicked; please file a bug report");
                context.stop();
            }
            Request::Input(input) => self.step(input),
            Request::Close => context.stop(),
        }
    }

    fn step(&mut self, input: Input) {
        for effect in self.machine.step(clock::now(), input, &self.broker) {
            self.execute(effect);
        }
    }

    fn execute(&mut self, effect: Effect) {
        let Some(addresses) = &self.addresses else { return };

        match effect {
            Effect::Park { token, partition, wake_at, epoch } => {
                let waiter = Waiter::new(addresses.wake_target.clone(), token);
                // Without a replica the dropped waiter wakes its session by itself.
                if let Some(handle) = self.broker.partitions.find(partition) {
                    let park = ParkRequest { wake_at, epoch, seen: None, waiter };
                    match self.broker.env.injected_delay() {
                        None => handle.park(park),
                        Some(delay) => self.broker.env.spawn_local(async move {
                            tokio::time::sleep(delay).await;
                            handle.park(park);
                        }),
                    }
                }
            }
            Effect::Unpark { token, partition } => {
                if let Some(handle) = self.broker.partitions.find(partition) {
                    handle.unpark(token);
                }
            }
            Effect::ReadForFetch { id, first_index } => {
                let Some(pending_fetch) = self.machine.fetches.get(&id) else { return };
                let broker = self.broker.clone();
                let fetch = pending_fetch.fetch.clone();
                let read = match pending_fetch.filter.clone() {
                    None => read_for_fetch(broker, fetch, first_index).left_future(),
                    Some(filter) => filtered::read_for_fetch(broker, fetch, filter, first_index).map(Ok).right_future(),
                };
                let read = self.broker.meter().throttle_read(read, || Ok(FetchData::throttled()));
                self.start_read(read.map(move |result| Request::FetchRead(id, result)));
            }
            Effect::Respond { id } => {
                if let Some(PendingResponse { slot, data }) = self.pending_responses.remove(&id) {
                    let FetchData { fetched, body, permit, summary: _ } = data;
                    self.broker.metrics.fetch_requests.inc();
                    self.broker.record_fetched_bytes(&fetched.partitions);
                    slot.respond(Ok(FetchResponse { fetched, body, permit }));
                }
            }
            Effect::Reject { id, rejection } => {
                if let Some(pending) = self.pending_responses.remove(&id) {
                    pending.slot.respond(Err(rejection));
                }
            }
            Effect::ReadForSubscription { subscription, index, partition, filter, records, bytes } => {
                let broker = self.broker.clone();
                let read = match filter {
                    None => read_for_subscription(broker, partition, records, bytes).left_future(),
                    Some(filter) => {
                        filtered::read_for_subscription(broker, partition, filter, records, bytes).right_future()
                    }
                };
                let read = self.broker.meter().throttle_read(read, || Ok((ReadOutcome::Empty, None)));
                self.start_read(read.map(move |result| Request::SubscriptionRead(subscription, index, result)));
            }
            Effect::Deliver { stream_id, subscription, index, records } => {
                let Some(prepared) = self.deliveries.remove(&(subscription, index)) else { return };
                assert_eq!(
                    u64::from(prepared.delivery.records),
                    records,
                    "a delivery should contain as many records as were reserved for it"
                );
                let bytes = credit_bytes(prepared.delivery.partition.bytes.into());
                observe::delivered(self.session_id, stream_id, records, bytes);

                if let Some(&Subscriber { correlation_id, ref pushes }) = self.subscribers.get(&stream_id) {
                    self.broker.record_fetched_bytes([&prepared.delivery.partition]);
                    let PreparedDelivery { delivery, body, permit } = prepared;
                    let _ = pushes.send(PushedDelivery { correlation_id, delivery, body, permit });
                }
            }
            Effect::NotifyRemoval { stream_id, partition, rejection } => {
                if let Some(&Subscriber { correlation_id, ref pushes }) = self.subscribers.get(&stream_id) {
                    let delivery = partition_removed_notice(&self.broker, &partition, rejection);
                    let _ = pushes.send(PushedDelivery { correlation_id, delivery, body: Vec::new(), permit: None });
                }
            }
        }
    }

    /// Runs a read: at once if the data is in memory, as a task only if it has to wait.
    fn start_read(&mut self, read: impl Future<Output = Request> + 'static) {
        let Some(addresses) = &self.addresses else { return };

        let mut read = Box::pin(read);
        match (&mut read).now_or_never() {
            Some(completed) => self.enqueue(completed),
            None => {
                let recipient = addresses.read_completions.clone();
                self.broker.env.spawn_local(async move {
                    let completed = runtime::catch_panic("consumer session read", read).await;
                    recipient.do_send(completed.unwrap_or_else(Request::ReadPanicked));
                });
            }
        }
    }

    fn set_timer(&mut self, context: &mut Context<Self>) {
        let due = self.machine.next_deadline();
        if due == self.timer.as_ref().map(|(at, _)| *at) {
            return;
        }

        if let Some((_, handle)) = self.timer.take() {
            context.cancel_future(handle);
        }

        if let Some(at) = due {
            let handle = context.run_later(at.saturating_duration_since(clock::now()), |session, _| {
                session.timer = None;
                session.enqueue(Request::Input(Input::Deadline));
            });
            self.timer = Some((at, handle));
        }
    }
}

impl Actor for ConsumerSession {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        let address = context.address();
        self.wake.set_target(address.clone().recipient());
        self.addresses = Some(SessionActorAddresses {
            wake_target: Arc::new(SessionWakeTarget(address.clone().recipient())),
            read_completions: address.recipient(),
        });
    }

    fn stopped(&mut self, _: &mut Self::Context) {
        self.wake.clear_target();
        let tokens = self.machine.parked_waiters();
        for (token, partition) in tokens {
            self.execute(Effect::Unpark { token, partition });
        }
    }
}

impl Handler<Turn> for ConsumerSession {
    type Result = ();
    fn handle(&mut self, _: Turn, context: &mut Self::Context) {
        self.wake.start_turn();
        for _ in 0..INPUTS_PER_TURN {
            let Some(request) = self.work_queue.pop_front() else { break };
            self.handle_request(request, context);
        }

        if !self.work_queue.is_empty() {
            self.wake.arm();
        }

        self.set_timer(context);
        self.wake.end_turn(&self.broker.env);
        self.gauges.set([self.machine.parked_fetches, self.machine.subscriptions.len()]);
    }
}

impl Handler<Request> for ConsumerSession {
    type Result = ();
    fn handle(&mut self, request: Request, _: &mut Self::Context) {
        self.enqueue(request);
    }
}

impl Handler<Wakeups> for ConsumerSession {
    type Result = ();
    fn handle(&mut self, Wakeups(wakeups): Wakeups, _: &mut Self::Context) {
        let to_input =
            |wakeup: Wakeup| Input::Wakeup { token: wakeup.token, ready: wakeup.reason == WakeReason::Ready };
        self.work_queue.extend(wakeups.into_iter().map(to_input).map(Request::Input));
        self.wake.arm();
    }
}
