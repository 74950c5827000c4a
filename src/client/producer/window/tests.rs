//! Tests of how a producer's window (its unacknowledged batches for one partition) handles rejections, timeouts and
//! late responses.

use super::*;
use crate::{
    client::Topic,
    types::{NodeId, TopicId},
};
use tokio::sync::Semaphore;

const NODE: Route = Route { node: NodeId(1), epoch: 1 };

fn window(idempotent: bool) -> Window {
    let topic = Topic {
        name: "t".parse().unwrap(),
        id: TopicId([7; 16]),
        partitions: 1,
        replication_factor: 1,
        settings: Vec::new(),
    };
    let settings = Settings {
        batch_bytes: 1,
        linger: Duration::ZERO,
        compression: None,
        in_flight_max: 5,
        delivery_timeout: Duration::from_secs(120),
        idempotent,
    };
    let mut window = Window::new(settings, Arc::new(Place { topic: Arc::new(topic), partition: 0 }), Arc::default());
    if idempotent {
        window.identify(ProducerIdentity { id: ProducerId(9), epoch: 0 });
    }
    window
}

/// Sends one record, rejects each attempt with the next of these codes, and returns the error that the application
/// gets.
fn refused_by(codes: &[Code]) -> ProduceError {
    let (_, receipt) = refused(window(true), codes);
    receipt.now_or_never().expect("the receipt should be resolved").unwrap_err()
}

fn refused(mut window: Window, codes: &[Code]) -> (Window, Receipt) {
    let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
    let record = Timed { timestamp: 0, key: None, value: Some(b"record"), headers: &[] };
    let now = Instant::now();
    let (receipt, _) = window.push(&record, permit, now).unwrap();

    for code in codes {
        let shipment = window.take(now).expect("the batch should be ready to send");
        window.answered(shipment.id, NODE, BatchOutcome::Refused(Refused::new(*code, "test error")));
        window.release();
    }
    (window, receipt)
}

#[test]
fn without_numbers_nothing_is_sent_again_that_may_be_in_the_log() {
    for code in [Code::NoQuorum, Code::TimedOut, Code::Internal, Code::ShuttingDown, Code::OutcomeUnknown] {
        let (mut window, receipt) = refused(window(false), &[code]);
        assert!(window.take(Instant::now()).is_none(), "{code:?}");
        let error = receipt.now_or_never().expect("the receipt should be resolved").unwrap_err();
        assert!(matches!(error, ProduceError::OutcomeUnknown { .. }), "{code:?}: {error:?}");
    }

    for code in [Code::NotLeader, Code::NotReady, Code::Overloaded, Code::DiskFull] {
        let (mut window, _receipt) = refused(window(false), &[code]);
        assert!(
            window.take(Instant::now()).is_some(),
            "{code:?} means the batch was not appended, so it should be resent"
        );
    }
}

#[test]
fn a_topic_that_a_node_does_not_know_yet_is_waited_for_until_it_is_gone() {
    let (mut window, receipt) = refused(window(true), &[Code::TimedOut, Code::UnknownTopic]);
    assert!(receipt.clone().now_or_never().is_none(), "UnknownTopic from a lagging node should not fail the batch");

    window.unserved(&Refused::new(Code::UnknownTopic, "topic deleted"));
    let error = receipt.now_or_never().expect("the receipt should be resolved").unwrap_err();
    assert!(matches!(error, ProduceError::Refused { maybe_appended: true, .. }), "{error:?}");
}

#[test]
fn a_refusal_says_whether_an_earlier_attempt_may_be_in_the_log() {
    let maybe_appended = |codes: &[Code]| match refused_by(codes) {
        ProduceError::Refused { maybe_appended, refused, .. } if Some(&refused.code) == codes.last() => maybe_appended,
        other => panic!("{codes:?}: {other:?}"),
    };
    for last in [Code::BatchTooLarge, Code::BadBatch, Code::ProducerFenced, Code::Denied] {
        assert!(!maybe_appended(&[last]));
        assert!(!maybe_appended(&[Code::Overloaded, last]));
        assert!(maybe_appended(&[Code::TimedOut, last]));
        assert!(maybe_appended(&[Code::NoQuorum, Code::Overloaded, last]));
    }
}

/// A late response to a batch that has timed out must not be taken as the response to one half of a batch that was
/// split afterwards.
#[test]
fn a_late_answer_is_of_no_batch_that_was_split_off() {
    let mut window = window(true);
    let begun = Instant::now();
    let later = begun + Duration::from_secs(1);
    let room = Arc::new(Semaphore::new(4));
    let push = |window: &mut Window, now| {
        let record = Timed { timestamp: 0, key: None, value: Some(b"record"), headers: &[] };
        window.push(&record, room.clone().try_acquire_owned().unwrap(), now).unwrap().0
    };

    let mut receipts = vec![push(&mut window, begun)];
    window.settings.batch_bytes = 1_000;
    receipts.extend([push(&mut window, later), push(&mut window, later)]);
    window.flush();
    receipts.push(push(&mut window, later));

    let sent: Vec<_> = std::iter::from_fn(|| window.take(later)).map(|shipment| shipment.id).collect();
    assert_eq!(sent.len(), 3);
    window.answered(sent[1], NODE, BatchOutcome::Refused(Refused::new(Code::BatchTooLarge, "test error")));

    // The first batch times out, and the last one fails with it.
    window.expire(begun + window.settings.delivery_timeout);
    window.release();
    let again: Vec<_> = std::iter::from_fn(|| window.take(later)).map(|shipment| shipment.id).collect();
    assert_eq!(again.len(), 2);

    for late in sent {
        assert_eq!(window.answered(late, NODE, BatchOutcome::Acked(Produced::default())), None);
    }
    assert!(receipts[1].clone().now_or_never().is_none() && receipts[2].clone().now_or_never().is_none());
}

/// A batch that timed out may still reach the broker much later. Later batches carry a higher epoch of the same
/// producer id, which fences the old batch; a new id would not.
#[test]
fn records_behind_one_that_was_given_up_fence_it() {
    let mut window = window(true);
    let room = Arc::new(Semaphore::new(1));
    let mut now = Instant::now();
    let mut give_up_one = |window: &mut Window| {
        let record = Timed { timestamp: 0, key: None, value: Some(b"record"), headers: &[] };
        drop(window.push(&record, room.clone().try_acquire_owned().unwrap(), now).unwrap());
        let sent = window.take(now).map(|shipment| Batch::parse(shipment.batch).unwrap().producer().unwrap());
        now += window.settings.delivery_timeout;
        window.expire(now);
        sent
    };

    for epoch in 0..3 {
        assert_eq!(give_up_one(&mut window), Some(Producer { id: ProducerId(9), epoch, sequence: 0 }));
    }

    window.identify(ProducerIdentity { id: ProducerId(9), epoch: EPOCH_MAX });
    assert_eq!(give_up_one(&mut window).map(|producer| producer.epoch), Some(EPOCH_MAX));
    assert!(window.needs_identity() && window.renewed());
}
