//! Tests that retention frees every replica's disk and is reported to readers.

use super::*;
use highwater_broker::partition::FetchError;
use highwater_protocol::api;

const BATCH_BYTES: usize = 32 << 10;

/// Configures small log files and segments, so that a little load creates many of them, and a retention check every
/// second.
fn use_small_files(config: &mut Config) {
    config.log.wal_file_bytes = 256 << 10;
    config.log.segment_bytes = 128 << 10;
    config.retention.check_ms = 1_000;
}

/// Returns the total size in bytes of the segments of a partition's replica.
fn segment_bytes(server: &Server, handle: &Handle) -> u64 {
    segment_files::bytes(&server.disk, &format!("groups/{:016x}-", handle.group().0))
}

async fn wait_until(description: &str, mut done: impl FnMut() -> Result<(), String>) {
    for _ in 0..600 {
        if done().is_ok() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("timed out after a minute waiting until {description}: {}", done().unwrap_err());
}

fn ensure(condition: bool, details: impl std::fmt::Debug) -> Result<(), String> {
    condition.then_some(()).ok_or_else(|| format!("{details:?}"))
}

fn replicas(world: &World, partition: TopicPartition) -> Vec<(&Server, Handle)> {
    let found = |server: &Server| server.node.as_ref()?.partitions().find(partition);
    world.servers.iter().filter_map(|server| Some((server, found(server)?))).collect()
}

fn large_value(n: usize) -> String {
    format!("{n:08}").repeat(BATCH_BYTES / 8)
}

#[tokio::test(start_paused = true)]
async fn size_retention_deletes_segments_on_every_replica() {
    run_local(async {
        const RETENTION_BYTES: u64 = 300 << 10;
        let mut world = World::with_config(3, 21, use_small_files).await;
        let limit = RETENTION_BYTES.to_string();
        let settings = [("retention.bytes", limit.as_str()), ("retention.ms", "-1")];
        let topic = world.create_topic_with_settings("alpha", 1, 3, &settings).await;
        let partition = TopicPartition { topic, partition: 0 };
        for n in 0..64 {
            assert_eq!(produce_with_retry(&world, partition, &large_value(n)).await.base_offset, Some(n as u64));
        }

        // At least the limit is retained, and at most one more segment plus the records that are not in segments yet.
        let small_enough = |world: &World| {
            let all = replicas(world, partition).into_iter();
            let all: Vec<_> =
                all.map(|(server, handle)| (segment_bytes(server, &handle), handle.watermarks().log_start)).collect();
            let is_within_limits = |(bytes, start): &(u64, u64)| {
                *bytes <= RETENTION_BYTES + (256 << 10)
                    && (64 - start) * BATCH_BYTES as u64 >= RETENTION_BYTES
                    && *start > 32
            };
            ensure(all.len() == 3 && all.iter().all(is_within_limits), &all)
        };
        wait_until("old segments are deleted on all replicas", || small_enough(&world)).await;

        let (_, leader) = world.wait_for_leader(partition).await;
        let start = leader.watermarks().log_start;
        match leader.read(start - 1, 1 << 20) {
            ReadResult::Rejected(FetchError::OutOfRange { offset, log_start }) => {
                assert_eq!((offset, log_start), (start - 1, start));
            }
            _ => panic!("deleted records must not be served"),
        }
        assert_eq!(leader.resolve_position(Position::Earliest).await.unwrap().offset, start);

        for n in 0..3 {
            world.crash(n);
        }
        for n in 0..3 {
            world.start(n).await;
        }

        let (_, leader) = world.wait_for_leader(partition).await;
        assert!(leader.watermarks().log_start >= start, "the log start must not decrease");
        let mut next_offset = leader.watermarks().log_start;
        while next_offset < 64 {
            let served = read(&leader, next_offset).await;
            assert_eq!(values(&served[..1])[0], large_value(usize::try_from(next_offset).unwrap()));
            next_offset = served[0].end_offset;
        }
        wait_until("the limit holds after the restart", || small_enough(&world)).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn records_kept_under_unlimited_retention_expire_once_topic_gets_a_retention_time() {
    run_local(async {
        let world = World::with_config(1, 23, |config| {
            use_small_files(config);
            config.retention.ms = highwater_broker::config::RetentionLimit(None);
        })
        .await;
        let topic = world.create_topic("alpha", 1, 1).await;
        let partition = TopicPartition { topic, partition: 0 };
        for n in 0..32 {
            produce_with_retry(&world, partition, &large_value(n)).await;
        }

        let (_, leader) = world.wait_for_leader(partition).await;
        tokio::time::sleep(secs(10)).await;
        assert_eq!(leader.watermarks().log_start, 0, "unlimited retention must keep all records");

        let before = segment_bytes(&world.servers[0], &leader);
        let alter = highwater_broker::controller::machine::AlterTopic {
            name: "alpha".parse().unwrap(),
            partitions: 0,
            settings: vec![("retention.ms".into(), Some("60000".into()))],
            avoid: Default::default(),
        };
        world.node(0).controller().execute(Command::AlterTopic(alter), secs(20)).await.unwrap();

        wait_until("all records expire", || ensure(leader.watermarks().log_start == 32, leader.watermarks())).await;
        let remaining_bytes = || segment_bytes(&world.servers[0], &leader);
        wait_until("their segments are deleted", || ensure(remaining_bytes() <= 128 << 10, remaining_bytes())).await;
        assert!(before > 4 * (128 << 10), "{before} bytes were in segments");
        assert_eq!(produce(&leader, AckLevel::Quorum, "next").await.unwrap().base_offset, Some(32));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn group_coordinator_deletes_old_segments_of_its_log_after_many_offset_commits() {
    run_local(async {
        let world = World::with_config(1, 25, use_small_files).await;
        world.create_topic("alpha", 1, 1).await;
        let node = world.node(0);
        let member = super::groups::join_group(node).await;
        let mut response = api::HeartbeatAnswer::default();
        while response.assigned.is_empty() {
            response = super::groups::send_heartbeat(node, &member, &response).await;
        }

        let assigned = response.assigned[0].clone();
        for n in 0..400_u64 {
            let commit = api::Commit {
                group: "readers".parse().unwrap(),
                member: Some(member.member.clone()),
                generation: response.generation,
                sequence: n + 1,
                offsets: vec![api::CommitOffset {
                    topic: assigned.topic,
                    partition: assigned.partition,
                    offset: n,
                    leader_epoch: 1,
                    metadata: "m".repeat(2_048),
                }],
            };
            node.groups().commit(commit).await.unwrap();
            if n % 20 == 0 {
                response = super::groups::send_heartbeat(node, &member, &response).await;
            }
        }

        let coordinator = node.groups().coordinator_of(&"readers".parse().unwrap()).0;
        let directory = format!("groups/{:016x}-", coordinator.0);
        let files = || -> Vec<_> {
            let all = world.servers[0].disk.files().into_iter();
            all.filter(|(path, _)| path.starts_with(&directory) && path.ends_with(".seg")).collect()
        };
        wait_until("sealed segments are deleted", || {
            ensure(files().len() == 1 && !files()[0].0.contains("/0000000000000000-"), files())
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn log_of_the_controller_is_cut_long_before_a_segment_is_full() {
    use highwater_broker::controller::machine::AlterTopic;
    run_local(async {
        let mut world = World::with_config(1, 91, |config| {
            config.cluster.home_groups = 1;
            config.retention.check_ms = 100;
        })
        .await;
        world.create_topic("alpha", 1, 1).await;

        // Each change takes a block of the segment.
        let mut largest = 0;
        for change in 0..400 {
            let settings = vec![("retention.ms".into(), Some((1_000_000 + change).to_string()))];
            let alter =
                AlterTopic { name: "alpha".parse().unwrap(), partitions: 0, settings, avoid: Default::default() };
            reassignments::execute(&world, Command::AlterTopic(alter)).await;
            tokio::time::sleep(Duration::from_millis(110)).await;
            largest = largest.max(segment_files::bytes(&world.servers[0].disk, "groups/0000000000000000-"));
        }
        assert!((1 << 19..5 << 18).contains(&largest), "the controller's segments reached {largest} bytes");

        world.crash(0);
        world.start(0).await;
        within_secs(30, world.node(0).serving()).await;
        world.create_topic("beta", 1, 1).await;
    })
    .await;
}
