//! The other clusters that use this one's objects. Their manifests say which; where those are silent, all count as used.

use crate::{
    Bucket, BucketError,
    format::manifest::Key,
    lineage::{Ancestry, Descent, successor},
    lists::Expanded,
    recovery::Catalog,
};
use highwater_broker::partition::machine::archive::Object;
use highwater_protocol::{
    api::ClusterState,
    types::{TopicId, TopicPartition},
};
use highwater_util::ArchiveBug;
use std::collections::BTreeSet;

pub(super) struct Descendants<'a> {
    bucket: &'a Bucket,
    owned: &'a [u64],
    /// `None` until they are needed.
    found: Option<Vec<Descendant>>,
}

struct Descendant {
    id: u64,
    ancestors: Vec<u64>,
    catalog: Catalog,
    /// `None` if its state is unknown.
    tiered: Option<BTreeSet<TopicId>>,
    /// Its objects in the partition that was looked up last.
    last: Option<(TopicPartition, Expanded)>,
}

pub(super) fn problem(user: u64) -> String {
    format!(
        "cluster {user:016x} continues the same history, and objects that it uses are not deleted; if it has replaced this \
         cluster, stop this one; if this one descends from it, take it over; if it was a drill, \
         stop it and delete its folder in the bucket"
    )
}

impl<'a> Descendants<'a> {
    pub(super) fn new(bucket: &'a Bucket, owned: &'a [u64]) -> Self {
        Self { bucket, owned, found: ArchiveBug::DescendantsIgnored.is_injected().then(Vec::new) }
    }

    /// Returns a cluster that may use an object.
    pub(super) async fn user_of(
        &mut self,
        partition: TopicPartition,
        object: &Object,
    ) -> Result<Option<u64>, BucketError> {
        if self.found.is_none() {
            self.found = Some(self.find().await?);
        }
        for descendant in self.found.iter_mut().flatten().filter(|found| found.ancestors.contains(&object.id.cluster)) {
            if descendant.may_use(self.bucket, partition, object).await? {
                return Ok(Some(descendant.id));
            }
        }
        Ok(None)
    }

    async fn find(&self) -> Result<Vec<Descendant>, BucketError> {
        let mut found = Vec::new();
        for id in self.bucket.clusters().await?.into_iter().filter(|id| !self.owned.contains(id)) {
            let Ancestry { ancestors, descent, is_incomplete } = Ancestry::load(self.bucket, id).await?;
            let has_claim = descent != Descent::Drill && ancestors.iter().any(|ancestor| self.owned.contains(ancestor));
            // A successor has the same ancestors.
            if has_claim && successor(self.bucket, id).await?.is_none() {
                let catalog = Catalog::load(self.bucket, id).await?;
                let state = catalog
                    .get::<ClusterState>(Key::Cluster)?
                    .filter(|_| !is_incomplete && catalog.unreadable.is_empty());
                let tiered = state
                    .map(|state| state.topics.iter().filter(|topic| topic.is_tiered).map(|topic| topic.id).collect());
                found.push(Descendant { id, ancestors, catalog, tiered, last: None });
            }
        }
        Ok(found)
    }
}

impl Descendant {
    async fn may_use(
        &mut self,
        bucket: &Bucket,
        partition: TopicPartition,
        object: &Object,
    ) -> Result<bool, BucketError> {
        let Some(tiered) = &self.tiered else { return Ok(true) };
        if self.last.as_ref().is_none_or(|(last, _)| *last != partition) {
            let Some(objects) = self.catalog.get::<Vec<Object>>(Key::Objects(partition))? else {
                return Ok(tiered.contains(&partition.topic));
            };
            self.last = Some((partition, Expanded::load(bucket, partition, &objects).await?));
        }
        Ok(self.last.as_ref().is_some_and(|(_, listed)| listed.may_use(object)))
    }
}
