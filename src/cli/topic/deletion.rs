//! `highwater topic delete`, `undelete` and `list --deleted`.

use super::queues_of_topic;
use crate::{
    CommandContext, error_with_advice,
    output::{self, Row, or_dash},
    time,
};
use highwater_client::{Admin, AdminError, Code, DeletedTopic, RaftGroupState, TopicMetadata};
use highwater_protocol::types::{QueueMode, TopicId, TopicName, settings::TopicSettings as _};
use serde::Serialize;
use std::collections::BTreeSet;

/// Arguments of `highwater topic delete`.
#[derive(clap::Args)]
pub(crate) struct DeleteArgs {
    /// Topic name
    topic: TopicName,
    /// Free the space at once; the topic cannot be undeleted. With --id, purges a deleted one
    #[arg(long)]
    purge: bool,
    /// Purge the deleted topic with this id, and never a topic that exists
    #[arg(long, requires = "purge", value_parser = parse_id)]
    id: Option<TopicId>,
}

/// Arguments of `highwater topic undelete`.
#[derive(clap::Args)]
pub(crate) struct UndeleteArgs {
    /// Name that the topic had
    topic: TopicName,
    /// Give the topic this name
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<TopicName>,
    /// Id of the topic, if several deleted topics had the name
    #[arg(long, value_parser = parse_id)]
    id: Option<TopicId>,
}

fn parse_id(text: &str) -> Result<TopicId, &'static str> {
    TopicId::from_text(text).ok_or("expected an id that `highwater topic list --deleted` prints")
}

#[derive(Serialize)]
struct DeletedRow {
    topic: String,
    id: String,
    partitions: u32,
    deleted_at_ms: Option<u64>,
    deadline_ms: Option<u64>,
}

impl Row for DeletedRow {
    const COLUMNS: &'static [&'static str] = &["TOPIC", "ID", "PARTITIONS", "DELETED", "KEPT UNTIL"];
    fn cells(&self) -> Vec<String> {
        let [deleted, deadline] = [self.deleted_at_ms, self.deadline_ms].map(|ms| or_dash(ms.map(format_time)));
        vec![self.topic.clone(), self.id.clone(), self.partitions.to_string(), deleted, deadline]
    }
}

fn format_time(ms: u64) -> String {
    time::format_time(ms - ms % 1_000)
}

pub(super) async fn list(context: &CommandContext, admin: &Admin) -> anyhow::Result<()> {
    let list = admin.deleted_topics().await.map_err(error_with_advice)?;
    let row = |DeletedTopic { name, id, partitions, deleted_at_ms, deadline_ms, .. }| DeletedRow {
        topic: name.to_string(),
        id: id.to_string(),
        partitions,
        deleted_at_ms,
        deadline_ms,
    };
    let rows: Vec<_> = list.topics.into_iter().map(row).collect();
    context.output.print_rows(&rows, "no deleted topic is in its grace period")?;

    let purged = list.purged_early.iter().map(|(name, cause)| format!("{name} was purged early: {cause}"));
    purged.chain(list.warnings).for_each(|warning| output::eprint_line(format!("warning: {warning}")));
    Ok(())
}

pub(super) async fn delete(context: &CommandContext, admin: &Admin, args: DeleteArgs) -> anyhow::Result<()> {
    let DeleteArgs { topic, purge, id } = args;
    let is_unknown = |error: &AdminError| error.code() == Some(Code::UnknownTopic);
    let mut before = Vec::new();
    if id.is_some() {
        admin.purge_deleted_topic(&topic, id).await.map_err(error_with_advice)?;
    } else {
        before = admin.topics().await.map_err(error_with_advice)?;
        let result = if purge { admin.purge_topic(&topic).await } else { admin.delete_topic(&topic).await };
        result.map_err(|error| match is_unknown(&error) {
            true if purge => anyhow::anyhow!("topic {topic} does not exist; to purge a deleted one, add its --id"),
            true => anyhow::anyhow!("topic {topic} does not exist; list the topics with `highwater topic list`"),
            false => error_with_advice(error),
        })?;
    }

    let text = || format!("topic {topic} {}", if purge { "purged" } else { "deleted" });
    context.output.print_value(&serde_json::json!({ "deleted": topic.as_str() }), text)?;
    deletion_notices(&before, &topic).into_iter().for_each(output::eprint_line);
    if let Some(deleted) = before.iter().find(|known| known.name == topic && !purge) {
        print_grace_period(context, admin, deleted).await;
    }
    Ok(())
}

/// Says until when a topic can be undeleted, or why it cannot.
async fn print_grace_period(context: &CommandContext, admin: &Admin, topic: &TopicMetadata) {
    let name = &topic.name;
    let list = match admin.deleted_topics().await {
        Ok(list) => list,
        Err(error) if error.code() == Some(Code::Unsupported) => {
            return output::eprint_line(format!("warning: {name} cannot be undeleted: a node is older than 0.1.4"));
        }
        Err(error) => return output::eprint_line(format!("warning: the grace period of {name} is unknown: {error}")),
    };

    if let Some(deleted) = list.topics.iter().find(|deleted| deleted.id == topic.id) {
        let until = deleted.deadline_ms.map(|ms| format!(" before {}", format_time(ms))).unwrap_or_default();
        context.print_hint(|| format!("to undo this, run `highwater topic undelete {name}`{until}"));
        list.warnings.iter().for_each(|warning| output::eprint_line(format!("warning: {warning}")));
    } else {
        let purged = list.purged_early.iter().rfind(|(purged, _)| purged == name).map(|(_, cause)| cause);
        let reason = purged.or(list.warnings.first()).map_or("its grace period is set to 0", String::as_str);
        output::eprint_line(format!("warning: {name} cannot be undeleted: {reason}"));
    }
}

pub(super) async fn undelete(context: &CommandContext, admin: &Admin, args: UndeleteArgs) -> anyhow::Result<()> {
    let UndeleteArgs { topic, new_name, id } = args;
    let undeleted = admin.undelete_topic(&topic, id, new_name.as_ref()).await.map_err(error_with_advice)?;
    if let Ok(report) = admin.cluster_health().await {
        let unavailable = report.groups.iter().filter(|group| {
            group.topic.as_ref() == Some(&undeleted.name)
                && matches!(group.state, RaftGroupState::Offline | RaftGroupState::NoQuorum)
        });
        let damaged = report.damage.iter().filter(|range| range.topic.as_ref() == Some(&undeleted.name));
        if unavailable.count() + damaged.count() > 0 {
            output::eprint_line(
                "warning: some of its partitions are damaged or offline; see `highwater cluster status`",
            );
        }
    }

    let result = serde_json::json!({ "undeleted": undeleted.name.as_str(), "id": undeleted.id.to_string() });
    let renamed = new_name.map(|name| format!(" as {name}")).unwrap_or_default();
    context.output.print_value(&result, || format!("topic {topic} undeleted{renamed}"))
}

/// Returns notices for the user after a topic is deleted: its dead-letter topics stay, and the topic that held its
/// scheduled records is deleted too. `before` lists all topics as they were before the deletion.
fn deletion_notices(before: &[TopicMetadata], topic: &TopicName) -> Vec<String> {
    let queues = before.iter().filter(|known| known.name == *topic).flat_map(queues_of_topic);
    let queues = queues.filter(|(_, queue)| queue.mode != QueueMode::Schedule);
    let dead_letter_topics: BTreeSet<_> =
        queues.filter_map(|(group, queue)| queue.dead_letter_of(topic, &group).ok()).collect();

    let schedule = topic.scheduled_records_topic().ok();
    let mut notices = Vec::new();
    for other in before {
        let name = &other.name;
        if dead_letter_topics.contains(name) {
            notices.push(format!(
                "dead-letter topic {name} was kept; if you recreate {topic} with the same queue, the old dead letters \
                 will be listed for it"
            ));
        } else if Some(name) == schedule.as_ref() && other.settings.has_schedule() {
            notices.push(format!("schedule topic {name} was also deleted, with its scheduled records"));
        }
    }
    notices
}
