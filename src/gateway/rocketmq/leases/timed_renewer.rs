//! Renews timed leases for a consumer that does not renew them itself.
//!
//! Any client may settle such a lease or change its length, and need not tell this one: the leader then refuses to
//! renew it.

use crate::rocketmq::Context;
use futures_util::future::join_all;
use highwater_client::{Client, RequestError};
use highwater_protocol::{
    api::{SettleResult, TimedLease, Verdict},
    clock, limits,
    types::GroupName,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::Instant};

/// The time for which leases last after their renewer is dropped, in milliseconds.
const FAREWELL_LEASE_MS: u64 = 1_000;

/// The timed leases of one consumer. Dropping the last clone ends them.
#[derive(Clone, Debug)]
pub(super) struct TimedRenewer {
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

impl TimedRenewer {
    /// Starts to renew leases within each `interval`, each for at most `hold_time_max`.
    pub(super) fn new(context: &Context, interval: Duration, hold_time_max: Duration) -> Self {
        let client = context.client();
        let (alive, dropped) = mpsc::channel(1);
        let held = Arc::new(Mutex::new(HeldLeases::new()));
        let renewing = run(client.clone(), held.clone(), interval, hold_time_max, dropped);
        highwater_client::Host::spawn(context.env(), Box::pin(renewing));
        Self { client: client.clone(), held, _alive: alive }
    }

    /// Returns the number of leases.
    pub(super) fn count(&self) -> usize {
        self.held.lock().len()
    }

    /// Adds the leases that a request has got.
    pub(super) fn add(&self, group: &GroupName, leases: impl Iterator<Item = TimedLease>, request: Option<u64>) {
        let since = clock::now();
        self.held.lock().extend(leases.map(|lease| (lease, Held { group: group.clone(), since, request })));
    }

    /// Stops renewing a lease.
    pub(super) fn forget(&self, lease: TimedLease) {
        self.held.lock().remove(&lease);
    }

    /// Returns the records of a request whose response was lost to their queue, without counting an attempt.
    pub(super) async fn return_records(&self, request: u64) -> Result<(), RequestError> {
        let lost = batches(&self.held.lock(), |held| held.request == Some(request));
        for (group, leases) in lost {
            self.client.settle_leases(&group, leases.iter().map(|lease| (*lease, Verdict::Return)).collect()).await?;
            leases.into_iter().for_each(|lease| self.forget(lease));
        }
        Ok(())
    }
}

async fn run(
    client: Client,
    held: Arc<Mutex<HeldLeases>>,
    interval: Duration,
    hold_time_max: Duration,
    mut dropped: mpsc::Receiver<()>,
) {
    // A lease waits for up to two intervals: it is left out of a round until it is one interval old.
    let interval = interval * 4 / 5;
    let renew_all = async |batches: Vec<Batch>| {
        join_all(batches.iter().map(|batch| tokio::time::timeout(interval / 2, renew(&client, &held, batch)))).await;
    };
    while tokio::time::timeout(interval, dropped.recv()).await.is_err() {
        let now = clock::now();
        held.lock().retain(|_, held| now < held.since + hold_time_max);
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
