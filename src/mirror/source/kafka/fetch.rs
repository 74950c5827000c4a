//! Fetching from a Kafka broker as a consumer that reads uncommitted records.

use super::{
    Kafka, check,
    epochs::check_same_topic,
    metadata::is_substitute,
    versions::{FETCH_DIVERGENCE_SINCE, FETCH_TOPIC_IDS_SINCE},
};
use crate::{
    error::{Error, Result},
    source::{Fetch, FetchPartition, Fetched, FetchedPartition},
};
use highwater_protocol::{
    api::Divergence,
    construct, limits,
    types::{TopicId, TopicPartition},
};
use kafka_wire::{
    FetchRequest, FetchResponse, ListOffsetsRequest, fetch_request,
    fetch_response::PartitionData,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
};
use kafka_wire_core::Uuid;
use std::collections::BTreeMap;

const OFFSET_OUT_OF_RANGE: i16 = 1;
/// The timestamps with which ListOffsets asks for the log start and for the high watermark.
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;
const THROTTLED_FETCH_BYTES_MIN: u32 = 64 << 10;

impl Kafka {
    pub(in crate::source) async fn fetch(&self, fetch: Fetch<'_>) -> Result<Fetched> {
        let Fetch { leader, wanted, bytes_max, wait_ms } = fetch;
        let address = self.address_of(leader)?;
        let mut version = self.required_version::<FetchRequest>(&address).await?;
        if wanted.iter().any(|wanted| is_substitute(wanted.partition.topic)) {
            version = version.min(FETCH_TOPIC_IDS_SINCE - 1);
        }
        let is_by_name = version < FETCH_TOPIC_IDS_SINCE;

        // The broker fills its response in the order of the request.
        let topics = wanted.chunk_by(|a, b| a.partition.topic == b.partition.topic).map(|partitions| {
            construct!(fetch_request::FetchTopic {
                topic: partitions[0].name.as_str().into(),
                topic_id: Uuid::from_bytes(partitions[0].partition.topic.0),
                partitions: partitions.iter().map(|wanted| to_request(wanted, version)).collect(),
            })
        });
        let bytes_max =
            self.throttled_fetch_bytes.borrow().get(&leader).map_or(bytes_max, |bytes| bytes_max.min(*bytes));
        let (max_wait_ms, max_bytes) = (wait_ms.cast_signed(), bytes_max.cast_signed());
        let request = construct!(FetchRequest { max_wait_ms, min_bytes: 1, max_bytes, topics: topics.collect() });
        let (response, permit) = self.call_in_version(&address, version, &request).await?;
        check(response.error_code, "a fetch")?;
        self.fit_to_quota(leader, bytes_max, &response);

        let mut ids = BTreeMap::new();
        ids.extend(wanted.iter().filter(|_| is_by_name).map(|wanted| (wanted.name.as_str(), wanted.partition.topic)));
        let mut responses = BTreeMap::new();
        for topic in response.responses {
            let id = ids.get(&*topic.topic).copied().unwrap_or(TopicId(*topic.topic_id.as_bytes()));
            let key =
                |data: &PartitionData| TopicPartition { topic: id, partition: data.partition_index.cast_unsigned() };
            responses.extend(topic.partitions.into_iter().map(|data| (key(&data), data)));
        }

        let is_out_of_range =
            |it: &&FetchPartition| responses.get(&it.partition).is_some_and(|it| it.error_code == OFFSET_OUT_OF_RANGE);
        let out_of_range: Vec<_> = wanted.iter().filter(is_out_of_range).collect();
        let starts = self.list_offsets(&address, &out_of_range, EARLIEST).await?;
        let ends = self.list_offsets(&address, &out_of_range, LATEST).await?;
        let mut ranges = starts.into_iter().zip(ends);

        let convert = |wanted: &FetchPartition| match responses.remove(&wanted.partition) {
            Some(data) if data.error_code == OFFSET_OUT_OF_RANGE => {
                let (start, end) = ranges.next().expect("each partition that is out of range was listed");
                explain_out_of_range(wanted.position.offset, start?, end?)
            }
            Some(data) if is_by_name => to_fetched(data).and_then(|fetched| check_same_topic(wanted).map(|()| fetched)),
            Some(data) => to_fetched(data),
            // A broker responds without records while the user is above its quota.
            None if response.throttle_time_ms > 0 => {
                Ok(FetchedPartition { is_omitted: true, ..FetchedPartition::default() })
            }
            None => Err(omitted()),
        };
        let mut partitions: Vec<_> = wanted.iter().map(convert).collect();
        if version < FETCH_DIVERGENCE_SINCE {
            self.compare_epochs(&address, wanted, &mut partitions).await?;
        }
        Ok(Fetched { partitions, permit: Some(permit) })
    }

    /// Shrinks the fetches from a broker that has refused one of `bytes`, and lets them grow again otherwise. Kafka
    /// refuses a fetch as a whole if it would exceed the quota, so large ones would use only a part of that.
    fn fit_to_quota(&self, broker: u32, bytes: u32, response: &FetchResponse) {
        let mut sizes = self.throttled_fetch_bytes.borrow_mut();
        match sizes.get_mut(&broker) {
            _ if response.throttle_time_ms > 0 && response.responses.is_empty() => {
                sizes.insert(broker, (bytes / 4).max(THROTTLED_FETCH_BYTES_MIN));
            }
            Some(size) if *size < limits::FETCH_BYTES_MAX => *size += *size / 8,
            _ => {
                sizes.remove(&broker);
            }
        }
    }

    async fn list_offsets(
        &self,
        address: &str,
        wanted: &[&FetchPartition],
        timestamp: i64,
    ) -> Result<Vec<Result<u64>>> {
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        let mut topics = BTreeMap::<_, Vec<_>>::new();
        for it in wanted {
            let (partition_index, current_leader_epoch) =
                (it.partition.partition.cast_signed(), to_epoch(Some(it.leader.epoch)));
            let partition = construct!(ListOffsetsPartition { partition_index, current_leader_epoch, timestamp });
            topics.entry(it.name.as_str()).or_default().push(partition);
        }
        let topics =
            topics.into_iter().map(|(name, partitions)| construct!(ListOffsetsTopic { name: name.into(), partitions }));
        let response =
            self.call(address, &construct!(ListOffsetsRequest { replica_id: -1, topics: topics.collect() })).await?;

        let listed = response.topics.iter().flat_map(|topic| {
            topic
                .partitions
                .iter()
                .map(|partition| ((&*topic.name, partition.partition_index.cast_unsigned()), partition))
        });
        let listed: BTreeMap<_, _> = listed.collect();
        let offset = |it: &&FetchPartition| {
            let listed = listed.get(&(it.name.as_str(), it.partition.partition)).ok_or_else(omitted)?;
            check(listed.error_code, "listing the offsets")?;
            to_offset(listed.offset)
        };
        Ok(wanted.iter().map(offset).collect())
    }
}

fn to_request(wanted: &FetchPartition, version: i16) -> fetch_request::FetchPartition {
    construct!(fetch_request::FetchPartition {
        partition: wanted.partition.partition.cast_signed(),
        // A deposed leader would otherwise take the mirror's newer records for a divergence.
        current_leader_epoch: to_epoch(Some(wanted.leader.epoch)),
        fetch_offset: wanted.position.offset.cast_signed(),
        last_fetched_epoch: to_epoch(wanted.position.epoch.filter(|_| version >= FETCH_DIVERGENCE_SINCE)),
        partition_max_bytes: wanted.bytes_max.cast_signed(),
    })
}

fn to_fetched(data: PartitionData) -> Result<FetchedPartition> {
    check(data.error_code, "a fetch")?;
    let diverging = u64::try_from(data.diverging_epoch.end_offset).ok();
    let divergence =
        diverging.map(|offset| Divergence { epoch: u64::try_from(data.diverging_epoch.epoch).ok(), offset });
    let (log_start, end) = (to_offset(data.log_start_offset)?, to_offset(data.high_watermark)?);
    if log_start > end {
        return Err(Error::Invalid(format!(
            "the source reports the log start {log_start}, which is after its end {end}"
        )));
    }
    Ok(FetchedPartition {
        records: data.records.unwrap_or_default(),
        log_start,
        end,
        divergence,
        ..FetchedPartition::default()
    })
}

fn explain_out_of_range(offset: u64, log_start: u64, end: u64) -> Result<FetchedPartition> {
    if (log_start..=end).contains(&offset) || log_start > end {
        return Err(Error::Unavailable(format!(
            "the source has the offsets {log_start} to {end}, but refuses offset {offset}"
        )));
    }
    let divergence = (offset > end).then_some(Divergence { epoch: None, offset: end });
    Ok(FetchedPartition { log_start, end, divergence, ..FetchedPartition::default() })
}

pub(super) fn to_epoch(epoch: Option<u64>) -> i32 {
    epoch.and_then(|epoch| i32::try_from(epoch).ok()).unwrap_or(-1)
}

fn to_offset(offset: i64) -> Result<u64> {
    u64::try_from(offset).map_err(|_| Error::Unavailable(format!("the source reports the offset {offset}")))
}

pub(super) fn omitted() -> Error {
    Error::Unavailable("the source has left the partition out of its response".into())
}
