//! The command that changes a mirror. It needs feature level 4.
//!
//! **Invariants**
//! - A mirrored topic is created together with its entry, so it never takes a record from a producer.
//! - Nothing follows the source once the link is paused or promoted, however late a command arrives.
//! - A promoted link becomes a mirror only for a cluster with a higher epoch, or after draining for it.

use super::{
    AlterTopic, ChangeSecurity, ControllerMachine, CreateTopic, Detached, Link, LinkState, LinkedTopic,
    MAX_BATCH_BYTES, Rejection, Reply, Settings, Topic,
};
use highwater_protocol::{
    limits,
    types::{
        NodeId, TopicId, TopicName,
        mirror::{Binary, HandOver, MirrorConfig, MirrorRole, MirrorState},
        settings::{Setting, copy_source},
        tiering::TIERING_SETTINGS,
    },
};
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
            MirrorEdit::Configure(config) => return Ok(Some(Link { config, ..link })),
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
            MirrorEdit::Reopen(attempt) if link.state == LinkState::Draining(attempt) => {
                return Ok(Some(self.with_state(link, LinkState::Promoted { is_forced: false, is_reversed: true })));
            }
            MirrorEdit::PromoteTopics(_) | MirrorEdit::SetAside(..) if !state.is_mirror() => return wrong_state(),
            MirrorEdit::PromoteTopics(ids) => {
                // Otherwise, a topic that is deleted later would return as a mirror.
                link.config
                    .exclude
                    .extend(ids.iter().filter_map(|id| Some(self.attached_topic(name, *id)?.0.to_string())));
                ids.into_iter().for_each(|id| self.detach(name, id, Detached::Promoted));
                return Ok(Some(link));
            }
            MirrorEdit::SetAside(id, new_name, starts) => self.set_aside(name, id, new_name, starts)?,
            MirrorEdit::AddTopic(..) | MirrorEdit::FollowTopic(_) | MirrorEdit::FollowSecurity(..)
                if !link.state.is_following() =>
            {
                return wrong_state();
            }
            MirrorEdit::AddTopic(create, source_id, settings_checksum) => {
                let (id, settings) = (create.id, create.settings.iter().map(|(name, _)| name.clone()).collect());
                if !self.metadata.names.contains_key(&id) {
                    self.create_topic(create)?;
                    let linked =
                        LinkedTopic { link: name.into(), source_id, settings, settings_checksum, ..Default::default() };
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
            MirrorEdit::SetState(..) | MirrorEdit::Reopen(_) => {}
            MirrorEdit::Create(_) | MirrorEdit::Drain(_) | MirrorEdit::Demote(_) => {}
        }
        Ok(None)
    }

    fn with_state(&self, link: Link, state: LinkState) -> Link {
        Link { state, since: self.metadata.version + 1, ..link }
    }

    /// Returns a topic that has its link's state, with its name.
    fn attached_topic(&self, link: &str, id: TopicId) -> Option<(TopicName, Topic, LinkedTopic)> {
        let linked = self.metadata.mirrors.topics.get(&id).filter(|it| it.link == link && it.detached.is_none())?;
        Some((self.metadata.name_of(id)?.clone(), self.metadata.topic(id)?.clone(), linked.clone()))
    }

    fn detach(&mut self, link: &str, id: TopicId, detached: Detached) {
        if let Some((.., linked)) = self.attached_topic(link, id) {
            self.edit_metadata().mirrors.topics.insert(id, LinkedTopic { detached: Some(detached), ..linked });
        }
    }

    fn follow_topic(&mut self, link: &str, follow: FollowTopic) -> Result<(), Rejection> {
        let FollowTopic { id, settings, checksum, partitions, avoid } = follow;
        let Some((name, _, linked)) = self.attached_topic(link, id) else { return Ok(()) };

        let followed: imbl::OrdSet<String> = settings.iter().map(|(name, _)| name.clone()).collect();
        let removed = linked.settings.iter().filter(|name| !followed.contains(*name)).map(|name| (name.clone(), None));
        let settings = removed.chain(settings.into_iter().map(|(name, value)| (name, Some(value)))).collect();
        self.alter_topic(AlterTopic { name, settings, partitions, avoid })?;

        let linked = LinkedTopic { settings: followed, settings_checksum: checksum, ..linked };
        self.edit_metadata().mirrors.topics.insert(id, linked);
        Ok(())
    }

    /// The renamed topic has no queues, so nothing is delivered from it, and it keeps its records until it is deleted.
    fn set_aside(&mut self, link: &str, id: TopicId, new_name: TopicName, starts: Vec<u64>) -> Result<(), Rejection> {
        let Some((name, topic, _)) = self.attached_topic(link, id) else { return Ok(()) };
        if self.metadata.topics.contains_key(&new_name) {
            return Err(Rejection::TopicExists { name: new_name });
        }

        let mut settings = Settings::default();
        let kept = topic.settings.iter().filter(|(name, _)| {
            *name == MAX_BATCH_BYTES || TIERING_SETTINGS.contains(name) || copy_source(name).is_some()
        });
        let added =
            [Setting::RetentionMs(None), Setting::RetentionBytes(None), Setting::CopyOf(&name)].map(Setting::entry);
        for (name, value) in kept.chain(added.iter().map(|(name, value)| (name.as_str(), value.as_str()))) {
            settings.set(name, Some(value))?;
        }

        self.detach(link, id, Detached::SetAside(starts));
        let metadata = self.edit_metadata();
        metadata.topics.remove(&name);
        metadata.names.insert(id, new_name.clone());
        metadata.topics.insert(new_name, Topic { settings, ..topic });
        Ok(())
    }

    fn drain(&mut self, name: &str, link: Option<Link>, hand_over: HandOver) -> Result<Option<Link>, Rejection> {
        let HandOver { config, epoch, attempt, topics } = hand_over;
        let has_same_state = match link.as_ref().map(|link| (link.state, link.epoch)) {
            Some((LinkState::Draining(current), _)) if current > attempt => return Ok(None),
            Some((LinkState::Draining(current), _)) => current == attempt,
            Some((LinkState::Promoted { .. }, own_epoch)) if own_epoch <= epoch => false,
            None => false,
            Some(_) => return Err(rejected(format!("the source is not the primary of mirror {name}"))),
        };

        let mirrors = &self.metadata.mirrors;
        let is_foreign = |id: &TopicId| mirrors.role_of(*id) != MirrorRole::Primary && mirrors.topics[id].link != name;
        if let Some(reason) =
            topics.iter().filter(|(id, _)| is_foreign(id)).find_map(|(id, _)| self.metadata.read_only_reason(*id))
        {
            return Err(rejected(reason));
        }

        let has_changed = self.hand_over_topics(name, &topics) || !has_same_state;
        let link = Link { config, epoch, ..link.unwrap_or_default() };
        Ok(has_changed.then(|| self.with_state(link, LinkState::Draining(attempt))))
    }

    fn demote(&mut self, name: &str, link: Option<Link>, hand_over: HandOver) -> Result<Option<Link>, Rejection> {
        let HandOver { config, epoch, topics, .. } = hand_over;
        match link.as_ref().map(|link| (MirrorState::from(link.state), link.epoch)) {
            Some((state, own_epoch)) if state.is_mirror() && own_epoch >= epoch => return Ok(None),
            Some((_, own_epoch)) if own_epoch >= epoch => {
                return Err(rejected(format!(
                    "both clusters have been promoted; run `highwater mirror promote {name} --force` again in the one \
                     that is to stay the primary"
                )));
            }
            Some((state, _)) if state.is_mirror() => {}
            _ => drop(self.hand_over_topics(name, &topics)),
        }
        Ok(Some(self.with_state(Link { config, epoch, ..link.unwrap_or_default() }, LinkState::Mirroring)))
    }

    /// Makes these topics, as far as they exist and are writable, the ones of the link. Returns whether that is a change.
    fn hand_over_topics(&mut self, link: &str, topics: &[(TopicId, TopicId)]) -> bool {
        let mirrors = &self.metadata.mirrors;
        let mut linked = mirrors.topics.clone();
        mirrors.attached_to(link).for_each(|(id, _)| drop(linked.remove(&id)));

        for &(id, source_id) in topics {
            let is_taken = linked.contains_key(&id) && mirrors.role_of(id) != MirrorRole::Primary;
            let Some(topic) = self.metadata.topic(id).filter(|_| !is_taken) else { continue };
            let names = topic.settings.iter().map(|(name, _)| name);
            let settings = names.filter(|name| !TIERING_SETTINGS.contains(name)).map(str::to_owned).collect();
            linked.insert(
                id,
                LinkedTopic { link: link.into(), source_id, settings, was_primary: true, ..Default::default() },
            );
        }

        let has_changed = linked != mirrors.topics;
        if has_changed {
            self.edit_metadata().mirrors.topics = linked;
        }
        has_changed
    }
}
