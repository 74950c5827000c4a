//! Whether a partition of a fetch session has to be read, or can be left to the broker's watch.

use super::{READ_COMMITTED, check_epoch, check_position, find_topic};
use crate::kafka::{
    client::Client,
    wire::{FetchRequest, StrBytes, Uuid, fetch_request::FetchPartition},
};
use highwater_broker::session::Watermarks;
use highwater_protocol::types::TopicPartition;

/// A client's position in a partition.
pub(super) enum ReadPosition {
    /// There are records to read.
    Behind,
    /// The position is valid, and there is nothing to read until the watermarks change.
    AtEnd(TopicPartition, Watermarks),
}

/// Returns `None` for all that only a complete fetch can handle: an error, a redirect, a follower that has not reached
/// the offset, or `__consumer_offsets`.
pub(super) async fn classify(
    client: &Client,
    (version, request): (i16, &FetchRequest),
    (name, id): (&StrBytes, Uuid),
    requested: &FetchPartition,
) -> Option<ReadPosition> {
    let topic = find_topic(client, version, name, id).ok()?;
    let partition = TopicPartition { topic, partition: u32::try_from(requested.partition).ok()? };
    let offset = u64::try_from(requested.fetch_offset).ok()?;

    let has_rack = !request.rack_id.is_empty();
    let watermarks = match has_rack {
        true => client.broker.replica_watermarks(partition).ok()?,
        false => client.broker.leader_watermarks(partition).ok()?,
    };
    check_epoch(requested.current_leader_epoch, watermarks.epoch).ok()?;
    if !(watermarks.log_start..=watermarks.high_watermark).contains(&offset) {
        return None;
    }

    let reads_committed = request.isolation_level == READ_COMMITTED;
    let readable_end = if reads_committed { watermarks.last_stable } else { watermarks.high_watermark };
    if offset < readable_end {
        return Some(ReadPosition::Behind);
    }

    if !has_rack || watermarks.leader == Some(client.broker.node()) {
        check_position(client, partition, (requested.last_fetched_epoch, offset)).await.ok()?;
        if has_rack && client.broker.replica_in_rack(partition, &request.rack_id).is_some() {
            return None;
        }
    }
    Some(ReadPosition::AtEnd(partition, watermarks))
}
