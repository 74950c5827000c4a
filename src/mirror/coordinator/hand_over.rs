//! The exchange of roles between two Highwater clusters. The mirror drives every step, and each is safe to repeat.
//!
//! ```text
//!  mirror                                source
//!  SwitchingOver ── first Drain ───────▶ Draining: no new leases
//!  sees no leases ── Drain ────────────▶ no writes either; its partitions seal themselves
//!  has all records, queues and offsets
//!                ── final Drain ───────▶ gives up its timeout
//!  Promoted      ── Demote ────────────▶ Mirroring
//!  Reversed
//! ```
//! `switchover` has the steps up to `Promoted`, where a failover begins. A cancelled switchover sends `Reopen`.

use super::{Mirror, groups, security};
use crate::{
    error::{Error, Result},
    status::Outcome,
};
use highwater_broker::controller::machine::{LinkState, MirrorEdit};
use highwater_protocol::{
    api::{HandOver, MirrorChange, MirrorConfig, MirrorSource},
    types::TopicName,
};

/// Takes the next step that the mirror's state calls for.
pub(super) async fn step(mirror: &Mirror<'_>) -> Result<Outcome> {
    let Mirror { node, name, link, .. } = *mirror;
    let Some(source) = mirror.source.as_highwater() else { return Ok(Outcome::default()) };
    match link.state {
        LinkState::Promoted { is_forced, is_reversed: false } => {
            source.alter(name, MirrorChange::Demote(hand_over(mirror)?)).await?;
            node.edit(name, MirrorEdit::SetState(LinkState::Promoted { is_forced, is_reversed: true }, link.since))
                .await?;
        }
        LinkState::Mirroring | LinkState::Paused => {
            let described = source.describe(name, None).await?;
            // A coordinator with stale metadata must not cancel a later attempt.
            if let Some(attempt) = draining_for(mirror, &described).filter(|attempt| *attempt < link.since) {
                source.alter(name, MirrorChange::Reopen(attempt)).await?;
            }
            adopt_epoch(mirror, &described).await?;
        }
        _ => {}
    }
    Ok(Outcome::default())
}

/// Returns the number of this cluster's switchover for which the source is draining. It may have other mirrors.
pub(super) fn draining_for(mirror: &Mirror<'_>, source: &MirrorSource) -> Option<u64> {
    source.draining_for.filter(|_| [0, mirror.node.service.broker.cluster_id()].contains(&source.peer_id))
}

/// Learns of the promotions before this mirror was created, so that its own promotion is the latest.
pub(crate) async fn adopt_epoch(mirror: &Mirror<'_>, source: &MirrorSource) -> Result<()> {
    let own = mirror.node.metadata().mirrors.links.get(mirror.name).map(|link| (link.state, link.epoch));
    if own.is_some_and(|(state, epoch)| state == LinkState::Mirroring && epoch < source.epoch)
        && mirror.node.can_rejoin()
    {
        mirror.node.edit(mirror.name, MirrorEdit::AdoptEpoch(source.epoch)).await?;
    }
    Ok(())
}

/// Copies the users, and the group offsets in these topics or in all, for the last time before a promotion.
pub(crate) async fn copy_final_state(mirror: &Mirror<'_>, topics: &[TopicName]) -> Result<Outcome> {
    // This raises the metadata's version, so that no offsets that were read earlier can replace the final ones.
    mirror.node.edit(mirror.name, MirrorEdit::Acknowledge(0)).await?;
    security::Copier::default().copy(mirror).await?;
    groups::copy_final(mirror, topics).await
}

/// Returns the config of the mirror that the source becomes.
pub(crate) fn reversed(config: &MirrorConfig) -> Result<MirrorConfig> {
    let missing = "the mirror lacks the URL at which the source reaches this cluster; set it with `highwater mirror alter --reverse`";
    let mut reversed = config.clone();
    reversed.source = config.reverse.clone().ok_or_else(|| Error::Invalid(missing.into()))?;
    reversed.reverse = Some(config.source.clone());
    Ok(reversed)
}

pub(super) fn hand_over(mirror: &Mirror<'_>) -> Result<HandOver> {
    let metadata = mirror.node.metadata();
    let topics = metadata.mirrors.attached_to(mirror.name).map(|(id, linked)| (linked.source_id, id)).collect();
    Ok(HandOver {
        config: reversed(&mirror.link.config)?,
        epoch: mirror.link.epoch,
        attempt: mirror.link.since,
        topics,
        cluster_id: mirror.node.service.broker.cluster_id(),
        ..HandOver::default()
    })
}
