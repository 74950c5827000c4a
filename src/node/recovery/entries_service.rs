//! The service with which a node gets entries and checkpoints from the other replicas of a Raft group, in place of its
//! own damaged ones. It serves closed replicas too, so that two that wait for a repair can repair each other.

use crate::replicas::ReplicaManager;
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use highwater_protocol::types::{decode, encode};
use highwater_raft::{
    GroupId,
    log::{self, Applied, Checkpoint, Directory, Entry, LogId, ReadError, Stamp},
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Limit on a page's payload bytes, unless a single entry is larger.
pub(super) const PAGE_BYTES_MAX: usize = 1 << 20;

/// A request for the log entries of a Raft group with the indexes `from..to`. Releases before 0.1.3 ignore the other
/// fields.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntriesRequest {
    #[serde(rename = "g")]
    pub(crate) group: u64,
    #[serde(rename = "f")]
    pub(crate) from: u64,
    #[serde(rename = "t")]
    pub(crate) to: u64,
    /// Begin with the entry that holds this offset.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub(crate) offset: Option<u64>,
    /// Whether entries that are not applied will do. They come without their offsets.
    #[serde(rename = "u", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) accepts_unapplied: bool,
    /// Whether the request is for the first checkpoint that includes the entry `from`.
    #[serde(rename = "c", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) wants_checkpoint: bool,
    /// The term of the last entry, if the requester has applied it. After a restart, the responder may not know that it
    /// is committed, and cannot elect a leader while the requester waits for the entries' offsets.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub(crate) committed_term: Option<u64>,
}

/// The response to a request for entries: a prefix of them, or none if the responding node cannot supply the first.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntriesPage {
    #[serde(rename = "e", default)]
    pub(crate) entries: Vec<PageEntry>,
    /// The index of the first entry that the responding node keeps; absent if it has no replica of the group, or cannot
    /// read the log.
    #[serde(rename = "b", default)]
    pub(crate) first_retained_index: Option<u64>,
    /// The index below which the responding node has no intact copy of the requested entries.
    #[serde(rename = "l", default, skip_serializing_if = "Option::is_none")]
    pub(crate) lacks_until: Option<u64>,
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    pub(crate) checkpoint: Option<PageCheckpoint>,
}

impl EntriesPage {
    /// Whether the page matches the request: consecutive entries from `from`, at least one, all below `to`.
    pub(crate) fn matches_range(&self, from: u64, to: u64) -> bool {
        !self.entries.is_empty()
            && (from..to).zip(&self.entries).filter(|(index, page_entry)| page_entry.index == *index).count()
                == self.entries.len()
    }

    /// Returns the index of the first entry.
    pub(super) fn first_index(&self) -> Option<u64> {
        Some(self.entries.first()?.index)
    }
}

/// A checkpoint, as sent in a page.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PageCheckpoint {
    #[serde(rename = "i")]
    index: u64,
    #[serde(rename = "t")]
    term: u64,
    #[serde(rename = "o")]
    offset: u64,
    #[serde(rename = "r", with = "raw")]
    membership: Bytes,
    #[serde(rename = "m", with = "raw")]
    machine: Bytes,
}

impl From<Checkpoint> for PageCheckpoint {
    fn from(Checkpoint { last: LogId { term, index }, offset, membership, machine }: Checkpoint) -> Self {
        Self { index, term, offset, membership, machine }
    }
}

impl From<PageCheckpoint> for Checkpoint {
    fn from(PageCheckpoint { index, term, offset, membership, machine }: PageCheckpoint) -> Self {
        Self { last: LogId { term, index }, offset, membership, machine }
    }
}

/// An applied log entry with the offsets and timestamp that the log keeps beside it, as sent in a page.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PageEntry {
    #[serde(rename = "i")]
    index: u64,
    #[serde(rename = "t")]
    term: u64,
    #[serde(rename = "k")]
    kind: u8,
    #[serde(rename = "o")]
    offset: u64,
    #[serde(rename = "e")]
    offset_end: u64,
    #[serde(rename = "m")]
    max_timestamp: i64,
    #[serde(rename = "n", with = "raw")]
    pub(crate) note: Bytes,
    #[serde(rename = "p", with = "raw")]
    pub(crate) payload: Bytes,
}

/// Serialization of bytes as MessagePack's binary type instead of a list of numbers.
mod raw {
    use bytes::Bytes;
    use serde::{Deserializer, Serializer, de::Visitor};

    pub(super) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        struct BytesVisitor;
        impl Visitor<'_> for BytesVisitor {
            type Value = Bytes;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("bytes")
            }
            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Bytes, E> {
                Ok(Bytes::copy_from_slice(bytes))
            }
        }
        deserializer.deserialize_bytes(BytesVisitor)
    }
}

impl From<Applied> for PageEntry {
    fn from(Applied { entry, stamp }: Applied) -> Self {
        let Entry { index, term, kind, payload } = entry;
        let Stamp { offset, offset_end, max_timestamp, note, .. } = stamp;
        Self { index, term, kind, offset, offset_end, max_timestamp, note, payload: payload.contiguous() }
    }
}

impl From<PageEntry> for Applied {
    fn from(page_entry: PageEntry) -> Self {
        let PageEntry { index, term, kind, offset, offset_end, max_timestamp, note, payload } = page_entry;
        let entry = Entry { index, term, kind, payload: payload.into() };
        Self { entry, stamp: Stamp { index, offset, offset_end, max_timestamp, note } }
    }
}

/// Returns the handler of `Service::Entries`, which responds to a peer's request with one page.
pub(crate) fn handler(directory: Directory, manager: ReplicaManager) -> highwater_broker::peer::ServiceHandler {
    Arc::new(move |request| -> BoxFuture<'static, Bytes> {
        let (directory, manager) = (directory.clone(), manager.clone());
        async move {
            let Ok(request) = decode::<EntriesRequest>(&request) else { return encode(&EntriesPage::default()) };
            if let Some((term, index)) = request.committed_term.zip(request.to.checked_sub(1))
                && let Some(hosted) = manager.hosted_replica(GroupId(request.group))
            {
                hosted.raft.report_committed(LogId { term, index });
            }
            encode(&match directory.loaded_group(GroupId(request.group)) {
                Some(log) => read_page(&log, &request).await.unwrap_or_default(),
                None => EntriesPage { lacks_until: Some(u64::MAX), ..EntriesPage::default() },
            })
        }
        .boxed()
    })
}

async fn read_page(log: &log::Group, request: &EntriesRequest) -> Option<EntriesPage> {
    let EntriesRequest { from, to, offset, .. } = *request;
    let first_retained = log.purged().map_or(0, |purged| purged.index + 1);
    let mut page = EntriesPage { first_retained_index: Some(first_retained), ..EntriesPage::default() };
    if request.wants_checkpoint {
        if log.checkpoint_after(from).await.ok()?.is_none() && log.applied()?.index >= from {
            log.roll().await;
        }
        page.checkpoint = log.checkpoint_after(from).await.ok()?.map(PageCheckpoint::from);
        return Some(page);
    }

    let read = if request.accepts_unapplied {
        let unstamped = |entry: Entry| Applied { stamp: Stamp { index: entry.index, ..Stamp::default() }, entry };
        log.read_local(from, to, PAGE_BYTES_MAX).await.map(|entries| entries.into_iter().map(unstamped).collect())
    } else {
        log.read_for_peer(from..to, offset, PAGE_BYTES_MAX).await
    };
    match read {
        Ok(entries) if !entries.is_empty() => page.entries = entries.into_iter().map(PageEntry::from).collect(),
        Err(ReadError::Damaged { end, .. }) => page.lacks_until = Some(end),
        _ if from < first_retained => page.lacks_until = Some(first_retained),
        _ if log.last().is_none_or(|last| last.index < from) => page.lacks_until = Some(u64::MAX),
        // The entries are not applied yet, or the read has failed for another reason than damage.
        _ => {}
    }
    Some(page)
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_raft::testing::golden;

    #[test]
    fn encodings_of_segment_repair_request_and_response_match_golden_files() {
        let note = Bytes::from_static(b"note");
        let payload = Bytes::from_static(b"payload");
        let page_entry =
            PageEntry { index: 5, term: 2, kind: 1, offset: 40, offset_end: 43, max_timestamp: -1, note, payload };
        let request = EntriesRequest { group: 1_024, from: 5, to: 9, ..EntriesRequest::default() };
        golden("peers/entries-wanted.hex", &rmp_serde::to_vec_named(&request).unwrap());
        golden(
            "peers/entries-page.hex",
            &rmp_serde::to_vec_named(&EntriesPage {
                entries: vec![page_entry],
                first_retained_index: Some(3),
                ..EntriesPage::default()
            })
            .unwrap(),
        );
    }

    #[test]
    fn encodings_of_fields_for_ranges_and_checkpoints_match_golden_file() {
        let request = EntriesRequest {
            group: 1_024,
            from: 5,
            to: 9,
            offset: Some(41),
            accepts_unapplied: true,
            wants_checkpoint: true,
            committed_term: None,
        };
        let (membership, machine) = (Bytes::from_static(b"members"), Bytes::from_static(b"machine"));
        let checkpoint = Some(PageCheckpoint { index: 7, term: 2, offset: 50, membership, machine });
        let page = EntriesPage { lacks_until: Some(8), checkpoint, ..EntriesPage::default() };
        golden("peers/entries-ranges.hex", &encode(&(request, page)));
    }
}
