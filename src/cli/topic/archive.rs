//! The part of `topic describe` that shows where a tiered topic's records are stored.

use crate::output::{self, Row, or_dash};
use highwater_client::{Admin, PartitionStorage};
use highwater_protocol::types::{TopicName, display::format_bytes};
use serde::Serialize;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize)]
pub(super) struct Description {
    is_tiered: bool,
    local_bytes: u64,
    archived_bytes: u64,
    partitions: Vec<StorageRow>,
}

#[derive(Serialize)]
struct StorageRow {
    partition: u32,
    local_start: u64,
    local_bytes: u64,
    archived_end: Option<u64>,
    archived_bytes: u64,
    objects: u64,
}

impl Row for StorageRow {
    const COLUMNS: &'static [&'static str] =
        &["PARTITION", "LOCAL FROM", "LOCAL", "ARCHIVED TO", "ARCHIVED", "OBJECTS"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.partition.to_string(),
            self.local_start.to_string(),
            format_bytes(self.local_bytes),
            or_dash(self.archived_end),
            format_bytes(self.archived_bytes),
            self.objects.to_string(),
        ]
    }
}

/// Returns `None` if the topic is not tiered and has no objects, or no node says.
pub(super) async fn describe(admin: &Admin, topic: &TopicName) -> Option<Description> {
    let described = tokio::time::timeout(TIMEOUT, admin.describe_archive(topic)).await.ok()?.ok()?;
    let to_row =
        |PartitionStorage { partition, local_start, local_bytes, archived_end, archived_bytes, objects, .. }| {
            StorageRow { partition, local_start, local_bytes, archived_end, archived_bytes, objects }
        };
    let partitions: Vec<_> = described.partitions.into_iter().map(to_row).collect();
    let local_bytes = partitions.iter().map(|row| row.local_bytes).sum();
    let archived_bytes = partitions.iter().map(|row| row.archived_bytes).sum();
    let is_tiered = described.is_tiered;
    (is_tiered || archived_bytes > 0).then_some(Description { is_tiered, local_bytes, archived_bytes, partitions })
}

impl Description {
    pub(super) fn table(&self) -> String {
        let [local, archived] = [self.local_bytes, self.archived_bytes].map(format_bytes);
        let state = if self.is_tiered { "" } else { "; tiering is off" };
        let table = output::format_rows(&self.partitions);
        format!("\n\n{local} on the leaders' disks, {archived} in the bucket{state}\n{table}")
    }
}
