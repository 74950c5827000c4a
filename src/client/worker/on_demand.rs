//! Workers that lease records only on demand. Their jobs are renewed and settled like those of any worker, and can join a
//! transaction.

use super::{
    Job, WorkError, WorkerState,
    grant::{Grant, GrantedJobs},
    job::hand_out,
    leasing::{LeaseQuery, Leasing, Shard},
    renewer::Renewer,
    resolve_queue_topics,
    settler::{Settlement, Settler},
};
use crate::Worker;
use highwater_protocol::{
    api::{AcquireOptions, Verdict},
    clock,
};
use std::{num::NonZeroU64, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, mpsc},
    time::sleep,
};

/// Time after which a long poll is repeated, and added partitions are noticed.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(25);
/// Interval at which the renewer is stopped if there are no leases, so that an idle consumer has no timer.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A worker that leases records only when it is asked to. See [`AcquireOptions::consumer`].
#[expect(missing_debug_implementations, reason = "public only for the other crates")]
#[doc(hidden)]
pub struct OnDemandWorker {
    pub leasing: Leasing,
    settlements: mpsc::UnboundedSender<Settlement>,
    has_leases: Arc<Notify>,
}

impl Worker {
    /// Starts the worker without leasing. Its concurrency and its limit of bytes do not apply.
    #[doc(hidden)]
    pub async fn on_demand(mut self) -> Result<OnDemandWorker, WorkError> {
        let topics = resolve_queue_topics(&self.inner, &self.group, std::mem::take(&mut self.topics)).await?;
        let shared = self.into_state(topics.clone());
        let consumer = NonZeroU64::new(shared.inner.host.random_u64()).or(Some(NonZeroU64::MIN));
        let options = AcquireOptions { consumer, is_serial: false, ..shared.options.clone() };

        let (settlements, settlement_rx) = mpsc::unbounded_channel();
        let has_leases = Arc::new(Notify::new());
        let settler = Settler::new(shared.clone());
        let renewing = renew_while_needed(shared.clone(), has_leases.clone());
        shared.inner.host.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = settler.run(settlement_rx) => {}
                () = renewing => {}
            }
        }));

        let group = shared.group.clone();
        let query = LeaseQuery {
            group,
            topics,
            partition: None,
            records_max: 0,
            bytes_max: 0,
            wait: LONG_POLL_TIMEOUT,
            options,
        };
        let leasing = Leasing { shared, query };
        Ok(OnDemandWorker { leasing, settlements, has_leases })
    }
}

async fn renew_while_needed(shared: Arc<WorkerState>, has_leases: Arc<Notify>) {
    loop {
        has_leases.notified().await;
        let idle = async {
            while !shared.leases.is_empty() {
                sleep(IDLE_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = idle => {}
            () = Box::pin(Renewer::new(shared.clone()).run()) => {}
        }
    }
}

impl OnDemandWorker {
    /// Leases the records that a node has now. Also returns whether it has served all partitions. Cancel safe.
    pub async fn lease(&self, shard: &Shard) -> Result<(Vec<Job>, bool), WorkError> {
        let sent_at = clock::now();
        let Some(frame) = self.leasing.request(shard).await? else { return Ok((Vec::new(), false)) };
        let is_served = self.leasing.check_response(shard, &frame);
        let grant = Grant::new(frame, sent_at, self.settlements.clone());
        let is_served = is_served?;

        let route_of = |wanted| shard.1.iter().find(|(partition, _)| *partition == wanted).map(|(_, route)| *route);
        let jobs: Vec<_> = match grant.into_jobs(&self.leasing.shared, route_of)? {
            GrantedJobs::Concurrent(jobs) => jobs.into_iter().filter_map(hand_out).collect(),
            // The caller decides what runs beside it.
            GrantedJobs::Alone(job) => hand_out(*job).into_iter().collect(),
        };
        if !jobs.is_empty() {
            self.has_leases.notify_one();
        }
        Ok((jobs, is_served))
    }
}

impl Job {
    /// Submits a verdict at once. `guard` is dropped when the leader has stored the verdict, or the lease is lost.
    #[doc(hidden)]
    pub fn submit(mut self, verdict: Verdict, guard: Box<dyn Send + Sync>) {
        if let Some(settlement) = self.lease.end_with(verdict) {
            let _ = self.lease.settlements.send(Settlement { _guard: Some(guard), ..settlement });
        }
    }
}
