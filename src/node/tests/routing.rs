//! Clients that reach the cluster through one node.

use super::*;
use futures_util::future::join_all;
use highwater_broker::security::auth::Caller;
use highwater_client::{Client, Delivery, NewQueue, NewTopic, Record, RestoreOptions, consumer::Credit};
use highwater_protocol::{
    api::{Code, DeleteTopic, Hello, Message},
    types::{GroupName, TopicName},
};
use highwater_raft::transport::Lane;
use tokio::time::sleep;

const ORDERS: TopicName = TopicName::from_static("orders");
const BILLING: GroupName = GroupName::from_static("billing");

/// Creates a topic with one partition; returns the indexes of its leader and of another node.
async fn create_orders(world: &World) -> (usize, usize) {
    let topic = world.create_topic("orders", 1, 3).await;
    let (leader, _) = world.wait_for_leader(TopicPartition { topic, partition: 0 }).await;
    (leader, (leader + 1) % 3)
}

async fn publish(client: &Client, value: &'static str) -> Option<u64> {
    within_secs(20, client.producer().build().publish(Record::new(ORDERS, value))).await.unwrap().offset
}

async fn read_all(client: &Client, topic: &TopicName) -> Vec<Delivery> {
    let mut browse = client.read_all(topic).await.unwrap();
    let mut all = Vec::new();
    while let Some(records) = within_secs(20, browse.next()).await.unwrap() {
        all.extend(records);
    }
    all
}

fn routed_connections(world: &World) -> usize {
    world.running_nodes().map(|node| node.router().open_counts().0).sum()
}

#[tokio::test(start_paused = true)]
async fn client_of_one_node_produces_consumes_works_and_backs_up_across_the_cluster() {
    run_local(async {
        let world = World::new(3, 1).await;
        let client = world.node(0).client();
        let topic = NewTopic::new(ORDERS).partitions(3).replication_factor(1).setting("max.batch.bytes", "4000000");
        client.admin().create_topic(topic).await.unwrap();
        let jobs = GroupName::from_static("jobs");
        client.admin().ensure_queue(NewQueue::new(jobs.clone(), [ORDERS])).await.unwrap();

        let mut member = client.consumer().join(BILLING, [ORDERS]).await.unwrap();
        let (pushed_sender, mut pushed) = tokio::sync::mpsc::unbounded_channel();
        let follower = client.consumer().follow([ORDERS], Position::Earliest).await.unwrap();
        let listening = follower.listen(Credit::records(2), move |record: Delivery| {
            let _ = pushed_sender.send(record.offset);
            async {}
        });

        let producer = client.producer().build();
        for (partition, bytes) in (0..3).flat_map(|partition| [(partition, 10), (partition, 1_500_000)]) {
            producer.publish(Record::new(ORDERS, vec![7; bytes]).partition(partition)).await.unwrap();
        }
        let partitions = client.admin().describe_topic(&ORDERS).await.unwrap().partitions;
        assert_eq!(partitions.iter().filter(|it| it.leader != Some(NodeId(1))).count(), 2);

        let mut work = client.worker(jobs).jobs().await.unwrap();
        for _ in 0..6 {
            within_secs(5, pushed.recv()).await.unwrap();
            within_secs(5, member.recv()).await.unwrap().done();
            within_secs(5, work.next()).await.unwrap().unwrap().done().await.unwrap();
        }
        member.close().await.unwrap();
        listening.stop().await.unwrap();
        work.close().await;
        assert!(client.admin().committed(&BILLING, &ORDERS).await.unwrap().into_values().eq([2; 3]));

        let directory = tempfile::tempdir().unwrap();
        let copy = TopicName::from_static("copy");
        client.admin().backup_topic(&ORDERS, directory.path(), |_| {}).await.unwrap();
        let options = RestoreOptions::default().name(copy.clone());
        client.admin().restore_topic(directory.path(), &options, |_| {}).await.unwrap();
        assert_eq!(read_all(&client, &copy).await.len(), 6);

        client.shutdown().await.unwrap();
        sleep(secs(1)).await;
        assert_eq!(routed_connections(&world), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn routed_producer_stores_each_record_once_and_in_order_through_kills_transfers_and_lane_loss() {
    run_local(async {
        let mut world = World::new(3, 2).await;
        let (leader, entry) = create_orders(&world).await;
        let [leader_id, entry_id] = [leader, entry].map(|n| world.node(n).id());
        let client = world.node(entry).client();
        let producer = client.producer().build();

        let mut receipts = Vec::new();
        for n in 0..400_u64 {
            receipts.push(producer.send(Record::new(ORDERS, n.to_string())).await.unwrap());
            match n {
                50 => world.hub.break_connection(entry_id.into(), leader_id.into(), Lane::Data),
                100 => world.hub.break_connection(leader_id.into(), entry_id.into(), Lane::Data),
                150 => world.crash(leader),
                250 => world.start(leader).await,
                350 => client.admin().transfer_leader(&ORDERS, 0, leader_id).await.unwrap(),
                _ => {}
            }
            sleep(Duration::from_millis(n % 5 * 10)).await;
        }

        let acks = within_secs(5, join_all(receipts)).await;
        assert!(acks.into_iter().map(|acked| acked.unwrap().offset).eq((0..400).map(Some)));
        let stored = read_all(&client, &ORDERS).await;
        assert!(stored.into_iter().map(|it| it.value.unwrap()).eq((0..400).map(|n| n.to_string())));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn death_of_the_entry_node_frees_its_leases_and_parked_fetches_at_once() {
    run_local(async {
        let mut world = World::new(3, 3).await;
        let (leader, entry) = create_orders(&world).await;
        let client = world.node(entry).client();
        client.admin().ensure_queue(NewQueue::new(BILLING, [ORDERS]).lease(secs(300))).await.unwrap();
        publish(&client, "job").await;

        let mut jobs = client.worker(BILLING).jobs().await.unwrap();
        let _held = within_secs(5, jobs.next()).await.unwrap().unwrap();
        let consumer = client.consumer().fetch_wait(secs(30)).follow([ORDERS], Position::Latest);
        let mut consumer = consumer.await.unwrap();
        assert!(consumer.poll(secs(1)).await.unwrap().is_empty());
        assert!(world.node(leader).metrics().contains("highwater_fetches_parked 1"));

        world.crash(entry);
        sleep(secs(1)).await;
        assert_eq!(routed_connections(&world), 0);
        assert!(world.node(leader).metrics().contains("highwater_fetches_parked 0"));
        let mut others = world.node(leader).client().worker(BILLING).jobs().await.unwrap();
        assert!(within_secs(5, others.next()).await.unwrap().unwrap().record.redelivered);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn serving_node_authorizes_a_routed_request_for_its_original_caller() {
    run_local(async {
        let world = World::new(3, 4).await;
        create_orders(&world).await;

        for can_manage in [false, true] {
            let caller = Caller::for_listener(([127, 0, 0, 1], 7420).into(), can_manage);
            let connection = world.node(0).router().connect(NodeId(2), &caller).unwrap();
            let mut stream = connection.open().await.unwrap();
            let hello = Hello { version_min: 1, version_max: 2, client_name: "test".into() };
            let requests =
                vec![wire::Frame::new(0, hello), wire::Frame::new(1, DeleteTopic { name: ORDERS, id: None })];
            stream.sender.send(requests).await.unwrap();

            let welcome = within_secs(5, stream.receiver.receive()).await.unwrap().message;
            assert!(matches!(&welcome, Message::Welcome(welcome) if welcome.node == NodeId(2)), "{welcome:?}");
            match within_secs(5, stream.receiver.receive()).await.unwrap().message {
                Message::Refused(refused) => assert!(!can_manage && refused.code == Code::Denied, "{refused:?}"),
                other => assert!(can_manage, "{other:?}"),
            }
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_rejects_routed_connections_from_a_peer_that_it_does_not_know_as_a_member() {
    run_local(async {
        // A cluster is founded only when all seeds run, so these two are connected, but members of nothing.
        let mut world = World::stopped(3, 5, |_| ());
        world.start(0).await;
        world.start(1).await;
        sleep(secs(1)).await;

        let connection = world.node(0).router().connect(NodeId(2), &Caller::in_process()).unwrap();
        let mut stream = connection.open().await.unwrap();
        let error = within_secs(1, stream.receiver.receive()).await.unwrap_err();
        assert!(error.0.contains("node 2 does not know node 1 as a member"), "{error}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn clients_for_many_callers_take_no_connection_slots_and_leave_nothing_when_dropped() {
    const CALLERS: usize = 300;
    run_local(async {
        let world = World::with_config(3, 6, |config| config.pools.connections = 100).await;
        let (_, entry) = create_orders(&world).await;
        let client_for = |n| {
            let caller = Caller::for_listener(([127, 0, 0, 1], 7420).into(), false);
            world.node(entry).gateway().client_for(Caller { client: format!("client {n}"), ..caller })
        };
        let clients: Vec<_> = (0..CALLERS).map(client_for).collect();
        sleep(secs(1)).await;
        assert_eq!(routed_connections(&world), 0, "an unused client connects to no node");

        let mut offsets = join_all(clients.iter().map(|client| publish(client, "order"))).await;
        offsets.sort_unstable();
        assert!(offsets.into_iter().eq((0..CALLERS as u64).map(Some)));
        assert!(routed_connections(&world) >= 2 * CALLERS);
        assert!(world.running_nodes().all(|node| node.gateway().connections() == 0));

        drop(clients);
        sleep(secs(3)).await;
        assert_eq!(routed_connections(&world), 0);
        assert!(world.running_nodes().all(|node| node.pools().produce.used() + node.pools().control.used() == 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn in_process_client_of_some_nodes_reaches_partitions_that_others_lead() {
    run_local(async {
        let world = World::new(3, 7).await;
        let (_, entry) = create_orders(&world).await;
        let builder = Client::builder().bootstrap(crate::embed::LocalDialer::address(world.node(entry).id()));
        let dialer = crate::embed::LocalDialer::new().node(world.node(entry));
        let host = Arc::new(LocalHost(world.servers[entry].env.clone()));
        let client = builder.dialer(Arc::new(dialer)).host(host).connect().await.unwrap();
        assert_eq!(publish(&client, "order").await, Some(0));
    })
    .await;
}

/// Runs a client's tasks on the `LocalSet`, which in-process connections to simulated nodes need.
struct LocalHost(Env);

impl highwater_client::Host for LocalHost {
    fn now_ms(&self) -> i64 {
        self.0.now_ms().cast_signed()
    }

    fn random_u64(&self) -> u64 {
        self.0.random_u64()
    }

    fn spawn(&self, task: futures_util::future::BoxFuture<'static, ()>) {
        self.0.spawn_local(task);
    }
}
