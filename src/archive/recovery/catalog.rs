//! The newest state of a cluster, from all its manifests.

use crate::{
    Bucket, BucketError,
    format::{
        manifest::{Entry, Key, Manifest},
        names::{self, Folder},
    },
    lineage::Ancestry,
    store::Listed,
};
use futures_util::{StreamExt as _, stream};
use highwater_protocol::{
    api::{ClusterState, TopicState},
    clock,
    types::{TopicPartition, decode},
};
use serde::de::DeserializeOwned;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::time::Instant;

const CONCURRENT_READS_MAX: usize = 8;

#[derive(Clone, Default)]
pub(crate) struct Catalog {
    /// The names of the readable manifests.
    pub(crate) manifests: BTreeSet<Arc<str>>,
    /// The time of the last one, in milliseconds since 1970.
    pub(crate) written_ms: Option<u64>,
    pub(crate) newest: BTreeMap<Key, Arc<Found>>,
    /// The errors of the manifests that cannot be read.
    pub(crate) unreadable: Vec<BucketError>,
}

/// An entry, and where it was found.
pub(crate) struct Found {
    pub(crate) entry: Entry,
    pub(crate) cluster: u64,
    pub(crate) manifest: Arc<str>,
    pub(crate) is_encrypted: bool,
    pub(crate) writer: u64,
    round: u64,
}

impl Catalog {
    pub(crate) async fn load(bucket: &Bucket, cluster: u64) -> Result<Self, BucketError> {
        let mut catalog = Self::default();
        catalog.update(bucket, cluster).await.map(|()| catalog)
    }

    /// Loads a cluster's state, and takes what it has not saved yet from its ancestors.
    pub(crate) async fn load_with_ancestors(bucket: &Bucket, cluster: u64) -> Result<Self, BucketError> {
        let mut catalog = Self::load(bucket, cluster).await?;
        let ancestry = Ancestry::load(bucket, cluster).await?;
        // A cluster saves no topics during a restore, so with topics it has given that up.
        if ancestry.is_incomplete && catalog.topics()?.is_empty() {
            catalog.newest.clear();
        }
        for ancestor in ancestry.ancestors {
            // An unreadable manifest may have what is missing.
            if catalog.is_complete()? || !catalog.unreadable.is_empty() {
                break;
            }
            let mut older = Self::load(bucket, ancestor).await?;
            // Positions refer to the queues of their own cluster.
            if catalog.newest.contains_key(&Key::Cluster) {
                older.newest.retain(|key, _| !matches!(key, Key::Queues(_)));
            } else {
                catalog.newest.retain(|key, _| !matches!(key, Key::Queues(_)));
            }
            older.newest.append(&mut catalog.newest);
            (catalog.newest, catalog.unreadable) = (older.newest, older.unreadable);
        }
        Ok(catalog)
    }

    /// Whether it has the cluster's state, the positions of consumer groups, and each tiered partition.
    pub(crate) fn is_complete(&self) -> Result<bool, BucketError> {
        let Some(state) = self.get::<ClusterState>(Key::Cluster)? else { return Ok(false) };
        let tiered = state.topics.iter().filter(|topic| topic.is_tiered);
        let mut partitions = tiered
            .flat_map(|topic| (0..topic.partitions).map(|partition| TopicPartition { topic: topic.id, partition }));
        Ok(partitions.all(|partition| self.newest.contains_key(&Key::Objects(partition)))
            && self.newest.keys().any(|key| matches!(key, Key::Offsets(_))))
    }

    pub(crate) fn topics(&self) -> Result<Vec<TopicState>, BucketError> {
        Ok(self.get::<ClusterState>(Key::Cluster)?.unwrap_or_default().topics)
    }

    /// Reads the manifests that are new.
    async fn update(&mut self, bucket: &Bucket, cluster: u64) -> Result<(), BucketError> {
        let mut listed = bucket.list(&Folder::Manifests.of(cluster)).await?;
        if listed.is_empty() {
            bucket.check_mounted().await?;
        }
        listed.retain(|manifest| !self.manifests.contains(manifest.name.as_str()));
        let listed = listed.into_iter().filter_map(|listed| Some((names::parse_numbers::<3>(&listed.name)?, listed)));
        let read = async |(numbers, Listed { name, bytes })| {
            let result = bucket.get_footer(&name, bytes).await.and_then(|(seal, footer)| {
                let manifest = decode::<Manifest>(&footer).map_err(|error| BucketError::unreadable(&name, error))?;
                Ok((manifest.entries, seal.key_id() != 0))
            });
            (numbers, Arc::<str>::from(name), result)
        };
        let mut manifests = stream::iter(listed).map(read).buffered(CONCURRENT_READS_MAX);

        self.unreadable.clear();
        while let Some(([written_ms, writer, round], name, result)) = manifests.next().await {
            self.written_ms = self.written_ms.max(Some(written_ms));
            match result {
                Ok((entries, is_encrypted)) => {
                    for entry in entries {
                        self.add(Found { entry, cluster, manifest: name.clone(), is_encrypted, writer, round });
                    }
                    self.manifests.insert(name);
                }
                // Its cluster has deleted it since, because later ones replace it.
                Err(BucketError::Missing(_)) => {}
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => self.unreadable.push(error),
            }
        }
        Ok(())
    }

    fn add(&mut self, found: Found) {
        let version = |found: &Found| (found.entry.term, found.round);
        if self.newest.get(&found.entry.key).is_none_or(|known| version(known) < version(&found)) {
            self.newest.insert(found.entry.key, Arc::new(found));
        }
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, key: Key) -> Result<Option<T>, BucketError> {
        let decode = |found: &Arc<Found>| {
            decode(&found.entry.body.0).map_err(|error| BucketError::unreadable(&found.manifest, error))
        };
        self.newest.get(&key).map(decode).transpose()
    }
}

/// The catalogs that a node has read lately, so that many new leaders share their requests.
#[derive(Default)]
pub(crate) struct Catalogs(tokio::sync::Mutex<BTreeMap<u64, Cached>>);

#[derive(Default)]
struct Cached {
    catalog: Arc<Catalog>,
    /// When the last update began, and its result.
    updated: Option<(Instant, Result<(), BucketError>)>,
}

impl Catalogs {
    pub(crate) async fn clear(&self) {
        self.0.lock().await.clear();
    }
}

impl Bucket {
    /// Returns a catalog with all manifests that a cluster had stored at `since`.
    pub(crate) async fn catalog(&self, cluster: u64, since: Instant) -> Result<Arc<Catalog>, BucketError> {
        let mut all = self.catalogs().0.lock().await;
        let Cached { catalog, updated } = all.entry(cluster).or_default();
        let current = match updated.take().filter(|(at, _)| *at >= since) {
            Some(current) => current,
            None => (clock::now(), Arc::make_mut(catalog).update(self, cluster).await),
        };
        updated.insert(current).1.clone().map(|()| catalog.clone())
    }
}

/// Returns the time of a cluster's last manifest, in milliseconds since 1970.
pub(crate) async fn last_written_ms(bucket: &Bucket, cluster: u64) -> Result<Option<u64>, BucketError> {
    let listed = bucket.list(&Folder::Manifests.of(cluster)).await?;
    Ok(listed.iter().filter_map(|it| names::parse_numbers(&it.name)).map(|[written_ms, _, _]| written_ms).max())
}
