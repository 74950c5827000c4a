//! Checks the rights that the table of requests declares. Rights that concern single items of a request or a response are
//! checked where the items are handled.

use crate::{
    Broker,
    operations::{COMMAND_TIMEOUT, unexpected_message_error},
    security::auth::{Resource, Rights},
};
use highwater_protocol::{
    api::{self, ErrorCode, Kind, Message, Refused, Right},
    types::{
        GroupName, QueueConfig, QueueMode, TopicName,
        security::{Operation, ResourceType},
        settings::{copy_source, is_queue_setting, parse_queue_setting},
    },
};
use std::time::Duration;

/// Longest time that a request waits for a node that is replaying the controller's log after its start.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl Broker {
    /// Delays a request while this node may lack parts of the security state.
    pub(crate) async fn wait_until_authorizable(&self, kind: Kind) -> Result<(), Refused> {
        match self.caller().rights {
            Rights::Acls if kind.changes_metadata() => self.wait_until_caught_up(COMMAND_TIMEOUT).await,
            Rights::Acls if self.may_be_outdated() => self.wait_until_caught_up(CATCH_UP_TIMEOUT).await,
            _ => Ok(()),
        }
    }

    /// Calls `check`, and before a change of the metadata calls it again with the controller's newest state. Otherwise
    /// a node that is cut off would submit the requests of a revoked caller as soon as it is reconnected.
    pub(crate) async fn check_with_newest_rights(
        &self,
        kind: Kind,
        check: impl Fn() -> Result<(), Refused>,
    ) -> Result<(), Refused> {
        self.wait_until_authorizable(kind).await?;
        check()?;
        let is_security_unused = self.controller.with_metadata(|metadata| metadata.security.is_unused());
        if !kind.changes_metadata() || self.caller().rights != Rights::Acls || is_security_unused {
            return Ok(());
        }

        let check_credential = || {
            let Some(login) = &self.caller().login else { return Ok(()) };
            self.controller.with_metadata(|metadata| login.check_credential(&metadata.security, self.env.now_ms()))
        };
        // A token that is invalid already has been replaced by its connection.
        let was_valid = check_credential().is_ok();
        self.controller.sync(COMMAND_TIMEOUT).await.map_err(|error| error.to_api_error())?;
        if was_valid {
            check_credential()?;
        }
        check()
    }

    /// Checks the rights that a control request requires as a whole.
    pub(crate) fn check_request(&self, request: &Message) -> Result<(), Refused> {
        self.check_right(request, request.required_right().unwrap_or(Right::InSession))
    }

    fn check_right(&self, request: &Message, right: Right<'_>) -> Result<(), Refused> {
        match right {
            Right::Cluster(operation) => self.check(operation, Resource::Cluster),
            Right::Topic(operation, topic) => self.check(operation, topic.into()),
            Right::TopicById(operation, topic) => self.check(operation, topic.into()),
            Right::Group(operation, group) => self.check(operation, group.into()),
            Right::Transaction(id) => self.check_transactional_id(Operation::Write, id),
            Right::TopicOrCluster(_) if self.acls_allow(Operation::Describe, Resource::Cluster) => self.check_login(),
            Right::TopicOrCluster(topic) => self.check(Operation::Describe, topic.into()),
            Right::RightsOf(principal) if *principal == self.caller().principal() => self.check_login(),
            Right::RightsOf(_) => self.check(Operation::Describe, Resource::Cluster),
            Right::AnyWrite => self.check_may_write_any(),
            Right::TopicCreation(create) => self.check_topic_creation(create),
            Right::TopicChange(alter) => self.check_topic_change(alter),
            Right::All(rights) => rights.into_iter().try_for_each(|right| self.check_right(request, right)),
            Right::PerItem => self.check_login(),
            Right::InSession => Err(unexpected_message_error(request)),
        }
    }

    fn check_may_write_any(&self) -> Result<(), Refused> {
        // RocketMQ's consumers write to the retry topics of their groups.
        let may_retry = || self.caller().gateway.is_some() && self.acls_allow_any(Operation::Read, ResourceType::Group);
        if self.acls_allow_any(Operation::Write, ResourceType::Topic) || may_retry() {
            return self.check_login();
        }

        self.check(Operation::IdempotentWrite, Resource::Cluster).map_err(|error| match error.error_code() {
            ErrorCode::CLUSTER_DENIED => {
                let principal = self.caller().principal();
                let message = format!("{principal} is not allowed to write any topic; ask an administrator for an ACL");
                Refused { message, ..error }
            }
            _ => error,
        })
    }

    pub(crate) fn check_topic_creation(&self, create: &api::CreateTopic) -> Result<(), Refused> {
        self.check_may_create(&create.name)?;
        create.settings.iter().try_for_each(|(name, value)| self.check_forwarding(&create.name, name, value))
    }

    pub(crate) fn check_topic_change(&self, alter: &api::AlterTopic) -> Result<(), Refused> {
        if alter.partitions > 0 {
            self.check(Operation::Alter, (&alter.name).into())?;
        }
        if alter.partitions == 0 || !alter.settings.is_empty() {
            self.check(Operation::AlterConfigs, (&alter.name).into())?;
        }
        // The sources of a copy decide who may read it.
        for source in alter.settings.iter().filter_map(|(name, _)| copy_source(name)) {
            self.check(Operation::Read, (&alter.name).into())?;
            self.check(Operation::Read, Resource::Topic(source))?;
        }
        let mut values = alter.settings.iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
        values.try_for_each(|(name, value)| self.check_forwarding(&alter.name, name, value))
    }

    pub(crate) fn check_may_create(&self, topic: &TopicName) -> Result<(), Refused> {
        let may_create_all = self.acls_allow(Operation::Create, Resource::Cluster);
        self.check(Operation::Create, if may_create_all { Resource::Cluster } else { topic.into() })
    }

    /// Checks that the caller may write to a topic, and create it if it does not exist. Dead letters from a new source
    /// change who may read it, so `is_new_source` also requires the right to alter an existing one.
    pub(crate) fn check_may_forward_to(&self, target: &TopicName, is_new_source: bool) -> Result<(), Refused> {
        self.check(Operation::Write, target.into())?;
        let Some(existing) = self.controller.metadata().topics.get(target).map(|topic| topic.id) else {
            return self.check_may_create(target);
        };
        if is_new_source {
            self.check(Operation::AlterConfigs, target.into())?;
        }
        // The target may be a schedule, which moves the records on.
        self.check_may_produce(existing)
    }

    /// Checks a setting if it configures a work queue or schedule. The broker will move records from `topic` to the
    /// queue's target, and create that topic if necessary, so the caller must have the rights to do that itself.
    pub(crate) fn check_forwarding(&self, topic: &TopicName, setting: &str, value: &str) -> Result<(), Refused> {
        let Some((group, target, mode)) = parse_queue(topic, setting, value) else { return Ok(()) };
        let metadata = self.controller.metadata();
        // The owner of a topic may change the other options of a queue whose target is not its own.
        let current = metadata.topics.get(topic).and_then(|topic| topic.settings.find_queue(&group));
        let has_target = |it: &QueueConfig| it.spec.dead_letter_of(topic, &group).as_ref() == Ok(&target);
        if current.is_some_and(|it| has_target(it) && it.is_schedule() == (mode == QueueMode::Schedule)) {
            return Ok(());
        }
        let is_known = metadata.topics.get(&target).is_some_and(|it| it.settings.holds_copies_of(topic.as_str()));
        let is_new_source = mode != QueueMode::Schedule && !is_known;

        // The records of a topic's own schedule were sent to that topic.
        let is_own_schedule = mode == QueueMode::Schedule && target.scheduled_records_topic().as_ref() == Ok(topic);
        let checked = if is_own_schedule { Ok(()) } else { self.check(Operation::Read, topic.into()) };
        checked.and_then(|()| self.check_may_forward_to(&target, is_new_source)).map_err(|error| Refused {
            message: format!("queue {group} would move records from {topic} to {target}, but {}", error.message),
            ..error
        })
    }
}

/// Returns the name, the dead-letter or destination topic and the mode of the queue that a setting configures. `None`
/// also for an invalid queue, which the controller rejects or which moves no records.
fn parse_queue(topic: &TopicName, setting: &str, value: &str) -> Option<(GroupName, TopicName, QueueMode)> {
    let (group, config) = parse_queue_setting(setting, value)?;
    let spec = config.spec;
    let target = spec.dead_letter_of(topic, &group).ok()?;
    Some((group, target, spec.mode))
}

/// Rejects a request that would create a topic with a reserved name, itself or as a queue's dead-letter topic.
pub(crate) fn check_reserved_names(request: &Message) -> Result<(), Refused> {
    let check = |topic: &TopicName| {
        if topic.is_reserved() { Err(Refused::reserved("topic", topic.as_str())) } else { Ok(()) }
    };
    let check_queue = |setting: &str, value: Option<&str>| {
        let config = value.filter(|_| is_queue_setting(setting)).and_then(|it| it.parse::<QueueConfig>().ok());
        config.and_then(|config| config.spec.dead_letter).map_or(Ok(()), |target| check(&target))
    };
    match request {
        Message::CreateTopic(it) => {
            it.settings.iter().try_for_each(|(name, value)| check_queue(name, Some(value)))?;
            check(&it.name)
        }
        Message::UndeleteTopic(undelete) if undelete.new_name != undelete.name => check(&undelete.new_name),
        Message::AlterTopic(it) | Message::PatchTopic(api::PatchTopic { changes: it }) => {
            it.settings.iter().try_for_each(|(name, value)| check_queue(name, value.as_deref()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_queue_cannot_use_a_reserved_name_for_its_dead_letter_topic() {
        let name: TopicName = "orders".parse().unwrap();
        for (queue, is_allowed) in
            [("dead=__audit", true), ("dead=__highwater-audit", false), ("dead=__highwater-audit,timeout=5s", false)]
        {
            let settings = vec![("queue.billing".into(), Some(queue.into()))];
            let alter = api::AlterTopic { name: name.clone(), settings, partitions: 0 };
            let settings = vec![("queue.billing".into(), queue.into())];
            let create =
                api::CreateTopic { name: name.clone(), id: None, partitions: 1, replication_factor: 1, settings };
            for request in [Message::from(alter), create.into()] {
                assert_eq!(check_reserved_names(&request).is_ok(), is_allowed, "{request:?}");
            }
        }
    }
}
