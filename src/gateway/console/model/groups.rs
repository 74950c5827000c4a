//! Consumer groups of every protocol.

use super::{Paging, inputs, views};

inputs! {
    /// Selects a consumer group, and a page of its partitions.
    struct GroupQuery {
        /// The group's name.
        group: String,
        /// The number of the page, from 1.
        page: Option<u32>,
        /// Partitions on a page: 50 by default, at most 500.
        per_page: Option<u32>,
    }

    /// New offsets for a consumer group without members.
    struct ResetGroup {
        /// The group's name.
        group: String,
        /// Resets only this topic.
        topic: Option<String>,
        /// `earliest`, `latest`, an offset, or a time in RFC 3339.
        to: String,
        /// Returns the new offsets without committing them.
        dry_run: bool,
        /// The group's name again; not needed for a dry run.
        confirm: Option<String>,
    }

    /// A consumer group to delete with its offsets.
    struct DeleteGroup {
        /// The group's name.
        group: String,
        /// The group's name again.
        confirm: String,
    }
}

views! {
    /// A page of consumer groups.
    struct GroupList {
        /// The groups, by name.
        items: Vec<GroupSummary>,
        /// The place of this page.
        paging: Paging,
        /// Whether groups may be missing because a coordinator is unavailable.
        is_partial: bool,
    }

    /// A consumer group in a list.
    struct GroupSummary {
        /// Its name.
        name: String,
        /// The id by which its clients know it. It differs from the name if a Kafka client's id has characters that a
        /// name cannot have. Paths take either.
        id: String,
        /// `offset` if it commits offsets, `lease` if it leases records from the work queues of its name, as share groups do.
        kind: String,
        /// The number of its members.
        members: u64,
        /// The topics that it reads.
        topics: Vec<String>,
        /// The records that it has not committed or settled; null if unknown.
        lag: Option<u64>,
    }

    /// A consumer group.
    struct GroupView {
        /// What lists show of it.
        summary: GroupSummary,
        /// Its members.
        members: Vec<MemberView>,
        /// A page of its partitions.
        partitions: Vec<GroupPartition>,
        /// The place of that page.
        paging: Paging,
    }

    /// A member of a consumer group.
    struct MemberView {
        /// Its id.
        id: String,
        /// Its client's name, if its protocol has one.
        client_id: Option<String>,
        /// Its client's host, if its protocol reports it.
        host: Option<String>,
        /// The topics that it subscribes to.
        topics: Vec<String>,
        /// The number of partitions that it owns.
        partitions: u64,
    }

    /// The progress of a consumer group in a partition.
    struct GroupPartition {
        /// The topic.
        topic: String,
        /// The partition.
        partition: u32,
        /// The committed offset.
        committed: Option<u64>,
        /// The partition's high watermark.
        end_offset: Option<u64>,
        /// The records that are not committed.
        lag: Option<u64>,
        /// The approximate age of the oldest of them.
        lag_ms: Option<u64>,
        /// The member that owns the partition.
        member: Option<String>,
    }

    /// The result of a reset.
    struct ResetView {
        /// Whether the offsets were left unchanged.
        dry_run: bool,
        /// The offsets.
        offsets: Vec<OffsetChange>,
    }

    /// The change of a committed offset.
    struct OffsetChange {
        /// The topic.
        topic: String,
        /// The partition.
        partition: u32,
        /// The offset before the reset.
        from: Option<u64>,
        /// The offset after it.
        to: u64,
    }
}
