//! Tests of damaged disks and failed replicas. Damage is reported and repaired from peers; damaged data is never
//! served, and a damaged replica never votes.

use super::*;
use crate::controller::machine::{ReplicaCaughtUp, ReplicaFaulty, ReplicaState, Swapped};
use highwater_raft::{GroupId, ReplicaId, disk::Disk as _};

/// Crashes a node and restarts it with an empty disk.
pub(super) async fn wipe(world: &mut World, n: usize) {
    world.crash(n);
    let env = Env::simulated(world.seed + 77 + n as u64, EPOCH_MS, TaskSet::default());
    world.slots[n].disk = SimDisk::new(env, SimLimits::default());
    world.start(n).await;
}

/// Waits until all writes are on disk and followed by a later one, so that damage to them cannot pass for a torn write.
pub(super) async fn seal() {
    tokio::time::sleep(secs(1)).await;
}

/// Returns the id of the replica that the metadata assigns to node `n`, for each Raft group.
pub(super) fn replicas_of(world: &World, n: usize) -> BTreeMap<GroupId, ReplicaId> {
    let node = world.node(n);
    let metadata = node.controller().metadata();
    metadata.hosted_by(node.id()).map(|(group, _, replica)| (group, replica.id)).collect()
}

/// Waits until every node sees only healthy voters and observers in all groups, and returns how long that took.
pub(super) async fn whole(world: &World) -> Duration {
    let begun = Instant::now();
    let is_sound = |node: &Node| {
        let metadata = node.controller().metadata();
        let mut replicas = metadata.groups.values().flat_map(|placement| &placement.replicas);
        replicas.all(|replica| matches!(replica.state, ReplicaState::Voter | ReplicaState::Observer))
            && node.controller().replica_health().all().is_empty()
    };
    within(120, async {
        while !world.alive().all(is_sound) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    begun.elapsed()
}

/// Waits until the first node's metadata no longer lists the replica.
async fn replaced(world: &World, group: GroupId, replica: ReplicaId) {
    within(60, async {
        while world.node(0).controller().metadata().groups[&group].replica(replica).is_some() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

/// Waits until a node's replica serves all `expected` records.
async fn serves(world: &World, n: usize, partition: TopicPartition, expected: &[String]) {
    serves_from(world, n, partition, 0, expected).await;
}

/// Waits until a node's replica, whose log starts at `start`, serves the `expected` records from there on.
async fn serves_from(world: &World, n: usize, partition: TopicPartition, start: usize, expected: &[String]) {
    within(60, async {
        loop {
            let handle = world.node(n).partitions().find(partition);
            if let Some(handle) = handle.filter(|handle| handle.marks().high_watermark >= expected.len() as u64) {
                let mut found = Vec::new();
                while start + found.len() < expected.len() {
                    match try_read(&handle, (start + found.len()) as u64).await {
                        Some(served) => found.extend(served),
                        None => break,
                    }
                }
                if start + found.len() == expected.len() {
                    assert_eq!(handle.marks().log_start, start as u64);
                    assert_eq!(found, expected[start..]);
                    return;
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}

async fn try_read(handle: &Handle, offset: u64) -> Option<Vec<String>> {
    match handle.read(offset, 1 << 20) {
        Read::Hot(served) => Some(values(&served)),
        Read::Cold(served) => Some(values(&within(5, served).await.ok()?)),
        Read::Empty | Read::Refused(_) => None,
    }
}

/// Produces `count` records, numbered from `from` and padded with `bytes` bytes, and returns their values.
pub(super) async fn fill(
    world: &World,
    partition: TopicPartition,
    from: usize,
    count: usize,
    bytes: usize,
) -> Vec<String> {
    let values: Vec<String> = (from..from + count).map(|n| format!("value {n:06} {}", "x".repeat(bytes))).collect();
    for value in &values {
        produce_surely(world, partition, value).await;
    }
    values
}

/// Flips a bit in the last occurrence of `bytes` in the write-ahead log of node `n`.
pub(super) fn flip(world: &World, n: usize, bytes: &[u8]) {
    let disk = &world.slots[n].disk;
    let is_wal = |path: &String| path.starts_with("wal/") && path.ends_with(".wal");
    let files = disk.files().into_iter().map(|(path, _)| path).filter(is_wal);
    let locate = |path: String| {
        let content = disk.content(&path)?;
        Some((path, content.windows(bytes.len()).rposition(|window| window == bytes)? as u64))
    };
    let (path, at) = files.filter_map(locate).next_back().expect("the bytes are in the write-ahead log");
    disk.flip_bit(&path, at, 2);
}

async fn cluster(seed: u64) -> (World, TopicPartition) {
    let world = World::new(3, seed).await;
    let topic = world.topic("alpha", 1, 3).await;
    let partition = TopicPartition { topic, partition: 0 };
    world.leader(partition).await;
    (world, partition)
}

fn group_of(world: &World, partition: TopicPartition) -> GroupId {
    world.node(0).controller().metadata().group_of(partition).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_wiped_node_comes_back_under_new_replica_ids() {
    local(async {
        let (mut world, partition) = cluster(21).await;
        let mut expected = fill(&world, partition, 0, 20, 10).await;
        let before = replicas_of(&world, 2);

        wipe(&mut world, 2).await;
        expected.extend(fill(&world, partition, 20, 5, 10).await);
        within(60, world.node(2).serving()).await;
        let took = whole(&world).await;
        eprintln!("healthy again after {took:?}");

        let after = replicas_of(&world, 2);
        assert_eq!(before.keys().collect::<Vec<_>>(), after.keys().collect::<Vec<_>>());
        assert!(before.iter().all(|(group, replica)| after[group] != *replica), "replica ids must not be reused");
        serves(&world, 2, partition, &expected).await;

        // The new replica votes: with another node down, the remaining two still commit.
        world.crash(0);
        fill(&world, partition, 25, 5, 10).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_record_costs_its_replica_and_no_other() {
    local(async {
        let (mut world, partition) = cluster(22).await;
        let expected = fill(&world, partition, 0, 20, 10).await;
        seal().await;
        let before = replicas_of(&world, 1);

        world.crash(1);
        flip(&world, 1, b"value 000007");
        world.start(1).await;
        within(60, world.node(1).serving()).await;

        let group = group_of(&world, partition);
        let began = Instant::now();
        replaced(&world, group, before[&group]).await;
        whole(&world).await;
        eprintln!("healthy again after {:?}", began.elapsed());

        let after = replicas_of(&world, 1);
        let changed: Vec<_> = before.iter().filter(|(group, replica)| after[group] != **replica).collect();
        assert_eq!(changed, [(&group, &before[&group])]);
        serves(&world, 1, partition, &expected).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_directory_of_a_frame_costs_all_replicas_of_the_node() {
    local(async {
        let (mut world, partition) = cluster(23).await;
        let expected = fill(&world, partition, 0, 20, 10).await;
        seal().await;
        let before = replicas_of(&world, 1);

        world.crash(1);
        let disk = &world.slots[1].disk;
        let (path, at) = disk
            .files()
            .into_iter()
            .filter(|(path, _)| path.ends_with(".wal"))
            .find_map(|(path, _)| {
                let content = disk.content(&path)?;
                let at = content.windows(12).position(|window| window == b"value 000007")? as u64;
                Some((path, at / 4_096 * 4_096 + 20))
            })
            .unwrap();
        disk.flip_bit(&path, at, 1);

        world.start(1).await;
        within(60, world.node(1).serving()).await;
        whole(&world).await;

        let after = replicas_of(&world, 1);
        assert!(before.iter().all(|(group, replica)| after[group] != *replica), "{before:?} {after:?}");
        serves(&world, 1, partition, &expected).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_log_without_its_newest_file_is_not_taken_for_a_shorter_one() {
    local(async {
        let (mut world, partition) = cluster(24).await;
        let expected = fill(&world, partition, 0, 40, 64 << 10).await;
        // The last topic is recorded only in the newest file: no remaining file mentions it.
        let late = TopicPartition { topic: world.topic("late", 1, 3).await, partition: 0 };
        let of_late = fill(&world, late, 0, 3, 10).await;
        seal().await;
        let before = replicas_of(&world, 1);

        world.crash(1);
        let slot = &mut world.slots[1];
        // Restarts the simulated disk, which the crash has stopped, so that a file can be removed from it.
        slot.disk = slot.disk.restart_keeping_unsynced(Env::simulated(5, EPOCH_MS, TaskSet::default()));
        let mut wal: Vec<_> =
            slot.disk.files().into_iter().map(|(path, _)| path).filter(|path| path.ends_with(".wal")).collect();
        assert!(wal.len() > 1, "{wal:?}");
        slot.disk.remove(&wal.pop().unwrap()).await.unwrap();
        slot.disk.sync_directory("wal").await.unwrap();

        world.start(1).await;
        within(60, world.node(1).serving()).await;
        whole(&world).await;

        let after = replicas_of(&world, 1);
        assert!(before.iter().all(|(group, replica)| after[group] != *replica), "{before:?} {after:?}");
        serves(&world, 1, partition, &expected).await;
        serves(&world, 1, late, &of_late).await;
    })
    .await;
}

/// Produces until every node has several segments and retired write-ahead log files, and returns the values.
async fn segments(world: &World, partition: TopicPartition) -> Vec<String> {
    let expected = fill(world, partition, 0, 120, 64 << 10).await;
    within(60, async {
        while world.slots.iter().any(|slot| {
            let of_group = format!("groups/{:016x}", group_of(world, partition).0);
            slot.disk.files().iter().filter(|(path, _)| path.starts_with(&of_group) && path.ends_with(".seg")).count()
                < 3
        }) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    seal().await;
    expected
}

/// Returns the path and length of the partition's first file on node `n` whose name ends with `suffix`.
fn file_of(world: &World, n: usize, partition: TopicPartition, end: &str) -> (String, u64) {
    let of_group = format!("groups/{:016x}", group_of(world, partition).0);
    let files = world.slots[n].disk.files();
    files.into_iter().find(|(path, _)| path.starts_with(&of_group) && path.ends_with(end)).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_damaged_segment_is_fetched_from_a_peer_and_costs_nobody_its_vote() {
    local(async {
        let (mut world, partition) = cluster(25).await;
        let expected = segments(&world, partition).await;
        let before = replicas_of(&world, 2);
        let (path, len) = file_of(&world, 2, partition, ".seg");

        // After the restart the node has none of the segment in memory.
        world.crash(2);
        world.slots[2].disk.flip_bit(&path, len / 2, 0);
        world.start(2).await;
        within(60, world.node(2).serving()).await;

        let end = expected.len() as u64;
        let there = || world.node(2).partitions().find(partition).filter(|h| h.marks().high_watermark >= end);
        let handle = within(60, async {
            loop {
                match there() {
                    Some(handle) => return handle,
                    None => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
        })
        .await;

        let mut refused = false;
        for offset in 0..30 {
            match handle.read(offset, 1) {
                Read::Cold(served) => match within(5, served).await {
                    Ok(served) => assert_eq!(values(&served)[0], expected[usize::try_from(offset).unwrap()]),
                    Err(error) => refused |= error.to_string().contains("damaged"),
                },
                Read::Hot(served) => panic!("offset {offset} is in memory: {} batches", served.len()),
                Read::Empty => panic!("offset {offset} is at the log end"),
                Read::Refused(error) => panic!("offset {offset}: {error}"),
            }
        }
        assert!(refused, "damaged data must not be served");

        serves(&world, 2, partition, &expected).await;
        whole(&world).await;
        assert_eq!(replicas_of(&world, 2), before);
        assert!(world.slots[2].disk.files().iter().all(|(path, _)| !path.ends_with(".damaged")));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_checkpoint_costs_its_replica() {
    const TRIMMED: usize = 60;
    for end in ["/restart", ".base"] {
        local(async {
            let (mut world, partition) = cluster(26).await;
            let expected = segments(&world, partition).await;
            let group = group_of(&world, partition);
            let before = replicas_of(&world, 1);

            let (path, len) = file_of(&world, 1, partition, end);
            if end == ".base" {
                // The base checkpoint is needed only once the segments before it are removed.
                let handle = world.leader(partition).await.1;
                handle.propose(crate::partition::machine::Trim { offset: TRIMMED as u64 }.command());
                for n in 0..3 {
                    let log = || world.node(n).0.manager.all()[&group].raft.clone();
                    within(20, async {
                        while world.node(n).partitions().find(partition).unwrap().marks().log_start < TRIMMED as u64 {
                            tokio::time::sleep(Duration::from_millis(50)).await;
                        }
                    })
                    .await;
                    log().compact(TRIMMED as u64).await.unwrap();
                }
                seal().await;
            }
            let (path, len) = if end == ".base" { file_of(&world, 1, partition, end) } else { (path, len) };

            world.crash(1);
            world.slots[1].disk.flip_bit(&path, len / 2, 3);
            world.start(1).await;
            within(60, world.node(1).serving()).await;

            replaced(&world, group, before[&group]).await;
            whole(&world).await;
            let after = replicas_of(&world, 1);
            assert_ne!(after[&group], before[&group], "{end}");
            serves_from(&world, 1, partition, if end == ".base" { TRIMMED } else { 0 }, &expected).await;
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn damage_on_a_majority_is_offline_and_says_so() {
    local(async {
        let (mut world, partition) = cluster(27).await;
        fill(&world, partition, 0, 20, 10).await;
        seal().await;
        let group = group_of(&world, partition);

        for n in [1, 2] {
            world.crash(n);
        }
        for n in [1, 2] {
            flip(&world, n, b"value 000007");
            world.start(n).await;
        }
        for n in [1, 2] {
            within(60, world.node(n).serving()).await;
        }

        within(60, async {
            while !world.alive().all(|node| node.controller().metadata().groups[&group].is_offline()) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
        for (n, node) in world.alive().enumerate() {
            let handle = node.partitions().find(partition);
            assert!(
                handle.is_none_or(|handle| handle.marks().role != Role::Leader),
                "node {n} leads the offline partition"
            );
        }

        // The rest of the cluster keeps working.
        let topic = world.topic("beta", 1, 3).await;
        fill(&world, TopicPartition { topic, partition: 0 }, 0, 3, 10).await;
    })
    .await;
}

/// Two nodes start with empty directories, as when their disks were not mounted; then one of them gets its original
/// directory back, which brings the partition online again.
#[tokio::test(start_paused = true)]
async fn a_directory_that_is_back_ends_offline() {
    local(async {
        let mut world = World::new(5, 35).await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let mut expected = fill(&world, partition, 0, 20, 10).await;
        seal().await;
        let group = group_of(&world, partition);

        let placed = world.node(0).controller().metadata().groups[&group].nodes();
        let [.., first, second] = placed[..] else { panic!("{placed:?}") };
        let [first, second] = [first, second].map(|node| node.0 as usize - 1);
        for back in [first, second] {
            let kept = world.slots[back].disk.clone();
            world.crash(second);
            wipe(&mut world, first).await;
            wipe(&mut world, second).await;
            within(60, async {
                let is_offline = |node: &Node| {
                    node.controller().metadata().groups.get(&group).is_some_and(|placement| placement.is_offline())
                };
                while !world.alive().all(is_offline) {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            })
            .await;

            world.crash(back);
            world.slots[back].disk = kept;
            world.start(back).await;
            let more = fill(&world, partition, expected.len(), 5, 10).await;
            expected.extend(more);

            whole(&world).await;
            for node in &placed {
                serves(&world, node.0 as usize - 1, partition, &expected).await;
            }
        }
    })
    .await;
}

/// The metadata and Raft name different voters, as when a change of voters is reported to the controller and then
/// undone by another leader.
#[tokio::test(start_paused = true)]
async fn a_voter_that_raft_does_not_have_becomes_one() {
    local(async {
        let (world, partition) = cluster(33).await;
        let group = group_of(&world, partition);
        let (leader, _) = world.leader(partition).await;
        let node = (leader + 1) % 3;
        let controller = world.node(leader).controller();
        let lost = replicas_of(&world, node)[&group];

        let tell = |command| controller.execute(command, secs(5));
        tell(Command::ReplicaFaulty(ReplicaFaulty { group, replica: lost })).await.unwrap();
        let placement = || controller.metadata().groups[&group].clone();
        let voter = placement().replicas.iter().find(|r| r.state == ReplicaState::Learner).unwrap().id;
        tell(Command::ReplicaCaughtUp(ReplicaCaughtUp { group, replica: voter })).await.unwrap();
        let voters = placement().replicas.iter().map(|r| r.id).filter(|id| *id != lost).collect();
        tell(Command::Swapped(Swapped { group, voters })).await.unwrap();
        assert!(placement().replicas.iter().all(|r| r.state == ReplicaState::Voter));

        let members = || world.node(leader).0.manager.all()[&group].raft.role().borrow().members.clone();
        assert!(!members().contains_key(&voter), "Raft must not have the new voter yet");
        within(30, async {
            while !members().get(&voter).is_some_and(|member| member.voter) || members().contains_key(&lost) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_one_replica_fails_that_replica_alone() {
    local(async {
        let world = World::new(3, 28).await;
        let topic = world.topic("alpha", 2, 3).await;
        let partition = |partition| TopicPartition { topic, partition };
        let mut expected = fill(&world, partition(0), 0, 5, 10).await;
        let mut others = fill(&world, partition(1), 0, 5, 10).await;

        let (leader, handle) = world.leader(partition(0)).await;
        let group = group_of(&world, partition(0));
        handle.panic();
        others.extend(fill(&world, partition(1), 5, 5, 10).await);
        expected.extend(fill(&world, partition(0), 5, 5, 10).await);

        // The failed replica is reopened from its disk.
        serves(&world, leader, partition(0), &expected).await;
        assert!(world.node(leader).0.manager.failed().is_empty());

        // After a second failure in quick succession the replica stays closed, and all nodes learn of that.
        world.node(leader).partitions().find(partition(0)).unwrap().panic();
        expected.extend(fill(&world, partition(0), 10, 5, 10).await);
        within(30, async {
            while !world.alive().all(|node| {
                let said = node.controller().replica_health().of(world.node(leader).id());
                said.get(&group) == Some(&crate::controller::ReplicaTrouble::Failed)
            }) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;

        for n in 0..3 {
            // The failed replica is back after its back-off.
            serves(&world, n, partition(0), &expected).await;
            serves(&world, n, partition(1), &others).await;
        }
        whole(&world).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_fails_before_its_opening_has_ended_is_opened_again() {
    local(async {
        let world = World::new(3, 29).await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let mut expected = fill(&world, partition, 0, 5, 10).await;
        let group = group_of(&world, partition);
        let (n, _) = world.leader(partition).await;

        let manager = &world.node(n).0.manager;
        let replica = manager.all()[&group].replica;
        let fail = || manager.fail(crate::node::replicas::FailedReplica { group, replica, why: "a test".into() });
        fail().await;
        // The second failure is reported while the replica is being reopened.
        let purpose = crate::controller::machine::Purpose::Partition(partition);
        let (opened, ()) = tokio::join!(manager.replace(group, replica, purpose), fail());
        opened.unwrap();

        within(5, async {
            while !manager.failed().contains(&group) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;

        expected.extend(fill(&world, partition, 5, 5, 10).await);
        serves(&world, n, partition, &expected).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_controllers_replica_comes_back_though_the_metadata_are_older_than_what_was_acted_on() {
    local(async {
        let mut world = World::new(3, 31).await;
        let topic = world.topic("alpha", 2, 3).await;
        let partition = |partition| TopicPartition { topic, partition };
        let expected = fill(&world, partition(0), 0, 5, 10).await;

        world.crash(2);
        world.start(2).await;
        // The controller's replica fails before it has learnt what was committed since its last checkpoint.
        let open = async {
            loop {
                let all = world.node(2).0.manager.all();
                match all.get(&crate::controller::GROUP) {
                    Some(hosted) => return hosted.replica,
                    None => tokio::time::sleep(Duration::from_millis(1)).await,
                }
            }
        };

        let replica = within(10, open).await;
        assert!(world.node(2).controller().metadata().topic(topic).is_none(), "the metadata must still be stale");
        let failed_replica =
            || crate::node::replicas::FailedReplica { group: crate::controller::GROUP, replica, why: "a test".into() };
        world.node(2).0.manager.fail(failed_replica()).await;

        within(30, world.node(2).serving()).await;
        serves(&world, 2, partition(0), &expected).await;

        let later = world.topic("beta", 1, 3).await;
        let expected = fill(&world, TopicPartition { topic: later, partition: 0 }, 0, 5, 10).await;
        serves(&world, 2, TopicPartition { topic: later, partition: 0 }, &expected).await;
        whole(&world).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replicas_whose_pauses_end_one_behind_the_other_come_back_all() {
    local(async {
        let world = World::new(1, 61).await;
        let topic = world.topic("alpha", 8, 1).await;
        let groups: Vec<_> = (0..8).map(|partition| group_of(&world, TopicPartition { topic, partition })).collect();
        let manager = &world.node(0).0.manager;
        let all_are_back = async || {
            while groups.iter().any(|group| !manager.all().contains_key(group)) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };

        // All replicas fail together, repeatedly; each one's back-off ends slightly after that of the one before.
        for out in [0, 10, 20, 40] {
            within(10, all_are_back()).await;
            highwater_raft::clock::let_time_pass(Some((out, Duration::from_micros(600))));
            for group in &groups {
                let replica = manager.all()[group].replica;
                manager
                    .fail(crate::node::replicas::FailedReplica { group: *group, replica, why: "a test".into() })
                    .await;
            }
            within(out + 5, all_are_back()).await;
            highwater_raft::clock::let_time_pass(None);
        }
    })
    .await;
}

/// A stub in place of a Raft group's state machine, which acknowledges restores from a checkpoint and ignores all other
/// events.
struct Squatter;

impl highwater_raft::group::Owner for Squatter {
    fn event(&self, event: highwater_raft::group::Event) {
        if let highwater_raft::group::Event::Restore { done, .. } = event {
            let _ = done.send(Ok(()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_fails_while_it_is_opened_stays_out_for_a_while() {
    local(async {
        let world = World::new(1, 63).await;
        let topic = world.topic("alpha", 1, 1).await;
        let partition = TopicPartition { topic, partition: 0 };
        world.leader(partition).await;
        let node = world.node(0);
        let group = group_of(&world, partition);
        let manager = &node.0.manager;
        let replica = manager.all()[&group].replica;

        manager.close(group).await;
        // The manager cannot open the replica while another owner has it open.
        let taken = node.0.host.open(group, replica, Arc::new(Squatter)).await.unwrap();
        manager.try_again();
        within(5, async {
            while !manager.failed().contains(&group) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;

        taken.close().await;
        world.leader(partition).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_whose_closing_nobody_waits_for_is_closed_and_opened_again() {
    local(async {
        let world = World::new(1, 64).await;
        let topic = world.topic("alpha", 1, 1).await;
        let partition = TopicPartition { topic, partition: 0 };
        let expected = fill(&world, partition, 0, 3, 10).await;
        let manager = &world.node(0).0.manager;
        let group = group_of(&world, partition);
        assert!(futures_util::FutureExt::now_or_never(manager.close(group)).is_none());
        assert!(!manager.all().contains_key(&group));
        serves(&world, 0, partition, &expected).await;
    })
    .await;
}
