//! The changes with which the other cluster of a mirror takes over from this one.
//!
//! **Invariants**
//! - A promoted link becomes a mirror only for a cluster with a higher epoch, or after draining for it.
//! - A switchover either times out here, or is confirmed for the other cluster's promotion, but never both.
//! - From feature level 5 on, a former primary has no writable topic that its mirror selects.

use super::{
    super::{ControllerMachine, Link, LinkState, LinkedTopic, Rejection},
    rejected,
};
use highwater_protocol::{
    limits::MIRROR_REJOIN_SINCE,
    types::{
        TopicId, TopicName,
        mirror::{HandOver, MirrorConfig, MirrorRole, MirrorState},
        tiering::TIERING_SETTINGS,
    },
};

impl ControllerMachine {
    pub(super) fn drain(
        &mut self,
        name: &str,
        link: Option<Link>,
        hand_over: HandOver,
    ) -> Result<Option<Link>, Rejection> {
        let HandOver { config, epoch, attempt, topics, timeout_ms, is_final, keeps_writers, cluster_id } = hand_over;
        let has_timeouts = self.feature_level >= MIRROR_REJOIN_SINCE;
        let peer_id = if has_timeouts { cluster_id } else { 0 };
        let is_other_peer = link.as_ref().is_some_and(|link| link.peer_id != 0 && link.peer_id != peer_id);
        let has_same_state = match link.as_ref().map(|link| (link.state, link.epoch)) {
            Some((LinkState::Draining(_), _)) if is_other_peer => {
                return Err(rejected("the source is being switched over to a third cluster".into()));
            }
            Some((LinkState::Draining(current), _)) if current > attempt => return Ok(None),
            Some((LinkState::Draining(current), _)) => current == attempt,
            Some((LinkState::Promoted { .. }, own_epoch)) if own_epoch <= epoch => false,
            None => false,
            Some(_) => return Err(rejected(format!("the source is not the primary of mirror {name}"))),
        };

        let link = link.unwrap_or_default();
        if has_timeouts && !has_same_state && (is_final || (link.cancelled_attempt == attempt && !is_other_peer)) {
            return Err(rejected("the source has ended the switchover, and takes writes again".into()));
        }

        let mirrors = &self.metadata.mirrors;
        let is_foreign = |id: &TopicId| mirrors.role_of(*id) != MirrorRole::Primary && mirrors.topics[id].link != name;
        if let Some(reason) =
            topics.iter().filter(|(id, _)| is_foreign(id)).find_map(|(id, _)| self.metadata.read_only_reason(*id))
        {
            return Err(rejected(reason));
        }

        // A late repetition must not bring back a timeout that has been given up.
        let timeout_ms = match has_same_state {
            _ if is_final || !has_timeouts => 0,
            true => link.timeout_ms,
            false => timeout_ms,
        };
        // Nor may it bring back the writers.
        let keeps_writers = has_timeouts && keeps_writers && (!has_same_state || link.keeps_writers);
        if self.hand_over_topics(name, &topics) || !has_same_state || keeps_writers != link.keeps_writers {
            let link = self.with_state(Link { config, epoch, peer_id, ..link }, LinkState::Draining(attempt));
            return Ok(Some(Link { timeout_ms, keeps_writers, ..link }));
        }
        Ok((timeout_ms != link.timeout_ms).then_some(Link { timeout_ms, ..link }))
    }

    /// Returns the link of a source that takes writes again, if it is draining for this attempt.
    pub(super) fn reopen(&self, link: Link, attempt: u64) -> Option<Link> {
        let cancelled_attempt = if self.feature_level >= MIRROR_REJOIN_SINCE { attempt } else { 0 };
        let primary = LinkState::Promoted { is_forced: false, is_reversed: true };
        (link.state == LinkState::Draining(attempt))
            .then(|| self.with_state(Link { cancelled_attempt, ..link }, primary))
    }

    pub(super) fn demote(
        &mut self,
        name: &str,
        link: Option<Link>,
        hand_over: HandOver,
    ) -> Result<Option<Link>, Rejection> {
        let HandOver { config, epoch, mut topics, cluster_id, .. } = hand_over;
        let mut was_primary = link.as_ref().is_some_and(|link| link.was_primary);
        match link.as_ref().map(|link| (MirrorState::from(link.state), link.epoch)) {
            Some((state, own_epoch)) if state.is_mirror() && own_epoch >= epoch => return Ok(None),
            Some((_, own_epoch)) if own_epoch >= epoch => {
                return Err(rejected(format!(
                    "both clusters have been promoted; run `highwater mirror promote {name} --force` again in the one \
                     that is to stay the primary"
                )));
            }
            Some((state, _)) if state.is_mirror() => {}
            _ => {
                was_primary = self.feature_level >= MIRROR_REJOIN_SINCE;
                if was_primary {
                    // The other cluster's ids follow, and replace the placeholders of the topics that it has.
                    topics.splice(..0, self.selected_topics(name, &config).map(|id| (id, TopicId::default())));
                }
                self.hand_over_topics(name, &topics);
            }
        }

        let peer_id = if self.feature_level >= MIRROR_REJOIN_SINCE { cluster_id } else { 0 };
        let link = Link { config, epoch, was_primary, peer_id, ..link.unwrap_or_default() };
        Ok(Some(self.with_state(link, LinkState::Mirroring)))
    }

    /// Fails if this cluster has stopped being the primary, and the name belongs to its successor.
    pub(in super::super) fn check_name_is_not_mirrored(&self, topic: &TopicName) -> Result<(), Rejection> {
        match self.metadata.mirrors.reserving_link(topic).filter(|_| !self.metadata.topics.contains_key(topic)) {
            Some(link) if matches!(self.metadata.mirrors.links[link].state, LinkState::Draining(_)) => {
                Err(rejected(format!(
                    "mirror {link} selects topic {topic}, and is switching over to another cluster; create the topic there \
                 afterwards"
                )))
            }
            Some(link) => Err(rejected(format!(
                "this cluster is no longer the primary, and mirror {link} selects topic {topic}; create it on the \
                 primary, or leave it out with `highwater mirror alter {link} --exclude`"
            ))),
            None => Ok(()),
        }
    }

    /// Iterates over the topics that a config selects, and their schedules, but for side topics and those of other links.
    fn selected_topics(&self, link: &str, config: &MirrorConfig) -> impl Iterator<Item = TopicId> {
        let metadata = &self.metadata;
        let selected = metadata.topics.iter().filter(|(name, _)| !name.is_reserved() && config.selects(name.as_str()));
        let with_schedules = selected.flat_map(|(name, topic)| {
            let schedule = name.scheduled_records_topic().ok().filter(|name| !config.excludes(name.as_str()));
            let schedule = schedule.and_then(|name| metadata.topics.get(&name));
            [topic].into_iter().chain(schedule.filter(|schedule| schedule.settings.has_schedule()))
        });
        with_schedules.map(|topic| topic.id).filter(move |id| {
            metadata.mirrors.topics.get(id).is_none_or(|linked| linked.link == link && linked.detached.is_none())
        })
    }

    /// Makes these topics, as far as they exist and are writable, the ones of the link. Returns whether that is a change.
    fn hand_over_topics(&mut self, link: &str, topics: &[(TopicId, TopicId)]) -> bool {
        let mirrors = &self.metadata.mirrors;
        let mut linked = mirrors.topics.clone();
        mirrors.attached_to(link).for_each(|(id, _)| drop(linked.remove(&id)));
        let others = linked.clone();

        for &(id, source_id) in topics {
            let is_taken = others.contains_key(&id) && mirrors.role_of(id) != MirrorRole::Primary;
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
