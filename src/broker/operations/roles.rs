//! Keeps the names that a client chooses from implying a role: a queue that it calls `jms` is a native one.
//!
//! The gateways name their own topics and queues, and the controller stores the roles that those names imply. It does the
//! same for a restored topic, whose backup may be older than stored roles.

use super::COMMAND_TIMEOUT;
use crate::{Broker, controller::machine::Settings};
use highwater_protocol::{
    api::{AlterTopic, CreateTopic},
    limits::ROLES_SINCE,
    types::{
        QueueProtocol, TopicName,
        roles::{ROLE_SETTING, TopicRole},
        security::DerivedTopic,
        settings::{JMS_DESTINATION_SETTING, TopicSettings as _, parse_queue_setting},
    },
};

impl Broker {
    async fn stores_roles(&self) -> bool {
        self.controller.has_feature_level(ROLES_SINCE, COMMAND_TIMEOUT).await
    }

    pub(super) async fn creation_with_roles(&self, create: CreateTopic) -> CreateTopic {
        let mut settings = create.settings.clone();
        let is_destination = settings.value_of(JMS_DESTINATION_SETTING).is_some();
        for (name, text) in &mut settings {
            mark_native(&create.name, &Settings::default(), is_destination, name, text);
        }
        if settings.value_of(ROLE_SETTING).is_none() && self.only_looks_like_dead_letters(&create.name) {
            settings.push((ROLE_SETTING.into(), TopicRole::Plain.name().into()));
        }

        let is_marked =
            settings != create.settings && settings.restoring_backup().is_none() && self.stores_roles().await;
        if is_marked { CreateTopic { settings, ..create } } else { create }
    }

    pub(super) async fn alteration_with_roles(&self, alter: AlterTopic) -> AlterTopic {
        let current =
            self.controller.with_metadata(|metadata| Some(metadata.topics.get(&alter.name)?.settings.clone()));
        let current = current.unwrap_or_default();
        let mut settings = alter.settings.clone();
        let is_destination = current.get(JMS_DESTINATION_SETTING).is_some()
            || settings.iter().any(|(name, value)| name == JMS_DESTINATION_SETTING && value.is_some());
        for (name, value) in &mut settings {
            value.iter_mut().for_each(|text| mark_native(&alter.name, &current, is_destination, name, text));
        }

        let is_marked = settings != alter.settings && !current.is_restoring() && self.stores_roles().await;
        if is_marked { AlterTopic { settings, ..alter } } else { alter }
    }

    /// Whether a topic has the default name for the dead letters of a queue that does not exist.
    fn only_looks_like_dead_letters(&self, name: &TopicName) -> bool {
        let Some(DerivedTopic::DeadLetters(stem)) = DerivedTopic::of(name.as_str()) else { return false };
        let metadata = self.controller.metadata();
        let queue_at =
            |dot: usize| metadata.topics.get(&stem[..dot])?.settings.find_queue(&stem[dot + 1..].parse().ok()?);
        stem.match_indices('.').all(|(dot, _)| queue_at(dot).is_none())
    }
}

/// Adds `protocol=native` to the setting of a queue that has no protocol, if its names would imply that of a gateway.
fn mark_native(topic: &TopicName, current: &Settings, is_destination: bool, name: &str, text: &mut String) {
    let Some((group, mut config)) = parse_queue_setting(name, text) else { return };
    let is_misleading = match QueueProtocol::implied(topic, &group, &config) {
        QueueProtocol::Jms => !is_destination,
        QueueProtocol::RocketMq => true,
        QueueProtocol::Native | QueueProtocol::Kafka | QueueProtocol::DeadLetters => false,
    };
    if is_misleading && config.protocol.or_else(|| current.find_queue(&group)?.protocol).is_none() {
        config.protocol = Some(QueueProtocol::Native);
        *text = config.to_string();
    }
}
