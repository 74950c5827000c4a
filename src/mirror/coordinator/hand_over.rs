//! The exchange of roles between two Highwater clusters. The mirror drives every step, and each is safe to repeat.
//!
//! ```text
//!  mirror                                source
//!  SwitchingOver ── Drain ─────────────▶ Draining: no writes and no new leases; its partitions seal themselves
//!  has all records, queues and offsets
//!  Promoted      ── Demote ────────────▶ Mirroring
//!  Reversed
//! ```
//! A failover begins at `Promoted`. A cancelled switchover sends `Reopen`.
//!
//! **Invariant:** in a switchover, the mirror is promoted only after every partition of the source is sealed for this
//! attempt and copied, so the two clusters never take writes or deliver jobs at the same time.

use super::{Mirror, groups, security, topics};
use crate::{
    error::{Error, Result, list},
    status::{self, Outcome},
};
use highwater_broker::controller::machine::{LinkState, MirrorEdit};
use highwater_protocol::api::{HandOver, MirrorChange, MirrorConfig, MirroredTopic};
use highwater_util::MirrorBug;

/// Takes the next step that the mirror's state calls for.
pub(super) async fn step(mirror: &Mirror<'_>) -> Result<Outcome> {
    let Mirror { node, name, link, .. } = *mirror;
    let Some(source) = mirror.source.as_highwater() else { return Ok(Outcome::default()) };
    match link.state {
        LinkState::SwitchingOver => return switch_over(mirror).await,
        LinkState::Promoted { is_forced, is_reversed: false } => {
            source.alter(name, MirrorChange::Demote(hand_over(mirror)?)).await?;
            node.edit(name, MirrorEdit::SetState(LinkState::Promoted { is_forced, is_reversed: true }, link.since))
                .await?;
        }
        LinkState::Mirroring | LinkState::Paused => {
            // A coordinator with stale metadata must not cancel a later attempt.
            if let Some(attempt) =
                source.describe(name, None).await?.draining_for.filter(|attempt| *attempt < link.since)
            {
                source.alter(name, MirrorChange::Reopen(attempt)).await?;
            }
        }
        _ => {}
    }
    Ok(Outcome::default())
}

async fn switch_over(mirror: &Mirror<'_>) -> Result<Outcome> {
    let Mirror { node, name, link, .. } = *mirror;
    let source = mirror.source.as_highwater().expect("the caller has checked the protocol");
    let drained = hand_over(mirror)?;
    source.alter(name, MirrorChange::Drain(drained.clone())).await?;

    // The drained topics have their final settings and partitions now.
    let outcome = topics::copy(mirror).await?;
    if !outcome.problems.is_empty() || hand_over(mirror)?.topics != drained.topics {
        return Ok(outcome);
    }
    let status = status::gather(node, name).await?;
    let metadata = node.metadata();
    let is_drained = |name: &str, partitions: usize| {
        let is_copied = |topic: &MirroredTopic| topic.partitions.iter().all(|it| it.drained_for == Some(link.since));
        status.topics.iter().any(|topic| topic.name == name && topic.partitions.len() == partitions && is_copied(topic))
    };
    let attached =
        metadata.mirrors.attached_to(name).filter_map(|(id, _)| metadata.name_of(id).zip(metadata.topic(id)));
    let waiting: Vec<_> = attached
        .filter(|(name, topic)| !is_drained(name.as_str(), topic.partitions.len()))
        .map(|(name, _)| name)
        .collect();
    if !waiting.is_empty() && !MirrorBug::PromotedBeforeDrained.is_injected() {
        let note = format!("waiting for the last records, open transactions and leased jobs of: {}", list(waiting));
        return Ok(Outcome { problems: Vec::new(), notes: vec![note] });
    }

    copy_final_state(mirror).await?;
    node.edit(name, MirrorEdit::SetState(LinkState::Promoted { is_forced: false, is_reversed: false }, link.since))
        .await?;
    Ok(Outcome::default())
}

/// Copies the group offsets and the users for the last time before a promotion.
pub(crate) async fn copy_final_state(mirror: &Mirror<'_>) -> Result<Outcome> {
    // This raises the metadata's version, so that no offsets that were read earlier can replace the final ones.
    mirror.node.edit(mirror.name, MirrorEdit::Acknowledge(0)).await?;
    security::Copier::default().copy(mirror).await?;
    groups::Copier::default().copy(mirror, true).await
}

/// Returns the config of the mirror that the source becomes.
pub(crate) fn reversed(config: &MirrorConfig) -> Result<MirrorConfig> {
    let missing = "the mirror lacks the URL at which the source reaches this cluster; set it with `highwater mirror alter --reverse`";
    let mut reversed = config.clone();
    reversed.source = config.reverse.clone().ok_or_else(|| Error::Invalid(missing.into()))?;
    reversed.reverse = Some(config.source.clone());
    Ok(reversed)
}

fn hand_over(mirror: &Mirror<'_>) -> Result<HandOver> {
    let metadata = mirror.node.metadata();
    let topics = metadata.mirrors.attached_to(mirror.name).map(|(id, linked)| (linked.source_id, id)).collect();
    Ok(HandOver {
        config: reversed(&mirror.link.config)?,
        epoch: mirror.link.epoch,
        attempt: mirror.link.since,
        topics,
    })
}
