//! The simulated workload: pipelining producers, readers of assigned partitions, a slow push subscriber (the listener),
//! a consumer group whose members join and leave, and a watcher that queries the watermark. Each records its operations
//! and results. Administrators are in `admins`.
//!
//! A process is a client, by its id in the history (the list of events that the checker reads). The world is the shared
//! state of the simulation.

use super::{admins, world::World};
use crate::{
    history::What,
    workload::{decode, encode},
};
use highwater::{
    client::{
        Acked, Client, ConsumeError, Delivery, ProduceError, Record,
        consumer::{Credit, OutOfRange},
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
    let dialer = world.way_of(process, delay).dialer();
    loop {
        let mut builder = Client::builder()
            .dialer(dialer.clone())
            .host(Arc::new(world.host(process)))
            .name(format!("process {process}"));
        for node in 1..=world.options.nodes {
            builder = builder.bootstrap(world.net.bootstrap(node));
        }
        match builder.connect().await {
            Ok(client) => return client,
            Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Delay before a client retries after an error.
const AGAIN: Duration = Duration::from_millis(50);

/// Returns a producer's delivery timeout. That of `SHORT_TIMEOUT_PRODUCER` is short, so that some records time out
/// before they are sent and thus certainly fail; it still allows for a slow disk, so that records do not fail without a
/// fault.
fn patience(world: &World, process: u32) -> Duration {
    let disk = Duration::from_micros(world.options.storm.sync_us) * 40;
    if process == IMPATIENT {
        disk.max(Duration::from_millis(700 + 8 * world.uneven().far_ms))
    } else {
        Duration::from_secs(30)
    }
}

const IMPATIENT: u32 = 3;

/// Runs a producer: sends records to random partitions until the fault phase ends, then waits for every outcome.
pub(super) async fn produce(world: Rc<World>, process: u32) {
    let client = connect(&world, process).await;
    let patience = patience(&world, process);
    let producer = client.producer().linger(Duration::from_millis(2)).delivery_timeout(patience).build();
    world.note(process, What::Patience { ms: u64::try_from(patience.as_millis()).unwrap_or(u64::MAX) });

    let mut count = 0u64;
    let mut outcomes = tokio::task::JoinSet::new();
    while !world.is_calm() {
        let partition = u32::try_from(world.env.random_below(world.options.partitions.into())).unwrap_or(0);
        count += 1;
        let value = (u64::from(process) << 32) | count;
        let record = Record::new(topic(), encode(value)).partition(partition);
        match world.maybe(producer.send(record)).await {
            // The call was cancelled before the producer accepted the record.
            None => {}
            Some(Ok(receipt)) => {
                world.note(process, What::Send { partition, value });
                let world = world.clone();
                outcomes.spawn_local(async move {
                    let what = match receipt.await {
                        Ok(acked) => match acked.offset {
                            Some(offset) => What::SendOk { partition, value, offset, epoch: acked.leader_epoch },
                            None => What::SendInfo { partition, value },
                        },
                        Err(ProduceError::Refused { maybe_appended: false, .. } | ProduceError::Batch(_)) => {
                            What::SendFail { partition, value }
                        }
                        Err(ProduceError::TimedOut { maybe_appended: false, .. }) => {
                            What::SendFail { partition, value }
                        }
                        Err(_) => What::SendInfo { partition, value },
                    };
                    world.note(process, what);
                });
            }
            Some(Err(_)) => tokio::time::sleep(Duration::from_millis(50)).await,
        }

        let pause = world.env.random_below(40);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }

    let _ = producer.close().await;
    while outcomes.join_next().await.is_some() {}
    client.close();
}

/// Reads all partitions from the start without a consumer group, and now and then starts over as a new reader. A `busy`
/// reader spends time on each poll and has a small prefetch buffer.
pub(super) async fn read(world: Rc<World>, process: u32, busy: bool) {
    let client = connect(&world, process).await;
    while !world.is_calm() {
        let all = (0..world.options.partitions).map(|partition| (topic(), partition, Position::Earliest));
        let mut builder = client.consumer().out_of_range(OutOfRange::Error).fetch_wait(Duration::from_millis(500));
        if busy {
            builder = builder.prefetch_bytes(64 << 10).poll_records_max(50);
        }
        let Ok(mut consumer) = builder.assign(all).await else { continue };

        let late = world.reads_late_by(process, busy);
        if late > 0 {
            world.note(process, What::Patience { ms: late });
        }
        for partition in 0..world.options.partitions {
            world.note(process, What::Seek { partition });
        }

        let rounds = 20 + world.env.random_below(100);
        for _ in 0..rounds {
            if world.is_calm() {
                break;
            }
            match world.maybe(consumer.poll(Duration::from_millis(500))).await {
                None => {}
                Some(Ok(records)) => {
                    polled(&world, process, &records);
                    if busy {
                        world.be_busy().await;
                    }
                }
                Some(Err(ConsumeError::OutOfRange { partition, offset, .. })) => {
                    world.note(process, What::OutOfRange { partition, offset });
                    break;
                }
                Some(Err(error)) => {
                    note_damage(&world, &error);
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }

        world.note(process, What::Rests);
        let _ = consumer.close().await;
    }
    client.close();
}

/// Records a damaged batch as an anomaly, whatever the client does about it.
pub(super) fn note_damage(world: &World, error: &ConsumeError) {
    if let ConsumeError::Damaged { partition, .. } = error {
        world.note(99, What::Damaged { partition: *partition, text: error.to_string() });
    }
}

thread_local! {
    /// The current thread's world, for listener callbacks: they must be `Send`, so they cannot capture it.
    static LISTENS: RefCell<Option<Rc<World>>> = const { RefCell::new(None) };
}

/// Runs the listener: a slow push subscriber of all partitions, with little credit, which now and then restarts at the
/// latest offsets. Its last subscription begins during the fault phase and must reach the records written after it.
pub(super) async fn listen(world: Rc<World>, process: u32) {
    LISTENS.set(Some(world.clone()));
    let client = connect(&world, process).await;
    while !world.has_arrived() {
        // Retention may have removed the very record that the listener must reach.
        if world.is_calm() {
            for (partition, start) in
                client.admin().list_offsets(&topic(), Position::Earliest).await.unwrap_or_default()
            {
                world.heard.borrow_mut().entry(partition).or_insert(start);
            }
        }

        // `Latest` may resolve to an offset past the last record: then the listener must restart from its last
        // delivery.
        let before = (!world.is_calm()).then(|| world.heard.borrow().clone());
        let may_be_past = || {
            let is_silent = |p| before.as_ref().is_some_and(|before| before.get(&p) == world.heard.borrow().get(&p));
            (0..world.options.partitions).any(is_silent)
        };
        let from = |partition| match world.heard.borrow().get(&partition) {
            _ if !world.is_calm() => Position::Latest,
            Some(next) => Position::Offset(*next),
            None => Position::Earliest,
        };

        let all = (0..world.options.partitions).map(|partition| (topic(), partition, from(partition)));
        let builder = client.consumer().out_of_range(OutOfRange::Error);
        let Ok(consumer) = builder.assign(all).await else {
            tokio::time::sleep(AGAIN).await;
            continue;
        };
        for partition in 0..world.options.partitions {
            world.note(process, What::Seek { partition });
        }

        let credit = Credit { records: 1 + below(&world, 40) + world.farthest(), bytes: 1 << 20 };
        let mut listening = consumer.listen(credit, move |delivery: Delivery| {
            let noted = LISTENS.with_borrow(|world| {
                let world = world.as_ref()?;
                world.heard.borrow_mut().insert(delivery.partition, delivery.offset + 1);
                polled(world, process, &[delivery]);
                Some(if world.is_calm() { 0 } else { below(world, 30) })
            });
            tokio::time::sleep(Duration::from_millis(noted.unwrap_or_default().into()))
        });

        let rest = Duration::from_millis(2_000 + u64::from(below(&world, 18_000)));
        let over = async {
            tokio::time::sleep(rest).await;
            while world.is_calm() && !world.has_arrived() && !may_be_past() {
                tokio::time::sleep(AGAIN).await;
                world.waits(format!("the listener is at offsets {:?}", world.heard.borrow()));
            }
        };
        let ended = tokio::select! {
            biased;
            error = listening.failed() => Some(error),
            () = over => None,
            () = ask_for_leaders(&client), if world.farthest() > 0 => None,
        };

        world.note(process, What::Rests);
        match ended {
            Some(ConsumeError::OutOfRange { partition, offset, .. }) => {
                world.heard.borrow_mut().remove(&partition);
                world.note(process, What::OutOfRange { partition, offset });
            }
            Some(error) => {
                note_damage(&world, &error);
                // A partition known to be offline fails at once, so wait before the retry.
                tokio::time::sleep(AGAIN).await;
            }
            None => drop(tokio::time::timeout(Duration::from_secs(5), listening.stop()).await),
        }
    }

    LISTENS.set(None);
    client.close();
}

/// Refreshes the client's metadata forever, as other users of a shared client would, so that the client may learn of a
/// new leader before the old leader's last delivery arrives.
async fn ask_for_leaders(client: &Client) {
    let absent = "absent".parse().expect("valid name");
    loop {
        // Looking up an unknown topic refreshes the metadata of all topics.
        let _ = client.topic(&absent).await;
        tokio::time::sleep(AGAIN).await;
    }
}

pub(super) fn below(world: &World, limit: u64) -> u32 {
    u32::try_from(world.env.random_below(limit)).unwrap_or(0)
}

/// Probes availability after healing: retries until every partition has accepted a record and the controller has
/// changed a topic setting.
pub(super) async fn ask_all(world: Rc<World>, process: u32) {
    let client = connect(&world, process).await;
    let producer = client.producer().delivery_timeout(Duration::from_secs(120)).build();
    let served = |what: String, asked| world.note(process, What::Served { what, asked });
    let mut values = (u64::from(process) << 32)..;

    for partition in 0..world.options.partitions {
        let (asked, what) = (world.now(), format!("a record in partition {partition}"));
        for value in values.by_ref() {
            world.waits(what.clone());
            world.note(process, What::Send { partition, value });
            let outcome = match producer.send(Record::new(topic(), encode(value)).partition(partition)).await {
                Ok(receipt) => receipt.await.ok(),
                Err(_) => None,
            };
            if let Some(Acked { offset: Some(offset), leader_epoch: epoch, .. }) = outcome {
                world.note(process, What::SendOk { partition, value, offset, epoch });
                world.asked.borrow_mut().insert(partition, offset);
                break;
            }
            world.note(process, What::SendInfo { partition, value });
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        served(what, asked);
    }
    let _ = producer.close().await;

    let asked = world.now();
    admins::set(&world, &client, process, "max.batch.bytes", "1000000").await;
    served("a change of the topic".into(), asked);
    client.close();
}

/// Requests a leadership transfer of a partition to node `to`; returns whether it succeeded.
pub(super) async fn transfer(world: &World, partition: u32, to: u32) -> bool {
    let client = connect(world, 51).await;
    world.note(51, What::Transfer { partition });
    let done = client.admin().transfer_leader(&topic(), partition, NodeId(to)).await.is_ok();
    client.close();
    done
}

fn polled(world: &World, process: u32, records: &[Delivery]) {
    for partition in 0..world.options.partitions {
        let mine: Vec<_> = records.iter().filter(|r| r.partition == partition).map(|r| (r.offset, decode(r))).collect();
        if !mine.is_empty() {
            world.note(process, What::Poll { partition, records: mine, assigned: true });
        }
    }
}

fn group() -> GroupName {
    "readers".parse().expect("valid name")
}

/// Id in the history of the consumer group whose members [`run_group_member`] runs.
pub(super) const GROUP: u32 = 1;

/// Runs a consumer group member that joins, consumes for a while, leaves or vanishes, and rejoins, until the whole run
/// is over.
pub(super) async fn join(world: Rc<World>, process: u32) {
    let mut client = connect(&world, process).await;
    let group = group();
    world.note(process, What::Joined { group: GROUP });

    while !world.is_over() {
        let builder = client
            .consumer()
            .start(Position::Earliest)
            .session(Duration::from_secs(3))
            .fetch_wait(Duration::from_millis(500))
            .auto_commit(Some(Duration::from_millis(500)));
        let Ok(mut consumer) = builder.subscribe(group.clone(), [topic()]).await else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };

        let least = world.options.storm.member_polls;
        let rounds = least + world.env.random_below(5 * least);
        for _ in 0..rounds {
            if world.is_over() {
                break;
            }
            match consumer.poll(Duration::from_millis(500)).await {
                Ok(records) => {
                    if !records.is_empty() {
                        world.note(process, What::Polled { group: GROUP });
                    }
                    for record in &records {
                        world.given(process, GROUP, record);
                    }
                }
                Err(error) => {
                    note_damage(&world, &error);
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }

        if world.env.random_below(2) == 0 {
            let _ = consumer.close().await;
        } else {
            // The client closes first: a consumer that is only dropped would still leave its group.
            client.close();
            drop(consumer);
            client = connect(&world, process).await;
        }
    }
    client.close();
}

/// Queries the watermarks and the consumer group's committed offsets repeatedly until the fault phase ends.
pub(super) async fn watch(world: Rc<World>, process: u32) {
    let client = connect(&world, process).await;
    while !world.is_calm() {
        let asked = world.now();
        if let Ok(offsets) = client.admin().list_offsets(&topic(), Position::Latest).await {
            for (partition, offset) in offsets {
                world.note(process, What::Latest { partition, asked, offset });
            }
        }
        ask_committed(&world, &client, process, GROUP, &group()).await;
        tokio::time::sleep(Duration::from_millis(100 + world.env.random_below(200))).await;
    }
    client.close();
}

/// Queries a consumer group's committed offsets and records them.
pub(super) async fn ask_committed(world: &World, client: &Client, process: u32, group: u32, of: &GroupName) {
    let asked = world.now();
    if let Ok(offsets) = client.admin().committed(of, &topic()).await {
        for (partition, offset) in offsets {
            world.note(process, What::Committed { group, partition, asked, offset });
        }
    }
}
