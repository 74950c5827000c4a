//! Receipts: what a link keeps of a message until the client has decided on it.

use super::{mailbox::MailboxReceipt, subscriber::SubscriberReceipt};
use crate::amqp::{message, protocol::Outcome};
use highwater_broker::runtime::Env;
use highwater_client::{Delivery, Job, Transaction};
use highwater_protocol::api::Verdict;
use tokio::sync::watch;

/// Number of failed deliveries after which a message without a work queue is dropped.
const ATTEMPTS_MAX: u32 = 10;

/// The means to remove a message from its feed, or to have it delivered again.
pub(super) enum Receipt {
    /// A lease of a work queue. The job's record has no contents.
    Job {
        job: Box<Job>,
        expiry_ms: Option<u64>,
    },
    Subscriber(SubscriberReceipt),
    Mailbox(MailboxReceipt),
    /// A browser's copy, on which no outcome has an effect.
    Copy,
}

impl Receipt {
    /// Splits a job into its record and its receipt.
    pub(super) fn of_job(mut job: Job) -> (Delivery, Self) {
        let key = job.record.key.take();
        let value = job.record.value.take();
        let headers = std::mem::take(&mut job.record.headers);

        let expiry_ms = message::expiry_ms(&headers);
        (Delivery { key, value, headers, ..job.record.clone() }, Self::Job { job: Box::new(job), expiry_ms })
    }

    /// Translates the client's outcome.
    pub(super) fn verdict_for(&self, outcome: &Outcome, env: &Env) -> Verdict {
        match outcome {
            Outcome::Accepted => Verdict::Accept,
            Outcome::Rejected(Some(error)) => Verdict::Reject { reason: error.to_string() },
            Outcome::Rejected(None) => Verdict::Reject { reason: "rejected by the consumer".into() },
            // Qpid JMS reports in this way a message that has expired in its prefetch buffer.
            Outcome::Modified { undeliverable_here: true, .. } => match self {
                Self::Job { expiry_ms: Some(expiry_ms), .. } if *expiry_ms <= env.now_ms() => Verdict::Expire,
                _ => Verdict::Reject { reason: "the consumer reported the message as undeliverable".into() },
            },
            Outcome::Modified { delivery_failed: true, .. } => failure("the consumer reported a failed delivery"),
            Outcome::Modified { .. } | Outcome::Released | Outcome::Declared(_) => Verdict::Return,
        }
    }

    /// Applies a verdict. If that takes time, a value of `guard` is held meanwhile.
    pub(super) fn settle(self, verdict: Verdict, guard: impl FnOnce() -> Box<dyn Send + Sync>) {
        match self {
            Self::Job { job, .. } => job.submit(verdict, guard()),
            Self::Subscriber(receipt) => receipt.settle(&verdict),
            Self::Mailbox(receipt) => receipt.settle(&verdict),
            Self::Copy => {}
        }
    }
}

pub(super) fn failure(reason: &str) -> Verdict {
    Verdict::Release { delay_ms: None, reason: reason.into() }
}

pub(super) fn is_removal(verdict: &Verdict) -> bool {
    matches!(verdict, Verdict::Accept | Verdict::Reject { .. } | Verdict::Expire)
}

/// Returns the number of the next delivery of a message without a work queue, or `None` if the verdict ends it.
pub(super) fn next_attempt(attempt: u32, verdict: &Verdict) -> Option<u32> {
    match verdict {
        Verdict::Return => Some(attempt),
        Verdict::Interrupt { .. } => Some(attempt.saturating_add(1)),
        Verdict::Release { .. } => (attempt < ATTEMPTS_MAX).then_some(attempt.saturating_add(1)),
        Verdict::Accept | Verdict::Reject { .. } | Verdict::Expire => None,
    }
}

/// A set of verdicts that are on their way to the partitions' leaders.
#[derive(Default)]
pub(super) struct Verdicts(watch::Sender<()>);

impl Verdicts {
    /// Adds a verdict, which is in the set until the returned value is dropped.
    pub(super) fn begin(&self) -> watch::Receiver<()> {
        self.0.subscribe()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_closed()
    }

    /// Waits until the set is empty. Each verdict has a deadline.
    pub(super) async fn stored(&self) {
        self.0.closed().await;
    }
}

/// The outcomes that are part of one transaction. They may outlive their links.
#[derive(Default)]
pub(in crate::amqp) struct Acks(Vec<(Receipt, Verdict)>);

impl Acks {
    pub(super) fn push(&mut self, receipt: Receipt, verdict: Verdict) {
        self.0.push((receipt, verdict));
    }

    /// Commits `transaction` together with the outcomes. If that fails, the messages are delivered again.
    pub(in crate::amqp) async fn commit(mut self, mut transaction: Transaction) -> highwater_protocol::Result<()> {
        let mut in_memory = Vec::new();
        for (receipt, verdict) in std::mem::take(&mut self.0) {
            match receipt {
                Receipt::Job { job, .. } => transaction.settle(*job, verdict),
                receipt => in_memory.push((receipt, verdict)),
            }
        }
        self.0 = in_memory;

        transaction.commit().await?;
        for (receipt, verdict) in self.0.drain(..) {
            receipt.settle(verdict, || Box::new(()));
        }
        Ok(())
    }

    /// Has the messages delivered again, as a failed attempt, and waits until they are back in their queues.
    pub(in crate::amqp) async fn roll_back(mut self) {
        let verdicts = Verdicts::default();
        for (receipt, _) in self.0.drain(..) {
            receipt.settle(failure("the consumer's transaction was rolled back"), || Box::new(verdicts.begin()));
        }
        verdicts.stored().await;
    }
}

impl Drop for Acks {
    fn drop(&mut self) {
        for (receipt, _) in self.0.drain(..) {
            receipt.settle(Verdict::Interrupt { delay_ms: 0 }, || Box::new(()));
        }
    }
}
