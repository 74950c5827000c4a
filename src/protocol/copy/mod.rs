//! What backups, restores from a bucket, mirrors and exports carry of a cluster's state.
//!
//! ```text
//!  the broker's machines ── export ─▶ ClusterState, GroupState ── carried_by(Copier) ─▶ a file, a bucket or a cluster
//! ```
//! **Invariant:** each step destructures its input without `..`. So a new field does not compile until it is exported or
//! left out, and has a row in [`parts`]. The copiers' plans and the manual list the omissions from those rows.

pub mod parts;
mod settings;

pub use settings::{RestoreSettings, adapt_settings};

use crate::{
    api::{ClusterState, GroupConfig, GroupState, TopicState},
    types::{settings::parse_queue_setting, tiering::TIERING_SETTINGS},
};
use parts::{Carried, Part};

/// The note in the plan of a copy from a cluster that cannot export all of its state.
pub const OLD_SOURCE_NOTE: &str = "the source runs a release before 0.1.4, so the age of records, the default retention \
                                   and the configs of groups are not copied, and backups of compacted topics are larger; \
                                   a shorter default on the target deletes records, so give the topics their own retention";
/// The note in the plan of a mirror that an earlier release runs.
pub const OLD_STANDBY_NOTE: &str = "this cluster runs a release before 0.1.4, which copies neither the configs of groups nor \
                                    the default retention; if its own is shorter, records are deleted after a promotion, \
                                    so upgrade it or give the topics their own retention";
/// The note in the plan of a copy to a cluster below [`STATE_COPIES_SINCE`](crate::limits::STATE_COPIES_SINCE).
pub const OLD_TARGET_NOTE: &str = "until this cluster's upgrade to 0.1.4 is finalized, copies lose their roles and the \
                                   age of their records, backups lose the attempts of jobs, and compacted topics grow";

/// A way to copy state to another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copier {
    /// `topic backup` and `topic restore`.
    Backup,
    /// `archive restore`.
    Bucket,
    /// A mirror of a Highwater cluster.
    Mirror,
    /// `cluster export` and `cluster apply`.
    Export,
}

impl Copier {
    /// Lists what the copier leaves out.
    pub fn omissions(self) -> Vec<&'static str> {
        let omission = |part: &Part| match part.carried[self as usize] {
            Carried::Yes => None,
            Carried::Except(exception) => Some(exception),
            Carried::No => Some(part.name),
        };
        parts::ALL.iter().filter_map(omission).collect()
    }

    /// Lists what a copy of this cluster lacks.
    pub fn omissions_of(self, source: &ClusterState) -> Vec<String> {
        let of_old_source = "the default retention and the configs of RocketMQ groups, from a release before 0.1.4";
        self.omissions()
            .into_iter()
            .chain(source.defaults.is_empty().then_some(of_old_source))
            .map(Into::into)
            .collect()
    }

    /// Returns the omissions as one note of a plan.
    pub fn omissions_note(self) -> String {
        format!("not copied: {}", self.omissions().join("; "))
    }

    fn carries(self, part: Part) -> bool {
        part.carried[self as usize] != Carried::No
    }

    fn keep<T: Default>(self, part: Part, value: T) -> T {
        if self.carries(part) { value } else { T::default() }
    }
}

impl ClusterState {
    /// Returns what a copier carries.
    #[must_use]
    pub fn carried_by(self, copier: Copier) -> Self {
        let Self { topics, defaults, security, security_mode, group_settings, mirrors } = self;
        Self {
            topics: topics.into_iter().map(|topic| topic.carried_by(copier)).collect(),
            defaults: copier.keep(parts::DEFAULTS, defaults),
            security: copier.keep(parts::SECURITY, security),
            security_mode: copier.keep(parts::SECURITY_MODE, security_mode),
            group_settings: copier.keep(parts::GROUP_CONFIGS, group_settings),
            mirrors,
        }
    }
}

impl TopicState {
    /// Returns what a copier carries.
    #[must_use]
    pub fn carried_by(self, copier: Copier) -> Self {
        let Self { name, id, partitions, replication_factor, mut settings, creator, is_tiered } = self;
        settings.retain(|(name, value)| {
            copier.carries(match parse_queue_setting(name, value) {
                Some((_, queue)) if queue.is_share_group => parts::SHARE_QUEUES,
                None if TIERING_SETTINGS.contains(&name.as_str()) => parts::TIERING,
                _ => parts::DEFINITIONS,
            })
        });
        let creator = copier.keep(parts::CREATORS, creator);
        Self { name, id, partitions, replication_factor, settings, creator, is_tiered }
    }
}

impl GroupState {
    /// Returns what a copier carries.
    #[must_use]
    pub fn carried_by(self, copier: Copier) -> Self {
        let Self { name, start, offsets, config } = self;
        let (start, offsets) = copier.keep(parts::OFFSETS, (start, offsets));
        Self { name, start, offsets, config: copier.keep(parts::GROUP_CONFIGS, config) }
    }

    /// Returns a note if the export has withheld some of the group's config.
    pub fn withheld_note(&self) -> Option<String> {
        let GroupConfig { is_kafka_withheld: true, .. } = self.config.as_ref()? else { return None };
        Some(format!("group {}: its Kafka configs are not copied without describe-configs on it", self.name))
    }
}
