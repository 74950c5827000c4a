//! Tests of consumers that are members of a consumer group.

use crate::{
    client::{
        Consumer,
        consumer::Notice,
        testing::{Assignments, World},
    },
    types::{GroupName, Position, TopicName},
};
use std::time::Duration;

const SOON: Duration = Duration::from_millis(500);

fn group() -> GroupName {
    "g".parse().unwrap()
}

/// Sets the consumer group's assignment from a text like `"member-1: 0 1, member-2: 2"`; members are numbered in their
/// order of joining.
fn assign(world: &World, topic: &TopicName, text: &str) {
    world.with(|state| {
        let mut assignments = Assignments::new();
        for line in text.split(", ") {
            let (member, partitions) = line.split_once(':').unwrap();
            let at = |p: &str| (topic.clone(), state.at(topic, p.parse().unwrap()));
            let place: usize = member.strip_prefix("member-").unwrap().parse().unwrap();
            let member = state.groups[&group()].members[place - 1].clone();
            assignments.insert(member, partitions.split_whitespace().map(at).collect());
        }
        state.groups.get_mut(&group()).unwrap().assign(assignments);
    });
}

fn committed(world: &World, topic: &TopicName, partition: u32) -> Option<u64> {
    world.with(|state| state.groups[&group()].committed.get(&state.at(topic, partition)).copied())
}

fn append(world: &World, topic: &TopicName, partitions: u32, values: &[&str]) {
    world.with(|state| (0..partitions).for_each(|p| state.append(topic, p, values)));
}

async fn take(consumer: &mut Consumer, n: usize) -> Vec<(u32, u64, bool)> {
    let mut given = Vec::new();
    for _ in 0..50 {
        if given.len() >= n {
            break;
        }
        given.extend(consumer.poll(SOON).await.unwrap().iter().map(|d| (d.partition, d.offset, d.redelivered)));
    }
    assert_eq!(given.len(), n, "{given:?}");
    given.sort_unstable();
    given
}

fn partitions(consumer: &Consumer) -> Vec<u32> {
    consumer.assignment().into_iter().map(|(_, partition)| partition).collect()
}

#[tokio::test(start_paused = true)]
async fn resumes_at_what_is_committed() {
    let world = World::new(3);
    let topic = world.topic("t", 2);
    append(&world, &topic, 2, &["a", "b"]);
    let client = world.client().await;
    let mut consumer = client.consumer().start(Position::Earliest).subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    assert_eq!(take(&mut consumer, 4).await.len(), 4);

    // The last poll's records count as done with the next poll, and the interval commits them.
    assert_eq!(consumer.poll(Duration::from_secs(2)).await.unwrap(), []);
    assert_eq!((committed(&world, &topic, 0), committed(&world, &topic, 1)), (Some(2), Some(2)));

    append(&world, &topic, 1, &["c"]);
    take(&mut consumer, 1).await;
    consumer.close().await.unwrap();
    assert_eq!(committed(&world, &topic, 0), Some(3), "close should commit the delivered records");

    append(&world, &topic, 1, &["d"]);
    let mut again = client.consumer().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    assert_eq!(take(&mut again, 1).await, [(0, 3, false)]);
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_moves_is_done_and_committed_first_and_what_is_kept_goes_on() {
    let world = World::new(1);
    let topic = world.topic("t", 2);
    append(&world, &topic, 2, &["a", "b"]);
    let client = world.client().await;
    let join = || client.consumer().start(Position::Earliest).auto_commit(Some(Duration::from_secs(3600)));
    let mut first = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    assert_eq!(take(&mut first, 4).await.len(), 4);

    let mut second = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0, member-2: 1");
    append(&world, &topic, 2, &["c"]);
    // The first member is still processing records of partition 1, so the second does not own it yet.
    assert_eq!(second.poll(Duration::from_secs(5)).await.unwrap(), []);
    assert!(partitions(&second).is_empty());
    assert_eq!(partitions(&first), [0]);

    // The first member polls again: only now do its records count as done.
    assert_eq!(take(&mut first, 1).await, [(0, 2, false)]);
    assert_eq!(take(&mut second, 1).await, [(1, 2, false)]);

    let story = world.with(|state| state.groups[&group()].story.clone());
    let tale = ["member-1 joins", "member-1 starts 2 partitions", "member-2 joins", "member-1 released 1 at Some(2)"];
    assert_eq!(story, tale);

    // Partition 0 was not fetched twice: it continued at offset 2 in the fetch that was in flight.
    let again = world.with(|state| {
        let fetches = state.fetches.iter().flat_map(|(_, parts)| parts.iter().filter(|(p, o)| (*p, *o) == (0, 0)));
        fetches.count()
    });
    assert_eq!(again, 1);
}

#[tokio::test(start_paused = true)]
async fn commits_by_hand() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a", "b"]);
    let client = world.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(None);
    let mut consumer = builder.subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");

    take(&mut consumer, 2).await;
    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);
    assert_eq!(committed(&world, &topic, 0), Some(0), "only the start offset should be committed");
    consumer.commit().await.unwrap();
    assert_eq!(committed(&world, &topic, 0), Some(2));

    append(&world, &topic, 1, &["c"]);
    take(&mut consumer, 1).await;
    consumer.commit_async();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(committed(&world, &topic, 0), Some(3));
    assert!(client.stats().commits >= 2);
}

#[tokio::test(start_paused = true)]
async fn a_new_owner_is_told_what_may_have_been_given_before() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a", "b", "c"]);
    let client = world.client().await;
    let join = || client.consumer().start(Position::Earliest).auto_commit(None);
    let mut first = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");

    // The member stops before any heartbeat reports how far records were delivered.
    take(&mut first, 3).await;
    let member = first.member().unwrap();
    drop(first);
    world.with(|state| state.groups.get_mut(&group()).unwrap().expire(&member));

    let mut second = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");
    let given = second.poll(SOON).await.unwrap();
    let said: Vec<_> = given.iter().map(|d| (d.offset, d.redelivered, d.attempt)).collect();
    assert_eq!(said, [(0, true, 2), (1, true, 2), (2, true, 2)]);

    append(&world, &topic, 1, &["d"]);
    let given = second.poll(SOON).await.unwrap();
    assert_eq!(given.iter().map(|d| (d.offset, d.redelivered, d.attempt)).collect::<Vec<_>>(), [(3, false, 1)]);
    assert_eq!(client.stats().records_redelivered, 3);
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_that_moves_loses_nothing() {
    let world = World::new(3);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a"]);
    let client = world.client().await;
    let mut consumer = client.consumer().start(Position::Earliest).subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");
    take(&mut consumer, 1).await;

    world.with(|state| state.coordinator = crate::types::NodeId(2));
    world.cut(1);
    append(&world, &topic, 1, &["b"]);
    assert_eq!(take(&mut consumer, 1).await, [(0, 1, false)]);

    assert_eq!(consumer.poll(Duration::from_secs(3)).await.unwrap(), []);
    assert_eq!(committed(&world, &topic, 0), Some(2));
    assert_eq!(client.stats().joins, 1);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_expired_joins_again_and_starts_at_what_is_committed() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a", "b"]);
    let client = world.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(None);
    let mut consumer = builder.subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");
    take(&mut consumer, 2).await;
    consumer.commit().await.unwrap();

    append(&world, &topic, 1, &["c"]);
    take(&mut consumer, 1).await;

    let member = consumer.member().unwrap();
    world.with(|state| state.groups.get_mut(&group()).unwrap().expire(&member));
    assert_eq!(take(&mut consumer, 1).await[0].1, 2, "uncommitted records should be redelivered");
    assert_eq!(client.stats().joins, 2);
}

#[tokio::test(start_paused = true)]
async fn without_a_word_from_the_coordinator_nothing_is_given_after_a_session() {
    let world = World::new(2);
    let topic = world.topic("t", 2);
    let client = world.client().await;
    let mut consumer = client.consumer().start(Position::Earliest).subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    append(&world, &topic, 2, &["a"]);
    take(&mut consumer, 2).await;

    // This poll marks the records as done, and the automatic commit stores them.
    assert_eq!(consumer.poll(Duration::from_secs(2)).await.unwrap(), []);

    world.silence(1);
    assert_eq!(consumer.poll(Duration::from_secs(15)).await.unwrap(), []);
    append(&world, &topic, 2, &["b"]);
    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);

    world.restore(1);
    assert_eq!(take(&mut consumer, 2).await.iter().map(|d| d.1).collect::<Vec<_>>(), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_names_no_session_has_the_coordinators() {
    let world = World::new(2);
    let topic = world.topic("t", 2);
    world.with(|state| state.groups.entry(group()).or_default().session_ms = Some(3_000));
    let client = world.client().await;
    let mut consumer = client.consumer().start(Position::Earliest).subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    append(&world, &topic, 2, &["a"]);
    take(&mut consumer, 2).await;

    world.silence(1);
    append(&world, &topic, 2, &["b"]);
    assert_eq!(
        take(&mut consumer, 1).await,
        [(1, 1, false)],
        "node 2 should serve its partition while the session lasts"
    );
    assert_eq!(consumer.poll(Duration::from_secs(4)).await.unwrap(), []);

    append(&world, &topic, 2, &["c"]);
    assert_eq!(consumer.poll(Duration::from_secs(2)).await.unwrap(), [], "delivery should stop after the 3 s session");
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_that_was_away_is_no_reason_to_give_anything_again() {
    let world = World::new(2);
    let topic = world.topic("t", 2);
    append(&world, &topic, 2, &["a", "b"]);
    let client = world.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(None);
    let mut consumer = builder.subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    take(&mut consumer, 4).await;

    world.silence(1);
    append(&world, &topic, 2, &["c"]);
    assert_eq!(
        take(&mut consumer, 1).await,
        [(1, 2, false)],
        "node 2 should serve its partition while the session lasts"
    );
    assert_eq!(consumer.poll(Duration::from_secs(40)).await.unwrap(), []);

    append(&world, &topic, 2, &["d"]);
    assert_eq!(
        consumer.poll(Duration::from_secs(5)).await.unwrap(),
        [],
        "delivery should stop after the session timeout"
    );

    // No other member had the partitions meanwhile: the coordinator still knows this one.
    world.restore(1);
    assert_eq!(take(&mut consumer, 3).await, [(0, 2, false), (0, 3, false), (1, 3, false)]);
    let stats = client.stats();
    assert_eq!((stats.joins, stats.records_redelivered), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn what_is_taken_away_while_the_coordinator_was_silent_comes_to_the_next_owner_with_its_history() {
    let world = World::new(2);
    let topic = world.topic("t", 2);
    world.with(|state| state.append(&topic, 1, &["a", "b", "c"]));
    let client = world.client().await;
    let join = || client.consumer().start(Position::Earliest).auto_commit(None);
    let mut first = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    take(&mut first, 3).await;
    let mut second = join().subscribe(group(), [topic.clone()]).await.unwrap();

    // The coordinator dies. After a session its successor revokes partition 1, without knowing how far it was
    // delivered.
    world.silence(1);
    assert_eq!(first.poll(Duration::from_secs(20)).await.unwrap(), []);
    assign(&world, &topic, "member-1: 0, member-2: 1");
    world.with(|state| state.coordinator = crate::types::NodeId(2));

    let (first, second) = tokio::join!(first.poll(Duration::from_secs(5)), take(&mut second, 3));
    assert_eq!(first.unwrap(), []);
    assert_eq!(second, [(1, 0, true), (1, 1, true), (1, 2, true)]);
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_that_moves_every_few_seconds_costs_no_record_twice_and_none_at_all() {
    let world = World::new(3);
    let topic = world.topic("t", 3);
    let client = world.client().await;
    let session = Duration::from_secs(6);
    let builder = client.consumer().start(Position::Earliest).session(session).auto_commit(Some(SOON));
    let mut consumer = builder.subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1 2");

    let mut given = Vec::new();
    let mut sent = 0;
    for round in 0..20u32 {
        let old = round % 3 + 1;
        let new = (round + 1) % 3 + 1;
        // The coordinator and all leaders move. The old node is alternately silenced or disconnected, and is restored
        // in the next round.
        world.with(|state| {
            (0..3).for_each(|p| state.lead(&topic, p, new));
            state.coordinator = crate::types::NodeId(new);
        });
        if round % 2 == 0 {
            world.silence(old);
        } else {
            world.cut(old);
        }
        world.restore((round + 2) % 3 + 1);

        for _ in 0..8 {
            append(&world, &topic, 3, &["x"]);
            sent += 3;
            given.extend(consumer.poll(SOON).await.unwrap().iter().map(|d| (d.partition, d.offset)));
        }
    }

    while given.len() < sent {
        let more = consumer.poll(Duration::from_secs(5)).await.unwrap();
        assert!(!more.is_empty(), "received only {} of {sent} records", given.len());
        given.extend(more.iter().map(|d| (d.partition, d.offset)));
    }
    consumer.close().await.unwrap();

    for partition in 0..3 {
        let offsets = given.iter().filter(|(p, _)| *p == partition).map(|(_, offset)| *offset);
        assert!(offsets.eq(0..sent as u64 / 3), "partition {partition}");
        assert_eq!(committed(&world, &topic, partition), Some(sent as u64 / 3));
    }

    let stats = client.stats();
    assert_eq!((stats.joins, stats.records_redelivered), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_given_before_the_coordinator_knows_where_the_group_starts() {
    let world = World::new(2);
    let topic = world.topic("t", 2);
    append(&world, &topic, 2, &["before"]);
    let client = world.client().await;
    let join = || client.consumer().start(Position::Latest).auto_commit(None);
    let mut first = join().subscribe(group(), [topic.clone()]).await.unwrap();

    world.with(|state| state.groups.get_mut(&group()).unwrap().starts_refused = true);
    assign(&world, &topic, "member-1: 0 1");
    assert_eq!(first.poll(SOON).await.unwrap(), []);
    append(&world, &topic, 2, &["a", "b"]);
    assert_eq!(first.poll(Duration::from_secs(3)).await.unwrap(), []);

    world.with(|state| state.groups.get_mut(&group()).unwrap().starts_refused = false);
    assert_eq!(take(&mut first, 4).await, [(0, 1, false), (0, 2, false), (1, 1, false), (1, 2, false)]);
    assert_eq!((committed(&world, &topic, 0), committed(&world, &topic, 1)), (Some(1), Some(1)));

    // The member stops without a commit: its successor starts at the same offsets, not at the later end of the log.
    let member = first.member().unwrap();
    drop(first);
    world.with(|state| state.groups.get_mut(&group()).unwrap().expire(&member));
    let mut second = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    assert_eq!(take(&mut second, 4).await, [(0, 1, true), (0, 2, true), (1, 1, true), (1, 2, true)]);
}

#[tokio::test(start_paused = true)]
async fn a_seek_before_the_coordinator_knows_where_the_group_starts_holds() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a", "b", "c"]);
    let client = world.client().await;
    let builder = client.consumer().start(Position::Latest).auto_commit(None);
    let mut consumer = builder.subscribe(group(), [topic.clone()]).await.unwrap();

    world.with(|state| state.groups.get_mut(&group()).unwrap().starts_refused = true);
    assign(&world, &topic, "member-1: 0");
    assert_eq!(consumer.poll(SOON).await.unwrap(), []);
    consumer.seek(&topic, 0, Position::Offset(1)).unwrap();

    // The coordinator stored the start offset that the member sent before the seek, but its response was lost.
    world.with(|state| {
        let at = state.at(&topic, 0);
        let group = state.groups.get_mut(&group()).unwrap();
        group.committed.insert(at, 3);
        group.starts_refused = false;
    });

    assert_eq!(take(&mut consumer, 2).await, [(0, 1, false), (0, 2, false)]);
}

#[tokio::test(start_paused = true)]
async fn what_leaves_goes_with_the_commit_of_it_and_not_with_a_later_heartbeat() {
    let world = World::new(1);
    let topic = world.topic("t", 2);
    append(&world, &topic, 2, &["a"]);
    let client = world.client().await;
    // Heartbeats are parked for 5 s.
    let session = Duration::from_secs(60);
    let join = || client.consumer().start(Position::Earliest).auto_commit(None).session(session);
    let mut first = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    take(&mut first, 2).await;

    let second = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0, member-2: 1");
    tokio::time::sleep(SOON).await;
    assert_eq!(partitions(&first), [0]);

    first.commit().await.unwrap();
    tokio::time::sleep(SOON).await;
    assert_eq!(partitions(&second), [1]);
}

/// A typical consumer loop calls `commit_async` and polls again at once: the records of that next poll must not be in
/// the commit.
#[tokio::test(start_paused = true)]
async fn a_commit_in_the_background_is_of_what_was_given_when_it_was_called() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a", "b", "c", "d", "e", "f"]);
    let client = world.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(None).poll_records_max(2);
    let mut consumer = builder.subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");

    take(&mut consumer, 2).await;
    consumer.commit_async();
    assert_eq!(consumer.poll(SOON).await.unwrap().len(), 2);
    tokio::time::sleep(SOON).await;
    assert_eq!(committed(&world, &topic, 0), Some(2));

    // Two commits in a row, then close: both are stored before the member leaves.
    consumer.commit_async();
    assert_eq!(consumer.poll(SOON).await.unwrap().len(), 2);
    consumer.commit_async();
    consumer.close().await.unwrap();
    tokio::time::sleep(SOON).await;
    assert_eq!(committed(&world, &topic, 0), Some(6));
    let story = world.with(|state| state.groups[&group()].story.clone());
    assert_eq!(story.last().map(String::as_str), Some("member-1 leaves"));
}

fn members(world: &World) -> usize {
    world.with(|state| state.groups[&group()].members.len())
}

/// A member whose application stops polling loses its partitions to other members, and joins again at its next poll.
#[tokio::test(start_paused = true)]
async fn who_asks_for_nothing_loses_its_partitions_to_others() {
    let world = World::new(1);
    let topic = world.topic("t", 2);
    append(&world, &topic, 2, &["a"]);
    let client = world.client().await;
    let join = || client.consumer().start(Position::Earliest).process_time_max(Duration::from_secs(60));
    let mut hangs = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    take(&mut hangs, 2).await;

    tokio::time::sleep(Duration::from_secs(55)).await;
    assert_eq!(members(&world), 1, "the member should stay until process_time_max has passed");
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(members(&world), 0);

    let mut other = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    assert_eq!(take(&mut other, 2).await, [(0, 0, true), (1, 0, true)]);

    // The stalled application polls again, and gets notices of the records that it had not committed.
    assert_eq!(hangs.poll(SOON).await.unwrap(), []);
    let uncommitted = |partition| Notice::Uncommitted { topic: topic.clone(), partition, offsets: 0..1 };
    assert_eq!(hangs.notices(), [uncommitted(0), uncommitted(1)]);
    assert_eq!(members(&world), 2);

    assign(&world, &topic, "member-1: 0, member-2: 1");
    append(&world, &topic, 2, &["b"]);
    let (other, hangs) = tokio::join!(take(&mut other, 1), take(&mut hangs, 1));
    assert_eq!((other, hangs), (vec![(0, 1, false)], vec![(1, 1, false)]));
}

#[tokio::test(start_paused = true)]
async fn who_waits_for_records_or_commits_at_times_does_not_hang() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a"]);
    let client = world.client().await;
    let builder = client.consumer().start(Position::Earliest).process_time_max(Duration::from_secs(60));
    let mut consumer = builder.subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");
    take(&mut consumer, 1).await;

    let appending = async {
        tokio::time::sleep(Duration::from_secs(200)).await;
        append(&world, &topic, 1, &["b", "c"]);
    };
    let (given, ()) = tokio::join!(consumer.poll(Duration::from_secs(300)), appending);
    assert_eq!(given.unwrap().len(), 2);

    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(50)).await;
        consumer.commit().await.unwrap();
    }
    assert_eq!((members(&world), client.stats().joins), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_is_dropped_leaves_its_group_and_commits_what_is_done() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a", "b", "c"]);
    let client = world.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(Some(Duration::from_secs(3_600)));
    let mut consumer = builder.poll_records_max(1).subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");

    take(&mut consumer, 1).await;
    take(&mut consumer, 1).await;
    drop(consumer);
    tokio::time::sleep(SOON).await;
    assert_eq!((members(&world), committed(&world, &topic, 0)), (0, Some(1)));

    let mut next = client.consumer().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");
    assert_eq!(take(&mut next, 2).await, [(0, 1, true), (0, 2, false)]);
}

#[tokio::test(start_paused = true)]
async fn times_without_an_end_are_never_and_no_reason_to_stand_still() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a"]);
    let client = world.client().await;
    let never = Duration::MAX;
    let builder = client.consumer().start(Position::Earliest).process_time_max(never).auto_commit(Some(never));
    let mut consumer = builder.fetch_wait(never).session(never).subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");
    assert_eq!(consumer.poll(never).await.unwrap().len(), 1);
    assign(&world, &topic, "member-1:");
    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);
    assert!(partitions(&consumer).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_seek_before_the_coordinator_knows_the_start_is_not_held_up_by_a_heartbeat() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    append(&world, &topic, 1, &["a", "b"]);
    let client = world.client().await;
    // Heartbeats are parked for 5 s.
    let builder = client.consumer().start(Position::Latest).session(Duration::from_secs(60));
    let mut consumer = builder.subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");

    while partitions(&consumer).is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    // Nothing has been fetched yet, so the end offset is unknown.
    consumer.seek(&topic, 0, Position::Offset(1)).unwrap();
    let given = consumer.poll(SOON).await.unwrap();
    assert_eq!(given.iter().map(|d| d.offset).collect::<Vec<_>>(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_member_is_told_that_the_client_was_closed() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    let client = world.client().await;
    // No partition, so there is nothing to fetch.
    let mut consumer = client.consumer().subscribe(group(), [topic.clone()]).await.unwrap();
    let begun = tokio::time::Instant::now();
    let (told, ()) = tokio::join!(consumer.poll(Duration::from_secs(60)), async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        client.close();
    });
    assert_eq!(told, Err(crate::client::ConsumeError::Closed));
    assert!(consumer.close().await.is_err(), "close should fail: the coordinator was not notified");
    assert!(begun.elapsed() < Duration::from_secs(4), "{:?}", begun.elapsed());
}

/// A member's start position applies in a topic that its existing group has never read. Where the group has committed
/// offsets they take precedence, and the member gets a notice.
#[tokio::test(start_paused = true)]
async fn a_start_holds_where_nothing_is_committed() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    let fresh = world.topic("fresh", 1);
    append(&world, &topic, 1, &["a", "b"]);
    append(&world, &fresh, 1, &["c"]);
    let client = world.client().await;
    let mut first = client.consumer().start(Position::Earliest).subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0");
    take(&mut first, 2).await;
    assert_eq!(first.notices(), []);
    first.close().await.unwrap();

    let builder = client.consumer().start(Position::Latest);
    let mut second = builder.subscribe(group(), [topic.clone(), fresh.clone()]).await.unwrap();

    world.with(|state| {
        let all = [&topic, &fresh].map(|topic| (topic.clone(), state.at(topic, 0)));
        let group = state.groups.get_mut(&group()).unwrap();
        let assignments = [(group.members[0].clone(), all.to_vec())].into();
        group.assign(assignments);
    });

    assert_eq!(second.poll(Duration::from_secs(2)).await.unwrap(), []);
    assert_eq!(second.notices(), [Notice::StartIgnored { topic, partition: 0, committed: 2 }]);
    append(&world, &fresh, 1, &["d"]);
    assert_eq!(take(&mut second, 1).await, [(0, 1, false)]);
}

/// A consumer that commits manually gets a notice of the records that it had not committed when their partition went to
/// another member.
#[tokio::test(start_paused = true)]
async fn what_leaves_before_it_was_committed_is_said() {
    let world = World::new(1);
    let topic = world.topic("t", 2);
    append(&world, &topic, 2, &["a", "b"]);
    let client = world.client().await;
    let join = || client.consumer().start(Position::Earliest).auto_commit(None);
    let mut first = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    take(&mut first, 4).await;

    let second = join().subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0, member-2: 1");

    assert_eq!(first.poll(SOON).await.unwrap(), [], "this poll should only release partition 1");
    first.commit().await.unwrap();
    assert_eq!(partitions(&second), [1]);
    assert_eq!(first.notices(), [Notice::Uncommitted { topic, partition: 1, offsets: 0..2 }]);
}

/// Buffered records are withheld while the coordinator is silent for long. A poll that waits all that time keeps the
/// member in its group, and gets the records when the coordinator is back.
#[tokio::test(start_paused = true)]
async fn who_waits_while_the_coordinator_is_away_for_long_is_given_what_there_is_when_it_is_back() {
    let world = World::new(2);
    let topic = world.topic("t", 2);
    let client = world.client().await;
    let builder = client.consumer().start(Position::Earliest).process_time_max(Duration::from_secs(60));
    let mut consumer = builder.prefetch_bytes(64 << 10).subscribe(group(), [topic.clone()]).await.unwrap();
    assign(&world, &topic, "member-1: 0 1");
    append(&world, &topic, 2, &["a"]);
    take(&mut consumer, 2).await;
    assert_eq!(consumer.poll(Duration::from_secs(2)).await.unwrap(), []);

    world.silence(1);
    // The events run in their own task: joined with the poll, their timers would wake it and hide a missing wake-up.
    drop(tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs(20)).await;
        // More than the prefetch buffer holds, so that no later fetch response wakes the poll either.
        let large = "b".repeat(100 << 10);
        (0..3).for_each(|_| append(&world, &topic, 2, &[&large]));
        tokio::time::sleep(Duration::from_secs(300)).await;
        world.restore(1);
    }));

    assert!(!consumer.poll(Duration::from_secs(600)).await.unwrap().is_empty());
    assert_eq!(client.stats().joins, 1, "the member should not have rejoined");
}

/// Cancelling `subscribe` in the middle of the join removes the member from the group again, so that other members do
/// not wait for it.
#[tokio::test(start_paused = true)]
async fn a_subscribe_that_is_dropped_leaves_no_member_behind() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    let client = world.client().await;
    let joined = || world.with(|state| state.groups.get(&group()).is_some_and(|group| !group.members.is_empty()));

    {
        let mut subscribing = std::pin::pin!(client.consumer().subscribe(group(), [topic.clone()]));
        while !joined() {
            assert!(futures_util::poll!(&mut subscribing).is_pending(), "the join response should still be pending");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    tokio::time::sleep(SOON).await;
    assert!(!joined());
}
