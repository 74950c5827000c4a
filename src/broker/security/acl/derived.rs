//! The decision of an operation, with the rules for topics that hold copies of records.
//!
//! A copy has *sources*: the topics in its settings `copy.of.TOPIC`. A schedule, a topic of half messages and a default
//! dead-letter topic also have a *parent*: the topic after which they are named.
//!
//! **Invariants**
//! - Reading a copy requires the right to read its parent and each of its sources.
//! - An ACL that denies an operation on a parent denies it on the copy.
//! - The *owner* of a parent, who may alter its settings, has its rights on the copy too, even if another user has
//!   caused the copy.
//! - A right on a consumer group alone opens no records.

use crate::controller::machine::{Metadata, Settings, Subject};
use highwater_protocol::{
    api::AccessStep,
    limits,
    types::{
        DEAD_LETTER_QUEUE, NAME_BYTES_MAX, kafka_group,
        roles::TopicRole,
        security::{DerivedTopic, Effect, Operation, ResourceType},
    },
};
use std::collections::BTreeMap;

/// Longest chain of copies of copies that is followed. The end of a longer one is denied.
const DEPTH_MAX: usize = 64;

/// One decision for one client.
pub(crate) struct Decision<'a> {
    metadata: &'a Metadata,
    subject: Subject<'a>,
    /// Whether the cluster records sources. Until it does, a group's topics belong to all who may read the group.
    records_sources: bool,
    /// Whether the client is RocketMQ's gateway, which copies the failed messages of a consumer.
    is_rocketmq: bool,
    /// The results for topics. One that is being decided counts as allowed, which ends a cycle of sources.
    results: BTreeMap<(Operation, &'a str), bool>,
    depth: usize,
    /// The first right on a parent or a source that was found to be missing.
    pub(crate) missing: Option<(Operation, &'a str)>,
    /// The rights that were looked up, if they are wanted.
    pub(crate) steps: Option<Vec<AccessStep>>,
}

/// What a topic is, by its name and its settings.
#[derive(Clone, Copy)]
enum Role<'a> {
    Ordinary,
    OfGroup(&'a str),
    HalfMessages(&'a str),
    Schedule(&'a str),
    DeadLetters(&'a str),
    /// A dead-letter topic that does not exist or is being restored, and that no queue names yet. Has `TOPIC.GROUP`.
    FutureDeadLetters(&'a str),
}

impl<'a> Role<'a> {
    fn parent(self) -> Option<&'a str> {
        match self {
            Self::HalfMessages(parent) | Self::Schedule(parent) | Self::DeadLetters(parent) => Some(parent),
            Self::Ordinary | Self::OfGroup(_) | Self::FutureDeadLetters(_) => None,
        }
    }
}

/// Returns the ways to read a text as `TOPIC.GROUP`, the longest topic first.
fn splits(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.rmatch_indices('.').map(|(at, _)| (&text[..at], &text[at + 1..]))
}

impl<'a> Decision<'a> {
    pub(crate) fn new(metadata: &'a Metadata, feature_level: u32, subject: Subject<'a>, is_rocketmq: bool) -> Self {
        Self {
            metadata,
            subject,
            records_sources: feature_level >= limits::COPY_SOURCES_SINCE,
            is_rocketmq,
            results: BTreeMap::new(),
            depth: 0,
            missing: None,
            steps: None,
        }
    }

    /// Whether the ACLs allow an operation. For an ordinary topic, this does not allocate.
    pub(crate) fn allows(&mut self, operation: Operation, (resource_type, name): (ResourceType, &'a str)) -> bool {
        const REASON: &str = "the request";
        let has_sources = || self.settings_of(name).is_some_and(|it| it.copy_sources().next().is_some());
        let is_copy = resource_type == ResourceType::Topic
            && name.len() <= NAME_BYTES_MAX
            && (DerivedTopic::of(name).is_some()
                || matches!(operation, Operation::Read | Operation::Write) && has_sources());
        match is_copy {
            true => self.allows_topic(operation, name, REASON),
            false => self.look_up(operation, (resource_type, name), REASON) == Some(Effect::Allow),
        }
    }

    fn look_up(&mut self, operation: Operation, resource: (ResourceType, &str), reason: &str) -> Option<Effect> {
        let acl = self.metadata.security.acls().decide(self.subject, operation, resource.0, resource.1);
        if let Some(steps) = &mut self.steps {
            steps.push(AccessStep::new(operation, resource, reason.into(), acl.cloned()));
        }
        acl.map(|acl| acl.effect)
    }

    fn settings_of(&self, topic: &str) -> Option<&'a Settings> {
        self.metadata.topics.get(topic).map(|topic| &topic.settings)
    }

    fn role_of(&self, name: &'a str) -> Role<'a> {
        let settings = self.settings_of(name);
        let is_future = settings.is_none_or(Settings::is_restoring);
        let is_plain = settings.and_then(TopicRole::stored) == Some(TopicRole::Plain);
        match DerivedTopic::of(name) {
            Some(DerivedTopic::OfGroup(group)) if !is_plain => Role::OfGroup(group),
            // An ordinary topic may have the name of a schedule, or of a dead-letter topic.
            Some(DerivedTopic::HalfMessages(parent)) if is_future || settings.is_some_and(Settings::has_schedule) => {
                Role::HalfMessages(parent)
            }
            Some(DerivedTopic::Schedule(parent)) if is_future || settings.is_some_and(Settings::has_schedule) => {
                Role::Schedule(parent)
            }
            Some(DerivedTopic::DeadLetters(stem)) => {
                // Its queue may have been removed before topics had sources.
                let is_of_earlier_release = !is_plain
                    && settings.is_some_and(|it| {
                        it.copy_sources().next().is_none()
                            && it.queue_configs().any(|(group, _)| group.as_str() == DEAD_LETTER_QUEUE)
                    });
                let is_parent = |(topic, group): &(&str, &str)| {
                    let queue = self.settings_of(topic).and_then(|it| it.find_queue(&group.parse().ok()?));
                    queue.is_some_and(|queue| queue.spec.dead_letter.as_ref().is_none_or(|it| it.as_str() == name))
                        || settings.is_some_and(|it| it.holds_copies_of(topic))
                        || (is_of_earlier_release && self.settings_of(topic).is_some())
                };
                match splits(stem).find(is_parent) {
                    Some((parent, _)) => Role::DeadLetters(parent),
                    None if is_future => Role::FutureDeadLetters(stem),
                    None => Role::Ordinary,
                }
            }
            _ => Role::Ordinary,
        }
    }

    fn allows_topic(&mut self, operation: Operation, name: &'a str, reason: &str) -> bool {
        if let Some(known) = self.results.get(&(operation, name)) {
            return *known;
        }
        if self.depth >= DEPTH_MAX {
            return false;
        }

        self.results.insert((operation, name), true);
        self.depth += 1;
        let role = self.role_of(name);
        let own = self.look_up(operation, (ResourceType::Topic, name), reason);
        let is_allowed = own != Some(Effect::Deny)
            && self.passes_origins(operation, name, role)
            && self.is_granted(operation, name, role, own.is_some());
        self.depth -= 1;
        self.results.insert((operation, name), is_allowed);
        is_allowed
    }

    /// Whether the client has the rights on a topic's parent and sources that an operation on the topic requires.
    fn passes_origins(&mut self, operation: Operation, name: &'a str, role: Role<'a>) -> bool {
        use Operation::{Read, Write};
        // The right that an origin must allow, or else the one that it must not deny.
        let (required, on_origin) = match (operation, role) {
            (Read, _) => (true, Read),
            (Write, Role::OfGroup(_)) => (true, if self.is_rocketmq { Read } else { Write }),
            _ => (false, operation),
        };

        let settings = self.settings_of(name).filter(|_| matches!(operation, Read | Write));
        for origin in role.parent().into_iter().chain(settings.into_iter().flat_map(Settings::copy_sources)) {
            let passes = match required {
                true => self.allows_topic(on_origin, origin, "the copy holds its records"),
                false => !self.is_denied(on_origin, origin),
            };
            if !passes {
                self.missing.get_or_insert((on_origin, origin));
                return false;
            }
        }
        true
    }

    /// Whether an ACL denies an operation on a topic, or on one of its ancestors.
    fn is_denied(&mut self, operation: Operation, topic: &'a str) -> bool {
        self.look_up(operation, (ResourceType::Topic, topic), "a denial would reach the copy") == Some(Effect::Deny)
            || self.role_of(topic).parent().is_some_and(|parent| self.is_denied(operation, parent))
    }

    /// Whether anything grants an operation on a topic. `has_acl` tells whether an ACL on the topic itself does.
    fn is_granted(&mut self, operation: Operation, name: &'a str, role: Role<'a>, has_acl: bool) -> bool {
        use Operation::{Describe, Read, Write};
        const INHERITED: &str = "the copy inherits this right";
        match (role, operation) {
            (Role::Ordinary, _) => has_acl,
            (Role::OfGroup(group), Read | Write) => {
                let has_unknown_sources =
                    self.records_sources && self.settings_of(name).is_some_and(|it| it.copy_sources().next().is_none());
                self.allows_group(Read, group) && (has_acl || !has_unknown_sources)
            }
            (Role::OfGroup(group), _) => has_acl || (operation == Describe && self.allows_group(Describe, group)),
            (Role::Schedule(parent), Read | Write | Describe) if matches!(self.role_of(parent), Role::OfGroup(_)) => {
                (operation == Describe && has_acl) || self.allows_topic(operation, parent, INHERITED)
            }
            (Role::HalfMessages(parent), Read | Write) => self.allows_topic(operation, parent, INHERITED),
            (Role::HalfMessages(parent) | Role::Schedule(parent), Write | Describe) => {
                has_acl || self.allows_topic(Write, parent, INHERITED) || self.owns(operation, parent)
            }
            (Role::HalfMessages(parent) | Role::Schedule(parent) | Role::DeadLetters(parent), _) => {
                has_acl || self.owns(operation, parent)
            }
            (Role::FutureDeadLetters(stem), _) => {
                // The owner of a shorter name must not take the topic from one that exists.
                let existing = splits(stem).find(|(topic, _)| self.settings_of(topic).is_some());
                let mut parents =
                    splits(stem).take_while(|(topic, _)| existing.is_none_or(|it| topic.len() >= it.0.len()));
                has_acl || parents.any(|(parent, _)| self.owns(operation, parent))
            }
        }
    }

    fn allows_group(&mut self, operation: Operation, group: &str) -> bool {
        let resource = (ResourceType::Group, &*kafka_group::acl_name(group));
        self.look_up(operation, resource, "the topic belongs to this consumer group") == Some(Effect::Allow)
    }

    fn owns(&mut self, operation: Operation, parent: &'a str) -> bool {
        self.allows_topic(Operation::AlterConfigs, parent, "its owner has the same rights on the copy")
            && self.allows_topic(operation, parent, "the owner's right")
    }
}
