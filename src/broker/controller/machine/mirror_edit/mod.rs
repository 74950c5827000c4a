//! The command that changes a mirror. It needs feature level 4.
//!
//! **Invariants**
//! - A mirrored topic is created together with its entry, so it never takes a record from a producer.
//! - Nothing follows the source once the link is paused or promoted, however late a command arrives.

mod hand_over;
mod side_topics;

pub use side_topics::Rejoin;

use super::{
    AlterTopic, ChangeSecurity, ControllerMachine, CreateTopic, Detached, Link, LinkState, LinkedTopic, Rejection,
    Reply, Topic,
};
use highwater_protocol::{
    limits,
    types::{
        NodeId, TopicId, TopicName,
        mirror::{Binary, HandOver, MirrorConfig, MirrorState},
        settings::parse_queue_setting,
    },
};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Number of the [`EditMirror`] command in the log.
pub const EDIT_MIRROR: u8 = 61;

/// A command that changes one mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EditMirror {
    /// The mirror's name.
    #[serde(rename = "n")]
    pub name: String,
    /// The change.
    #[serde(rename = "e")]
    pub edit: MirrorEdit,
}

/// A change of a mirror. Each is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorEdit {
    /// Adds the link.
    #[serde(rename = "c")]
    Create(MirrorConfig),
    /// Replaces the link's config.
    #[serde(rename = "g")]
    Configure(MirrorConfig),
    /// Removes the link. Its topics become ordinary ones.
    #[serde(rename = "d")]
    Delete,
    /// Sets the link's state, if its [`since`](Link::since) is still the given one.
    #[serde(rename = "s")]
    SetState(LinkState, u64),
    /// Acknowledges the losses up to this time, in milliseconds since 1970. It always raises the metadata's version.
    #[serde(rename = "a")]
    Acknowledge(u64),
    /// Creates a topic that mirrors the one with this id, whose settings have this checksum.
    #[serde(rename = "t")]
    AddTopic(CreateTopic, TopicId, u32),
    /// Gives a topic the source's settings and number of partitions.
    #[serde(rename = "f")]
    FollowTopic(FollowTopic),
    /// Makes single topics writable.
    #[serde(rename = "p")]
    PromoteTopics(Vec<TopicId>),
    /// Renames a topic, which keeps its partitions' records from these offsets on.
    #[serde(rename = "y")]
    SetAside(TopicId, TopicName, Vec<u64>),
    /// Changes the security state, and adds to and removes from [`Link::security`].
    #[serde(rename = "k")]
    FollowSecurity(ChangeSecurity, Vec<Binary>, Vec<Binary>),
    /// Stops the writers of these topics for the other cluster's switchover.
    #[serde(rename = "D")]
    Drain(HandOver),
    /// Cancels the other cluster's switchover with this number.
    #[serde(rename = "O")]
    Reopen(u64),
    /// Makes these topics mirrors of the other cluster's.
    #[serde(rename = "M")]
    Demote(HandOver),
    /// Begins a switchover with this timeout in milliseconds, if the link's `since` is still the second number. This
    /// change and the following ones need feature level 5.
    #[serde(rename = "S")]
    SwitchOver(u64, u64),
    /// Cancels this cluster's switchover with this number, for this reason.
    #[serde(rename = "C")]
    CancelSwitchover(u64, String),
    /// Cancels the other cluster's switchover with this number, unless that cluster is about to be promoted.
    #[serde(rename = "X")]
    ExpireDrain(u64),
    /// Raises a mirror's epoch to that of its source.
    #[serde(rename = "e")]
    AdoptEpoch(u64),
    /// Renames a topic, and creates its successor.
    #[serde(rename = "j")]
    Rejoin(Rejoin),
    /// Records that a topic has its shared history. Its side topic keeps each partition's records from these offsets on.
    #[serde(rename = "h")]
    HistoryCopied(TopicId, Vec<u64>),
    /// Sets [`Link::copied_ms`], if the link's `since` is still the second number.
    #[serde(rename = "o")]
    Copied(u64, u64),
    /// Records the id of a mirror's source, if the link's `since` is still the second number.
    #[serde(rename = "i")]
    IdentifySource(u64, u64),
}

/// What a topic has at the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowTopic {
    /// The topic's id in this cluster.
    #[serde(rename = "i")]
    pub id: TopicId,
    /// All settings that follow the source.
    #[serde(rename = "s", default)]
    pub settings: Vec<(String, String)>,
    /// Their checksum.
    #[serde(rename = "c", default)]
    pub checksum: u32,
    /// The number of partitions; 0 leaves it unchanged.
    #[serde(rename = "p", default)]
    pub partitions: u32,
    /// Nodes that should get no replicas of new partitions.
    #[serde(rename = "a", default)]
    pub avoid: BTreeSet<NodeId>,
}

fn rejected(reason: String) -> Rejection {
    Rejection::InvalidMirrorChange { reason }
}

impl ControllerMachine {
    pub(super) fn edit_mirror(&mut self, EditMirror { name, edit }: EditMirror) -> Result<Reply, Rejection> {
        let existing = self.metadata.mirrors.links.get(&name).cloned();
        let is_creating = matches!(edit, MirrorEdit::Create(_) | MirrorEdit::Drain(_) | MirrorEdit::Demote(_));
        if existing.is_none() && is_creating && self.metadata.mirrors.links.len() >= limits::MIRRORS_MAX {
            return Err(rejected(format!("the cluster has reached its limit of {} mirrors", limits::MIRRORS_MAX)));
        }

        let link = match (edit, existing) {
            (MirrorEdit::Create(config), Some(link)) if link.config == config => None,
            (MirrorEdit::Create(_), Some(_)) => return Err(rejected(format!("mirror {name} already exists"))),
            (MirrorEdit::Create(config), None) => {
                Some(self.with_state(Link { config, ..Link::default() }, LinkState::Mirroring))
            }
            (MirrorEdit::Drain(hand_over), link) => self.drain(&name, link, hand_over)?,
            (MirrorEdit::Demote(hand_over), link) => self.demote(&name, link, hand_over)?,
            (MirrorEdit::Delete | MirrorEdit::Reopen(_), None) => None,
            (_, None) => return Err(rejected(format!("mirror {name} does not exist"))),
            (edit, Some(link)) => self.edit_link(&name, link, edit)?,
        };

        if let Some(link) = link {
            let mirrors = &mut self.edit_metadata().mirrors;
            mirrors.is_used = true;
            mirrors.links.insert(name, link);
        }
        Ok(Reply::Recorded)
    }

    /// Returns the link, if it has changed.
    fn edit_link(&mut self, name: &str, mut link: Link, edit: MirrorEdit) -> Result<Option<Link>, Rejection> {
        let state = MirrorState::from(link.state);
        let wrong_state = || Err(rejected(format!("mirror {name} has changed, and is {} now", state.name())));
        match edit {
            MirrorEdit::Configure(config) => {
                let has_same_topics = (&config.topics, &config.exclude) == (&link.config.topics, &link.config.exclude);
                return Ok(Some(Link { config, copied_ms: if has_same_topics { link.copied_ms } else { 0 }, ..link }));
            }
            MirrorEdit::IdentifySource(peer_id, since) if since == link.since => {
                return Ok(Some(Link { peer_id, ..link }));
            }
            MirrorEdit::Copied(copied_ms, since) if since == link.since => return Ok(Some(Link { copied_ms, ..link })),
            MirrorEdit::Acknowledge(ms) => {
                return Ok(Some(Link { acknowledged_ms: link.acknowledged_ms.max(ms), ..link }));
            }
            MirrorEdit::Delete => {
                let topics: Vec<_> = self.metadata.mirrors.topics_of(name).map(|(id, _)| id).collect();
                let mirrors = &mut self.edit_metadata().mirrors;
                topics.iter().for_each(|id| drop(mirrors.topics.remove(id)));
                mirrors.links.remove(name);
            }
            MirrorEdit::SetState(new, since) if since == link.since => {
                link.epoch = link.epoch.saturating_add((MirrorState::from(new) == MirrorState::Promoted).into());
                return Ok(Some(self.with_state(link, new)));
            }
            MirrorEdit::SetState(new, _) if new != link.state => return wrong_state(),
            MirrorEdit::SwitchOver(timeout_ms, since) if since == link.since => {
                return Ok(Some(Link { timeout_ms, ..self.with_state(link, LinkState::SwitchingOver) }));
            }
            MirrorEdit::SwitchOver(..) if link.state != LinkState::SwitchingOver => return wrong_state(),
            MirrorEdit::CancelSwitchover(attempt, reason) if attempt == link.since => {
                return Ok(Some(Link { cancel_reason: Some(reason), ..self.with_state(link, LinkState::Mirroring) }));
            }
            MirrorEdit::Reopen(attempt) => return Ok(self.reopen(link, attempt)),
            MirrorEdit::ExpireDrain(attempt) if link.timeout_ms > 0 => return Ok(self.reopen(link, attempt)),
            MirrorEdit::AdoptEpoch(epoch) if link.state == LinkState::Mirroring && link.epoch < epoch => {
                return Ok(Some(Link { epoch, ..link }));
            }
            MirrorEdit::PromoteTopics(_) | MirrorEdit::SetAside(..) | MirrorEdit::Rejoin(_) if !state.is_mirror() => {
                return wrong_state();
            }
            MirrorEdit::PromoteTopics(ids) => {
                // Otherwise, a topic that is deleted later would return as a mirror.
                link.config
                    .exclude
                    .extend(ids.iter().filter_map(|id| Some(self.attached_topic(name, *id)?.0.to_string())));
                ids.into_iter().for_each(|id| self.detach(name, id, Detached::Promoted));
                return Ok(Some(link));
            }
            MirrorEdit::SetAside(id, new_name, starts) => self.set_aside(name, id, new_name, starts)?,
            MirrorEdit::Rejoin(rejoin) => self.rejoin(name, rejoin)?,
            MirrorEdit::HistoryCopied(id, starts) => self.finish_rejoin(id, starts),
            MirrorEdit::AddTopic(..) | MirrorEdit::FollowTopic(_) | MirrorEdit::FollowSecurity(..)
                if !link.state.is_following() =>
            {
                return wrong_state();
            }
            MirrorEdit::AddTopic(create, source_id, settings_checksum) => {
                let (id, settings) = (create.id, create.settings.iter().map(|(name, _)| name.clone()).collect());
                if !self.metadata.names.contains_key(&id) {
                    let queue_ids = self.source_queue_ids(&create.settings);
                    self.create_topic(create)?;
                    self.unlink_copies_of(name, source_id);
                    let link = name.into();
                    let linked =
                        LinkedTopic { link, source_id, settings, settings_checksum, queue_ids, ..Default::default() };
                    self.edit_metadata().mirrors.topics.insert(id, linked);
                }
            }
            MirrorEdit::FollowTopic(follow) => self.follow_topic(name, follow)?,
            MirrorEdit::FollowSecurity(change, added, removed) => {
                if !change.changes.is_empty() {
                    self.change_security(change)?;
                }
                link.security.extend(added);
                removed.iter().for_each(|key| drop(link.security.remove(key)));
                return Ok(Some(link));
            }
            MirrorEdit::SetState(..) | MirrorEdit::SwitchOver(..) | MirrorEdit::CancelSwitchover(..) => {}
            MirrorEdit::ExpireDrain(_) | MirrorEdit::AdoptEpoch(_) | MirrorEdit::Copied(..) => {}
            MirrorEdit::IdentifySource(..) => {}
            MirrorEdit::Create(_) | MirrorEdit::Drain(_) | MirrorEdit::Demote(_) => {}
        }
        Ok(None)
    }

    fn with_state(&self, link: Link, state: LinkState) -> Link {
        let copied_ms = if MirrorState::from(state).is_mirror() { link.copied_ms } else { 0 };
        Link {
            state,
            since: self.metadata.version + 1,
            timeout_ms: 0,
            cancel_reason: None,
            copied_ms,
            keeps_writers: false,
            ..link
        }
    }

    /// Returns a topic that has its link's state, with its name.
    fn attached_topic(&self, link: &str, id: TopicId) -> Option<(TopicName, Topic, LinkedTopic)> {
        let linked = self.metadata.mirrors.topics.get(&id).filter(|it| it.link == link && it.detached.is_none())?;
        Some((self.metadata.name_of(id)?.clone(), self.metadata.topic(id)?.clone(), linked.clone()))
    }

    /// A source's topic that has been undeleted under another name gets a new copy. The old one then has no source.
    fn unlink_copies_of(&mut self, link: &str, source_id: TopicId) {
        let old = self.metadata.mirrors.attached_to(link).find(|(_, linked)| linked.source_id == source_id);
        let old = old.map(|(id, linked)| (id, LinkedTopic { source_id: TopicId::default(), ..linked.clone() }));
        if let Some((id, linked)) = old.filter(|_| self.feature_level >= limits::MIRROR_REJOIN_SINCE) {
            self.edit_metadata().mirrors.topics.insert(id, linked);
        }
    }

    fn detach(&mut self, link: &str, id: TopicId, detached: Detached) {
        if let Some((.., linked)) = self.attached_topic(link, id) {
            let history = linked.history.filter(|_| detached == Detached::Promoted);
            self.edit_metadata().mirrors.topics.insert(id, LinkedTopic { detached: Some(detached), history, ..linked });
        }
    }

    fn follow_topic(&mut self, link: &str, follow: FollowTopic) -> Result<(), Rejection> {
        let FollowTopic { id, settings, checksum, partitions, avoid } = follow;
        let Some((name, _, linked)) = self.attached_topic(link, id) else { return Ok(()) };

        // A queue that the source has removed and added again must not keep its progress.
        let queue_ids = self.source_queue_ids(&settings);
        let replaced = queue_ids.iter().filter(|(name, id)| linked.queue_ids.get(*name).is_some_and(|old| old != *id));
        let replaced: Vec<_> = replaced.map(|(name, _)| (name.clone(), None)).collect();
        let before = self.metadata.clone();
        if !replaced.is_empty() {
            let avoid = BTreeSet::new();
            self.alter_topic(AlterTopic { name: name.clone(), settings: replaced, partitions: 0, avoid })?;
        }

        let followed: OrdSet<String> = settings.iter().map(|(name, _)| name.clone()).collect();
        let removed = linked.settings.iter().filter(|name| !followed.contains(*name)).map(|name| (name.clone(), None));
        let settings = removed.chain(settings.into_iter().map(|(name, value)| (name, Some(value)))).collect();
        self.alter_topic(AlterTopic { name, settings, partitions, avoid }).inspect_err(|_| self.metadata = before)?;

        let linked = LinkedTopic { settings: followed, settings_checksum: checksum, queue_ids, ..linked };
        self.edit_metadata().mirrors.topics.insert(id, linked);
        Ok(())
    }

    fn source_queue_ids(&self, settings: &[(String, String)]) -> OrdMap<String, u64> {
        let to_id =
            |(name, value): &(String, String)| Some((name.clone(), parse_queue_setting(name, value)?.1.spec.id));
        settings.iter().filter(|_| self.feature_level >= limits::MIRROR_REJOIN_SINCE).filter_map(to_id).collect()
    }
}
