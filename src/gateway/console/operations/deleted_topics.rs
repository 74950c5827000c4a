//! Deleted topics in their grace period.

use super::{Error, Operations, Result, check_confirmed};
use crate::console::{
    model::{Done, ListQuery, Paging},
    schema::{inputs, shorten, views},
};
use highwater_protocol::types::{TopicId, TopicName};

inputs! {
    /// A deleted topic to bring back.
    struct UndeleteTopic {
        /// The name that the topic had.
        topic: String,
        /// Its id; needed only if several deleted topics had the name.
        id: Option<String>,
        /// The name that it gets, if that is another one.
        new_name: Option<String>,
    }

    /// A deleted topic whose grace period ends.
    struct PurgeDeletedTopic {
        /// The name that the topic had.
        topic: String,
        /// Its id; needed only if several deleted topics had the name.
        id: Option<String>,
        /// The name again.
        confirm: String,
    }
}

views! {
    /// A page of deleted topics.
    struct DeletedTopicList {
        /// The topics, sorted by name.
        items: Vec<DeletedTopic>,
        /// The place of this page.
        paging: Paging,
        /// The topics that were purged early, and what prevents or shortens grace periods.
        warnings: Vec<String>,
    }

    /// A deleted topic that can be undeleted.
    struct DeletedTopic {
        /// The name that it had.
        name: String,
        /// Its id.
        id: String,
        /// The number of its partitions.
        partitions: u32,
        /// The start of its grace period, in milliseconds since 1970; absent until a node's clock is trusted.
        deleted_at_ms: Option<u64>,
        /// The end of its grace period, in milliseconds since 1970.
        deadline_ms: Option<u64>,
    }
}

impl Operations {
    pub(crate) async fn deleted_topics(&self, query: ListQuery) -> Result<DeletedTopicList> {
        let list = self.admin.deleted_topics().await?;
        let topics = list.topics.into_iter().map(|topic| DeletedTopic {
            name: topic.name.to_string(),
            id: topic.id.to_string(),
            partitions: topic.partitions,
            deleted_at_ms: topic.deleted_at_ms,
            deadline_ms: topic.deadline_ms,
        });
        let (items, paging) = query.select(topics, |topic| topic.name.clone())?;
        let purged = list.purged_early.iter().map(|(name, cause)| format!("{name} was purged early: {cause}"));
        Ok(DeletedTopicList { items, paging, warnings: purged.chain(list.warnings).collect() })
    }

    pub(crate) async fn undelete_topic(&self, input: UndeleteTopic) -> Result<Done> {
        let new_name: Option<TopicName> = input.new_name.map(|name| name.parse()).transpose()?;
        self.admin.undelete_topic(&input.topic.parse()?, parse_id(input.id.as_deref())?, new_name.as_ref()).await?;
        Ok(Done {})
    }

    pub(crate) async fn purge_deleted_topic(&self, input: PurgeDeletedTopic) -> Result<Done> {
        let name: TopicName = input.topic.parse()?;
        check_confirmed(Some(&input.confirm), name.as_str())?;
        self.admin.purge_deleted_topic(&name, parse_id(input.id.as_deref())?).await?;
        Ok(Done {})
    }
}

fn parse_id(text: Option<&str>) -> Result<Option<TopicId>> {
    let invalid =
        |text| Error::invalid(format!("invalid id: {:?}", shorten(text)), "use an id from the list of deleted topics");
    text.map(|text| TopicId::from_text(text).ok_or_else(|| invalid(text))).transpose()
}
