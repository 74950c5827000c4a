//! Tests of nodes whose disk is full, hangs, or fails.

mod full_disk;

use super::{
    metrics::{connect_raw, send},
    *,
};
use highwater_protocol::{
    advice::{Advice as _, Reaction},
    api::{self, Code, Message},
};

#[tokio::test(start_paused = true)]
async fn node_with_full_disk_rejects_produce_requests_until_space_is_freed() {
    run_local(async {
        let world = World::new(1, 41).await;
        let topic = world.create_topic("alpha", 1, 1).await;
        let (_, handle) = world.wait_for_leader(TopicPartition { topic, partition: 0 }).await;
        produce(&handle, AckLevel::Quorum, "before").await.unwrap();

        world.servers[0].disk.fill_up(true);
        tokio::time::sleep(secs(2)).await;
        let error = produce(&handle, AckLevel::Quorum, "full").await.unwrap_err();
        assert_eq!(error, ProduceError::DiskFull);
        assert_eq!(error.to_error_response().code, Code::DiskFull);
        assert!(error.to_error_response().code.is_retriable() && matches!(error.reaction(), Reaction::Retry { .. }));
        assert!(error.advice().contains("free up disk space"), "{}", error.advice());
        assert_eq!(values(&read(&handle, 0).await), ["before"], "reads must still be served");

        // Nothing is written meanwhile: the node must notice the free space by itself.
        tokio::time::sleep(secs(30)).await;
        world.servers[0].disk.fill_up(false);
        tokio::time::sleep(secs(2)).await;
        assert_eq!(produce(&handle, AckLevel::Quorum, "after").await.unwrap().base_offset, Some(1));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn storage_error_on_one_node_leaves_others_serving() {
    run_local(async {
        let mut world = World::new(3, 47).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_with_retry(&world, partition, "before").await;

        let (failing, handle) = world.wait_for_leader(partition).await;
        world.servers[failing].disk.fail_next_sync();
        let _ = produce(&handle, AckLevel::Quorum, "maybe").await;
        let error = within_secs(30, world.node(failing).run()).await.unwrap_err();
        assert!(matches!(error, NodeError::Storage(_)), "{error:?}");
        assert!(error.advice().contains("check the disk"), "{}", error.advice());

        world.crash(failing);
        produce_with_retry(&world, partition, "after").await;
        let (_, leader) = world.wait_for_leader(partition).await;
        assert!(values(&read(&leader, 0).await).ends_with(&["after".to_owned()]));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_shutdown_returns_storage_error_when_final_fsync_fails() {
    run_local(async {
        for drains in [false, true] {
            let world = World::new(1, 71).await;
            let topic = world.create_topic("alpha", 1, 1).await;
            let (_, handle) = world.wait_for_leader(TopicPartition { topic, partition: 0 }).await;
            produce(&handle, AckLevel::Quorum, "before").await.unwrap();
            // The next flush is the one that seals the log at shutdown.
            world.servers[0].disk.fail_next_sync();
            let node = world.node(0);
            let result = if drains { node.shutdown().await } else { node.stop().await };
            assert!(matches!(result, Err(NodeError::Storage(_))), "{result:?}");
            assert_eq!(node.phases().current(), Phase::Stopped);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_with_stalled_disk_rejects_produce_requests_beyond_its_memory_limit() {
    run_local(async {
        const POOL_BYTES: u64 = 1 << 20;
        let world = World::with_config(1, 53, |config| config.pools.produce_bytes = POOL_BYTES).await;
        let topic = world.create_topic("alpha", 1, 1).await;
        let (_, handle) = world.wait_for_leader(TopicPartition { topic, partition: 0 }).await;
        let node = world.node(0);
        let mut producer = connect_raw(node).await;

        world.servers[0].disk.stall(secs(20));
        let produce = api::Produce { topic, partition: 0, ack: AckLevel::Leader, timeout_ms: 60_000 };
        for _ in 0..64 {
            send(&mut producer, produce.clone(), Some(batch(&"v".repeat(100 << 10)).into_bytes())).await;
        }

        tokio::time::sleep(secs(5)).await;
        let taken = node.pools().produce.used();
        assert!(taken <= POOL_BYTES && taken > POOL_BYTES / 2, "{taken} bytes in flight");

        let mut acknowledged = 0;
        let mut rejected = 0;
        for _ in 0..64 {
            match within_secs(60, producer.stream.receiver.receive()).await.unwrap().message {
                Message::Produced(_) => acknowledged += 1,
                Message::Refused(rejection) => {
                    assert_eq!(rejection.code, Code::Overloaded);
                    rejected += 1;
                }
                other => panic!("{other:?}"),
            }
        }

        assert!(acknowledged >= 5 && rejected > acknowledged, "{acknowledged} acknowledged, {rejected} rejected");
        tokio::time::sleep(secs(1)).await;
        assert_eq!((node.pools().produce.used(), handle.watermarks().high_watermark), (0, acknowledged));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_with_stalled_disk_is_replaced_and_catches_up_after_recovery() {
    run_local(async {
        const STALL_SECS: u64 = 30;
        let world = World::new(3, 59).await;
        let topic = world.create_topic_with_settings("alpha", 1, 3, &[("retention.ms", "-1")]).await;
        let partition = TopicPartition { topic, partition: 0 };
        produce_with_retry(&world, partition, "before").await;
        let (stuck, old_leader) = world.wait_for_leader(partition).await;
        let epoch = old_leader.watermarks().epoch;

        world.servers[stuck].disk.stall(secs(STALL_SECS));
        let stalled_at = tokio::time::Instant::now();
        // This write starts a flush that hangs. The other two nodes are a majority, so it is acknowledged anyway.
        produce(&old_leader, AckLevel::Quorum, "under way").await.unwrap();

        let next = async {
            loop {
                let others = world.servers.iter().enumerate().filter(|(n, _)| *n != stuck);
                let mut handles = others.filter_map(|(_, server)| server.node.as_ref()?.partitions().find(partition));
                let leads = |handle: &Handle| {
                    let marks = handle.watermarks();
                    marks.role == Role::Leader && marks.ready && marks.epoch > epoch
                };
                if let Some(handle) = handles.find(leads) {
                    return handle;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let leader = within_secs(5, next).await;
        assert!(stalled_at.elapsed() < secs(3), "failover took {:?}", stalled_at.elapsed());

        for n in 0..50 {
            produce(&leader, AckLevel::Quorum, &format!("after {n}")).await.unwrap();
        }
        assert!(stalled_at.elapsed() < secs(5), "the new leader must not be slowed: {:?}", stalled_at.elapsed());

        // When its disk recovers, the old leader learns of the new term and catches up.
        tokio::time::sleep_until(stalled_at + secs(STALL_SECS)).await;
        let caught_up = async {
            while old_leader.watermarks().role == Role::Leader && old_leader.watermarks().epoch == epoch
                || old_leader.watermarks().high_watermark < 52
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        within_secs(10, caught_up).await;

        let expected: Vec<String> =
            ["before".into(), "under way".into()].into_iter().chain((0..50).map(|n| format!("after {n}"))).collect();
        assert_eq!(values(&read(&old_leader, 0).await), expected);
        within_secs(20, world.node(stuck).serving()).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_with_stalled_disk_fails_waiting_requests_and_rejects_new_ones() {
    run_local(async {
        let world = World::new(3, 61).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 3).await, partition: 0 };
        produce_with_retry(&world, partition, "before").await;
        let (stuck, handle) = world.wait_for_leader(partition).await;

        world.servers[stuck].disk.stall(secs(30));
        let stalled_at = Instant::now();
        // The followers commit records until the leadership has moved, so no request waits for the disk.
        while within_secs(3, produce(&handle, AckLevel::Leader, "waiting")).await.is_ok() {
            assert!(stalled_at.elapsed() < secs(3));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        tokio::time::sleep_until(stalled_at + secs(3)).await;
        assert_eq!(handle.watermarks().role, Role::Follower);
        let rejected = produce(&handle, AckLevel::Quorum, "new").await;
        assert!(matches!(rejected, Err(ProduceError::NotLeader { .. })), "{rejected:?}");

        let offset = produce_with_retry(&world, partition, "after").await.base_offset.unwrap();
        tokio::time::sleep_until(stalled_at + secs(35)).await;
        assert_eq!(values(&read(&handle, offset).await), ["after"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn partition_gets_a_leader_again_after_all_disks_stalled_together() {
    run_local(async {
        let world = World::new(3, 67).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 3).await, partition: 0 };
        produce_with_retry(&world, partition, "before").await;
        let (_, handle) = world.wait_for_leader(partition).await;

        world.servers.iter().for_each(|server| server.disk.stall(secs(8)));
        // A disk is only slow for its first 5 s.
        let error = within_secs(6, produce(&handle, AckLevel::Quorum, "in flight")).await.unwrap_err();
        assert!(matches!(error, ProduceError::OutcomeUnknown { .. }), "{error:?}");

        let offset = within_secs(15, produce_with_retry(&world, partition, "after")).await.base_offset.unwrap();
        assert_eq!(values(&read(&world.wait_for_leader(partition).await.1, offset).await), ["after"]);
    })
    .await;
}

/// A busy thread can run the failed replica's actor late, with committed entries still in its queue.
#[tokio::test(start_paused = true)]
async fn failed_follower_publishes_no_watermark_after_its_successor() {
    run_local(async {
        let world = World::new(3, 79).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 3).await, partition: 0 };
        produce_with_retry(&world, partition, "0").await;
        tokio::time::sleep(secs(1)).await;
        let follower = (world.wait_for_leader(partition).await.0 + 1) % 3;
        let current = || world.node(follower).partitions().find(partition);
        let failed = current().unwrap();

        // Only the actor is woken, so only its next poll is delayed.
        let tasks = &world.servers[follower].tasks;
        tasks.set_poll_delays(1, 1, secs(10));
        failed.unpark(0);
        for _ in 0..3 {
            tokio::task::yield_now().await;
        }
        tasks.set_poll_delays(0, 0, Duration::ZERO);

        produce_with_retry(&world, partition, "1").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(failed.watermarks().high_watermark, 1, "the actor must be late");
        assert!(world.node(follower).fail_replica(failed.group()));
        tokio::time::sleep(Duration::from_millis(50)).await;
        produce_with_retry(&world, partition, "2").await;

        let successor_is_ahead = async {
            while current().is_none_or(|successor| successor.watermarks().high_watermark < 3) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        within_secs(20, successor_is_ahead).await;
        let last = failed.watermarks();
        tokio::time::sleep(secs(10)).await;
        assert_eq!(failed.watermarks(), last, "the failed replica published after its successor had reached 3");
        assert_eq!(last.role, Role::Gone);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn raft_groups_are_named_for_log_messages() {
    run_local(async {
        let world = World::with_config(1, 83, |config| config.cluster.home_groups = 1).await;
        world.wait_for_leader(TopicPartition { topic: world.create_topic("alpha", 1, 1).await, partition: 0 }).await;
        let hosted = world.node(0).0.manager.hosted_replicas();
        let names: Vec<_> = hosted.values().map(|hosted| hosted.raft.log().name()).collect();
        assert_eq!(names, ["controller", "group coordinator 1", "alpha/0"]);
    })
    .await;
}

/// Polls a future up to `polls` times, a virtual millisecond apart, then drops it. Returns its output if it finished.
async fn poll_then_drop<T>(polls: usize, future: impl Future<Output = T>) -> Option<T> {
    let mut future = std::pin::pin!(future);
    for _ in 0..polls {
        if let std::task::Poll::Ready(output) = futures_util::poll!(future.as_mut()) {
            return Some(output);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    None
}

#[tokio::test(start_paused = true)]
async fn stopping_a_node_completes_an_earlier_shutdown_that_was_cancelled_midway() {
    run_local(async {
        for (polls, fails) in [(1, true), (2, true), (4, true), (1, false), (2, false), (4, false), (9, false)] {
            let world = World::new(1, 73).await;
            world.create_topic("alpha", 4, 1).await;
            let node = world.node(0);
            if fails {
                world.servers[0].disk.fail_next_sync();
                let _ = node.directory().set_metadata("a-note", bytes::Bytes::from_static(b"x")).await;
            }

            let first = match fails {
                true => poll_then_drop(polls, node.run()).await,
                false => poll_then_drop(polls, node.shutdown()).await,
            };
            let second = within_secs(10, node.stop()).await;
            assert_eq!(node.phases().current(), Phase::Stopped, "after {polls} polls");
            let reported = [first, Some(second)].into_iter().flatten().any(|result| result.is_err());
            assert_eq!(reported, fails, "the failure must be reported after {polls} polls");
        }
    })
    .await;
}
