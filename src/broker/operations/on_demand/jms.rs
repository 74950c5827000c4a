//! JMS destinations. A queue or topic is the topic of that name; a queue also has the work queue [`JMS_QUEUE`].

use super::{Pattern, is_prepared_for, new_topic, partition_count};
use crate::{Broker, controller::machine::Settings, operations::COMMAND_TIMEOUT};
use bytes::Bytes;
use highwater_protocol::{
    api::{AlterTopic, Code, Kind, Refused},
    limits::{AMQP_MESSAGE_BYTES_MAX, JMS_WILDCARDS_SINCE, KIB},
    types::{
        DEAD_LETTER_QUEUE, GroupName, JMS_QUEUE, QueueConfig, QueueProtocol, TopicName, TopicPartition,
        roles::{ROLE_SETTING, TopicRole},
        security::{DerivedTopic, Operation},
        setting_table::JMS_ADDRESS_BYTES_MAX,
        settings::{ANY_JMS_ADDRESS, JMS_DESTINATION_SETTING, JMS_KIND_SETTING, Setting},
    },
};
use std::fmt::Write as _;

/// The `max.batch.bytes` of a new destination: the largest message with the headers of its record.
const BATCH_BYTES: u32 = AMQP_MESSAGE_BYTES_MAX + 256 * KIB;
const LETTERS: GroupName = GroupName::from_static(DEAD_LETTER_QUEUE);

/// The use that a client makes of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JmsKind {
    /// Each message goes to one receiver.
    Queue,
    /// Each message goes to all subscribers.
    Topic,
}

/// Whether the consumers of a destination take its messages from the list of dead letters, and so share one position with
/// `highwater dlq`. Earlier releases gave them a work queue of their own, which they keep.
fn consumes_letters(name: &TopicName, settings: &Settings) -> bool {
    settings.get(JMS_DESTINATION_SETTING).is_some()
        && settings.find_queue(&JMS_QUEUE).is_none()
        && settings.find_queue(&LETTERS).is_some()
        && TopicRole::of(name.as_str(), settings) == TopicRole::DeadLetters
}

impl JmsKind {
    /// Returns its name in settings and headers.
    pub fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Topic => "topic",
        }
    }

    /// Returns the value of the header `amqp-destination` for a message to this kind of destination.
    pub fn qualify(self, topic: &TopicName) -> Bytes {
        [self.name(), ":", topic.as_str()].concat().into()
    }

    /// Returns what a topic with these settings is for links that name no kind, if that is decided. One that is both a
    /// queue and a topic counts as a queue.
    fn of(name: &TopicName, settings: &Settings) -> Option<Self> {
        if settings.find_queue(&JMS_QUEUE).is_some() || consumes_letters(name, settings) {
            return Some(Self::Queue);
        }
        match (settings.get(JMS_KIND_SETTING), settings.get(JMS_DESTINATION_SETTING)) {
            (Some("queue"), _) => Some(Self::Queue),
            (None, None | Some(ANY_JMS_ADDRESS)) => None,
            // A client has created it, and without a work queue.
            _ => Some(Self::Topic),
        }
    }
}

/// Returns the value of the header `amqp-destination` whose messages a work queue skips. A queue that only links without
/// a kind have asked for gets the messages to the topic too.
pub(crate) fn namesake_of(
    (name, settings): (&TopicName, &Settings),
    (group, config): (&GroupName, &QueueConfig),
) -> Option<Bytes> {
    let skipped = match config.protocol(name, group) {
        QueueProtocol::Jms if *group == JMS_QUEUE => is_named_queue(settings).then_some(JmsKind::Topic)?,
        QueueProtocol::Jms if Pattern::selects_queues(config) => JmsKind::Topic,
        QueueProtocol::Jms => JmsKind::Queue,
        _ => return None,
    };
    Some(skipped.qualify(name))
}

fn is_named_queue(settings: &Settings) -> bool {
    settings.get(JMS_KIND_SETTING) == Some(JmsKind::Queue.name())
}

/// A destination as a client names it.
#[derive(Clone, Debug)]
pub struct JmsAddress {
    /// The topic that stores its messages.
    pub topic: TopicName,
    /// The client's name for it, unless that is the topic's.
    pub text: Option<Box<str>>,
    /// Without a kind, a link follows its destination's. A new destination, or one without a kind, becomes a queue.
    pub kind: Option<JmsKind>,
}

impl JmsAddress {
    /// Returns the address as [`JMS_DESTINATION_SETTING`] stores it.
    fn stored_text(&self) -> &str {
        let text = self.text.as_deref().unwrap_or(self.topic.as_str());
        &text[..text.floor_char_boundary(JMS_ADDRESS_BYTES_MAX)]
    }

    /// Whether the topic with these settings needs the work queue. The topic of another protocol gets it only for a
    /// link that asks for a queue.
    fn needs_queue(&self, settings: &Settings) -> bool {
        let is_destination = settings.get(JMS_DESTINATION_SETTING).is_some();
        let stored = || JmsKind::of(&self.topic, settings).or(is_destination.then_some(JmsKind::Queue));
        match self.kind {
            _ if consumes_letters(&self.topic, settings) => false,
            None => settings.find_queue(&JMS_QUEUE).is_none() && stored() == Some(JmsKind::Queue),
            Some(kind) => kind == JmsKind::Queue,
        }
    }

    /// Whether this is the first use of a destination that an operator has created, and that use is as a topic.
    fn decides_kind(&self, settings: &Settings) -> bool {
        self.kind == Some(JmsKind::Topic)
            && settings.get(JMS_DESTINATION_SETTING).is_some()
            && JmsKind::of(&self.topic, settings).is_none()
    }

    /// Rejects a topic that was created for another address, whose messages would mix with those of this one.
    fn check_owns(&self, settings: &Settings) -> Result<(), Refused> {
        let is_other = |owner: &&str| *owner != ANY_JMS_ADDRESS && *owner != self.stored_text();
        // A restored topic may have a new name, and keeps its setting.
        let is_namesake = |owner: &&str| escape_name(owner) == self.topic.as_str();
        let Some(owner) = settings.get(JMS_DESTINATION_SETTING).filter(is_other).filter(is_namesake) else {
            return Ok(());
        };
        let (text, topic) = (self.stored_text(), &self.topic);
        let message = format!("the addresses {text:?} and {owner:?} would share the topic {topic}; use another name");
        Err(Refused::new(Code::TopicExists, message))
    }
}

/// Replaces each byte that a name may not have by `_x` and two hexadecimal digits: `a/b` becomes `a_x2Fb`.
pub fn escape_name(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-') {
            escaped.push(byte.into());
        } else {
            let _ = write!(escaped, "_x{byte:02X}");
        }
    }
    escaped
}

/// Returns the definition of a new queue or subscription. JMS redelivers at once, and in the original order.
pub(super) fn queue_config() -> QueueConfig {
    let mut config = QueueConfig::default();
    config.spec.attempts_max = 10;
    config.spec.backoff_ms = 0;
    config.has_priorities = true;
    config
}

/// Adds the changes with which the JMS queues of a topic hold their messages, if `changes` make it a destination.
pub(in crate::operations) fn add_holds(
    name: &TopicName,
    settings: &Settings,
    changes: &mut Vec<(String, Option<String>)>,
) {
    if !changes.iter().any(|(name, value)| name == JMS_DESTINATION_SETTING && value.is_some()) {
        return;
    }
    for (group, config) in settings.queue_configs() {
        let mut holding = QueueConfig::clone(config);
        holding.is_hold_off = false;
        let change = Setting::Queue(group, &holding).change();
        let is_changed = changes.iter().any(|(name, _)| *name == change.0);
        if config.is_hold_off && config.protocol(name, group) == QueueProtocol::Jms && !is_changed {
            changes.push(change);
        }
    }
}

impl Broker {
    /// Returns the last partition of a destination that the caller may see, if it is ready for use.
    pub fn find_destination(&self, address: &JmsAddress) -> Option<TopicPartition> {
        let id = self.topic_id(address.topic.as_str())?;
        self.controller.with_metadata(|metadata| {
            let topic = metadata.topic(id).filter(|topic| address.check_owns(&topic.settings).is_ok())?;
            let queue = topic.settings.find_queue(&JMS_QUEUE);
            let is_native = |queue| is_prepared_for(QueueProtocol::Jms, &address.topic, &JMS_QUEUE, queue);
            let lacks_queue = address.needs_queue(&topic.settings) && queue.is_none_or(is_native);
            let lacks_kind = address.decides_kind(&topic.settings)
                && self.controller.feature_level() >= JMS_WILDCARDS_SINCE
                && !metadata.mirrors.topics.contains_key(&id);

            let last = TopicPartition { topic: id, partition: partition_count(topic).checked_sub(1)? };
            (!lacks_queue && !lacks_kind).then_some(last)
        })
    }

    /// Returns the work queue from which the consumers of a queue take its messages.
    pub fn destination_queue(&self, topic: &TopicName) -> GroupName {
        let has_letters = self.stored_topic(topic).is_ok_and(|stored| consumes_letters(topic, &stored.settings));
        if has_letters { LETTERS } else { JMS_QUEUE }
    }

    /// Whether a topic has the work queue of a subscription, as far as this node knows.
    pub fn has_subscription(&self, topic: &TopicName, queue: &GroupName) -> bool {
        let find = |topic: &crate::controller::machine::Topic| topic.settings.find_queue(queue).is_some();
        self.controller.with_metadata(|metadata| metadata.topics.get(topic).is_some_and(find))
    }

    /// Whether the address `name::queue` stands for the queue `topic`, and not for a subscription of that topic. As in
    /// Artemis, a link that asks for a queue decides that for a new destination.
    pub fn is_anycast(&self, topic: &TopicName, (name, queue): (&str, &str), kind: Option<JmsKind>) -> bool {
        let asks_for_queue = kind == Some(JmsKind::Queue);
        let is_bare = name == queue && kind != Some(JmsKind::Topic);
        let Ok(stored) = self.stored_topic(topic) else { return asks_for_queue || is_bare };
        let settings = &stored.settings;

        let has_subscriptions = settings.queue_configs().any(|(group, _)| group.as_str().starts_with("jms."));
        let id = super::SubscriptionId { client_id: None, name: &format!("{name}::{queue}") };
        match JmsKind::of(topic, settings) {
            _ if settings.find_queue(&id.queue(super::SubscriptionKind::SharedDurable)).is_some() => false,
            Some(JmsKind::Topic) => false,
            // It may be a topic too.
            Some(JmsKind::Queue) if kind == Some(JmsKind::Topic) => is_named_queue(settings) && !has_subscriptions,
            Some(JmsKind::Queue) => true,
            None => asks_for_queue && !has_subscriptions || is_bare,
        }
    }

    /// Whether a JMS queue or subscription names this topic in its option `dead`.
    pub fn collects_jms_dead_letters(&self, name: &TopicName) -> bool {
        self.jms_dead_letter_topics.lock().contains(self.controller.metadata(), name)
    }

    /// Whether all nodes know the header `amqp-destination`.
    pub fn separates_namesakes(&self) -> bool {
        self.controller.feature_level() >= JMS_WILDCARDS_SINCE
    }

    /// Returns the kind of a receiving link that names none.
    pub async fn destination_kind(&self, topic: &TopicName) -> Result<JmsKind, Refused> {
        let stored = || self.stored_topic(topic).ok().and_then(|stored| JmsKind::of(topic, &stored.settings));
        if stored().is_none() {
            self.sync_metadata().await?;
        }
        Ok(stored().unwrap_or(JmsKind::Queue))
    }

    /// Fails if a destination is a read-only copy, so that a sender on the wrong cluster adds no work queue to it.
    pub fn check_destination_is_writable(&self, address: &JmsAddress) -> Result<(), Refused> {
        self.topic_id(address.topic.as_str()).map_or(Ok(()), |id| self.check_not_mirrored(id))
    }

    /// Makes a destination ready for use. Creating its topic requires `Create`, and that the node's config allows it.
    /// Adding its work queue requires `Write` on the topic, or `Read` on the topic and the queue.
    pub async fn ensure_destination(&self, address: &JmsAddress) -> Result<(), Refused> {
        let name = &address.topic;
        let may_write = self.may(Operation::Write, name.into());
        if !may_write {
            self.check(Operation::Read, name.into())?;
        }

        let is_new = self.stored_topic(name).is_err();
        let is_queue = address.kind != Some(JmsKind::Topic);
        if is_queue && !may_write {
            self.check(Operation::Read, (&JMS_QUEUE).into())?;
        }
        match is_new && self.auto_creates_topics() {
            true => self.create_destination(address, is_queue).await?,
            false => self.sync_metadata().await?,
        }

        let advise = |error: Refused| {
            let message = format!(
                "topic {name} does not exist; create it with `highwater topic create {name} --set 'jms.destination=*'`"
            );
            Refused { message, ..error }
        };
        let settings = self.stored_topic(name).map_err(advise)?.settings;
        address.check_owns(&settings)?;
        if address.decides_kind(&settings)
            && self.check_destination_is_writable(address).is_ok()
            && self.controller.has_feature_level(JMS_WILDCARDS_SINCE, COMMAND_TIMEOUT).await
        {
            let settings = vec![(JMS_KIND_SETTING.into(), Some("topic".into()))];
            return self.change_topic(AlterTopic { name: name.clone(), settings, partitions: 0 }).await;
        }
        if !address.needs_queue(&settings) {
            return Ok(());
        }
        if let Some(config) = settings.find_queue(&JMS_QUEUE) {
            return self.adopt_queue(name, &JMS_QUEUE, config, QueueProtocol::Jms).await;
        }
        if settings.has_schedule() {
            let message = format!("topic {name} holds the delayed messages of another; use that topic instead");
            return Err(Refused::new(Code::BadRequest, message));
        }
        // If links without a kind have been subscribers so far, this one has named the queue too.
        let names_queue = address.kind.is_some() && settings.get(JMS_DESTINATION_SETTING).is_some();
        if (names_queue || JmsKind::of(name, &settings) == Some(JmsKind::Topic))
            && self.separates_namesakes()
            && self.check_destination_is_writable(address).is_ok()
        {
            let settings = vec![(JMS_KIND_SETTING.into(), Some("queue".into()))];
            self.change_topic(AlterTopic { name: name.clone(), settings, partitions: 0 }).await?;
        }
        self.store_queue(name, &JMS_QUEUE, Some(&self.jms_queue_config(&settings).await)).await
    }

    async fn create_destination(&self, address: &JmsAddress, is_queue: bool) -> Result<(), Refused> {
        // One partition keeps the order of all messages.
        let mut create = new_topic(&address.topic, 1, vec![Setting::MaxBatchBytes(BATCH_BYTES).entry()]);
        self.authorize(&create.clone().into())?;
        self.check_with_newest_rights(Kind::CreateTopic, || self.check_topic_creation(&create)).await?;

        if self.supports_hold_option().await {
            create.settings.push(Setting::JmsDestination(address.stored_text()).entry());
        }
        // A listener may come before the first dead letter.
        if matches!(DerivedTopic::of(address.topic.as_str()), Some(DerivedTopic::DeadLetters(_)))
            && address.topic.as_str().contains(".jms.")
        {
            create.settings.push(Setting::DefaultQueue(&LETTERS).entry());
        } else if is_queue && self.separates_namesakes() && self.collects_jms_dead_letters(&address.topic) {
            create.settings.push(Setting::DefaultQueue(&LETTERS).entry());
            create.settings.push((ROLE_SETTING.into(), TopicRole::DeadLetters.name().into()));
        } else {
            create.settings.extend(is_queue.then(|| Setting::Queue(&JMS_QUEUE, &queue_config()).entry()));
            if address.kind == Some(JmsKind::Queue)
                && self.controller.has_feature_level(JMS_WILDCARDS_SINCE, COMMAND_TIMEOUT).await
            {
                create.settings.push((JMS_KIND_SETTING.into(), "queue".into()));
            }
            create = self.creation_with_roles(create).await;
        }
        self.add_topic(create).await
    }

    /// Returns the definition of a queue or subscription that is added to a topic with these settings.
    pub(super) async fn jms_queue_config(&self, settings: &Settings) -> QueueConfig {
        let is_destination = settings.is_jms_destination(self.controller.feature_level());
        let mut config = queue_config();
        config.is_hold_off = !is_destination && self.supports_hold_option().await;
        config
    }
}
