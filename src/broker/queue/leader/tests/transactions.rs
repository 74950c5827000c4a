//! Verdicts in transactions on the records of a series.

use super::*;
use crate::{
    partition::machine::{begin_transaction, end_transaction},
    transaction::machine::{Marker, Ticket},
};
use SettleResult::{AlreadySettled, Applied, LeaseLost};
use highwater_protocol::types::{ProducerId, TransactionOutcome, TransactionalProducer};

fn ticket(producer: i64) -> Ticket {
    let producer = TransactionalProducer { id: "shop".parse().unwrap(), producer: ProducerId(producer), epoch: 0 };
    Ticket { producer, number: 1 }
}

impl Leader {
    /// Returns a leader that has leased a series of three records to worker 1.
    fn with_series() -> (Self, Vec<Lease>) {
        let mut leader = Self::new("mode=keyed backoff=0", [keyed(1); 3]);
        let series = leader.acquire_series();
        assert_eq!(offsets(&series), [0, 1, 2]);
        (leader, series)
    }

    fn acquire_series(&mut self) -> Vec<Lease> {
        self.acquire(Worker { kind: LeaseKind::Fixed, lease_ms: 10_000, ..worker(1) }, 3)
    }

    fn stage(&mut self, producer: i64, leases: &[Lease], verdict: &Verdict) -> Vec<SettleResult> {
        self.apply(&begin_transaction(&ticket(producer)));
        let verdicts = leases.iter().map(|lease| (*lease, verdict.clone())).collect();
        let transaction = Some((ProducerId(producer), 0));
        let response = self.call(|slot| QueueRequest::Settle { owner: 1, verdicts, transaction, slot });
        self.finish(response)
    }

    fn end_transaction(&mut self, producer: i64, outcome: TransactionOutcome) {
        self.apply(&end_transaction(&Marker { outcome, ..ticket(producer).abort_marker() }, 0));
        self.commit();
    }
}

#[tokio::test(start_paused = true)]
async fn series_in_a_transaction_is_accepted_by_the_commit_and_by_nothing_else() {
    for (outcome, accepted) in [(TransactionOutcome::Commit, 3), (TransactionOutcome::Abort, 1)] {
        let (mut leader, series) = Leader::with_series();
        assert_eq!(leader.stage(7, &series[..2], &Verdict::Accept), [Applied; 2]);
        assert_eq!(leader.stage(7, &series[2..], &Verdict::Accept), [Applied]);
        assert_eq!(leader.cursor().counts().accepted, 0);

        leader.end_transaction(7, outcome);
        if outcome == TransactionOutcome::Abort {
            leader.settle(worker(1), &series[..1], &Verdict::Accept);
        }
        assert_eq!(leader.cursor().counts().accepted, accepted);
    }
}

#[tokio::test(start_paused = true)]
async fn transaction_cannot_accept_a_record_whose_predecessor_may_be_delivered_again() {
    let (mut leader, series) = Leader::with_series();
    assert_eq!(leader.stage(7, &series[1..], &Verdict::Accept), [LeaseLost; 2]);

    assert_eq!(leader.stage(7, &series[..1], &Verdict::Accept), [Applied]);
    assert_eq!(leader.stage(8, &series[1..2], &Verdict::Accept), [LeaseLost]);

    assert_eq!(leader.stage(7, &series[1..2], &failure()), [Applied]);
    assert_eq!(leader.stage(7, &series[2..], &Verdict::Accept), [LeaseLost]);
}

#[tokio::test(start_paused = true)]
async fn records_accepted_early_follow_the_staged_verdict_of_their_head() {
    for (verdict, delivered_again) in [(Verdict::Accept, &[][..]), (failure(), &[0, 1, 2][..])] {
        let (mut leader, series) = Leader::with_series();
        leader.settle(worker(1), &series[1..], &Verdict::Accept);
        assert_eq!(leader.stage(7, &series[..2], &verdict), [Applied, AlreadySettled]);
        assert_eq!(leader.cursor().counts().accepted, 0);

        leader.end_transaction(7, TransactionOutcome::Commit);
        assert_eq!(leader.cursor().unsettled_count(3), delivered_again.len() as u64);
        assert_eq!(offsets(&leader.acquire_series()), delivered_again);
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_after_a_commit_does_not_revive_the_lease() {
    let mut leader = Leader::new("mode=exclusive backoff=1h", [PLAIN]);
    let leases = leader.acquire(worker(1), 1);
    assert_eq!(leader.stage(7, &leases, &failure()), [Applied]);

    let renewal = leader.begin_renew(worker(1), leases[0], false);
    leader.end_transaction(7, TransactionOutcome::Commit);
    assert_eq!(leader.finish(renewal), [Applied]);
    assert_eq!(leader.describe(None).1.delayed, 1);
}
