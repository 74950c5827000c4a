//! The simulated workload: pipelining producers, readers of assigned partitions, a slow push subscriber (the listener),
//! a consumer group whose members join and leave, and a watcher that queries the watermark. Each records its operations
//! and results. Administrators are in `admins`.
//!
//! A process is a client, by its id in the history (the list of events that the checker reads). The world is the shared
//! state of the simulation.

use super::{admins, world::World};
use crate::{
    history::EventKind,
    workload::{decode, encode},
};
use highwater::{
    client::{
        Acked, Client, ConsumeError, Delivery, ProduceError, Record,
        consumer::{Batch, Builder, Credit, OutOfRange},
    },
    types::{GroupName, NodeId, Position, TopicName},
};
use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};

/// Returns the name of the run's topic.
pub(super) fn topic() -> TopicName {
    "storm".parse().expect("valid name")
}

/// Connects a new client with the id `process`, retrying until it succeeds.
pub(super) async fn connect(world: &World, process: u32) -> Client {
    let delay = Duration::from_micros(world.env.random_below(2_000));
    let dialer = world.new_client_transport(process, delay).dialer();
    loop {
        let mut builder = Client::builder()
            .dialer(dialer.clone())
            .host(Arc::new(world.host(process)))
            .name(format!("process {process}"));
        for node in world.node_ids() {
            builder = builder.bootstrap(world.net.bootstrap_address(node));
        }
        match builder.connect().await {
            Ok(client) => return client,
            Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Delay before a client retries after an error.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns a producer's delivery timeout. That of `SHORT_TIMEOUT_PRODUCER_ID` is short, so that some records time out
/// before they are sent and thus certainly fail; it still allows for a slow disk, so that records do not fail without a
/// fault.
fn delivery_timeout(world: &World, process: u32) -> Duration {
    let disk_allowance = Duration::from_micros(world.options.schedule.sync_us) * 40;
    if process == SHORT_TIMEOUT_PRODUCER_ID {
        disk_allowance.max(Duration::from_millis(700 + 8 * world.perturbations().extra_latency_ms))
    } else {
        Duration::from_secs(30)
    }
}

const SHORT_TIMEOUT_PRODUCER_ID: u32 = 3;

/// Runs a producer: sends records to random partitions until the fault phase ends, then waits for every outcome.
pub(super) async fn run_producer(world: Rc<World>, process: u32) {
    let client = connect(&world, process).await;
    let timeout = delivery_timeout(&world, process);
    let producer = client.producer().linger(Duration::from_millis(2)).delivery_timeout(timeout).build();
    world.record(process, EventKind::Timeout { ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX) });

    let mut count = 0u64;
    let mut outcomes = tokio::task::JoinSet::new();
    while !world.faults_stopped() {
        let partition = u32::try_from(world.env.random_below(world.options.partitions.into())).unwrap_or(0);
        count += 1;
        let value = (u64::from(process) << 32) | count;
        let record = Record::new(topic(), encode(value)).partition(partition);
        match world.maybe_cancel(producer.send(record)).await {
            // The call was cancelled before the producer accepted the record.
            None => {}
            Some(Ok(receipt)) => {
                world.record(process, EventKind::Send { partition, value });
                let world = world.clone();
                outcomes.spawn_local(async move {
                    let event = match receipt.await {
                        Ok(acked) => match acked.offset {
                            Some(offset) => EventKind::SendOk { partition, value, offset, epoch: acked.leader_epoch },
                            None => EventKind::SendInfo { partition, value },
                        },
                        Err(ProduceError::Refused { maybe_appended: false, .. } | ProduceError::Batch(_)) => {
                            EventKind::SendFail { partition, value }
                        }
                        Err(ProduceError::TimedOut { maybe_appended: false, .. }) => {
                            EventKind::SendFail { partition, value }
                        }
                        Err(_) => EventKind::SendInfo { partition, value },
                    };
                    world.record(process, event);
                });
            }
            Some(Err(_)) => tokio::time::sleep(Duration::from_millis(50)).await,
        }

        let delay_ms = world.env.random_below(40);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        world.wait_while_producers_pause().await;
    }

    let _ = producer.close().await;
    while outcomes.join_next().await.is_some() {}
    client.close();
}

/// Reads all partitions from the start without a consumer group, and now and then starts over as a new reader. A `busy`
/// reader spends time on each poll and has a small prefetch buffer.
pub(super) async fn run_reader(world: Rc<World>, process: u32, busy: bool) {
    let client = connect(&world, process).await;
    while !world.faults_stopped() {
        let partitions = (0..world.options.partitions).map(|partition| (topic(), partition, Position::Earliest));
        let mut builder = client.consumer().out_of_range(OutOfRange::Error).fetch_wait(Duration::from_millis(500));
        if busy {
            builder = builder.prefetch_bytes(64 << 10).poll_records_max(50);
        }
        let Ok(mut consumer) = builder.assign(partitions).await else { continue };

        let allowed_delay_ms = world.read_delay_allowance_ms(process, busy);
        if allowed_delay_ms > 0 {
            world.record(process, EventKind::Timeout { ms: allowed_delay_ms });
        }
        for partition in 0..world.options.partitions {
            world.record(process, EventKind::Seek { partition });
        }

        let rounds = 20 + world.env.random_below(100);
        for _ in 0..rounds {
            if world.faults_stopped() {
                break;
            }
            match world.maybe_cancel(consumer.poll(Duration::from_millis(500))).await {
                None => {}
                Some(Ok(records)) => {
                    record_poll(&world, process, &records);
                    if busy {
                        world.simulate_processing().await;
                    }
                }
                Some(Err(ConsumeError::OutOfRange { partition, offset, .. })) => {
                    world.record(process, EventKind::OutOfRange { partition, offset });
                    break;
                }
                Some(Err(error)) => {
                    report_if_batch_damaged(&world, &error);
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }

        world.record(process, EventKind::ReaderPaused);
        let _ = consumer.close().await;
    }
    client.close();
}

/// Records a damaged batch as an anomaly, whatever the client does about it.
pub(super) fn report_if_batch_damaged(world: &World, error: &ConsumeError) {
    if let ConsumeError::Damaged { partition, .. } = error {
        world.record(99, EventKind::DamagedBatch { partition: *partition, text: error.to_string() });
    }
}

thread_local! {
    /// The current thread's world, for listener callbacks: they must be `Send`, so they cannot capture it.
    static LISTENER_WORLD: RefCell<Option<Rc<World>>> = const { RefCell::new(None) };
}

/// Runs the listener: a slow push subscriber of all partitions, with little credit, which now and then restarts at the
/// latest offsets. Its last subscription begins during the fault phase and must reach the records written after it.
pub(super) async fn run_push_subscriber(world: Rc<World>, process: u32) {
    LISTENER_WORLD.set(Some(world.clone()));
    let client = connect(&world, process).await;
    while !world.push_subscriber_caught_up() {
        // Retention may have removed the very record that the listener must reach.
        if world.faults_stopped() {
            for (partition, start) in
                client.admin().list_offsets(&topic(), Position::Earliest).await.unwrap_or_default()
            {
                world.listener_positions.borrow_mut().entry(partition).or_insert(start);
            }
        }

        // `Latest` may resolve to an offset past the last record: then the listener must restart from its last
        // delivery.
        let before = (!world.faults_stopped()).then(|| world.listener_positions.borrow().clone());
        let may_be_past = || {
            let is_silent =
                |p| before.as_ref().is_some_and(|before| before.get(&p) == world.listener_positions.borrow().get(&p));
            (0..world.options.partitions).any(is_silent)
        };
        let from = |partition| match world.listener_positions.borrow().get(&partition) {
            _ if !world.faults_stopped() => Position::Latest,
            Some(next) => Position::Offset(*next),
            None => Position::Earliest,
        };

        let partitions = (0..world.options.partitions).map(|partition| (topic(), partition, from(partition)));
        let builder = client.consumer().out_of_range(OutOfRange::Error);
        let Ok(consumer) = builder.assign(partitions).await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        for partition in 0..world.options.partitions {
            world.record(process, EventKind::Seek { partition });
        }

        let credit = Credit { records: 1 + random_below(&world, 40) + world.extra_latency_max_ms(), bytes: 1 << 20 };
        let mut listening = consumer.listen(credit, move |delivery: Delivery| {
            let delay_ms = LISTENER_WORLD.with_borrow(|world| {
                let world = world.as_ref()?;
                world.listener_positions.borrow_mut().insert(delivery.partition, delivery.offset + 1);
                record_poll(world, process, &[delivery]);
                Some(if world.faults_stopped() { 0 } else { random_below(world, 30) })
            });
            tokio::time::sleep(Duration::from_millis(delay_ms.unwrap_or_default().into()))
        });

        let lifetime = Duration::from_millis(2_000 + u64::from(random_below(&world, 18_000)));
        let finished = async {
            tokio::time::sleep(lifetime).await;
            while world.faults_stopped() && !world.push_subscriber_caught_up() && !may_be_past() {
                tokio::time::sleep(RETRY_DELAY).await;
                world.set_wait_reason(format!("the listener is at offsets {:?}", world.listener_positions.borrow()));
            }
        };
        let failure = tokio::select! {
            biased;
            error = listening.failed() => Some(error),
            () = finished => None,
            () = refresh_metadata_forever(&client), if world.extra_latency_max_ms() > 0 => None,
        };

        world.record(process, EventKind::ReaderPaused);
        match failure {
            Some(ConsumeError::OutOfRange { partition, offset, .. }) => {
                world.listener_positions.borrow_mut().remove(&partition);
                world.record(process, EventKind::OutOfRange { partition, offset });
            }
            Some(error) => {
                report_if_batch_damaged(&world, &error);
                // A partition known to be offline fails at once, so wait before the retry.
                tokio::time::sleep(RETRY_DELAY).await;
            }
            None => drop(tokio::time::timeout(Duration::from_secs(5), listening.stop()).await),
        }
    }

    LISTENER_WORLD.set(None);
    client.close();
}

/// Refreshes the client's metadata forever, as other users of a shared client would, so that the client may learn of a
/// new leader before the old leader's last delivery arrives.
async fn refresh_metadata_forever(client: &Client) {
    let absent = "absent".parse().expect("valid name");
    loop {
        // Looking up an unknown topic refreshes the metadata of all topics.
        let _ = client.topic(&absent).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

pub(super) fn random_below(world: &World, limit: u64) -> u32 {
    u32::try_from(world.env.random_below(limit)).unwrap_or(0)
}

/// Probes availability after healing: retries until every partition has accepted a record and the controller has
/// changed a topic setting.
pub(super) async fn probe_availability(world: Rc<World>, process: u32) {
    let client = connect(&world, process).await;
    let producer = client.producer().delivery_timeout(Duration::from_secs(120)).build();
    let record_served =
        |description: String, requested_at| world.record(process, EventKind::Served { description, requested_at });
    let mut values = (u64::from(process) << 32)..;

    for partition in 0..world.options.partitions {
        let (requested_at, description) = (world.now_us(), format!("a record in partition {partition}"));
        for value in values.by_ref() {
            world.set_wait_reason(description.clone());
            world.record(process, EventKind::Send { partition, value });
            let outcome = match producer.send(Record::new(topic(), encode(value)).partition(partition)).await {
                Ok(receipt) => receipt.await.ok(),
                Err(_) => None,
            };
            if let Some(Acked { offset: Some(offset), leader_epoch: epoch, .. }) = outcome {
                world.record(process, EventKind::SendOk { partition, value, offset, epoch });
                world.probe_offsets.borrow_mut().insert(partition, offset);
                break;
            }
            world.record(process, EventKind::SendInfo { partition, value });
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        record_served(description, requested_at);
    }
    let _ = producer.close().await;

    let requested_at = world.now_us();
    admins::set_topic_setting(&world, &client, process, "max.batch.bytes", "1000000").await;
    record_served("a change of the topic".into(), requested_at);
    client.close();
}

/// Requests a leadership transfer of a partition to node `to`; returns whether it succeeded.
pub(super) async fn transfer_leader(world: &World, topic: &TopicName, partition: u32, to: u32) -> bool {
    let client = connect(world, 51).await;
    world.record(51, EventKind::LeaderTransfer { partition });
    let done = client.admin().transfer_leader(topic, partition, NodeId(to)).await.is_ok();
    client.close();
    done
}

fn record_poll(world: &World, process: u32, records: &[Delivery]) {
    for partition in 0..world.options.partitions {
        let in_partition: Vec<_> =
            records.iter().filter(|r| r.partition == partition).map(|r| (r.offset, decode(r))).collect();
        if !in_partition.is_empty() {
            world.record(process, EventKind::Poll { partition, records: in_partition, assigned: true });
        }
    }
}

fn group_name() -> GroupName {
    "readers".parse().expect("valid name")
}

/// Id in the history of the consumer group whose members [`run_group_member`] runs.
pub(super) const GROUP: u32 = 1;

/// Runs a consumer group member that joins, consumes for a while, leaves or vanishes, and rejoins, until the whole run
/// is over. Members with an even id use `GroupConsumer`, the others `Consumer`.
pub(super) async fn run_group_member(world: Rc<World>, process: u32) {
    let mut client = connect(&world, process).await;
    world.record(process, EventKind::Joined { group: GROUP });

    while !world.is_finished() {
        let builder = client
            .consumer()
            .start(Position::Earliest)
            .session(Duration::from_secs(3))
            .fetch_wait(Duration::from_millis(500))
            .auto_commit(Some(Duration::from_millis(500)));
        let polls_min = world.options.schedule.member_polls;
        let rounds = polls_min + world.env.random_below(5 * polls_min);
        let vanishing = (world.env.random_below(2) == 0).then_some(&client);

        let has_joined = match process % 2 {
            0 => consume_marking_done(&world, process, builder, rounds, vanishing).await,
            _ => consume_polling(&world, process, builder, rounds, vanishing).await,
        };
        if !has_joined {
            tokio::time::sleep(Duration::from_millis(200)).await;
        } else if vanishing.is_some() {
            client = connect(&world, process).await;
        }
    }
    client.close();
}

/// Longest wait of a group member for records.
const MEMBER_POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Joins the group and polls `rounds` times. Then leaves, or closes the `vanishing` client without leaving. Returns
/// whether the join succeeded.
async fn consume_polling(
    world: &World,
    process: u32,
    builder: Builder,
    rounds: u64,
    vanishing: Option<&Client>,
) -> bool {
    let Ok(mut consumer) = builder.subscribe(group_name(), [topic()]).await else { return false };
    for _ in (0..rounds).take_while(|_| !world.is_finished()) {
        match consumer.poll(MEMBER_POLL_TIMEOUT).await {
            Ok(records) => record_member_poll(world, process, &records),
            Err(error) => {
                report_if_batch_damaged(world, &error);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    match vanishing {
        // The client closes first: a consumer that is only dropped would still leave its group.
        Some(client) => client.close(),
        None => _ = consumer.close().await,
    }
    true
}

/// Like [`consume_polling`], but drops some batches, finishes others out of order, and near its end holds one that it
/// never finishes. Unfinished batches stay out of the history, so a commit beyond them shows as a lost record.
async fn consume_marking_done(
    world: &World,
    process: u32,
    builder: Builder,
    rounds: u64,
    vanishing: Option<&Client>,
) -> bool {
    let Ok(mut consumer) = builder.join(group_name(), [topic()]).await else { return false };
    let mut postponed: Option<Batch> = None;
    let mut abandoned: Option<Batch> = None;

    for rounds_left in (0..rounds).rev().take_while(|_| !world.is_finished()) {
        let earlier = postponed.take();
        match tokio::time::timeout(MEMBER_POLL_TIMEOUT, consumer.batch()).await {
            Ok(Ok(batch)) if rounds_left < 3 && abandoned.is_none() && rounds > 3 => abandoned = Some(batch),
            Ok(Ok(batch)) => match world.env.random_below(8) {
                0 => drop(batch),
                choice => {
                    record_member_poll(world, process, &batch);
                    match choice {
                        1 | 2 => postponed = Some(batch),
                        3 => batch.iter().rev().for_each(|record| batch.done(record)),
                        _ => batch.finish(),
                    }
                }
            },
            Ok(Err(error)) => {
                error.downcast_ref().into_iter().for_each(|error| report_if_batch_damaged(world, error));
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(_) => {}
        }
        earlier.into_iter().for_each(Batch::finish);
    }

    match vanishing {
        Some(client) => client.close(),
        None => _ = consumer.close().await,
    }
    true
}

fn record_member_poll(world: &World, process: u32, records: &[Delivery]) {
    if !records.is_empty() {
        world.record(process, EventKind::MemberPolled { group: GROUP });
    }
    for record in records {
        world.record_delivery(process, GROUP, record);
    }
}

/// Queries the watermarks and the consumer group's committed offsets repeatedly until the fault phase ends.
pub(super) async fn watch_offsets(world: Rc<World>, process: u32) {
    let client = connect(&world, process).await;
    while !world.faults_stopped() {
        let requested_at = world.now_us();
        if let Ok(offsets) = client.admin().list_offsets(&topic(), Position::Latest).await {
            for (partition, offset) in offsets {
                world.record(process, EventKind::WatermarkQueried { partition, requested_at, offset });
            }
        }
        query_committed(&world, &client, process, GROUP, &group_name()).await;
        tokio::time::sleep(Duration::from_millis(100 + world.env.random_below(200))).await;
    }
    client.close();
}

/// Queries a consumer group's committed offsets and records them.
pub(super) async fn query_committed(world: &World, client: &Client, process: u32, group: u32, name: &GroupName) {
    let requested_at = world.now_us();
    if let Ok(offsets) = client.admin().committed(name, &topic()).await {
        for (partition, offset) in offsets {
            world.record(process, EventKind::CommitQueried { group, partition, requested_at, offset });
        }
    }
}
