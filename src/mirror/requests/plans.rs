//! The parts of a promotion's plan that only a switchover or only a failover has.

use super::{check, transactions};
use crate::{
    Node,
    coordinator::{Mirror, hand_over, switchover},
    error::{Error, Result, list},
};
use highwater_broker::controller::machine::Link;
use highwater_protocol::{
    api::{MirrorPlan, MirroredPartition, MirroredTopic, Promotion},
    types::format_duration,
};
use std::{collections::BTreeSet, time::Duration};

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
    let lacks_start =
        |topic: &&&MirroredTopic| topic.partitions.iter().any(|own| own.lacks_start && own.problem.is_none());
    let incomplete = list(copies.iter().filter(lacks_start).map(|topic| &topic.name));
    if !incomplete.is_empty() {
        plan.blockers.push(format!(
            "this cluster lacks the source's oldest records of these topics; try again in two minutes, when the source's \
             retention has caught up or status asks for a resync: {incomplete}"
        ));
    }
    if !others.is_empty() {
        let names = list(others.iter().map(|topic| &topic.name));
        plan.notes
            .push(format!("the source lacks these topics; unless you delete them, both clusters get them: {names}"));
    }

    let timeout = format_duration(promotion.timeout_ms.unwrap_or(switchover::TIMEOUT_MS_DEFAULT));
    plan.notes.push(format!(
        "once this cluster has caught up, the source stops leasing jobs, and then stops taking writes; the switchover \
         cancels itself if the first takes more than {}, or a later step more than {timeout}",
        format_duration(switchover::LAG_WAIT_MS_MAX)
    ));

    let leased = list(source.topics_with_leases(switchover::work_queues(mirror)).await);
    if !leased.is_empty() {
        plan.notes.push(format!("workers hold jobs of these topics, and must finish them within {timeout}: {leased}"));
    }
    let has_open = |topic: &&&MirroredTopic| topic.partitions.iter().any(|own| !own.open_transactions.is_empty());
    let open = list(copies.iter().filter(has_open).map(|topic| &topic.name));
    if !open.is_empty() {
        plan.notes
            .push(format!("these topics have open transactions, for which all writers wait up to {timeout}: {open}"));
    }
    Ok(())
}

/// Describes what a forced promotion of these topics, which are `all` of the mirror or not, may leave behind.
pub(super) async fn describe_failover(
    node: &Node,
    (name, link): (&str, &Link),
    topics: &[MirroredTopic],
    are_all: bool,
) -> Vec<String> {
    let mut notes = Vec::new();
    let stored_age_ms = (link.copied_ms > 0).then(|| node.service.env.now_ms().saturating_sub(link.copied_ms));
    for topic in topics {
        notes.push(describe_missing_records(topic, stored_age_ms));
        notes.extend(topic.problems());
    }
    notes.extend(transactions::describe(node, link, topics).await);
    notes.push(
        "what the source's clients consumed since the copy last had all records is delivered again, including completed \
         jobs and scheduled records"
            .into(),
    );
    if link.was_primary && node.metadata().mirrors.has_side_topics(name) {
        notes.push(
            "this cluster has set records aside; its groups and queues that have not got the source's positions since begin \
             again at their oldest records"
                .into(),
        );
    }
    if are_all && link.config.reverse.is_some() {
        notes.push(
            "if the source is running, or when it returns, it becomes read-only and sets its uncopied records aside; do \
             not use this as a drill"
                .into(),
        );
    }
    notes
}

fn describe_missing_records(topic: &MirroredTopic, stored_age_ms: Option<u64>) -> String {
    let name = &topic.name;
    let ends = list(topic.partitions.iter().map(|it| format!("{}:{}", it.partition, it.end)));
    let known = topic.partitions.iter().filter_map(MirroredPartition::lag).fold(0, u64::saturating_add);
    match topic.fetched_ms_ago().or(stored_age_ms) {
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
