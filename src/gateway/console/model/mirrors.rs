//! Mirrors of Kafka clusters and of other Highwater clusters.

use super::{Paging, inputs, views};

inputs! {
    /// A mirror to create.
    struct CreateMirror {
        /// The mirror's name.
        mirror: String,
        /// The source: `kafka://HOST:PORT` or `highwater://HOST:PORT`, with parameters that name files of secrets.
        from: String,
        /// The names of the topics; `*` stands for any text.
        topics: Vec<String>,
        /// The names of the topics to leave out.
        exclude: Option<Vec<String>>,
        /// The limit in bytes per second and node.
        throttle: Option<u64> as Rate,
        /// The URL at which a Highwater source reaches this cluster.
        reverse: Option<String>,
        /// Copies no users, ACLs or quotas.
        no_security: bool,
        /// Returns the plan without creating the mirror.
        dry_run: bool,
    }

    /// Changes of a mirror. What is absent stays as it is.
    struct AlterMirror {
        /// The mirror's name.
        mirror: String,
        /// A new URL of the same source.
        from: Option<String>,
        /// The names of the topics; those that are mirrored already stay so.
        topics: Option<Vec<String>>,
        /// The names of the topics to leave out.
        exclude: Option<Vec<String>>,
        /// The limit in bytes per second and node; 0 for none.
        throttle: Option<u64> as Rate,
        /// The URL at which a Highwater source reaches this cluster; empty for none.
        reverse: Option<String>,
        /// Whether users, ACLs and quotas are left out.
        no_security: Option<bool>,
    }

    /// Selects a mirror.
    struct MirrorName {
        /// The mirror's name.
        mirror: String,
    }

    /// The promotion of a mirror.
    struct PromoteMirror {
        /// The mirror's name.
        mirror: String,
        /// `checked` (the default), `switchover`, or `forced` for a failover.
        mode: Option<String>,
        /// Promotes only these topics.
        topics: Option<Vec<String>>,
        /// Returns the plan, and changes nothing.
        dry_run: bool,
        /// The mirror's name again; not needed for a dry run.
        confirm: Option<String>,
    }

    /// Topics to set aside and copy again.
    struct ResyncMirror {
        /// The mirror's name.
        mirror: String,
        /// The topics.
        topics: Vec<String>,
        /// The mirror's name again.
        confirm: String,
    }

    /// A mirror to delete. Its topics stay.
    struct DeleteMirror {
        /// The mirror's name.
        mirror: String,
        /// Also if topics are not promoted; they become writable as they are.
        force: bool,
        /// The mirror's name again.
        confirm: String,
    }
}

views! {
    /// All mirrors, and a page of their topics.
    struct MirrorList {
        /// The mirrors, by name.
        mirrors: Vec<MirrorSummary>,
        /// The topics, by name.
        items: Vec<MirroredTopic>,
        /// The place of this page.
        paging: Paging,
    }

    /// A mirror.
    struct MirrorSummary {
        /// The mirror's name.
        name: String,
        /// `mirroring`, `paused`, `switching over`, `draining`, `promoted` or `reversed`.
        state: String,
        /// The URL of the source.
        from: String,
        /// The names or patterns of the topics.
        topics: Vec<String>,
        /// The limit in bytes per second and node.
        throttle: Option<u64>,
        /// What needs attention; at most 20 entries.
        problems: Vec<String>,
        /// What does not carry over, and what the mirror waits for.
        notes: Vec<String>,
    }

    /// A topic of a mirror.
    struct MirroredTopic {
        /// The mirror's name.
        mirror: String,
        /// The topic's name.
        topic: String,
        /// The mirror's state, `promoted` or `set aside`.
        state: String,
        /// The number of partitions.
        partitions: u32,
        /// The offsets that are still to be copied, if that is known for all partitions.
        lag: Option<u64>,
        /// The longest time since a partition was fetched.
        fetched_ms_ago: Option<u64>,
        /// Whether a partition needs attention.
        has_problems: bool,
    }

    /// What a change has done, or would do.
    struct MirrorPlan {
        /// The topics that it concerns.
        topics: Vec<MirroredTopic>,
        /// What does not carry over, or may be missing.
        notes: Vec<String>,
        /// Why the change cannot be made. Only a dry run returns any; otherwise the request fails.
        blockers: Vec<String>,
    }
}
