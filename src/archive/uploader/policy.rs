//! When a partition's records are uploaded, merged and evicted. No I/O.

use highwater_broker::{
    config,
    partition::machine::archive::{Archive, Object},
};
use highwater_protocol::types::tiering::Tiering;

/// The size below which neither local retention nor `segment.bytes` causes an upload. Requests cost more than bytes.
const EARLY_UPLOAD_BYTES_MIN: u64 = 1 << 20;
/// The size below which a log's segments are not cut for local retention.
const SEGMENT_BYTES_MIN: u64 = 4 << 20;

/// The node's config together with a topic's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) object_bytes: u64,
    object_age_ms: u64,
    early_age_ms: u64,
    local_ms: Option<u64>,
    local_bytes: Option<u64>,
}

impl Policy {
    pub(super) fn new(config: &config::Archive, tiering: Tiering) -> Self {
        let segment_bytes = tiering.segment_bytes.map_or(u64::MAX, |bytes| bytes.max(EARLY_UPLOAD_BYTES_MIN));
        Self {
            object_bytes: config.object_bytes.min(segment_bytes),
            object_age_ms: config.object_age_ms.min(tiering.segment_ms.unwrap_or(u64::MAX)),
            early_age_ms: config.recovery_interval_ms,
            local_ms: tiering.local_ms,
            local_bytes: tiering.local_bytes,
        }
    }

    /// Returns the age of the oldest record at which `pending_bytes` of records are uploaded.
    pub(super) fn upload_age_ms(&self, pending_bytes: u64) -> u64 {
        let exceeds_local_bytes = self.local_bytes.is_some_and(|bytes| pending_bytes > bytes);
        let eviction_age_ms = if exceeds_local_bytes { Some(0) } else { self.local_ms };
        match eviction_age_ms.filter(|_| pending_bytes >= EARLY_UPLOAD_BYTES_MIN) {
            _ if pending_bytes >= self.object_bytes => 0,
            Some(age_ms) => age_ms.max(self.early_age_ms).min(self.object_age_ms),
            None => self.object_age_ms,
        }
    }

    /// Returns the first offset of the last objects, if a new one of `bytes` is to replace them. As in a binary counter, a
    /// slow partition then has few objects, and each record is copied few times.
    pub(super) fn merge_from(&self, objects: &[Object], mut bytes: u64, lowest: u64, mut start: u64) -> Option<u64> {
        let end = start;
        for object in objects.iter().rev() {
            let is_whole = object.id.end == start && object.start == object.id.first && object.start >= lowest;
            if !is_whole || object.bytes > 2 * bytes || bytes + object.bytes > self.object_bytes / 4 {
                break;
            }
            bytes += object.bytes;
            start = object.start;
        }
        (start < end).then_some(start)
    }

    /// Returns the offset up to which archived records leave the disks at `now_ms`, and when that changes next.
    pub(super) fn eviction(&self, archive: &Archive, pending_bytes: u64, now_ms: u64) -> (u64, u64) {
        let mut kept_bytes = pending_bytes;
        let mut next_ms = u64::MAX;
        for object in archive.objects().iter().rev().take_while(|object| object.id.end > archive.local_start()) {
            let expiry_ms = self.local_ms.map_or(u64::MAX, |ms| object.newest_ms.saturating_add(ms));
            // An object without records has no age.
            if (expiry_ms <= now_ms && object.bytes > 0) || self.local_bytes.is_some_and(|bytes| kept_bytes >= bytes) {
                return (object.id.end, next_ms);
            }
            kept_bytes = kept_bytes.saturating_add(object.bytes);
            next_ms = if object.bytes > 0 { expiry_ms } else { next_ms };
        }
        (0, next_ms)
    }

    /// Returns the size at which a replica's segments end. Only whole ones are deleted.
    pub(super) fn segment_bytes(&self) -> u64 {
        self.local_bytes.map_or(u64::MAX, |bytes| (bytes / 4).max(SEGMENT_BYTES_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_broker::partition::machine::archive::ObjectId;

    const UNLIMITED: Tiering = Tiering { local_ms: None, local_bytes: None, segment_bytes: None, segment_ms: None };

    #[test]
    fn local_retention_hastens_an_upload_only_if_that_frees_a_mebibyte() {
        let age_s = |tiering, bytes| Policy::new(&config::Archive::default(), tiering).upload_age_ms(bytes) / 1_000;
        let short = Tiering { local_ms: Some(0), ..UNLIMITED };
        assert_eq!([1 << 10, 2 << 20, 32 << 20].map(|bytes| age_s(UNLIMITED, bytes)), [21_600, 21_600, 0]);
        assert_eq!([1 << 10, 2 << 20, 32 << 20].map(|bytes| age_s(short, bytes)), [21_600, 60, 0]);
        assert_eq!(age_s(Tiering { segment_bytes: Some(1 << 20), ..UNLIMITED }, 2 << 20), 0);
    }

    #[test]
    fn year_of_small_uploads_leaves_few_objects_and_copies_each_record_few_times() {
        let policy = Policy::new(&config::Archive::default(), UNLIMITED);
        let mut objects: Vec<Object> = Vec::new();
        let mut written = 0;
        for offset in 0..4 * 365 {
            let first = policy.merge_from(&objects, 1_000, 0, offset).unwrap_or(offset);
            objects.retain(|object| object.start < first);
            let id = ObjectId { first, end: offset + 1, ..ObjectId::default() };
            objects.push(Object { id, start: first, bytes: 1_000 * (id.end - first), ..Object::default() });
            written += id.end - first;
        }
        assert!(objects.len() <= 11 && written <= 11 * 4 * 365, "{} objects, {written} copies", objects.len());
    }
}
