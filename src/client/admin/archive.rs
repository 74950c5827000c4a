//! Administration: tiered storage, and the restore of a cluster from the bucket.

use super::{Admin, AdminError, unexpected_response_error};
use highwater_protocol::{
    advice::Advice as _,
    api::{
        ArchiveDescription, ArchivedCluster, ClusterRestore, ClusterRestoreStep, DescribeArchive, ErrorCode, Message,
        RestoreCluster,
    },
    clock,
    types::{NodeId, TopicName},
    wire::Frame,
};
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_millis(250);

impl Admin {
    /// Describes how much of each partition is on the disks and in the bucket. A partition is left out if its leader does
    /// not respond.
    ///
    /// # Errors
    /// Fails if the topic does not exist, or the node runs a release without tiered storage.
    pub async fn describe_archive(&self, topic: &TopicName) -> Result<ArchiveDescription, AdminError> {
        Ok(self.client.cluster.query(DescribeArchive { topic: topic.clone() }).await?)
    }

    /// Lists the clusters that have written to this cluster's bucket, the most recent one last.
    ///
    /// # Errors
    /// Fails if the nodes have no bucket or cannot reach it, or the client is no administrator.
    pub async fn archived_clusters(&self) -> Result<Vec<ArchivedCluster>, AdminError> {
        Ok(self.send_restore_step(&mut None, ClusterRestoreStep::List).await?.clusters)
    }

    /// Restores the cluster with the id `source` from the bucket, and returns each partition's recovery point. This
    /// cluster must have no topics of its own. The objects of `source` are read where they are. No other cluster
    /// deletes them while this one lists them.
    ///
    /// The restore continues if the future is dropped. After a failure, another call continues where this one stopped;
    /// after a success, it returns the same report.
    ///
    /// # Errors
    /// The same as for [`archived_clusters`](Self::archived_clusters); also if the bucket has no manifest of `source`.
    pub async fn restore_cluster(
        &self,
        source: u64,
        on_progress: impl Fn(&ClusterRestore),
    ) -> Result<ClusterRestore, AdminError> {
        self.run_restore(ClusterRestoreStep::Restore(source), on_progress).await
    }

    /// Like [`restore_cluster`](Self::restore_cluster), but `source` goes on deleting the objects that it does not need.
    ///
    /// # Errors
    /// The same as for [`restore_cluster`](Self::restore_cluster).
    pub async fn restore_cluster_as_drill(
        &self,
        source: u64,
        on_progress: impl Fn(&ClusterRestore),
    ) -> Result<ClusterRestore, AdminError> {
        self.run_restore(ClusterRestoreStep::Drill(source), on_progress).await
    }

    /// Copies a topic of the cluster `source`, which may be this one, from the bucket into a new topic called `name`. It
    /// gets the same offsets, settings and positions, and objects of its own. After a failure, another call continues.
    ///
    /// # Errors
    /// The same as for [`restore_cluster`](Self::restore_cluster); also if `name` is taken.
    pub async fn restore_archived_topic(
        &self,
        source: u64,
        topic: &TopicName,
        name: &TopicName,
        on_progress: impl Fn(&ClusterRestore),
    ) -> Result<ClusterRestore, AdminError> {
        self.run_restore(ClusterRestoreStep::RestoreTopic(source, topic.clone(), name.clone()), on_progress).await
    }

    async fn run_restore(
        &self,
        step: ClusterRestoreStep,
        on_progress: impl Fn(&ClusterRestore),
    ) -> Result<ClusterRestore, AdminError> {
        let mut node = None;
        loop {
            let report = self.send_restore_step(&mut node, step.clone()).await?;
            on_progress(&report);
            if report.is_done {
                return Ok(report);
            }
        }
    }

    /// Lets this cluster delete the objects of a cluster from which it descends, once it no longer needs them.
    /// `source` can neither run nor be restored afterwards.
    ///
    /// # Errors
    /// Fails if this cluster does not descend from `source`, or that has written to the bucket recently, or may have
    /// records that this cluster never had.
    pub async fn take_over_archive(&self, source: u64) -> Result<(), AdminError> {
        self.send_restore_step(&mut None, ClusterRestoreStep::TakeOver(source)).await.map(drop)
    }

    /// Like [`take_over_archive`](Self::take_over_archive), but **the records that only `source` has are deleted**.
    ///
    /// # Errors
    /// Fails if this cluster does not descend from `source`, or that has written to the bucket recently.
    pub async fn take_over_archive_and_discard_newer(&self, source: u64) -> Result<(), AdminError> {
        self.send_restore_step(&mut None, ClusterRestoreStep::TakeOverAndDiscard(source)).await.map(drop)
    }

    /// Sends a step to `node` for as long as that responds, since a restore runs on one node.
    async fn send_restore_step(
        &self,
        node: &mut Option<NodeId>,
        step: ClusterRestoreStep,
    ) -> Result<ClusterRestore, AdminError> {
        let deadline = clock::now() + self.client.request_timeout;
        loop {
            let target = match node.take() {
                Some(node) => node,
                None => self.learn_nodes().await?,
            };
            let request = RestoreCluster { step: step.clone() };
            let error = match self.client.cluster.call(target, request, RestoreCluster::TIMEOUT).await {
                Ok(Frame { message: Message::ClusterRestore(report), .. }) => {
                    *node = Some(target);
                    return Ok(report);
                }
                Ok(frame) => return Err(unexpected_response_error("RestoreCluster", &frame)),
                Err(error) => error,
            };

            // The node has retried its requests to the bucket already.
            let is_final = error.error_code() == Some(ErrorCode::ARCHIVE_UNAVAILABLE);
            if is_final || clock::now() >= deadline || !error.reaction().is_retriable() {
                return Err(error.into());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
