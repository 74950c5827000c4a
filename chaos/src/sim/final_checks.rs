//! The last phase of a simulation, after all faults have ended: a fresh reader reads every partition, and the replicas
//! are compared.

use super::{
    admins, clients,
    world::{World, connect_final_client},
};
use crate::{
    history::{EventKind, Value},
    workload,
};
use highwater::{
    client::{Client, ConsumeError, consumer::OutOfRange},
    controller::machine::ReplicaState,
    types::{NodeId, Position, TopicPartition},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The result of the final read: each partition's records, as `(offset, value)`.
pub(super) type Logs = BTreeMap<u32, Vec<(u64, Value)>>;

/// Reads every partition from its start to its end.
pub(super) async fn read_all(world: &World) -> Logs {
    let client = connect_final_client(world).await;
    stop_retention(world, &client).await;
    let ends = list_offsets(world, &client, Position::Latest).await;
    loop {
        // Retention may move a log start before the reader gets there: then the read is repeated.
        let starts = list_offsets(world, &client, Position::Earliest).await;
        if let Some(logs) = read_between(world, &client, &starts, &ends).await {
            client.close();
            for (partition, records) in &logs {
                let start = starts[partition];
                world.record(99, EventKind::FinalRead { partition: *partition, start, records: records.clone() });
            }
            return logs;
        }
    }
}

/// Turns retention off, so that no record is deleted during the final read.
async fn stop_retention(world: &World, client: &Client) {
    if world.options.retention_ms.is_none() {
        return;
    }
    admins::set_topic_setting(world, client, 99, "retention.ms", "unlimited").await;
    tokio::time::sleep(Duration::from_secs(5)).await;
}

/// Records the final topic list, once all nodes have the same metadata version.
pub(super) async fn list_topics(world: &World) {
    let client = connect_final_client(world).await;
    loop {
        let versions: BTreeSet<u64> =
            world.node_ids().filter_map(|node| Some(world.node(node)?.controller().metadata().version)).collect();
        if versions.len() == 1 && admins::list_topics(world, &client, 99, true).await {
            return client.close();
        }
        world.set_wait_reason(format!("metadata versions differ: {versions:?}"));
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn list_offsets(world: &World, client: &Client, position: Position) -> BTreeMap<u32, u64> {
    loop {
        let requested_at = world.now_us();
        match client.admin().list_offsets(&clients::topic(), position).await {
            Ok(offsets) if offsets.len() == world.options.partitions as usize => {
                if position == Position::Latest {
                    for (partition, offset) in &offsets {
                        world.record(
                            99,
                            EventKind::WatermarkQueried { partition: *partition, requested_at, offset: *offset },
                        );
                    }
                }
                return offsets;
            }
            response => {
                world.set_wait_reason(format!("listing the {position:?} offsets of all partitions: {response:?}"))
            }
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn read_between(
    world: &World,
    client: &Client,
    starts: &BTreeMap<u32, u64>,
    ends: &BTreeMap<u32, u64>,
) -> Option<Logs> {
    let mut logs: Logs = ends.keys().map(|partition| (*partition, Vec::new())).collect();
    let from = starts.iter().map(|(partition, start)| (clients::topic(), *partition, Position::Offset(*start)));
    let mut consumer = loop {
        match client.consumer().out_of_range(OutOfRange::Error).assign(from.clone()).await {
            Ok(consumer) => break consumer,
            Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    };

    let next_offset =
        |logs: &Logs, partition: &u32| logs[partition].last().map_or(starts[partition], |last| last.0 + 1);
    while !ends.iter().all(|(partition, end)| next_offset(&logs, partition) >= *end) {
        let positions: Vec<_> = logs.keys().map(|partition| next_offset(&logs, partition)).collect();
        match consumer.poll(Duration::from_millis(500)).await {
            Ok(records) => {
                world.set_wait_reason(format!("reading up to end offsets {ends:?}, now at offsets {positions:?}"));
                for record in records {
                    logs.entry(record.partition).or_default().push((record.offset, workload::decode(&record)));
                }
            }
            Err(ConsumeError::OutOfRange { .. }) => return None,
            Err(error) => {
                clients::report_if_batch_damaged(world, &error);
                world.set_wait_reason(format!("failed to read from offsets {positions:?} up to {ends:?}: {error}"));
            }
        }
    }

    let _ = consumer.close().await;
    Some(logs)
}

/// Waits until every voting replica has caught up, then records a digest of each one's content.
pub(super) async fn compare_replicas(world: &World, logs: &Logs) {
    let client = connect_final_client(world).await;
    let id = loop {
        if let Ok(topic) = client.topic(&clients::topic()).await {
            break topic.id;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };

    for (partition, log) in logs {
        let end = log.last().map_or(0, |last| last.0 + 1);
        let replicas = loop {
            // A trim that was in progress when retention was turned off may have completed since.
            let start = list_offsets(world, &client, Position::Earliest).await[partition].min(end);
            match read_replicas(world, TopicPartition { topic: id, partition: *partition }, start..end).await {
                Ok(replicas) => break replicas,
                Err(reason) => world.set_wait_reason(reason),
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        };

        for (node, (log_start, high_watermark, digest)) in replicas {
            world.record(
                99,
                EventKind::ReplicaDigest { node, partition: *partition, log_start, high_watermark, digest },
            );
        }
    }
    client.close();
}

type ReplicaSummaries = Vec<(u32, workload::ReplicaSummary)>;

/// Reads the same range from every voting replica.
async fn read_replicas(
    world: &World,
    topic_partition: TopicPartition,
    range: std::ops::Range<u64>,
) -> Result<ReplicaSummaries, String> {
    let partition = topic_partition.partition;
    let on_damaged = |text| world.record(99, EventKind::DamagedBatch { partition, text });
    let mut replicas = ReplicaSummaries::new();
    for node in voter_nodes(world, topic_partition).await {
        let read = match world.node(node) {
            Some(running) => {
                workload::read_replica(&running.local(), NodeId(node), topic_partition, range.clone(), on_damaged).await
            }
            None => Err("node is down".into()),
        };
        replicas.push((node, read.map_err(|reason| format!("node {node}, partition {partition}: {reason}"))?));
    }
    Ok(replicas)
}

/// Returns the nodes with a voting replica.
async fn voter_nodes(world: &World, partition: TopicPartition) -> Vec<u32> {
    loop {
        let live = world.node_ids().find_map(|node| world.node(node));
        if let Some(node) = live
            && let Some(placement) = node.controller().metadata().placement_of(partition)
        {
            let voters = placement.replicas.iter().filter(|replica| replica.state == ReplicaState::Voter);
            return voters.map(|replica| replica.node.0).collect();
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
