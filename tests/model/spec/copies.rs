//! The rights on topics that hold copies of records (`operations/authorization.md`).

use super::{
    Model,
    access::{Acl, Caller, Operation, Resource, User},
    logic::{Objections, Reason, Truth},
};
use std::collections::BTreeSet;

/// Returns the topic after which a schedule or a default dead-letter topic is named. Scripts' topics have no dots.
fn parent_of(topic: &str) -> Option<&str> {
    topic.split('.').next().filter(|_| topic.ends_with(".later") || topic.ends_with(".dead"))
}

/// Returns the RocketMQ group that a topic belongs to.
fn group_of(topic: &str) -> Option<&str> {
    topic.strip_suffix(".rmq-retry").or(topic.strip_suffix(".rmq-dlq"))
}

impl Model {
    /// Like [`Self::allows`], with the rules for copies.
    pub fn allows_topic(&self, user: User, operation: Operation, topic: &str) -> bool {
        let is_denied = |topic: &str| self.has_acl(false, user, operation, Resource::Topic, topic);
        let passes_origins = match operation {
            Operation::Read => {
                // Each right is consulted, so that a script can grant them all.
                self.origins_of(topic).iter().filter(|it| !self.is_granted(user, operation, it)).count() == 0
            }
            Operation::Write if group_of(topic).is_some() => {
                self.sources_of(topic).filter(|it| !self.allows_topic(user, operation, it)).count() == 0
            }
            Operation::Write => !self.sources_of(topic).chain(self.current_parent_of(topic)).any(is_denied),
            _ => !self.current_parent_of(topic).is_some_and(is_denied),
        };
        passes_origins & self.is_granted(user, operation, topic)
    }

    /// Whether an ACL on a topic, on its group or on its parent grants an operation, and none on the topic denies it.
    fn is_granted(&self, user: User, operation: Operation, topic: &str) -> bool {
        use Operation::*;
        let has_own = || self.allows(user, operation, Resource::Topic, topic);
        let on_group = |operation, group| self.allows(user, operation, Resource::Group, group);
        let is_granted = match (group_of(topic), parent_of(topic), operation) {
            (Some(group), _, Read | Write) => on_group(Read, group),
            (Some(group), _, Describe) => on_group(Describe, group) || has_own(),
            // The owner of a topic has the same rights on its copies.
            (_, Some(parent), _) => {
                has_own()
                    || (self.allows_topic(user, AlterConfigs, parent) && self.allows_topic(user, operation, parent))
            }
            _ => has_own(),
        };
        is_granted && !self.has_acl(false, user, operation, Resource::Topic, topic)
    }

    fn sources_of(&self, topic: &str) -> impl Iterator<Item = &str> {
        self.topics.get(topic).into_iter().flat_map(|topic| &topic.sources).map(String::as_str)
    }

    /// Like [`parent_of`]. A dead-letter topic has a parent only once it exists, or a queue has it as its target.
    fn current_parent_of<'a>(&self, topic: &'a str) -> Option<&'a str> {
        parent_of(topic).filter(|parent| {
            let mut queues = self.topics.get(*parent).into_iter().flat_map(|it| &it.queues);
            topic.ends_with(".later")
                || self.topics.contains_key(topic)
                || queues.any(|(queue, options)| options.dead_letter_topic(parent, queue) == topic)
        })
    }

    /// Returns the topics from which records can have reached a topic, over any number of copies.
    fn origins_of<'a>(&'a self, topic: &'a str) -> BTreeSet<&'a str> {
        let (mut origins, mut open) = (BTreeSet::new(), vec![topic]);
        while let Some(copy) = open.pop() {
            open.extend(self.sources_of(copy).chain(self.current_parent_of(copy)).filter(|it| origins.insert(*it)));
        }
        origins
    }

    /// Whether an ACL lets a user read a group by its name or a prefix, and not as one of all groups.
    pub fn is_member(&self, user: User, group: &str) -> bool {
        let names_group = |acl: &Acl| acl.name != "*" && acl.covers(user, Operation::Read, Resource::Group, group);
        self.acls.iter().any(|acl| acl.allows && names_group(acl))
    }

    /// The objections to a copy of a message of `source` in the retry or dead-letter topic of a group.
    pub(super) fn on_group_topic(
        &self,
        caller: Caller,
        group: &str,
        topic: &str,
        source: &str,
        is_sent: bool,
    ) -> Objections {
        let is_member = self.is_member(caller.user, group);
        let lacks = |topic: &str| {
            !self.allows_topic(caller.user, Operation::Read, topic)
                | (is_sent && !is_member && !self.allows_topic(caller.user, Operation::Write, topic))
        };
        let source = Some(source).filter(|it| self.topics.contains_key(*it));
        // The first message also needs these rights on the other topics of the group.
        let is_first = !is_member && !self.topics.contains_key(topic);
        // A stranger must not add a source that the members may not read.
        let members = User::ALL.into_iter().filter(|user| !is_member && self.is_member(*user, group));
        let locks_out = members
            .flat_map(|user| self.topics.keys().map(move |it| (user, it)))
            .any(|(user, topic)| !self.allows(user, Operation::Read, Resource::Topic, topic));
        Objections::default()
            .add(Reason::Denied, Truth::maybe_if(locks_out && caller.user != User::Admin))
            .add(Reason::Denied, self.sources_of(topic).chain(source).filter(|it| lacks(it)).count() > 0)
            .add(Reason::Denied, Truth::maybe_if(is_first && self.topics.keys().any(|it| lacks(it))))
    }
}
