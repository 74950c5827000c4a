//! The records of handlers in a transaction.

use super::{Transaction, session::Session};
use crate::{
    Failure, Job,
    runner::{Attempt, Input},
};
use highwater_protocol::api::Verdict;
use std::sync::Arc;

/// The attempts whose records are part of a commit. They last until its outcome is known.
#[derive(Default)]
pub(super) struct Attempts {
    /// Their jobs are the transaction's last, in this order.
    pub(super) of_jobs: Vec<Arc<Attempt>>,
    of_consumers: Vec<Arc<Attempt>>,
    /// Whether some attempt could not hand over its record.
    pub(super) is_incomplete: bool,
    /// Whether a handler had used up the transaction's timeout before the commit.
    pub(super) was_overdue: bool,
}

impl Attempts {
    pub(super) fn take_records(transaction: &mut Transaction) -> Self {
        let was_overdue = !transaction.work.is_empty() && transaction.session.as_ref().is_some_and(Session::is_overdue);
        let mut attempts = Self { was_overdue, ..Self::default() };
        for attempt in transaction.work.drain(..) {
            match attempt.upgrade().and_then(|attempt| Some((attempt.begin_commit()?, attempt))) {
                Some((Input::Job(job), attempt)) => {
                    transaction.jobs.push((*job, Verdict::Accept));
                    attempts.of_jobs.push(attempt);
                }
                Some((Input::Records(batch), attempt)) => {
                    transaction.consumed.push(batch);
                    attempts.of_consumers.push(attempt);
                }
                None => attempts.is_incomplete = true,
            }
        }
        attempts
    }

    pub(super) fn end(self, result: &Result<(), Failure>, returned_jobs: Vec<Job>) {
        let mut jobs = returned_jobs.into_iter();
        for attempt in self.of_jobs.into_iter().chain(self.of_consumers) {
            attempt.end_commit(result.clone(), jobs.next());
        }
    }
}
