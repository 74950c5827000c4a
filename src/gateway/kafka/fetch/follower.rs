//! Sends consumers to a follower in their rack (KIP-392), and back to the leader.
//!
//! No error code makes every client leave a follower. Before KAFKA-14379 the Java consumer stays until its lease of
//! five minutes ends, and so do older versions of librdkafka. All clients follow a preferred replica, so a follower
//! that cannot serve names the leader as that.

use super::{check_epoch, encode::FetchPartitionData};
use crate::kafka::{
    client::{Client, to_broker_id},
    error::ErrorCode,
};
use highwater_protocol::{
    clock,
    types::{NodeId, TopicPartition},
};
use std::{cell::RefCell, collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Time from a redirect for which the leader serves a consumer that has come back without a record. It exceeds the
/// time in which clients give up connecting to a node.
const RETRY_FOLLOWER_AFTER: Duration = Duration::from_secs(120);

/// The partitions for which a connection was sent to a follower. The leader may take a follower for healthy that
/// rejects the consumer, or that the consumer cannot reach; another redirect would then starve it.
#[derive(Default)]
pub(in crate::kafka) struct FollowerRedirects(RefCell<BTreeMap<TopicPartition, Redirect>>);

struct Redirect {
    expires: Instant,
    offset: u64,
    has_failed: bool,
}

impl FollowerRedirects {
    /// Records a redirect at `offset`, and returns `true`, unless a recent one has failed.
    fn try_redirect(&self, partition: TopicPartition, offset: u64) -> bool {
        let now = clock::now();
        let mut redirects = self.0.borrow_mut();
        if let Some(last) = redirects.get_mut(&partition).filter(|last| now < last.expires) {
            last.has_failed |= last.offset == offset;
            if last.has_failed {
                return false;
            }
        }

        let redirect = Redirect { expires: now + RETRY_FOLLOWER_AFTER, offset, has_failed: false };
        // Entries of deleted topics are dropped whenever the map has doubled.
        if redirects.insert(partition, redirect).is_none() && redirects.len().is_power_of_two() {
            redirects.retain(|_, redirect| now < redirect.expires);
        }
        true
    }
}

/// Returns the follower to which the leader sends a consumer of `rack` that fetches at `offset`.
pub(super) fn choose(client: &Client, partition: TopicPartition, offset: u64, rack: &str) -> Option<NodeId> {
    let follower = client.broker.replica_in_rack(partition, rack)?;
    (client.live_brokers().contains_key(&follower) && client.follower_redirects.try_redirect(partition, offset))
        .then_some(follower)
}

/// Replaces an error that the leader would not give with a redirect to the leader.
pub(super) fn send_back(client: &Client, data: &mut FetchPartitionData) {
    use ErrorCode::{NotLeaderOrFollower, UnknownLeaderEpoch, UnknownServerError};
    let Some((partition, client_epoch)) = data.rack_fetch else { return };
    if !matches!(data.error, NotLeaderOrFollower | UnknownLeaderEpoch | UnknownServerError) {
        return;
    }

    // A client that knows another leader keeps the error, which makes it refresh its metadata.
    let hint = client.broker.health().leader_hint(partition);
    let leader = hint.node.filter(|node| *node != client.broker.node());
    if let Some(leader) = leader.filter(|_| check_epoch(client_epoch, hint.epoch).is_ok()) {
        let preferred_replica = to_broker_id(leader);
        *data = FetchPartitionData { partition: data.partition, preferred_replica, ..FetchPartitionData::default() };
    }
}
