//! Tests of listeners, to which nodes push records on subscriptions (one stream each) within a credit: a limit on the
//! records and bytes that are sent and not handled yet.

use crate::{
    Code, ConsumeError, Delivery,
    consumer::{Credit, Listening, OutOfRange, fallible},
    testing::FakeCluster,
};
use highwater_protocol::types::Position;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};

type HandledRecords = Arc<Mutex<Vec<(u32, u64)>>>;

fn recording_listener(
    handled: &HandledRecords,
    processing_time: Duration,
) -> impl FnMut(Delivery) -> futures_util::future::BoxFuture<'static, ()> + Send + 'static {
    let handled = handled.clone();
    move |delivery| {
        let handled = handled.clone();
        Box::pin(async move {
            tokio::time::sleep(processing_time).await;
            handled.lock().push((delivery.partition, delivery.offset));
        })
    }
}

#[tokio::test(start_paused = true)]
async fn slow_push_listener_buffers_no_more_records_than_its_flow_control_limit() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 12);
    let values: Vec<_> = (0..50).map(|n| n.to_string()).collect();
    let values: Vec<_> = values.iter().map(String::as_str).collect();
    // Batches of 50 records, five times the credit.
    cluster.with_state(|state| (0..12).for_each(|p| state.append(&topic, p, &values)));

    let client = cluster.client().await;
    let handled = HandledRecords::default();
    let consumer = client.consumer().assign((0..12).map(|p| (topic.clone(), p, Position::Earliest))).await.unwrap();
    let credit = Credit { records: 10, bytes: 8 << 20 };
    let listening = consumer.listen(credit, recording_listener(&handled, Duration::from_millis(10)));

    let mut held_max = 0;
    for _ in 0..1_000 {
        tokio::time::sleep(Duration::from_millis(7)).await;
        held_max = held_max.max(listening.held());
    }

    assert!((1..=10).contains(&held_max), "{held_max}");
    assert!(cluster.with_state(|state| state.unused_credit_max) <= 10);
    let handled = handled.lock().clone();
    assert_eq!(handled.len(), 600);
    for partition in 0..12 {
        let offsets: Vec<_> = handled.iter().filter(|(p, _)| *p == partition).map(|(_, o)| *o).collect();
        assert_eq!(offsets, (0..50).collect::<Vec<_>>());
    }

    let subscriptions = client.stats().subscriptions;
    assert!(
        (3..=4).contains(&subscriptions),
        "expected one subscription per node, plus at most one to reclaim credit: {subscriptions}"
    );
    assert_eq!(client.stats().fetch_requests, 0);
    listening.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn push_listener_delivers_each_record_once_across_leader_changes() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let handled = HandledRecords::default();
    let consumer = client.consumer().assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    let listening = consumer.listen(Credit::default(), recording_listener(&handled, Duration::ZERO));

    for round in 0..4u32 {
        match round {
            1 => cluster.with_state(|state| state.set_leader(&topic, 0, 2)),
            2 => cluster.disconnect(2),
            3 => cluster.with_state(|state| state.set_leader(&topic, 0, 1)),
            _ => {}
        }
        cluster.with_state(|state| state.append(&topic, 0, &["x"]));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    assert_eq!(*handled.lock(), [(0, 0), (0, 1), (0, 2), (0, 3)]);
    let stats = client.stats();
    assert!(stats.fetch_refused_not_leader > 0, "{stats:?}");
    assert_eq!((stats.refused_twice, stats.sent_after_refusal), (0, 0), "{stats:?}");
    listening.stop().await.unwrap();
}

/// A listener moves to the new leader when the old one dies silently, without closing its connection.
#[tokio::test(start_paused = true)]
async fn push_listener_switches_to_new_leader_when_old_leader_stops_responding() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let handled = HandledRecords::default();
    let consumer = client.consumer().assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    let listening = consumer.listen(Credit::default(), recording_listener(&handled, Duration::ZERO));

    cluster.with_state(|state| state.append(&topic, 0, &["a"]));
    tokio::time::sleep(Duration::from_secs(10)).await;

    cluster.silence(1);
    cluster.with_state(|state| {
        state.set_leader(&topic, 0, 2);
        state.append(&topic, 0, &["b"]);
    });
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(*handled.lock(), [(0, 0), (0, 1)]);
    drop(listening);
}

/// Subscriptions at one node are merged, since each takes one of a connection's few streams and a share of the credit.
#[tokio::test(start_paused = true)]
async fn push_listener_merges_its_subscriptions_when_partitions_move_to_same_leader() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 40);
    let client = cluster.client().await;
    let handled = HandledRecords::default();
    let consumer = client.consumer().assign((0..40).map(|p| (topic.clone(), p, Position::Earliest))).await.unwrap();
    let listening = consumer.listen(Credit::default(), recording_listener(&handled, Duration::ZERO));

    for partition in (0..40).step_by(2) {
        cluster.with_state(|state| {
            state.set_leader(&topic, partition, 2);
            (0..40).for_each(|p| state.append(&topic, p, &["x"]));
        });
        tokio::time::sleep(Duration::from_millis(300)).await;
    }

    let subscribed = cluster.with_state(|state| state.open_subscriptions);
    assert!((1..=4).contains(&subscribed), "{subscribed}");
    let mut handled = std::mem::take(&mut *handled.lock());
    handled.sort_unstable();
    assert!(
        handled.into_iter().eq((0..40).flat_map(|p| (0..20).map(move |offset| (p, offset)))),
        "each record should be delivered once"
    );
    listening.stop().await.unwrap();
}

/// Stops a group member's listener by calling `stop` while the listener handles the second of three records; checks
/// that the member commits two records and leaves.
async fn assert_listener_commits_and_leaves(stop: impl AsyncFnOnce(Listening)) {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["a", "b", "c"]));
    let client = cluster.client().await;
    let group: highwater_protocol::types::GroupName = "g".parse().unwrap();
    let builder = client.consumer().start(Position::Earliest);
    let consumer = builder.subscribe(group.clone(), [topic.clone()]).await.unwrap();

    cluster.with_state(|state| {
        let topic_partition = (topic.clone(), state.topic_partition(&topic, 0));
        let group = state.groups.get_mut(&group).unwrap();
        let assignments = [(group.members[0].clone(), vec![topic_partition])].into();
        group.assign(assignments);
    });

    let handled = HandledRecords::default();
    let listening = consumer.listen(Credit::default(), recording_listener(&handled, Duration::from_secs(1)));
    tokio::time::sleep(Duration::from_millis(1_900)).await;
    stop(listening).await;

    assert_eq!(handled.lock().len(), 2, "the record in progress should be finished");
    cluster.with_state(|state| {
        let group = &state.groups[&group];
        assert_eq!(group.committed.values().copied().collect::<Vec<_>>(), [2]);
        assert_eq!(group.members, [], "the member should have left");
    });
}

#[tokio::test(start_paused = true)]
async fn stopping_a_push_listener_commits_handled_records_and_leaves_the_group() {
    assert_listener_commits_and_leaves(async |listening| listening.stop().await.unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn dropping_a_push_listener_commits_handled_records_and_leaves_the_group() {
    assert_listener_commits_and_leaves(async |listening| {
        drop(listening);
        tokio::time::sleep(Duration::from_secs(1)).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn stopping_a_failed_push_listener_returns_the_error_that_made_it_fail() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| {
        let topic_partition = state.topic_partition(&topic, 0);
        state.partitions.get_mut(&topic_partition).unwrap().start_offset = 4;
    });
    let client = cluster.client().await;
    let builder = client.consumer().out_of_range(OutOfRange::Error);
    let consumer = builder.assign([(topic.clone(), 0, Position::Offset(2))]).await.unwrap();
    let mut listening =
        consumer.listen(Credit::default(), recording_listener(&HandledRecords::default(), Duration::ZERO));
    let error = listening.failed().await;
    assert_eq!(error.to_string(), "offset 2 is out of range: t/0 starts at offset 4, and earlier records were deleted");
    assert_eq!(listening.failed().await, error);
    assert_eq!(listening.stop().await, Err(error));
}

fn set_partition_error(
    cluster: &FakeCluster,
    topic: &highwater_protocol::types::TopicName,
    partition: u32,
    code: Option<Code>,
) {
    cluster.with_state(|state| {
        let topic_partition = state.topic_partition(topic, partition);
        match code {
            Some(code) => state.failing_partitions.insert(topic_partition, code),
            None => state.failing_partitions.remove(&topic_partition),
        }
    });
}

/// A partition that is offline or unreadable does not block the listener's other partitions, and resumes when it is
/// back.
#[tokio::test(start_paused = true)]
async fn push_listener_keeps_reading_other_partitions_while_one_is_offline() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    for code in [Code::Offline, Code::Internal] {
        let client = cluster.client().await;
        let handled = HandledRecords::default();
        let assignment = (0..2).map(|p| (topic.clone(), p, Position::Latest));
        let mut listening = client
            .consumer()
            .assign(assignment)
            .await
            .unwrap()
            .listen(Credit::default(), recording_listener(&handled, Duration::ZERO));

        tokio::time::sleep(Duration::from_secs(1)).await;
        set_partition_error(&cluster, &topic, 1, Some(code));
        cluster.disconnect(2);
        tokio::time::sleep(Duration::from_secs(60)).await;
        cluster.with_state(|state| (0..2).for_each(|p| state.append(&topic, p, &["x"])));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(handled.lock().iter().map(|(p, _)| *p).collect::<Vec<_>>(), [0], "{code:?}");

        set_partition_error(&cluster, &topic, 1, None);
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(handled.lock().iter().map(|(p, _)| *p).collect::<Vec<_>>(), [0, 1], "{code:?}");

        let error = listening.failed().await;
        assert!(error.is_transient() && matches!(&error, ConsumeError::Refused { partition: 1, .. }), "{error:?}");
        let next_error = tokio::time::timeout(Duration::from_secs(60), listening.failed()).await;
        assert!(next_error.is_err(), "the listener should keep running: {next_error:?}");
        listening.stop().await.unwrap();
    }
}

/// A listener that stops with an error commits the records that it has handled, and leaves its group at once.
#[tokio::test(start_paused = true)]
async fn push_listener_commits_offsets_and_leaves_group_after_fatal_error() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 2);
    cluster.with_state(|state| (0..2).for_each(|p| state.append(&topic, p, &["a"])));
    let client = cluster.client().await;
    let group: highwater_protocol::types::GroupName = "g".parse().unwrap();
    let builder = client.consumer().start(Position::Earliest).auto_commit(Some(Duration::from_secs(3_600)));
    let consumer = builder.subscribe(group.clone(), [topic.clone()]).await.unwrap();

    cluster.with_state(|state| {
        let assignment = (0..2).map(|p| (topic.clone(), state.topic_partition(&topic, p))).collect();
        let group = state.groups.get_mut(&group).unwrap();
        let assignments = [(group.members[0].clone(), assignment)].into();
        group.assign(assignments);
    });

    let handled = HandledRecords::default();
    let mut listening = consumer.listen(Credit::default(), recording_listener(&handled, Duration::ZERO));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(handled.lock().len(), 2);

    set_partition_error(&cluster, &topic, 1, Some(Code::Denied));
    cluster.disconnect(1);
    let error = tokio::time::timeout(Duration::from_secs(20), listening.failed()).await.unwrap();
    assert!(matches!(error, ConsumeError::Refused { partition: 1, .. }), "{error:?}");
    cluster.with_state(|state| {
        let group = &state.groups[&group];
        assert_eq!(group.members, [], "the member should have left");
        assert_eq!(group.committed.values().copied().collect::<Vec<_>>(), [1, 1]);
    });
}

/// A record whose handling fails is not done: the next member gets it.
#[tokio::test(start_paused = true)]
async fn consumer_stops_without_committing_the_record_for_which_its_callback_returned_an_error() {
    let handle = |delivery: Delivery| std::future::ready(if delivery.offset == 1 { Err("injected") } else { Ok(()) });
    assert_listener_stops_before_second_record(fallible(handle), Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn consumer_leaves_group_without_committing_the_record_on_which_its_callback_panicked() {
    let handle = |delivery: Delivery| async move { assert_ne!(delivery.offset, 1, "injected panic") };
    assert_listener_stops_before_second_record(handle, Duration::from_millis(100)).await;
}

async fn assert_listener_stops_before_second_record(listener: impl crate::consumer::Listener, leave_delay: Duration) {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["a", "b", "c"]));
    let client = cluster.client().await;
    let group: highwater_protocol::types::GroupName = "g".parse().unwrap();
    let builder = client.consumer().start(Position::Earliest);
    let consumer = builder.subscribe(group.clone(), [topic.clone()]).await.unwrap();

    cluster.with_state(|state| {
        let topic_partition = (topic.clone(), state.topic_partition(&topic, 0));
        let group = state.groups.get_mut(&group).unwrap();
        let assignments = [(group.members[0].clone(), vec![topic_partition])].into();
        group.assign(assignments);
    });

    let mut listening = consumer.listen(Credit::default(), listener);
    assert_eq!(listening.failed().await, ConsumeError::Closed);
    tokio::time::sleep(leave_delay).await;
    cluster.with_state(|state| {
        let group = &state.groups[&group];
        assert_eq!(group.committed.values().copied().collect::<Vec<_>>(), [1]);
        assert_eq!(group.members, [], "the member should have left");
    });
}
