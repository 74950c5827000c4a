//! Repair of damage found while the node runs: a damaged segment is fetched from a peer; any other damage makes the
//! replica faulty, so that a new replica replaces it. A peer sends the entries of a segment in *pages*, one page per
//! request.
//!
//! ```text
//!  read ─▶ fails to verify ─┬─ sealed segment: set aside; all its entries from a peer ─▶ replaced, served again
//!                           └─ anything else: replica is faulty ─▶ ReplicaManager::handle_failure ─▶ new replica id
//! ```
//! A replica that cannot be opened without such a segment stays closed until the repair. The replica becomes faulty if
//! all other nodes of the Raft group report that they no longer retain those entries, or if a peer retains
//! only a part of them: replicas may end their segments at different entries.
//!
//! **Invariant:** a peer's entries replace a segment only as a whole, and the log itself checks their index range,
//! offsets and checksums.

use crate::{
    replicas::{FailedReplica, ReplicaManager},
    sweep,
};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use highwater_broker::{
    controller::{Controller, ReplicaProblem},
    runtime::{PeerClient, Service},
};
use highwater_protocol::types::{NodeId, decode, encode};
use highwater_raft::{
    GroupId,
    log::{self, Applied, Entry, Stamp},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for fetching one page of entries from a peer.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit on a page's payload bytes, unless a single entry is larger.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// A request for the log entries of a Raft group with the indexes `from..to`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntriesRequest {
    #[serde(rename = "g")]
    pub(crate) group: u64,
    #[serde(rename = "f")]
    pub(crate) from: u64,
    #[serde(rename = "t")]
    pub(crate) to: u64,
}

/// The response to a request for entries: a prefix of them, or none if the responding node does not have them.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntriesPage {
    #[serde(rename = "e", default)]
    pub(crate) entries: Vec<PageEntry>,
    /// The index of the first entry that the responding node keeps; absent if it has no open replica of the group, or
    /// cannot read the log.
    #[serde(rename = "b", default)]
    pub(crate) first_retained_index: Option<u64>,
}

impl EntriesPage {
    /// Whether the page matches the request: consecutive entries from `from`, at least one, all below `to`.
    pub(crate) fn matches_range(&self, from: u64, to: u64) -> bool {
        !self.entries.is_empty()
            && (from..to).zip(&self.entries).filter(|(index, page_entry)| page_entry.index == *index).count()
                == self.entries.len()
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

/// Serves [`Service::Entries`]: responds to a peer's request for log entries with one page of them.
pub(crate) fn entries_handler(manager: ReplicaManager) -> highwater_broker::peer::ServiceHandler {
    Arc::new(move |request| -> BoxFuture<'static, Bytes> {
        let manager = manager.clone();
        async move {
            let page = read_page(&manager, &request).await.unwrap_or_default();
            encode(&page)
        }
        .boxed()
    })
}

async fn read_page(manager: &ReplicaManager, request: &Bytes) -> Option<EntriesPage> {
    let EntriesRequest { group, from, to } = decode(request).ok()?;
    let hosted = manager.hosted_replica(GroupId(group))?;
    let log = hosted.raft.log();
    let entries = log.read_range(from, to, PAGE_BYTES_MAX).await.ok()?;
    let first_retained = log.purged().map_or(0, |purged| purged.index + 1);
    Some(EntriesPage {
        entries: entries.into_iter().map(PageEntry::from).collect(),
        first_retained_index: Some(first_retained),
    })
}

/// Handles damage in this node's replicas, for as long as the node runs.
pub(crate) async fn run(manager: ReplicaManager, controller: Controller, peer_client: Arc<dyn PeerClient>) {
    loop {
        tokio::time::sleep(sweep::pause_after(manager.hosted_count(), POLL_INTERVAL)).await;

        let mut repairing = BTreeMap::new();
        for (group, log) in manager.logs() {
            tokio::task::coop::consume_budget().await;
            if let Some(reason) = log.fault() {
                manager.report_failure(FailedReplica { group, replica: log.replica(), reason });
                continue;
            }
            let damaged = log.damaged();
            if !damaged.is_empty() {
                repairing.insert(group, (log, damaged));
            }
        }
        publish_replica_health(&manager, &controller, repairing.keys().copied());

        for (group, (log, ranges)) in repairing {
            for range in ranges {
                match repair_segment(&controller, &*peer_client, group, &log, range).await {
                    RepairOutcome::Repaired => {}
                    RepairOutcome::RetryLater => continue,
                    RepairOutcome::NotRetained if manager.awaits_repair(group) => {
                        log.mark_faulty(format!(
                            "entries {}..{} are damaged, and no other node has them",
                            range.0, range.1
                        ));
                    }
                    RepairOutcome::PartlyRetained
                        if manager.awaits_repair(group) || has_spare_voter(&controller, group) =>
                    {
                        log.mark_faulty(format!(
                            "entries {}..{} are damaged, and no other node has all of them",
                            range.0, range.1
                        ));
                    }
                    // The peers no longer retain these entries, and retention will remove them here too.
                    RepairOutcome::NotRetained | RepairOutcome::PartlyRetained => continue,
                }
                manager.request_reconcile();
            }
        }
    }
}

/// Whether a Raft group keeps its majority if one more replica becomes faulty.
fn has_spare_voter(controller: &Controller, group: GroupId) -> bool {
    controller.metadata().groups.get(&group).is_some_and(|placement| placement.voter_count() > placement.quorum())
}

fn publish_replica_health(manager: &ReplicaManager, controller: &Controller, repairing: impl Iterator<Item = GroupId>) {
    let mut replica_health: BTreeMap<GroupId, ReplicaProblem> =
        repairing.map(|group| (group, ReplicaProblem::Repairing)).collect();
    replica_health.extend(manager.damaged_groups().into_iter().map(|group| (group, ReplicaProblem::Damaged)));
    replica_health.extend(manager.groups_in_backoff().into_iter().map(|group| (group, ReplicaProblem::Failed)));
    if controller.replica_health().set_problems(controller.node(), replica_health) {
        controller.leaders().notify_subscribers();
    }
}

/// The outcome of an attempt to repair a segment.
enum RepairOutcome {
    Repaired,
    /// Some peer has not responded, or cannot read the segment either.
    RetryLater,
    /// No other node retains the segment's entries.
    NotRetained,
    /// No other node retains all of the segment's entries, but some retain its later ones.
    PartlyRetained,
}

async fn repair_segment(
    controller: &Controller,
    peer_client: &dyn PeerClient,
    group: GroupId,
    log: &log::Group,
    (first, end): (u64, u64),
) -> RepairOutcome {
    let metadata = controller.metadata();
    let Some(placement) = metadata.groups.get(&group) else { return RepairOutcome::RetryLater };
    let mut peers = placement.nodes();
    peers.retain(|node| *node != controller.node());

    let alive = peer_client.live_peers();
    let mut not_retained = 0;
    let mut is_partly_retained = false;
    for peer in peers.iter().filter(|node| alive.contains(node)) {
        let entries = match fetch_entries(peer_client, *peer, group, (first, end)).await {
            FetchOutcome::Complete(entries) => entries,
            FetchOutcome::Unavailable => continue,
            outcome @ (FetchOutcome::NotRetained | FetchOutcome::PartlyRetained) => {
                not_retained += 1;
                is_partly_retained |= matches!(outcome, FetchOutcome::PartlyRetained);
                continue;
            }
        };

        match log.replace_segment(entries).await {
            Ok(()) => {
                tracing::info!(raft_group = %log.name(), first, end, peer = peer.0, "a damaged segment was replaced");
                return RepairOutcome::Repaired;
            }
            Err(error) => {
                tracing::warn!(raft_group = %log.name(), first, end, peer = peer.0, %error, "failed to replace segment");
            }
        }
    }

    match (not_retained == peers.len(), is_partly_retained) {
        (false, _) => RepairOutcome::RetryLater,
        (true, false) => RepairOutcome::NotRetained,
        (true, true) => RepairOutcome::PartlyRetained,
    }
}

/// The result of fetching a range of entries from a peer.
enum FetchOutcome {
    Complete(Vec<Applied>),
    Unavailable,
    NotRetained,
    PartlyRetained,
}

async fn fetch_entries(
    peer_client: &dyn PeerClient,
    peer: NodeId,
    group: GroupId,
    (first, end): (u64, u64),
) -> FetchOutcome {
    let mut entries: Vec<Applied> = Vec::new();
    loop {
        let from = entries.last().map_or(first, |last| last.entry.index + 1);
        if from >= end {
            return FetchOutcome::Complete(entries);
        }

        let request = EntriesRequest { group: group.0, from, to: end };
        let page = match peer_client.send_request(peer, Service::Entries, encode(&request), FETCH_TIMEOUT).await {
            Ok(response) => decode::<EntriesPage>(&response).unwrap_or_default(),
            Err(_) => return FetchOutcome::Unavailable,
        };
        if !page.matches_range(from, end) {
            return match page.first_retained_index {
                Some(first_retained) if first_retained >= end => FetchOutcome::NotRetained,
                Some(first_retained) if first_retained > first => FetchOutcome::PartlyRetained,
                _ => FetchOutcome::Unavailable,
            };
        }
        entries.extend(page.entries.into_iter().map(Applied::from));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_broker::runtime::PeerClientError;
    use highwater_raft::testing::golden;

    /// A mock peer that responds to every request with the same page.
    struct FixedPagePeer(Bytes);

    impl PeerClient for FixedPagePeer {
        fn send_request(
            &self,
            _: NodeId,
            _: Service,
            _: Bytes,
            _: Duration,
        ) -> BoxFuture<'static, Result<Bytes, PeerClientError>> {
            std::future::ready(Ok(self.0.clone())).boxed()
        }

        fn live_peers(&self) -> Vec<NodeId> {
            Vec::new()
        }
    }

    /// A page that does not continue the requested range is rejected, or the fetch loop would make no progress.
    #[test]
    fn segment_repair_rejects_peer_response_whose_entries_do_not_match_the_requested_range() {
        let fetched = |indexes: &[u64]| {
            let page_entry = |index: &u64| {
                let note = Bytes::new();
                let payload = Bytes::new();
                PageEntry {
                    index: *index,
                    term: 2,
                    kind: 1,
                    offset: 0,
                    offset_end: 0,
                    max_timestamp: -1,
                    note,
                    payload,
                }
            };
            let page = EntriesPage { entries: indexes.iter().map(page_entry).collect(), first_retained_index: Some(3) };
            let peer_client = FixedPagePeer(rmp_serde::to_vec_named(&page).unwrap().into());
            match fetch_entries(&peer_client, NodeId(2), GroupId(1_024), (5, 8))
                .now_or_never()
                .expect("mock peer is ready")
            {
                FetchOutcome::Complete(entries) => Some(entries.len()),
                FetchOutcome::Unavailable => None,
                FetchOutcome::NotRetained | FetchOutcome::PartlyRetained => {
                    unreachable!("the peer retains entries from index 3")
                }
            }
        };

        assert_eq!(fetched(&[5, 6, 7]), Some(3));
        for indexes in [&[][..], &[6], &[5, 4], &[5, 5], &[5, 7], &[5, u64::MAX], &[5, 6, 7, 8]] {
            assert_eq!(fetched(indexes), None, "{indexes:?}");
        }
    }

    #[test]
    fn encodings_of_segment_repair_request_and_response_match_golden_files() {
        let note = Bytes::from_static(b"note");
        let payload = Bytes::from_static(b"payload");
        let page_entry =
            PageEntry { index: 5, term: 2, kind: 1, offset: 40, offset_end: 43, max_timestamp: -1, note, payload };
        let request = EntriesRequest { group: 1_024, from: 5, to: 9 };
        golden("peers/entries-wanted.hex", &rmp_serde::to_vec_named(&request).unwrap());
        golden(
            "peers/entries-page.hex",
            &rmp_serde::to_vec_named(&EntriesPage { entries: vec![page_entry], first_retained_index: Some(3) })
                .unwrap(),
        );
    }

    #[test]
    fn peer_that_has_deleted_the_start_of_a_segment_is_told_from_one_that_has_deleted_all_of_it() {
        let fetch = |first_retained| {
            let page = EntriesPage { entries: Vec::new(), first_retained_index: Some(first_retained) };
            let peer_client = FixedPagePeer(rmp_serde::to_vec_named(&page).unwrap().into());
            fetch_entries(&peer_client, NodeId(2), GroupId(1_024), (5, 8)).now_or_never().expect("mock peer is ready")
        };
        assert!(matches!(fetch(5), FetchOutcome::Unavailable));
        assert!(matches!(fetch(7), FetchOutcome::PartlyRetained));
        assert!(matches!(fetch(8), FetchOutcome::NotRetained));
    }
}
