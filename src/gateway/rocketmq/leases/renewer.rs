//! Automatic renewal: keeps the messages of a push consumer invisible for as long as the consumer is connected.
//!
//! Any client may settle their leases or change their length, and need not tell this one: the leader then refuses to
//! renew them.

use super::{Leased, Receipt, Receive};
use crate::rocketmq::{Context, Error, ErrorKind};
use futures_util::future::join_all;
use highwater_client::{Client, RequestError};
use highwater_protocol::{
    api::{SettleResult, TimedLease, Verdict},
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
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The time after which a message is no longer renewed, as in RocketMQ.
const HOLD_TIME_MAX: Duration = Duration::from_secs(3 * 3_600);
/// The number of messages from which a consumer gets no more; each takes about 200 bytes here.
const HELD_MAX: usize = 65_536;
/// The time for which leases last after their renewer is dropped, in milliseconds.
const FAREWELL_LEASE_MS: u64 = 1_000;

/// The messages of one push consumer. Dropping the last clone makes them visible again.
#[derive(Clone)]
pub struct Renewer {
    client: Client,
    held: Arc<Mutex<HeldLeases>>,
    /// Ends the task when the last clone is dropped.
    _alive: mpsc::Sender<()>,
}

type HeldLeases = BTreeMap<TimedLease, Held>;

#[derive(Debug)]
struct Held {
    group: GroupName,
    since: Instant,
    /// The id of the request that got the lease.
    request: Option<u64>,
}

/// Leases of one group and partition, as many as fit in one request.
type Batch = (GroupName, Vec<TimedLease>);

impl Renewer {
    /// Starts to renew with the rights of `context`'s caller.
    pub fn new(context: &Context) -> Self {
        let (alive, dropped) = mpsc::channel(1);
        let held = Arc::new(Mutex::new(HeldLeases::new()));
        context.env().spawn(run(context.client().clone(), held.clone(), dropped));
        Self { client: context.client().clone(), held, _alive: alive }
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
        if let Some(attempt) = attempt {
            self.return_records(attempt).await?;
        }
        if self.held.lock().len() >= HELD_MAX {
            let message = format!("the consumer holds {HELD_MAX} messages; acknowledge some before receiving more");
            return Err(Error::new(ErrorKind::Overloaded, message));
        }

        let messages = super::receive(context, &Receive { invisible: LEASE, ..request.clone() }).await?;
        let since = clock::now();
        let held = || Held { group: request.group.clone(), since, request: attempt };
        self.held.lock().extend(messages.iter().map(|message| (message.receipt.0, held())));
        Ok(messages)
    }

    /// Stops renewing a message.
    pub(in crate::rocketmq) fn forget(&self, Receipt(lease): Receipt) {
        self.held.lock().remove(&lease);
    }

    /// Returns the records of a request whose response was lost to their queue, without counting an attempt.
    async fn return_records(&self, request: u64) -> Result<(), RequestError> {
        let lost = batches(&self.held.lock(), |held| held.request == Some(request));
        for (group, leases) in lost {
            self.client.settle_leases(&group, leases.iter().map(|lease| (*lease, Verdict::Return)).collect()).await?;
            leases.into_iter().for_each(|lease| self.forget(Receipt(lease)));
        }
        Ok(())
    }
}

async fn run(client: Client, held: Arc<Mutex<HeldLeases>>, mut dropped: mpsc::Receiver<()>) {
    // A lease waits for up to two intervals: it is left out of a round until it is one interval old.
    let interval = RENEW_INTERVAL * 4 / 5;
    let renew_all = async |batches: Vec<Batch>| {
        join_all(batches.iter().map(|batch| tokio::time::timeout(interval / 2, renew(&client, &held, batch)))).await;
    };
    while tokio::time::timeout(interval, dropped.recv()).await.is_err() {
        let now = clock::now();
        held.lock().retain(|_, held| now < held.since + HOLD_TIME_MAX);
        let due = batches(&held.lock(), |held| held.since + interval <= now);
        renew_all(due).await;
    }

    // A plain renewal comes first, since it tells which leases have a length that the consumer has chosen.
    let remaining = batches(&held.lock(), |_| true);
    renew_all(remaining).await;
    let remaining = batches(&held.lock(), |_| true);
    for (group, leases) in remaining {
        // If this fails, the leases run out.
        let _ = client.renew_leases(&group, &leases, Some(FAREWELL_LEASE_MS)).await;
    }
}

/// Renews leases, and forgets those that have ended. After an error or a timeout, the next round tries again.
async fn renew(client: &Client, held: &Mutex<HeldLeases>, (group, leases): &Batch) {
    let Ok(results) = client.renew_leases(group, leases, None).await else { return };

    let mut held = held.lock();
    for (lease, _) in leases.iter().zip(results).filter(|(_, result)| *result != SettleResult::Applied) {
        held.remove(lease);
    }
}

fn batches(held: &HeldLeases, is_wanted: impl Fn(&Held) -> bool) -> Vec<Batch> {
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
