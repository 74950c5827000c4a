//! The parts of a promotion's plan that only a switchover or only a failover has.

use super::check;
use crate::{
    coordinator::{Mirror, hand_over, switchover},
    error::{Error, Result, list},
};
use highwater_broker::controller::machine::Link;
use highwater_protocol::{
    api::{MirrorPlan, MirroredPartition, MirroredTopic, Promotion},
    types::{ProducerId, format_duration},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The most transactions that a plan names.
const LISTED_TRANSACTIONS_MAX: usize = 2_000;

/// Adds what prevents or delays a switchover.
pub(super) async fn check_switchover(mirror: &Mirror<'_>, promotion: &Promotion, plan: &mut MirrorPlan) -> Result<()> {
    let patterns = hand_over::reversed(&mirror.link.config)?.topics;
    let source =
        mirror.source.as_highwater().ok_or_else(|| Error::Invalid("only a Highwater source can switch over".into()))?;
    // A source before release 0.1.4 would report that it has these topics already.
    let patterns = if check::old_source_note(mirror.source).await?.is_some() { Vec::new() } else { patterns };
    plan.blockers.extend(check::reverse_link(mirror, patterns).await);

    let own = BTreeSet::from_iter(plan.topics.iter().map(|topic| topic.name.as_str()));
    for other in source.mirrors().await? {
        let has_copy = |topic: &MirroredTopic| topic.state.is_mirror() && own.contains(topic.name.as_str());
        if (other.name == mirror.name && other.state.is_mirror()) || other.topics.iter().any(has_copy) {
            plan.blockers
                .push(format!("the source is not the primary: its mirror {} copies another cluster", other.name));
        }
    }
    if !promotion.dry_run {
        hand_over::adopt_epoch(mirror, &source.describe(mirror.name, None).await?).await?;
    }

    let at_source = BTreeSet::from_iter(mirror.source.topics(None).await?.into_iter().map(|topic| topic.name));
    let (copies, others): (Vec<_>, Vec<_>) = plan.topics.iter().partition(|topic| at_source.contains(&topic.name));
    plan.blockers.extend(copies.iter().flat_map(|topic| topic.problems()));
    if !others.is_empty() {
        let names = list(others.iter().map(|topic| &topic.name));
        plan.notes
            .push(format!("the source lacks these topics; unless you delete them, both clusters get them: {names}"));
    }

    let timeout = format_duration(promotion.timeout_ms.unwrap_or(switchover::TIMEOUT_MS_DEFAULT));
    plan.notes.push(format!(
        "once this cluster has caught up, the source stops taking writes and leasing jobs; the switchover cancels itself \
         if the first takes more than {}, or the rest more than {timeout}",
        format_duration(switchover::LAG_WAIT_MS_MAX)
    ));

    let metadata = mirror.node.metadata();
    let mut queues = BTreeMap::<_, Vec<_>>::new();
    for (name, topic) in copies.iter().filter_map(|copy| metadata.topics.get_key_value(copy.name.as_str())) {
        for (group, _) in
            topic.settings.queue_configs().filter(|(group, _)| metadata.mirrors.follows_queue(topic.id, group))
        {
            queues.entry(group.clone()).or_default().push(name.clone());
        }
    }
    let leased = list(source.topics_with_leases(queues).await);
    if !leased.is_empty() {
        plan.notes.push(format!("workers hold jobs of these topics, and must finish them within {timeout}: {leased}"));
    }
    Ok(())
}

/// Describes what a forced promotion of these topics, which are `all` of the mirror or not, may leave behind.
pub(super) fn describe_failover(link: &Link, topics: &[MirroredTopic], are_all: bool) -> Vec<String> {
    let mut notes = Vec::new();
    for topic in topics {
        notes.push(describe_missing_records(topic));
        notes.extend(topic.problems());
    }
    notes.extend(describe_transactions(topics));
    notes.push(
        "what the source's clients consumed since the copy last had all records is delivered again, including completed \
         jobs and scheduled records"
            .into(),
    );
    if are_all && link.config.reverse.is_some() {
        notes.push(
            "if the source is running, or when it returns, it becomes read-only and sets its uncopied records aside; do \
             not use this as a drill"
                .into(),
        );
    }
    notes
}

fn describe_missing_records(topic: &MirroredTopic) -> String {
    let name = &topic.name;
    let ends = list(topic.partitions.iter().map(|it| format!("{}:{}", it.partition, it.end)));
    let known = topic.partitions.iter().filter_map(MirroredPartition::lag).fold(0, u64::saturating_add);
    match topic.fetched_ms_ago() {
        Some(ms) => format!(
            "{name}: {known} records are known to be missing, and any that the source took in the last {:.1} s; the copy \
             ends at (partition:offset) {ends}",
            Duration::from_millis(ms).as_secs_f64()
        ),
        None => {
            format!("{name}: an unknown number of records may be missing; the copy ends at (partition:offset) {ends}")
        }
    }
}

/// Names each transaction that is open in any partition, and the partitions in which committed ones may lack records.
fn describe_transactions(topics: &[MirroredTopic]) -> Vec<String> {
    let mut open = BTreeMap::<ProducerId, Vec<String>>::new();
    let mut lagging = Vec::new();
    for (topic, partition) in topics.iter().flat_map(|topic| topic.partitions.iter().map(move |own| (topic, own))) {
        let name = format!("{}/{}", topic.name, partition.partition);
        for (producer, offset) in &partition.open_transactions {
            open.entry(*producer).or_default().push(format!("{name} from offset {offset}"));
        }
        lagging.extend((partition.lag() != Some(0)).then_some(name));
    }

    let describe = |(producer, places): (&ProducerId, &Vec<String>)| {
        format!(
            "the open transaction of producer {} is aborted, even if other partitions have committed it: {}",
            producer.0,
            list(places)
        )
    };
    let mut notes: Vec<_> = open.iter().take(LISTED_TRANSACTIONS_MAX).map(describe).collect();
    if open.len() > notes.len() {
        notes.push(format!("{} more open transactions are aborted", open.len() - notes.len()));
    }
    if !lagging.is_empty() {
        notes.push(format!("transactions that are committed here may lack their records in: {}", list(lagging)));
    }
    notes
}
