//! Leader placement: leaderships return to their preferred node after its restart, and move to other nodes before a
//! shutdown.

use super::*;
use crate::api;

const PARTITIONS: u32 = 6;

async fn leaders(world: &World, topic: TopicId) -> Vec<usize> {
    let mut leaders = Vec::new();
    for partition in 0..PARTITIONS {
        leaders.push(world.leader(TopicPartition { topic, partition }).await.0);
    }
    leaders
}

#[tokio::test(start_paused = true)]
async fn leaderships_return_when_a_node_is_back() {
    local(async {
        let mut world = World::new(3, 23).await;
        let topic = world.topic("alpha", PARTITIONS, 3).await;
        tokio::time::sleep(secs(8)).await;
        let coordinator = leaders(&world, topic).await;
        assert_eq!([0, 1, 2].map(|n| coordinator.iter().filter(|leader| **leader == n).count()), [2, 2, 2]);

        world.crash(1);
        tokio::time::sleep(secs(3)).await;
        assert!(!leaders(&world, topic).await.contains(&1));

        world.start(1).await;
        tokio::time::sleep(secs(4)).await;
        assert!(!leaders(&world, topic).await.contains(&1), "leaderships must wait for the rebalance delay");
        tokio::time::sleep(secs(8)).await;
        assert_eq!(leaders(&world, topic).await, coordinator);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_ends_hands_its_leaderships_over_first() {
    local(async {
        let world = World::new(3, 29).await;
        let topic = world.topic("alpha", PARTITIONS, 3).await;
        tokio::time::sleep(secs(8)).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_surely(&world, partition, "before").await;

        let (first, handle) = world.leader(partition).await;
        let node = world.node(first).clone();
        let ends = tokio::task::spawn_local(async move { node.shutdown().await });
        let mut follows = false;
        while !ends.is_finished() {
            follows |= handle.marks().role == Role::Follower;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        assert!(follows, "the node stayed leader until it stopped");
        assert_ne!(world.leader(partition).await.0, first);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_first_replica_never_came_is_founded_by_another() {
    local(async {
        let mut world = World::new(3, 31).await;
        tokio::time::sleep(secs(8)).await;
        world.crash(1);

        // The crash is not noticed yet, so some partitions get that node as their first candidate and preferred leader.
        let topic = world.topic("alpha", PARTITIONS, 3).await;
        let placements = world.node(0).controller().metadata();
        let firsts = placements.groups.values().filter(|group| group.preferred() == Some(NodeId(2))).count();
        assert!(firsts >= 2, "{placements:?}");

        assert!(!within(20, leaders(&world, topic)).await.contains(&1));
        for partition in 0..PARTITIONS {
            produce_surely(&world, TopicPartition { topic, partition }, "without it").await;
        }

        world.start(1).await;
        tokio::time::sleep(secs(20)).await;
        let coordinator = leaders(&world, topic).await;
        assert_eq!([0, 1, 2].map(|n| coordinator.iter().filter(|leader| **leader == n).count()), [2, 2, 2]);
    })
    .await;
}

/// A draining node looks alive to the others while it completes requests in flight, but must get no leadership back.
#[tokio::test(start_paused = true)]
async fn leaderships_do_not_return_to_a_node_that_ends() {
    local(async {
        let world = World::new(3, 41).await;
        let topic = world.topic("alpha", PARTITIONS, 3).await;
        tokio::time::sleep(secs(8)).await;

        let node = world.node(1).clone();
        let in_flight = node.pools().produce.take(100).unwrap();
        let ends = tokio::task::spawn_local(async move { node.shutdown().await });
        tokio::time::sleep(secs(2)).await;

        for _ in 0..40 {
            assert!(!leaders(&world, topic).await.contains(&1));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        drop(in_flight);
        within(20, ends).await.unwrap().unwrap();
    })
    .await;
}

/// After a topic is deleted, none of its replicas is reported as failed.
#[tokio::test(start_paused = true)]
async fn a_replica_that_failed_is_forgotten_with_its_topic() {
    local(async {
        let world = World::new(3, 43).await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };

        let mut n = 0;
        for _ in 0..2 {
            let (leader, handle) = world.leader(partition).await;
            n = leader;
            handle.panic();
            tokio::time::sleep(secs(7)).await;
        }

        let node = world.node(n);
        assert!(!node.0.manager.failed().is_empty());
        let name = "alpha".parse().unwrap();
        let delete = crate::controller::machine::DeleteTopic { name, id: Some(topic) };
        node.controller().execute(Command::DeleteTopic(delete), secs(5)).await.unwrap();

        tokio::time::sleep(secs(2)).await;
        assert!(node.0.manager.failed().is_empty());
        assert!(world.alive().all(|node| node.controller().replica_health().all().is_empty()));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_hears_no_majority_sends_its_readers_away() {
    local(async {
        let world = World::new(3, 83).await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_surely(&world, partition, "before").await;
        let (n, handle) = world.leader(partition).await;
        let node = world.node(n);

        let want = api::FetchPartition { topic, partition: 0, offset: 1, bytes_max: 0, from_follower: false };
        let mut reader = super::metrics::link(node).await;
        let fetch = api::Fetch { wait_ms_max: 30_000, partitions: vec![want], ..api::Fetch::default() };
        super::metrics::send(&mut reader, fetch, None).await;
        tokio::time::sleep(secs(1)).await;

        world.hub.isolate(node.id().into());
        let answer = within(2, reader.link.receiver.receive()).await.unwrap().message;
        let api::Message::Fetched(fetched) = answer else { panic!("{answer:?}") };
        assert_eq!(fetched.partitions[0].refused.as_ref().map(|refused| refused.code), Some(api::Code::NotReady));

        // The isolated node's responses name no leader or coordinator, so clients are not sent back to it.
        super::metrics::send(&mut reader, api::Metadata::default(), None).await;
        let answer = within(2, reader.link.receiver.receive()).await.unwrap().message;
        let api::Message::MetadataAnswer(metadata) = answer else { panic!("{answer:?}") };
        assert_eq!(metadata.topics[0].partitions[0].leader, None);
        for n in 0..32 {
            let group = format!("group-{n}").parse().unwrap();
            super::metrics::send(&mut reader, api::FindGroup { group }, None).await;
            let answer = within(2, reader.link.receiver.receive()).await.unwrap().message;
            assert!(matches!(&answer, api::Message::GroupFound(found) if found.node.is_none()), "{answer:?}");
        }

        world.hub.heal();
        produce_surely(&world, partition, "after").await;
        within(10, async {
            while !(handle.marks().ready && handle.marks().high_watermark == 2) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_told_of_silence_hears_of_its_end_though_the_membership_task_failed_meanwhile() {
    local(async {
        let world = World::new(1, 85).await;
        let topic = world.topic("alpha", 1, 1).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_surely(&world, partition, "before").await;
        let (_, handle) = world.leader(partition).await;
        let node = world.node(0);
        let group = node.controller().metadata().group_of(partition).unwrap();

        crate::runtime::testing::kill("membership manager");
        tokio::time::sleep(Duration::from_millis(10)).await;

        // Sets up the state that the killed task would have left: the leader is marked as isolated.
        let term = handle.marks().epoch;
        node.0.manager.all()[&group].replica_handle.deaf(term, true);
        node.controller().leaders().doubt(&[(group, term)].into());
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert!(!handle.marks().ready);

        within(5, async {
            while !handle.marks().ready {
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
async fn an_orderly_stop_answers_everybody_who_writes() {
    local(async {
        let world = World::new(3, 89).await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_surely(&world, partition, "before").await;
        let (n, _) = world.leader(partition).await;
        let node = world.node(n);

        let mut writers = Vec::new();
        let stop = std::rc::Rc::new(std::cell::Cell::new(false));
        for n in 0..50 {
            let mut writer = super::metrics::link(node).await;
            let stop = stop.clone();
            writers.push(tokio::task::spawn_local(async move {
                let produce = api::Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 0 };
                let mut asked = 0;
                // The writer does not wait for responses, so some request is in flight at every moment.
                while !stop.get() {
                    tokio::time::sleep(Duration::from_micros(1_000 + 37 * n)).await;
                    super::metrics::send(&mut writer, produce.clone(), Some(batch("x").into_bytes())).await;
                    asked += 1;
                }

                let mut acknowledged = 0;
                for _ in 0..asked {
                    match writer.link.receiver.receive().await.expect("a response before the connection closes").message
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
            while node.partitions().find(partition).is_some_and(|handle| handle.marks().role == Role::Leader) {
                tokio::time::sleep(Duration::from_micros(100)).await;
            }
            stop.set(true);
        };
        let (stopped, ()) = within(20, async { tokio::join!(node.shutdown(), stopping) }).await;
        stopped.unwrap();

        let mut acknowledged = 1;
        for writer in writers {
            acknowledged += within(1, writer).await.unwrap();
        }

        let next = async {
            loop {
                let mut others = world.slots.iter().enumerate().filter(|(other, _)| *other != n);
                let handle = others.find_map(|(_, slot)| {
                    let handle = slot.node.as_ref()?.partitions().find(partition)?;
                    (handle.marks().role == Role::Leader && handle.marks().ready).then_some(handle)
                });
                match handle {
                    Some(handle) => return handle,
                    None => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };

        let there = within(10, next).await.marks().high_watermark;
        assert!(acknowledged > 50 && there >= acknowledged, "{acknowledged} acknowledged, {there} stored");
    })
    .await;
}
