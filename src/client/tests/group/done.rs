//! Tests of `GroupConsumer`, which commits only the records that are marked as done.

use super::{append_to_partitions, assign, committed_offset, group_name};
use crate::{
    Client, Delivery, Failure, GroupConsumer,
    consumer::{Batch, Builder, Credit, Event, Leaving, Received},
    testing::FakeCluster,
};
use futures_util::FutureExt as _;
use highwater_protocol::{
    ErrorKind,
    types::{Position, TopicName},
};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Long enough for an automatic commit, and for a rebalance.
const SETTLE_TIME: Duration = Duration::from_secs(3);

struct Fixture {
    cluster: FakeCluster,
    topic: TopicName,
    client: Client,
}

impl Fixture {
    /// Creates a topic with five records in each partition.
    async fn new(partitions: u32) -> Self {
        let cluster = FakeCluster::new(2);
        let topic = cluster.create_topic("t", partitions);
        append_to_partitions(&cluster, &topic, partitions, &["a", "b", "c", "d", "e"]);
        Self { client: cluster.client().await, cluster, topic }
    }

    async fn join_with(&self, builder: Builder, assignment: &str) -> GroupConsumer {
        let consumer = builder.join(group_name(), [self.topic.clone()]).await.unwrap();
        assign(&self.cluster, &self.topic, assignment);
        consumer
    }

    async fn join(&self, assignment: &str) -> GroupConsumer {
        self.join_with(self.client.consumer(), assignment).await
    }

    fn committed(&self, partition: u32) -> u64 {
        committed_offset(&self.cluster, &self.topic, partition).unwrap()
    }

    async fn committed_later(&self, partition: u32) -> u64 {
        sleep(SETTLE_TIME).await;
        self.committed(partition)
    }

    fn member_count(&self) -> usize {
        self.cluster.with_state(|state| state.groups[&group_name()].members.len())
    }

    fn expire(&self, consumer: &GroupConsumer) {
        let member = consumer.member().unwrap();
        self.cluster.with_state(|state| state.groups.get_mut(&group_name()).unwrap().expire(&member));
    }
}

async fn next_event(consumer: &mut GroupConsumer) -> Event {
    timeout(10 * SETTLE_TIME, consumer.event()).await.unwrap().unwrap()
}

async fn next_batch(consumer: &mut GroupConsumer) -> Batch {
    timeout(10 * SETTLE_TIME, consumer.batch()).await.unwrap().unwrap()
}

async fn next_leaving(consumer: &mut GroupConsumer) -> Leaving {
    match next_event(consumer).await {
        Event::Leaving(leaving) => leaving,
        other => panic!("{other:?}"),
    }
}

async fn receive<const N: usize>(consumer: &mut GroupConsumer) -> [Received; N] {
    let mut records = Vec::new();
    for _ in 0..N {
        records.push(timeout(10 * SETTLE_TIME, consumer.recv()).await.unwrap().unwrap());
    }
    records.try_into().unwrap()
}

async fn assert_idle(consumer: &mut GroupConsumer) {
    let event = timeout(SETTLE_TIME, consumer.event()).await;
    assert!(event.is_err(), "{event:?}");
}

fn attempts(records: &[Delivery]) -> Vec<(u64, u32)> {
    records.iter().map(|record| (record.offset, record.attempt)).collect()
}

#[tokio::test(start_paused = true)]
async fn close_after_a_failure_in_the_middle_of_a_batch_commits_only_what_is_done() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join_with(fixture.client.consumer().auto_commit(None), "member-1: 0").await;

    let batch = next_batch(&mut consumer).await;
    batch.done(&batch[0]);
    batch.done(&batch[1].clone());
    batch.done(&Delivery { partition: 9, ..batch[2].clone() });
    consumer.close().await.unwrap();
    assert_eq!((fixture.committed(0), fixture.member_count()), (2, 0));
    assert_eq!(batch.commit().await.unwrap_err().kind(), ErrorKind::Closed);

    let batch = next_batch(&mut fixture.join("member-1: 0").await).await;
    assert_eq!(attempts(&batch), [(2, 2), (3, 2), (4, 2)]);
}

#[tokio::test(start_paused = true)]
async fn records_that_finish_out_of_order_are_committed_up_to_the_first_unfinished() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;
    let [first, second, third, fourth, fifth] = receive(&mut consumer).await;

    for record in [fifth, second, fourth] {
        tokio::spawn(async move { record.done() }).await.unwrap();
    }
    assert_idle(&mut consumer).await;
    assert_eq!(fixture.committed(0), 0);

    first.done();
    assert_eq!(fixture.committed_later(0).await, 2);
    third.done();
    consumer.commit().await.unwrap();
    assert_eq!(fixture.committed(0), 5);
}

#[tokio::test(start_paused = true)]
async fn dropped_batch_is_delivered_again_before_later_records_and_without_its_done_records() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join_with(fixture.client.consumer().poll_records_max(3), "member-1: 0").await;

    let batch = next_batch(&mut consumer).await;
    batch.done(&batch[1]);
    drop(batch);
    assert_eq!(attempts(&next_batch(&mut consumer).await), [(0, 2), (2, 2)]);
    assert_eq!(fixture.committed_later(0).await, 0);

    consumer.pause(&fixture.topic, 0).unwrap();
    assert_idle(&mut consumer).await;
    consumer.resume(&fixture.topic, 0).unwrap();

    let batch = next_batch(&mut consumer).await;
    assert_eq!(attempts(&batch), [(0, 3), (2, 3)]);
    batch.commit().await.unwrap();
    assert_eq!(fixture.committed(0), 3);
    assert_eq!(attempts(&next_batch(&mut consumer).await), [(3, 1), (4, 1)]);
}

#[tokio::test(start_paused = true)]
async fn record_of_a_task_that_panics_wakes_the_waiting_consumer() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;
    let [first, _second, _third, _fourth, _fifth] = receive(&mut consumer).await;

    let failed_at = tokio::time::Instant::now() + Duration::from_millis(10);
    drop(tokio::spawn(async move {
        tokio::time::sleep_until(failed_at).await;
        panic!("failed at offset {}", first.offset);
    }));
    assert_eq!(attempts(&next_batch(&mut consumer).await), [(0, 2)]);
    assert!(failed_at.elapsed() < Duration::from_millis(10));
}

#[tokio::test(start_paused = true)]
async fn loop_that_always_drops_its_record_lets_other_tasks_run() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;
    drop(next_batch(&mut consumer).await);

    let other = tokio::spawn(async {});
    for _ in 0..1_000 {
        drop(consumer.recv().await.unwrap());
    }
    assert!(other.is_finished());
}

#[tokio::test(start_paused = true)]
async fn cancelled_reads_lose_no_record() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;

    let mut offsets = Vec::new();
    for _ in 0..200 {
        if let Some(record) = consumer.recv().now_or_never() {
            let record = record.unwrap();
            offsets.push((record.offset, record.attempt));
            record.done();
        }
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(offsets, [(0, 1), (1, 1), (2, 1), (3, 1), (4, 1)]);
}

#[tokio::test(start_paused = true)]
async fn records_that_the_filter_skips_do_not_hold_back_the_commit() {
    let fixture = Fixture::new(1).await;
    let builder = fixture.client.consumer().filter("region = 'eu'".parse().unwrap());
    let mut consumer = fixture.join_with(builder, "member-1: 0").await;

    assert!(timeout(SETTLE_TIME, consumer.batch()).await.is_err());
    assert_eq!(fixture.committed(0), 5);
}

#[tokio::test(start_paused = true)]
async fn join_starts_at_the_first_record_and_rejects_another_start_than_that_of_the_group() {
    let fixture = Fixture::new(1).await;
    let topics = || [fixture.topic.clone()];
    // This creates a group that starts at the end, and has no offsets yet.
    fixture.client.consumer().subscribe(group_name(), topics()).await.unwrap().close().await.unwrap();

    let error = fixture.client.consumer().start(Position::Earliest).join(group_name(), topics()).await.unwrap_err();
    assert_eq!(error.to_string(), "consumer group g starts at Latest, not at Earliest");
    assert_eq!((error.kind(), fixture.member_count()), (ErrorKind::Conflict, 0));

    assert_eq!(next_batch(&mut fixture.join("member-1: 0").await).await[0].offset, 0);
    assert!(fixture.client.consumer().start(Position::Latest).join(group_name(), topics()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn assigned_event_precedes_the_records_and_allows_a_seek() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;

    let Event::Assigned(partitions) = next_event(&mut consumer).await else { panic!() };
    assert_eq!(partitions, [(fixture.topic.clone(), 0)]);
    consumer.seek(&fixture.topic, 0, Position::Offset(3)).unwrap();
    assert_eq!(attempts(&next_batch(&mut consumer).await), [(3, 1), (4, 1)]);
}

#[tokio::test(start_paused = true)]
async fn leaving_partition_stays_until_it_is_released_and_its_records_are_finished() {
    let fixture = Fixture::new(1).await;
    let mut first = fixture.join_with(fixture.client.consumer().auto_commit(None), "member-1: 0").await;
    let [a, b, c] = receive(&mut first).await;

    let mut second = fixture.join("member-2: 0").await;
    assert_idle(&mut second).await;
    let leaving = next_leaving(&mut first).await;
    assert_eq!(leaving.partitions(), [(fixture.topic.clone(), 0)]);
    a.done();
    leaving.release().await.unwrap();
    assert_eq!(fixture.committed(0), 1);
    assert_idle(&mut second).await;

    b.done();
    drop(c);
    assert_eq!(attempts(&next_batch(&mut second).await), [(2, 2), (3, 1), (4, 1)]);
    assert_idle(&mut first).await;
}

#[tokio::test(start_paused = true)]
async fn leaving_partition_without_held_records_stays_until_the_event_is_dropped() {
    let fixture = Fixture::new(1).await;
    let mut first = fixture.join("member-1: 0").await;
    next_batch(&mut first).await.finish();

    let mut second = fixture.join("member-2: 0").await;
    assert_idle(&mut second).await;
    let leaving = next_leaving(&mut first).await;
    assert_idle(&mut second).await;

    drop(leaving);
    assert!(matches!(next_event(&mut second).await, Event::Assigned(_)));
    assert_eq!(fixture.committed(0), 5);
}

#[tokio::test(start_paused = true)]
async fn cancelled_revocation_is_announced_as_an_assignment_and_keeps_dropped_records() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;
    let batch = next_batch(&mut consumer).await;

    assign(&fixture.cluster, &fixture.topic, "member-1:");
    let leaving = next_leaving(&mut consumer).await;
    drop(batch);
    assert_idle(&mut consumer).await;

    assign(&fixture.cluster, &fixture.topic, "member-1: 0");
    assert!(matches!(next_event(&mut consumer).await, Event::Assigned(_)));
    drop(leaving);
    assert_eq!(next_batch(&mut consumer).await.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn leaving_partition_is_lost_after_the_process_time() {
    let fixture = Fixture::new(1).await;
    let builder = fixture.client.consumer().process_time_max(Duration::from_secs(5));
    let mut consumer = fixture.join_with(builder, "member-1: 0").await;
    let batch = next_batch(&mut consumer).await;

    assign(&fixture.cluster, &fixture.topic, "member-1:");
    let _leaving = next_leaving(&mut consumer).await;
    assert!(matches!(next_event(&mut consumer).await, Event::Lost(_)));
    assert_eq!(batch.commit().await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(fixture.committed(0), 0);
}

#[tokio::test(start_paused = true)]
async fn stale_batch_has_no_effect_after_its_partition_was_lost_and_assigned_again() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;
    let stale = next_batch(&mut consumer).await;

    fixture.expire(&consumer);
    let Event::Lost(partitions) = next_event(&mut consumer).await else { panic!() };
    assert_eq!(partitions, [(fixture.topic.clone(), 0)]);
    assert!(matches!(next_event(&mut consumer).await, Event::Assigned(_)));
    let current = next_batch(&mut consumer).await;

    stale.iter().for_each(|record| stale.done(record));
    assert_eq!(stale.commit().await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(fixture.committed_later(0).await, 0);
    current.commit().await.unwrap();
    assert_eq!(fixture.committed(0), 5);
}

#[tokio::test(start_paused = true)]
async fn seek_back_makes_later_records_stale_and_still_waits_for_earlier_ones() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;
    let [first, second, third] = receive(&mut consumer).await;

    consumer.seek(&fixture.topic, 0, Position::Offset(1)).unwrap();
    let again = next_batch(&mut consumer).await;
    second.done();
    drop(third);
    assert_idle(&mut consumer).await;
    assert_eq!(fixture.committed(0), 0);

    first.done();
    assert_eq!(fixture.committed_later(0).await, 1);
    again.commit().await.unwrap();
    assert_eq!(fixture.committed(0), 5);
}

#[tokio::test(start_paused = true)]
async fn member_that_holds_a_record_and_stops_reading_leaves_the_group() {
    let fixture = Fixture::new(1).await;
    let builder = fixture.client.consumer().process_time_max(Duration::from_secs(15));
    let mut consumer = fixture.join_with(builder, "member-1: 0").await;

    let _held = next_batch(&mut consumer).await;
    assert!(timeout(Duration::from_secs(40), consumer.batch()).await.is_err());
    assert_eq!(fixture.member_count(), 1, "a member that waits for records is not stalled");

    sleep(Duration::from_secs(30)).await;
    assert_eq!((fixture.member_count(), fixture.committed(0)), (0, 0));
    assert!(matches!(next_event(&mut consumer).await, Event::Lost(_)));
}

#[tokio::test(start_paused = true)]
async fn failed_handler_ends_handle_and_its_record_is_the_next_to_be_delivered() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;

    let task = tokio::spawn(async move {
        let seen = parking_lot::Mutex::new(Vec::new());
        let handled = consumer.handle(Credit::records(2), async |record| {
            tokio::task::yield_now().await;
            seen.lock().push((record.offset, record.attempt));
            if record.offset == 3 { Err(Failure::again("no stock")) } else { Ok(()) }
        });
        (handled.await.unwrap_err(), seen.into_inner(), consumer)
    });
    let (error, seen, mut consumer) = task.await.unwrap();
    assert_eq!((error.kind(), &*error.to_string()), (ErrorKind::Handler, "failed to handle t/0 at offset 3: no stock"));
    assert_eq!(seen, [(0, 1), (1, 1), (2, 1), (3, 1)]);
    assert_eq!(fixture.committed_later(0).await, 3);

    let mut seen = Vec::new();
    let handled = consumer.handle(Credit::records(1), |record| {
        seen.push((record.offset, record.attempt));
        async { Ok(()) }
    });
    assert!(timeout(SETTLE_TIME, handled).await.is_err());
    assert_eq!((seen, fixture.committed(0)), (vec![(3, 2), (4, 1)], 5));
}

#[tokio::test(start_paused = true)]
async fn blocked_handler_is_sent_no_more_than_its_credit_and_loses_nothing_when_cancelled() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;

    let blocked = consumer.handle(Credit::records(2), async |_| std::future::pending().await);
    assert!(timeout(SETTLE_TIME, blocked).await.is_err());
    assert_eq!(fixture.committed(0), 0);

    // Without a wait in between, only records that have arrived already can be received.
    let arrived: Vec<_> = std::iter::from_fn(|| consumer.recv().now_or_never()).map(Result::unwrap).collect();
    assert_eq!(arrived.iter().map(|record| (record.offset, record.attempt)).collect::<Vec<_>>(), [(0, 2), (1, 1)]);
}

#[tokio::test(start_paused = true)]
async fn waiting_read_fails_when_the_client_is_closed() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;
    next_batch(&mut consumer).await.finish();

    let (read, ()) = tokio::join!(consumer.batch(), async {
        sleep(SETTLE_TIME).await;
        fixture.client.close();
    });
    assert_eq!(read.unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(consumer.commit().await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_records_in_progress_then_commits_and_leaves() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join_with(fixture.client.consumer().auto_commit(None), "member-1: 0").await;
    let handling = tokio::spawn(async move {
        let handler = async |_: Delivery| {
            sleep(2 * SETTLE_TIME).await;
            Ok(())
        };
        consumer.handle(Credit::default(), handler).await
    });

    sleep(SETTLE_TIME).await;
    fixture.client.shutdown().await.unwrap();
    assert_eq!((fixture.committed(0), fixture.member_count()), (1, 0));
    assert_eq!(handling.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn shutdown_commits_no_record_that_was_only_delivered() {
    let fixture = Fixture::new(2).await;
    let builder = fixture.client.consumer().start(Position::Earliest);
    let mut released = builder.subscribe(group_name(), [fixture.topic.clone()]).await.unwrap();
    let mut consumer = fixture.join("member-1: 0, member-2: 1").await;
    assert_eq!(released.poll(SETTLE_TIME).await.unwrap().len(), 5);
    let _held = next_batch(&mut consumer).await;

    assert_eq!(fixture.client.shutdown().await.unwrap_err().kind(), ErrorKind::TimedOut);
    assert_eq!((fixture.committed(0), fixture.committed(1), fixture.member_count()), (0, 0, 0));
}

/// The compiler checks this test: an `expect` without its warning is a warning itself, which CI denies.
#[tokio::test(start_paused = true)]
async fn discarded_consumers_listeners_and_records_cause_compiler_warnings() {
    let fixture = Fixture::new(1).await;
    let mut consumer = fixture.join("member-1: 0").await;
    let follower = fixture.client.consumer().follow([fixture.topic.clone()], Position::Earliest).await.unwrap();

    #[expect(unused_must_use)]
    fixture.client.consumer();
    #[expect(unused_must_use)]
    follower.listen(Credit::default(), |_: Delivery| async {});
    #[expect(unused_must_use)]
    consumer.batch().await.unwrap();
    #[expect(unused_must_use)]
    consumer.recv().await.unwrap();
    #[expect(unused_must_use)]
    consumer.event().await.unwrap();
    #[expect(unused_must_use)]
    fixture.join("member-1: 0").await;
}

#[test]
fn group_consumer_and_its_records_can_move_between_tasks() {
    fn assert_portable<T: Send + Sync + 'static>() {}
    assert_portable::<(GroupConsumer, Batch, Received, Event)>();
}
