//! Topics and their settings.

use super::{Paging, PartitionList, inputs, views};
use std::collections::BTreeMap;

inputs! {
    /// Selects a topic, and a page of its partitions.
    struct TopicQuery {
        /// The topic's name.
        topic: String,
        /// The number of the page, from 1.
        page: Option<u32>,
        /// Partitions on a page: 50 by default, at most 500.
        per_page: Option<u32>,
    }

    /// A topic to create.
    struct CreateTopic {
        /// The topic's name.
        name: String,
        /// The number of partitions; 1 by default.
        partitions: Option<u32>,
        /// The number of replicas of each partition; by default the cluster's.
        replication_factor: Option<u32>,
        /// Settings, such as `retention.ms`.
        settings: BTreeMap<String, String>,
    }

    /// Changes to a topic.
    struct AlterTopic {
        /// The topic's name.
        topic: String,
        /// The new number of partitions, which can only grow.
        partitions: Option<u32>,
        /// Settings to change; null restores the default.
        settings: BTreeMap<String, Option<String>>,
        /// The topic's name again; needed only to remove a setting `queue.NAME`, which deletes that queue.
        confirm: Option<String>,
    }

    /// A topic to delete with all its records.
    struct DeleteTopic {
        /// The topic's name.
        topic: String,
        /// The topic's name again.
        confirm: String,
    }
}

views! {
    /// A page of topics.
    struct TopicList {
        /// The topics, by name.
        items: Vec<TopicSummary>,
        /// The place of this page.
        paging: Paging,
    }

    /// A topic in a list.
    struct TopicSummary {
        /// Its name.
        name: String,
        /// The number of its partitions.
        partitions: u64,
        /// The number of replicas of each partition.
        replication_factor: u32,
        /// Partitions without a leader.
        leaderless: u64,
        /// The names of its work queues.
        queues: Vec<String>,
    }

    /// A topic.
    struct TopicView {
        /// What lists show of it.
        summary: TopicSummary,
        /// Its id.
        id: String,
        /// The settings that it has; all others have their defaults.
        settings: BTreeMap<String, String>,
        /// The sum of its partitions' offset ranges; null if some are unknown.
        records: Option<u64>,
        /// The size of its leaders' logs in bytes; null if some are unknown.
        local_bytes: Option<u64>,
        /// The size of its objects in the bucket; null if it is not tiered and has none, or if some are unknown.
        archived_bytes: Option<u64>,
        /// A page of its partitions.
        partitions: PartitionList,
    }
}
