//! Changes the offsets that consumer groups have in this cluster, without the source.

use super::groups::{CONCURRENT_GROUPS_MAX, at_log_start, offset_ranges, send};
use crate::{
    Node,
    error::{Error, Result},
    source::{Protocol, Url},
};
use futures_util::{StreamExt as _, stream};
use highwater_broker::controller::machine::Link;
use highwater_client::{GroupCoordinator, StateCopier};
use highwater_protocol::{
    api::{CommitOffset, DeleteOffsets, MirrorOffsets, OffsetCopyMode},
    copy::Copier,
    types::{GroupName, TopicId, TopicName},
};
use std::collections::BTreeSet;

/// Whether the groups store the source's offsets beside their own.
pub(crate) fn follows_source(node: &Node, link: &Link) -> bool {
    let url = Url::parse(&link.config.source, &node.service.secrets_dir);
    node.can_rejoin() && url.is_ok_and(|url| url.protocol == Protocol::Highwater)
}

/// Whether a promotion undoes what groups have committed here. Without a reverse link, they may have moved here early.
pub(crate) fn restores_offsets(node: &Node, link: &Link) -> bool {
    link.config.reverse.is_some() && follows_source(node, link)
}

/// Gives the groups the offsets with which they continue in these topics, or in all, after a promotion.
pub(crate) async fn prepare_promotion(node: &Node, name: &str, link: &Link, topics: &[TopicName]) -> Result<()> {
    if !follows_source(node, link) {
        return Ok(());
    }
    let (metadata, restores) = (node.metadata(), restores_offsets(node, link));
    let is_promoted =
        |id: &TopicId| topics.is_empty() || metadata.name_of(*id).is_some_and(|name| topics.contains(name));
    let promoted: BTreeSet<_> = metadata.mirrors.attached_to(name).map(|(id, _)| id).filter(is_promoted).collect();
    let has_set_results_aside = link.was_primary && metadata.mirrors.has_side_topics(name);

    for_all_groups(node, async |group, mut offsets| {
        offsets.retain(|offset| promoted.contains(&offset.topic));
        let change = async |offsets, mode, takes_over| {
            send(node, MirrorOffsets { group: group.clone(), version: metadata.version, takes_over, offsets, mode })
                .await
        };
        let own = change(offsets.clone(), OffsetCopyMode::Promote, restores).await?;

        // The source has no offsets in their place. A group that it does not know at all may have moved here for good.
        let is_known = own.len() < offsets.len();
        if restores && !own.is_empty() && (is_known || has_set_results_aside) {
            let starts = log_starts(node, &own).await?;
            change(starts.clone(), OffsetCopyMode::Follow, true).await?;
            change(starts, OffsetCopyMode::Promote, true).await?;
        }
        Ok(())
    })
    .await
}

/// Moves the groups' offsets from a side topic to its successor, but none above the partition's entry in `ends`. Those of a
/// former primary become the log start, since the results of their work may have been set aside.
pub(super) async fn carry_over(node: &Node, side_topic: TopicId, successor: TopicId, ends: &[u64]) -> Result<()> {
    let was_primary = node.metadata().mirrors.topics.get(&successor).is_some_and(|linked| linked.was_primary);
    let carry = |offset: CommitOffset| {
        let end = ends.get(offset.partition as usize)?;
        Some(CommitOffset { topic: successor, offset: offset.offset.min(*end), ..offset })
    };
    for_all_groups(node, async |group, mut offsets| {
        offsets.retain(|offset| offset.topic == side_topic);
        let partitions: Vec<_> = offsets.iter().map(|offset| (side_topic, offset.partition)).collect();
        let mut offsets: Vec<_> = offsets.into_iter().filter_map(carry).collect();
        if was_primary {
            offsets = log_starts(node, &offsets).await?;
        }
        // With this version, they replace nothing that has come from the source.
        let mode = OffsetCopyMode::Keep;
        send(node, MirrorOffsets { group: group.clone(), version: 0, takes_over: false, offsets, mode }).await?;

        // They would show a loss once the side topic is trimmed. A group that has members keeps them.
        if !partitions.is_empty() {
            let coordinator = GroupCoordinator::new(node.client.admin(), group.clone());
            let _ = coordinator.request(DeleteOffsets { group, partitions }.into()).await;
        }
        Ok(())
    })
    .await
}

async fn log_starts(node: &Node, offsets: &[CommitOffset]) -> Result<Vec<CommitOffset>> {
    let ranges = offset_ranges(node, offsets).await;
    let starts: Option<_> = offsets.iter().map(|offset| at_log_start(offset, &ranges)).collect();
    starts.ok_or_else(|| Error::local("a partition has no leader"))
}

/// Calls `change` with the offsets of each group. Continues after a failure, and returns the first.
async fn for_all_groups(node: &Node, change: impl AsyncFn(GroupName, Vec<CommitOffset>) -> Result<()>) -> Result<()> {
    let admin = node.client.admin();
    let listing = admin.groups().await.map_err(Error::local)?;
    let mut result =
        if listing.homes_missing.is_empty() { Ok(()) } else { Err(Error::local("a group coordinator is unavailable")) };

    let change_one = async |group: GroupName| {
        let state = StateCopier(&admin, Copier::Mirror).export_group(group.clone()).await.map_err(Error::local)?;
        change(group, state.offsets).await
    };
    let groups = listing.groups.into_iter().map(|summary| summary.group).filter(|group| !group.is_reserved());
    let mut results = stream::iter(groups).map(change_one).buffer_unordered(CONCURRENT_GROUPS_MAX);
    while let Some(changed) = results.next().await {
        result = result.and(changed);
    }
    result
}
