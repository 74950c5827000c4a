//! Tells the source of a mirror from a cluster that has taken its place, and a deleted topic from a hidden one.

use super::{Source, Topic};
use crate::{
    Node,
    error::{Error, Result},
};
use highwater_broker::controller::machine::{Metadata, MirrorEdit};
use highwater_protocol::{
    api::MirrorState,
    types::{TopicId, TopicName},
};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn replaced() -> Error {
    Error::Invalid(
        "another cluster has taken the source's place, so this one may have the only copy of its records and users; keep \
         them with `highwater mirror promote --force`"
            .into(),
    )
}

impl Source {
    /// Connects to the source of a mirror, and stores its id. Fails if another cluster has taken its place. Even one that
    /// was restored from it gives its offsets to other records.
    pub(crate) async fn connect_mirror(node: &Node, name: &str, url: &str) -> Result<Self> {
        let source = Self::connect(node, url).await?;
        let metadata = node.metadata();
        let link = metadata.mirrors.links.get(name).filter(|link| MirrorState::from(link.state).is_mirror());
        let Some((link, highwater)) = link.zip(source.as_highwater()).filter(|_| node.can_rejoin()) else {
            return Ok(source);
        };
        if link.peer_id == highwater.cluster_id {
            return Ok(source);
        }

        if link.peer_id != 0 && metadata.mirrors.attached_to(name).next().is_some() {
            return Err(replaced());
        }
        node.edit(name, MirrorEdit::IdentifySource(highwater.cluster_id, link.since)).await?;
        Ok(source)
    }

    /// Returns the topics of a mirror that are missing from the source's list, but are not known to be deleted there.
    pub(crate) async fn hidden_originals(
        &self,
        metadata: &Metadata,
        mirror: &str,
        listed: &[Topic],
    ) -> Result<Vec<TopicName>> {
        let listed = BTreeSet::from_iter(listed.iter().map(|topic| topic.id).chain([TopicId::default()]));
        let unlisted = metadata.mirrors.attached_to(mirror).filter(|(_, linked)| !listed.contains(&linked.source_id));
        let unlisted = unlisted.filter_map(|(id, linked)| Some((linked.source_id, metadata.name_of(id)?.clone())));
        let mut unlisted: BTreeMap<_, _> = unlisted.collect();
        if unlisted.is_empty() {
            return Ok(Vec::new());
        }

        match self {
            Self::Highwater(source) => {
                let existing = source.existing_topics(unlisted.keys().copied().collect()).await?;
                unlisted.retain(|id, _| existing.contains(id));
            }
            Self::Kafka(source) => {
                let named = source.topics(Some(unlisted.values().cloned().collect())).await?;
                unlisted
                    .retain(|_, name| named.iter().any(|topic| topic.name == name.as_str() && topic.error.is_some()));
            }
        }
        Ok(unlisted.into_values().collect())
    }
}
