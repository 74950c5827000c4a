//! The newest state of a cluster, from all its manifests.

use crate::{
    Bucket, BucketError,
    format::{
        manifest::{Entry, Key, Manifest},
        names::{self, Folder},
    },
};
use futures_util::{StreamExt as _, stream};
use highwater_protocol::types::decode;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

const CONCURRENT_READS_MAX: usize = 8;

#[derive(Default)]
pub(crate) struct Catalog {
    /// The names of all manifests.
    pub(crate) manifests: Vec<String>,
    /// The time of the last one, in milliseconds since 1970.
    pub(crate) written_ms: Option<u64>,
    pub(crate) newest: BTreeMap<Key, Found>,
    /// The errors of the manifests that cannot be read.
    pub(crate) unreadable: Vec<BucketError>,
}

/// An entry, and where it was found.
pub(crate) struct Found {
    pub(crate) entry: Entry,
    /// The index in [`Catalog::manifests`].
    pub(crate) manifest: usize,
    pub(crate) writer: u64,
    round: u64,
}

impl Catalog {
    pub(crate) async fn load(bucket: &Bucket, cluster: u64) -> Result<Self, BucketError> {
        let listed = bucket.list(&Folder::Manifests.of(cluster)).await?;
        let listed: Vec<_> =
            listed.into_iter().filter_map(|it| Some((names::parse_numbers::<3>(&it.name)?, it))).collect();
        let read = async |(numbers, listed)| (numbers, bucket.get_value::<Manifest>(&listed).await, listed);
        let mut manifests = stream::iter(listed).map(read).buffered(CONCURRENT_READS_MAX);

        let mut catalog = Self::default();
        while let Some(([written_ms, writer, round], result, listed)) = manifests.next().await {
            catalog.written_ms = catalog.written_ms.max(Some(written_ms));
            let manifest = catalog.manifests.len();
            catalog.manifests.push(listed.name);
            match result {
                Ok(Manifest { entries }) => {
                    entries.into_iter().for_each(|entry| catalog.add(Found { entry, manifest, writer, round }))
                }
                // Its cluster has deleted it since, because later ones replace it.
                Err(BucketError::Missing(_)) => {}
                Err(error @ BucketError::Unavailable(_)) => return Err(error),
                Err(error) => catalog.unreadable.push(error),
            }
        }
        Ok(catalog)
    }

    fn add(&mut self, found: Found) {
        let version = |found: &Found| (found.entry.term, found.round);
        if self.newest.get(&found.entry.key).is_none_or(|known| version(known) < version(&found)) {
            self.newest.insert(found.entry.key, found);
        }
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, key: Key) -> Result<Option<T>, BucketError> {
        let decode = |it: &Found| {
            decode(&it.entry.body.0).map_err(|error| BucketError::unreadable(&self.manifests[it.manifest], error))
        };
        self.newest.get(&key).map(decode).transpose()
    }
}

/// Returns the time of a cluster's last manifest, in milliseconds since 1970.
pub(crate) async fn last_written_ms(bucket: &Bucket, cluster: u64) -> Result<Option<u64>, BucketError> {
    let listed = bucket.list(&Folder::Manifests.of(cluster)).await?;
    Ok(listed.iter().filter_map(|it| names::parse_numbers(&it.name)).map(|[written_ms, _, _]| written_ms).max())
}
