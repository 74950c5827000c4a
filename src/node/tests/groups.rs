//! Tests of consumer groups on complete nodes with the real client, including coordinators that crash while members
//! consume.

use super::*;
use futures_util::future::BoxFuture;
use highwater_client::{self as client, Client, Consumer, Record};
use highwater_protocol::{
    api,
    types::{GroupName, NodeId, TopicName},
    wire::{Connection, StreamClosed},
};
use parking_lot::Mutex;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

thread_local! {
    /// The live nodes by id, for dialers to connect to. Thread-local, because a dialer must be `Send`.
    static NODES: RefCell<BTreeMap<u32, Node>> = const { RefCell::new(BTreeMap::new()) };
}

type DialedConnection = (u32, Arc<wire::MemoryConnection>);

/// A client's dialer, which keeps its connections so that a test can close them.
#[derive(Clone, Default)]
pub(super) struct Dialer(Arc<Mutex<Vec<DialedConnection>>>);

impl Dialer {
    /// Closes all connections to a node, as its crash would.
    pub(super) fn disconnect(&self, node: u32) {
        self.0.lock().retain(|(to, connection)| {
            if *to == node {
                connection.close("the node crashed");
            }
            *to != node
        });
    }
}

impl client::Dialer for Dialer {
    fn dial(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let to = node.map_or_else(|| address.parse().unwrap(), |node| node.0);
        let this = self.clone();
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let local = NODES.with_borrow(|nodes| nodes.get(&to).map(Node::local));
            let connection = Arc::new(local.ok_or_else(|| StreamClosed(format!("node {to} is down")))?);
            this.0.lock().push((to, connection.clone()));
            Ok(connection as Arc<dyn Connection>)
        })
    }
}

struct SeededHost(Mutex<u64>);

impl client::Host for SeededHost {
    fn now_ms(&self) -> i64 {
        i64::try_from(EPOCH_MS).unwrap()
    }

    fn random_u64(&self) -> u64 {
        let mut state = self.0.lock();
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        *state
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::task::spawn_local(task));
    }
}

pub(super) async fn connect(dialer: &Dialer, seed: u64) -> Client {
    connect_to(dialer, seed, &[1, 2, 3]).await
}

pub(super) async fn connect_to(dialer: &Dialer, seed: u64, nodes: &[u32]) -> Client {
    let mut builder = Client::builder().dialer(Arc::new(dialer.clone())).host(Arc::new(SeededHost(Mutex::new(seed))));
    for node in nodes {
        builder = builder.bootstrap(node.to_string());
    }
    builder.connect().await.unwrap()
}

pub(super) fn register_nodes(world: &World) {
    let nodes = world.running_nodes().map(|node| (node.id().0, node.clone()));
    NODES.set(nodes.collect());
}

pub(super) fn readers_group() -> GroupName {
    "readers".parse().unwrap()
}

pub(super) fn alpha_topic() -> TopicName {
    "alpha".parse().unwrap()
}

/// Waits until the group's coordinator is known and alive, and returns its node's index in `world.servers`.
async fn wait_for_coordinator(world: &World) -> usize {
    let found = async {
        loop {
            let known = world.running_nodes().find_map(|node| node.groups().coordinator_of(&readers_group()).1);
            let index =
                world.servers.iter().position(|server| server.node.is_some() && known == Some(server.config.node.id));
            if let Some(index) = index {
                return index;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within_secs(20, found).await
}

/// Crashes the coordinator's node, and restarts it 1.5 s later.
async fn kill_coordinator(world: &mut World, dialer: &Dialer) {
    let n = wait_for_coordinator(world).await;
    let node = world.node(n).id().0;
    NODES.with_borrow_mut(|nodes| nodes.remove(&node));
    world.crash(n);
    dialer.disconnect(node);
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    world.start(n).await;
    register_nodes(world);
}

type DeliveredRecords = Rc<RefCell<Vec<(u32, u64, bool)>>>;

/// Spawns a task that polls until `stop` is set, and adds each record's partition, offset and redelivery flag to
/// `delivered`.
fn spawn_consumer(
    mut consumer: Consumer,
    delivered: &DeliveredRecords,
    stop: &Rc<RefCell<bool>>,
) -> tokio::task::JoinHandle<()> {
    let delivered = delivered.clone();
    let stop = stop.clone();
    tokio::task::spawn_local(async move {
        while !*stop.borrow() {
            let records = consumer.poll(Duration::from_millis(200)).await.unwrap();
            delivered.borrow_mut().extend(records.iter().map(|r| (r.partition, r.offset, r.redelivered)));
        }
        consumer.close().await.unwrap();
    })
}

#[tokio::test(start_paused = true)]
async fn consumer_group_members_keep_consuming_across_repeated_coordinator_crashes() {
    run_local(async {
        let mut world = World::new(3, 29).await;
        world.create_topic("alpha", 4, 3).await;
        register_nodes(&world);
        let dialer = Dialer::default();
        let client = connect(&dialer, 1).await;

        let delivered = DeliveredRecords::default();
        let stop = Rc::new(RefCell::new(false));
        let mut members = Vec::new();
        for _ in 0..2 {
            let builder = client.consumer().start(Position::Earliest).session(secs(6));
            let consumer = within_secs(20, builder.subscribe(readers_group(), [alpha_topic()])).await.unwrap();
            members.push(spawn_consumer(consumer, &delivered, &stop));
        }

        let balanced = async {
            loop {
                let details = client.admin().describe_group(&readers_group()).await.unwrap();
                let owners: BTreeSet<_> = details.partitions.iter().filter_map(|p| p.member.clone()).collect();
                if owners.len() == 2 {
                    return details.generation;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let generation = within_secs(20, balanced).await;

        let producer = client.producer().linger(Duration::from_millis(5)).build();
        let stop_producing = stop.clone();
        let producing = tokio::task::spawn_local(async move {
            let mut sent = 0u64;
            while !*stop_producing.borrow() {
                let partition = u32::try_from(sent % 4).unwrap();
                let record = Record::new(alpha_topic(), format!("{sent}")).partition(partition);
                producer.send(record).await.unwrap().await.unwrap();
                sent += 1;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            sent
        });

        for _ in 0..6 {
            tokio::time::sleep(secs(3)).await;
            kill_coordinator(&mut world, &dialer).await;
        }

        tokio::time::sleep(secs(3)).await;
        *stop.borrow_mut() = true;
        let sent = producing.await.unwrap();
        for member in members {
            within_secs(30, member).await.unwrap();
        }

        let delivered = delivered.borrow().clone();
        let seen: BTreeSet<_> = delivered.iter().map(|(partition, offset, _)| (*partition, *offset)).collect();
        assert!(sent > 500, "{sent}");
        assert!(delivered.iter().all(|(_, _, redelivered)| !redelivered));
        assert_eq!(delivered.len(), seen.len(), "each record must be delivered once");
        let stats = client.stats();
        assert_eq!((stats.joins, stats.records_redelivered), (2, 0));

        let details = client.admin().describe_group(&readers_group()).await.unwrap();
        // Only the departure of the two members may have changed assignments since.
        assert!(details.generation.0 <= generation.0 + 4, "{} after {generation}", details.generation);
        for partition in details.partitions {
            let consumed = seen.iter().filter(|(p, _)| *p == partition.partition).count() as u64;
            assert_eq!(
                (partition.committed, partition.lag),
                (Some(consumed), partition.high_watermark.map(|end| end - consumed))
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn consumer_group_keeps_its_initial_offsets_after_its_coordinator_and_only_member_crash() {
    run_local(async {
        let mut world = World::new(3, 31).await;
        world.create_topic("alpha", 4, 3).await;
        register_nodes(&world);
        let dialer = Dialer::default();
        let client = connect(&dialer, 2).await;

        let producer = client.producer().build();
        let send = async |count: u32| {
            for n in 0..count {
                let record = Record::new(alpha_topic(), "x").partition(n % 4);
                producer.send(record).await.unwrap().await.unwrap();
            }
        };
        send(8).await;

        let join = || client.consumer().start(Position::Latest).auto_commit(None).session(secs(6));
        let mut first = within_secs(20, join().subscribe(readers_group(), [alpha_topic()])).await.unwrap();
        while first.assignment().len() < 4 || (0..4).any(|p| first.position(&alpha_topic(), p).is_none()) {
            assert_eq!(first.poll(Duration::from_millis(100)).await.unwrap(), []);
        }

        // The first member has its start offsets and no records. It vanishes without leaving the group, and its
        // coordinator crashes.
        drop(first);
        kill_coordinator(&mut world, &dialer).await;
        send(12).await;

        let mut second = within_secs(20, join().subscribe(readers_group(), [alpha_topic()])).await.unwrap();
        let mut delivered = Vec::new();
        while delivered.len() < 12 {
            delivered.extend(second.poll(secs(20)).await.unwrap().into_iter().map(|r| (r.partition, r.offset)));
            assert!(!delivered.is_empty());
        }

        delivered.sort_unstable();
        let expected: Vec<_> = (0..4).flat_map(|p| (2..5).map(move |offset| (p, offset))).collect();
        assert_eq!(delivered, expected);
        within_secs(20, second.close()).await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn consumer_sees_attempt_number_increase_each_time_a_record_is_redelivered() {
    run_local(async {
        let world = World::new(1, 37).await;
        world.create_topic("alpha", 1, 1).await;
        register_nodes(&world);
        let client = connect(&Dialer::default(), 3).await;

        let producer = client.producer().build();
        let send =
            async |value: &'static str| producer.send(Record::new(alpha_topic(), value)).await.unwrap().await.unwrap();
        send("given").await;

        let join = || client.consumer().start(Position::Earliest).auto_commit(None).session(secs(6));
        for attempt in 1..=3 {
            let mut member = within_secs(20, join().subscribe(readers_group(), [alpha_topic()])).await.unwrap();
            let mut next = async || {
                let delivered = within_secs(20, member.poll(secs(20))).await.unwrap();
                delivered.iter().map(|r| (r.offset, r.attempt, r.redelivered)).collect::<Vec<_>>()
            };
            assert_eq!(next().await, [(0, attempt, attempt > 1)]);
            if attempt == 3 {
                send("new").await;
                assert_eq!(next().await, [(1, 1, false)]);
            }
            // The member is dropped without leaving the group or committing.
        }
    })
    .await;
}

/// Checks the producer's result at each acknowledgement level (quorum, leader, none), and that the record can be
/// read afterwards.
#[tokio::test(start_paused = true)]
async fn produce_result_reports_ack_level_and_number_of_replicas_that_acknowledged() {
    run_local(async {
        let world = World::new(3, 41).await;
        world.create_topic("alpha", 1, 3).await;
        register_nodes(&world);
        let client = connect(&Dialer::default(), 4).await;

        let mut reader = client.consumer().assign([(alpha_topic(), 0, Position::Earliest)]).await.unwrap();
        for (offset, ack, quorum, voters) in
            [(0, AckLevel::Quorum, 2, 3), (1, AckLevel::Leader, 1, 3), (2, AckLevel::None, 0, 0)]
        {
            let producer = client.producer().ack(ack).build();
            let acked = producer.send(Record::new(alpha_topic(), format!("{ack:?}"))).await.unwrap().await.unwrap();
            let expected_offset = (ack == AckLevel::Quorum).then_some(offset);
            assert_eq!(
                (acked.offset, acked.level, acked.quorum, acked.voters),
                (expected_offset, ack, quorum, voters),
                "{ack:?}"
            );

            let read = within_secs(20, reader.poll(secs(20))).await.unwrap();
            let read: Vec<_> = read.iter().map(|r| (r.offset, r.value.clone().unwrap())).collect();
            assert_eq!(read, [(offset, format!("{ack:?}").into())]);
            within_secs(20, producer.close()).await.unwrap();
        }
    })
    .await;
}

pub(super) async fn join_group(node: &Node) -> api::Joined {
    let join = api::Join {
        group: "readers".parse().unwrap(),
        member: None,
        topics: vec!["alpha".parse().unwrap()],
        session_timeout_ms: 6_000,
        kind: api::GroupKind::Offset,
        start: Some(Position::Earliest),
    };

    let joined = async {
        loop {
            match node.groups().join(join.clone()).await {
                Ok(joined) => return joined,
                Err(rejection) => assert!(rejection.code.is_retriable(), "{rejection:?}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within_secs(20, joined).await
}

/// Sends a heartbeat in which the member owns exactly the partitions that the response `last` assigned to it.
pub(super) async fn send_heartbeat(
    node: &Node,
    member: &api::Joined,
    last: &api::HeartbeatAnswer,
) -> api::HeartbeatAnswer {
    let owned = |assigned: &api::AssignedPartition| api::OwnedPartition {
        topic: assigned.topic,
        partition: assigned.partition,
        delivered_offset: 0,
    };
    let heartbeat = api::Heartbeat {
        group: "readers".parse().unwrap(),
        member: member.member.clone(),
        generation: last.generation,
        owned: last.assigned.iter().map(owned).collect(),
        wait_ms: member.session_timeout_ms / 3,
    };
    node.groups().heartbeat(heartbeat).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn consumer_group_balances_partitions_and_reassigns_after_session_timeout() {
    run_local(async {
        let world = World::new(1, 13).await;
        let topic = world.create_topic("alpha", 4, 1).await;
        let node = world.node(0);

        let first_member = join_group(node).await;
        assert!(first_member.created);
        let mut first = api::HeartbeatAnswer::default();
        while first.assigned.len() < 4 {
            first = send_heartbeat(node, &first_member, &first).await;
        }

        let second_member = join_group(node).await;
        assert!(!second_member.created);
        let mut second = api::HeartbeatAnswer::default();
        while (first.assigned.len(), second.assigned.len()) != (2, 2) {
            first = send_heartbeat(node, &first_member, &first).await;
            second = send_heartbeat(node, &second_member, &second).await;
        }
        assert!(first.assigned.iter().all(|a| second.assigned.iter().all(|b| a.partition != b.partition)));

        let first_partition = &first.assigned[0];
        let offset = api::CommitOffset {
            topic,
            partition: first_partition.partition,
            offset: 5,
            leader_epoch: 1,
            metadata: String::new(),
        };
        let group: highwater_protocol::types::GroupName = "readers".parse().unwrap();
        let commit = api::Commit {
            group: group.clone(),
            member: Some(first_member.member.clone()),
            generation: first.generation,
            sequence: 1,
            offsets: vec![offset],
        };
        assert_eq!(node.groups().commit(commit).await.unwrap(), api::Committed::default());

        let silent_since = Instant::now();
        while second.assigned.len() < 4 {
            second = send_heartbeat(node, &second_member, &second).await;
        }
        let waited = silent_since.elapsed();
        assert!(waited >= secs(5) && waited <= secs(10), "expired after {waited:?}");

        let inherited =
            second.assigned.iter().find(|assigned| assigned.partition == first_partition.partition).unwrap();
        assert_eq!(inherited.committed, Some(5));
        let described = node.groups().describe(api::DescribeGroup { group }).await.unwrap();
        assert_eq!((described.members.len(), described.partitions.len()), (1, 4));
        assert_eq!(node.groups().list().await.groups.len(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn unresponsive_consumer_loses_its_partitions_after_configured_grace_period() {
    run_local(async {
        let world = World::with_config(1, 43, |config| config.groups.session_grace_ms = 3_000).await;
        world.create_topic("alpha", 4, 1).await;
        register_nodes(&world);

        let lost_dialer = Dialer::default();
        let dialer = Dialer::default();
        let consumer = connect(&lost_dialer, 1).await.consumer();
        let silent = within_secs(20, consumer.subscribe(readers_group(), [alpha_topic()])).await.unwrap();
        while silent.assignment().len() < 4 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }

        let mut other =
            within_secs(20, connect(&dialer, 2).await.consumer().subscribe(readers_group(), [alpha_topic()]))
                .await
                .unwrap();
        while (silent.assignment().len(), other.assignment().len()) != (2, 2) {
            other.poll(Duration::from_millis(50)).await.unwrap();
        }

        let silent_since = Instant::now();
        NODES.with_borrow_mut(BTreeMap::clear);
        lost_dialer.disconnect(1);
        drop(silent);
        while other.assignment().len() < 4 {
            other.poll(Duration::from_millis(50)).await.unwrap();
        }

        let waited = silent_since.elapsed();
        assert!(waited >= Duration::from_millis(2_300) && waited < secs(5), "reassigned after {waited:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn coordinator_rejects_long_polling_heartbeats_as_soon_as_it_starts_shutting_down() {
    run_local(async {
        let world = World::new(3, 37).await;
        world.create_topic("alpha", 2, 3).await;

        let node = world.node(wait_for_coordinator(&world).await);
        let first_member = join_group(node).await;
        let mut last = api::HeartbeatAnswer::default();
        while last.assigned.len() < 2 {
            last = send_heartbeat(node, &first_member, &last).await;
        }

        let coordinator_node = node.clone();
        let parked = first_member.clone();
        let parked = tokio::task::spawn_local(async move {
            let member = parked.member.clone();
            let heartbeat = api::Heartbeat {
                group: readers_group(),
                member,
                generation: last.generation,
                owned: Vec::new(),
                wait_ms: 3_000,
            };
            (coordinator_node.groups().heartbeat(heartbeat).await, Instant::now())
        });
        tokio::time::sleep(Duration::from_millis(100)).await;

        let started = Instant::now();
        node.shutdown().await.unwrap();
        let (response, finished) = parked.await.unwrap();
        assert_eq!(response.unwrap_err().code, api::Code::NotCoordinator);
        assert!(finished - started < secs(1), "{:?}", finished - started);
    })
    .await;
}

type Deliveries = Rc<RefCell<Vec<(u64, Instant)>>>;

/// Starts a push consumer of all four partitions, which spends `processing_time` on each record and then adds it to
/// `seen`.
async fn start_listener(client: &Client, processing_time: Duration, seen: &Deliveries) -> client::consumer::Listening {
    thread_local! {
        static SEEN: RefCell<Vec<Deliveries>> = const { RefCell::new(Vec::new()) };
    }
    let index = SEEN.with_borrow_mut(|all| {
        all.push(seen.clone());
        all.len() - 1
    });

    let all = (0..4).map(|partition| (alpha_topic(), partition, Position::Earliest));
    let consumer = client.consumer().assign(all).await.unwrap();
    consumer.listen(
        client::consumer::Credit { records: 40, bytes: 8 << 20 },
        move |delivery: client::Delivery| async move {
            tokio::time::sleep(processing_time).await;
            SEEN.with_borrow(|all| all[index].borrow_mut().push((delivery.offset, Instant::now())));
        },
    )
}

#[tokio::test(start_paused = true)]
async fn slow_subscriber_stays_within_flow_control_credit_and_does_not_delay_other_subscribers() {
    run_local(async {
        let world = World::new(3, 41).await;
        world.create_topic("alpha", 4, 3).await;
        register_nodes(&world);
        let dialer = Dialer::default();
        let client = connect(&dialer, 3).await;

        let slow = Rc::default();
        let fast = Rc::default();
        let slow_listener = start_listener(&client, Duration::from_millis(500), &slow).await;
        let fast_listener = start_listener(&client, Duration::ZERO, &fast).await;
        let producer = client.producer().linger(Duration::from_millis(5)).build();
        // Gives both listeners time to find the leaders of all partitions.
        tokio::time::sleep(secs(2)).await;

        let mut held = (0, 0);
        for n in 0..1_000u32 {
            let receipt = producer.send(Record::new(alpha_topic(), "x").partition(n % 4)).await.unwrap();
            if n % 50 == 49 {
                receipt.await.unwrap();
                tokio::time::sleep(Duration::from_millis(100)).await;
                // A record acknowledged 100 ms ago has reached the fast listener, whatever the slow one does.
                assert_eq!(fast.borrow().len(), n as usize + 1);
                held = (held.0.max(slow_listener.held()), held.1.max(fast_listener.held()));
            }
        }

        // The broker itself asserts that it sends no more than the granted credit.
        assert_eq!(held.0, 40, "the slow listener must hold exactly its credit");
        assert!(slow.borrow().len() < 20);
        fast_listener.stop().await.unwrap();
        slow_listener.stop().await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn long_polling_consumer_heartbeats_do_not_use_up_memory_needed_by_admin_requests() {
    run_local(async {
        let world = World::with_config(1, 47, |config| config.pools.control_bytes = 4 << 10).await;
        let node = world.node(0);

        let mut parked = Vec::new();
        for _ in 0..4 {
            let member = join_group(node).await;
            let known = send_heartbeat(node, &member, &api::HeartbeatAnswer::default()).await;
            let heartbeat = api::Heartbeat {
                group: readers_group(),
                member: member.member,
                generation: known.generation,
                owned: Vec::new(),
                wait_ms: 3_000,
            };
            let mut connection = super::metrics::connect_raw(node).await;
            super::metrics::send(&mut connection, heartbeat, None).await;
            parked.push(connection);
        }

        tokio::time::sleep(Duration::from_millis(100)).await;
        let mut client = super::metrics::connect_raw(node).await;
        super::metrics::send(&mut client, api::DescribeGroup { group: readers_group() }, None).await;
        let response = within_secs(1, client.stream.receiver.receive()).await.unwrap().message;
        assert!(matches!(&response, api::Message::GroupDescription(group) if group.members.len() == 4), "{response:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn idle_consumer_group_expires_and_active_ones_remain() {
    const WEEK_MS: i64 = 7 * 24 * 3_600_000;
    run_local(async {
        let mut world = World::new(3, 57).await;
        let topic = world.create_topic("alpha", 1, 3).await;

        let commit = async |world: &World, group: &str, offset| {
            let offset = api::CommitOffset { topic, partition: 0, offset, leader_epoch: 1, metadata: String::new() };
            let commit = api::Commit {
                group: group.parse().unwrap(),
                member: None,
                generation: Default::default(),
                sequence: 0,
                offsets: vec![offset],
            };
            within_secs(20, async {
                loop {
                    for node in world.running_nodes() {
                        if node.groups().commit(commit.clone()).await.is_ok() {
                            return;
                        }
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            })
            .await;
        };

        let groups = async |world: &World| {
            let mut known = BTreeSet::new();
            for node in world.running_nodes() {
                known.extend(node.groups().list().await.groups.into_iter().map(|group| group.group.to_string()));
            }
            known.into_iter().collect::<Vec<_>>()
        };

        for group in ["left", "readers", "used"] {
            commit(&world, group, 0).await;
        }
        let coordinator = wait_for_coordinator(&world).await;

        // A coordinator whose clock alone is a month ahead forgets no group.
        world.servers[coordinator].env.jump_clock(4 * WEEK_MS);
        tokio::time::sleep(secs(70)).await;
        assert_eq!(groups(&world).await, ["left", "readers", "used"]);
        world.servers[coordinator].env.jump_clock(-4 * WEEK_MS);
        tokio::time::sleep(secs(70)).await;

        let member = join_group(world.node(coordinator)).await;
        let mut last = api::HeartbeatAnswer::default();
        for half in 1..=2 {
            world.jump_clocks(WEEK_MS / 2 + 3_600_000);
            // Heartbeats for over a minute, the interval at which leaders check for idle groups.
            for _ in 0..35 {
                last = send_heartbeat(world.node(coordinator), &member, &last).await;
            }
            commit(&world, "used", half).await;
        }

        assert_eq!(groups(&world).await, ["readers", "used"], "groups with a member or recent commits must remain");
        world.crash(coordinator);
        tokio::time::sleep(secs(30)).await;
        assert_eq!(groups(&world).await, ["readers", "used"], "the expiry must be replicated");
    })
    .await;
}
