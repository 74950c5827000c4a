//! *Object lists* take the place of a partition's older objects in its state, so that memory, checkpoints and manifests
//! hardly grow with its history. A list is derived data: it can be rebuilt from its members.
//!
//! ```text
//!  ├ objects, which retention drops ┼ list ┼ list ┼ objects, which may be merged or local ┤
//! ```

use crate::{
    Bucket, BucketError,
    format::{FormatError, names},
    store::Listed,
};
use highwater_broker::partition::{
    archive::Upload,
    machine::archive::{ListSummary, Object},
};
use highwater_protocol::types::TopicPartition;
use std::ops::Range;

/// The numbers of first and last objects that stay out of lists.
const FIRST_KEPT: usize = 32;
const LAST_KEPT: usize = 8;
/// The number of objects that are worth a write.
const COLLECTED_MIN: usize = 64;
const MEMBERS_MAX: usize = 1_024;

/// Returns the positions of the next objects to collect in a list. The first of them may be a list that has room.
pub(crate) fn next_to_collect(objects: &[Object], evicted_end: u64) -> Option<Range<usize>> {
    let origin = |object: &Object| (object.list.map_or(object.id.cluster, |list| list.cluster), object.key_id);
    let continues = |before: &Object, next: &Object| {
        let is_plain = next.list.is_none() && next.bytes > 0 && next.compacted_ms.is_none() && !next.is_partial;
        is_plain && next.id.end <= evicted_end && before.id.end == next.start && origin(before) == origin(next)
    };

    let objects = &objects[..objects.len().saturating_sub(LAST_KEPT)];
    let mut first = objects.iter().take(FIRST_KEPT).take_while(|object| object.list.is_none()).count().max(1);
    while first < objects.len() {
        let pairs = objects[first - 1..].windows(2).take(MEMBERS_MAX);
        let count = pairs.take_while(|pair| continues(&pair[0], &pair[1])).count();
        if count >= COLLECTED_MIN {
            let has_room = objects[first - 1].list.is_some_and(|list| list.count as usize + count <= MEMBERS_MAX);
            return Some(first - usize::from(has_room)..first + count);
        }
        first += count + 1;
    }
    None
}

/// Stores a list of objects that [`next_to_collect`] has chosen.
pub(crate) async fn store(
    bucket: &Bucket,
    partition: TopicPartition,
    term: u64,
    objects: &[Object],
) -> Result<Upload, BucketError> {
    let mut all = members(bucket, partition, objects[0]).await?;
    all.extend(&objects[1..]);
    let (first, last) = (all[0], all[all.len() - 1]);
    let (id, guard) = bucket.begin_upload(partition, term, first.start..last.id.end)?;
    let bytes = bucket.put_value(names::object(partition, id), &all).await?;

    let list = ListSummary {
        bytes: u32::try_from(bytes).expect("a list is far below 4 GB"),
        count: u32::try_from(all.len()).expect("a list has few members"),
        cluster: first.id.cluster,
        digest: digest(&all),
    };
    let add = |sum: Object, member: &Object| Object {
        bytes: sum.bytes.saturating_add(member.bytes),
        max_timestamp: sum.max_timestamp.max(member.max_timestamp),
        oldest_ms: sum.oldest_ms.min(member.oldest_ms),
        newest_ms: sum.newest_ms.max(member.newest_ms),
        ..sum
    };
    Ok(Upload { object: all[1..].iter().fold(Object { id, list: Some(list), ..first }, add), guard })
}

pub(crate) fn digest(objects: &[Object]) -> u64 {
    objects.iter().map(Object::digest).fold(0, u64::wrapping_add)
}

/// Downloads the members of a list that are still in use; any other object is its own only member.
pub(crate) async fn members(
    bucket: &Bucket,
    partition: TopicPartition,
    object: Object,
) -> Result<Vec<Object>, BucketError> {
    if object.list.is_none() {
        return Ok(vec![object]);
    }
    let listed = Listed { name: names::object(partition, object.id), bytes: object.stored_bytes() };
    let mut members: Vec<Object> = bucket.get_value(&listed).await?;
    members.retain(|member| member.id.end > object.start);
    if members.last().is_none_or(|last| last.id.end != object.id.end)
        || members.iter().any(|member| member.list.is_some())
    {
        return Err(BucketError::unreadable(&listed.name, FormatError::Malformed("it does not match its name".into())));
    }
    members[0].start = members[0].start.max(object.start);
    Ok(members)
}

/// Objects together with the members of their lists.
#[derive(Default)]
pub(crate) struct Expanded {
    /// Ascending by their ends.
    pub(crate) objects: Vec<Object>,
    /// The lists whose members are unknown.
    pub(crate) unreadable: Vec<(Object, BucketError)>,
}

impl Expanded {
    pub(crate) async fn load(
        bucket: &Bucket,
        partition: TopicPartition,
        objects: &[Object],
    ) -> Result<Self, BucketError> {
        let mut expanded = Self::default();
        for &object in objects {
            match members(bucket, partition, object).await {
                Ok(members) => expanded.objects.extend(members),
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => expanded.unreadable.push((object, error)),
            }
            expanded.objects.extend(object.list.map(|_| object));
        }
        Ok(expanded)
    }

    /// Whether a stored object is among them, or may be a member of an unreadable list.
    pub(crate) fn may_use(&self, stored: &Object) -> bool {
        let later = &self.objects[self.objects.partition_point(|object| object.id.end < stored.id.end)..];
        later.iter().take_while(|object| object.id.end == stored.id.end).any(|object| object.id == stored.id)
            || self.unreadable.iter().any(|(list, _)| list.overlaps(&(stored.start..stored.id.end)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_broker::partition::machine::archive::ObjectId;

    #[test]
    fn year_of_uploads_with_rotated_keys_leaves_few_entries() {
        let mut objects: Vec<Object> = Vec::new();
        for offset in 0..129 * 365 {
            let id = ObjectId { first: offset, end: offset + 1, ..ObjectId::default() };
            objects.push(Object { id, start: offset, bytes: 1, key_id: offset / 20_000, ..Object::default() });
            if let Some(positions) = next_to_collect(&objects, offset).filter(|_| offset % 4 == 0) {
                let (first, last) = (objects[positions.start], objects[positions.end - 1]);
                let count = u32::try_from(last.id.end - first.start).unwrap();
                assert!(first.key_id == last.key_id && count as usize <= MEMBERS_MAX);
                let list = Some(ListSummary { bytes: 1, count, cluster: 0, digest: 0 });
                objects.splice(positions, [Object { id: last.id, list, ..first }]);
            }
        }
        assert!(objects.len() < 280, "{} entries", objects.len());
    }
}
