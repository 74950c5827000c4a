//! Administration: deletes topics, and lists, undeletes and purges those in their grace period.

use super::{Admin, AdminError, expect_done, is_unsupported, unexpected_response_error};
use crate::Topic;
use highwater_protocol::{
    api::{Code, DeleteTopic, DeletedTopicList, ListDeletedTopics, Message, PurgeTopic, UndeleteTopic},
    types::{TopicId, TopicName},
};
use std::sync::Arc;

impl Admin {
    /// Deletes a topic with all its records; a topic that is created under the same name meanwhile stays. It can be
    /// [undeleted](Self::undelete_topic) during its grace period, which is a day by default.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds or the request is rejected, for example with
    /// [`Code::UnknownTopic`].
    pub async fn delete_topic(&self, name: &TopicName) -> Result<(), AdminError> {
        let id = self.current_id(name).await;
        self.send_deletion(id, DeleteTopic { name: name.clone(), id }.into()).await
    }

    /// Like [`delete_topic`](Self::delete_topic), but without a grace period: the space is freed at once.
    ///
    /// # Errors
    /// The same as for [`delete_topic`](Self::delete_topic).
    pub async fn purge_topic(&self, name: &TopicName) -> Result<(), AdminError> {
        let id = self.current_id(name).await;
        match self.send_deletion(id, PurgeTopic { name: name.clone(), id, is_deleted: false }.into()).await {
            // A cluster with nodes before 0.1.4 has no grace periods.
            Err(AdminError::Request(error)) if is_unsupported(&error) => {
                self.send_deletion(id, DeleteTopic { name: name.clone(), id }.into()).await
            }
            result => result,
        }
    }

    /// Lists the deleted topics that can be undeleted, and that the caller may describe.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds, or with [`Code::Unsupported`] from one before 0.1.4.
    pub async fn deleted_topics(&self) -> Result<DeletedTopicList, AdminError> {
        let (_, frame) = self.client.cluster.call_any_node(ListDeletedTopics {}).await?;
        let Message::DeletedTopicList(list) = frame.message else {
            return Err(unexpected_response_error("ListDeletedTopics", &frame));
        };
        Ok(list)
    }

    /// Brings back a deleted topic with its records, work queues, schedules and committed offsets, under `new_name` if
    /// that is given. `id` is needed only if several deleted topics had the name.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] with [`Code::UnknownTopic`] if the grace period has ended, with
    /// [`Code::TopicExists`] if the name is taken, and wherever the creation of the topic would fail.
    pub async fn undelete_topic(
        &self,
        name: &TopicName,
        id: Option<TopicId>,
        new_name: Option<&TopicName>,
    ) -> Result<Arc<Topic>, AdminError> {
        let id = self.deleted_id(name, id).await?.or(id);
        let new_name = new_name.unwrap_or(name);
        let request = UndeleteTopic { name: name.clone(), id, new_name: new_name.clone() };
        expect_done("UndeleteTopic", &self.client.cluster.call_mutating(request).await?)?;
        Ok(self.wait_for_topic(new_name.clone()).await?)
    }

    /// Ends the grace period of a deleted topic. `id` is needed only if several deleted topics had the name. A topic
    /// that has the name now stays.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds, or with [`Code::UnknownTopic`] if there is no such topic.
    pub async fn purge_deleted_topic(&self, name: &TopicName, id: Option<TopicId>) -> Result<(), AdminError> {
        let found = self.deleted_id(name, id).await?;
        self.send_deletion(found, PurgeTopic { name: name.clone(), id: found.or(id), is_deleted: true }.into()).await
    }

    async fn current_id(&self, name: &TopicName) -> Option<TopicId> {
        match self.describe_topic(name).await {
            Ok(topic) => Some(topic.id),
            // The node may lag behind and not know the topic yet.
            Err(_) => self.client.cluster.cached_topic(name).map(|topic| topic.id),
        }
    }

    /// Returns the id of the only deleted topic that matches, which makes a request safe to repeat.
    async fn deleted_id(&self, name: &TopicName, id: Option<TopicId>) -> Result<Option<TopicId>, AdminError> {
        let mut topics = self.deleted_topics().await?.topics;
        topics.retain(|topic| topic.name == *name && id.is_none_or(|id| id == topic.id));
        Ok(topics.pop().filter(|_| topics.is_empty()).map(|topic| topic.id))
    }

    /// Sends a request that removes a topic. `found` is its id, if it was seen just before.
    async fn send_deletion(&self, found: Option<TopicId>, request: Message) -> Result<(), AdminError> {
        let response = self.client.cluster.call_mutating(request).await;
        self.client.cluster.request_refresh();

        match response {
            Ok(frame) => expect_done("DeleteTopic", &frame),
            // An earlier attempt, whose response was lost, deleted it.
            Err(error) if found.is_some() && error.code() == Some(Code::UnknownTopic) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
