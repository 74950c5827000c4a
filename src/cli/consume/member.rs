//! `highwater consume` as a member of a consumer group: chooses where the group starts or resumes, and reports that
//! before the first record.

use super::{Args, PROCESSING_TIME_MAX, Source, check_offset_range};
use crate::{error_with_advice, group, output, time};
use highwater_client::{Admin, Client, Code, GroupDetails, Topic};
use highwater_protocol::{
    ErrorKind,
    types::{GroupName, Position},
};
use std::collections::{BTreeMap, BTreeSet};

/// Joins the group, and removes from `remaining` (end offsets by partition) the partitions that the group has read to
/// their end. Also returns the counts, by topic and partition, of unread records that it reported as removed by
/// retention.
pub(super) async fn join(
    client: &Client,
    args: &Args,
    group: &GroupName,
    topic: &Topic,
    remaining: &mut BTreeMap<u32, u64>,
) -> anyhow::Result<(Source, BTreeMap<(String, u32), u64>)> {
    let admin = client.admin();
    let mut from = args.from.unwrap_or(Position::Earliest);
    let mut removed = BTreeMap::new();

    match find_group(&admin, group).await? {
        Some(mut details) => {
            if args.from.is_some() && apply_start_position(&admin, args, &details, topic, from).await? {
                details = find_group(&admin, group).await?.unwrap_or(details);
            }
            from = details.start;
            removed = group::subtract_removed_records_from_lag(&admin, &mut details).await;
            group::format_retention_notice(&removed).into_iter().for_each(output::eprint_line);
            let lag = details.lag().map_or_else(|| "unknown".into(), output::format_count);
            output::eprint_line(format!("consumer group {group} resumes from its committed offsets (lag {lag})"));

            // Records that are already committed will not be delivered again.
            let topic_partitions = details.partitions.iter().filter(|p| p.topic == args.topic.as_str());
            for (partition, committed) in topic_partitions.filter_map(|p| Some((p.partition, p.committed?))) {
                if remaining.get(&partition).is_some_and(|end| committed >= *end) {
                    remaining.remove(&partition);
                }
            }
        }
        None => {
            check_offset_range(&admin, args, &(0..topic.partitions).collect::<Vec<_>>()).await?;
            output::eprint_line(format!("new consumer group {group} starts at {}", time::format_position(from)));
        }
    }

    let join = |start| {
        let builder = args.consumer_builder(client).process_time_max(PROCESSING_TIME_MAX).start(start);
        builder.join(group.clone(), [args.topic.clone()])
    };
    let joined = match join(from).await {
        // Another member has just created the group.
        Err(error) if error.kind() == ErrorKind::Conflict => {
            join(find_group(&admin, group).await?.map_or(from, |details| details.start)).await
        }
        joined => joined,
    };
    Ok((Source::Member(joined.map_err(error_with_advice)?), removed))
}

/// Describes the group; `None` if it does not exist.
async fn find_group(admin: &Admin, group: &GroupName) -> anyhow::Result<Option<GroupDetails>> {
    match admin.describe_group(group).await {
        Ok(details) => Ok(Some(details)),
        Err(error) if error.code() == Some(Code::UnknownGroup) => Ok(None),
        Err(error) => Err(error_with_advice(error)),
    }
}

/// Applies `--from` to the partitions that an existing group has not read yet. In the others the group resumes at its
/// committed offsets, and the user is notified. Returns whether any offset was set.
async fn apply_start_position(
    admin: &Admin,
    args: &Args,
    group: &GroupDetails,
    topic: &Topic,
    from: Position,
) -> anyhow::Result<bool> {
    let topic_partitions = group.partitions.iter().filter(|p| p.topic == args.topic.as_str() && p.committed.is_some());
    let committed: BTreeSet<u32> = topic_partitions.map(|p| p.partition).collect();
    let unread: Vec<u32> = (0..topic.partitions).filter(|partition| !committed.contains(partition)).collect();

    if !committed.is_empty() {
        let name = &group.group;
        let topic = &args.topic;
        let to = time::format_position(from);
        output::eprint_line(format!(
            "--from is ignored for partitions with committed offsets; \
             move them with `highwater group reset {name} --topic {topic} --to {to}`"
        ));
    }

    if unread.is_empty() {
        return Ok(false);
    }
    if !group.members.is_empty() {
        let start = time::format_position(group.start);
        output::eprint_line(format!(
            "--from is ignored while the consumer group has members; the group starts at {start}"
        ));
        return Ok(false);
    }

    check_offset_range(admin, args, &unread).await?;
    let unread: Vec<_> = unread.into_iter().map(|partition| (args.topic.clone(), partition)).collect();
    admin.reset_partitions(&group.group, &unread, from).await.map_err(error_with_advice)?;
    Ok(true)
}
