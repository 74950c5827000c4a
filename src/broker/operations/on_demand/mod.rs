//! Topics and queues that a protocol creates when a client first needs them.
//!
//! The roles of producers and consumers imply these, but grant no changes of settings. So each operation here checks
//! the right that implies it, and takes nothing from the caller but names.
//!
//! **Invariant:** a queue that is added to an existing topic does not change how long the topic keeps its records,
//! unless the topic is a JMS destination, or a node runs an older release.

mod group_topics;
mod jms;
mod jms_dead_letters;
mod pattern;
mod rocketmq;
mod schedules;
mod subscriptions;
mod wildcards;

pub use crate::queue::history::{has_origin, set_origin};
pub use group_topics::{Content, GroupTopic, ROCKETMQ_BATCH_BYTES};
pub(super) use jms::add_holds;
pub(crate) use jms::namesake_of;
pub use jms::{JmsAddress, JmsKind, escape_name};
pub(super) use jms_dead_letters::JmsDeadLetterTopics;
pub use pattern::Pattern;
pub use rocketmq::GroupQueue;
pub(super) use rocketmq::lacks_priorities;
pub use schedules::Due;
pub use subscriptions::{Join, Subscription, SubscriptionError, SubscriptionId, SubscriptionKind, Topics};
pub use wildcards::Matches;

use crate::{Broker, controller::machine::Topic, operations::COMMAND_TIMEOUT};
use highwater_protocol::{
    api::{self, Code, Refused},
    limits,
    types::{
        GroupName, QueueConfig, QueueProtocol, TopicName,
        settings::{Setting, unset_queue},
    },
};

impl Broker {
    /// Waits until this node knows every change of the metadata that was made before the call.
    pub async fn sync_metadata(&self) -> Result<(), Refused> {
        self.controller.sync(COMMAND_TIMEOUT).await.map_err(|error| error.to_api_error())
    }

    /// Whether queues can have the option `hold`.
    pub(super) async fn supports_hold_option(&self) -> bool {
        self.controller.has_feature_level(limits::QUEUE_HOLD_SINCE, COMMAND_TIMEOUT).await
    }

    /// Returns a topic from this node's metadata, whatever the caller's rights.
    fn stored_topic(&self, name: &TopicName) -> Result<Topic, Refused> {
        self.controller.with_metadata(|metadata| metadata.topics.get(name).cloned()).ok_or_else(|| {
            let message = format!("topic {name} does not exist; create it with `highwater topic create {name}`");
            Refused::new(Code::UnknownTopic, message)
        })
    }

    /// Creates a topic, unless it exists. The caller's rights are not checked.
    async fn add_topic(&self, create: api::CreateTopic) -> Result<(), Refused> {
        let operation = api::audit::topic_creation(&create);
        match self.audited(vec![operation], self.create_topic(create)).await {
            Err(error) if error.code == Code::TopicExists => self.sync_metadata().await,
            created => created.map(drop),
        }
    }

    /// Sets or removes a queue. The caller's rights are not checked.
    pub(super) async fn store_queue(
        &self,
        topic: &TopicName,
        group: &GroupName,
        config: Option<&QueueConfig>,
    ) -> Result<(), Refused> {
        let change = config.map_or_else(|| unset_queue(group), |config| Setting::Queue(group, config).change());
        self.change_topic(api::AlterTopic { name: topic.clone(), settings: vec![change], partitions: 0 }).await
    }

    /// Gives a queue the protocol of a gateway's client, if an operator has [prepared](is_prepared_for) it for that.
    async fn adopt_queue(
        &self,
        topic: &TopicName,
        group: &GroupName,
        config: &QueueConfig,
        protocol: QueueProtocol,
    ) -> Result<(), Refused> {
        if !is_prepared_for(protocol, topic, group, config) {
            return Ok(());
        }
        let mut adopted = config.clone();
        adopted.protocol = Some(protocol);
        self.store_queue(topic, group, Some(&adopted)).await
    }

    /// Alters a topic, and logs that. The caller's rights are not checked.
    async fn change_topic(&self, alter: api::AlterTopic) -> Result<(), Refused> {
        self.audited(api::audit::topic_change(&alter), self.alter_topic(alter)).await.map(drop)
    }
}

/// Whether a queue is native, but has the names that the gateway of `protocol` would have given it.
pub(super) fn is_prepared_for(
    protocol: QueueProtocol,
    topic: &TopicName,
    group: &GroupName,
    config: &QueueConfig,
) -> bool {
    config.protocol == Some(QueueProtocol::Native) && QueueProtocol::implied(topic, group, config) == protocol
}

/// Returns the request for a topic with the default replication factor.
fn new_topic(name: &TopicName, partitions: u32, settings: Vec<(String, String)>) -> api::CreateTopic {
    api::CreateTopic { name: name.clone(), id: None, partitions, replication_factor: 0, settings }
}

fn partition_count(topic: &Topic) -> u32 {
    u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX)
}
