//! The end of a rehearsal: the final read of the primary, which the checker judges, and the comparison of the standby
//! and of a cluster that is restored from the bucket with that read.

use super::{
    RECOVERY_INTERVAL_MS, RETRY_DELAY, Rehearsal, TIMEOUT,
    cluster::Cluster,
    ledger::Workload,
    native::STREAM,
    plan::Side,
    ports::Port,
    service::{INVOICES, ORDERS},
    setup::topic_names,
    status::{self, Status},
    steps::ensure_acls_enforced,
    wait_until,
};
use anyhow::{Context as _, bail, ensure};
use highwater::{Client, Delivery, Record};
use highwater_checker::history::{CompactionEvent, EventKind, TransactionEvent, TransactionTopic};
use highwater_harness::transactions::parse_ids;
use highwater_raft::{env::Env, observe::digest};
use serde_json::Value;
use std::collections::BTreeMap;
use tokio::time::{Instant, sleep, timeout};

const COMPACTED: &str = "prices";
const DEAD_LETTERS: &str = "work.workers.dead";

/// A hash of each record, by topic, partition and offset. Of the compacted topic, only the latest values count.
type Contents = BTreeMap<(&'static str, u32, u64), u64>;

impl Rehearsal {
    /// Adds a final read to each history that does not get one from the harness. Consumers, schedules and open
    /// transactions may need time, so a read that shows anomalies is repeated until the time is up.
    pub(super) async fn read_finally(&self) -> anyhow::Result<()> {
        let client = self.connect().await;
        let deadline = Instant::now() + TIMEOUT;
        for workload in Workload::ALL {
            let events = loop {
                let events = final_read(&client, workload).await?;
                if events.is_empty() || Instant::now() > deadline || self.ledger.borrow().would_pass(workload, &events)
                {
                    break events;
                }
                sleep(4 * RETRY_DELAY).await;
            };
            events.into_iter().for_each(|event| self.record(workload, 0, event));
        }
        client.close();

        ensure!(self.ledger.borrow().is_mostly_removed(Workload::KafkaCompaction), "{COMPACTED} was not compacted");
        let stream: Value = self.primary().query("topic describe stream").await?;
        let local_start = &stream["archive"]["partitions"][0]["local_start"];
        ensure!(local_start.as_u64() > Some(0), "no record of the stream has left the disks for the bucket");
        self.note(format!("The final read took the offsets below {local_start} of stream/0 from the bucket."));
        Ok(())
    }

    /// Compares the standby with the primary, destroys both, and compares a cluster that is restored from the bucket.
    pub(super) async fn restore(&self) -> anyhow::Result<()> {
        let [east, west] = Side::BOTH.map(|side| self.cluster(side));
        let original = read_contents(east).await?;
        // The saved positions of schedules lag by up to three intervals, and a restore repeats the work since then.
        let saved_at_ms = Env::real().now_ms() + 4 * RECOVERY_INTERVAL_MS;
        wait_until(async || compare(&original, &read_contents(west).await?)).await.context("the standby differs")?;
        self.note(format!("The standby has the same {} records as the primary.", original.len()));

        let id = wait_until(async || {
            let Status { cluster_id, storage, .. } = Status::read(east).await?;
            let points: Vec<_> = storage.iter().map(|storage| storage.restorable_ms).collect();
            ensure!(points.iter().min() > Some(&Some(saved_at_ms)), "the recovery points are {points:?}");
            Ok(cluster_id)
        });
        let id = id.await?;
        tokio::join!(east.destroy(), west.destroy());

        let restored = &self.restored;
        let superuser = restored.ports.address(1, Port::Superuser);
        let listener = format!("[[listener]]\nkind = 'native'\nbind = '{superuser}'\nsuperuser = true\n");
        let extra = |node| format!("{}{}", if node == 1 { &listener } else { "" }, self.archive);
        restored.found(&self.new, extra).await?;
        let superuser = format!("highwater://{superuser}?ca={}", restored.ca().display());
        ensure!(restored.run_at(&superuser, "archive list").await?.contains(&id), "the bucket lacks cluster {id}");
        restored.run_at(&superuser, &format!("archive restore {id}")).await?;
        wait_until(async || restored.run(&format!("archive take-over {id}")).await).await?;

        status::wait_until_healthy(restored).await?;
        ensure_acls_enforced(restored).await?;
        compare(&original, &read_contents(restored).await?).context("the restored cluster differs")?;
        let client = highwater::connect(restored.url(Some("shop"))).await?;
        client.publish(Record::new(STREAM, "restored")).await.context("the restored cluster accepts no record")?;
        self.note(format!("The restored cluster has the same {} records, and enforces the ACLs.", original.len()));
        Ok(())
    }
}

async fn read_topic(client: &Client, topic: &str) -> anyhow::Result<Vec<Delivery>> {
    let read = async {
        let mut reader = client.read_all(&topic.parse()?).await?;
        let mut records = Vec::new();
        while let Some(batch) = reader.next().await? {
            records.extend(batch);
        }
        anyhow::Ok(records)
    };
    let records = timeout(TIMEOUT, read).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    records.with_context(|| format!("failed to read topic {topic}"))
}

fn ids_of(record: &Delivery) -> (u64, Option<u64>) {
    parse_ids(record.value.as_deref().unwrap_or_default())
}

/// Reads a workload's topics, and returns the events that tell the checker their contents.
async fn final_read(client: &Client, workload: Workload) -> anyhow::Result<Vec<EventKind>> {
    use TransactionTopic::{Copies, Input, Jobs, Results};
    match workload {
        Workload::NativeJobs | Workload::NativeTransactions => Ok(Vec::new()),
        Workload::NativeStream => read_stream(client, STREAM.as_str()).await,
        Workload::KafkaStream => read_stream(client, "kafka-stream").await,
        Workload::RocketMqStream => read_stream(client, "rocketmq-stream").await,
        Workload::Service => read_transactions(client, &[(Jobs, ORDERS.as_str()), (Results, INVOICES.as_str())]).await,
        Workload::KafkaTransactions => {
            read_transactions(client, &[(Input, "kafka-input"), (Copies, "kafka-copies")]).await
        }
        Workload::JmsTransactions => read_transactions(client, &[(Input, "jms-input"), (Copies, "jms-copies")]).await,
        Workload::RocketMqTransactions => read_transactions(client, &[(Copies, "rocketmq-transactions")]).await,
        Workload::KafkaCompaction => {
            // A tombstone has no value, so the number of the write is in a header.
            let write_of = |record: &Delivery| {
                parse_ids(record.headers.first().and_then(|header| header.value.as_deref()).unwrap_or_default()).0
            };
            let records = read_topic(client, COMPACTED).await?;
            let records = records.iter().map(|record| (record.offset, write_of(record))).collect();
            let scanned = CompactionEvent::Scanned { started_at: 0, end: u64::MAX, records };
            Ok([CompactionEvent::Created(86_400_000), scanned].map(EventKind::Compaction).into())
        }
    }
}

async fn read_stream(client: &Client, topic: &str) -> anyhow::Result<Vec<EventKind>> {
    let partitions = client.admin().describe_topic(&topic.parse()?).await?.partitions;
    let mut logs: BTreeMap<u32, Vec<_>> = (0..).zip(partitions).map(|(partition, _)| (partition, Vec::new())).collect();
    for record in read_topic(client, topic).await? {
        logs.entry(record.partition).or_default().push((record.offset, ids_of(&record).0));
    }
    Ok(logs.into_iter().map(|(partition, records)| EventKind::FinalRead { partition, start: 0, records }).collect())
}

async fn read_transactions(client: &Client, topics: &[(TransactionTopic, &str)]) -> anyhow::Result<Vec<EventKind>> {
    let mut events = Vec::new();
    for &(topic, name) in topics {
        let records = read_topic(client, name).await?;
        events.extend(records.iter().map(ids_of).map(|(id, source)| TransactionEvent::Stored { topic, id, source }));
    }
    Ok(events.into_iter().chain([TransactionEvent::Audited]).map(EventKind::Transaction).collect())
}

/// Reads all topics with the applications' login.
async fn read_contents(cluster: &Cluster) -> anyhow::Result<Contents> {
    let client = highwater::connect(cluster.url(Some("shop"))).await?;
    let mut contents = Contents::new();
    for topic in topic_names().chain([DEAD_LETTERS]) {
        let mut records = read_topic(&client, topic).await?;
        if topic == COMPACTED {
            let latest: BTreeMap<_, _> = records.into_iter().map(|record| (record.key.clone(), record)).collect();
            records = latest.into_values().filter(|record| record.value.is_some()).collect();
        }
        contents.extend(records.iter().map(|record| ((topic, record.partition, record.offset), hash(record))));
    }
    client.close();
    Ok(contents)
}

fn hash(Delivery { key, value, headers, timestamp, .. }: &Delivery) -> u64 {
    let timestamp = timestamp.to_be_bytes();
    let headers = headers.iter().flat_map(|header| [Some(header.name.as_bytes()), header.value.as_deref()]);
    let fields = [Some(&timestamp[..]), key.as_deref(), value.as_deref()].into_iter().chain(headers);
    digest(fields.flat_map(|field| [field.unwrap_or(b"null"), b"/"]))
}

fn compare(original: &Contents, copy: &Contents) -> anyhow::Result<()> {
    let missing = original.iter().filter(|(place, hash)| copy.get(*place) != Some(*hash));
    let added = copy.iter().filter(|(place, _)| !original.contains_key(*place));
    for (problem, records) in [("missing or changed", missing.collect::<Vec<_>>()), ("added", added.collect())] {
        if let Some(((topic, partition, offset), _)) = records.first() {
            bail!("{} records are {problem}, the first at {topic}/{partition}:{offset}", records.len());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rehearsal_flags_a_copy_with_a_missing_changed_or_added_record() {
        let contents = |records: &[(u64, u64)]| -> Contents {
            records.iter().map(|(offset, hash)| (("t", 0, *offset), *hash)).collect()
        };
        let original = contents(&[(0, 7), (1, 8)]);
        let difference = |copy: &[(u64, u64)]| compare(&original, &contents(copy)).unwrap_err().to_string();

        compare(&original, &original).unwrap();
        assert_eq!(difference(&[(0, 7)]), "1 records are missing or changed, the first at t/0:1");
        assert_eq!(difference(&[(0, 9), (1, 9)]), "2 records are missing or changed, the first at t/0:0");
        assert_eq!(difference(&[(0, 7), (1, 8), (2, 9)]), "1 records are added, the first at t/0:2");
    }
}
