//! Responds to an administrator's requests about restores. A restore runs on the node that was asked for it, and
//! outlives the request.

use super::{
    last_written_ms,
    restore::{self, Scope, refusal},
    take_over::{Newer, take_over},
};
use crate::{
    Service,
    format::names::Folder,
    lineage::{Ancestry, Descent, successor},
};
use futures_util::{FutureExt as _, StreamExt as _, future::LocalBoxFuture, stream::FuturesUnordered};
use highwater_protocol::{
    api::{ArchivedCluster, ClusterRestore, ClusterRestoreStep, Message, Refused},
    construct,
};
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};
use tokio::sync::watch;

/// The longest time for which a request waits for the end of a restore.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// A restore that this node has started.
struct Job {
    request: (u64, Scope),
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
        let (Message::RestoreCluster(request), Some(cluster)) = (request, service.metadata().archive_id()) else {
            continue;
        };

        let mut restore = |request: (u64, Scope)| {
            job.take_if(|job| job.is_reported.get() || (job.request != request && job.outcome.borrow().is_some()));
            let job = job.get_or_insert_with(|| {
                let job = Rc::new(Job {
                    request: request.clone(),
                    report: RefCell::default(),
                    outcome: watch::Sender::new(None),
                    is_reported: Cell::new(false),
                });
                running.push(run(service, cluster, job.clone()).boxed_local());
                job
            });
            progress(job.clone(), request).boxed_local()
        };
        let work = match request.step {
            ClusterRestoreStep::List => list(service, cluster).boxed_local(),
            ClusterRestoreStep::TakeOver(source) => take_over(service, cluster, source, Newer::Keep).boxed_local(),
            ClusterRestoreStep::TakeOverAndDiscard(source) => {
                take_over(service, cluster, source, Newer::Discard).boxed_local()
            }
            ClusterRestoreStep::Restore(source) => restore((source, Scope::Cluster(Descent::Restore))),
            ClusterRestoreStep::Drill(source) => restore((source, Scope::Cluster(Descent::Drill))),
            ClusterRestoreStep::RestoreTopic(source, topic, name) => restore((source, Scope::Topic(topic, name))),
        };
        running.push(work.map(|result| drop(response.send(result.map(Message::from)))).boxed_local());
    }
}

async fn run(service: &Service, cluster: u64, job: Rc<Job>) {
    let (source, scope) = &job.request;
    let result = match scope {
        Scope::Cluster(descent) => restore::cluster(service, cluster, *source, *descent, &job.report).await,
        Scope::Topic(topic, name) => restore::topic(service, *source, topic, name, &job.report).await,
    };
    match &result {
        Ok(()) => tracing::info!(source = format_args!("{source:016x}"), ?scope, "restored from the bucket"),
        Err(error) => tracing::warn!(error = error.message, "the restore from the bucket has failed"),
    }
    job.outcome.send_replace(Some(result));
}

async fn progress(job: Rc<Job>, request: (u64, Scope)) -> Result<ClusterRestore, Refused> {
    if job.request != request {
        return Err(refusal(format!(
            "another restore from cluster {:016x} is running here; wait for it",
            job.request.0
        )));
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
        let Ancestry { ancestors, descent, is_incomplete } = Ancestry::load(bucket, id).await?;
        clusters.push(construct!(ArchivedCluster {
            id,
            name,
            written_ms,
            is_current: id == own,
            ancestors,
            is_incomplete,
            is_drill: descent == Descent::Drill,
            successor: successor(bucket, id).await?,
        }));
    }
    clusters.sort_by_key(|cluster| cluster.written_ms);
    Ok(construct!(ClusterRestore { clusters }))
}
