//! Notices of a consumer: events beside records and errors, which programs take when they like.

use super::Shared;
use crate::{
    client::{Consumer, pool::lock, stats::Counters},
    types::TopicName,
};
use std::{
    collections::VecDeque,
    fmt::{Display, Formatter, Result},
    ops::Range,
};

/// Most notices that wait to be taken; beyond it the oldest are dropped. Large enough for one notice per partition of a topic.
const NOTICES_MAX: usize = 2_000;

/// Event that a consumer's program may want to know, and that is no reason to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// Records were removed from the log before the consumer got to them, as a rule by retention.
    Removed {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Offsets of the removed records.
        offsets: Range<u64>,
    },
    /// The group goes on at its committed offset: [`start`](super::Builder::start) is for partitions without one.
    StartIgnored {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Committed offset of the group.
        committed: u64,
    },
    /// The partition went to another member before these records, which this consumer was given, were committed: they are given again.
    Uncommitted {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Offsets of the records.
        offsets: Range<u64>,
    },
}

impl Display for Notice {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let counted = |offsets: &Range<u64>| match offsets.end.saturating_sub(offsets.start) {
            1 => format!("1 record (offset {})", offsets.start),
            n => format!("{n} records (offsets {} to {})", offsets.start, offsets.end.saturating_sub(1)),
        };
        match self {
            Self::Removed { topic, partition, offsets } => {
                write!(f, "{topic}/{partition}: {} went unread: removed before they were read", counted(offsets))
            }
            Self::StartIgnored { topic, partition, committed } => {
                write!(
                    f,
                    "{topic}/{partition}: the group goes on at offset {committed}; a start is for where it committed nothing"
                )
            }
            Self::Uncommitted { topic, partition, offsets } => {
                write!(f, "{topic}/{partition} went to others: {} not committed, and given again", counted(offsets))
            }
        }
    }
}

/// Notices that the program has not taken yet.
#[derive(Default)]
pub(super) struct Notices(VecDeque<Notice>);

impl Shared {
    pub(super) fn notice(&self, notices: impl IntoIterator<Item = Notice>) {
        for notice in notices {
            match &notice {
                Notice::Removed { offsets, .. } => {
                    Counters::add(&self.inner.counters.records_removed, offsets.end - offsets.start);
                    tracing::info!("{notice}");
                }
                Notice::Uncommitted { .. } => tracing::info!("{notice}"),
                Notice::StartIgnored { .. } => tracing::debug!("{notice}"),
            }
            let mut waiting = lock(&self.notices);
            if waiting.0.len() >= NOTICES_MAX {
                waiting.0.pop_front();
            }
            waiting.0.push_back(notice);
        }
    }

    pub(super) fn take_notices(&self) -> Vec<Notice> {
        std::mem::take(&mut lock(&self.notices).0).into()
    }
}

impl Consumer {
    /// Takes the notices since the last call; the most important ones name records that no consumer will get any more.
    pub fn notices(&self) -> Vec<Notice> {
        self.shared.take_notices()
    }
}

impl super::Listening {
    /// Takes the notices since the last call, as [`Consumer::notices`].
    pub fn notices(&self) -> Vec<Notice> {
        self.shared.take_notices()
    }
}
