//! Tests of a listener's credit (the records and bytes that may be pushed to it and not yet handled): with large
//! batches, after earlier polls, and across broken connections.

use crate::{Delivery, consumer::Credit, testing::FakeCluster};
use futures_util::future::BoxFuture;
use highwater_protocol::types::Position;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};

type HandledOffsets = Arc<Mutex<Vec<u64>>>;

/// Returns a listener that spends `processing_time` on each record and saves its offset.
fn recording_listener(
    handled_offsets: &HandledOffsets,
    processing_time: Duration,
) -> impl FnMut(Delivery) -> BoxFuture<'static, ()> + Send + 'static {
    let handled_offsets = handled_offsets.clone();
    move |delivery| {
        let handled_offsets = handled_offsets.clone();
        Box::pin(async move {
            tokio::time::sleep(processing_time).await;
            handled_offsets.lock().push(delivery.offset);
        })
    }
}

/// The first batch leaves less credit than the second needs. Once the first is handled, its credit is granted again at
/// once, however small the amount is.
#[tokio::test(start_paused = true)]
async fn push_listener_with_small_flow_control_window_receives_large_batch_after_small_one() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    for kib in [200, 900, 100, 1_000] {
        cluster.with_state(|state| state.append(&topic, 0, &["x".repeat(kib << 10).as_str()]));
    }

    let client = cluster.client().await;
    let handled_offsets = HandledOffsets::default();
    let consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let credit = Credit { records: 1_000, bytes: 1 << 20 };
    let listening = consumer.listen(credit, recording_listener(&handled_offsets, Duration::from_millis(10)));

    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(*handled_offsets.lock(), [0, 1, 2, 3]);
    listening.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn consumer_switched_from_polling_to_callback_continues_at_next_offset() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    for n in 0..100 {
        cluster.with_state(|state| state.append(&topic, 0, &[&n.to_string()]));
    }
    let client = cluster.client().await;
    let builder = client.consumer().poll_records_max(3);
    let mut consumer = builder.assign([(topic, 0, Position::Earliest)]).await.unwrap();

    let polled = consumer.poll(Duration::from_secs(20)).await.unwrap();
    assert_eq!(polled.iter().map(|record| record.offset).collect::<Vec<_>>(), [0, 1, 2]);

    let handled_offsets = HandledOffsets::default();
    let listening = consumer.listen(
        Credit { records: 10, bytes: 8 << 20 },
        recording_listener(&handled_offsets, Duration::from_millis(10)),
    );
    let mut held_max = 0;
    for _ in 0..400 {
        tokio::time::sleep(Duration::from_millis(7)).await;
        held_max = held_max.max(listening.held());
    }

    assert!((1..=10).contains(&held_max), "{held_max}");
    assert!(cluster.with_state(|state| state.unused_credit_max) <= 10);
    assert_eq!(*handled_offsets.lock(), (3..100).collect::<Vec<_>>());
    assert_eq!(client.stats().subscriptions, 1);
    listening.stop().await.unwrap();
}

/// Unhandled records from a broken connection still hold credit: the next connection gets only the remainder.
#[tokio::test(start_paused = true)]
async fn push_listener_stays_within_its_limit_of_unhandled_records_across_reconnects() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    for n in 0..60 {
        cluster.with_state(|state| state.append(&topic, 0, &[&n.to_string()]));
    }

    let client = cluster.client().await;
    let handled_offsets = HandledOffsets::default();
    let consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let credit = Credit { records: 10, bytes: 8 << 20 };
    let listening = consumer.listen(credit, recording_listener(&handled_offsets, Duration::from_secs(1)));

    let mut outstanding_max = 0;
    for tick in 0..700u64 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        if tick % 45 == 20 {
            cluster.disconnect(1);
        }
        let handled = handled_offsets.lock().len() as u64;
        outstanding_max = outstanding_max.max(cluster.with_state(|state| state.pushed_records).saturating_sub(handled));
    }

    assert_eq!(*handled_offsets.lock(), (0..60).collect::<Vec<_>>());
    assert!((5..=10).contains(&outstanding_max), "{outstanding_max} records were sent but not handled");
    listening.stop().await.unwrap();
}
