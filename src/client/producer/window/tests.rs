//! Tests of how a producer's window (its unacknowledged batches for one partition) handles rejections, timeouts and
//! late responses.

use super::{coalescing::COALESCING_DELAY_MAX, retries::EPOCH_MAX, *};
use crate::Topic;
use highwater_protocol::{
    api::Code,
    types::{NodeId, TopicId},
};
use std::sync::LazyLock;
use tokio::sync::Semaphore;

const LEADER: Route = Route { node: NodeId(1), epoch: 1 };

fn new_window(idempotent: bool) -> SendWindow {
    let topic = Topic {
        name: "t".parse().unwrap(),
        id: TopicId([7; 16]),
        partitions: 1,
        replication_factor: 1,
        settings: Vec::new(),
    };
    let settings = BatchSettings {
        batch_bytes: 1,
        linger: Duration::ZERO,
        compression: None,
        recompress: false,
        in_flight_max: 5,
        delivery_timeout: Duration::from_secs(120),
        is_timeout_fixed: true,
        idempotent,
        has_remote_senders: false,
    };
    let mut window =
        SendWindow::new(settings, Arc::new(Destination { topic: Arc::new(topic), partition: 0 }), Arc::default());
    if idempotent {
        window.set_identity(ProducerIdentity { id: ProducerId(9), epoch: 0 });
    }
    window
}

/// Sends one record, rejects each attempt with the next of these codes, and returns the error that the application
/// gets.
fn error_after_rejections(codes: &[Code]) -> ProduceError {
    let (_, receipt) = send_and_reject(new_window(true), codes);
    receipt.now_or_never().expect("the receipt should be resolved").unwrap_err()
}

fn send_and_reject(mut window: SendWindow, codes: &[Code]) -> (SendWindow, Receipt) {
    let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
    let record = RecordRef { timestamp: 0, key: None, value: Some(b"record"), headers: &[], id: None };
    let now = Instant::now();
    let (receipt, _) = window.push_all(&[record], None, permit, now).unwrap();

    for code in codes {
        let outgoing = window.take_next_batch(now).expect("the batch should be ready to send");
        window.handle_result(outgoing.id, LEADER, ProduceResult::Rejected(Refused::new(*code, "test error")));
        window.try_resume_sending();
    }
    (window, receipt)
}

#[test]
fn non_idempotent_producer_resends_batch_only_if_it_was_certainly_not_appended() {
    for code in [Code::NoQuorum, Code::TimedOut, Code::Internal, Code::ShuttingDown, Code::OutcomeUnknown] {
        let (mut window, receipt) = send_and_reject(new_window(false), &[code]);
        assert!(window.take_next_batch(Instant::now()).is_none(), "{code:?}");
        let error = receipt.now_or_never().expect("the receipt should be resolved").unwrap_err();
        assert!(matches!(error, ProduceError::OutcomeUnknown { .. }), "{code:?}: {error:?}");
    }

    for code in [Code::NotLeader, Code::NotReady, Code::Overloaded, Code::DiskFull] {
        let (mut window, _receipt) = send_and_reject(new_window(false), &[code]);
        assert!(
            window.take_next_batch(Instant::now()).is_some(),
            "{code:?} means the batch was not appended, so it should be resent"
        );
    }
}

#[test]
fn producer_retries_unknown_topic_error_until_topic_is_known_to_be_deleted() {
    let (mut window, receipt) = send_and_reject(new_window(true), &[Code::TimedOut, Code::UnknownTopic]);
    assert!(receipt.clone().now_or_never().is_none(), "UnknownTopic from a lagging node should not fail the batch");

    window.fail_unavailable(&Refused::new(Code::UnknownTopic, "topic deleted"));
    let error = receipt.now_or_never().expect("the receipt should be resolved").unwrap_err();
    assert!(matches!(error, ProduceError::Refused { maybe_appended: true, .. }), "{error:?}");
}

#[test]
fn producer_error_for_rejected_batch_says_whether_an_earlier_attempt_may_be_in_the_log() {
    let maybe_appended = |codes: &[Code]| match error_after_rejections(codes) {
        ProduceError::Refused { maybe_appended, refused, .. } if Some(&refused.code) == codes.last() => maybe_appended,
        other => panic!("{codes:?}: {other:?}"),
    };
    for final_code in [Code::BatchTooLarge, Code::BadBatch, Code::ProducerFenced, Code::Denied] {
        assert!(!maybe_appended(&[final_code]));
        assert!(!maybe_appended(&[Code::Overloaded, final_code]));
        assert!(maybe_appended(&[Code::TimedOut, final_code]));
        assert!(maybe_appended(&[Code::NoQuorum, Code::Overloaded, final_code]));
    }
}

/// A late response to a batch that has timed out must not be taken as the response to one half of a batch that was
/// split afterwards.
#[test]
fn producer_ignores_ack_for_original_batch_after_splitting_and_resending_it() {
    let mut window = new_window(true);
    let start = Instant::now();
    let later = start + Duration::from_secs(1);
    let permits = Arc::new(Semaphore::new(4));
    let push = |window: &mut SendWindow, now| {
        let record = RecordRef { timestamp: 0, key: None, value: Some(b"record"), headers: &[], id: None };
        window.push_all(&[record], None, permits.clone().try_acquire_owned().unwrap(), now).unwrap().0
    };

    let mut receipts = vec![push(&mut window, start)];
    window.settings.batch_bytes = 1_000;
    receipts.extend([push(&mut window, later), push(&mut window, later)]);
    window.flush();
    receipts.push(push(&mut window, later));
    window.flush();

    let sent: Vec<_> = std::iter::from_fn(|| window.take_next_batch(later)).map(|outgoing| outgoing.id).collect();
    assert_eq!(sent.len(), 3);
    window.handle_result(sent[1], LEADER, ProduceResult::Rejected(Refused::new(Code::BatchTooLarge, "test error")));

    // The first batch times out, and the last one fails with it.
    window.expire(start + window.settings.delivery_timeout);
    window.try_resume_sending();
    let resent: Vec<_> = std::iter::from_fn(|| window.take_next_batch(later)).map(|outgoing| outgoing.id).collect();
    assert_eq!(resent.len(), 2);

    for stale_id in sent {
        assert_eq!(window.handle_result(stale_id, LEADER, ProduceResult::Acked(Produced::default())), None);
    }
    assert!(receipts[1].clone().now_or_never().is_none() && receipts[2].clone().now_or_never().is_none());
}

/// A batch that timed out may still reach the broker much later. Later batches carry a higher epoch of the same
/// producer id, which fences the old batch; a new id would not.
#[test]
fn producer_increments_its_epoch_after_delivery_timeout_to_fence_the_expired_batch() {
    let mut window = new_window(true);
    let permits = Arc::new(Semaphore::new(1));
    let mut now = Instant::now();
    let mut send_and_expire = |window: &mut SendWindow| {
        let record = RecordRef { timestamp: 0, key: None, value: Some(b"record"), headers: &[], id: None };
        drop(window.push_all(&[record], None, permits.clone().try_acquire_owned().unwrap(), now).unwrap());
        let sent =
            window.take_next_batch(now).map(|outgoing| Batch::parse(outgoing.batch).unwrap().producer().unwrap());
        now += window.settings.delivery_timeout;
        window.expire(now);
        sent
    };

    for epoch in 0..3 {
        assert_eq!(send_and_expire(&mut window), Some(Producer { id: ProducerId(9), epoch, sequence: 0 }));
    }

    window.set_identity(ProducerIdentity { id: ProducerId(9), epoch: EPOCH_MAX });
    assert_eq!(send_and_expire(&mut window).map(|producer| producer.epoch), Some(EPOCH_MAX));
    assert!(window.needs_identity() && window.needs_new_producer_id());
}

fn push_record(window: &mut SendWindow, now: Instant) -> (Receipt, bool) {
    static PERMITS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(100)));
    let permit = PERMITS.clone().try_acquire_owned().unwrap();
    window
        .push_all(
            &[RecordRef { timestamp: 0, key: None, value: Some(b"record"), headers: &[], id: None }],
            None,
            permit,
            now,
        )
        .unwrap()
}

#[test]
fn batch_that_is_no_larger_than_the_one_in_flight_waits_for_more_records_for_a_limited_time() {
    let mut window = new_window(true);
    window.settings.batch_bytes = 1_000;
    let now = Instant::now();
    drop(push_record(&mut window, now));
    assert!(window.take_next_batch(now).is_some(), "a lone record is sent at once");

    drop(push_record(&mut window, now));
    assert_eq!(window.next_send(now), NextSend::At(now + COALESCING_DELAY_MAX));
    assert_eq!(window.next_send(now + COALESCING_DELAY_MAX), NextSend::Now);

    let (_receipt, wakes_sender) = push_record(&mut window, now);
    assert!(wakes_sender);
    assert_eq!(window.next_send(now), NextSend::Now);
}

#[test]
fn next_batch_waits_until_the_tasks_that_awaited_the_last_acknowledgement_have_resumed() {
    let mut window = new_window(true);
    window.settings.batch_bytes = 1_000;
    let now = Instant::now();
    let [mut first, mut second, _never_awaited] = [(); 3].map(|()| push_record(&mut window, now).0);
    assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
    let sent = window.take_next_batch(now).unwrap();
    window.handle_result(sent.id, LEADER, ProduceResult::Acked(Produced::default()));

    assert!((&mut first).now_or_never().is_some());
    drop(push_record(&mut window, now));
    assert_eq!(window.next_send(now), NextSend::At(now + COALESCING_DELAY_MAX));

    assert!((&mut second).now_or_never().is_some());
    assert_eq!(window.next_send(now), NextSend::Now);
    assert!(window.wake_signal().notified().now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn batch_waits_for_most_of_the_remote_senders_that_were_just_acknowledged() {
    let latency = Duration::from_millis(3);
    for senders in [1, 2, 8] {
        let mut window = new_window(true);
        (window.settings.batch_bytes, window.settings.has_remote_senders) = (1 << 20, true);
        let buffer = Arc::new(Semaphore::new(100));
        let push = |window: &mut SendWindow| {
            let permit = buffer.clone().try_acquire_owned().unwrap();
            let record = RecordRef { timestamp: 0, key: None, value: Some(b"record"), headers: &[], id: None };
            window.push_all(&[record], None, permit, Instant::now()).unwrap().1
        };

        (0..senders).for_each(|_| _ = push(&mut window));
        let batch = window.take_next_batch(Instant::now()).unwrap();
        tokio::time::advance(latency).await;
        window.handle_result(batch.id, LEADER, ProduceResult::Acked(Produced::default()));

        let now = Instant::now();
        for _ in 1..senders * 3 / 4 {
            push(&mut window);
            assert_eq!(window.next_send(now), NextSend::At(now + latency));
        }
        assert!(push(&mut window), "the sender must be woken");
        assert_eq!(window.next_send(now), NextSend::Now, "{senders} senders");
    }
}

/// Returns a window whose first batch was acknowledged after this time.
async fn window_with_latency(latency: Duration) -> SendWindow {
    let mut window = new_window(true);
    window.settings.batch_bytes = 1 << 20;
    drop(push_record(&mut window, Instant::now()));
    acknowledge_next_batch(&mut window, latency).await;
    window
}

async fn acknowledge_next_batch(window: &mut SendWindow, latency: Duration) {
    let batch = window.take_next_batch(Instant::now()).expect("the batch should be sent at once");
    tokio::time::advance(latency).await;
    window.handle_result(batch.id, LEADER, ProduceResult::Acked(Produced::default()));
}

/// Adds records in each millisecond of a second, and acknowledges each batch after `latency`. Returns the number of
/// batches.
async fn count_batches(window: &mut SendWindow, records_per_ms: u32, latency: Duration) -> u32 {
    let permits = Arc::new(Semaphore::new(100_000));
    let mut in_flight = VecDeque::new();
    let mut batches = 0;
    for _ in 0..1_000 {
        let now = Instant::now();
        while let Some(&(id, _)) = in_flight.front().filter(|(_, acknowledged_at)| *acknowledged_at <= now) {
            in_flight.pop_front();
            window.handle_result(id, LEADER, ProduceResult::Acked(Produced::default()));
        }
        for _ in 0..records_per_ms {
            let record = RecordRef { timestamp: 0, key: None, value: Some(b"record"), headers: &[], id: None };
            drop(window.push_all(&[record], None, permits.clone().try_acquire_owned().unwrap(), now).unwrap());
        }
        while let Some(batch) = window.take_next_batch(now) {
            in_flight.push_back((batch.id, now + latency));
            batches += 1;
        }
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    batches
}

#[tokio::test(start_paused = true)]
async fn backlog_makes_one_batch_per_response_while_distance_keeps_the_pipeline() {
    let latency = Duration::from_millis(20);
    let busy = count_batches(&mut window_with_latency(Duration::from_millis(1)).await, 1, latency).await;
    assert!(busy <= 55, "{busy} batches in 50 round trips");

    let distant = count_batches(&mut window_with_latency(latency).await, 1, latency).await;
    assert!(distant >= 150, "{distant} batches in 50 round trips");
}

#[tokio::test(start_paused = true)]
async fn records_that_trickle_in_from_remote_senders_make_one_batch_per_response() {
    let latency = Duration::from_millis(4);
    let mut window = window_with_latency(latency).await;
    window.settings.has_remote_senders = true;

    let batches = count_batches(&mut window, 6, latency).await;
    assert!(batches <= 251, "{batches} batches in 250 round trips");
}

#[tokio::test(start_paused = true)]
async fn backlog_delays_neither_a_sender_that_awaits_each_receipt_nor_a_full_batch() {
    for has_remote_senders in [false, true] {
        let mut window = window_with_latency(Duration::from_millis(1)).await;
        window.settings.has_remote_senders = has_remote_senders;
        for _ in 0..3 {
            let mut receipt = push_record(&mut window, Instant::now()).0;
            assert!((&mut receipt).now_or_never().is_none());
            acknowledge_next_batch(&mut window, Duration::from_millis(100)).await;
            receipt.await.unwrap();
        }

        window.settings.batch_bytes = 1;
        for _ in 0..3 {
            drop(push_record(&mut window, Instant::now()));
            assert!(window.take_next_batch(Instant::now()).is_some());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tasks_that_resume_slowly_during_a_backlog_share_one_batch() {
    let mut window = window_with_latency(Duration::from_millis(1)).await;
    let mut receipts = [(); 10].map(|()| push_record(&mut window, Instant::now()).0);
    assert!(receipts.iter_mut().all(|receipt| receipt.now_or_never().is_none()));
    acknowledge_next_batch(&mut window, Duration::from_secs(1)).await;

    for receipt in receipts {
        assert!(window.take_next_batch(Instant::now()).is_none());
        tokio::time::advance(Duration::from_millis(10)).await;
        receipt.await.unwrap();
        drop(push_record(&mut window, Instant::now()));
    }
    let sent = window.take_next_batch(Instant::now()).unwrap();
    assert_eq!(Batch::parse(sent.batch).unwrap().count(), 10);
}
