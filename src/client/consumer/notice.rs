//! Notices of a consumer: events that are neither records nor errors. They are queued until the application retrieves
//! them.

use super::ConsumerState;
use crate::{Consumer, stats::Counters};
use highwater_protocol::types::TopicName;
use std::{
    fmt::{Display, Formatter, Result},
    ops::Range,
};

/// Maximum number of queued notices; beyond it the oldest are dropped. Large enough for one notice per partition of a
/// topic.
const QUEUED_NOTICES_MAX: usize = 2_000;

/// Event that the application of a consumer may want to know about, but that does not stop the consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// Records were removed from the log before the consumer read them, usually by retention.
    Removed {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Offsets of the removed records.
        offsets: Range<u64>,
    },
    /// The consumer's [`start`](super::Builder::start) setting was ignored for a partition, because the group has a
    /// committed offset there.
    StartIgnored {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Committed offset of the group.
        committed: u64,
    },
    /// The partition went to another member before records that this consumer had delivered were committed, so they are
    /// delivered again.
    Uncommitted {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Offsets of the records that were delivered and not committed.
        offsets: Range<u64>,
    },
}

impl Display for Notice {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let describe_range = |offsets: &Range<u64>| match offsets.end.saturating_sub(offsets.start) {
            1 => format!("1 record (offset {})", offsets.start),
            n => format!("{n} records (offsets {} to {})", offsets.start, offsets.end.saturating_sub(1)),
        };

        match self {
            Self::Removed { topic, partition, offsets } => {
                write!(f, "{topic}/{partition}: skipped {}: deleted before being consumed", describe_range(offsets))
            }
            Self::StartIgnored { topic, partition, committed } => {
                write!(
                    f,
                    "{topic}/{partition}: resuming at the consumer group's committed offset {committed}; \
                     the start position applies only to partitions without a committed offset"
                )
            }
            Self::Uncommitted { topic, partition, offsets } => {
                write!(
                    f,
                    "{topic}/{partition} was reassigned: {} not committed and will be redelivered",
                    describe_range(offsets)
                )
            }
        }
    }
}

impl ConsumerState {
    pub(super) fn queue_notices(&self, notices: impl IntoIterator<Item = Notice>) {
        for notice in notices {
            match &notice {
                Notice::Removed { offsets, .. } => {
                    Counters::add(&self.inner.counters.records_removed, offsets.end - offsets.start);
                    tracing::info!("{notice}");
                }
                Notice::Uncommitted { .. } => tracing::info!("{notice}"),
                Notice::StartIgnored { .. } => tracing::debug!("{notice}"),
            }

            let mut queue = self.notices.lock();
            if queue.len() >= QUEUED_NOTICES_MAX {
                queue.pop_front();
            }
            queue.push_back(notice);
        }
    }

    pub(super) fn take_notices(&self) -> Vec<Notice> {
        std::mem::take(&mut *self.notices.lock()).into()
    }
}

impl Consumer {
    /// Returns the notices that were queued since the last call. The most important are `Notice::Removed`: their
    /// records were deleted unread.
    pub fn notices(&self) -> Vec<Notice> {
        self.shared.take_notices()
    }
}

impl super::Listening {
    /// Returns the notices that were queued since the last call, as [`Consumer::notices`] does.
    pub fn notices(&self) -> Vec<Notice> {
        self.shared.take_notices()
    }
}
