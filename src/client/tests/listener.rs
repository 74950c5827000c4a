//! Tests of listeners, to which nodes push records on subscriptions (one stream each) within a credit: a limit on the
//! records and bytes that are sent and not handled yet.

use crate::{
    client::{
        Code, ConsumeError, Delivery,
        consumer::{Credit, Listening, OutOfRange, fallible},
        testing::World,
    },
    types::Position,
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};

type Seen = Arc<Mutex<Vec<(u32, u64)>>>;

fn record(
    seen: &Seen,
    takes: Duration,
) -> impl FnMut(Delivery) -> futures_util::future::BoxFuture<'static, ()> + Send + 'static {
    let seen = seen.clone();
    move |delivery| {
        let seen = seen.clone();
        Box::pin(async move {
            tokio::time::sleep(takes).await;
            seen.lock().push((delivery.partition, delivery.offset));
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_listener_holds_its_credit_and_no_more() {
    let world = World::new(3);
    let topic = world.topic("t", 12);
    let values: Vec<_> = (0..50).map(|n| n.to_string()).collect();
    let values: Vec<_> = values.iter().map(String::as_str).collect();
    // Batches of 50 records, five times the credit.
    world.with(|state| (0..12).for_each(|p| state.append(&topic, p, &values)));

    let client = world.client().await;
    let seen = Seen::default();
    let consumer = client.consumer().assign((0..12).map(|p| (topic.clone(), p, Position::Earliest))).await.unwrap();
    let credit = Credit { records: 10, bytes: 8 << 20 };
    let listening = consumer.listen(credit, record(&seen, Duration::from_millis(10)));

    let mut held_max = 0;
    for _ in 0..1_000 {
        tokio::time::sleep(Duration::from_millis(7)).await;
        held_max = held_max.max(listening.held());
    }

    assert!((1..=10).contains(&held_max), "{held_max}");
    assert!(world.with(|state| state.credit_out_max) <= 10);
    let seen = seen.lock().clone();
    assert_eq!(seen.len(), 600);
    for partition in 0..12 {
        let offsets: Vec<_> = seen.iter().filter(|(p, _)| *p == partition).map(|(_, o)| *o).collect();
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
async fn a_listener_follows_leaders() {
    let world = World::new(3);
    let topic = world.topic("t", 1);
    let client = world.client().await;
    let seen = Seen::default();
    let consumer = client.consumer().assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    let listening = consumer.listen(Credit::default(), record(&seen, Duration::ZERO));

    for round in 0..4u32 {
        match round {
            1 => world.with(|state| state.lead(&topic, 0, 2)),
            2 => world.cut(2),
            3 => world.with(|state| state.lead(&topic, 0, 1)),
            _ => {}
        }
        world.with(|state| state.append(&topic, 0, &["x"]));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    assert_eq!(*seen.lock(), [(0, 0), (0, 1), (0, 2), (0, 3)]);
    let stats = client.stats();
    assert!(stats.fetch_refused_not_leader > 0, "{stats:?}");
    assert_eq!((stats.refused_twice, stats.sent_after_refusal), (0, 0), "{stats:?}");
    listening.stop().await.unwrap();
}

/// A listener moves to the new leader when the old one dies silently, without closing its connection.
#[tokio::test(start_paused = true)]
async fn a_listener_leaves_a_node_that_says_nothing_any_more() {
    let world = World::new(2);
    let topic = world.topic("t", 1);
    let client = world.client().await;
    let seen = Seen::default();
    let consumer = client.consumer().assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    let listening = consumer.listen(Credit::default(), record(&seen, Duration::ZERO));

    world.with(|state| state.append(&topic, 0, &["a"]));
    tokio::time::sleep(Duration::from_secs(10)).await;

    world.silence(1);
    world.with(|state| {
        state.lead(&topic, 0, 2);
        state.append(&topic, 0, &["b"]);
    });
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(*seen.lock(), [(0, 0), (0, 1)]);
    drop(listening);
}

/// Subscriptions at one node are merged, since each takes one of a connection's few streams and a share of the credit.
#[tokio::test(start_paused = true)]
async fn partitions_that_move_one_by_one_share_subscriptions() {
    let world = World::new(2);
    let topic = world.topic("t", 40);
    let client = world.client().await;
    let seen = Seen::default();
    let consumer = client.consumer().assign((0..40).map(|p| (topic.clone(), p, Position::Earliest))).await.unwrap();
    let listening = consumer.listen(Credit::default(), record(&seen, Duration::ZERO));

    for partition in (0..40).step_by(2) {
        world.with(|state| {
            state.lead(&topic, partition, 2);
            (0..40).for_each(|p| state.append(&topic, p, &["x"]));
        });
        tokio::time::sleep(Duration::from_millis(300)).await;
    }

    let subscribed = world.with(|state| state.subscribed);
    assert!((1..=4).contains(&subscribed), "{subscribed}");
    let mut seen = std::mem::take(&mut *seen.lock());
    seen.sort_unstable();
    assert!(
        seen.into_iter().eq((0..40).flat_map(|p| (0..20).map(move |offset| (p, offset)))),
        "each record should be delivered once"
    );
    listening.stop().await.unwrap();
}

/// Stops a group member's listener by calling `stop` while the listener handles the second of three records; checks
/// that the member commits two records and leaves.
async fn in_a_group(end: impl AsyncFnOnce(Listening)) {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    world.with(|state| state.append(&topic, 0, &["a", "b", "c"]));
    let client = world.client().await;
    let group: crate::types::GroupName = "g".parse().unwrap();
    let builder = client.consumer().start(Position::Earliest);
    let consumer = builder.subscribe(group.clone(), [topic.clone()]).await.unwrap();

    world.with(|state| {
        let at = (topic.clone(), state.at(&topic, 0));
        let group = state.groups.get_mut(&group).unwrap();
        let assignments = [(group.members[0].clone(), vec![at])].into();
        group.assign(assignments);
    });

    let seen = Seen::default();
    let listening = consumer.listen(Credit::default(), record(&seen, Duration::from_secs(1)));
    tokio::time::sleep(Duration::from_millis(1_900)).await;
    end(listening).await;

    assert_eq!(seen.lock().len(), 2, "the record in progress should be finished");
    world.with(|state| {
        let group = &state.groups[&group];
        assert_eq!(group.committed.values().copied().collect::<Vec<_>>(), [2]);
        assert_eq!(group.members, [], "the member should have left");
    });
}

#[tokio::test(start_paused = true)]
async fn a_listener_in_a_group_commits_what_it_handled() {
    in_a_group(async |listening| listening.stop().await.unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn a_listener_whose_handle_is_dropped_does_so_too() {
    in_a_group(async |listening| {
        drop(listening);
        tokio::time::sleep(Duration::from_secs(1)).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_listener_that_failed_can_be_stopped() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    world.with(|state| {
        let at = state.at(&topic, 0);
        state.parts.get_mut(&at).unwrap().start = 4;
    });
    let client = world.client().await;
    let builder = client.consumer().out_of_range(OutOfRange::Error);
    let consumer = builder.assign([(topic.clone(), 0, Position::Offset(2))]).await.unwrap();
    let mut listening = consumer.listen(Credit::default(), record(&Seen::default(), Duration::ZERO));
    let failed = listening.failed().await;
    assert_eq!(failed.to_string(), "t/0 begins at offset 4, offset 2 is gone");
    assert_eq!(listening.failed().await, failed);
    assert_eq!(listening.stop().await, Err(failed));
}

fn refuse(world: &World, topic: &crate::types::TopicName, partition: u32, code: Option<Code>) {
    world.with(|state| {
        let at = state.at(topic, partition);
        match code {
            Some(code) => state.refusing.insert(at, code),
            None => state.refusing.remove(&at),
        }
    });
}

/// A partition that is offline or unreadable does not block the listener's other partitions, and resumes when it is
/// back.
#[tokio::test(start_paused = true)]
async fn a_listener_outlives_a_partition_that_is_offline() {
    let world = World::new(2);
    let topic = world.topic("t", 2);
    for code in [Code::Offline, Code::Internal] {
        let client = world.client().await;
        let seen = Seen::default();
        let all = (0..2).map(|p| (topic.clone(), p, Position::Latest));
        let mut listening =
            client.consumer().assign(all).await.unwrap().listen(Credit::default(), record(&seen, Duration::ZERO));

        tokio::time::sleep(Duration::from_secs(1)).await;
        refuse(&world, &topic, 1, Some(code));
        world.cut(2);
        tokio::time::sleep(Duration::from_secs(60)).await;
        world.with(|state| (0..2).for_each(|p| state.append(&topic, p, &["x"])));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(seen.lock().iter().map(|(p, _)| *p).collect::<Vec<_>>(), [0], "{code:?}");

        refuse(&world, &topic, 1, None);
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(seen.lock().iter().map(|(p, _)| *p).collect::<Vec<_>>(), [0, 1], "{code:?}");

        let told = listening.failed().await;
        assert!(told.goes_on() && matches!(&told, ConsumeError::Refused { partition: 1, .. }), "{told:?}");
        let more = tokio::time::timeout(Duration::from_secs(60), listening.failed()).await;
        assert!(more.is_err(), "the listener should keep running: {more:?}");
        listening.stop().await.unwrap();
    }
}

/// A listener that stops with an error commits the records that it has handled, and leaves its group at once.
#[tokio::test(start_paused = true)]
async fn a_listener_that_fails_leaves_its_group() {
    let world = World::new(1);
    let topic = world.topic("t", 2);
    world.with(|state| (0..2).for_each(|p| state.append(&topic, p, &["a"])));
    let client = world.client().await;
    let group: crate::types::GroupName = "g".parse().unwrap();
    let builder = client.consumer().start(Position::Earliest).auto_commit(Some(Duration::from_secs(3_600)));
    let consumer = builder.subscribe(group.clone(), [topic.clone()]).await.unwrap();

    world.with(|state| {
        let all = (0..2).map(|p| (topic.clone(), state.at(&topic, p))).collect();
        let group = state.groups.get_mut(&group).unwrap();
        let assignments = [(group.members[0].clone(), all)].into();
        group.assign(assignments);
    });

    let seen = Seen::default();
    let mut listening = consumer.listen(Credit::default(), record(&seen, Duration::ZERO));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(seen.lock().len(), 2);

    refuse(&world, &topic, 1, Some(Code::Denied));
    world.cut(1);
    let failed = tokio::time::timeout(Duration::from_secs(20), listening.failed()).await.unwrap();
    assert!(matches!(failed, ConsumeError::Refused { partition: 1, .. }), "{failed:?}");
    world.with(|state| {
        let group = &state.groups[&group];
        assert_eq!(group.members, [], "the member should have left");
        assert_eq!(group.committed.values().copied().collect::<Vec<_>>(), [1, 1]);
    });
}

/// A record whose handling fails is not done: the next member gets it.
#[tokio::test(start_paused = true)]
async fn a_listener_that_cannot_handle_a_record_ends_before_it() {
    let handle = |delivery: Delivery| std::future::ready(if delivery.offset == 1 { Err("injected") } else { Ok(()) });
    ends_before_the_second_record(fallible(handle), Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn a_listener_that_panics_leaves_its_group_before_that_record() {
    let handle = |delivery: Delivery| async move { assert_ne!(delivery.offset, 1, "injected panic") };
    ends_before_the_second_record(handle, Duration::from_millis(100)).await;
}

async fn ends_before_the_second_record(listener: impl crate::client::consumer::Listener, leaves_within: Duration) {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    world.with(|state| state.append(&topic, 0, &["a", "b", "c"]));
    let client = world.client().await;
    let group: crate::types::GroupName = "g".parse().unwrap();
    let builder = client.consumer().start(Position::Earliest);
    let consumer = builder.subscribe(group.clone(), [topic.clone()]).await.unwrap();

    world.with(|state| {
        let at = (topic.clone(), state.at(&topic, 0));
        let group = state.groups.get_mut(&group).unwrap();
        let assignments = [(group.members[0].clone(), vec![at])].into();
        group.assign(assignments);
    });

    let mut listening = consumer.listen(Credit::default(), listener);
    assert_eq!(listening.failed().await, ConsumeError::Closed);
    tokio::time::sleep(leaves_within).await;
    world.with(|state| {
        let group = &state.groups[&group];
        assert_eq!(group.committed.values().copied().collect::<Vec<_>>(), [1]);
        assert_eq!(group.members, [], "the member should have left");
    });
}
