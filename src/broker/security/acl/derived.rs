//! The rights on topics that belong to a consumer group or to another topic.
//!
//! **Invariants**
//! - An ACL that denies an operation on such a topic denies it, as on any other.
//! - An ACL on topics never opens a consumer group's retries and dead letters: their records come from topics that it
//!   may not cover.

use crate::controller::machine::{Metadata, Security};
use highwater_protocol::types::{
    TopicName, kafka_group,
    security::{Acl, DerivedTopic, Effect, Host, Operation, Principal, ResourceType},
};

/// Returns the ACL of `security` that decides an operation; without one, it is denied.
pub(crate) fn deciding_acl<'a>(
    (security, metadata): (&'a Security, &Metadata),
    client: (&Principal, Host),
    operation: Operation,
    (resource_type, name): (ResourceType, &str),
) -> Option<&'a Acl> {
    let direct = security.acls().decide(client, operation, resource_type, name);
    if resource_type != ResourceType::Topic || direct.is_some_and(|acl| acl.effect != Effect::Allow) {
        return direct;
    }
    let Some(derived) = DerivedTopic::of(name) else { return direct };

    let on_group = |operation, group| {
        security.acls().decide(client, operation, ResourceType::Group, &kafka_group::acl_name(group))
    };
    let on_topic = |operation, topic| deciding_acl((security, metadata), client, operation, (resource_type, topic));
    // An ordinary topic may have the name of a schedule.
    let is_schedule = || {
        let topic = name.parse::<TopicName>().ok().and_then(|name| metadata.topics.get(&name));
        topic.is_none_or(|topic| topic.settings.has_schedule())
    };

    use {DerivedTopic as D, Operation as O};
    match (derived, operation) {
        (D::OfGroup(group), O::Read | O::Write) => on_group(O::Read, group),
        (D::OfGroup(group), O::Describe) => direct.or_else(|| on_group(O::Describe, group)),
        (D::HalfMessages(topic), O::Read | O::Write) => on_topic(operation, topic),
        (D::HalfMessages(topic), O::Describe) => direct.or_else(|| on_topic(O::Write, topic)),
        (D::Schedule(topic), O::Write | O::Describe) if direct.is_none() && is_schedule() => on_topic(O::Write, topic),
        _ => direct,
    }
}
