//! Requests that delete topics, and that list, undelete and purge those in their grace period.

use super::COMMAND_TIMEOUT;
use crate::{
    Broker,
    controller::machine::{Command, DeleteTopic, Deletion, EarlyPurge, GracePeriod, Metadata, PurgeCause},
};
use highwater_protocol::{
    api::{self, Code, Done, Refused},
    clock, construct,
    limits::UNDELETE_SINCE,
    types::{TopicId, TopicName, security::Operation},
};

const NOT_FINALIZED: &str =
    "deleted topics have no grace period below feature level 5, which needs all nodes and a finalized upgrade";

impl Broker {
    pub(super) async fn delete_topic(&self, request: api::DeleteTopic) -> Result<Done, Refused> {
        let topic = DeleteTopic { name: request.name.clone(), id: request.id };
        if !self.has_grace_periods().await? {
            self.execute_command(Command::DeleteTopic(topic)).await?;
            tracing::warn!(topic = %request.name, "topic deleted irrevocably: {NOT_FINALIZED}");
            return Ok(Done {});
        }

        let time_ms = self.controller.trusted_time(&self.env).await;
        let delete = GracePeriod::Delete { topic, default_ms: self.config.topics.delete_grace_ms, time_ms };
        self.execute_command(Command::GracePeriod(delete)).await?;
        Ok(Done {})
    }

    async fn has_grace_periods(&self) -> Result<bool, Refused> {
        // A node that lags must not delete irrevocably.
        if self.controller.feature_level() < UNDELETE_SINCE {
            self.sync_metadata().await?;
        }
        Ok(self.controller.has_feature_level(UNDELETE_SINCE, COMMAND_TIMEOUT).await)
    }

    pub(super) async fn list_deleted_topics(&self) -> Result<api::DeletedTopicList, Refused> {
        let has_grace_periods = self.has_grace_periods().await?;
        self.sync_metadata().await?;
        let metadata = self.controller.metadata();
        let is_visible = |name: &TopicName| self.may(Operation::Describe, name.into());

        let mut deletions: Vec<_> = metadata.deleted.iter().filter(|deletion| is_visible(&deletion.name)).collect();
        deletions.sort_by_key(|deletion| deletion.version);
        let topics = deletions.into_iter().map(describe).collect();

        let reports = self.controller.replica_health();
        let purges_early =
            |node| reports.is_disk_full(node) || reports.storage_of(node).is_some_and(|storage| storage.purges_early);
        let full_nodes = metadata.nodes.keys().filter(|node| purges_early(**node));
        let warnings = match has_grace_periods {
            false => vec![NOT_FINALIZED.into()],
            true => full_nodes
                .map(|node| format!("node {node} is low on disk space, and purges its deleted topics"))
                .collect(),
        };

        let purges = self.early_purges(&metadata).filter(|purge| is_visible(&purge.name));
        let purged_early = purges.map(|purge| (purge.name.clone(), purge.cause.to_string())).collect();
        Ok(construct!(api::DeletedTopicList { topics, warnings, purged_early }))
    }

    pub(super) async fn undelete_topic(&self, request: api::UndeleteTopic) -> Result<Done, Refused> {
        let api::UndeleteTopic { name, id, new_name } = request;
        let started = clock::now();
        self.check_may_create(&new_name)?;
        self.sync_metadata().await?;

        let metadata = self.controller.metadata();
        if id.and_then(|id| metadata.name_of(id)) == Some(&new_name) {
            return Ok(Done {});
        }
        let deletion = self.find_deletion(&metadata, &name, id)?;
        let id = deletion.topic.id;
        for (setting, value) in deletion.topic.settings.iter() {
            self.check_forwarding(&new_name, setting, value)?;
        }

        if !self.send_deferred_markers(deletion).await {
            let message = format!(
                "a partition of deleted topic {name} needs a leader to end its transactions; start the nodes that are \
                 down, or run `highwater repair` if they are lost"
            );
            return Err(Refused::new(Code::NotReady, message));
        }
        let undelete = GracePeriod::Undelete { id, name: new_name.clone(), markers: deletion.markers.len() };
        self.execute_command(Command::GracePeriod(undelete)).await?;

        if !self.controller.wait_for_leaders(id, COMMAND_TIMEOUT.saturating_sub(started.elapsed())).await {
            tracing::warn!(topic = %new_name, "topic undeleted, but some partitions have no leader yet");
        }
        Ok(Done {})
    }

    pub(super) async fn purge_topic(&self, request: api::PurgeTopic) -> Result<Done, Refused> {
        let api::PurgeTopic { name, id, is_deleted } = request;
        if !is_deleted {
            match self.execute_command(Command::DeleteTopic(DeleteTopic { name: name.clone(), id })).await {
                // Another client may have deleted this very topic with a grace period.
                Err(error) if error.code == Code::UnknownTopic && id.is_some() => {}
                result => return result.map(|_| Done {}),
            }
        }

        self.sync_metadata().await?;
        let metadata = self.controller.metadata();
        let deletion = self.find_deletion(&metadata, &name, id)?;
        self.controller.purge(&[deletion], PurgeCause::Request).await.map_err(|error| error.to_api_error())?;
        Ok(Done {})
    }

    /// Finds the only deleted topic with this name, and with this id if one is given.
    fn find_deletion<'a>(
        &self,
        metadata: &'a Metadata,
        name: &TopicName,
        id: Option<TopicId>,
    ) -> Result<&'a Deletion, Refused> {
        let matches = |deletion: &&Deletion| deletion.name == *name && id.is_none_or(|id| id == deletion.topic.id);
        let (code, problem) = match metadata.deleted.iter().filter(matches).collect::<Vec<_>>()[..] {
            [deletion] => return Ok(deletion),
            [] => (Code::UnknownTopic, self.explain_absence(metadata, name)),
            _ => (Code::BadRequest, format!("several deleted topics had the name {name}, so the id is required")),
        };
        Err(Refused::new(code, format!("{problem}; list the deleted topics with `highwater topic list --deleted`")))
    }

    fn explain_absence(&self, metadata: &Metadata, name: &TopicName) -> String {
        match self.early_purges(metadata).rfind(|purge| purge.name == *name) {
            Some(purge) => format!("deleted topic {name} was purged early: {}", purge.cause),
            None if self.controller.feature_level() < UNDELETE_SINCE => NOT_FINALIZED.into(),
            None => format!("no deleted topic {name} is in its grace period"),
        }
    }

    /// Iterates over the purged topics that would otherwise still be in their grace period.
    fn early_purges<'a>(&self, metadata: &'a Metadata) -> impl DoubleEndedIterator<Item = &'a EarlyPurge> {
        let now_ms = self.env.now_ms();
        metadata.deleted.early_purges.iter().filter(move |purge| purge.deadline_ms.is_none_or(|ms| now_ms < ms))
    }
}

fn describe(deletion: &Deletion) -> api::DeletedTopic {
    construct!(api::DeletedTopic {
        partitions: u32::try_from(deletion.topic.partitions.len()).unwrap_or(u32::MAX),
        deleted_at_ms: deletion.started_ms,
        deadline_ms: deletion.deadline_ms(),
        ..api::DeletedTopic::new(deletion.name.clone(), deletion.topic.id)
    })
}
