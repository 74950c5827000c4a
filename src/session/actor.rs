//! The actor of a connection: drives the session's state machine, reads records and sends responses. Handlers only
//! enqueue their message and schedule a turn, in which the actor works through the queue.
//!
//! A connection carries several ordered streams of requests. A parked fetch waits for records. Credit is the number of
//! records and bytes that a subscriber allows the node to push to it. The response pool bounds the memory of responses.
//! An arbiter is a thread that runs actors.

use super::{
    fill::{Delivery, Found, dismissal, fill, pull},
    machine::{Effect, FetchId, Input, LinkId, Machine, Pulled, SubscriptionId},
    observe,
};
use crate::{
    api::{self, Code, Refused},
    broker::Broker,
    clock,
    metrics::Metrics,
    partition::{Park, Waiter, WakeTarget, Wakeup, Why},
    runtime::{self, BytePermit, Lost, ReplySlot, Turn, Wake},
    types::TopicPartition,
};
use actix::{Actor, ActorContext, Addr, AsyncContext, Context, Handler, Message, Recipient, SpawnHandle};
use bytes::Bytes;
use futures_util::FutureExt;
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
pub struct Polled {
    /// The result for each partition.
    pub fetched: api::Fetched,
    /// The record batches of the response.
    pub body: Vec<Bytes>,
    /// The batches' permit from the response pool.
    pub permit: Option<BytePermit>,
}

impl Lost for Result<Polled, Refused> {
    fn lost() -> Self {
        Err(ended())
    }
}

impl Lost for Result<api::Done, Refused> {
    fn lost() -> Self {
        Err(ended())
    }
}

fn ended() -> Refused {
    Refused::new(Code::ShuttingDown, "session closed before the request completed; reconnect")
}

/// Records pushed to a subscriber, within its credit; `permit` is held until they are sent.
#[derive(Debug)]
pub struct Push {
    /// The correlation id of the request that started the subscription.
    pub correlation: u32,
    /// The delivery's message: the partition and the number of records.
    pub delivery: api::Delivery,
    /// The record batches of the delivery.
    pub body: Vec<Bytes>,
    /// The batches' permit from the response pool.
    pub permit: Option<BytePermit>,
}

/// A handle to the actor that holds a connection's fetches and subscriptions. Clones address the same actor, from any
/// thread.
#[derive(Clone)]
pub struct Session {
    actor: Addr<ConsumerSession>,
    /// The reason why the session ended. If the sender is dropped without a reason, the session has failed.
    ended: watch::Receiver<Option<&'static str>>,
}

impl Session {
    /// Starts the actor on the current arbiter.
    pub fn start(broker: Broker) -> Self {
        let env = broker.env.clone();
        let (end, ended) = watch::channel(None);
        Self { actor: runtime::start(&env, |_| ConsumerSession::new(broker, end)), ended }
    }

    /// Waits until the session ends and returns the reason. All later requests are rejected, so the connection is
    /// useless.
    pub async fn ended(&self) -> &'static str {
        let mut ended = self.ended.clone();
        let why = ended.wait_for(Option::is_some).await.ok().and_then(|why| *why);
        why.unwrap_or("consumer session failed on this node; reconnect")
    }

    /// Starts a long-poll fetch; `slot` receives the response when the fetch completes.
    pub fn fetch(&self, link: u64, fetch: api::Fetch, slot: ReplySlot<Result<Polled, Refused>>) {
        self.actor.do_send(Request::Fetch { link, fetch, slot });
    }

    /// Starts a push subscription. Deliveries and rejections of partitions go to `pushes`; a second subscription on a
    /// stream ends the session.
    pub fn subscribe(
        &self,
        link: u64,
        correlation: u32,
        subscribe: api::Subscribe,
        pushes: mpsc::UnboundedSender<Push>,
    ) {
        self.actor.do_send(Request::Subscribe { link, correlation, subscribe, pushes });
    }

    /// Adds credit to a stream's subscription.
    pub fn grant(&self, link: u64, grant: api::Grant) {
        self.actor.do_send(Request::Grant { link, grant });
    }

    /// Ends a subscription or removes partitions from it; `slot` receives the response after the last delivery.
    pub fn unsubscribe(&self, link: u64, unsubscribe: api::Unsubscribe, slot: ReplySlot<Result<api::Done, Refused>>) {
        self.actor.do_send(Request::Unsubscribe { link, unsubscribe, slot });
    }

    /// Reports that `bytes` bytes of deliveries were written to the stream.
    pub fn written(&self, link: u64, bytes: u64) {
        self.actor.do_send(Request::Written { link, bytes });
    }

    /// Reports that a stream accepts no more requests: its parked fetches complete and its subscription ends.
    pub fn link_ended(&self, link: u64) {
        self.actor.do_send(Request::LinkEnded { link });
    }

    /// Drains the session as the node closes: parked fetches and new ones are rejected with `ShuttingDown`.
    pub fn drain(&self) {
        self.actor.do_send(Request::Drain);
    }

    /// Ends the session because its connection is gone.
    pub fn close(&self) {
        self.actor.do_send(Request::Close);
    }
}

enum Request {
    Fetch { link: LinkId, fetch: api::Fetch, slot: ReplySlot<Result<Polled, Refused>> },
    Subscribe { link: LinkId, correlation: u32, subscribe: api::Subscribe, pushes: mpsc::UnboundedSender<Push> },
    Grant { link: LinkId, grant: api::Grant },
    Unsubscribe { link: LinkId, unsubscribe: api::Unsubscribe, slot: ReplySlot<Result<api::Done, Refused>> },
    Written { link: LinkId, bytes: u64 },
    LinkEnded { link: LinkId },
    Drain,
    Close,
}

impl Message for Request {
    type Result = ();
}

/// The result of a finished read.
enum Came {
    Filled { id: FetchId, found: Result<Found, Refused> },
    Pulled { subscription: SubscriptionId, place: usize, pulled: Pulled, delivery: Option<Delivery> },
    Panicked { why: String },
}

impl Message for Came {
    type Result = ();
}

struct Wakeups(Vec<Wakeup>);

impl Message for Wakeups {
    type Result = ();
}

struct SessionWake(Recipient<Wakeups>);

impl WakeTarget for SessionWake {
    fn wake(&self, wakeups: Vec<Wakeup>) {
        self.0.do_send(Wakeups(wakeups));
    }
}

enum Work {
    Request(Request),
    Came(Came),
    Wakeup(Wakeup),
    Deadline,
}

struct Poll {
    slot: ReplySlot<Result<Polled, Refused>>,
    found: Found,
}

struct Listener {
    correlation: u32,
    pushes: mpsc::UnboundedSender<Push>,
}

/// The actor that serves a connection's fetches and subscriptions.
pub(super) struct ConsumerSession {
    /// The session's number, unique on the node.
    number: u64,
    end: watch::Sender<Option<&'static str>>,
    broker: Broker,
    machine: Machine,
    id_last: u64,
    polls: BTreeMap<FetchId, Poll>,
    listeners: BTreeMap<LinkId, Listener>,
    deliveries: BTreeMap<(SubscriptionId, usize), Delivery>,
    work: VecDeque<Work>,
    wake: Wake,
    timer: Option<(Instant, SpawnHandle)>,
    me: Option<Me>,
    waits: Waits,
}

/// This session's contribution to the node's gauges of parked fetches and of subscriptions; it is subtracted on drop.
struct Waits {
    metrics: Metrics,
    parked: i64,
    subscriptions: i64,
}

impl Waits {
    fn show(&mut self, parked: usize, subscriptions: usize) {
        let count = |n: usize| i64::try_from(n).expect("per-session count should fit in i64");
        let parked = count(parked);
        let subscriptions = count(subscriptions);

        self.metrics.fetches_parked.inc_by(parked - self.parked);
        self.metrics.subscriptions.inc_by(subscriptions - self.subscriptions);
        self.parked = parked;
        self.subscriptions = subscriptions;
    }
}

impl Drop for Waits {
    fn drop(&mut self) {
        self.show(0, 0);
    }
}

struct Me {
    wake_target: Arc<dyn WakeTarget>,
    came: Recipient<Came>,
}

impl ConsumerSession {
    fn new(broker: Broker, end: watch::Sender<Option<&'static str>>) -> Self {
        Self {
            end,
            number: broker.tokens.fetch_add(1, Relaxed),
            machine: Machine::new(broker.tokens.clone()),
            waits: Waits { metrics: broker.metrics.clone(), parked: 0, subscriptions: 0 },
            broker,
            id_last: 0,
            polls: BTreeMap::new(),
            listeners: BTreeMap::new(),
            deliveries: BTreeMap::new(),
            work: VecDeque::new(),
            wake: Wake::default(),
            timer: None,
            me: None,
        }
    }

    fn later(&mut self, work: Work) {
        self.work.push_back(work);
        self.wake.arm();
    }

    fn next_id(&mut self) -> u64 {
        self.id_last += 1;
        self.id_last
    }

    fn take(&mut self, work: Work, context: &mut Context<Self>) {
        let input = match work {
            Work::Request(request) => match self.request(request, context) {
                Some(input) => input,
                None => return,
            },
            Work::Came(Came::Filled { id, found: Ok(found) }) => {
                let filled = found.filled.clone();
                match self.polls.get_mut(&id) {
                    Some(poll) => poll.found = found,
                    None => return,
                }

                self.step(Input::Filled { id, filled });
                // If the fetch was parked, drop its data: a waiting fetch holds no pool bytes, and reads again when it
                // wakes.
                if let Some(poll) = self.polls.get_mut(&id) {
                    poll.found = Found::default();
                }
                return;
            }
            Work::Came(Came::Filled { id, found: Err(refused) }) => {
                let mut effects = Vec::new();
                self.machine.refuse(id, refused, &mut effects);
                return self.run(effects);
            }
            Work::Came(Came::Pulled { subscription, place, pulled, delivery }) => {
                if let Some(delivery) = delivery {
                    self.deliveries.insert((subscription, place), delivery);
                }
                self.step(Input::Pulled { subscription, place, pulled });
                // Drop an unsent delivery, whose subscription or partition was removed during the read, to free its
                // pool bytes.
                self.deliveries.remove(&(subscription, place));
                return;
            }
            // Stop the session: the fetch or subscription would wait forever for the failed read.
            Work::Came(Came::Panicked { why }) => {
                tracing::error!(why, "consumer session read panicked; please file a bug report");
                return context.stop();
            }
            Work::Wakeup(woken) => Input::Wakeup { token: woken.token, ready: woken.why == Why::Ready },
            Work::Deadline => Input::Deadline,
        };

        self.step(input);
    }

    fn request(&mut self, request: Request, context: &mut Context<Self>) -> Option<Input> {
        Some(match request {
            Request::Fetch { link, fetch, slot } => {
                let id = self.next_id();
                self.polls.insert(id, Poll { slot, found: Found::default() });
                Input::Fetch { link, id, fetch }
            }
            Request::Subscribe { link, correlation, subscribe, pushes } => {
                if self.machine.is_subscribed(link) {
                    // End the session rather than reject: rejections that the client does not read would pile up
                    // without a bound.
                    self.end.send_replace(Some(
                        "stream already has a subscription; unsubscribe first, or open another stream",
                    ));
                    return None;
                }

                self.listeners.insert(link, Listener { correlation, pushes });
                observe::granted(self.number, link, true, subscribe.records, subscribe.bytes);
                Input::Subscribe { link, id: self.next_id(), subscribe }
            }
            Request::Grant { link, grant } => {
                observe::granted(self.number, link, false, grant.records, grant.bytes);
                Input::Grant { link, records: grant.records, bytes: grant.bytes }
            }
            Request::Unsubscribe { link, unsubscribe, slot } => {
                let partitions = unsubscribe.partitions.into_iter();
                let partitions =
                    partitions.map(|(topic, partition)| TopicPartition { topic, partition }).collect::<Vec<_>>();
                self.step(Input::Unsubscribe { link, partitions });
                slot.answer(Ok(api::Done {}));
                return None;
            }
            Request::Written { link, bytes } => Input::Written { link, bytes },
            Request::LinkEnded { link } => {
                self.listeners.remove(&link);
                Input::LinkEnded { link }
            }
            Request::Drain => Input::Drain,
            Request::Close => {
                context.stop();
                return None;
            }
        })
    }

    fn step(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.machine.step(clock::now(), input, &self.broker, &mut effects);
        self.run(effects);
    }

    fn run(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            self.execute(effect);
        }
    }

    fn execute(&mut self, effect: Effect) {
        let Some(me) = &self.me else { return };

        match effect {
            Effect::Park { token, partition, wake_at, epoch } => {
                let waiter = Waiter::new(me.wake_target.clone(), token);
                // Without a replica the dropped waiter wakes its session by itself.
                if let Some(handle) = self.broker.partitions.find(partition) {
                    let park = Park { wake_at, epoch, waiter };
                    match self.broker.env.dawdle() {
                        None => handle.park(park),
                        Some(time) => self.broker.env.spawn_local(async move {
                            tokio::time::sleep(time).await;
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
            Effect::Fill { id, first } => {
                let Some(polling) = self.machine.fetches.get(&id) else { return };
                let reading = fill(self.broker.clone(), polling.fetch.clone(), first);
                let came = reading.map(move |found| Came::Filled { id, found });
                self.read(came);
            }
            Effect::Answer { id } => {
                if let Some(Poll { slot, found }) = self.polls.remove(&id) {
                    self.broker.metrics.fetch_requests.inc();
                    self.broker.count_fetched(&found.fetched.partitions);
                    slot.answer(Ok(Polled { fetched: found.fetched, body: found.body, permit: found.permit }));
                }
            }
            Effect::Refuse { id, refused } => {
                if let Some(poll) = self.polls.remove(&id) {
                    poll.slot.answer(Err(refused));
                }
            }
            Effect::Pull { subscription, place, partition, records, bytes } => {
                let reading = pull(self.broker.clone(), partition, records, bytes);
                let came =
                    reading.map(move |(pulled, delivery)| Came::Pulled { subscription, place, pulled, delivery });
                self.read(came);
            }
            Effect::Deliver { link, subscription, place, records } => {
                let Some(found) = self.deliveries.remove(&(subscription, place)) else { return };
                assert_eq!(
                    u64::from(found.delivery.records),
                    records,
                    "delivery should match the reserved record count"
                );
                let bytes = found.delivery.partition.bytes.into();
                observe::delivered(self.number, link, records, bytes);

                if let Some(Listener { correlation, pushes }) = self.listeners.get(&link) {
                    self.broker.count_fetched([&found.delivery.partition]);
                    let Delivery { delivery, body, permit } = found;
                    let _ = pushes.send(Push { correlation: *correlation, delivery, body, permit });
                }
            }
            Effect::Dismiss { link, partition, refused } => {
                if let Some(Listener { correlation, pushes }) = self.listeners.get(&link) {
                    let delivery = dismissal(&self.broker, &partition, refused);
                    let _ = pushes.send(Push { correlation: *correlation, delivery, body: Vec::new(), permit: None });
                }
            }
        }
    }

    /// Runs a read: at once if the data is in memory, as a task only if it has to wait.
    fn read(&mut self, reading: impl Future<Output = Came> + 'static) {
        let Some(me) = &self.me else { return };

        let mut reading = Box::pin(reading);
        match (&mut reading).now_or_never() {
            Some(came) => {
                self.work.push_back(Work::Came(came));
                self.wake.arm();
            }
            None => {
                let to = me.came.clone();
                self.broker.env.spawn_local(async move {
                    let came = runtime::catch_panic("consumer session read", reading).await;
                    to.do_send(came.unwrap_or_else(|why| Came::Panicked { why }));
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
                session.later(Work::Deadline);
            });
            self.timer = Some((at, handle));
        }
    }
}

impl Actor for ConsumerSession {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        let me = context.address();
        self.wake.aim(me.clone().recipient());
        self.me = Some(Me { wake_target: Arc::new(SessionWake(me.clone().recipient())), came: me.recipient() });
    }

    fn stopped(&mut self, _: &mut Self::Context) {
        self.wake.rest();
        let tokens = self.machine.tokens();
        for (token, partition) in tokens {
            self.execute(Effect::Unpark { token, partition });
        }
    }
}

impl Handler<Turn> for ConsumerSession {
    type Result = ();
    fn handle(&mut self, _: Turn, context: &mut Self::Context) {
        self.wake.taken();
        for _ in 0..INPUTS_PER_TURN {
            let Some(work) = self.work.pop_front() else { break };
            self.take(work, context);
        }

        if !self.work.is_empty() {
            self.wake.arm();
        }

        self.set_timer(context);
        self.wake.over(&self.broker.env);
        self.waits.show(self.machine.parked, self.machine.subscriptions.len());
    }
}

impl Handler<Request> for ConsumerSession {
    type Result = ();
    fn handle(&mut self, request: Request, _: &mut Self::Context) {
        self.later(Work::Request(request));
    }
}

impl Handler<Came> for ConsumerSession {
    type Result = ();
    fn handle(&mut self, came: Came, _: &mut Self::Context) {
        self.later(Work::Came(came));
    }
}

impl Handler<Wakeups> for ConsumerSession {
    type Result = ();
    fn handle(&mut self, Wakeups(wakeups): Wakeups, _: &mut Self::Context) {
        self.work.extend(wakeups.into_iter().map(Work::Wakeup));
        self.wake.arm();
    }
}
