//! Tests of feature levels, and of changes that are made one node at a time.

use super::{storage_reports::admin_of, *};
use highwater_broker::{config::Raft, controller::machine::RaiseFeatureLevel};
use highwater_protocol::{advice::Advice as _, limits::FEATURE_LEVEL};
use highwater_raft::log::DIRECTORY_VERSION;

/// Returns a cluster that was founded at feature level 3, and whose nodes have then been upgraded.
async fn upgraded_cluster() -> World {
    let mut world = World::stopped(3, 5, |config| config.node.rack = format!("rack-{}", config.node.id));
    for n in 0..3 {
        world.start(n).await;
        world.node(n).controller().replica_health().set_feature_level(world.node(n).id(), 3);
    }
    for n in 0..3 {
        tokio::time::sleep(secs(5)).await;
        world.crash(n);
        world.start(n).await;
    }
    world.create_topic_with_settings("jobs", 1, 3, &[("queue.workers", "")]).await;
    assert_level(&world, 3, 2).await;
    world
}

async fn assert_level(world: &World, level: u32, directory_version: u16) {
    tokio::time::sleep(secs(10)).await;
    for node in world.running_nodes() {
        assert_eq!((node.controller().feature_level(), node.directory().version()), (level, directory_version));
        let status = admin_of(node).await.cluster_health().await.unwrap().upgrade.unwrap();
        assert_eq!((status.feature_level, status.is_finalized()), (level, level == FEATURE_LEVEL));
    }
}

#[tokio::test(start_paused = true)]
async fn new_cluster_starts_finalized() {
    run_local(async { assert_level(&World::new(3, 3).await, FEATURE_LEVEL, DIRECTORY_VERSION).await }).await;
}

#[tokio::test(start_paused = true)]
async fn upgrade_is_finalized_on_request_once_all_nodes_run() {
    run_local(async {
        let mut world = upgraded_cluster().await;
        world.crash(2);
        tokio::time::sleep(secs(5)).await;
        let error = admin_of(world.node(0)).await.finalize_upgrade().await.unwrap_err();
        assert!(error.to_string().contains("node 3 is unreachable"), "{error}");
        let error = world.node(0).controller().ensure_feature_level(FEATURE_LEVEL, secs(5)).await.unwrap_err();
        assert!(error.message.contains("node 3 is unreachable"), "{error:?}");

        world.start(2).await;
        assert_level(&world, 3, 2).await;
        for _ in 0..2 {
            assert!(admin_of(world.node(0)).await.finalize_upgrade().await.unwrap().is_finalized());
        }
        assert_level(&world, FEATURE_LEVEL, DIRECTORY_VERSION).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_that_restarts_without_a_quorum_knows_that_the_upgrade_was_finalized() {
    run_local(async {
        let mut world = upgraded_cluster().await;
        admin_of(world.node(0)).await.finalize_upgrade().await.unwrap();
        tokio::time::sleep(secs(1)).await;
        (0..3).for_each(|n| world.crash(n));
        world.start(2).await;
        assert_eq!(world.node(2).controller().finalized_level(), FEATURE_LEVEL);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn finalizing_stores_the_roles_that_names_implied() {
    run_local(async {
        let world = upgraded_cluster().await;
        let cases = [
            ("orders", ("queue.jms", ""), "protocol=jms"),
            ("prices", ("queue.jms.durable.a", ""), "protocol=jms"),
            ("events", ("queue.pack", "dead=pack.rmq-dlq"), "protocol=rocketmq"),
            ("mail.rmq-retry", ("retention.ms", "1000"), "role=retries"),
            ("tasks.workers.dead", ("queue.dlq", ""), "role=dead-letters"),
            ("alerts.jms.dead", ("queue.dlq", ""), "protocol=dead-letters"),
            ("invoices", ("max.batch.bytes", "17039360"), "jms.destination="),
        ];
        let admin = admin_of(world.node(0)).await;
        let has = async |topic: &str, role: &str| {
            let settings = admin.describe_topic(&topic.parse().unwrap()).await.unwrap().settings;
            settings.iter().any(|(name, value)| format!("{name}={value}").contains(role))
        };
        for (topic, setting, role) in cases {
            world.create_topic_with_settings(topic, 1, 3, &[setting]).await;
            assert!(!has(topic, role).await, "{topic}");
        }

        admin.finalize_upgrade().await.unwrap();
        assert_level(&world, FEATURE_LEVEL, DIRECTORY_VERSION).await;
        for (topic, _, role) in cases {
            assert!(has(topic, role).await, "{topic}");
        }
        assert!(!has("jobs", "protocol=").await && !has("jobs", "role=").await);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_that_once_ran_a_later_release_does_not_finalize_the_upgrade() {
    run_local(async {
        let mut world = upgraded_cluster().await;
        let node = world.node(2);
        crate::upgrade::store_baseline(node.directory(), FEATURE_LEVEL).await.unwrap();
        world.crash(2);
        world.start(2).await;
        assert_level(&world, 3, 2).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn use_of_a_new_feature_raises_the_level() {
    run_local(async {
        let world = upgraded_cluster().await;
        admin_of(world.node(0)).await.set_catch_up_throttle(Some(0)).await.unwrap();
        assert_level(&world, 4, 3).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_stops_at_a_feature_level_that_its_release_lacks() {
    run_local(async {
        let world = World::new(1, 91).await;
        let raise = Command::RaiseFeatureLevel(RaiseFeatureLevel { level: FEATURE_LEVEL + 1 });
        world.node(0).controller().execute(raise, secs(5)).await.unwrap_err();
        let error = within_secs(30, world.node(0).run()).await.unwrap_err();
        assert!(error.to_string().contains("install the release that the other nodes run"), "{error}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_rejects_the_directory_of_a_later_release_and_leaves_it_unchanged() {
    run_local(async {
        let mut world = World::new(1, 92).await;
        world.node(0).directory().raise_version(DIRECTORY_VERSION + 1).await;
        world.crash(0);

        let tasks = TaskSet::default();
        let builder = world.servers[0].boot(Env::simulated(1, EPOCH_MS, tasks.clone()), tasks.clone());
        let disk = &world.servers[0].disk;
        let contents = || Vec::from_iter(disk.files().into_iter().map(|(path, _)| (disk.content(&path), path)));
        let before = contents();
        let error = tasks.tag(builder.start()).await.unwrap_err();
        assert!(error.advice().contains("run the release that wrote"), "{error}");
        assert!(contents() == before);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn raft_settings_change_one_node_at_a_time_under_load() {
    run_local(async {
        let slow = Raft {
            heartbeat_ms: 1_000,
            suspicion_ms: 2_500,
            election_ms_min: 2_500,
            election_ms_max: 4_000,
            rank_step_ms: 750,
            transfer_ms: 2_500,
        };
        let mut world = World::new(3, 59).await;
        let topic = world.create_topic("alpha", 3, 3).await;
        let partitions = [0, 1, 2].map(|partition| TopicPartition { topic, partition });
        let mut acknowledged = Vec::new();
        let mut load = async |world: &World| {
            for partition in partitions.repeat(15) {
                let value = acknowledged.len().to_string();
                let produced = within_secs(20, produce_with_retry(world, partition, &value)).await;
                acknowledged.push((partition, produced.base_offset.unwrap(), value));
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };

        for settings in [slow, Raft::default()] {
            for n in 0..3 {
                // A node with an empty disk compares its config with those of the others.
                if n == 1 {
                    world.wipe(n)
                } else {
                    world.crash(n)
                }
                load(&world).await;
                world.servers[n].config.raft = settings.clone();
                world.start(n).await;
                load(&world).await;
                within_secs(30, world.node(n).serving()).await;
            }
        }

        for (partition, offset, value) in acknowledged {
            let (_, leader) = world.wait_for_leader(partition).await;
            assert_eq!(values(&read(&leader, offset).await)[0], value);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn deleted_topic_has_no_grace_period_before_an_upgrade_is_finalized_and_says_so() {
    run_local(async {
        let world = upgraded_cluster().await;
        let admin = admin_of(world.node(0)).await;
        let jobs = "jobs".parse().unwrap();
        admin.delete_topic(&jobs).await.unwrap();

        let list = admin.deleted_topics().await.unwrap();
        assert!(list.topics.is_empty() && list.warnings[0].contains("finalized upgrade"), "{list:?}");
        assert!(admin.undelete_topic(&jobs, None, None).await.unwrap_err().to_string().contains("finalized upgrade"));
        assert_level(&world, 3, 2).await;
    })
    .await;
}
