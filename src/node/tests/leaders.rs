//! Leader placement: leaderships return to their preferred node after its restart, and move to other nodes before a
//! shutdown.

use super::*;
use highwater_protocol::api;

const PARTITIONS: u32 = 6;

async fn leader_nodes(world: &World, topic: TopicId) -> Vec<usize> {
    let mut leaders = Vec::new();
    for partition in 0..PARTITIONS {
        leaders.push(world.wait_for_leader(TopicPartition { topic, partition }).await.0);
    }
    leaders
}

#[tokio::test(start_paused = true)]
async fn restarted_node_regains_leadership_of_the_partitions_it_led_before() {
    run_local(async {
        let mut world = World::new(3, 23).await;
        let topic = world.create_topic("alpha", PARTITIONS, 3).await;
        tokio::time::sleep(secs(8)).await;
        let balanced = leader_nodes(&world, topic).await;
        assert_eq!([0, 1, 2].map(|n| balanced.iter().filter(|leader| **leader == n).count()), [2, 2, 2]);

        world.crash(1);
        tokio::time::sleep(secs(3)).await;
        assert!(!leader_nodes(&world, topic).await.contains(&1));

        world.start(1).await;
        tokio::time::sleep(secs(4)).await;
        assert!(!leader_nodes(&world, topic).await.contains(&1), "leaderships must wait for the rebalance delay");
        tokio::time::sleep(secs(8)).await;
        assert_eq!(leader_nodes(&world, topic).await, balanced);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn nodes_forget_the_leader_of_a_deleted_partition_that_they_did_not_host() {
    run_local(async {
        let world = World::with_config(3, 23, |config| config.retention.check_ms = 1_000).await;
        let topics = [world.create_topic("alpha", 1, 1).await, world.create_topic("beta", 1, 1).await];
        tokio::time::sleep(secs(8)).await;
        let controller = world.node(0).controller();
        let groups =
            topics.map(|topic| controller.metadata().group_of(TopicPartition { topic, partition: 0 }).unwrap());
        let known_by = |group| world.running_nodes().filter_map(|node| node.controller().leaders().get(group)).count();
        assert_eq!(groups.map(known_by), [3, 3]);

        let delete = highwater_broker::controller::machine::DeleteTopic { name: "alpha".parse().unwrap(), id: None };
        controller.execute(Command::DeleteTopic(delete), secs(5)).await.unwrap();
        tokio::time::sleep(secs(3)).await;
        assert_eq!(groups.map(known_by), [0, 3]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_transfers_partition_leadership_during_graceful_shutdown() {
    run_local(async {
        let world = World::new(3, 29).await;
        let topic = world.create_topic("alpha", PARTITIONS, 3).await;
        tokio::time::sleep(secs(8)).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_with_retry(&world, partition, "before").await;

        let (first, handle) = world.wait_for_leader(partition).await;
        let node = world.node(first).clone();
        let shutdown = tokio::task::spawn_local(async move { node.shutdown().await });
        let mut became_follower = false;
        while !shutdown.is_finished() {
            became_follower |= handle.watermarks().role == Role::Follower;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        assert!(became_follower, "the node stayed leader until it stopped");
        assert_ne!(world.wait_for_leader(partition).await.0, first);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn graceful_shutdown_transfers_loaded_partitions_before_unloaded_ones() {
    run_local(async {
        let world = World::with_config(3, 37, |config| config.topics.loaded_replicas_max = 1).await;
        let topic = world.create_topic("alpha", 72, 3).await;
        tokio::time::sleep(secs(60)).await;

        let node = world.node(0).clone();
        let mut led = Vec::new();
        for partition in 0..72 {
            let (n, handle) = world.wait_for_leader(TopicPartition { topic, partition }).await;
            if n == 0 {
                led.push(node.0.host.group(handle.group()).unwrap());
            }
        }
        assert!(
            led.len() > 2 * highwater_protocol::limits::TRANSFERS_AT_ONCE,
            "the node leads only {} partitions",
            led.len()
        );

        // In the order of ids, the busy partition would be the last.
        led.sort_by_key(|group| group.id());
        let (busy, idle) = led.split_last().unwrap();
        busy.keep_loaded();
        busy.barrier().await.unwrap();
        let loaded = node.0.host.loaded_groups();
        assert!(idle.iter().all(|group| !loaded.contains(&group.id())), "{loaded:?}");

        let shutdown = tokio::task::spawn_local(async move { node.shutdown().await });
        let mut role = busy.role();
        within_secs(10, role.wait_for(|role| !role.leading)).await.unwrap();
        let transferred = idle.iter().filter(|group| !group.role().borrow().leading).count();
        assert!(
            transferred < highwater_protocol::limits::TRANSFERS_AT_ONCE,
            "{transferred} idle partitions came first"
        );
        within_secs(60, shutdown).await.unwrap().unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn new_partition_elects_another_leader_when_its_preferred_leader_is_down() {
    run_local(async {
        let mut world = World::new(3, 31).await;
        tokio::time::sleep(secs(8)).await;
        world.crash(1);

        // The crash is not noticed yet, so some partitions get that node as their first candidate and preferred leader.
        let topic = world.create_topic("alpha", PARTITIONS, 3).await;
        let placements = world.node(0).controller().metadata();
        let preferred_count =
            placements.groups.values().filter(|group| group.preferred_leader() == Some(NodeId(2))).count();
        assert!(preferred_count >= 2, "{placements:?}");

        assert!(!within_secs(20, leader_nodes(&world, topic)).await.contains(&1));
        for partition in 0..PARTITIONS {
            produce_with_retry(&world, TopicPartition { topic, partition }, "without it").await;
        }

        world.start(1).await;
        tokio::time::sleep(secs(20)).await;
        let balanced = leader_nodes(&world, topic).await;
        assert_eq!([0, 1, 2].map(|n| balanced.iter().filter(|leader| **leader == n).count()), [2, 2, 2]);
    })
    .await;
}

/// A draining node looks alive to the others while it completes requests in flight, but must get no leadership back.
#[tokio::test(start_paused = true)]
async fn leader_rebalancing_gives_no_partition_to_node_that_is_shutting_down() {
    run_local(async {
        let world = World::new(3, 41).await;
        let topic = world.create_topic("alpha", PARTITIONS, 3).await;
        tokio::time::sleep(secs(8)).await;

        let node = world.node(1).clone();
        let in_flight = node.pools().produce.try_acquire(100).unwrap();
        let shutdown = tokio::task::spawn_local(async move { node.shutdown().await });
        tokio::time::sleep(secs(2)).await;

        for _ in 0..40 {
            assert!(!leader_nodes(&world, topic).await.contains(&1));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        drop(in_flight);
        within_secs(20, shutdown).await.unwrap().unwrap();
    })
    .await;
}

/// After a topic is deleted, none of its replicas is reported as failed.
#[tokio::test(start_paused = true)]
async fn failed_replica_is_no_longer_reported_after_its_topic_is_deleted() {
    run_local(async {
        let world = World::new(3, 43).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };

        let mut n = 0;
        for _ in 0..2 {
            let (leader, handle) = world.wait_for_leader(partition).await;
            n = leader;
            handle.panic();
            tokio::time::sleep(secs(7)).await;
        }

        let node = world.node(n);
        assert!(!node.0.manager.groups_in_backoff().is_empty());
        let name = "alpha".parse().unwrap();
        let delete = highwater_broker::controller::machine::DeleteTopic { name, id: Some(topic) };
        node.controller().execute(Command::DeleteTopic(delete), secs(5)).await.unwrap();

        tokio::time::sleep(secs(2)).await;
        assert!(node.0.manager.groups_in_backoff().is_empty());
        assert!(world.running_nodes().all(|node| node.controller().replica_health().all_problems().is_empty()));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_cut_off_from_its_peers_rejects_fetches_and_stops_advertising_itself_as_leader() {
    run_local(async {
        let world = World::new(3, 83).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_with_retry(&world, partition, "before").await;
        let (n, handle) = world.wait_for_leader(partition).await;
        let node = world.node(n);

        let fetch_partition =
            api::FetchPartition { topic, partition: 0, offset: 1, bytes_max: 0, from_follower: false };
        let mut reader = super::metrics::connect_raw(node).await;
        let fetch = api::Fetch { wait_ms_max: 30_000, partitions: vec![fetch_partition], ..api::Fetch::default() };
        super::metrics::send(&mut reader, fetch, None).await;
        tokio::time::sleep(secs(1)).await;

        world.hub.isolate(node.id().into());
        let response = within_secs(2, reader.stream.receiver.receive()).await.unwrap().message;
        let api::Message::Fetched(fetched) = response else { panic!("{response:?}") };
        assert_eq!(fetched.partitions[0].error.as_ref().map(|rejection| rejection.code), Some(api::Code::NotReady));

        // A lookup that waited for this partition would hold up the others in its request.
        assert!(tokio::time::timeout(Duration::from_millis(10), handle.barrier()).await.unwrap().is_err());

        // The isolated node's responses name no leader or coordinator, so clients are not sent back to it.
        super::metrics::send(&mut reader, api::Metadata::default(), None).await;
        let response = within_secs(2, reader.stream.receiver.receive()).await.unwrap().message;
        let api::Message::MetadataAnswer(metadata) = response else { panic!("{response:?}") };
        assert_eq!(metadata.topics[0].partitions[0].leader, None);
        for n in 0..32 {
            let group = format!("group-{n}").parse().unwrap();
            super::metrics::send(&mut reader, api::FindGroup { group }, None).await;
            let response = within_secs(2, reader.stream.receiver.receive()).await.unwrap().message;
            assert!(matches!(&response, api::Message::GroupFound(found) if found.node.is_none()), "{response:?}");
        }

        world.hub.heal();
        produce_with_retry(&world, partition, "after").await;
        within_secs(10, async {
            while !(handle.watermarks().ready && handle.watermarks().high_watermark == 2) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_wrongly_marked_as_isolated_becomes_ready_once_membership_task_restarts() {
    run_local(async {
        let world = World::new(1, 85).await;
        let topic = world.create_topic("alpha", 1, 1).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_with_retry(&world, partition, "before").await;
        let (_, handle) = world.wait_for_leader(partition).await;
        let node = world.node(0);
        let group = node.controller().metadata().group_of(partition).unwrap();

        highwater_broker::runtime::testing::kill("membership manager");
        tokio::time::sleep(Duration::from_millis(10)).await;

        // Sets up the state that the killed task would have left: the leader is marked as isolated.
        let term = handle.watermarks().epoch;
        node.0.manager.hosted_replicas()[&group].replica_handle.set_isolated(term, true);
        node.controller().leaders().set_isolated(&[(group, term)].into());
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert!(!handle.watermarks().ready);

        within_secs(5, async {
            while !handle.watermarks().ready {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    })
    .await;
}

/// A shutdown responds to every produce request, including those that the leader had accepted but not proposed when it
/// stepped down.
#[tokio::test(start_paused = true)]
async fn graceful_shutdown_responds_to_every_produce_request() {
    run_local(async {
        let world = World::new(3, 89).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_with_retry(&world, partition, "before").await;
        let (n, _) = world.wait_for_leader(partition).await;
        let node = world.node(n);

        let mut writers = Vec::new();
        let stop = std::rc::Rc::new(std::cell::Cell::new(false));
        for n in 0..50 {
            let mut writer = super::metrics::connect_raw(node).await;
            let stop = stop.clone();
            writers.push(tokio::task::spawn_local(async move {
                let produce = api::Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 0 };
                let mut sent = 0;
                // The writer does not wait for responses, so some request is in flight at every moment.
                while !stop.get() {
                    tokio::time::sleep(Duration::from_micros(1_000 + 37 * n)).await;
                    super::metrics::send(&mut writer, produce.clone(), Some(batch("x").into_bytes())).await;
                    sent += 1;
                }

                let mut acknowledged = 0;
                for _ in 0..sent {
                    match writer
                        .stream
                        .receiver
                        .receive()
                        .await
                        .expect("a response before the connection closes")
                        .message
                    {
                        api::Message::Produced(_) => acknowledged += 1,
                        api::Message::Refused(_) => {}
                        other => panic!("{other:?}"),
                    }
                }
                acknowledged
            }));
        }

        tokio::time::sleep(Duration::from_millis(50)).await;
        let stopping = async {
            // The writers continue until this node no longer leads.
            while node.partitions().find(partition).is_some_and(|handle| handle.watermarks().role == Role::Leader) {
                tokio::time::sleep(Duration::from_micros(100)).await;
            }
            stop.set(true);
        };
        let (stopped, ()) = within_secs(20, async { tokio::join!(node.shutdown(), stopping) }).await;
        stopped.unwrap();

        let mut acknowledged = 1;
        for writer in writers {
            acknowledged += within_secs(1, writer).await.unwrap();
        }

        let new_leader = async {
            loop {
                let mut others = world.servers.iter().enumerate().filter(|(other, _)| *other != n);
                let handle = others.find_map(|(_, server)| {
                    let handle = server.node.as_ref()?.partitions().find(partition)?;
                    (handle.watermarks().role == Role::Leader && handle.watermarks().ready).then_some(handle)
                });
                match handle {
                    Some(handle) => return handle,
                    None => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };

        let stored = within_secs(10, new_leader).await.watermarks().high_watermark;
        assert!(acknowledged > 50 && stored >= acknowledged, "{acknowledged} acknowledged, {stored} stored");
    })
    .await;
}
