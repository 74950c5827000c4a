//! Stores the roles of topics and the protocols of queues, and derives them for the topics of earlier releases.
//!
//! **Invariant:** from feature level 5 on, each role and protocol is stored unless it is `plain` or `native` and no name
//! implies another. A later change of other settings does not change it.

use super::{ControllerMachine, Settings, Topic};
use highwater_protocol::{
    limits::{KIB, MIB, ROLES_SINCE},
    types::{
        DEAD_LETTER_QUEUE, QueueConfig, QueueProtocol, TopicName,
        roles::{ROLE_SETTING, TopicRole},
        settings::{ANY_JMS_ADDRESS, JMS_DESTINATION_SETTING},
    },
};

/// The `max.batch.bytes` of the JMS destinations that release 0.1.2 created, which have no other mark.
const UNMARKED_DESTINATION_BATCH_BYTES: u32 = 16 * MIB + 256 * KIB;

impl ControllerMachine {
    /// Stores the roles that the names of all topics and queues imply.
    pub(super) fn migrate_roles(&mut self) {
        for (name, topic) in &self.metadata.topics.clone() {
            let mut settings = topic.settings.clone();
            settings.mark_destination();
            settings.store_roles(name, &topic.settings, ROLES_SINCE);
            if settings != topic.settings {
                self.edit_metadata().topics.insert(name.clone(), Topic { settings, ..topic.clone() });
            }
        }
    }
}

impl Settings {
    /// Whether the topic is a JMS destination, in a cluster with this feature level.
    pub(crate) fn is_jms_destination(&self, level: u32) -> bool {
        self.get(JMS_DESTINATION_SETTING).is_some()
            || (level < ROLES_SINCE && self.batch_bytes_max() == UNMARKED_DESTINATION_BATCH_BYTES)
    }

    fn mark_destination(&mut self) {
        if self.is_jms_destination(0) && !self.is_jms_destination(ROLES_SINCE) {
            self.insert(JMS_DESTINATION_SETTING, ANY_JMS_ADDRESS);
        }
    }

    /// Completes the settings of a new or altered topic with the roles that it had `before`, or else the implied ones.
    pub(super) fn store_roles(&mut self, topic: &TopicName, before: &Self, level: u32) {
        if level < ROLES_SINCE {
            return;
        }
        if self.is_restoring() {
            self.mark_destination();
        }

        // A plain topic gets its role with its first dead letter.
        let stored =
            TopicRole::stored(self).or_else(|| TopicRole::stored(before).filter(|role| *role == TopicRole::Plain));
        let implied = TopicRole::implied(topic.as_str(), self);
        let role =
            stored.filter(|role| *role != TopicRole::Plain || self.copy_sources().next().is_none()).unwrap_or(implied);
        if role != TopicRole::Plain || stored.is_some() {
            self.insert(ROLE_SETTING, role.name());
        }

        let mut changed = Vec::new();
        for (group, config) in self.queue_configs().filter(|(_, config)| !config.is_share_group) {
            let implied =
                Some(QueueProtocol::implied(topic, group, config)).filter(|name| *name != QueueProtocol::Native);
            let protocol = match config.protocol.or_else(|| before.find_queue(group)?.protocol).or(implied) {
                of_gateway @ Some(QueueProtocol::Jms | QueueProtocol::RocketMq) => of_gateway,
                _ if role == TopicRole::DeadLetters && group.as_str() == DEAD_LETTER_QUEUE => {
                    Some(QueueProtocol::DeadLetters)
                }
                other => other.and(Some(QueueProtocol::Native)),
            };
            if protocol != config.protocol {
                let mut config = QueueConfig::clone(config);
                config.protocol = protocol;
                changed.push((group.clone(), config));
            }
        }
        changed.into_iter().for_each(|(group, config)| self.store_queue(group, config));
    }
}
