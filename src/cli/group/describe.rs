//! `highwater group describe` for a consumer group: its offsets, lag and members by partition.

use super::kind_name;
use crate::{
    CommandContext, error_with_advice,
    output::{self, OutputFormat, Row, or_dash},
    time,
};
use highwater_client::{Admin, GroupClient, GroupDetails, GroupLag};
use highwater_protocol::types::{GroupName, MemberId, Position, TopicName};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The lag in time from which it is mentioned below the table. A healthy group stays under it, with commits and samples
/// every 5 seconds.
const AGE_NOTICE_SECONDS_MIN: u64 = 15;

#[derive(Serialize)]
struct Description {
    group: String,
    kind: &'static str,
    generation: u64,
    start: String,
    /// The total lag; absent if any partition's is unknown.
    lag: Option<u64>,
    /// The age of the oldest uncommitted record; absent if any partition's is unknown.
    lag_seconds: Option<u64>,
    members: Vec<String>,
    /// The members that are RocketMQ clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    clients: Vec<ClientRow>,
    partitions: Vec<PartitionRow>,
}

/// A client that assigns partitions to itself. It is the member of a partition only while it holds its lock.
#[derive(Serialize)]
struct ClientRow {
    member: String,
    client_id: String,
    address: String,
    topics: Vec<String>,
}

impl Row for ClientRow {
    const COLUMNS: &'static [&'static str] = &["MEMBER", "CLIENT ID", "ADDRESS", "TOPICS"];

    fn cells(&self) -> Vec<String> {
        let topics = Some(self.topics.join(",")).filter(|topics| !topics.is_empty());
        vec![self.member.clone(), self.client_id.clone(), self.address.clone(), or_dash(topics)]
    }
}

#[derive(Serialize)]
struct PartitionRow {
    topic: String,
    partition: u32,
    committed: Option<u64>,
    high_watermark: Option<u64>,
    lag: Option<u64>,
    lag_seconds: Option<u64>,
    /// Number of records that retention removed before the group read them.
    removed: u64,
    member: Option<String>,
    /// The member's `client.id` and address, if it is a Kafka client.
    client_id: Option<String>,
    host: Option<String>,
}

impl PartitionRow {
    /// The last two columns are shown only for a group with Kafka members.
    const COLUMNS: [&'static str; 8] = ["TOPIC", "PARTITION", "COMMITTED", "END", "LAG", "MEMBER", "CLIENT ID", "HOST"];

    fn cells(&self) -> [String; 8] {
        [
            self.topic.clone(),
            self.partition.to_string(),
            or_dash(self.committed),
            or_dash(self.high_watermark),
            or_dash(self.lag),
            or_dash(self.member.as_ref()),
            or_dash(self.client_id.as_ref()),
            or_dash(self.host.as_ref()),
        ]
    }
}

pub(super) async fn print(context: &CommandContext, admin: &Admin, group: &GroupName) -> anyhow::Result<()> {
    let response = admin.group_description(group).await.map_err(error_with_advice)?;
    let mut details = admin.group_details(group, response.clone()).await;
    let removed = subtract_removed_records_from_lag(admin, &mut details).await;
    let lag = details.lag();

    let mut ages_ms = BTreeMap::new();
    ages_ms.extend(response.partitions.iter().filter_map(|it| Some(((it.topic, it.partition), it.lag_ms?))));
    let clients = BTreeMap::from_iter(response.kafka_members.iter().map(|it| (&it.member, it)));
    let to_row = |it: GroupLag| {
        let client = it.member.as_ref().and_then(|member| clients.get(member));
        let age_ms = if it.lag == Some(0) { Some(0) } else { ages_ms.get(&(it.topic_id, it.partition)).copied() };
        PartitionRow {
            topic: if it.topic.is_empty() { format!("({} was deleted)", it.topic_id) } else { it.topic.clone() },
            partition: it.partition,
            committed: it.committed,
            high_watermark: it.high_watermark,
            lag: it.lag,
            lag_seconds: age_ms.map(|ms| ms / 1_000),
            client_id: client.map(|client| client.client_id.clone()),
            host: client.map(|client| client.host.clone()),
            member: it.member.as_ref().map(ToString::to_string),
            removed: removed.get(&(it.topic, it.partition)).copied().unwrap_or(0),
        }
    };

    let to_client_row = |(member, client): &(MemberId, GroupClient)| {
        let topics = response.members.iter().find(|(id, _)| id == member).map(|(_, topics)| topics);
        ClientRow {
            member: member.to_string(),
            client_id: client.id.clone(),
            address: client.address.clone(),
            topics: topics.into_iter().flatten().map(ToString::to_string).collect(),
        }
    };

    let partitions: Vec<_> = details.partitions.into_iter().map(to_row).collect();
    let description = Description {
        group: group.to_string(),
        kind: kind_name(details.kind),
        generation: details.generation.0,
        start: details.start.to_string(),
        lag,
        lag_seconds: partitions.iter().try_fold(0, |oldest, row| Some(row.lag_seconds?.max(oldest))),
        members: details.members.iter().map(|(member, _)| member.to_string()).collect(),
        clients: response.clients.iter().map(to_client_row).collect(),
        partitions,
    };
    if context.output == OutputFormat::Json {
        return context.output.print_value(&description, String::new);
    }

    print_table(&description, !clients.is_empty())?;
    let has_uncommitted_lag = description.partitions.iter().any(|row| row.committed.is_none() && row.lag > Some(0));
    if has_uncommitted_lag && response.uncommitted_start.is_some() {
        let reason = match description.clients.is_empty() {
            true => "Kafka clients choose their start themselves (auto.offset.reset)",
            false => "RocketMQ clients choose their start themselves (consumeFromWhere)",
        };
        output::eprint_line(format!(
            "lag counts from the earliest record in partitions without a committed offset: {reason}"
        ));
    }
    format_retention_notice(&removed).into_iter().for_each(output::eprint_line);
    Ok(())
}

fn print_table(description: &Description, has_kafka_members: bool) -> anyhow::Result<()> {
    output::print_line(format!(
        "consumer group {}: {}, generation {}, starts at {}, lag {}",
        description.group,
        output::pluralize(description.members.len() as u64, "member"),
        description.generation,
        description.start,
        description.lag.map_or_else(|| "unknown".into(), output::format_count)
    ))?;
    if !description.clients.is_empty() {
        let table = output::format_rows(&description.clients);
        output::print_line(format!("{table}\n"))?;
    }
    if description.partitions.is_empty() {
        output::eprint_line("no records consumed yet");
        return Ok(());
    }

    let width = PartitionRow::COLUMNS.len() - if has_kafka_members { 0 } else { 2 };
    let rows = description.partitions.iter().map(|row| row.cells().into_iter().take(width).collect());
    output::print_line(output::format_table(&PartitionRow::COLUMNS[..width], rows))?;

    let oldest =
        description.partitions.iter().filter_map(|row| Some((row.lag_seconds?, row))).max_by_key(|(age, _)| *age);
    if let Some((seconds, row)) = oldest.filter(|(seconds, _)| *seconds >= AGE_NOTICE_SECONDS_MIN) {
        let age = time::format_duration(seconds * 1_000);
        output::eprint_line(format!("the oldest uncommitted record, in {}/{}, is {age} old", row.topic, row.partition));
    }
    Ok(())
}

/// Subtracts from a group's lag the records that retention removed unread, and returns their number by topic and
/// partition.
pub(crate) async fn subtract_removed_records_from_lag(
    admin: &Admin,
    details: &mut GroupDetails,
) -> BTreeMap<(String, u32), u64> {
    let topics: BTreeSet<_> = details.partitions.iter().filter_map(|p| p.topic.parse::<TopicName>().ok()).collect();
    let mut starts = BTreeMap::new();
    for topic in topics {
        // Log starts that are not known now are left out.
        let known = admin.list_known_offsets(&topic, Position::Earliest).await.unwrap_or_default();
        starts.extend(known.into_iter().map(|(partition, start)| ((topic.to_string(), partition), start)));
    }

    let mut removed = BTreeMap::new();
    for p in &mut details.partitions {
        let key = (p.topic.clone(), p.partition);
        let Some((start, committed)) = starts.get(&key).copied().zip(p.committed) else { continue };
        if start > committed {
            removed.insert(key, start - committed);
            p.lag = p.lag.zip(p.high_watermark).map(|(lag, end)| lag.min(end.saturating_sub(start)));
        }
    }

    removed
}

/// Formats the notice about unread records below the log's start. Retention is only one of the causes.
pub(crate) fn format_retention_notice(removed: &BTreeMap<(String, u32), u64>) -> Option<String> {
    let count = removed.values().sum();
    let were = if count == 1 { "was" } else { "were" };
    let records = output::pluralize(count, "record");
    let topics = Vec::from_iter(BTreeSet::from_iter(removed.keys().map(|(topic, _)| topic.as_str()))).join(", ");
    (count > 0).then(|| format!("{records} {were} removed from {topics} before the consumer group read them"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_names_each_topic_with_removed_records_once() {
        let removed = [("orders.unmirrored", 0), ("orders.unmirrored", 1), ("clicks", 0)];
        let removed = BTreeMap::from(removed.map(|(topic, partition)| ((topic.to_owned(), partition), 2)));
        let expected = "6 records were removed from clicks, orders.unmirrored before the consumer group read them";
        assert_eq!(format_retention_notice(&removed).unwrap(), expected);
        assert_eq!(format_retention_notice(&BTreeMap::new()), None);
    }
}
