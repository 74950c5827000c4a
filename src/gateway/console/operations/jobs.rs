//! Acquiring and acknowledging jobs. Their leases are timed and in the log, and a receipt names its lease in full. So
//! the console keeps nothing between the two requests, and they may go to different nodes.

use super::{Error, Operations, Result, bounded, read::RESPONSE_BYTES, shorten, wait_time};
use crate::console::model::*;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use highwater_client::worker::{LeaseQuery, TimedLease};
use highwater_protocol::{
    api::{AcquireOptions, SettleResult, Verdict},
    types::{GroupName, QUEUE_LEASE_MS_MAX, QUEUE_LEASE_MS_MIN, TopicId, TopicName, TopicPartition},
};
use std::{collections::BTreeMap, time::Duration};

const JOBS_MAX: u32 = 100;
/// The time without a leader that is no outage yet.
const LEADER_TRANSFER_TIME: Duration = Duration::from_millis(250);

impl Operations {
    pub(crate) async fn acquire(&self, input: Acquire) -> Result<JobList> {
        let topic: TopicName = input.topic.parse()?;
        let queue: GroupName = input.queue.parse()?;
        self.check_queue_exists(&topic, &queue).await?;

        let query = LeaseQuery {
            group: queue,
            partition: None,
            records_max: bounded("limit", input.limit.unwrap_or(1), 1, JOBS_MAX)?,
            bytes_max: u32::try_from(RESPONSE_BYTES).unwrap_or(u32::MAX),
            wait: wait_time(input.wait_ms)?,
            options: AcquireOptions {
                worker: "http".into(),
                lease_ms: lease_length("lease_ms", input.lease_ms)?.unwrap_or(0),
                ..AcquireOptions::default()
            },
            topics: vec![self.client.topic(&topic).await?],
        };

        let leased = self.client.lease_records(query).await?;
        if leased.is_empty() && self.check_available(&topic).await.is_err() {
            tokio::time::sleep(LEADER_TRANSFER_TIME).await;
            self.check_available(&topic).await?;
        }
        let jobs = leased.into_iter().map(|(lease, record)| JobView {
            receipt: encode_receipt(lease),
            attempt: record.attempt,
            record: RecordView::of(&record, usize::MAX),
        });
        Ok(JobList { jobs: jobs.collect() })
    }

    /// Fails if no partition of a topic can commit, so that an outage does not look like an empty queue.
    async fn check_available(&self, topic: &TopicName) -> Result<()> {
        let health = self.admin.topic_health(topic).await?;
        let unavailable = health.groups.iter().filter(|partition| !partition.state.can_commit()).count();
        if unavailable < self.client.topic(topic).await?.partitions as usize {
            return Ok(());
        }
        Err(Error::unavailable(format!("no partition of {topic} is available")))
    }

    pub(crate) async fn acknowledge(&self, input: Acknowledge) -> Result<Acknowledged> {
        let topic: TopicName = input.topic.parse()?;
        let queue: GroupName = input.queue.parse()?;
        let count = bounded("number of receipts", input.receipts.len(), 1, JOBS_MAX as usize)?;
        let reason = input.reason.unwrap_or_default();
        let verdict = match input.outcome.as_deref().unwrap_or("accept") {
            "accept" => Some(Verdict::Accept),
            "retry" => Some(Verdict::Release { delay_ms: input.delay_ms, reason }.truncate_reason()),
            "reject" => Some(Verdict::Reject { reason }.truncate_reason()),
            "return" => Some(Verdict::Return),
            "renew" => None,
            other => {
                let advice = "use accept, retry, reject, return or renew";
                return Err(Error::invalid(format!("invalid outcome: {:?}", shorten(other)), advice));
            }
        };

        self.check_queue_exists(&topic, &queue).await?;
        let mut by_partition: BTreeMap<_, (Vec<_>, Vec<_>)> = BTreeMap::new();
        for (index, receipt) in input.receipts.iter().enumerate() {
            let lease = decode_receipt(receipt).ok_or_else(|| invalid_receipt(receipt))?;
            let found = self.client.topic_with_id(&topic, lease.partition).await;
            if !found.is_ok_and(|found| lease.partition.partition < found.partitions) {
                return Err(invalid_receipt(receipt));
            }
            let (indexes, leases) = by_partition.entry(lease.partition).or_default();
            indexes.push(index);
            leases.push(lease);
        }

        let mut results = vec![String::new(); count];
        for (indexes, leases) in by_partition.into_values() {
            let outcomes = match &verdict {
                Some(verdict) => {
                    let verdicts = leases.into_iter().map(|lease| (lease, verdict.clone())).collect();
                    self.client.settle_leases(&queue, verdicts).await?
                }
                None => self.client.renew_leases(&queue, &leases, lease_length("delay_ms", input.delay_ms)?).await?,
            };
            for (index, outcome) in indexes.into_iter().zip(outcomes) {
                results[index] = match outcome {
                    SettleResult::Applied => "applied",
                    SettleResult::AlreadySettled => "already_settled",
                    SettleResult::LeaseLost => "lease_lost",
                }
                .into();
            }
        }
        Ok(Acknowledged { results })
    }
}

fn lease_length(name: &str, length_ms: Option<u64>) -> Result<Option<u64>> {
    length_ms.map(|length_ms| bounded(name, length_ms, QUEUE_LEASE_MS_MIN, QUEUE_LEASE_MS_MAX)).transpose()
}

fn invalid_receipt(receipt: &str) -> Error {
    Error::invalid(format!("invalid receipt: {:?}", shorten(receipt)), "use a receipt that this queue has returned")
}

fn encode_receipt(TimedLease { partition, offset, id }: TimedLease) -> String {
    format!("{}.{}.{offset}.{id}", URL_SAFE_NO_PAD.encode(partition.topic.0), partition.partition)
}

fn decode_receipt(receipt: &str) -> Option<TimedLease> {
    let [topic, partition, offset, id] = receipt.splitn(4, '.').collect::<Vec<_>>()[..] else { return None };
    let topic = TopicId(URL_SAFE_NO_PAD.decode(topic).ok()?.try_into().ok()?);
    let partition = TopicPartition { topic, partition: partition.parse().ok()? };
    Some(TimedLease { partition, offset: offset.parse().ok()?, id: id.parse().ok()? })
}
