//! What the bucket has of one partition, beside what the partition lists.

use crate::{
    BlockCache, Bucket, BucketError, Service,
    bucket::if_readable,
    format::{FormatError, names},
    lists::Expanded,
    store::Listed,
};
use highwater_broker::partition::{
    Handle,
    machine::archive::{Archive, Object},
};
use highwater_protocol::types::TopicPartition;
use std::{cmp::Reverse, collections::BTreeSet, ops::Range, sync::Arc};

/// Returns an object of which only the name and the size are known.
pub(crate) fn parse(listed: &Listed) -> Option<(TopicPartition, Object)> {
    let (partition, id) = names::parse_object(&listed.name)?;
    Some((partition, Object { id, start: id.first, bytes: listed.bytes, ..Object::default() }))
}

/// Returns the clusters below whose ids these objects and their members are.
pub(crate) fn clusters_of(objects: &[Object]) -> BTreeSet<u64> {
    let of_members = objects.iter().filter_map(|object| Some(object.list?.cluster));
    objects.iter().map(|object| object.id.cluster).chain(of_members).collect()
}

/// Objects of a partition in a listing, ordered by their ids.
#[derive(Default)]
pub(crate) struct Stored(pub(crate) Vec<Object>);

impl Stored {
    pub(crate) async fn list(
        bucket: &Bucket,
        partition: TopicPartition,
        clusters: impl IntoIterator<Item = u64>,
    ) -> Result<Self, BucketError> {
        let mut objects = Vec::new();
        for cluster in BTreeSet::from_iter(clusters) {
            let visit = |listed| objects.extend(parse(&listed).map(|(_, object)| object));
            bucket.for_each(&names::partition_folder(cluster, partition), visit).await?;
        }
        objects.sort_unstable_by_key(|object| object.id);
        Ok(Self(objects))
    }

    /// Checks that an object is present in full, and that its key is known.
    pub(crate) fn check(&self, bucket: &Bucket, partition: TopicPartition, object: &Object) -> Result<(), BucketError> {
        let name = || names::object(partition, object.id);
        match self.0.binary_search_by_key(&object.id, |stored| stored.id).map(|at| self.0[at].bytes) {
            _ if object.bytes == 0 => Ok(()),
            Err(_) => Err(BucketError::Missing(name())),
            Ok(bytes) if bytes < object.stored_bytes() => {
                Err(BucketError::Unreadable { name: name(), problem: "truncated".into(), is_damaged: true })
            }
            Ok(_) if !bucket.has_key(object.key_id) => Err(BucketError::unreadable(&name(), FormatError::UnknownKey)),
            Ok(_) => Ok(()),
        }
    }

    /// Returns readable objects that cover `offsets` from their start, as far as there are any.
    pub(crate) async fn chain(
        &self,
        cache: &BlockCache,
        partition: TopicPartition,
        mut offsets: Range<u64>,
    ) -> Result<Vec<Object>, BucketError> {
        let mut chain = Vec::new();
        'extending: loop {
            let continues = |object: &&Object| {
                object.start <= offsets.start && (offsets.start + 1..=offsets.end).contains(&object.id.end)
            };
            let mut candidates: Vec<_> = self.0.iter().filter(continues).collect();
            candidates.sort_by_key(|object| Reverse((object.id.end, object.id.term)));
            for candidate in candidates {
                if let Some(open) = if_readable(cache.download_index(partition, *candidate).await)? {
                    chain.push(Object { start: offsets.start, ..open.summary() });
                    offsets.start = candidate.id.end;
                    continue 'extending;
                }
            }
            return Ok(chain);
        }
    }
}

pub(crate) struct Inventory {
    /// The partition's state before the listing.
    pub(crate) archive: Arc<Archive>,
    pub(crate) listed: Expanded,
    /// The other objects, below the requested ids.
    pub(crate) unlisted: Vec<Object>,
    pub(crate) has_damage: bool,
}

impl Inventory {
    /// Lists a partition's folders, and records the objects that are missing or lack their key.
    pub(crate) async fn take(service: &Service, handle: &Handle, clusters: &[u64]) -> Result<Self, BucketError> {
        let (bucket, partition) = (service.bucket(), handle.partition());
        let archive = handle.archive().unwrap_or_default();
        let all_clusters = clusters_of(archive.objects()).into_iter().chain(clusters.iter().copied());
        let stored = Stored::list(bucket, partition, all_clusters).await?;
        let listed = Expanded::load(bucket, partition, archive.objects()).await?;

        let mut has_damage = false;
        let absent =
            listed.objects.iter().filter_map(|object| Some((*object, stored.check(bucket, partition, object).err()?)));
        for (object, error) in listed.unreadable.iter().cloned().chain(absent) {
            if !std::mem::replace(&mut has_damage, true) {
                service.cache.check_marker().await?;
            }
            if !bucket.findings().record_damage(partition, object, None, &error) {
                break;
            }
        }

        let mut unlisted = stored.0;
        unlisted.retain(|object| clusters.contains(&object.id.cluster) && !listed.may_use(object));
        Ok(Self { archive, listed, unlisted, has_damage })
    }
}
