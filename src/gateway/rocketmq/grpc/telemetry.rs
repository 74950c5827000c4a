//! The calls that concern a client as a whole. On its `Telemetry` stream it gets its settings, and a producer is asked
//! about open transactions.

use super::{
    call::{Call, Parts, Reply},
    codec::{self, Part},
    convert,
    proto::{
        CustomizedBackoff, ExponentialBackoff, HeartbeatRequest, Metric, NotifyClientTerminationRequest, Publishing,
        RecoverOrphanedTransaction, Resource, RetryPolicy, Settings, Subscription, TelemetryCommand, Time,
    },
    receive,
    status::{self, Code, Failure},
    transfer::{self, Unsent},
};
use crate::rocketmq::{
    groups, names, publish,
    transactions::{self, Check},
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use highwater_protocol::types::{TopicName, security::Operation};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tonic::Streaming;

/// The value of the enum `ClientType`.
const PRODUCER: i32 = 1;
/// The attempts of a send, unless the producer has chosen their number.
const SEND_ATTEMPTS: i32 = 3;
/// The delay levels, which are also the delays between a consumer's attempts.
const DELAY_LEVELS: std::ops::RangeInclusive<u32> = 1..=18;

/// Keeps the client's session alive, as every call does.
pub(super) async fn heartbeat(call: Call, request: HeartbeatRequest) -> Result<Reply, Failure> {
    // Only a producer needs its stream after it has got its settings.
    if request.client_type == PRODUCER && call.session.checked_topics.receiver_count() == 0 {
        let message = "the producer has no telemetry stream, and cannot be asked about transactions; send its settings";
        return Err(Failure::new(Code::UnrecognizedClientType, message));
    }
    call.reply_ok()
}

/// Ends the client's session.
pub(super) async fn terminate(call: Call, _: NotifyClientTerminationRequest) -> Result<Reply, Failure> {
    call.connection.sessions.end(&call.session);
    call.reply_ok()
}

/// Starts a client's telemetry stream.
pub(super) fn open(call: Call, commands: Streaming<Bytes>) -> Result<Parts, tonic::Status> {
    let too_many = |_| tonic::Status::resource_exhausted("this connection has too many telemetry streams");
    let slot = call.connection.telemetry_slots.clone().try_acquire_owned().map_err(too_many)?;

    let mut topics = call.session.checked_topics.subscribe();
    topics.mark_changed();

    let (check_sender, checks) = mpsc::channel(1);
    let telemetry =
        Telemetry { _slot: slot, call, commands, topics, topic_count: 0, check_sender, checks, sending: None };
    let next = |mut telemetry: Telemetry| async move {
        let command = telemetry.next().await.transpose()?;
        Some((command.map(|command| Box::new(command) as Box<dyn Part>), telemetry))
    };
    Ok(stream::unfold(telemetry, next).boxed())
}

struct Telemetry {
    call: Call,
    commands: Streaming<Bytes>,
    _slot: OwnedSemaphorePermit,
    topics: watch::Receiver<Vec<TopicName>>,
    /// The number of `topics` that have a task which sends their checks.
    topic_count: usize,
    check_sender: mpsc::Sender<(TelemetryCommand, Unsent)>,
    checks: mpsc::Receiver<(TelemetryCommand, Unsent)>,
    /// The memory of the last check, until the connection asks for the next command.
    sending: Option<Unsent>,
}

impl Telemetry {
    /// Waits for the next command for the client; `None` ends the stream.
    async fn next(&mut self) -> Result<Option<TelemetryCommand>, tonic::Status> {
        self.sending = None;
        loop {
            tokio::select! {
                biased;
                () = self.call.connection.draining() => {
                    return Err(tonic::Status::unavailable("this node is shutting down"));
                }
                () = self.call.session.ended() => return Ok(None),
                command = self.commands.message() => {
                    let Some(command) = command? else { return Ok(None) };
                    if let Some(response) = respond(&self.call, command).await.map_err(Failure::into_grpc_status)? {
                        return Ok(Some(response));
                    }
                }
                _ = self.topics.changed() => {
                    let added = self.topics.borrow_and_update()[self.topic_count..].to_vec();
                    self.topic_count += added.len();
                    added.into_iter().for_each(|topic| self.spawn_checks(topic));
                }
                Some((check, unsent)) = self.checks.recv() => {
                    self.sending = Some(unsent);
                    return Ok(Some(check));
                }
            }
        }
    }

    /// Sends the checks of a topic until the stream ends. They need a task of their own: a stream is not polled while its
    /// client does not read, and other producers wait for their turn.
    fn spawn_checks(&self, topic: TopicName) {
        let (context, connection) = (self.call.context.clone(), self.call.connection.clone());
        let sender = self.check_sender.clone();

        self.call.context.env().spawn_local(async move {
            let group = names::topic_name(&topic);
            loop {
                let checks = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    checks = transactions::checks(&context, &group, Some(&topic)) => checks,
                };

                // Checks for which there is no memory are repeated when their leases end.
                let commands: Vec<_> = checks.into_iter().map(recover_command).collect();
                let bytes: usize = commands.iter().map(Part::size).sum();
                let Ok(permit) = transfer::reserve(&connection.pools.response, bytes).await else { continue };
                let unsent = Unsent::watch(connection.clone(), vec![permit]);
                for command in commands {
                    if sender.send((command, unsent.clone())).await.is_err() {
                        return;
                    }
                }
            }
        });
    }
}

fn recover_command(Check { id, delivery }: Check) -> TelemetryCommand {
    let topic = Resource { name: names::topic_name(&id.topic), ..Resource::default() };
    let message = Some(convert::to_consumer(topic, delivery, None));
    let command = RecoverOrphanedTransaction { message, transaction_id: id.to_string() };
    TelemetryCommand { recover_orphaned_transaction: Some(command), ..TelemetryCommand::default() }
}

/// Completes the settings in a client's command. Its other commands respond to requests that the gateway never makes.
async fn respond(call: &Call, command: Bytes) -> Result<Option<TelemetryCommand>, Failure> {
    let Some(mut settings) = codec::decode::<TelemetryCommand>(command)?.0.settings else { return Ok(None) };
    if let Some(timeout) = settings.request_timeout.as_ref().and_then(Time::duration) {
        call.session.request_timeout.get_or_init(|| timeout);
    }

    let policy = match (&mut settings.publishing, &mut settings.subscription) {
        (Some(publishing), None) => configure_producer(call, publishing, settings.backoff_policy.as_ref())?,
        (None, Some(subscription)) => configure_consumer(call, subscription).await?,
        _ => return Err(Failure::new(Code::BadRequest, "the settings must be those of a producer or of a consumer")),
    };

    let settings = Settings { backoff_policy: Some(policy), metric: Some(Metric {}), ..settings };
    Ok(Some(TelemetryCommand { status: status::ok(), settings: Some(settings), recover_orphaned_transaction: None }))
}

fn configure_producer(
    call: &Call,
    publishing: &mut Publishing,
    chosen: Option<&RetryPolicy>,
) -> Result<RetryPolicy, Failure> {
    for resource in &publishing.topics {
        let topic = convert::topic(Some(resource))?;
        if call.context.broker().may(Operation::Write, (&topic).into()) {
            call.session.check_transactions_of(&topic);
        }
    }
    publishing.max_body_size = publish::BODY_BYTES_MAX.cast_signed();
    publishing.validate_message_type = true;

    let backoff = ExponentialBackoff {
        initial: Some(Time::from_millis(10)),
        max: Some(Time::from_millis(1_000)),
        multiplier: 2.0,
    };
    let max_attempts = chosen.map(|policy| policy.max_attempts).filter(|count| *count > 0).unwrap_or(SEND_ATTEMPTS);
    Ok(RetryPolicy { max_attempts, exponential_backoff: Some(backoff), customized_backoff: None })
}

async fn configure_consumer(call: &Call, subscription: &mut Subscription) -> Result<RetryPolicy, Failure> {
    let group = groups::settings(&call.context, &convert::group(subscription.group.as_ref())?).await?;
    subscription.fifo = Some(group.fifo);
    subscription.receive_batch_size = Some(receive::BATCH_SIZE_MAX);
    subscription.long_polling_timeout = Some(receive::WAIT_MAX.into());

    let levels = || DELAY_LEVELS.map(|level| Duration::from_millis(publish::level_delay_ms(level))).collect();
    let delays: Vec<Duration> = group.retry_delays.unwrap_or_else(levels);
    let backoff = CustomizedBackoff { next: delays.into_iter().map(Time::from).collect() };
    let max_attempts = i32::try_from(group.retries_max).unwrap_or(i32::MAX).saturating_add(1);
    Ok(RetryPolicy { max_attempts, exponential_backoff: None, customized_backoff: Some(backoff) })
}
