//! Health, nodes, partitions, moves and statistics.

use super::{Paging, inputs, views};

inputs! {
    /// Selects a page of the cluster's partitions.
    struct PartitionQuery {
        /// Lists only topics whose names contain this text.
        search: Option<String>,
        /// Lists only partitions with a replica on this node.
        node: Option<u32>,
        /// Lists only partitions that are not healthy.
        unhealthy: bool,
        /// The number of the page, from 1.
        page: Option<u32>,
        /// Items on a page: 50 by default, at most 500.
        per_page: Option<u32>,
    }

    /// Selects samples of the statistics.
    struct HistoryQuery {
        /// Returns only samples after this time.
        after_ms: Option<u64>,
    }
}

views! {
    /// The state of the cluster.
    struct ClusterView {
        /// The cluster's name.
        name: String,
        /// `healthy`, `degraded` (everything is available, with less redundancy) or `unavailable` (in part).
        health: String,
        /// Why the cluster is not healthy; at most 20, the worst first.
        reasons: Vec<String>,
        /// What a single failure would make unavailable.
        risks: Vec<String>,
        /// The node that leads the controller.
        controller: Option<u32>,
        /// All nodes.
        nodes: Vec<NodeView>,
        /// The number of topics.
        topics: u32,
        /// The number of partitions.
        partitions: u32,
        /// Partitions with a replica that is out of sync.
        under_replicated: u64,
        /// Partitions that cannot commit.
        unavailable: u64,
    }

    /// A node.
    struct NodeView {
        /// The node's id.
        id: u32,
        /// Its address for native clients.
        address: String,
        /// Its state as `highwater cluster status` names it, such as `alive` or `unreachable`.
        state: String,
        /// Whether it serves clients.
        is_serving: bool,
        /// Whether it leads the controller.
        is_controller: bool,
        /// The number of partitions that it leads.
        leaders: u32,
        /// The number of its replicas.
        replicas: u32,
        /// The version of its release; null if the node is unreachable, or older than 0.1.3.
        version: Option<String>,
        /// Its version as `highwater cluster status` shows it: `<0.1.3` for an older release, and `-` if unknown.
        version_label: String,
        /// The state of its stored data; null if the node is unreachable, or older than 0.1.3.
        storage: Option<StorageView>,
    }

    /// The scrubs, the rebuild and the damage of a node.
    struct StorageView {
        /// The progress of its running scrub.
        scrub: Option<ProgressView>,
        /// Whether the last attempt to continue that scrub has failed.
        is_scrub_failing: bool,
        /// The end of its last complete scrub.
        scrubbed_ms: Option<u64>,
        /// The progress of the copies that replace its lost replicas.
        rebuild: Option<ProgressView>,
        /// Ranges of its logs that are damaged now, including the lost ones.
        damaged_ranges: u64,
        /// Damaged ranges of which no replica has an intact copy.
        lost_ranges: u64,
        /// The number of repairs since its start.
        damage_repaired: u64,
    }

    /// The progress of a scrub or a rebuild.
    struct ProgressView {
        /// The bytes that have been verified or copied.
        bytes_done: u64,
        /// The estimated bytes in all.
        bytes: u64,
        /// The recent rate.
        bytes_per_s: u64,
        /// The estimated time left; null if unknown.
        left_ms: Option<u64>,
    }

    /// The disk and memory of the nodes.
    struct NodeUsageList {
        /// The nodes that report, by id.
        items: Vec<NodeUsage>,
    }

    /// The disk and memory of a node. A figure is null if its operating system does not report it.
    struct NodeUsage {
        /// The node's id.
        id: u32,
        /// The size of its data directory's file system.
        disk_bytes: Option<u64>,
        /// The free space of that file system.
        disk_free_bytes: Option<u64>,
        /// The size of its replicas of partitions.
        stored_bytes: u64,
        /// The resident memory of its process.
        memory_bytes: Option<u64>,
        /// The memory of its control group or machine.
        memory_limit_bytes: Option<u64>,
    }

    /// A page of partitions.
    struct PartitionList {
        /// The partitions, by topic and number.
        items: Vec<PartitionView>,
        /// The place of this page.
        paging: Paging,
    }

    /// A partition.
    struct PartitionView {
        /// Its topic.
        topic: String,
        /// Its number.
        partition: u32,
        /// The node that leads it.
        leader: Option<u32>,
        /// `ok`, or what is wrong.
        state: String,
        /// Its replicas.
        replicas: Vec<ReplicaView>,
        /// The offset of its first record; only in the description of a topic.
        start_offset: Option<u64>,
        /// Its high watermark; only in the description of a topic.
        end_offset: Option<u64>,
    }

    /// A replica of a partition.
    struct ReplicaView {
        /// Its node.
        node: u32,
        /// `leader`, `follower` or `learner`.
        role: String,
        /// Whether it keeps up with the leader.
        in_sync: bool,
        /// Why it is out of sync.
        reason: Option<String>,
        /// The log entries that it lacks; 0 while it is in sync, and for a learner.
        lag_entries: u64,
        /// For how long it has been behind; 0 while it is in sync.
        lag_ms: u64,
    }

    /// A page of the running moves of replicas.
    struct MoveList {
        /// The moves.
        items: Vec<MoveView>,
        /// The place of this page.
        paging: Paging,
    }

    /// A running move of replicas.
    struct MoveView {
        /// The partition or internal Raft group.
        name: String,
        /// Its nodes before the move.
        from: Vec<u32>,
        /// Its nodes after the move.
        to: Vec<u32>,
        /// The bytes to copy.
        bytes: u64,
        /// The bytes copied so far.
        bytes_copied: u64,
        /// What delays the move.
        waiting_for: Option<String>,
    }

    /// The statistics of the last 15 minutes.
    struct History {
        /// The time between samples.
        interval_ms: u64,
        /// The samples, oldest first.
        samples: Vec<Sample>,
    }

    /// The activity of the whole cluster in one interval.
    struct Sample {
        /// The end of the interval.
        time_ms: u64,
        /// Records acknowledged per second.
        produce_records_per_s: f64,
        /// Bytes acknowledged per second.
        produce_bytes_per_s: f64,
        /// Bytes sent to consumers per second.
        fetch_bytes_per_s: f64,
        /// The median latency of produce requests, estimated from a histogram; null without requests.
        produce_p50_ms: Option<f64>,
        /// The 99th percentile of that latency.
        produce_p99_ms: Option<f64>,
        /// Records that consumer groups have not committed. Each node adds up its 200 largest lags by group and topic.
        lag_records: u64,
        /// The number of nodes that responded.
        nodes: u64,
        /// Whether the rates and latencies lack the share of a node that did not respond.
        is_partial: bool,
        /// Whether the lag lacks some consumer groups, or counts them twice, because their coordinator has moved or did
        /// not respond.
        is_lag_partial: bool,
    }
}
