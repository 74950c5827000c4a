//! Topics and their settings.

use super::{Paging, PartitionList, TrafficSample, inputs, views};
use std::collections::BTreeMap;

inputs! {
    /// Selects a page of topics.
    struct TopicListQuery {
        /// Lists only the topics whose names contain this text, in any case.
        search: Option<String>,
        /// `name` (the default), `size` (the largest first) or `traffic` (the most bytes in and out first).
        sort: Option<String>,
        /// The number of the page, from 1.
        page: Option<u32>,
        /// Items on a page: 50 by default, at most 500.
        per_page: Option<u32>,
    }

    /// Selects a topic, and a page of its consumer groups.
    struct ReadersQuery {
        /// The topic's name.
        topic: String,
        /// Lists only the groups whose names contain this text, in any case.
        search: Option<String>,
        /// The number of the page, from 1.
        page: Option<u32>,
        /// Groups on a page: 50 by default, at most 500.
        per_page: Option<u32>,
    }

    /// Selects a topic's settings.
    struct SettingsQuery {
        /// The topic's name.
        topic: String,
    }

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
        /// Whether to free its space at once, so that it cannot be undeleted.
        purge: Option<bool>,
    }
}

views! {
    /// A page of topics.
    struct TopicList {
        /// The topics, in the requested order.
        items: Vec<TopicSummary>,
        /// The place of this page.
        paging: Paging,
        /// Whether the sizes lack the replicas on a node that did not respond.
        is_size_partial: bool,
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
        /// The size of all its replicas, measured every few seconds; only in the list of topics.
        stored_bytes: Option<u64>,
        /// Its latest rates; only in the list of topics.
        traffic: Option<TrafficSample>,
    }

    /// A page of the consumer groups that subscribe to a topic, or have offsets in it.
    struct ReaderList {
        /// The groups that the caller may describe, by name.
        items: Vec<ReaderView>,
        /// The place of this page.
        paging: Paging,
        /// Whether groups may be missing because a node did not respond.
        is_partial: bool,
    }

    /// A consumer group's progress in a topic, measured every few seconds.
    struct ReaderView {
        /// The group's name.
        name: String,
        /// The id by which its clients know it.
        id: String,
        /// The topic's records that it has not committed; null if unknown.
        lag: Option<u64>,
        /// The approximate age of the oldest of them.
        lag_ms: Option<u64>,
    }

    /// The settings of a topic.
    struct SettingList {
        /// The topic's id.
        id: String,
        /// The number of its partitions.
        partitions: u64,
        /// The settings that it has, and those that have a default, by name.
        items: Vec<SettingView>,
        /// Whether a node did not report its defaults.
        is_partial: bool,
    }

    /// A setting of a topic.
    struct SettingView {
        /// Its name.
        name: String,
        /// What it decides; empty for queues, stored Kafka configs and sources of copies.
        description: String,
        /// The value that the topic sets; null if it has the default.
        value: Option<String>,
        /// The values that apply. There are several if the configs of the nodes differ.
        effective: Vec<EffectiveValue>,
    }

    /// A value of a setting that applies.
    struct EffectiveValue {
        /// The value.
        value: String,
        /// The nodes on which it applies; empty if those that responded agree.
        nodes: Vec<u32>,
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
