//! Administration: mirrors, which copy topics from a Kafka cluster or another Highwater cluster.

use super::{Admin, AdminError, unexpected_response_error};
use futures_util::future::join_all;
use highwater_protocol::{
    advice::Advice as _,
    api::{
        AlterMirror, Code, DescribeMirrors, ExportCluster, Message, Metadata, MirrorChange, MirrorConfig, MirrorList,
        MirrorPlan, MirrorStatus, Promotion,
    },
    clock,
    copy::OLD_STANDBY_NOTE,
    error::RequestError,
    types::{NodeId, TopicName},
    wire::Frame,
};
use std::{cmp::Reverse, time::Duration};

/// Longest time that a node may take to describe its partitions.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);

impl Admin {
    /// Describes all mirrors. Each partition is described by its leader, and is left out if that does not respond.
    ///
    /// # Errors
    /// Fails if no node responds, or the client may not describe the cluster.
    pub async fn mirrors(&self) -> Result<Vec<MirrorStatus>, AdminError> {
        self.learn_nodes().await?;
        let describe =
            async |node| self.client.cluster.timeout(DESCRIBE_TIMEOUT, self.describe_mirrors_at(node)).await.ok()?.ok();
        let mut lists: Vec<_> =
            join_all(self.client.cluster.nodes().into_keys().map(describe)).await.into_iter().flatten().collect();
        lists.sort_by_key(|list| list.version);

        let Some(MirrorList { mut mirrors, .. }) = lists.pop() else {
            return Ok(self.client.cluster.query(DescribeMirrors {}).await?.mirrors);
        };
        for other in lists.into_iter().flat_map(|list| list.mirrors) {
            if let Some(mirror) = mirrors.iter_mut().find(|mirror| mirror.name == other.name) {
                merge(mirror, other);
            }
        }
        Ok(mirrors)
    }

    /// Lists what a mirror would copy, what does not carry over, and what prevents its creation. Changes nothing.
    ///
    /// # Errors
    /// Fails if the config is invalid, the cluster cannot reach the source, or the client is no administrator.
    pub async fn check_mirror(&self, name: &str, config: MirrorConfig) -> Result<MirrorPlan, AdminError> {
        self.change_mirror(name, MirrorChange::Check(config)).await
    }

    /// Creates a mirror, unless the returned plan has [`blockers`](MirrorPlan::blockers). Its topics appear shortly after.
    ///
    /// # Errors
    /// The same as for [`check_mirror`](Self::check_mirror); also if the mirror exists with another config.
    pub async fn create_mirror(&self, name: &str, config: MirrorConfig) -> Result<MirrorPlan, AdminError> {
        self.change_mirror(name, MirrorChange::Create(config)).await
    }

    /// Replaces a mirror's config. Topics that it no longer selects are still copied, until they are deleted or promoted.
    ///
    /// # Errors
    /// Fails if the mirror does not exist or is switching over, or the config is invalid.
    pub async fn alter_mirror(&self, name: &str, config: MirrorConfig) -> Result<(), AdminError> {
        self.change_mirror(name, MirrorChange::Configure(config)).await.map(drop)
    }

    /// Stops copying. The topics stay read-only.
    ///
    /// # Errors
    /// Fails if the mirror does not exist, is switching over or has been promoted.
    pub async fn pause_mirror(&self, name: &str) -> Result<(), AdminError> {
        self.change_mirror(name, MirrorChange::Pause).await.map(drop)
    }

    /// Continues a paused mirror, or cancels a switchover. For a running mirror, acknowledges the reported losses.
    ///
    /// # Errors
    /// Fails if the mirror does not exist, or has been promoted.
    pub async fn resume_mirror(&self, name: &str) -> Result<(), AdminError> {
        self.change_mirror(name, MirrorChange::Resume).await.map(drop)
    }

    /// Makes topics writable, unless the returned plan has [`blockers`](MirrorPlan::blockers). A switchover has only
    /// begun on return; it is complete once [`mirrors`](Self::mirrors) shows the mirror as reversed, and has cancelled
    /// itself if that shows it as mirroring again.
    ///
    /// # Errors
    /// Fails if the mirror or a topic does not exist, and unless the promotion is forced, if the source is unreachable.
    pub async fn promote_mirror(&self, name: &str, promotion: Promotion) -> Result<MirrorPlan, AdminError> {
        self.change_mirror(name, MirrorChange::Promote(promotion)).await
    }

    /// Makes topics equal to the source's again, unless the returned plan has [`blockers`](MirrorPlan::blockers). The
    /// records that differ stay in `NAME.unmirrored`.
    ///
    /// # Errors
    /// Fails if the mirror or a topic does not exist, or the mirror is not running.
    pub async fn resync_mirror(&self, name: &str, topics: &[TopicName]) -> Result<MirrorPlan, AdminError> {
        self.change_mirror(name, MirrorChange::Resync(topics.to_vec())).await
    }

    /// Deletes a mirror, and keeps its topics. With `force`, those that are not promoted become writable as they are.
    ///
    /// # Errors
    /// Fails if the mirror does not exist, or without `force`, if it has topics that are not promoted.
    pub async fn delete_mirror(&self, name: &str, force: bool) -> Result<(), AdminError> {
        self.change_mirror(name, MirrorChange::Delete(force)).await.map(drop)
    }

    async fn lacks_state_copies(&self, node: NodeId) -> bool {
        let export =
            self.client.cluster.call(node, ExportCluster { topics: Some(Vec::new()) }, self.client.request_timeout);
        export.await.is_err_and(|error| error.code() == Some(Code::Unsupported))
    }

    /// Sends a change to one node at a time: it takes too long to be sent to another while the first works on it.
    #[doc(hidden)]
    pub async fn change_mirror(&self, name: &str, change: MirrorChange) -> Result<MirrorPlan, AdminError> {
        let deadline = clock::now() + self.client.request_timeout;
        let request = AlterMirror { name: name.into(), change };
        loop {
            let node = self.learn_nodes().await?;
            match self.client.cluster.call(node, request.clone(), AlterMirror::TIMEOUT).await {
                Ok(Frame { message: Message::MirrorPlan(mut plan), .. }) => {
                    if !plan.topics.is_empty() && self.lacks_state_copies(node).await {
                        plan.notes.push(OLD_STANDBY_NOTE.into());
                    }
                    // Later requests then see the change.
                    self.record_version(self.describe_mirrors_at(node).await.map_or(0, |list| list.version));
                    return Ok(plan);
                }
                Ok(frame) => return Err(unexpected_response_error("AlterMirror", &frame)),
                Err(error) if error.reaction().is_retriable() && clock::now() < deadline => {}
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Sends a request to one node, once.
    #[doc(hidden)]
    pub async fn call_node(&self, node: NodeId, request: Message, timeout: Duration) -> Result<Frame, RequestError> {
        let call = self.client.cluster.call(node, request, timeout).await;
        call.inspect_err(|_| self.client.cluster.request_refresh())
    }

    /// Sends a request that changes nothing to any node.
    #[doc(hidden)]
    pub async fn call_any_node(&self, request: Message) -> Result<Message, RequestError> {
        Ok(self.client.cluster.call_any_node(request).await?.1.message)
    }

    /// Waits until a node responds, and learns the addresses of the others.
    pub(super) async fn learn_nodes(&self) -> Result<NodeId, AdminError> {
        let (node, _) =
            self.client.cluster.call_any_node(Metadata { topics: Some(Vec::new()), ..Metadata::default() }).await?;
        // A node that is starting may refuse this; the addresses that are known already must do then.
        let _ = self.client.cluster.refresh().await;
        Ok(node)
    }

    async fn describe_mirrors_at(&self, node: NodeId) -> Result<MirrorList, AdminError> {
        Ok(self.client.cluster.query_node(node, DescribeMirrors {}, DESCRIBE_TIMEOUT).await?)
    }
}

/// Adds what another node reports. Of two leaders of a partition, the later one counts.
fn merge(mirror: &mut MirrorStatus, other: MirrorStatus) {
    for (own, other) in [(&mut mirror.problems, other.problems), (&mut mirror.notes, other.notes)] {
        let new: Vec<_> = other.into_iter().filter(|text| !own.contains(text)).collect();
        own.extend(new);
    }
    for other in other.topics {
        let Ok(index) = mirror.topics.binary_search_by(|topic| topic.name.cmp(&other.name)) else { continue };
        let topic = &mut mirror.topics[index];
        topic.partitions.extend(other.partitions.into_iter().filter(|it| it.partition < topic.partition_count));
        topic.partitions.sort_by_key(|it| (it.partition, Reverse(it.leader_epoch)));
        topic.partitions.dedup_by_key(|it| it.partition);
    }
}
