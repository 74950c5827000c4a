//! Finds records that an unclean election has replaced, on brokers whose fetches do not report that.
//!
//! **Invariant:** a comparison follows its fetch, and both name the leader's epoch, so it vouches for the fetched
//! records.

use super::{
    Kafka, check,
    fetch::{omitted, to_epoch},
    metadata::UNKNOWN_EPOCH,
};
use crate::{
    error::{Error, Result},
    source::{FetchPartition, FetchedPartition},
};
use highwater_protocol::{api::Divergence, construct};
use kafka_wire::{
    OffsetForLeaderEpochRequest,
    offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
    offset_for_leader_epoch_response::EpochEndOffset,
};
use std::collections::BTreeMap;

/// The most partitions whose last comparison is remembered. Forgetting one costs a request.
const REMEMBERED_MAX: usize = 100_000;

impl Kafka {
    /// Compares the fetched partitions whose last copied record is from an earlier leader.
    pub(super) async fn compare_epochs(
        &self,
        address: &str,
        wanted: &[FetchPartition],
        fetched: &mut [Result<FetchedPartition>],
    ) -> Result<()> {
        let is_due = |wanted: &FetchPartition| {
            wanted.leader.epoch != UNKNOWN_EPOCH
                && wanted.position.epoch.is_some_and(|epoch| epoch < wanted.leader.epoch)
                && self.compared.borrow().get(&wanted.partition) != Some(&(wanted.leader, wanted.position))
        };
        let due: Vec<_> = wanted
            .iter()
            .zip(fetched)
            .filter(|(wanted, fetched)| fetched.as_ref().is_ok_and(|fetched| !fetched.is_omitted) && is_due(wanted))
            .collect();
        if due.is_empty() || self.version::<OffsetForLeaderEpochRequest>(address).await?.is_none() {
            return Ok(());
        }

        let mut topics = BTreeMap::<_, Vec<_>>::new();
        for (wanted, _) in &due {
            topics.entry(wanted.name.as_str()).or_default().push(construct!(OffsetForLeaderPartition {
                partition: wanted.partition.partition.cast_signed(),
                current_leader_epoch: to_epoch(Some(wanted.leader.epoch)),
                leader_epoch: to_epoch(wanted.position.epoch),
            }));
        }
        let to_request =
            |(name, partitions): (&str, _)| construct!(OffsetForLeaderTopic { topic: name.into(), partitions });
        let topics = topics.into_iter().map(to_request).collect();
        let response = self.call(address, &construct!(OffsetForLeaderEpochRequest { replica_id: -1, topics })).await?;

        let mut ends = BTreeMap::new();
        for topic in &response.topics {
            ends.extend(topic.partitions.iter().map(|end| ((&*topic.topic, end.partition.cast_unsigned()), end)));
        }
        let mut compared = self.compared.borrow_mut();
        if compared.len() > REMEMBERED_MAX {
            compared.clear();
        }
        for (wanted, fetched) in due {
            let end = ends.get(&(wanted.name.as_str(), wanted.partition.partition)).ok_or_else(omitted);
            match (end.and_then(|end| find_divergence(wanted, end)), fetched) {
                (Ok(None), _) => {
                    compared.insert(wanted.partition, (wanted.leader, wanted.position));
                }
                (Ok(divergence), Ok(fetched)) if wanted.position.offset >= fetched.log_start => {
                    fetched.divergence = divergence
                }
                (Ok(_), _) => {}
                (Err(error), fetched) => *fetched = Err(error),
            }
        }
        Ok(())
    }
}

fn find_divergence(wanted: &FetchPartition, end: &EpochEndOffset) -> Result<Option<Divergence>> {
    check(end.error_code, "comparing the leader epochs")?;
    // A log in an old message format has no epochs.
    let Ok(offset) = u64::try_from(end.end_offset) else { return Ok(None) };
    let epoch = u64::try_from(end.leader_epoch).ok();
    Ok((offset < wanted.position.offset || epoch < wanted.position.epoch).then_some(Divergence { epoch, offset }))
}

/// Fails if a partition that was fetched by name has an older leader than its copy. Epochs never go back within a
/// topic.
pub(super) fn check_same_topic(wanted: &FetchPartition) -> Result<()> {
    match wanted.position.epoch.filter(|epoch| *epoch > wanted.leader.epoch) {
        // The metadata may only be stale, so the partition keeps trying.
        Some(epoch) => Err(Error::Unavailable(format!(
            "the source's leader epoch has gone back from {epoch} to {}; if the topic has been deleted and created \
             again, run `highwater mirror resync`",
            wanted.leader.epoch
        ))),
        None => Ok(()),
    }
}
