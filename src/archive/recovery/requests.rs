//! Responds to an administrator's requests about restores. A restore runs on the node that was asked for it, and
//! outlives the request.

use super::{
    last_written_ms,
    restore::{self, refusal},
};
use crate::{Service, format::names::Folder, registration::successors};
use futures_util::{FutureExt as _, StreamExt as _, future::LocalBoxFuture, stream::FuturesUnordered};
use highwater_protocol::{
    api::{ArchivedCluster, ClusterRestore, ClusterRestoreStep, Code, Message, Refused},
    construct,
    types::format_duration,
};
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};
use tokio::sync::watch;

/// The longest time for which a request waits for the end of a restore.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which a take-over waits for the registration, which a new cluster begins during its restore.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of rounds without a manifest after which a cluster counts as stopped.
const SILENT_ROUNDS_MIN: u64 = 3;

/// A restore that this node has started.
struct Job {
    source: u64,
    report: RefCell<ClusterRestore>,
    outcome: watch::Sender<Option<Result<(), Refused>>>,
    /// Whether a request has got the outcome. The next one starts anew.
    is_reported: Cell<bool>,
}

/// Runs for as long as the node does.
pub(crate) async fn serve(service: &Service) {
    let mut requests = service.broker.serve_archive_requests();
    let mut running = FuturesUnordered::<LocalBoxFuture<'_, ()>>::new();
    let mut job: Option<Rc<Job>> = None;
    loop {
        let (request, response) = tokio::select! {
            biased;
            Some(()) = running.next() => continue,
            Some(request) = requests.recv() => request,
            else => return,
        };
        let (Message::RestoreCluster(request), Some(cluster)) = (request, service.metadata().cluster_id) else {
            continue;
        };

        let work = match request.step {
            ClusterRestoreStep::List => list(service, cluster).boxed_local(),
            ClusterRestoreStep::TakeOver(source) => take_over(service, cluster, source).boxed_local(),
            ClusterRestoreStep::Restore(source) => {
                job.take_if(|job| job.is_reported.get() || (job.source != source && job.outcome.borrow().is_some()));
                let job = job.get_or_insert_with(|| start(service, cluster, source, &mut running));
                progress(job.clone(), source).boxed_local()
            }
        };
        running.push(work.map(|result| drop(response.send(result.map(Message::from)))).boxed_local());
    }
}

fn start<'a>(
    service: &'a Service,
    cluster: u64,
    source: u64,
    running: &mut FuturesUnordered<LocalBoxFuture<'a, ()>>,
) -> Rc<Job> {
    let job = Rc::new(Job {
        source,
        report: RefCell::default(),
        outcome: watch::Sender::new(None),
        is_reported: Cell::new(false),
    });
    let own = job.clone();
    running.push(Box::pin(async move {
        let result = restore::run(service, cluster, source, &own.report).await;
        match &result {
            Ok(()) => tracing::info!(source = format_args!("{source:016x}"), "the cluster is restored from the bucket"),
            Err(error) => tracing::warn!(error = error.message, "the restore from the bucket has failed"),
        }
        own.outcome.send_replace(Some(result));
    }));
    job
}

async fn progress(job: Rc<Job>, source: u64) -> Result<ClusterRestore, Refused> {
    if job.source != source {
        return Err(refusal(format!("cluster {:016x} is being restored here", job.source)));
    }
    let _ = tokio::time::timeout(PROGRESS_INTERVAL, job.outcome.subscribe().wait_for(Option::is_some)).await;
    let outcome = job.outcome.borrow().clone();
    job.is_reported.set(outcome.is_some());
    match outcome {
        Some(outcome) => outcome.map(|()| job.report.borrow().clone()),
        None => {
            let ClusterRestore { partitions_done, partitions_total, .. } = *job.report.borrow();
            Ok(construct!(ClusterRestore { partitions_done, partitions_total }))
        }
    }
}

async fn list(service: &Service, own: u64) -> Result<ClusterRestore, Refused> {
    let bucket = service.bucket();
    let mut clusters = Vec::new();
    for id in bucket.clusters().await? {
        let name = match bucket.list(&Folder::Nodes.of(id)).await?.first() {
            Some(marker) => bucket.get_value(marker).await.ok(),
            None => None,
        };
        let written_ms = last_written_ms(bucket, id).await?;
        clusters.push(construct!(ArchivedCluster { id, name, written_ms, is_current: id == own }));
    }
    clusters.sort_by_key(|cluster| cluster.written_ms);
    Ok(construct!(ClusterRestore { clusters }))
}

async fn take_over(service: &Service, cluster: u64, source: u64) -> Result<ClusterRestore, Refused> {
    let bucket = service.bucket();
    let Some(report) = restore::finished(service, cluster, source).await? else {
        return Err(refusal(format!("this cluster was not restored from cluster {source:016x}")));
    };
    let successors = successors(bucket, source).await?;
    if let Some(other) = successors.iter().find(|successor| **successor != cluster) {
        return Err(refusal(format!("cluster {other:016x} has taken over these objects already")));
    }

    let now_ms = bucket.env().now_ms();
    let written_ms = last_written_ms(bucket, source).await?;
    let silent_ms = now_ms.saturating_sub(written_ms.unwrap_or(0));
    let required_ms = SILENT_ROUNDS_MIN * bucket.config().recovery_interval_ms;
    if silent_ms < required_ms {
        let [silent, required] = [silent_ms, required_ms].map(format_duration);
        return Err(refusal(format!(
            "cluster {source:016x} wrote to the bucket {silent} ago, and may be running; stop it for good, and wait {required}"
        )));
    }
    if successors.is_empty() && report.clusters.iter().any(|restored| restored.written_ms < written_ms) {
        return Err(refusal(format!(
            "cluster {source:016x} has run since it was restored here, and its newer records would be deleted; restore it \
             into a new cluster"
        )));
    }
    if service.controller.delays().timeout(REGISTRATION_TIMEOUT, bucket.wait_until_registered()).await.is_err() {
        return Err(match service.metadata().has_tiered_topic() {
            true => Refused::new(Code::NotReady, "the nodes have not registered in the bucket yet: try again"),
            false => refusal("this cluster has no tiered topic, so it does not use the bucket; tier a topic first"),
        });
    }

    bucket.put_value(Folder::Successor.name(source, &[cluster]), &()).await?;
    bucket.put_value(Folder::Owned.name(cluster, &[source, now_ms]), &()).await?;
    Ok(construct!(ClusterRestore { is_done: true }))
}
