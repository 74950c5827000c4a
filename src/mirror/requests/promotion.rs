//! Makes a mirror's topics writable: after checking that nothing is left behind, by a switchover, or by force.

use super::{
    check::{old_source_note, omissions},
    offsets, plans, require,
};
use crate::{
    COMMAND_TIMEOUT, Node, POLL_INTERVAL,
    coordinator::{
        Mirror, groups, hand_over, own_offsets, security, switchover,
        topics::{self, Surveyed},
    },
    error::{Error, Result, list},
    source::{Groups, Source},
    status,
};
use highwater_broker::controller::machine::{Link, LinkState, MirrorEdit};
use highwater_protocol::{
    api::{MirrorPlan, MirrorState, MirrorStatus, MirroredPartition, MirroredTopic, Promotion, PromotionMode},
    clock,
    limits::MIRROR_REJOIN_SINCE,
    types::{TopicId, TopicName},
};
use std::time::Duration;

/// Time for which the source must not have changed.
const QUIET_MS: u64 = 3_000;
/// Longest time that a promotion waits for the source to be seen quiet.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// The timeouts that a switchover may have, in milliseconds.
const SWITCHOVER_TIMEOUTS_MS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;
/// Longest time that a promotion waits for the partitions to take writes.
const WRITABLE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn promote(node: &Node, name: &str, link: &Link, promotion: Promotion) -> Result<MirrorPlan> {
    let Promotion { mode, topics, dry_run, .. } = &promotion;
    match promotion.timeout_ms {
        Some(ms) if !SWITCHOVER_TIMEOUTS_MS.contains(&ms) || *mode != PromotionMode::Switchover => {
            return Err(Error::Invalid("only a switchover has a timeout, which must be between 1s and 1d".into()));
        }
        Some(_) => node.service.controller.ensure_feature_level(MIRROR_REJOIN_SINCE, COMMAND_TIMEOUT).await?,
        None => {}
    }
    let state = MirrorState::from(link.state);
    let is_forced = *mode == PromotionMode::Forced;
    let mut plan = MirrorPlan::default();
    let mut status = status::gather(node, name).await?;
    let mut status_notes = std::mem::take(&mut status.notes);
    status_notes.extend(status.problems.drain(..).filter(|_| is_forced));
    plan.topics = select(status, topics)?;

    // Forcing a promotion again decides against another cluster that has been promoted too.
    let is_repeated = is_forced && topics.is_empty() && matches!(link.state, LinkState::Promoted { .. });
    let is_done = match topics.is_empty() {
        true => matches!(link.state, LinkState::Promoted { .. }),
        false => plan.topics.iter().all(|topic| !topic.state.is_mirror() && topic.state != MirrorState::Draining),
    };
    if is_done && !is_repeated {
        plan.topics.clear();
        plan.notes.push("the topics have been promoted already".into());
        if *mode == PromotionMode::Switchover {
            plan.notes.push("this cluster is the primary; to switch back, run the command on the other one".into());
        }
        return Ok(plan);
    }
    if !topics.is_empty() && (*mode == PromotionMode::Switchover || (link.config.reverse.is_some() && !is_forced)) {
        return Err(Error::Invalid(format!("mirror {name} can be reversed, and so is promoted as a whole")));
    }

    match mode {
        PromotionMode::Forced => {
            plan.notes = plans::describe_failover(node, (name, link), &plan.topics, topics.is_empty()).await
        }
        PromotionMode::Switchover if state == MirrorState::SwitchingOver => return Ok(plan),
        _ => {
            require(name, link, "promote", state == MirrorState::Mirroring)?;
            let advice = |error| Error::Invalid(format!("{error}; if the source is lost, add --force"));
            let source = Source::connect_mirror(node, name, &link.config.source).await.map_err(advice)?;
            check(&Mirror { node, name, link, source: &source }, &promotion, &mut plan).await.map_err(|error| {
                match error {
                    Error::Unavailable(_) => advice(error),
                    other => other,
                }
            })?;
        }
    }
    let new_notes: Vec<_> = status_notes.into_iter().filter(|note| !plan.notes.contains(note)).collect();
    plan.notes.extend(new_notes);
    if own_offsets::restores_offsets(node, link) && state.is_mirror() {
        plan.notes.push("groups get the source's offsets, whatever they have committed on this cluster".into());
    }
    plan.notes.extend(omissions(node, &link.config));
    if *dry_run || !plan.blockers.is_empty() {
        return Ok(plan);
    }

    if *mode != PromotionMode::Switchover && state.is_mirror() {
        match own_offsets::prepare_promotion(node, name, link, topics).await {
            Err(error) if is_forced => plan.notes.push(format!(
                "groups that have committed on this cluster may keep those offsets, and skip records: {error}"
            )),
            result => result?,
        }
    }

    let edit = match mode {
        PromotionMode::Switchover if node.can_rejoin() => {
            MirrorEdit::SwitchOver(promotion.timeout_ms.unwrap_or(switchover::TIMEOUT_MS_DEFAULT), link.since)
        }
        PromotionMode::Switchover => MirrorEdit::SetState(LinkState::SwitchingOver, link.since),
        _ if topics.is_empty() => {
            MirrorEdit::SetState(LinkState::Promoted { is_forced, is_reversed: false }, link.since)
        }
        _ => MirrorEdit::PromoteTopics(plan.topics.iter().map(|topic| id_of(node, topic)).collect::<Result<_>>()?),
    };
    node.edit(name, edit).await?;
    tracing::info!(mirror = name, ?mode, topics = plan.topics.len(), "promoting mirror");
    if *mode != PromotionMode::Switchover {
        plan.notes.extend(wait_until_writable(node, name, topics).await);
    }
    Ok(plan)
}

/// Returns the named topics of a mirror, or all that have its state.
pub(super) fn select(status: MirrorStatus, names: &[TopicName]) -> Result<Vec<MirroredTopic>> {
    if let Some(name) = names.iter().find(|name| status.topics.iter().all(|topic| topic.name != name.as_str())) {
        return Err(Error::Invalid(format!("mirror {} has no topic {name}", status.name)));
    }
    let is_selected = |topic: &MirroredTopic| match names {
        [] => topic.state == status.state,
        _ => names.iter().any(|name| name.as_str() == topic.name),
    };
    Ok(status.topics.into_iter().filter(is_selected).collect())
}

pub(super) fn id_of(node: &Node, topic: &MirroredTopic) -> Result<TopicId> {
    let id = topic.name.parse::<TopicName>().ok().and_then(|name| Some(node.metadata().topics.get(&name)?.id));
    id.ok_or_else(|| Error::Invalid(format!("topic {} has been deleted", topic.name)))
}

/// Fills in what stands in the way of a promotion that is not forced. If nothing does, copies the final offsets.
async fn check(mirror: &Mirror<'_>, promotion: &Promotion, plan: &mut MirrorPlan) -> Result<()> {
    let is_selected = |name: &str| promotion.topics.is_empty() || promotion.topics.iter().any(|it| it.as_str() == name);
    if promotion.mode == PromotionMode::Switchover {
        plans::check_switchover(mirror, promotion, plan).await?;
    } else {
        let started = clock::now();
        loop {
            let elapsed = clock::now() - started;
            plan.topics = select(status::gather(mirror.node, mirror.name).await?, &promotion.topics)?;
            plan.blockers = plan
                .topics
                .iter()
                .filter(|it| it.state.is_mirror())
                .filter_map(|it| find_blocker(it, elapsed))
                .collect();
            if plan.blockers.is_empty() || elapsed >= mirror.node.service.controller.delays().extend(CHECK_TIMEOUT) {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if !plan.blockers.is_empty() && !promotion.topics.is_empty() {
            plan.blockers.extend(offsets::find_delays(mirror, Duration::from_millis(QUIET_MS)).await?);
        }
    }

    for Surveyed { topic, edit } in topics::survey(mirror).await?.into_iter().filter(|it| is_selected(&it.topic.name)) {
        let is_reported =
            plan.topics.iter().any(|it| it.name == topic.name && it.partition_count as usize == topic.leaders.len());
        match edit {
            Err(error) => plan.blockers.push(format!("{}: {error}", topic.name)),
            Ok(_) if promotion.mode == PromotionMode::Switchover => {}
            Ok(None) if is_reported => {}
            Ok(_) => plan
                .blockers
                .push(format!("{}: it is new or has changed at the source; try again in a few seconds", topic.name)),
        }
    }

    let listed = mirror.source.topics(None).await?;
    let hidden = mirror.source.hidden_originals(&mirror.node.metadata(), mirror.name, &listed).await?;
    let hidden = hidden.iter().filter(|name| is_selected(name.as_str()));
    plan.blockers.extend(hidden.map(|name| format!("{name}: the mirror's user may no longer read it at the source")));

    plan.notes.extend(old_source_note(mirror.source).await?);
    security::check(mirror, &mut plan.blockers).await?;
    // A switchover waits for the transactions that hold offsets.
    let is_final = promotion.mode != PromotionMode::Switchover;
    let selection = groups::selection(mirror, &promotion.topics);
    let Groups { groups, error, .. } = mirror.source.groups(&selection, is_final).await?;
    if plan.blockers.is_empty() && !promotion.topics.is_empty() {
        plan.blockers.extend(offsets::wait_for_results(mirror, &groups).await?);
    }
    plan.blockers.extend(offsets::find_wrong_starts(mirror, &groups).await?);
    plan.notes.extend(offsets::size_limit_note(mirror, &groups, &plan.topics));
    plan.blockers.extend(error.map(|error| format!("the group offsets cannot be read: {error}")));
    let active = groups
        .iter()
        .filter(|it| it.has_members && it.offsets.iter().any(|at| plan.topics.iter().any(|it| it.name == at.topic)));
    let active = list(active.map(|group| &group.state.name));
    if !active.is_empty() {
        plan.notes.push(format!("these groups still have members at the source; what they consume from now on is delivered again here: {active}"));
    }
    if plan.blockers.is_empty() && !promotion.dry_run && promotion.mode != PromotionMode::Switchover {
        plan.notes.extend(hand_over::copy_final_state(mirror, &promotion.topics).await?.notes);
    }
    plan.notes
        .extend(security::denials_note(mirror, &plan.topics).filter(|_| promotion.mode == PromotionMode::Checked));
    Ok(())
}

/// Returns why a topic cannot be promoted, going by the fetches that began within `elapsed`.
fn find_blocker(topic: &MirroredTopic, elapsed: Duration) -> Option<String> {
    let blocker = |it: &MirroredPartition| match it.open_transactions.first() {
        _ if it.problem.is_some() => it.problem.clone(),
        _ if it.fetched_ms_ago.is_none_or(|ms| u128::from(ms) >= elapsed.as_millis()) => {
            Some("it cannot be compared with the source now".into())
        }
        _ if it.unchanged_ms < QUIET_MS => Some(
            "the source is still changing, or its last changes are held back; stop its producers and \
                 workers, or deny them access"
                .into(),
        ),
        _ if it.source_end != Some(it.end) => Some(format!("{} records are still to be copied", it.lag().unwrap_or(0))),
        Some((producer, offset)) => Some(format!(
            "producer {} has a transaction open since offset {offset}; wait until the source commits or aborts it",
            producer.0
        )),
        None => None,
    };
    if !topic.is_complete() {
        return Some(format!("{}: a partition has no leader in this cluster", topic.name));
    }
    topic.partitions.iter().find_map(|it| Some(format!("{}/{}: {}", topic.name, it.partition, blocker(it)?)))
}

/// Returns a note if not all partitions take writes in time. The promotion itself is complete.
async fn wait_until_writable(node: &Node, name: &str, topics: &[TopicName]) -> Option<String> {
    let is_ready = |it: &MirroredPartition| it.is_writable && it.open_transactions.is_empty();
    let wait = async {
        loop {
            let promoted = status::gather(node, name).await.and_then(|status| select(status, topics));
            if promoted.is_ok_and(|topics| {
                topics.iter().all(|topic| topic.is_complete() && topic.partitions.iter().all(is_ready))
            }) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let timed_out = node.service.controller.delays().timeout(WRITABLE_TIMEOUT, wait).await.is_err();
    timed_out.then(|| {
        "some partitions have no leader, or are copying their history from a side topic; they take writes after that".into()
    })
}
