//! Tests of a listener's credit (the records and bytes that may be pushed to it and not yet handled): with large
//! batches, after earlier polls, and across broken connections.

use crate::{
    client::{Delivery, consumer::Credit, testing::World},
    types::Position,
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};

type Seen = Arc<Mutex<Vec<u64>>>;

/// Returns a listener that spends `processing_time` on each record and saves its offset.
fn record(seen: &Seen, takes: Duration) -> impl FnMut(Delivery) -> BoxFuture<'static, ()> + Send + 'static {
    let seen = seen.clone();
    move |delivery| {
        let seen = seen.clone();
        Box::pin(async move {
            tokio::time::sleep(takes).await;
            seen.lock().push(delivery.offset);
        })
    }
}

/// The first batch leaves less credit than the second needs. Once the first is handled, its credit is granted again at
/// once, however small the amount is.
#[tokio::test(start_paused = true)]
async fn a_large_batch_behind_a_small_one_comes_within_the_smallest_credit() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    for kib in [200, 900, 100, 1_000] {
        world.with(|state| state.append(&topic, 0, &["x".repeat(kib << 10).as_str()]));
    }

    let client = world.client().await;
    let seen = Seen::default();
    let consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let credit = Credit { records: 1_000, bytes: 1 << 20 };
    let listening = consumer.listen(credit, record(&seen, Duration::from_millis(10)));

    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(*seen.lock(), [0, 1, 2, 3]);
    listening.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_listener_takes_over_from_polls_and_keeps_to_its_credit() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    for n in 0..100 {
        world.with(|state| state.append(&topic, 0, &[&n.to_string()]));
    }
    let client = world.client().await;
    let builder = client.consumer().poll_records_max(3);
    let mut consumer = builder.assign([(topic, 0, Position::Earliest)]).await.unwrap();

    let polled = consumer.poll(Duration::from_secs(20)).await.unwrap();
    assert_eq!(polled.iter().map(|record| record.offset).collect::<Vec<_>>(), [0, 1, 2]);

    let seen = Seen::default();
    let listening = consumer.listen(Credit { records: 10, bytes: 8 << 20 }, record(&seen, Duration::from_millis(10)));
    let mut held_max = 0;
    for _ in 0..400 {
        tokio::time::sleep(Duration::from_millis(7)).await;
        held_max = held_max.max(listening.held());
    }

    assert!((1..=10).contains(&held_max), "{held_max}");
    assert!(world.with(|state| state.credit_out_max) <= 10);
    assert_eq!(*seen.lock(), (3..100).collect::<Vec<_>>());
    assert_eq!(client.stats().subscriptions, 1);
    listening.stop().await.unwrap();
}

/// Unhandled records from a broken connection still hold credit: the next connection gets only the remainder.
#[tokio::test(start_paused = true)]
async fn a_connection_that_breaks_gives_no_credit_for_what_is_still_in_hand() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    for n in 0..60 {
        world.with(|state| state.append(&topic, 0, &[&n.to_string()]));
    }

    let client = world.client().await;
    let seen = Seen::default();
    let consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let credit = Credit { records: 10, bytes: 8 << 20 };
    let listening = consumer.listen(credit, record(&seen, Duration::from_secs(1)));

    let mut out_max = 0;
    for tick in 0..700u64 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        if tick % 45 == 20 {
            world.cut(1);
        }
        let handled = seen.lock().len() as u64;
        out_max = out_max.max(world.with(|state| state.pushed).saturating_sub(handled));
    }

    assert_eq!(*seen.lock(), (0..60).collect::<Vec<_>>());
    assert!((5..=10).contains(&out_max), "{out_max} records were sent but not handled");
    listening.stop().await.unwrap();
}
