//! Push consumers: the keys that stay with them, their turns, and their loss.

use super::*;

fn consumer(id: u64) -> Worker {
    Worker { consumer: NonZeroU64::new(id), ..worker(id) }
}

fn leave(leader: &mut Leader, worker: Worker) {
    leader.send(QueueRequest::Leave(worker.consumer.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn push_consumer_keeps_its_keys_and_shares_records_without_one() {
    let mut leader = Leader::new("", [keyed(1), keyed(2), keyed(1), PLAIN, keyed(2), keyed(1)]);
    let first = leader.acquire(consumer(1), 1);
    assert_eq!(offsets(&first), [0]);
    assert_eq!(offsets(&leader.acquire(consumer(2), 10)), [1, 3, 4]);

    leader.settle(consumer(1), &first, &Verdict::Accept);
    let rest = leader.acquire(consumer(1), 10);
    assert_eq!(offsets(&rest), [2, 5]);

    // The key stays although it has no records left.
    leader.settle(consumer(1), &rest, &Verdict::Accept);
    leader.produce([keyed(1)]);
    assert!(leader.acquire(consumer(2), 10).is_empty());
    assert!(leader.acquire(worker(3), 10).is_empty());
    assert_eq!(offsets(&leader.acquire(consumer(1), 10)), [6]);
}

#[tokio::test(start_paused = true)]
async fn keys_of_a_departed_push_consumer_move_once_its_leases_have_ended() {
    let mut leader = Leader::new("", [keyed(1); 3]);
    let held = leader.acquire(consumer(1), 1);
    leave(&mut leader, consumer(1));
    assert!(leader.acquire(consumer(2), 10).is_empty());

    leader.settle(consumer(1), &held, &Verdict::Return);
    assert_eq!(offsets(&leader.acquire(consumer(2), 10)), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn records_of_a_lost_push_consumer_are_redelivered_together_and_uncharged() {
    let mut leader = Leader::new("attempts=1", [keyed(1); 3]);
    leader.acquire(consumer(1), 2);
    leader.disconnect(consumer(1));

    let grant = leader.grant(consumer(2), 10);
    let attempts: Vec<_> = single_leases(&grant).iter().map(|lease| lease.attempt).collect();
    assert_eq!((attempts, grant.suspect, grant.uncharged), (vec![2, 2, 1], None, vec![(0, 2, 1)]));
}

#[tokio::test(start_paused = true)]
async fn selector_finds_its_record_behind_more_keyed_records_than_are_tracked() {
    let backlog = highwater_protocol::limits::QUEUE_AFFINITY_RECORDS_MAX + 10;
    let mut leader = Leader::new("", vec![keyed(1); backlog].into_iter().chain([keyed(2)]));
    let selective = Worker { filter: Some(KEY_2), ..consumer(1) };

    assert_eq!(offsets(&leader.acquire(selective, 10)), [backlog as u64]);
    let pauses = leader.describe(None).1.pauses;
    assert!(pauses.iter().any(|pause| pause.starts_with("10 records with keys wait")), "{pauses:?}");
}

#[tokio::test(start_paused = true)]
async fn new_leader_assigns_keys_by_the_leases_in_the_log() {
    let mut leader = Leader::new("", [keyed(1), keyed(1), keyed(2)]);
    leader.acquire(consumer(1), 1);
    leader.hand_over();

    assert_eq!(offsets(&leader.acquire(consumer(2), 10)), [2]);
    assert_eq!(offsets(&leader.acquire(consumer(1), 10)), [1]);
}

#[tokio::test(start_paused = true)]
async fn new_leader_assigns_no_key_to_a_push_consumer_whose_last_lease_is_ending() {
    let mut leader = Leader::new("", [keyed(1); 2]);
    let held = leader.acquire(consumer(1), 1);
    leader.hand_over();
    drop(leader.begin_settle(consumer(1), &held, &Verdict::Accept));
    leave(&mut leader, consumer(1));

    assert_eq!(offsets(&leader.acquire(consumer(2), 10)), [1]);
}

#[tokio::test(start_paused = true)]
async fn second_push_consumer_is_notified_only_if_the_first_leaves_the_record() {
    let mut leader = Leader::new("", [PLAIN; 0]);
    let first = leader.watch(consumer(1), 1);
    let mut second = leader.watch(consumer(2), 2);
    leader.produce([PLAIN]);
    leader.turn(None, None);
    assert_eq!(leader.finish(first), Availability::Ready);
    assert!((&mut second).now_or_never().is_none());

    leader.wait(25).await;
    assert_eq!(leader.finish(second), Availability::Ready);
}

#[tokio::test(start_paused = true)]
async fn one_push_consumer_scans_a_burst_and_all_that_wait_get_equal_parts() {
    let mut leader = Leader::new("priorities=on", [PLAIN; 0]);
    leader.acquire(consumer(1), 1);
    let mut watches: Vec<_> = (1..=3).map(|id| leader.watch(consumer(id), id)).collect();
    leader.produce([PLAIN; 9]);
    leader.turn(None, None);
    let answers: Vec<_> = watches.iter_mut().filter_map(|watch| watch.now_or_never()?.ok()).collect();
    assert_eq!(answers, [Availability::Unscanned]);

    assert_eq!([1, 2, 3].map(|id| leader.acquire(consumer(id), 1_000).len()), [3, 3, 3]);
}

#[tokio::test(start_paused = true)]
async fn push_consumer_behind_idle_ones_is_notified_of_its_keys_and_the_others_of_their_deadline() {
    let mut leader = Leader::new("", [keyed(1)]);
    leader.acquire(consumer(9), 1);
    let mut idle: Vec<_> = (1..=3).map(|id| leader.watch(consumer(id), id)).collect();
    let owner = leader.watch(consumer(9), 9);
    leader.produce([keyed(1)]);
    assert!(leader.acquire(consumer(1), 0).is_empty());
    assert_eq!(leader.finish(owner), Availability::Ready);

    let last = idle.remove(2);
    leader.wait(25_000).await;
    assert_eq!(leader.finish(last), Availability::None);
}

#[tokio::test(start_paused = true)]
async fn record_that_fails_repeatedly_stays_ahead_of_new_ones_for_a_push_consumer() {
    let mut leader = Leader::new("backoff=0", [keyed(1); 2]);
    for _ in 0..3 {
        let leases = leader.acquire(consumer(1), 1);
        assert_eq!(offsets(&leases), [0]);
        leader.settle(consumer(1), &leases, &failure());
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_hands_over_does_not_tell_a_push_consumer_that_the_queue_is_empty() {
    let mut leader = Leader::new("", [PLAIN]);
    leader.turn(None, Some(Request::HandOver(ReplySlot::ignored())));
    assert!(leader.begin_acquire(consumer(1), 1, 1).now_or_never().unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn filter_of_a_departed_push_consumer_is_forgotten_unless_another_has_used_it() {
    for (users, is_kept) in [(1, false), (2, true)] {
        let mut leader = Leader::new("", [PLAIN; 4]);
        for id in 1..=users {
            leader.acquire(Worker { filter: Some(EVEN), ..consumer(id) }, 0);
        }
        leave(&mut leader, consumer(1));
        assert_eq!(leader.describe(None).1.matching.is_some(), is_kept);
    }
}

#[test]
fn lease_of_a_push_consumer_is_logged_as_in_the_golden_file() {
    let holder = LeaseHolder { lease_ms: 30_000, consumer: NonZeroU64::new(9), ..LeaseHolder::default() };
    let change = RecordChange::Lease { lease: 7, until_ms: 31_000, holder: Some(Box::new(holder)) };
    let command = UpdateRecords { queue: 5, updates: vec![RangeUpdate { first: 0, end: 1, change }] }.command();
    highwater_raft::testing::golden("machines/push-leases.hex", &command.body);
}
