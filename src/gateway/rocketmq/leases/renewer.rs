//! Automatic renewal: keeps the messages of a push consumer invisible for as long as the consumer is connected.
//!
//! A request through another node needs no message to this one: the leader refuses to renew a lease that was settled,
//! or whose duration the consumer has changed.

use super::{Leased, Receipt, Receive};
use crate::rocketmq::{Context, Error, ErrorKind};
use futures_util::future::join_all;
use highwater_client::{Client, worker::TimedLease};
use highwater_protocol::{
    api::{SettleResult, Verdict},
    clock, limits,
    types::GroupName,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::mpsc, time::Instant};

/// The length of a lease, and so the longest delay of a redelivery after this node has died.
const LEASE: Duration = Duration::from_secs(30);
/// The interval between rounds of renewals. Leases that are younger are left out.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(8);
/// The time after which a message is no longer renewed, as in RocketMQ.
const HOLD_TIME_MAX: Duration = Duration::from_secs(3 * 3_600);
/// The time for which a consumer's messages stay invisible after it has left, in milliseconds.
const FAREWELL_LEASE_MS: u64 = 1_000;
/// The number of messages from which a consumer gets no more; each takes about 200 bytes here.
const HELD_MAX: usize = 65_536;

/// The messages of one push consumer. Dropping the last clone makes them visible again.
#[derive(Clone)]
pub struct Renewer {
    held: Arc<Mutex<HeldMessages>>,
    /// Ends the task when the last clone is dropped.
    _alive: mpsc::Sender<()>,
}

type HeldMessages = BTreeMap<TimedLease, Held>;

struct Held {
    group: GroupName,
    since: Instant,
    /// The hash of the id of the receive that got the message.
    attempt: Option<u64>,
}

/// Leases of one group and partition, as many as fit in one request.
type Batch = (GroupName, Vec<TimedLease>);

impl Renewer {
    /// Starts to renew with the rights of `context`'s caller.
    pub fn new(context: &Context) -> Self {
        let (alive, dropped) = mpsc::channel(1);
        let held = Arc::new(Mutex::new(HeldMessages::new()));
        context.env().spawn(run(context.clone(), held.clone(), dropped));
        Self { held, _alive: alive }
    }

    /// Like [`receive`](super::receive), but ignores the request's invisible duration and renews the messages.
    ///
    /// A consumer repeats its `attempt_id` if it got no response. The messages of that response are given back first.
    pub async fn receive(
        &self,
        context: &Context,
        request: &Receive,
        attempt_id: Option<&str>,
    ) -> Result<Vec<Leased>, Error> {
        let hash =
            |id| BuildHasherDefault::<DefaultHasher>::new().hash_one((id, request.topic.as_str(), request.partition));
        let attempt = attempt_id.filter(|id| !id.is_empty()).map(hash);
        if attempt.is_some() {
            let lost = batches(&self.held.lock(), |held| held.attempt == attempt);
            for (group, leases) in lost {
                let verdicts = leases.iter().map(|lease| (*lease, Verdict::Return)).collect();
                context.client().settle_leases(&group, verdicts).await?;
                leases.into_iter().for_each(|lease| self.forget(Receipt(lease)));
            }
        }
        if self.held.lock().len() >= HELD_MAX {
            let message = format!("the consumer holds {HELD_MAX} messages; acknowledge some before receiving more");
            return Err(Error::new(ErrorKind::Overloaded, message));
        }

        let messages = super::receive(context, &Receive { invisible: LEASE, ..request.clone() }).await?;
        let since = clock::now();
        let to_entry = |message: &Leased| (message.receipt.0, Held { group: request.group.clone(), since, attempt });
        self.held.lock().extend(messages.iter().map(to_entry));
        Ok(messages)
    }

    /// Stops renewing a message.
    pub(in crate::rocketmq) fn forget(&self, Receipt(lease): Receipt) {
        self.held.lock().remove(&lease);
    }
}

async fn run(context: Context, held: Arc<Mutex<HeldMessages>>, mut dropped: mpsc::Receiver<()>) {
    while tokio::time::timeout(RENEWAL_INTERVAL, dropped.recv()).await.is_err() {
        let now = clock::now();
        let due = {
            let mut held = held.lock();
            held.retain(|_, held| now < held.since + HOLD_TIME_MAX);
            batches(&held, |held| held.since + RENEWAL_INTERVAL <= now)
        };
        join_all(due.iter().map(|batch| renew(context.client(), &held, batch))).await;
    }

    // A plain renewal comes first, since it tells which messages have a duration that the consumer has chosen.
    let remaining = batches(&held.lock(), |_| true);
    join_all(remaining.iter().map(|batch| renew(context.client(), &held, batch))).await;
    let remaining = batches(&held.lock(), |_| true);
    for (group, leases) in remaining {
        // If this fails, the leases run out.
        let _ = context.client().renew_leases(&group, &leases, Some(FAREWELL_LEASE_MS)).await;
    }
}

/// Renews leases, and forgets those that have ended. After an error or a timeout, the next round tries again.
async fn renew(client: &Client, held: &Mutex<HeldMessages>, (group, leases): &Batch) {
    let renewed = tokio::time::timeout(RENEWAL_INTERVAL / 2, client.renew_leases(group, leases, None)).await;
    let Ok(Ok(results)) = renewed else { return };

    let mut held = held.lock();
    for (lease, _) in leases.iter().zip(results).filter(|(_, result)| *result != SettleResult::Applied) {
        held.remove(lease);
    }
}

fn batches(held: &HeldMessages, is_wanted: impl Fn(&Held) -> bool) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    for (lease, Held { group, .. }) in held.iter().filter(|(_, held)| is_wanted(held)) {
        match batches.last_mut() {
            Some((last_group, leases))
                if last_group == group
                    && leases[0].partition == lease.partition
                    && leases.len() < limits::QUEUE_SETTLED_MAX =>
            {
                leases.push(*lease);
            }
            _ => batches.push((group.clone(), vec![*lease])),
        }
    }
    batches
}
