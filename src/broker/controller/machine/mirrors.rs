//! The mirrors in the metadata: the links to other clusters, and the topics that they copy. `mirror_edit` and
//! its submodules change them.

use super::Metadata;
use highwater_protocol::types::{
    GroupName, TopicId, TopicName, is_zero,
    mirror::{Binary, MirrorConfig, MirrorRole, MirrorState},
    settings::queue_setting,
};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::ops::Not;

/// All mirrors of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mirrors {
    /// Whether the cluster has ever had a mirror. Until then, no partition can have another role than primary.
    #[serde(rename = "u")]
    pub is_used: bool,
    /// The links, by name.
    #[serde(rename = "l")]
    pub links: OrdMap<String, Link>,
    /// The topics that belong to a link, by their ids in this cluster.
    #[serde(rename = "t")]
    pub topics: OrdMap<TopicId, LinkedTopic>,
}

/// The link of one mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Link {
    /// The config.
    #[serde(rename = "c")]
    pub config: MirrorConfig,
    /// The state.
    #[serde(rename = "s")]
    pub state: LinkState,
    /// The version of the metadata that has set the state. It numbers a switchover.
    #[serde(rename = "v")]
    pub since: u64,
    /// The number of promotions in either cluster. The one that knows of more is the primary.
    #[serde(rename = "e")]
    pub epoch: u64,
    /// The time up to which losses are acknowledged, in milliseconds since 1970.
    #[serde(rename = "a")]
    pub acknowledged_ms: u64,
    /// The users, ACLs and quotas that follow the source, each as the encoded change that removes it.
    #[serde(rename = "k")]
    pub security: OrdSet<Binary>,
    /// The time after which the current switchover is cancelled, in milliseconds; 0 if it has none.
    #[serde(rename = "d", skip_serializing_if = "is_zero")]
    pub timeout_ms: u64,
    /// The number of the other cluster's last switchover that has ended without a promotion.
    #[serde(rename = "x", skip_serializing_if = "is_zero")]
    pub cancelled_attempt: u64,
    /// Why the last switchover has cancelled itself, until the state changes again.
    #[serde(rename = "r", skip_serializing_if = "Option::is_none")]
    pub cancel_reason: Option<String>,
    /// Whether this cluster was the primary once, so that clients may still take it for that.
    #[serde(rename = "p", skip_serializing_if = "Not::not")]
    pub was_primary: bool,
    /// A time by which the topics have all that the source had, in milliseconds since 1970; 0 if none is known. It is
    /// stored only while the copy is behind.
    #[serde(rename = "o", skip_serializing_if = "is_zero")]
    pub copied_ms: u64,
    /// The id of the other cluster; 0 if it is unknown, or Kafka.
    #[serde(rename = "i", skip_serializing_if = "is_zero")]
    pub peer_id: u64,
    /// While the link is draining, whether it has only stopped leasing jobs so far.
    #[serde(rename = "w", skip_serializing_if = "Not::not")]
    pub keeps_writers: bool,
}

/// The state of a link; see [`MirrorState`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkState {
    /// Records are copied.
    #[default]
    #[serde(rename = "m")]
    Mirroring,
    /// Nothing is copied.
    #[serde(rename = "p")]
    Paused,
    /// The source is being drained.
    #[serde(rename = "s")]
    SwitchingOver,
    /// The other cluster's switchover with this number drains this cluster.
    #[serde(rename = "d")]
    Draining(u64),
    /// The topics are writable.
    #[serde(rename = "w")]
    Promoted {
        /// Whether the source was not drained first.
        #[serde(rename = "f")]
        is_forced: bool,
        /// Whether the other cluster knows that it is the mirror.
        #[serde(rename = "r")]
        is_reversed: bool,
    },
}

impl LinkState {
    /// Whether topics, offsets and users follow the source now.
    pub fn is_following(self) -> bool {
        matches!(self, Self::Mirroring | Self::SwitchingOver)
    }
}

impl From<LinkState> for MirrorState {
    fn from(state: LinkState) -> Self {
        match state {
            LinkState::Mirroring => Self::Mirroring,
            LinkState::Paused => Self::Paused,
            LinkState::SwitchingOver => Self::SwitchingOver,
            LinkState::Draining(_) => Self::Draining,
            LinkState::Promoted { is_reversed: false, .. } => Self::Promoted,
            LinkState::Promoted { is_reversed: true, .. } => Self::Reversed,
        }
    }
}

/// A topic of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkedTopic {
    /// The link's name.
    #[serde(rename = "l")]
    pub link: String,
    /// The topic's id in the other cluster; the default if that lacked the topic when it became the primary.
    #[serde(rename = "i")]
    pub source_id: TopicId,
    /// The names of the settings that follow the source.
    #[serde(rename = "s")]
    pub settings: OrdSet<String>,
    /// A checksum of the source's settings, when they were last copied.
    #[serde(rename = "c")]
    pub settings_checksum: u32,
    /// Whether the topic had its own producers before it became a mirror.
    #[serde(rename = "p")]
    pub was_primary: bool,
    /// Why the topic no longer has its link's state.
    #[serde(rename = "d")]
    pub detached: Option<Detached>,
    /// The records that are still to be copied from a side topic. Until then, the topic is a mirror in any state.
    #[serde(rename = "h", skip_serializing_if = "Option::is_none")]
    pub history: Option<SharedHistory>,
    /// The id that each queue has at the source, by the name of its setting. It is stored from feature level 5 on.
    #[serde(rename = "q", skip_serializing_if = "OrdMap::is_empty")]
    pub queue_ids: OrdMap<String, u64>,
}

/// The records that a side topic shares with the source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedHistory {
    /// The side topic.
    #[serde(rename = "t")]
    pub side_topic: TopicId,
    /// The offset at which they end in each partition.
    #[serde(rename = "e", default)]
    pub ends: Vec<u64>,
}

/// The state of a topic that has left its link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Detached {
    /// It was promoted alone.
    #[serde(rename = "w")]
    Promoted,
    /// It was renamed, and keeps each partition's records from these offsets on.
    #[serde(rename = "a")]
    SetAside(Vec<u64>),
}

impl Mirrors {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a topic's entry, with its link.
    pub fn find(&self, topic: TopicId) -> Option<(&LinkedTopic, &Link)> {
        let linked = self.topics.get(&topic)?;
        Some((linked, self.links.get(&linked.link)?))
    }

    /// Iterates over a link's topics.
    pub fn topics_of<'a>(&'a self, link: &'a str) -> impl Iterator<Item = (TopicId, &'a LinkedTopic)> {
        self.topics.iter().filter(move |(_, linked)| linked.link == link).map(|(id, linked)| (*id, linked))
    }

    /// Iterates over the topics that have their link's state.
    pub fn attached_to<'a>(&'a self, link: &'a str) -> impl Iterator<Item = (TopicId, &'a LinkedTopic)> {
        self.topics_of(link).filter(|(_, linked)| linked.detached.is_none())
    }

    /// Returns a topic's state, if it belongs to a link.
    pub fn state_of(&self, topic: TopicId) -> Option<MirrorState> {
        let (linked, link) = self.find(topic)?;
        Some(match linked.detached {
            None => link.state.into(),
            Some(Detached::Promoted) => MirrorState::Promoted,
            Some(Detached::SetAside(_)) => MirrorState::SetAside,
        })
    }

    /// Returns the role that a topic's partitions are to have. Those that are draining go on to [`MirrorRole::Mirror`].
    pub fn role_of(&self, topic: TopicId) -> MirrorRole {
        match self.state_of(topic) {
            Some(_) if self.topics[&topic].history.is_some() => MirrorRole::Mirror,
            Some(MirrorState::Draining) if !self.pauses_leases(topic) => MirrorRole::Draining,
            Some(state) if state.is_mirror() => MirrorRole::Mirror,
            _ => MirrorRole::Primary,
        }
    }

    /// Whether a mirror has created a topic, which has never taken writes.
    pub fn is_new_copy(&self, topic: TopicId) -> bool {
        self.role_of(topic) == MirrorRole::Mirror
            && self.topics.get(&topic).is_some_and(|linked| !linked.was_primary || linked.history.is_some())
    }

    /// Whether a topic takes writes, but leases no further jobs: the first step of the other cluster's switchover.
    pub fn pauses_leases(&self, topic: TopicId) -> bool {
        self.find(topic).is_some_and(|(linked, link)| linked.detached.is_none() && link.keeps_writers)
    }

    /// Whether a link has set aside records that the other cluster lacks.
    pub fn has_side_topics(&self, link: &str) -> bool {
        self.topics_of(link).any(|(_, linked)| matches!(linked.detached, Some(Detached::SetAside(_))))
    }

    /// Returns the link because of which a former primary, or one that is draining, must not create a topic of this name.
    pub fn reserving_link(&self, topic: &TopicName) -> Option<&str> {
        let reserves = |link: &Link| {
            let has_stopped_writers = match link.state {
                // The id is stored from feature level 5 on.
                LinkState::Draining(_) => link.peer_id != 0 && !link.keeps_writers,
                state => link.was_primary && MirrorState::from(state).is_mirror(),
            };
            has_stopped_writers && link.config.selects(topic.as_str())
        };
        self.links.iter().find(|(_, link)| !topic.is_reserved() && reserves(link)).map(|(name, _)| name.as_str())
    }

    /// Whether a setting of a topic follows the other cluster now.
    pub fn follows_setting(&self, topic: TopicId, name: &str) -> bool {
        self.role_of(topic) != MirrorRole::Primary
            && self.topics.get(&topic).is_some_and(|it| it.settings.contains(name))
    }

    /// Whether a work queue of a topic follows the other cluster now.
    pub fn follows_queue(&self, topic: TopicId, group: &GroupName) -> bool {
        self.topics.contains_key(&topic) && self.follows_setting(topic, &queue_setting(group))
    }
}

impl Metadata {
    /// Describes why a topic takes no records; `None` unless it is a mirror, or is being drained for one.
    pub fn read_only_reason(&self, topic: TopicId) -> Option<String> {
        let (link, name) = (&self.mirrors.topics.get(&topic)?.link, self.name_of(topic)?);
        match self.mirrors.role_of(topic) {
            MirrorRole::Primary => None,
            MirrorRole::Draining => {
                Some(format!("topic {name} is being switched over to another cluster by mirror {link}"))
            }
            MirrorRole::Mirror if self.mirrors.state_of(topic).is_some_and(|state| !state.is_mirror()) => Some(
                format!("topic {name} is read-only until mirror {link} has copied its history from its side topic"),
            ),
            MirrorRole::Mirror => Some(format!(
                "topic {name} is a read-only copy in mirror {link}; use the source cluster, or run \
                 `highwater mirror promote {link}`"
            )),
        }
    }
}
