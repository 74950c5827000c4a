//! The client of the [entries service](super::entries_service): it asks the other nodes of a Raft group in turn.

use super::entries_service::{EntriesPage, EntriesRequest, PAGE_BYTES_MAX};
use futures_util::future::{BoxFuture, FutureExt, join_all};
use highwater_broker::{
    controller::Controller,
    peer::ENTRIES_READ_TIMEOUT,
    runtime::{PeerClient, Service},
};
use highwater_protocol::{
    limits,
    types::{NodeId, decode, encode},
};
use highwater_raft::{
    GroupId,
    log::{Applied, Checkpoint, PeerCopies},
};
use highwater_util::{StorageBug, slowest_transfer};
use std::{ops::Range, sync::Arc, time::Duration};

/// The timeout for fetching one page, which may hold the largest entry. A request fails much earlier if the peer falls
/// silent or its read hangs.
const FETCH_TIMEOUT: Duration =
    ENTRIES_READ_TIMEOUT.saturating_add(slowest_transfer(limits::PEER_MESSAGE_BYTES_MAX as u64));
/// Number of pages that a repair requests at once.
const PAGES_IN_FLIGHT: usize = 4;

pub(super) struct PeerReader {
    pub(super) controller: Controller,
    pub(super) peer_client: Arc<dyn PeerClient>,
}

/// What the peers have of a range of entries.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Fetched {
    /// Its first entries.
    Entries(Vec<Applied>),
    /// No peer has supplied the entries below `end`. With `is_certain`, each has said that it has no intact copy.
    Missing { end: u64, is_certain: bool },
}

impl Fetched {
    /// Adds the entries of a later page that continue these.
    fn followed_by(mut self, later: Self) -> Self {
        if let (Self::Entries(entries), Self::Entries(later)) = (&mut self, later) {
            let next = entries.last().map(|last| last.entry.index + 1);
            entries.extend(later.into_iter().skip_while(|applied| Some(applied.entry.index) != next));
        }
        self
    }
}

impl PeerReader {
    /// Returns the other nodes that may have a replica of the group. A node that is starting may not know them yet.
    pub(super) fn peers_of(&self, group: GroupId) -> Option<Vec<NodeId>> {
        let mut nodes = self.controller.metadata().groups.get(&group)?.nodes();
        nodes.retain(|node| *node != self.controller.node());
        Some(nodes)
    }

    pub(super) async fn fetch(&self, request: &EntriesRequest) -> Fetched {
        match self.peers_of(GroupId(request.group)) {
            Some(peers) => fetch_from(&*self.peer_client, &peers, request).await,
            None => match fetch_from(&*self.peer_client, &self.peer_client.live_peers(), request).await {
                // Without metadata, only a leader shows that the live peers include a majority.
                Fetched::Missing { end, is_certain } => {
                    let has_leader = request.group == highwater_protocol::limits::CONTROLLER_GROUP
                        && self.controller.leader().is_some();
                    Fetched::Missing { end, is_certain: is_certain && has_leader }
                }
                entries => entries,
            },
        }
    }

    /// Fetches several pages at once, whose entries are expected to have `entry_bytes` bytes each.
    pub(super) async fn fetch_ahead(&self, request: &EntriesRequest, entry_bytes: usize) -> Fetched {
        // The pages overlap a little, so that larger entries leave no gap between them.
        let step = (PAGE_BYTES_MAX / entry_bytes.max(1) * 7 / 8).max(1);
        let starts = (request.from..request.to).step_by(step).take(PAGES_IN_FLIGHT);
        let pages = join_all(starts.map(async |from| self.fetch(&EntriesRequest { from, ..*request }).await)).await;
        pages
            .into_iter()
            .reduce(Fetched::followed_by)
            .unwrap_or(Fetched::Missing { end: request.to, is_certain: false })
    }

    /// Returns the index below which a peer has purged a group's entries. Retention has removed their records, so this
    /// replica will purge them too.
    pub(super) async fn purged_end(&self, group: GroupId) -> u64 {
        let request = EntriesRequest { group: group.0, ..Default::default() };
        let mut end = 0;
        for peer in self.peers_of(group).unwrap_or_default() {
            end = end.max(request_page(&*self.peer_client, peer, &request).await.first_retained_index.unwrap_or(0));
        }
        end
    }

    /// Returns the first checkpoint from a peer that includes the entry `index`, and that `accepts` takes.
    pub(super) async fn fetch_checkpoint(
        &self,
        group: GroupId,
        index: u64,
        accepts: impl Fn(&Checkpoint) -> bool,
    ) -> Option<Checkpoint> {
        let request =
            EntriesRequest { group: group.0, from: index, to: index, wants_checkpoint: true, ..Default::default() };
        for peer in self.peers_of(group).unwrap_or_else(|| self.peer_client.live_peers()) {
            let checkpoint = request_page(&*self.peer_client, peer, &request).await.checkpoint.map(Checkpoint::from);
            if let Some(checkpoint) = checkpoint.filter(&accepts) {
                return Some(checkpoint);
            }
        }
        None
    }
}

impl PeerCopies for PeerReader {
    fn entries(&self, group: GroupId, entries: Range<u64>, offset: Option<u64>) -> BoxFuture<'_, Vec<Applied>> {
        let request =
            EntriesRequest { group: group.0, from: entries.start, to: entries.end, offset, ..Default::default() };
        async move { if let Fetched::Entries(entries) = self.fetch(&request).await { entries } else { Vec::new() } }
            .boxed()
    }

    fn checkpoint_after(&self, group: GroupId, index: u64) -> BoxFuture<'_, Option<Checkpoint>> {
        self.fetch_checkpoint(group, index, move |checkpoint| checkpoint.last.index >= index).boxed()
    }
}

/// Returns an empty page if the peer does not respond.
async fn request_page(peer_client: &dyn PeerClient, peer: NodeId, request: &EntriesRequest) -> EntriesPage {
    if !peer_client.live_peers().contains(&peer) {
        return EntriesPage::default();
    }
    let response = peer_client.send_request(peer, Service::Entries, encode(request), FETCH_TIMEOUT).await;
    response.ok().and_then(|response| decode(&response).ok()).unwrap_or_default()
}

async fn fetch_from(peer_client: &dyn PeerClient, peers: &[NodeId], request: &EntriesRequest) -> Fetched {
    let (mut end, mut is_certain) = (request.to, true);
    for peer in peers {
        let page = request_page(peer_client, *peer, request).await;
        let first =
            page.first_index().filter(|_| request.offset.is_some()).map_or(request.from, |it| it.max(request.from));
        if page.matches_range(first, request.to) {
            return Fetched::Entries(page.entries.into_iter().map(Applied::from).collect());
        }
        match page.lacks_until.or(page.first_retained_index).filter(|until| *until > request.from) {
            Some(end) if StorageBug::LostTooEarly.is_injected() => return Fetched::Missing { end, is_certain },
            Some(until) => end = end.min(until),
            None => is_certain = false,
        }
    }
    Fetched::Missing { end, is_certain }
}

#[cfg(test)]
mod tests {
    use super::{super::entries_service::PageEntry, *};
    use bytes::Bytes;
    use highwater_broker::runtime::PeerClientError;
    use highwater_raft::log::{Entry, Stamp};

    /// Mock peers 0, 1 and so on, each of which responds to every request with the same page.
    struct FixedPages(Vec<EntriesPage>);

    impl PeerClient for FixedPages {
        fn send_request(
            &self,
            to: NodeId,
            _: Service,
            _: Bytes,
            _: Duration,
        ) -> BoxFuture<'static, Result<Bytes, PeerClientError>> {
            std::future::ready(Ok(encode(&self.0[to.0 as usize]))).boxed()
        }

        fn live_peers(&self) -> Vec<NodeId> {
            (0..).map(NodeId).take(self.0.len()).collect()
        }
    }

    /// Fetches the entries 5 to 7 from peers 0 and 1.
    fn fetch(pages: Vec<EntriesPage>) -> Fetched {
        let request = EntriesRequest { group: 1_024, from: 5, to: 8, ..EntriesRequest::default() };
        fetch_from(&FixedPages(pages), &[NodeId(0), NodeId(1)], &request).now_or_never().expect("mock peers are ready")
    }

    /// The repair would make no progress with a page that does not continue the requested range.
    #[test]
    fn page_whose_entries_do_not_match_the_requested_range_is_rejected() {
        let count = |indexes: &[u64]| {
            let entry = |index: &u64| {
                let entry = Entry { index: *index, term: 2, kind: 1, payload: Default::default() };
                PageEntry::from(Applied { entry, stamp: Stamp::default() })
            };
            match fetch(vec![EntriesPage { entries: indexes.iter().map(entry).collect(), ..EntriesPage::default() }]) {
                Fetched::Entries(entries) => Some(entries.len()),
                Fetched::Missing { .. } => None,
            }
        };
        assert_eq!(count(&[5, 6, 7]), Some(3));
        for indexes in [&[][..], &[6], &[5, 4], &[5, 5], &[5, 7], &[5, u64::MAX], &[5, 6, 7, 8]] {
            assert_eq!(count(indexes), None, "{indexes:?}");
        }
    }

    #[test]
    fn pages_are_joined_without_repetitions_and_up_to_the_first_gap() {
        let page = |indexes: Range<u64>| {
            let entry = |index| Entry { index, term: 2, kind: 1, payload: Default::default() };
            Fetched::Entries(indexes.map(|index| Applied { entry: entry(index), stamp: Stamp::default() }).collect())
        };
        let missing = || Fetched::Missing { end: 9, is_certain: true };
        assert_eq!(page(5..8).followed_by(page(7..10)).followed_by(page(10..12)), page(5..12));
        assert_eq!(page(5..8).followed_by(page(6..7)).followed_by(page(9..12)), page(5..8));
        assert_eq!(page(5..8).followed_by(missing()), page(5..8));
        assert_eq!(missing().followed_by(page(9..12)), missing());
    }

    #[test]
    fn entries_are_certainly_missing_only_as_far_as_every_peer_says_that_it_lacks_them() {
        let lacks = |until| EntriesPage { lacks_until: Some(until), ..EntriesPage::default() };
        let retains = |first| EntriesPage { first_retained_index: Some(first), ..EntriesPage::default() };
        assert_eq!(fetch(vec![lacks(u64::MAX), lacks(9)]), Fetched::Missing { end: 8, is_certain: true });
        assert_eq!(fetch(vec![lacks(9), retains(7)]), Fetched::Missing { end: 7, is_certain: true });
        assert_eq!(fetch(vec![lacks(6), retains(5)]), Fetched::Missing { end: 6, is_certain: false });
        assert_eq!(fetch(vec![lacks(9)]), Fetched::Missing { end: 8, is_certain: false });
    }
}
