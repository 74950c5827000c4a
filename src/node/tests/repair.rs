//! Tests of faulty and failed replicas. A replica that has lost data on which Raft's safety depends never votes, and is
//! replaced.

use super::*;
use highwater_broker::controller::machine::{ReplicaCaughtUp, ReplicaFaulty, ReplicaState, VotersChanged};
use highwater_raft::{GroupId, ReplicaId, disk::Disk as _};

/// Crashes a node and restarts it with an empty disk.
pub(super) async fn restart_with_empty_disk(world: &mut World, n: usize) {
    world.crash(n);
    let env = Env::simulated(world.seed + 77 + n as u64, EPOCH_MS, TaskSet::default());
    world.servers[n].disk = SimDisk::new(env, SimLimits::default());
    world.start(n).await;
}

/// Waits until all writes are on disk and followed by a later one, so that damage to them cannot pass for a torn write.
pub(super) async fn wait_until_sealed() {
    tokio::time::sleep(secs(1)).await;
}

/// Returns the id of the replica that the metadata assigns to node `n`, for each Raft group.
pub(super) fn replicas_of(world: &World, n: usize) -> BTreeMap<GroupId, ReplicaId> {
    let node = world.node(n);
    let metadata = node.controller().metadata();
    metadata.hosted_by(node.id()).map(|(group, _, replica)| (group, replica.id)).collect()
}

/// Waits until every node sees only healthy voters and observers in all groups, and returns how long that took.
pub(super) async fn wait_until_healthy(world: &World) -> Duration {
    let started = Instant::now();
    let is_healthy = |node: &Node| {
        let metadata = node.controller().metadata();
        let mut replicas = metadata.groups.values().flat_map(|placement| &placement.replicas);
        replicas.all(|replica| matches!(replica.state, ReplicaState::Voter | ReplicaState::Observer))
            && node.controller().replica_health().all_problems().is_empty()
    };
    within_secs(120, async {
        while !world.running_nodes().all(is_healthy) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    started.elapsed()
}

/// Waits until the first node's metadata no longer lists the replica.
async fn wait_until_replaced(world: &World, group: GroupId, replica: ReplicaId) {
    within_secs(60, async {
        while world.node(0).controller().metadata().groups[&group].replica(replica).is_some() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

/// Waits until a node's replica serves all `expected` records.
pub(super) async fn wait_until_served(world: &World, n: usize, partition: TopicPartition, expected: &[String]) {
    wait_until_served_from(world, n, partition, 0, expected).await;
}

/// Waits until a node's replica, whose log starts at `start`, serves the `expected` records from there on.
pub(super) async fn wait_until_served_from(
    world: &World,
    n: usize,
    partition: TopicPartition,
    start: usize,
    expected: &[String],
) {
    within_secs(60, async {
        loop {
            let handle = world.node(n).partitions().find(partition);
            if let Some(handle) = handle.filter(|handle| handle.watermarks().high_watermark >= expected.len() as u64) {
                let mut found = Vec::new();
                while start + found.len() < expected.len() {
                    match try_read(&handle, (start + found.len()) as u64).await {
                        Some(served) => found.extend(served),
                        None => break,
                    }
                }
                if start + found.len() == expected.len() {
                    assert_eq!(handle.watermarks().log_start, start as u64);
                    assert_eq!(found, expected[start..]);
                    return;
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}

pub(super) async fn try_read(handle: &Handle, offset: u64) -> Option<Vec<String>> {
    match handle.read(offset, 1 << 20) {
        ReadResult::Cached(served) => Some(values(&served)),
        ReadResult::FromDisk(served) => Some(values(&within_secs(5, served).await.ok()?)),
        ReadResult::Empty | ReadResult::Rejected(_) => None,
    }
}

/// Produces `count` records, numbered from `from` and padded with `bytes` bytes, and returns their values.
pub(super) async fn produce_padded(
    world: &World,
    partition: TopicPartition,
    from: usize,
    count: usize,
    bytes: usize,
) -> Vec<String> {
    let values: Vec<String> = (from..from + count).map(|n| format!("value {n:06} {}", "x".repeat(bytes))).collect();
    for value in &values {
        produce_with_retry(world, partition, value).await;
    }
    values
}

/// Flips a bit in the last occurrence of `bytes` in the write-ahead log of node `n`.
pub(super) fn flip_wal_bit(world: &World, n: usize, bytes: &[u8]) {
    let (path, position) = find_in_wal(world, n, bytes);
    world.servers[n].disk.flip_bit(&path, position, 2);
}

/// Returns the file and the position of the last occurrence of `bytes` in the write-ahead log of node `n`.
pub(super) fn find_in_wal(world: &World, n: usize, bytes: &[u8]) -> (String, u64) {
    let disk = &world.servers[n].disk;
    let is_wal = |path: &String| path.starts_with("wal/") && path.ends_with(".wal");
    let files = disk.files().into_iter().map(|(path, _)| path).filter(is_wal);
    let locate = |path: String| {
        let content = disk.content(&path)?;
        Some((path, content.windows(bytes.len()).rposition(|window| window == bytes)? as u64))
    };
    files.filter_map(locate).next_back().expect("the bytes are in the write-ahead log")
}

/// Crashes nodes, and damages their last vote in a Raft group, which makes their replicas faulty.
pub(super) async fn crash_with_damaged_votes(world: &mut World, nodes: &[usize], group: GroupId) {
    const VOTE: &[u8] = b"the last vote";
    for n in nodes {
        world.node(*n).directory().group(group).unwrap().save_vote(VOTE.into(), Box::new(drop));
    }
    wait_until_sealed().await;
    for n in nodes {
        world.crash(*n);
        flip_wal_bit(world, *n, VOTE);
        world.servers[*n].disk.lose_wal_summaries();
    }
}

pub(super) async fn start_cluster_with_partition(seed: u64) -> (World, TopicPartition) {
    let world = World::new(3, seed).await;
    let topic = world.create_topic("alpha", 1, 3).await;
    let partition = TopicPartition { topic, partition: 0 };
    world.wait_for_leader(partition).await;
    (world, partition)
}

pub(super) fn group_of(world: &World, partition: TopicPartition) -> GroupId {
    world.running_nodes().next().unwrap().controller().metadata().group_of(partition).unwrap()
}

#[tokio::test(start_paused = true)]
async fn wiped_node_rejoins_with_new_replica_ids() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(21).await;
        let mut expected = produce_padded(&world, partition, 0, 20, 10).await;
        let before = replicas_of(&world, 2);

        restart_with_empty_disk(&mut world, 2).await;
        expected.extend(produce_padded(&world, partition, 20, 5, 10).await);
        within_secs(60, world.node(2).serving()).await;
        let elapsed = wait_until_healthy(&world).await;
        eprintln!("healthy again after {elapsed:?}");

        let after = replicas_of(&world, 2);
        assert_eq!(before.keys().collect::<Vec<_>>(), after.keys().collect::<Vec<_>>());
        assert!(before.iter().all(|(group, replica)| after[group] != *replica), "replica ids must not be reused");
        wait_until_served(&world, 2, partition, &expected).await;

        // The new replica votes: with another node down, the remaining two still commit.
        world.crash(0);
        produce_padded(&world, partition, 25, 5, 10).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_vote_in_wal_causes_only_the_affected_replica_to_be_replaced() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(22).await;
        let expected = produce_padded(&world, partition, 0, 20, 10).await;
        wait_until_sealed().await;
        let before = replicas_of(&world, 1);

        let group = group_of(&world, partition);
        crash_with_damaged_votes(&mut world, &[1], group).await;
        world.start(1).await;
        within_secs(60, world.node(1).serving()).await;

        let started = Instant::now();
        wait_until_replaced(&world, group, before[&group]).await;
        wait_until_healthy(&world).await;
        eprintln!("healthy again after {:?}", started.elapsed());

        let after = replicas_of(&world, 1);
        let changed: Vec<_> = before.iter().filter(|(group, replica)| after[group] != **replica).collect();
        assert_eq!(changed, [(&group, &before[&group])]);
        wait_until_served(&world, 1, partition, &expected).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn damaged_wal_frame_metadata_without_a_summary_causes_all_local_replicas_to_be_replaced() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(23).await;
        let expected = produce_padded(&world, partition, 0, 20, 10).await;
        wait_until_sealed().await;
        let before = replicas_of(&world, 1);

        world.crash(1);
        let disk = &world.servers[1].disk;
        let (path, position) = disk
            .files()
            .into_iter()
            .filter(|(path, _)| path.ends_with(".wal"))
            .find_map(|(path, _)| {
                let content = disk.content(&path)?;
                let position = content.windows(12).position(|window| window == b"value 000007")? as u64;
                Some((path, position / 4_096 * 4_096 + 20))
            })
            .unwrap();
        (1..3).for_each(|bit| disk.flip_bit(&path, position, bit));
        disk.lose_wal_summaries();

        world.start(1).await;
        within_secs(60, world.node(1).serving()).await;
        wait_until_healthy(&world).await;

        let after = replicas_of(&world, 1);
        assert!(before.iter().all(|(group, replica)| after[group] != *replica), "{before:?} {after:?}");
        wait_until_served(&world, 1, partition, &expected).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn missing_newest_wal_file_causes_all_local_replicas_to_be_replaced() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(24).await;
        let expected = produce_padded(&world, partition, 0, 40, 64 << 10).await;
        // The last topic is recorded only in the newest file: no remaining file mentions it.
        let late = TopicPartition { topic: world.create_topic("late", 1, 3).await, partition: 0 };
        let late_values = produce_padded(&world, late, 0, 3, 10).await;
        wait_until_sealed().await;
        let before = replicas_of(&world, 1);

        world.crash(1);
        let server = &mut world.servers[1];
        // Restarts the simulated disk, which the crash has stopped, so that a file can be removed from it.
        server.disk = server.disk.restart_keeping_unsynced(Env::simulated(5, EPOCH_MS, TaskSet::default()));
        let mut wal: Vec<_> =
            server.disk.files().into_iter().map(|(path, _)| path).filter(|path| path.ends_with(".wal")).collect();
        assert!(wal.len() > 1, "{wal:?}");
        server.disk.remove(&wal.pop().unwrap()).await.unwrap();
        server.disk.sync_directory("wal").await.unwrap();

        world.start(1).await;
        within_secs(60, world.node(1).serving()).await;
        wait_until_healthy(&world).await;

        let after = replicas_of(&world, 1);
        assert!(before.iter().all(|(group, replica)| after[group] != *replica), "{before:?} {after:?}");
        wait_until_served(&world, 1, partition, &expected).await;
        wait_until_served(&world, 1, late, &late_values).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn partition_with_majority_of_replicas_damaged_is_reported_offline() {
    run_local(async {
        let (mut world, partition) = start_cluster_with_partition(27).await;
        produce_padded(&world, partition, 0, 20, 10).await;
        wait_until_sealed().await;
        let group = group_of(&world, partition);

        crash_with_damaged_votes(&mut world, &[1, 2], group).await;
        for n in [1, 2] {
            world.start(n).await;
        }
        for n in [1, 2] {
            within_secs(60, world.node(n).serving()).await;
        }

        within_secs(60, async {
            while !world.running_nodes().all(|node| node.controller().metadata().groups[&group].is_offline()) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
        for (n, node) in world.running_nodes().enumerate() {
            let handle = node.partitions().find(partition);
            assert!(
                handle.is_none_or(|handle| handle.watermarks().role != Role::Leader),
                "node {n} leads the offline partition"
            );
        }

        // The rest of the cluster keeps working.
        let topic = world.create_topic("beta", 1, 3).await;
        produce_padded(&world, TopicPartition { topic, partition: 0 }, 0, 3, 10).await;
    })
    .await;
}

/// Two nodes start with empty directories, as when their disks were not mounted; then one of them gets its original
/// directory back, which brings the partition online again.
#[tokio::test(start_paused = true)]
async fn offline_partition_recovers_when_a_wiped_node_gets_its_original_data_directory_back() {
    run_local(async {
        let mut world = World::new(5, 35).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let mut expected = produce_padded(&world, partition, 0, 20, 10).await;
        wait_until_sealed().await;
        let group = group_of(&world, partition);

        let placed = world.node(0).controller().metadata().groups[&group].nodes();
        let [.., first, second] = placed[..] else { panic!("{placed:?}") };
        let [first, second] = [first, second].map(|node| node.0 as usize - 1);
        for restored in [first, second] {
            let original_disk = world.servers[restored].disk.clone();
            world.crash(second);
            restart_with_empty_disk(&mut world, first).await;
            restart_with_empty_disk(&mut world, second).await;
            within_secs(60, async {
                let is_offline = |node: &Node| {
                    node.controller().metadata().groups.get(&group).is_some_and(|placement| placement.is_offline())
                };
                while !world.running_nodes().all(is_offline) {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            })
            .await;

            world.crash(restored);
            world.servers[restored].disk = original_disk;
            world.start(restored).await;
            let more = produce_padded(&world, partition, expected.len(), 5, 10).await;
            expected.extend(more);

            wait_until_healthy(&world).await;
            for node in &placed {
                wait_until_served(&world, node.0 as usize - 1, partition, &expected).await;
            }
        }
    })
    .await;
}

/// The metadata and Raft name different voters, as when a change of voters is reported to the controller and then
/// undone by another leader.
#[tokio::test(start_paused = true)]
async fn leader_adds_voter_that_is_in_controller_metadata_but_missing_from_raft_membership() {
    run_local(async {
        let (world, partition) = start_cluster_with_partition(33).await;
        let group = group_of(&world, partition);
        let (leader, _) = world.wait_for_leader(partition).await;
        let node = (leader + 1) % 3;
        let controller = world.node(leader).controller();
        let lost = replicas_of(&world, node)[&group];

        let execute = |command| controller.execute(command, secs(5));
        execute(Command::ReplicaFaulty(ReplicaFaulty { group, replica: lost })).await.unwrap();
        let placement = || controller.metadata().groups[&group].clone();
        let voter = placement().replicas.iter().find(|r| r.state == ReplicaState::Learner).unwrap().id;
        execute(Command::ReplicaCaughtUp(ReplicaCaughtUp { group, replica: voter })).await.unwrap();
        let voters = placement().replicas.iter().map(|r| r.id).filter(|id| *id != lost).collect();
        execute(Command::VotersChanged(VotersChanged { group, voters })).await.unwrap();
        assert!(placement().replicas.iter().all(|r| r.state == ReplicaState::Voter));

        let members = || world.node(leader).0.manager.hosted_replicas()[&group].raft.role().borrow().members.clone();
        assert!(!members().contains_key(&voter), "Raft must not have the new voter yet");
        within_secs(30, async {
            while !members().get(&voter).is_some_and(|member| member.voter) || members().contains_key(&lost) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn panic_in_one_replica_does_not_affect_other_partitions_on_the_node() {
    run_local(async {
        let world = World::new(3, 28).await;
        let topic = world.create_topic("alpha", 2, 3).await;
        let partition = |partition| TopicPartition { topic, partition };
        let mut expected = produce_padded(&world, partition(0), 0, 5, 10).await;
        let mut other_values = produce_padded(&world, partition(1), 0, 5, 10).await;

        let (leader, handle) = world.wait_for_leader(partition(0)).await;
        let group = group_of(&world, partition(0));
        handle.panic();
        other_values.extend(produce_padded(&world, partition(1), 5, 5, 10).await);
        expected.extend(produce_padded(&world, partition(0), 5, 5, 10).await);

        // The failed replica is reopened from its disk.
        wait_until_served(&world, leader, partition(0), &expected).await;
        assert!(world.node(leader).0.manager.groups_in_backoff().is_empty());

        // After a second failure in quick succession the replica stays closed, and all nodes learn of that.
        world.node(leader).partitions().find(partition(0)).unwrap().panic();
        expected.extend(produce_padded(&world, partition(0), 10, 5, 10).await);
        within_secs(30, async {
            while !world.running_nodes().all(|node| {
                let health = node.controller().replica_health().problems_of(world.node(leader).id());
                health.get(&group) == Some(&highwater_broker::controller::ReplicaProblem::Failed)
            }) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;

        for n in 0..3 {
            // The failed replica is back after its back-off.
            wait_until_served(&world, n, partition(0), &expected).await;
            wait_until_served(&world, n, partition(1), &other_values).await;
        }
        wait_until_healthy(&world).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replica_that_fails_while_opening_is_reopened() {
    run_local(async {
        let world = World::new(3, 29).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let mut expected = produce_padded(&world, partition, 0, 5, 10).await;
        let group = group_of(&world, partition);
        let (n, _) = world.wait_for_leader(partition).await;

        let manager = &world.node(n).0.manager;
        let replica = manager.hosted_replicas()[&group].replica;
        let fail =
            || manager.handle_failure(crate::replicas::FailedReplica { group, replica, reason: "a test".into() });
        fail().await;
        // The second failure is reported while the replica is being reopened.
        let purpose = highwater_broker::controller::machine::GroupPurpose::Partition(partition);
        let (opened, ()) = tokio::join!(manager.replace(group, replica, purpose), fail());
        opened.unwrap();

        within_secs(5, async {
            while !manager.groups_in_backoff().contains(&group) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;

        expected.extend(produce_padded(&world, partition, 5, 5, 10).await);
        wait_until_served(&world, n, partition, &expected).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_controller_replica_is_reopened_even_if_its_node_has_stale_metadata() {
    run_local(async {
        let mut world = World::new(3, 31).await;
        let topic = world.create_topic("alpha", 2, 3).await;
        let partition = |partition| TopicPartition { topic, partition };
        let expected = produce_padded(&world, partition(0), 0, 5, 10).await;

        world.crash(2);
        world.start(2).await;
        // The controller's replica fails before it has learnt what was committed since its last checkpoint.
        let open = async {
            loop {
                let all = world.node(2).0.manager.hosted_replicas();
                match all.get(&highwater_broker::controller::CONTROLLER_GROUP) {
                    Some(hosted) => return hosted.replica,
                    None => tokio::time::sleep(Duration::from_millis(1)).await,
                }
            }
        };

        let replica = within_secs(10, open).await;
        assert!(world.node(2).controller().metadata().topic(topic).is_none(), "the metadata must still be stale");
        let failed_replica = || crate::replicas::FailedReplica {
            group: highwater_broker::controller::CONTROLLER_GROUP,
            replica,
            reason: "a test".into(),
        };
        world.node(2).0.manager.handle_failure(failed_replica()).await;

        within_secs(30, world.node(2).serving()).await;
        wait_until_served(&world, 2, partition(0), &expected).await;

        let later = world.create_topic("beta", 1, 3).await;
        let expected = produce_padded(&world, TopicPartition { topic: later, partition: 0 }, 0, 5, 10).await;
        wait_until_served(&world, 2, TopicPartition { topic: later, partition: 0 }, &expected).await;
        wait_until_healthy(&world).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_replicas_are_all_reopened_when_their_retry_delays_end_at_slightly_different_times() {
    run_local(async {
        let world = World::new(1, 61).await;
        let topic = world.create_topic("alpha", 8, 1).await;
        let groups: Vec<_> = (0..8).map(|partition| group_of(&world, TopicPartition { topic, partition })).collect();
        let manager = &world.node(0).0.manager;
        let all_reopened = async || {
            while groups.iter().any(|group| !manager.hosted_replicas().contains_key(group)) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };

        // All replicas fail together, repeatedly; each one's back-off ends slightly after that of the one before.
        for delay_secs in [0, 10, 20, 40] {
            within_secs(10, all_reopened()).await;
            highwater_raft::clock::advance_on_read(Some((delay_secs, Duration::from_micros(600))));
            for group in &groups {
                let replica = manager.hosted_replicas()[group].replica;
                manager
                    .handle_failure(crate::replicas::FailedReplica { group: *group, replica, reason: "a test".into() })
                    .await;
            }
            within_secs(delay_secs + 5, all_reopened()).await;
            highwater_raft::clock::advance_on_read(None);
        }
    })
    .await;
}

/// A stub in place of a Raft group's state machine, which acknowledges restores from a checkpoint and ignores all other
/// events.
struct StubOwner;

impl highwater_raft::group::Owner for StubOwner {
    fn event(&self, event: highwater_raft::group::Event) {
        if let highwater_raft::group::Event::Restore { done, .. } = event {
            let _ = done.send(Ok(()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replica_that_fails_to_open_is_retried_with_backoff() {
    run_local(async {
        let world = World::new(1, 63).await;
        let topic = world.create_topic("alpha", 1, 1).await;
        let partition = TopicPartition { topic, partition: 0 };
        world.wait_for_leader(partition).await;
        let node = world.node(0);
        let group = group_of(&world, partition);
        let manager = &node.0.manager;
        let replica = manager.hosted_replicas()[&group].replica;

        manager.close(group).await;
        // The manager cannot open the replica while another owner has it open.
        let other_owner = node.0.host.open(group, replica, Arc::new(StubOwner)).await.unwrap();
        manager.request_reconcile();
        within_secs(5, async {
            while !manager.groups_in_backoff().contains(&group) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;

        other_owner.close().await;
        world.wait_for_leader(partition).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replica_serves_reads_again_after_the_future_closing_it_is_dropped_midway() {
    run_local(async {
        let world = World::new(1, 64).await;
        let topic = world.create_topic("alpha", 1, 1).await;
        let partition = TopicPartition { topic, partition: 0 };
        let expected = produce_padded(&world, partition, 0, 3, 10).await;
        let manager = &world.node(0).0.manager;
        let group = group_of(&world, partition);
        assert!(futures_util::FutureExt::now_or_never(manager.close(group)).is_none());
        assert!(!manager.hosted_replicas().contains_key(&group));
        wait_until_served(&world, 0, partition, &expected).await;
    })
    .await;
}
