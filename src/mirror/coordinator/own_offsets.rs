//! Changes the offsets that consumer groups have in this cluster, without the source.

use super::groups::{CONCURRENT_GROUPS_MAX, send};
use crate::{
    Node,
    error::{Error, Result},
    source::{Protocol, Url},
};
use futures_util::{StreamExt as _, stream};
use highwater_broker::controller::machine::Link;
use highwater_client::StateCopier;
use highwater_protocol::{
    api::{CommitOffset, MirrorOffsets, OffsetCopyMode},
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

/// Ends the following of the source's offsets in these topics, or in all, and restores them if the mirror is a standby.
pub(crate) async fn prepare_promotion(node: &Node, name: &str, link: &Link, topics: &[TopicName]) -> Result<()> {
    if !follows_source(node, link) {
        return Ok(());
    }
    let metadata = node.metadata();
    let is_promoted =
        |id: &TopicId| topics.is_empty() || metadata.name_of(*id).is_some_and(|name| topics.contains(name));
    let promoted: BTreeSet<_> = metadata.mirrors.attached_to(name).map(|(id, _)| id).filter(is_promoted).collect();

    change_all(node, |group, mut offsets| {
        offsets.retain(|offset| promoted.contains(&offset.topic));
        let (takes_over, mode) = (restores_offsets(node, link), OffsetCopyMode::Promote);
        MirrorOffsets { group, version: metadata.version, takes_over, offsets, mode }
    })
    .await
}

/// Gives the groups their offsets of a side topic in its successor, but none above the partition's entry in `ends`.
pub(super) async fn carry_over(node: &Node, side_topic: TopicId, successor: TopicId, ends: &[u64]) -> Result<()> {
    let carry = |offset: CommitOffset| {
        let end = ends.get(offset.partition as usize).filter(|_| offset.topic == side_topic)?;
        Some(CommitOffset { topic: successor, offset: offset.offset.min(*end), ..offset })
    };
    change_all(node, |group, offsets| {
        let offsets = offsets.into_iter().filter_map(carry).collect();
        // With this version, they replace nothing that has come from the source.
        MirrorOffsets { group, version: 0, takes_over: false, offsets, mode: OffsetCopyMode::Keep }
    })
    .await
}

/// Sends each group the request that `change` makes of its offsets. Continues after a failure, and returns the first.
async fn change_all(node: &Node, change: impl Fn(GroupName, Vec<CommitOffset>) -> MirrorOffsets) -> Result<()> {
    let admin = node.client.admin();
    let listing = admin.groups().await.map_err(Error::local)?;
    let mut result =
        if listing.homes_missing.is_empty() { Ok(()) } else { Err(Error::local("a group coordinator is unavailable")) };

    let change_one = async |group: GroupName| {
        let state = StateCopier(&admin, Copier::Mirror).export_group(group.clone()).await.map_err(Error::local)?;
        send(node, change(group, state.offsets)).await.map(drop)
    };
    let groups = listing.groups.into_iter().map(|summary| summary.group).filter(|group| !group.is_reserved());
    let mut results = stream::iter(groups).map(change_one).buffer_unordered(CONCURRENT_GROUPS_MAX);
    while let Some(changed) = results.next().await {
        result = result.and(changed);
    }
    result
}
