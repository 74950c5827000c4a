//! Tests of retention and timestamp checks when the clock of a node or of a producer is wrong.

use super::*;
use highwater_protocol::{
    api::{self, Code, Hello, Message},
    wire::{Connection as _, Frame},
};

const DAY_MS: i64 = 86_400_000;

/// A batch with one record of this timestamp.
fn batch_with_timestamp(timestamp: i64, value: &str) -> Batch {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(timestamp, None, Some(value.as_bytes()), &[]).unwrap();
    builder.build().unwrap()
}

/// Sends a batch to partition 0 in a raw produce request, bypassing the client, and returns the code and message if it
/// is rejected.
async fn produce_raw(node: &Node, topic: TopicId, batch: Batch) -> Result<(), (Code, String)> {
    let connection = node.local();
    let mut stream = connection.open().await.unwrap();
    let hello = Hello { version_min: 1, version_max: 1, client_name: "test".into() };
    let produce = api::Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 10_000 };
    stream.sender.send(vec![Frame::new(1, hello)]).await.unwrap();
    stream.sender.send(vec![Frame::new(2, produce).with_body(vec![batch.into_bytes()])]).await.unwrap();

    loop {
        match within_secs(20, stream.receiver.receive()).await.unwrap().message {
            Message::Welcome(_) => {}
            Message::Produced(_) => return Ok(()),
            Message::Refused(rejection) => return Err((rejection.code, rejection.message)),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retention_deletes_no_records_when_only_the_leaders_clock_jumps_ahead() {
    run_local(async {
        let mut world = World::with_config(3, 71, |config| config.retention.check_ms = 1_000).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        for n in 0..10 {
            produce_with_retry(&world, partition, &n.to_string()).await;
        }
        let (n, leader) = world.wait_for_leader(partition).await;

        // The records have timestamps of 1970, but retention counts from their arrival.
        tokio::time::sleep(secs(3)).await;
        assert_eq!(leader.watermarks().log_start, 0);
        world.servers[n].env.jump_clock(30 * DAY_MS);
        tokio::time::sleep(secs(5)).await;
        assert_eq!((leader.watermarks().log_start, leader.watermarks().role), (0, Role::Leader));

        // The leader removes nothing after a restart either, when it sees no jump and can only compare its clock with
        // the others'.
        world.crash(n);
        world.start(n).await;
        world.servers[n].env.jump_clock(30 * DAY_MS);
        within_secs(30, world.node(n).serving()).await;
        let restarted = world.node(n).partitions().find(partition);
        let restarted = match restarted {
            Some(handle) => handle,
            None => {
                tokio::time::sleep(secs(3)).await;
                world.node(n).partitions().find(partition).unwrap()
            }
        };

        let (_, leader) = world.wait_for_leader(partition).await;
        let _ = leader.transfer_leadership(restarted.replica()).await;
        tokio::time::sleep(secs(5)).await;
        let (_, leader) = world.wait_for_leader(partition).await;
        assert_eq!(leader.replica(), restarted.replica(), "the node with the wrong clock must be the leader");
        assert_eq!(values(&read(&leader, 0).await).len(), 10);

        // Once all nodes have that time, it is trusted.
        for server in world.servers.iter().enumerate().filter(|(other, _)| *other != n).map(|(_, server)| server) {
            server.env.jump_clock(30 * DAY_MS);
        }
        tokio::time::sleep(secs(5)).await;
        assert_eq!(leader.watermarks().log_start, 10);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_with_clock_ahead_of_its_peers_deletes_no_records_even_after_they_crash() {
    run_local(async {
        let mut world = World::with_config(3, 73, |config| config.retention.check_ms = 1_000).await;
        let partition = TopicPartition { topic: world.create_topic("alpha", 1, 1).await, partition: 0 };
        produce_with_retry(&world, partition, "kept").await;
        let (n, _) = world.wait_for_leader(partition).await;

        // The clock is wrong from the start, so the node sees no jump.
        world.crash(n);
        world.start(n).await;
        world.servers[n].env.jump_clock(30 * DAY_MS);
        let (_, leader) = world.wait_for_leader(partition).await;
        tokio::time::sleep(secs(5)).await;

        (0..3).filter(|other| *other != n).for_each(|other| world.crash(other));
        tokio::time::sleep(secs(10)).await;
        assert_eq!((leader.watermarks().log_start, leader.watermarks().role), (0, Role::Leader));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retention_uses_append_time_not_producer_timestamp() {
    run_local(async {
        let world = World::with_config(1, 72, |config| config.retention.check_ms = 1_000).await;
        let settings = [("retention.ms", "20000"), ("message.timestamp.after.max.ms", "-1")];
        let topic = world.create_topic_with_settings("alpha", 1, 1, &settings).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (_, leader) = world.wait_for_leader(partition).await;

        let now = i64::try_from(EPOCH_MS).unwrap();
        for timestamp in [now + 365 * DAY_MS, now - 10 * DAY_MS, 0, now] {
            produce_raw(world.node(0), topic, batch_with_timestamp(timestamp, "x")).await.unwrap();
        }

        tokio::time::sleep(secs(15)).await;
        produce_raw(world.node(0), topic, batch_with_timestamp(now, "later")).await.unwrap();
        assert_eq!(leader.watermarks().log_start, 0);
        assert_eq!(
            leader.resolve_position(Position::Time(now + DAY_MS)).await.unwrap().offset,
            0,
            "lookup by time must use the records' timestamps"
        );

        tokio::time::sleep(secs(10)).await;
        assert_eq!(leader.watermarks().log_start, 4, "a future timestamp must not delay retention");
        tokio::time::sleep(secs(15)).await;
        assert_eq!(leader.watermarks().log_start, 5);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn produce_errors_for_future_timestamp_and_oversized_batch_name_the_exceeded_setting() {
    run_local(async {
        let world = World::new(1, 73).await;
        let topic = world.create_topic_with_settings("alpha", 1, 1, &[("max.batch.bytes", "2048")]).await;
        world.wait_for_leader(TopicPartition { topic, partition: 0 }).await;
        let now = i64::try_from(EPOCH_MS).unwrap();
        let hour = 3_600_000;

        produce_raw(world.node(0), topic, batch_with_timestamp(now + hour / 2, "somewhat ahead")).await.unwrap();
        for timestamp in [now + 2 * hour, now * 1_000_000] {
            let (code, message) =
                produce_raw(world.node(0), topic, batch_with_timestamp(timestamp, "x")).await.unwrap_err();
            assert!(
                code == Code::BadBatch && message.contains("message.timestamp.after.max.ms of 3600000"),
                "{message}"
            );
        }

        let (code, message) =
            produce_raw(world.node(0), topic, batch_with_timestamp(now, &"x".repeat(4_096))).await.unwrap_err();
        assert!(code == Code::BatchTooLarge && message.contains("max.batch.bytes of 2048"), "{message}");
        produce_raw(world.node(0), topic, batch_with_timestamp(now, &"x".repeat(1_024))).await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn deleted_topic_outlasts_a_wrong_clock_on_any_one_node() {
    run_local(async {
        let world = World::new(3, 75).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        tokio::time::sleep(secs(5)).await;
        let is_recoverable = || world.node(0).controller().metadata().is_recoverable(topic);

        world.servers[0].env.jump_clock(-30 * DAY_MS);
        let caller = highwater_broker::security::auth::Caller::in_process();
        let delete = api::DeleteTopic { name: "alpha".parse().unwrap(), id: None };
        world.node(0).gateway().broker().for_caller(caller).handle_request(delete.into()).await.unwrap();
        world.servers[0].env.jump_clock(30 * DAY_MS);

        for server in &world.servers {
            for jump_ms in [30 * DAY_MS, -30 * DAY_MS] {
                server.env.jump_clock(jump_ms);
                tokio::time::sleep(secs(5)).await;
                assert!(is_recoverable());
            }
        }
        world.servers.iter().for_each(|server| server.env.jump_clock(DAY_MS));
        tokio::time::sleep(secs(5)).await;
        assert!(!is_recoverable());
    })
    .await;
}
