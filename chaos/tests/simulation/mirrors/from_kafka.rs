//! Mirrors of a Kafka broker, with the faults that other mirroring tools have had.

mod checks;
mod old_sources;
mod promotion;

use super::*;
use highwater::{
    GroupName, NewTopic, Position, Record,
    client::{ClusterChange, ErrorCode, MirrorConfig, MirrorPlan, MirrorState, Promotion, PromotionMode},
    testing::{AmqpMessage, AmqpSession, RocketmqConnection},
    types::{TransactionOutcome, security::AclFilter},
};
use highwater_chaos::scripted_kafka::{GROUP_AUTHORIZATION_FAILED, Kafka, Log, TOPIC_AUTHORIZATION_FAILED, URL};
use highwater_protocol::construct;
use tokio::time::Instant;

const BILLING: GroupName = GroupName::from_static("billing");

struct Fixture {
    cluster: TestCluster,
    kafka: Kafka,
    client: Client,
    admin: Admin,
}

fn with_kafka(nodes: u16, partitions: usize, test: impl AsyncFnOnce(&Fixture)) {
    on_cluster(nodes, async |cluster| {
        let client = cluster.client().await;
        test(&Fixture { cluster, kafka: Kafka::start("orders", partitions), admin: client.admin(), client }).await;
    });
}

impl Fixture {
    async fn create(&self) {
        let plan = self.admin.create_mirror(MIRROR, MirrorConfig::new(URL, ["order*"])).await.unwrap();
        assert_eq!(plan.blockers, [""; 0]);
        self.copied().await;
    }

    async fn check(&self) -> MirrorPlan {
        self.admin.check_mirror(MIRROR, MirrorConfig::new(URL, ["order*"])).await.unwrap()
    }

    async fn copied(&self) -> MirrorStatus {
        wait_until_copied(&self.admin).await.unwrap()
    }

    /// Returns the offsets of the committed records, each of which must have its offset as its value.
    async fn offsets(&self) -> Vec<u64> {
        let records = read(&self.client, &ORDERS).await.unwrap();
        records
            .iter()
            .for_each(|(_, offset, value)| assert!(value.starts_with(&offset.to_string()), "{offset}: {value}"));
        records.into_iter().map(|(_, offset, _)| offset).collect()
    }

    async fn problem(&self) -> String {
        wait_for_status(&self.admin, |status| !status.all_problems().is_empty())
            .await
            .unwrap()
            .all_problems()
            .join("\n")
    }

    async fn log_start(&self) -> u64 {
        self.admin.list_offsets(&ORDERS, Position::Earliest).await.unwrap()[&0]
    }

    async fn wait_for_committed(&self, offset: u64) {
        let has_offset =
            async || (self.admin.committed(&BILLING, &ORDERS).await.ok()?.get(&0) == Some(&offset)).then_some(());
        wait_for(&format!("offset {offset}"), has_offset).await.unwrap();
    }

    async fn restart_all(&self) {
        self.cluster.nodes().for_each(|node| self.cluster.lose_power(node));
        for node in self.cluster.nodes() {
            self.cluster.start(node).await;
        }
    }

    async fn blockers(&self) -> String {
        self.admin.promote_mirror(MIRROR, Promotion::default()).await.unwrap().blockers.join("\n")
    }
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

#[test]
fn records_keep_their_offsets_across_gaps_transactions_and_restarts() {
    with_kafka(3, 1, async |it| {
        it.kafka.log(0).start = 101;
        it.kafka.log(0).end = 100;
        it.kafka.log(0).append(3, "");
        it.kafka.log(0).append_in_transaction(7, 2);
        it.kafka.log(0).append_in_transaction(8, 1);
        it.kafka.log(0).end_transaction(7, TransactionOutcome::Abort);
        it.create().await;
        it.restart_all().await;
        // An open transaction of the source must outlast the check for orphans.
        sleep(Duration::from_secs(60)).await;
        assert_eq!(
            it.copied().await.topics[0].partitions[0].open_transactions,
            [(highwater::types::ProducerId(8), 105)]
        );

        it.kafka.log(0).end_transaction(8, TransactionOutcome::Commit);
        it.kafka.log(0).end += 1_000_000_000;
        let end = it.kafka.log(0).end;
        it.kafka.log(0).elect(end);
        it.kafka.log(0).append_compacted(1, 5);
        let status = it.copied().await;
        assert_eq!(it.offsets().await, [101, 102, 105, 1_000_000_108]);
        assert_eq!((status.topics[0].partitions[0].end, status.all_problems()), (1_000_000_114, vec![]));
    });
}

#[test]
fn topics_partitions_settings_and_acls_follow_but_deletions_do_not() {
    with_kafka(1, 1, async |it| {
        it.kafka.create("other", 1);
        it.kafka.topic().configs.extend([("retention.ms", "-1"), ("remote.storage.enable", "true")]);
        it.kafka.state().readers = vec!["User:alice", "User:CN=bob,O=shop"];
        let plan = it.admin.check_mirror(MIRROR, MirrorConfig::new(URL, ["order*", "typo"])).await.unwrap();
        for note in ["remote.storage.enable is not copied", "typo matches no topic", "CN=bob"] {
            assert_contains(&plan.notes.join("\n"), note);
        }
        assert_eq!((plan.topics.len(), it.admin.topics().await.unwrap().len()), (1, 0));
        it.create().await;

        it.kafka.create("orders.eu", 2);
        it.kafka.topic().logs.push(Log::default());
        it.kafka.topic().configs.insert("cleanup.policy", "compact");
        it.kafka.state().readers = vec!["User:carol"];
        sleep(Duration::from_secs(10)).await;
        let topics = it.admin.topics().await.unwrap();
        let sizes: Vec<_> = topics.iter().map(|topic| (topic.name.as_str(), topic.partitions.len())).collect();
        assert_eq!(sizes, [("orders", 2), ("orders.eu", 2)]);
        let settings: Vec<_> = topics[0].settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(settings, ["cleanup.policy=compact", "retention.ms=unlimited"]);
        let acls = it.admin.acls(AclFilter::default()).await.unwrap();
        assert_eq!(Vec::from_iter(acls.iter().map(|acl| acl.principal.to_string())), ["User:carol"]);

        it.kafka.state().topics.remove("orders.eu");
        assert_contains(&it.problem().await, "orders.eu/0 and 1 more: stalled: the source no longer has the topic");
        assert_eq!(it.admin.topics().await.unwrap().len(), 2);
    });
}

#[test]
fn mirrored_topic_rejects_writers_and_an_existing_topic_blocks_the_mirror() {
    with_kafka(1, 1, async |it| {
        it.admin.create_topic(NewTopic::new(ORDERS)).await.unwrap();
        let plan = it.admin.create_mirror(MIRROR, MirrorConfig::new(URL, ["*"])).await.unwrap();
        assert_contains(&plan.blockers[0], "has a topic of that name already");
        assert_eq!(status(&it.admin).await, None);

        it.admin.delete_topic(&ORDERS).await.unwrap();
        it.create().await;
        let error = it.cluster.client().await.publish(Record::new(ORDERS, "x")).await.unwrap_err();
        assert_contains(&error.to_string(), "read-only copy in mirror dr");
        let error = it.admin.alter_topic(&ORDERS, Vec::new(), 9).await.unwrap_err();
        assert_eq!(error.error_code(), Some(ErrorCode::MIRRORED_TOPIC));
        assert_contains(&it.admin.delete_mirror(MIRROR, false).await.unwrap_err().to_string(), "promote it first");

        it.admin.delete_mirror(MIRROR, true).await.unwrap();
        it.client.publish(Record::new(ORDERS, "0")).await.unwrap();
    });
}

#[test]
fn log_start_follows_an_idle_source_and_never_passes_it() {
    with_kafka(3, 1, async |it| {
        it.kafka.topic().configs.extend([("retention.ms", "1000"), ("retention.bytes", "1")]);
        it.kafka.log(0).append(10, "");
        it.create().await;
        it.kafka.log(0).start = 4;
        it.copied().await;
        assert_eq!(it.log_start().await, 4);

        it.kafka.log(0).elect(10);
        it.cluster.kill(it.cluster.leader(&ORDERS, 0).await);
        sleep(Duration::from_secs(90)).await;
        assert_eq!(it.offsets().await, [4, 5, 6, 7, 8, 9]);
    });
}

#[test]
fn records_lost_to_retention_are_reported_until_acknowledged() {
    with_kafka(1, 1, async |it| {
        it.kafka.log(0).append(5, "");
        it.create().await;
        it.admin.pause_mirror(MIRROR).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        it.kafka.log(0).append(10, "");
        it.kafka.log(0).start = 13;
        sleep(Duration::from_secs(60)).await;
        assert_eq!((it.offsets().await.len(), status(&it.admin).await.unwrap().all_problems()), (5, vec![]));

        it.admin.resume_mirror(MIRROR).await.unwrap();
        assert_contains(
            &it.problem().await,
            "orders/0: the source removed the offsets 5 to 12 before they were copied",
        );
        it.restart_all().await;
        assert_eq!(it.copied().await.topics[0].partitions[0].lost, [(5, 13)]);
        assert_contains(&it.blockers().await, "offsets 5 to 12");
        assert_eq!(it.offsets().await, [13, 14]);

        it.admin.resume_mirror(MIRROR).await.unwrap();
        assert_eq!(it.blockers().await, "");
    });
}

#[test]
fn lag_beyond_the_retention_of_tombstones_is_reported() {
    with_kafka(1, 1, async |it| {
        it.kafka.topic().configs.extend([("cleanup.policy", "compact"), ("delete.retention.ms", "60000")]);
        it.kafka.log(0).append(1, "");
        it.create().await;
        sleep(Duration::from_secs(100)).await;
        it.kafka.log(0).append_compacted(1, 3);
        assert_eq!(it.copied().await.all_problems(), [""; 0]);

        it.kafka.state().is_down = true;
        it.kafka.log(0).append_compacted(1, 3);
        sleep(Duration::from_secs(100)).await;
        it.kafka.state().is_down = false;
        assert_contains(&it.copied().await.all_problems().join("\n"), "may have missed tombstones");
    });
}

#[test]
fn unclean_election_stops_the_partition_and_resync_keeps_its_records() {
    with_kafka(1, 2, async |it| {
        it.kafka.log(0).append(2, "");
        it.kafka.log(0).append(2, " lost");
        it.kafka.log(1).append(1, "");
        it.create().await;
        // The new leader has more records than the mirror, so the offsets alone show nothing.
        it.kafka.log(0).elect(2);
        it.kafka.log(0).append(3, " new");
        assert_contains(&it.problem().await, "orders/0: stopped: from offset 2 on, the records differ");
        it.kafka.log(1).append(1, "");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(it.offsets().await, [0, 1, 2, 3, 0, 1]);

        assert_eq!(it.admin.resync_mirror(MIRROR, &[ORDERS]).await.unwrap().blockers, [""; 0]);
        assert_eq!(it.copied().await.all_problems(), [""; 0]);
        let client = it.cluster.client().await;
        assert_eq!(read(&client, &ORDERS).await.unwrap()[2..5], [2, 3, 4].map(|at| (0, at, format!("{at} new"))));
        let side_topic = read(&client, &"orders.unmirrored".parse().unwrap()).await.unwrap();
        assert_eq!(side_topic, [2, 3].map(|at| (0, at, format!("{at} lost"))));
    });
}

#[test]
fn recreated_topic_is_never_appended_to_the_old_one() {
    with_kafka(1, 1, async |it| {
        it.kafka.log(0).append(2, "");
        it.create().await;
        it.kafka.create("orders", 1);
        it.kafka.log(0).append(5, " new");
        assert_contains(&it.problem().await, "deleted and created again");
        assert_eq!(it.offsets().await, [0, 1]);

        it.admin.resync_mirror(MIRROR, &[ORDERS]).await.unwrap();
        assert_eq!(it.copied().await.topics[0].partitions[0].end, 5);
        assert_eq!(read(&it.client, &"orders.unmirrored".parse().unwrap()).await.unwrap().len(), 2);
    });
}

#[test]
fn stalled_link_shows_in_health_and_metrics() {
    with_kafka(3, 1, async |it| {
        it.create().await;
        it.kafka.state().is_down = true;
        sleep(Duration::from_secs(70)).await;
        assert_contains(&it.problem().await, "orders/0: stalled: cannot reach the Kafka broker at kafka:9092");
        let health = it.admin.cluster_health().await.unwrap();
        assert!(!health.is_healthy() && health.mirror_problems.iter().any(|it| it.contains("stalled")), "{health:?}");
        let metrics = it.cluster.node(it.cluster.leader(&ORDERS, 0).await).unwrap().metrics();
        let age =
            metrics.lines().find_map(|line| line.strip_prefix("highwater_mirror_fetch_age_seconds{mirror=\"dr\"} "));
        assert!(age.unwrap().parse::<u64>().unwrap() > 60, "{age:?}");

        it.kafka.state().is_down = false;
        wait_for("health", async || it.admin.cluster_health().await.ok().filter(|health| health.is_healthy()))
            .await
            .unwrap();
    });
}

#[test]
fn group_offsets_stay_within_the_copy_and_never_rewind_a_group_that_has_moved() {
    with_kafka(1, 1, async |it| {
        it.kafka.log(0).append(10, "");
        it.kafka.state().offsets.insert("billing", 25);
        it.create().await;
        it.wait_for_committed(10).await;
        it.kafka.state().offsets.insert("billing", 3);
        it.wait_for_committed(3).await;

        let mut consumer = it.client.consumer().subscribe(BILLING, [ORDERS]).await.unwrap();
        let records =
            wait_for("records", async || consumer.poll(Duration::from_secs(1)).await.ok().filter(|it| !it.is_empty()));
        assert_eq!(records.await.unwrap()[0].offset, 3);
        consumer.commit().await.unwrap();
        consumer.close().await.unwrap();
        it.kafka.state().offsets.insert("billing", 5);
        it.restart_all().await;
        wait_for_status(&it.admin, |status| status.notes.iter().any(|note| note.ends_with("own offsets: billing")))
            .await
            .unwrap();
        it.wait_for_committed(10).await;
    });
}

#[test]
fn promotion_waits_for_a_quiet_source_and_then_watches_it() {
    with_kafka(3, 1, async |it| {
        it.create().await;
        let grow = async {
            loop {
                it.kafka.log(0).append(1, "");
                sleep(Duration::from_secs(2)).await;
            }
        };
        tokio::select! {
            () = grow => {}
            blockers = it.blockers() => assert_contains(&blockers, "orders/0: the source is still changing"),
        }
        it.kafka.log(0).append_in_transaction(7, 1);
        assert_contains(&it.blockers().await, "producer 7 has a transaction open");
        it.kafka.log(0).end_transaction(7, TransactionOutcome::Commit);
        it.kafka.state().is_down = true;
        assert_contains(
            &it.admin.promote_mirror(MIRROR, Promotion::default()).await.unwrap_err().to_string(),
            "--force",
        );

        it.kafka.state().is_down = false;
        it.copied().await;
        it.kafka.state().offsets.insert("billing", 2);
        assert_eq!(it.blockers().await, "");
        assert_eq!(it.admin.committed(&BILLING, &ORDERS).await.unwrap()[&0], 2);
        let end = it.kafka.log(0).end.unsigned_abs();
        assert_eq!(it.client.publish(Record::new(ORDERS, "here")).await.unwrap().offset, Some(end));

        it.kafka.log(0).append(2, "");
        assert_contains(&it.problem().await, &format!("the source has the offsets {end} to {}", end + 1));
        assert_eq!(read(&it.client, &ORDERS).await.unwrap().last().unwrap().2, "here");
    });
}

#[test]
fn forced_promotion_of_one_topic_reports_the_loss_and_aborts_open_transactions() {
    with_kafka(1, 1, async |it| {
        it.kafka.create("orders.eu", 1);
        it.kafka.log(0).append_in_transaction(7, 2);
        it.kafka.log(0).append(1, "");
        it.create().await;
        it.kafka.state().is_down = true;

        let promotion = construct!(Promotion { mode: PromotionMode::Forced, topics: vec![ORDERS] });
        let notes = it.admin.promote_mirror(MIRROR, promotion).await.unwrap().notes.join("\n");
        assert_contains(&notes, "the copy ends at (partition:offset) 0:3");
        assert_contains(&notes, "orders/0 from offset 0");
        assert_eq!(it.client.publish(Record::new(ORDERS, "4")).await.unwrap().offset, Some(4));
        assert_eq!(it.offsets().await, [2, 4]);
        let states: Vec<_> = status(&it.admin).await.unwrap().topics.iter().map(|topic| topic.state).collect();
        assert_eq!(states, [MirrorState::Promoted, MirrorState::Mirroring]);
    });
}

#[test]
fn throttle_limits_the_rate() {
    with_kafka(1, 1, async |it| {
        (0..200).for_each(|_| it.kafka.log(0).append(1, &"x".repeat(10_000)));
        let started = Instant::now();
        let config = construct!(MirrorConfig { throttle: 100_000, ..MirrorConfig::new(URL, ["orders"]) });
        it.admin.create_mirror(MIRROR, config).await.unwrap();
        it.copied().await;
        assert!((19..26).contains(&started.elapsed().as_secs()), "2 MB took {:?} of virtual time", started.elapsed());
    });
}

#[test]
fn bad_batch_stops_only_its_partition_and_names_the_offset() {
    let faults: [(usize, u8, &str); 4] = [
        (16, 1, "format 0 or 1 at offset 1 is invalid: its checksum is wrong"),
        (16, 9, "is malformed"),
        (8, 0x7f, "and the limit is"),
        (70, 0xff, "is invalid"),
    ];
    with_kafka(1, faults.len() + 1, async |it| {
        it.create().await;
        for (partition, (position, byte, _)) in faults.iter().enumerate() {
            let mut log = it.kafka.log(partition);
            (0..3).for_each(|_| log.append(1, " of a partition"));
            log.batches[1].1[*position] = *byte;
        }
        sleep(Duration::from_secs(2)).await;
        it.kafka.log(faults.len()).append(2, "");
        sleep(Duration::from_secs(2)).await;

        let partitions = status(&it.admin).await.unwrap().topics.remove(0).partitions;
        for (partition, (.., cause)) in partitions.iter().zip(faults) {
            assert_contains(partition.problem.as_ref().unwrap(), "stopped: the source's ");
            assert_contains(partition.problem.as_ref().unwrap(), " at offset 1 ");
            assert_contains(partition.problem.as_ref().unwrap(), cause);
        }
        assert_eq!(it.offsets().await, [0, 0, 0, 0, 0, 1]);
    });
}

#[test]
fn corrupted_responses_never_stop_a_node_change_a_record_or_take_much_memory() {
    // The whole simulation runs on this thread, and its disk is in memory too.
    let peak = |is_corrupted| allocation_counter::measure(|| mirror_responses(is_corrupted)).bytes_max;
    let (intact, corrupted) = (peak(false), peak(true));
    println!("peak memory: {intact} bytes, and {corrupted} with corrupted responses");
    assert!(intact.max(corrupted) < 128 << 20, "the node has taken more than 128 MiB");
    assert!(corrupted < intact + (64 << 20), "corruption has raised the peak from {intact} to {corrupted} bytes");
}

fn mirror_responses(is_corrupted: bool) {
    with_kafka(1, 2, async |it| {
        it.kafka.state().offsets.insert("billing", 1);
        it.kafka.state().readers = vec!["User:alice"];
        it.create().await;

        let mut random = 1_u64;
        it.kafka.state().corruption = Some(Box::new(move |response| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let [kind, byte, high, low, ..] = random.to_be_bytes();
            let position = usize::from(u16::from_be_bytes([high, low])) % response.len();
            match kind % 8 {
                _ if !is_corrupted => {}
                0 => response[position] = byte,
                1 => response[position..].iter_mut().take(4).for_each(|it| *it = 0xff),
                2 => response[position] ^= 1 << (byte % 8),
                _ => {}
            }
        }));
        for _ in 0..600 {
            it.kafka.log(0).append(2, "");
            sleep(Duration::from_millis(500)).await;
        }

        assert_eq!(it.cluster.nodes().find_map(|node| it.cluster.stopped(node)), None);
        it.kafka.state().corruption = None;
        sleep(Duration::from_secs(40)).await;
        // A source that lies about its offsets is followed, but not silently.
        let status = status(&it.admin).await.unwrap();
        if status.all_problems().is_empty() {
            assert_eq!(it.offsets().await, Vec::from_iter(0..1_200));
        }
    });
}

#[test]
fn offsets_reach_a_group_that_has_members_or_was_deleted_here() {
    with_kafka(1, 1, async |it| {
        it.kafka.create("orders.eu", 1);
        it.kafka.log(0).append(10, "");
        it.kafka.state().offsets.insert("billing", 2);
        it.create().await;
        it.wait_for_committed(2).await;
        it.admin.delete_group(&BILLING).await.unwrap();
        it.wait_for_committed(2).await;

        let _member = it.client.consumer().subscribe(BILLING, ["orders.eu".parse().unwrap()]).await.unwrap();
        it.kafka.state().offsets.insert("billing", 6);
        assert_eq!(it.blockers().await, "");
        assert_eq!(it.admin.committed(&BILLING, &ORDERS).await.unwrap()[&0], 6);
    });
}

#[test]
fn stall_by_the_throttle_is_explained_and_ends_with_it() {
    with_kafka(1, 1, async |it| {
        it.kafka.topic().configs.insert("max.message.bytes", "52428800");
        let config = MirrorConfig::new(URL, ["orders"]);
        it.admin
            .create_mirror(MIRROR, construct!(MirrorConfig { throttle: 16 << 10, ..config.clone() }))
            .await
            .unwrap();
        it.copied().await;
        (0..2).for_each(|_| it.kafka.log(0).append(1, &"x".repeat(1_000_000)));
        assert_contains(&it.problem().await, "the throttle is too low");

        it.admin.alter_mirror(MIRROR, config).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        assert_eq!(it.offsets().await, [0, 1]);
        let settings = it.admin.describe_topic(&ORDERS).await.unwrap().settings;
        assert_eq!(settings, [("max.batch.bytes".into(), (32 << 20).to_string())]);
    });
}

#[test]
fn promoted_mirror_reports_new_partitions_and_keeps_a_deleted_topic_deleted() {
    with_kafka(1, 1, async |it| {
        let promoted: TopicName = "orders.eu".parse().unwrap();
        it.kafka.create("orders.eu", 1);
        it.create().await;
        it.admin.promote_mirror(MIRROR, construct!(Promotion { topics: vec![promoted.clone()] })).await.unwrap();
        it.admin.delete_topic(&promoted).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(it.admin.topics().await.unwrap().len(), 1);

        assert_eq!(it.blockers().await, "");
        it.kafka.topic().logs.push(Log::default());
        it.kafka.create("orders.us", 1);
        assert_contains(&it.problem().await, "that this cluster lacks: orders, orders.us");
    });
}

#[test]
fn rocketmq_and_jms_clients_read_a_mirrored_topic_and_cannot_write() {
    with_kafka(1, 1, async |it| {
        it.create().await;
        let node = it.cluster.node(highwater::NodeId(1)).unwrap();
        let session = AmqpSession::connect(node.local_amqp(), "app", Some(&ORDERS)).await.unwrap();
        let jms = session.subscribe(&ORDERS, "news").await.unwrap();
        let mut rocketmq = RocketmqConnection::new(node.local_rocketmq(), ORDERS, 0);

        it.kafka.log(0).append(1, "");
        assert_eq!(rocketmq.pull(0, 5_000).await.unwrap(), [(0, "0".into())]);
        assert_eq!(jms.receive(1, Duration::from_secs(5)).await.unwrap()[0].body(), b"0");
        rocketmq.send(&["x".into()], it.cluster.now_ms()).await.unwrap_err();
        let error =
            jms.send(vec![AmqpMessage { to: ORDERS, group: String::new(), body: "x".into() }]).await.unwrap_err();
        assert_contains(&error.to_string(), "read-only copy");
        assert_eq!(it.offsets().await, [0]);
    });
}

#[test]
fn copying_continues_while_replicas_move() {
    with_kafka(4, 2, async |it| {
        it.create().await;
        let drain = it.admin.change_cluster(ClusterChange::Drain(it.cluster.leader(&ORDERS, 0).await));
        let grow = async {
            for _ in 0..100 {
                it.kafka.log(0).append(1, "");
                sleep(Duration::from_millis(50)).await;
            }
        };
        futures_util::future::join(drain, grow).await.0.unwrap();
        assert_eq!(it.copied().await.all_problems(), [""; 0]);
        assert_eq!(it.offsets().await, Vec::from_iter(0..100));
    });
}
