//! What a shutdown has left undone.

use crate::Delivery;
use highwater_protocol::{
    Error, ErrorKind, Result,
    advice::Advice,
    types::{GroupName, TopicName},
};
use std::{collections::BTreeSet, fmt};

/// Number of records or consumer groups that a message names.
const NAMED_MAX: usize = 5;

/// The place of a record. It is displayed as `TOPIC/PARTITION:OFFSET`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct RecordId {
    /// Offset of the record.
    pub offset: u64,
    /// Partition of the record.
    pub partition: u32,
    /// Topic of the record.
    pub topic: TopicName,
}

impl RecordId {
    pub(crate) fn new(topic: TopicName, partition: u32, offset: u64) -> Self {
        Self { offset, partition, topic }
    }

    pub(crate) fn of(record: &Delivery) -> Self {
        Self::new(record.topic.clone(), record.partition, record.offset)
    }
}

impl fmt::Display for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}:{}", self.topic, self.partition, self.offset)
    }
}

/// What was left at the deadline of a [shutdown](crate::Client::shutdown_within), whose error returns it from
/// [`Error::downcast_ref`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Unfinished {
    /// Records whose handlers were cancelled. They are delivered again, and have used up no attempt.
    pub cancelled: BTreeSet<RecordId>,
    /// Records whose handlers have not stopped; of a batch, the first of each partition. They are delivered again, so
    /// the process should end.
    pub running: BTreeSet<RecordId>,
    /// Number of jobs whose outcome the cluster has not confirmed. They may be delivered again.
    pub unsettled_jobs: usize,
    /// Number of records that were sent and not acknowledged. They may or may not be stored.
    pub unacknowledged_records: usize,
    /// Number of transactions whose commit has no known outcome.
    pub transactions: usize,
    /// Consumer groups that have not confirmed the last commit. They may deliver records again.
    pub consumer_groups: BTreeSet<GroupName>,
    /// The first failure of the shutdown that has another cause than the deadline.
    pub failure: Option<Error>,
}

impl Unfinished {
    pub(crate) fn record(&mut self, result: Result<()>) {
        self.failure = self.failure.take().or(result.err());
    }

    pub(crate) fn into_result(self) -> Result<()> {
        if self.describe().is_empty() {
            return self.failure.map_or(Ok(()), Err);
        }
        let maybe_done = self.unacknowledged_records + self.transactions > 0;
        Err(Error::wrap(ErrorKind::TimedOut.into(), self).with_maybe_done(maybe_done))
    }

    fn describe(&self) -> Vec<String> {
        let count = |label: &str, count: usize| (count > 0).then(|| format!("{label}: {count}"));
        let parts = [
            list("handlers still running", &self.running),
            list("handlers cancelled", &self.cancelled),
            count("jobs not settled", self.unsettled_jobs),
            count("records not acknowledged", self.unacknowledged_records),
            count("transactions with an unknown outcome", self.transactions),
            list("consumer groups without a final commit", &self.consumer_groups),
        ];
        parts.into_iter().flatten().collect()
    }
}

fn list(label: &str, items: &BTreeSet<impl fmt::Display>) -> Option<String> {
    let named: Vec<_> = items.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    let more = if items.len() > NAMED_MAX { ", ..." } else { "" };
    (!items.is_empty()).then(|| format!("{label}: {} ({}{more})", items.len(), named.join(", ")))
}

impl fmt::Display for Unfinished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the shutdown reached its deadline; {}", self.describe().join("; "))?;
        self.failure.iter().try_for_each(|failure| write!(f, "; {failure}"))
    }
}

impl std::error::Error for Unfinished {}

impl Advice for Unfinished {
    fn advice(&self) -> String {
        "allow more time, and check that a majority of the nodes was running; unacknowledged records may not be \
         stored, and unfinished ones are delivered again"
            .into()
    }
}
