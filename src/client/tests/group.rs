//! Tests of consumers that are members of a consumer group.

mod done;

use crate::{
    Consumer,
    consumer::Notice,
    testing::{Assignments, FakeCluster},
};
use highwater_protocol::types::{GroupName, Position, TopicName};
use std::time::Duration;

const SHORT_WAIT: Duration = Duration::from_millis(500);

fn group_name() -> GroupName {
    "g".parse().unwrap()
}

/// Sets the consumer group's assignment from a text like `"member-1: 0 1, member-2: 2"`; members are numbered in their
/// order of joining.
fn assign(cluster: &FakeCluster, topic: &TopicName, text: &str) {
    cluster.with_state(|state| {
        let mut assignments = Assignments::new();
        for line in text.split(", ") {
            let (member, partitions) = line.split_once(':').unwrap();
            let topic_partition = |p: &str| (topic.clone(), state.topic_partition(topic, p.parse().unwrap()));
            let number: usize = member.strip_prefix("member-").unwrap().parse().unwrap();
            let member = state.groups[&group_name()].members[number - 1].clone();
            assignments.insert(member, partitions.split_whitespace().map(topic_partition).collect());
        }
        state.groups.get_mut(&group_name()).unwrap().assign(assignments);
    });
}

fn committed_offset(cluster: &FakeCluster, topic: &TopicName, partition: u32) -> Option<u64> {
    cluster.with_state(|state| {
        state.groups[&group_name()].committed.get(&state.topic_partition(topic, partition)).copied()
    })
}

fn append_to_partitions(cluster: &FakeCluster, topic: &TopicName, partitions: u32, values: &[&str]) {
    cluster.with_state(|state| (0..partitions).for_each(|p| state.append(topic, p, values)));
}

async fn poll_exactly(consumer: &mut Consumer, n: usize) -> Vec<(u32, u64, bool)> {
    let mut records = Vec::new();
    for _ in 0..50 {
        if records.len() >= n {
            break;
        }
        records.extend(consumer.poll(SHORT_WAIT).await.unwrap().iter().map(|d| (d.partition, d.offset, d.redelivered)));
    }
    assert_eq!(records.len(), n, "{records:?}");
    records.sort_unstable();
    records
}

fn assigned_partitions(consumer: &Consumer) -> Vec<u32> {
    consumer.assignment().into_iter().map(|(_, partition)| partition).collect()
}

#[tokio::test(start_paused = true)]
async fn new_group_consumer_resumes_at_offsets_committed_by_its_predecessor() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 2);
    append_to_partitions(&cluster, &topic, 2, &["a", "b"]);
    let client = cluster.client().await;
    let mut consumer =
        client.consumer().start(Position::Earliest).subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    assert_eq!(poll_exactly(&mut consumer, 4).await.len(), 4);

    // The last poll's records count as done with the next poll, and the interval commits them.
    assert_eq!(consumer.poll(Duration::from_secs(2)).await.unwrap(), []);
    assert_eq!((committed_offset(&cluster, &topic, 0), committed_offset(&cluster, &topic, 1)), (Some(2), Some(2)));

    append_to_partitions(&cluster, &topic, 1, &["c"]);
    poll_exactly(&mut consumer, 1).await;
    consumer.close().await.unwrap();
    assert_eq!(committed_offset(&cluster, &topic, 0), Some(3), "close should commit the delivered records");

    append_to_partitions(&cluster, &topic, 1, &["d"]);
    let mut successor = client.consumer().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    assert_eq!(poll_exactly(&mut successor, 1).await, [(0, 3, false)]);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_commits_offset_of_revoked_partition_before_handing_it_over() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 2);
    append_to_partitions(&cluster, &topic, 2, &["a", "b"]);
    let client = cluster.client().await;
    let join = || client.consumer().start(Position::Earliest).auto_commit(Some(Duration::from_secs(3600)));
    let mut first = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    assert_eq!(poll_exactly(&mut first, 4).await.len(), 4);

    let mut second = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0, member-2: 1");
    append_to_partitions(&cluster, &topic, 2, &["c"]);
    // The first member is still processing records of partition 1, so the second does not own it yet.
    assert_eq!(second.poll(Duration::from_secs(5)).await.unwrap(), []);
    assert!(assigned_partitions(&second).is_empty());
    assert_eq!(assigned_partitions(&first), [0]);

    // The first member polls again: only now do its records count as done.
    assert_eq!(poll_exactly(&mut first, 1).await, [(0, 2, false)]);
    assert_eq!(poll_exactly(&mut second, 1).await, [(1, 2, false)]);

    let events = cluster.with_state(|state| state.groups[&group_name()].events.clone());
    let expected =
        ["member-1 joins", "member-1 starts 2 partitions", "member-2 joins", "member-1 released 1 at Some(2)"];
    assert_eq!(events, expected);

    // Partition 0 was not fetched twice: it continued at offset 2 in the fetch that was in flight.
    let initial_fetches = cluster.with_state(|state| {
        let fetches =
            state.fetches.iter().flat_map(|(_, requested)| requested.iter().filter(|(p, o)| (*p, *o) == (0, 0)));
        fetches.count()
    });
    assert_eq!(initial_fetches, 1);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_without_auto_commit_stores_its_progress_only_on_explicit_commit() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a", "b"]);
    let client = cluster.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(None);
    let mut consumer = builder.subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");

    poll_exactly(&mut consumer, 2).await;
    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);
    assert_eq!(committed_offset(&cluster, &topic, 0), Some(0), "only the start offset should be committed");
    consumer.commit().await.unwrap();
    assert_eq!(committed_offset(&cluster, &topic, 0), Some(2));

    append_to_partitions(&cluster, &topic, 1, &["c"]);
    poll_exactly(&mut consumer, 1).await;
    consumer.commit_async();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(committed_offset(&cluster, &topic, 0), Some(3));
    assert!(client.stats().commits >= 2);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_flags_records_as_redelivered_if_previous_owner_may_have_seen_them() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a", "b", "c"]);
    let client = cluster.client().await;
    let join = || client.consumer().start(Position::Earliest).auto_commit(None);
    let mut first = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");

    // The member stops before any heartbeat reports how far records were delivered.
    poll_exactly(&mut first, 3).await;
    let member = first.member().unwrap();
    drop(first);
    cluster.with_state(|state| state.groups.get_mut(&group_name()).unwrap().expire(&member));

    let mut second = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");
    let records = second.poll(SHORT_WAIT).await.unwrap();
    let attempts: Vec<_> = records.iter().map(|d| (d.offset, d.redelivered, d.attempt)).collect();
    assert_eq!(attempts, [(0, true, 2), (1, true, 2), (2, true, 2)]);

    append_to_partitions(&cluster, &topic, 1, &["d"]);
    let records = second.poll(SHORT_WAIT).await.unwrap();
    assert_eq!(records.iter().map(|d| (d.offset, d.redelivered, d.attempt)).collect::<Vec<_>>(), [(3, false, 1)]);
    assert_eq!(client.stats().records_redelivered, 3);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_keeps_its_membership_and_offsets_when_coordinator_changes() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a"]);
    let client = cluster.client().await;
    let mut consumer =
        client.consumer().start(Position::Earliest).subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");
    poll_exactly(&mut consumer, 1).await;

    cluster.with_state(|state| state.coordinator = highwater_protocol::types::NodeId(2));
    cluster.disconnect(1);
    append_to_partitions(&cluster, &topic, 1, &["b"]);
    assert_eq!(poll_exactly(&mut consumer, 1).await, [(0, 1, false)]);

    assert_eq!(consumer.poll(Duration::from_secs(3)).await.unwrap(), []);
    assert_eq!(committed_offset(&cluster, &topic, 0), Some(2));
    assert_eq!(client.stats().joins, 1);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_rejoins_after_session_expiry_and_resumes_at_committed_offset() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a", "b"]);
    let client = cluster.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(None);
    let mut consumer = builder.subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");
    poll_exactly(&mut consumer, 2).await;
    consumer.commit().await.unwrap();

    append_to_partitions(&cluster, &topic, 1, &["c"]);
    poll_exactly(&mut consumer, 1).await;

    let member = consumer.member().unwrap();
    cluster.with_state(|state| state.groups.get_mut(&group_name()).unwrap().expire(&member));
    assert_eq!(poll_exactly(&mut consumer, 1).await[0].1, 2, "uncommitted records should be redelivered");
    assert_eq!(client.stats().joins, 2);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_pauses_delivery_when_coordinator_is_unresponsive_for_session_timeout() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    let mut consumer =
        client.consumer().start(Position::Earliest).subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    append_to_partitions(&cluster, &topic, 2, &["a"]);
    poll_exactly(&mut consumer, 2).await;

    // This poll marks the records as done, and the automatic commit stores them.
    assert_eq!(consumer.poll(Duration::from_secs(2)).await.unwrap(), []);

    cluster.silence(1);
    assert_eq!(consumer.poll(Duration::from_secs(15)).await.unwrap(), []);
    append_to_partitions(&cluster, &topic, 2, &["b"]);
    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);

    cluster.restore(1);
    assert_eq!(poll_exactly(&mut consumer, 2).await.iter().map(|d| d.1).collect::<Vec<_>>(), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_uses_coordinators_default_session_timeout_if_none_is_configured() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    cluster.with_state(|state| state.groups.entry(group_name()).or_default().session_ms = Some(3_000));
    let client = cluster.client().await;
    let mut consumer =
        client.consumer().start(Position::Earliest).subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    append_to_partitions(&cluster, &topic, 2, &["a"]);
    poll_exactly(&mut consumer, 2).await;

    cluster.silence(1);
    append_to_partitions(&cluster, &topic, 2, &["b"]);
    assert_eq!(
        poll_exactly(&mut consumer, 1).await,
        [(1, 1, false)],
        "node 2 should serve its partition while the session lasts"
    );
    assert_eq!(consumer.poll(Duration::from_secs(4)).await.unwrap(), []);

    append_to_partitions(&cluster, &topic, 2, &["c"]);
    assert_eq!(consumer.poll(Duration::from_secs(2)).await.unwrap(), [], "delivery should stop after the 3 s session");
}

#[tokio::test(start_paused = true)]
async fn group_consumer_redelivers_no_records_after_coordinator_outage() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    append_to_partitions(&cluster, &topic, 2, &["a", "b"]);
    let client = cluster.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(None);
    let mut consumer = builder.subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    poll_exactly(&mut consumer, 4).await;

    cluster.silence(1);
    append_to_partitions(&cluster, &topic, 2, &["c"]);
    assert_eq!(
        poll_exactly(&mut consumer, 1).await,
        [(1, 2, false)],
        "node 2 should serve its partition while the session lasts"
    );
    assert_eq!(consumer.poll(Duration::from_secs(40)).await.unwrap(), []);

    append_to_partitions(&cluster, &topic, 2, &["d"]);
    assert_eq!(
        consumer.poll(Duration::from_secs(5)).await.unwrap(),
        [],
        "delivery should stop after the session timeout"
    );

    // No other member had the partitions meanwhile: the coordinator still knows this one.
    cluster.restore(1);
    assert_eq!(poll_exactly(&mut consumer, 3).await, [(0, 2, false), (0, 3, false), (1, 3, false)]);
    let stats = client.stats();
    assert_eq!((stats.joins, stats.records_redelivered), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn records_are_flagged_as_redelivered_when_partition_changes_owner_in_coordinator_outage() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    cluster.with_state(|state| state.append(&topic, 1, &["a", "b", "c"]));
    let client = cluster.client().await;
    let join = || client.consumer().start(Position::Earliest).auto_commit(None);
    let mut first = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    poll_exactly(&mut first, 3).await;
    let mut second = join().subscribe(group_name(), [topic.clone()]).await.unwrap();

    // The coordinator dies. After a session its successor revokes partition 1, without knowing how far it was
    // delivered.
    cluster.silence(1);
    assert_eq!(first.poll(Duration::from_secs(20)).await.unwrap(), []);
    assign(&cluster, &topic, "member-1: 0, member-2: 1");
    cluster.with_state(|state| state.coordinator = highwater_protocol::types::NodeId(2));

    let (first, second) = tokio::join!(first.poll(Duration::from_secs(5)), poll_exactly(&mut second, 3));
    assert_eq!(first.unwrap(), []);
    assert_eq!(second, [(1, 0, true), (1, 1, true), (1, 2, true)]);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_delivers_each_record_once_despite_frequent_coordinator_changes() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 3);
    let client = cluster.client().await;
    let session = Duration::from_secs(6);
    let builder = client.consumer().start(Position::Earliest).session(session).auto_commit(Some(SHORT_WAIT));
    let mut consumer = builder.subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1 2");

    let mut records = Vec::new();
    let mut sent = 0;
    for round in 0..20u32 {
        let old = round % 3 + 1;
        let new = (round + 1) % 3 + 1;
        // The coordinator and all leaders move. The old node is alternately silenced or disconnected, and is restored
        // in the next round.
        cluster.with_state(|state| {
            (0..3).for_each(|p| state.set_leader(&topic, p, new));
            state.coordinator = highwater_protocol::types::NodeId(new);
        });
        if round % 2 == 0 {
            cluster.silence(old);
        } else {
            cluster.disconnect(old);
        }
        cluster.restore((round + 2) % 3 + 1);

        for _ in 0..8 {
            append_to_partitions(&cluster, &topic, 3, &["x"]);
            sent += 3;
            records.extend(consumer.poll(SHORT_WAIT).await.unwrap().iter().map(|d| (d.partition, d.offset)));
        }
    }

    while records.len() < sent {
        let polled = consumer.poll(Duration::from_secs(5)).await.unwrap();
        assert!(!polled.is_empty(), "received only {} of {sent} records", records.len());
        records.extend(polled.iter().map(|d| (d.partition, d.offset)));
    }
    consumer.close().await.unwrap();

    for partition in 0..3 {
        let offsets = records.iter().filter(|(p, _)| *p == partition).map(|(_, offset)| *offset);
        assert!(offsets.eq(0..sent as u64 / 3), "partition {partition}");
        assert_eq!(committed_offset(&cluster, &topic, partition), Some(sent as u64 / 3));
    }

    let stats = client.stats();
    assert_eq!((stats.joins, stats.records_redelivered), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn group_consumer_delivers_nothing_until_coordinator_has_stored_its_initial_offsets() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    append_to_partitions(&cluster, &topic, 2, &["before"]);
    let client = cluster.client().await;
    let join = || client.consumer().start(Position::Latest).auto_commit(None);
    let mut first = join().subscribe(group_name(), [topic.clone()]).await.unwrap();

    cluster.with_state(|state| state.groups.get_mut(&group_name()).unwrap().ignores_start_offsets = true);
    assign(&cluster, &topic, "member-1: 0 1");
    assert_eq!(first.poll(SHORT_WAIT).await.unwrap(), []);
    append_to_partitions(&cluster, &topic, 2, &["a", "b"]);
    assert_eq!(first.poll(Duration::from_secs(3)).await.unwrap(), []);

    cluster.with_state(|state| state.groups.get_mut(&group_name()).unwrap().ignores_start_offsets = false);
    assert_eq!(poll_exactly(&mut first, 4).await, [(0, 1, false), (0, 2, false), (1, 1, false), (1, 2, false)]);
    assert_eq!((committed_offset(&cluster, &topic, 0), committed_offset(&cluster, &topic, 1)), (Some(1), Some(1)));

    // The member stops without a commit: its successor starts at the same offsets, not at the later end of the log.
    let member = first.member().unwrap();
    drop(first);
    cluster.with_state(|state| state.groups.get_mut(&group_name()).unwrap().expire(&member));
    let mut second = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    assert_eq!(poll_exactly(&mut second, 4).await, [(0, 1, true), (0, 2, true), (1, 1, true), (1, 2, true)]);
}

#[tokio::test(start_paused = true)]
async fn seek_on_group_consumer_overrides_initial_offset_not_yet_confirmed_by_coordinator() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a", "b", "c"]);
    let client = cluster.client().await;
    let builder = client.consumer().start(Position::Latest).auto_commit(None);
    let mut consumer = builder.subscribe(group_name(), [topic.clone()]).await.unwrap();

    cluster.with_state(|state| state.groups.get_mut(&group_name()).unwrap().ignores_start_offsets = true);
    assign(&cluster, &topic, "member-1: 0");
    assert_eq!(consumer.poll(SHORT_WAIT).await.unwrap(), []);
    consumer.seek(&topic, 0, Position::Offset(1)).unwrap();

    // The coordinator stored the start offset that the member sent before the seek, but its response was lost.
    cluster.with_state(|state| {
        let topic_partition = state.topic_partition(&topic, 0);
        let group = state.groups.get_mut(&group_name()).unwrap();
        group.committed.insert(topic_partition, 3);
        group.ignores_start_offsets = false;
    });

    assert_eq!(poll_exactly(&mut consumer, 2).await, [(0, 1, false), (0, 2, false)]);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_hands_over_revoked_partition_on_commit_without_waiting_for_heartbeat() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 2);
    append_to_partitions(&cluster, &topic, 2, &["a"]);
    let client = cluster.client().await;
    // Heartbeats are parked for 5 s.
    let session = Duration::from_secs(60);
    let join = || client.consumer().start(Position::Earliest).auto_commit(None).session(session);
    let mut first = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    poll_exactly(&mut first, 2).await;

    let second = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0, member-2: 1");
    tokio::time::sleep(SHORT_WAIT).await;
    assert_eq!(assigned_partitions(&first), [0]);

    first.commit().await.unwrap();
    tokio::time::sleep(SHORT_WAIT).await;
    assert_eq!(assigned_partitions(&second), [1]);
}

/// A typical consumer loop calls `commit_async` and polls again at once: the records of that next poll must not be in
/// the commit.
#[tokio::test(start_paused = true)]
async fn async_offset_commit_covers_only_records_delivered_before_the_call() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a", "b", "c", "d", "e", "f"]);
    let client = cluster.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(None).poll_records_max(2);
    let mut consumer = builder.subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");

    poll_exactly(&mut consumer, 2).await;
    consumer.commit_async();
    assert_eq!(consumer.poll(SHORT_WAIT).await.unwrap().len(), 2);
    tokio::time::sleep(SHORT_WAIT).await;
    assert_eq!(committed_offset(&cluster, &topic, 0), Some(2));

    // Two commits in a row, then close: both are stored before the member leaves.
    consumer.commit_async();
    assert_eq!(consumer.poll(SHORT_WAIT).await.unwrap().len(), 2);
    consumer.commit_async();
    consumer.close().await.unwrap();
    tokio::time::sleep(SHORT_WAIT).await;
    assert_eq!(committed_offset(&cluster, &topic, 0), Some(6));
    let events = cluster.with_state(|state| state.groups[&group_name()].events.clone());
    assert_eq!(events.last().map(String::as_str), Some("member-1 leaves"));
}

fn member_count(cluster: &FakeCluster) -> usize {
    cluster.with_state(|state| state.groups[&group_name()].members.len())
}

/// A member whose application stops polling loses its partitions to other members, and joins again at its next poll.
#[tokio::test(start_paused = true)]
async fn group_consumer_that_stops_polling_loses_its_partitions() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 2);
    append_to_partitions(&cluster, &topic, 2, &["a"]);
    let client = cluster.client().await;
    let join = || client.consumer().start(Position::Earliest).process_time_max(Duration::from_secs(60));
    let mut stalled = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    poll_exactly(&mut stalled, 2).await;

    tokio::time::sleep(Duration::from_secs(55)).await;
    assert_eq!(member_count(&cluster), 1, "the member should stay until process_time_max has passed");
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(member_count(&cluster), 0);

    let mut other = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    assert_eq!(poll_exactly(&mut other, 2).await, [(0, 0, true), (1, 0, true)]);

    // The stalled application polls again, and gets notices of the records that it had not committed.
    assert_eq!(stalled.poll(SHORT_WAIT).await.unwrap(), []);
    let uncommitted = |partition| Notice::Uncommitted { topic: topic.clone(), partition, offsets: 0..1 };
    assert_eq!(stalled.notices(), [uncommitted(0), uncommitted(1)]);
    assert_eq!(member_count(&cluster), 2);

    assign(&cluster, &topic, "member-1: 0, member-2: 1");
    append_to_partitions(&cluster, &topic, 2, &["b"]);
    let (other, stalled) = tokio::join!(poll_exactly(&mut other, 1), poll_exactly(&mut stalled, 1));
    assert_eq!((other, stalled), (vec![(0, 1, false)], vec![(1, 1, false)]));
}

#[tokio::test(start_paused = true)]
async fn consumer_stays_in_group_past_processing_timeout_while_it_is_polling_or_committing() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a"]);
    let client = cluster.client().await;
    let builder = client.consumer().start(Position::Earliest).process_time_max(Duration::from_secs(60));
    let mut consumer = builder.subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");
    poll_exactly(&mut consumer, 1).await;

    let appending = async {
        tokio::time::sleep(Duration::from_secs(200)).await;
        append_to_partitions(&cluster, &topic, 1, &["b", "c"]);
    };
    let (records, ()) = tokio::join!(consumer.poll(Duration::from_secs(300)), appending);
    assert_eq!(records.unwrap().len(), 2);

    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(50)).await;
        consumer.commit().await.unwrap();
    }
    assert_eq!((member_count(&cluster), client.stats().joins), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn dropped_consumer_commits_processed_records_and_leaves_group() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a", "b", "c"]);
    let client = cluster.client().await;
    let builder = client.consumer().start(Position::Earliest).auto_commit(Some(Duration::from_secs(3_600)));
    let mut consumer = builder.poll_records_max(1).subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");

    poll_exactly(&mut consumer, 1).await;
    poll_exactly(&mut consumer, 1).await;
    drop(consumer);
    tokio::time::sleep(SHORT_WAIT).await;
    assert_eq!((member_count(&cluster), committed_offset(&cluster, &topic, 0)), (0, Some(1)));

    let mut next = client.consumer().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");
    assert_eq!(poll_exactly(&mut next, 2).await, [(0, 1, true), (0, 2, false)]);
}

#[tokio::test(start_paused = true)]
async fn group_consumer_works_with_all_timeouts_set_to_maximum_duration() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a"]);
    let client = cluster.client().await;
    let never = Duration::MAX;
    let builder = client.consumer().start(Position::Earliest).process_time_max(never).auto_commit(Some(never));
    let mut consumer = builder.fetch_wait(never).session(never).subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");
    assert_eq!(consumer.poll(never).await.unwrap().len(), 1);
    assign(&cluster, &topic, "member-1:");
    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);
    assert!(assigned_partitions(&consumer).is_empty());
}

#[tokio::test(start_paused = true)]
async fn group_consumer_delivers_without_waiting_for_heartbeat_after_seek_in_new_partition() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    append_to_partitions(&cluster, &topic, 1, &["a", "b"]);
    let client = cluster.client().await;
    // Heartbeats are parked for 5 s.
    let builder = client.consumer().start(Position::Latest).session(Duration::from_secs(60));
    let mut consumer = builder.subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");

    while assigned_partitions(&consumer).is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    // Nothing has been fetched yet, so the end offset is unknown.
    consumer.seek(&topic, 0, Position::Offset(1)).unwrap();
    let records = consumer.poll(SHORT_WAIT).await.unwrap();
    assert_eq!(records.iter().map(|d| d.offset).collect::<Vec<_>>(), [1]);
}

#[tokio::test(start_paused = true)]
async fn pending_poll_of_group_consumer_fails_when_client_is_closed() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    // No partition, so there is nothing to fetch.
    let mut consumer = client.consumer().subscribe(group_name(), [topic.clone()]).await.unwrap();
    let started = tokio::time::Instant::now();
    let (result, ()) = tokio::join!(consumer.poll(Duration::from_secs(60)), async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        client.close();
    });
    assert_eq!(result, Err(crate::ConsumeError::Closed));
    assert!(consumer.close().await.is_err(), "close should fail: the coordinator was not notified");
    assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
}

/// A member's start position applies in a topic that its existing group has never read. Where the group has committed
/// offsets they take precedence, and the member gets a notice.
#[tokio::test(start_paused = true)]
async fn group_consumer_uses_configured_start_position_only_if_no_offset_is_committed() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let fresh = cluster.create_topic("fresh", 1);
    append_to_partitions(&cluster, &topic, 1, &["a", "b"]);
    append_to_partitions(&cluster, &fresh, 1, &["c"]);
    let client = cluster.client().await;
    let mut first = client.consumer().start(Position::Earliest).subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0");
    poll_exactly(&mut first, 2).await;
    assert_eq!(first.notices(), []);
    first.close().await.unwrap();

    let builder = client.consumer().start(Position::Latest);
    let mut second = builder.subscribe(group_name(), [topic.clone(), fresh.clone()]).await.unwrap();

    cluster.with_state(|state| {
        let assigned = [&topic, &fresh].map(|topic| (topic.clone(), state.topic_partition(topic, 0)));
        let group = state.groups.get_mut(&group_name()).unwrap();
        let assignments = [(group.members[0].clone(), assigned.to_vec())].into();
        group.assign(assignments);
    });

    assert_eq!(second.poll(Duration::from_secs(2)).await.unwrap(), []);
    assert_eq!(second.notices(), [Notice::StartIgnored { topic, partition: 0, committed: 2 }]);
    append_to_partitions(&cluster, &fresh, 1, &["d"]);
    assert_eq!(poll_exactly(&mut second, 1).await, [(0, 1, false)]);
}

/// A consumer that commits manually gets a notice of the records that it had not committed when their partition went to
/// another member.
#[tokio::test(start_paused = true)]
async fn group_consumer_tells_application_about_uncommitted_records_of_revoked_partition() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 2);
    append_to_partitions(&cluster, &topic, 2, &["a", "b"]);
    let client = cluster.client().await;
    let join = || client.consumer().start(Position::Earliest).auto_commit(None);
    let mut first = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    poll_exactly(&mut first, 4).await;

    let second = join().subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0, member-2: 1");

    assert_eq!(first.poll(SHORT_WAIT).await.unwrap(), [], "this poll should only release partition 1");
    first.commit().await.unwrap();
    assert_eq!(assigned_partitions(&second), [1]);
    assert_eq!(first.notices(), [Notice::Uncommitted { topic, partition: 1, offsets: 0..2 }]);
}

/// Buffered records are withheld while the coordinator is silent for long. A poll that waits all that time keeps the
/// member in its group, and gets the records when the coordinator is back.
#[tokio::test(start_paused = true)]
async fn pending_consumer_poll_returns_buffered_records_after_long_coordinator_outage() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    let builder = client.consumer().start(Position::Earliest).process_time_max(Duration::from_secs(60));
    let mut consumer = builder.prefetch_bytes(64 << 10).subscribe(group_name(), [topic.clone()]).await.unwrap();
    assign(&cluster, &topic, "member-1: 0 1");
    append_to_partitions(&cluster, &topic, 2, &["a"]);
    poll_exactly(&mut consumer, 2).await;
    assert_eq!(consumer.poll(Duration::from_secs(2)).await.unwrap(), []);

    cluster.silence(1);
    // The events run in their own task: joined with the poll, their timers would wake it and hide a missing wake-up.
    drop(tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs(20)).await;
        // More than the prefetch buffer holds, so that no later fetch response wakes the poll either.
        let large = "b".repeat(100 << 10);
        (0..3).for_each(|_| append_to_partitions(&cluster, &topic, 2, &[&large]));
        tokio::time::sleep(Duration::from_secs(300)).await;
        cluster.restore(1);
    }));

    assert!(!consumer.poll(Duration::from_secs(600)).await.unwrap().is_empty());
    assert_eq!(client.stats().joins, 1, "the member should not have rejoined");
}

/// Cancelling `subscribe` in the middle of the join removes the member from the group again, so that other members do
/// not wait for it.
#[tokio::test(start_paused = true)]
async fn consumer_leaves_group_when_its_subscribe_call_is_cancelled() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let joined =
        || cluster.with_state(|state| state.groups.get(&group_name()).is_some_and(|group| !group.members.is_empty()));

    {
        let mut subscribing = std::pin::pin!(client.consumer().subscribe(group_name(), [topic.clone()]));
        while !joined() {
            assert!(futures_util::poll!(&mut subscribing).is_pending(), "the join response should still be pending");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    tokio::time::sleep(SHORT_WAIT).await;
    assert!(!joined());
}
