//! Handling of a broker's rejection of a request for a partition: wait, look up the new leader, continue at another
//! offset, or report an error to the application. A partition is offline when a majority of its replicas is damaged.

use super::{Shared, cursors::Want, fetcher::PAUSE};
use crate::{
    api::{Code, FetchedPartition, Refused},
    client::{ConsumeError, LookupError, cluster::Route, pool::lock, stats::Counters},
    clock,
    types::{TopicName, TopicPartition},
};
use std::time::Duration;

/// Offsets that come with a rejection.
#[derive(Clone, Copy, Default)]
pub(super) struct Said {
    /// Valid offset that is nearest to the requested one, if that is out of range.
    pub(super) nearest: u64,
    /// High watermark of the rejecting leader, if its response contains one.
    pub(super) end: Option<u64>,
}

impl From<&FetchedPartition> for Said {
    fn from(said: &FetchedPartition) -> Self {
        Self { nearest: said.log_start, end: Some(said.high_watermark) }
    }
}

/// Delay before an offline partition is tried again.
const OFFLINE_PAUSE: Duration = Duration::from_secs(1);
/// Delay before a partition is fetched again when its next records were removed from the log while earlier ones are
/// still buffered.
const TRIMMED_PAUSE: Duration = Duration::from_millis(250);

impl ConsumeError {
    /// Whether the error is temporary: the consumer resumes the partition as soon as it can be read again, and reads
    /// all others meanwhile. Such an error is reported once.
    pub fn goes_on(&self) -> bool {
        matches!(self, Self::Refused { refused, .. } if matches!(refused.code, Code::Offline | Code::Internal))
    }
}

impl Shared {
    /// Records a request for a partition. Counts it in `sent_after_refusal` if this leader has rejected the partition
    /// already, unless it is a deliberate retry.
    pub(super) fn sends(&self, partition: TopicPartition, to: Route) {
        let after_refusal = lock(&self.refusers).get(&partition).is_some_and(|(by, _)| *by == to);
        let after_refusal = after_refusal && !self.inner.cluster.is_retried(partition, to);
        Counters::add(&self.inner.counters.sent_after_refusal, u64::from(after_refusal));
    }

    /// Records that a leader served a partition, and forgets the partition's last rejection.
    pub(super) fn served(&self, partition: TopicPartition) {
        lock(&self.refusers).remove(&partition);
    }

    /// Handles the rejection of a fetch or offset lookup for one partition by the leader at `route`, according to the
    /// error code.
    pub(super) fn refused(&self, want: Want, by: Route, said: Said, refused: &Refused) {
        let now = clock::now();
        let mut cursors = lock(&self.cursors);

        match refused.code {
            Code::NotLeader | Code::UnknownPartition | Code::ShuttingDown => {
                drop(cursors);
                Counters::one(&self.inner.counters.fetch_refused_not_leader);
                if refused.code == Code::NotLeader {
                    let refusal = (by, want.version);
                    let again = lock(&self.refusers).insert(want.partition, refusal) == Some(refusal);
                    let again = again && !self.inner.cluster.is_retried(want.partition, by);
                    Counters::add(&self.inner.counters.refused_twice, u64::from(again));
                }
                self.inner.cluster.refused(want.partition, by, refused);
            }
            Code::OffsetOutOfRange => {
                let outcome = cursors.out_of_range(want, said.nearest, now + TRIMMED_PAUSE);
                drop(cursors);
                match outcome {
                    Ok(removed) => self.notice(removed),
                    Err(error) => self.report(error),
                }
            }
            // The client knows the topic from metadata that is newer than this node's.
            Code::UnknownTopic if self.is_for_coordinator() || self.inner.cluster.has(want.partition.topic) => {
                cursors.postpone(want.partition, want.version, now + PAUSE);
                drop(cursors);
                self.inner.cluster.ask();
            }
            // The leader cannot read its log, most often because of damage, which is repaired from another replica if
            // there is one.
            Code::Internal => {
                let told = cursors.unreadable(want.partition, want.version, now, PAUSE);
                drop(cursors);
                self.told(want, told, refused);
                self.inner.cluster.ask();
            }
            Code::NotReady | Code::Overloaded | Code::NoQuorum | Code::TimedOut | Code::DiskFull => {
                match said.end {
                    // The offset is above this leader's high watermark. A new leader may just not know it yet, but if
                    // it does not exist, fetching alone would retry forever: a lookup decides.
                    Some(end) if refused.code == Code::NotReady && end < want.offset => {
                        cursors.doubt(want, now + PAUSE);
                    }
                    _ => cursors.postpone(want.partition, want.version, now + PAUSE),
                }
                drop(cursors);
                self.inner.cluster.ask();
            }
            Code::Offline => {
                drop(cursors);
                self.offline(want, refused);
            }
            _ => {
                drop(cursors);
                self.give_up(want, refused);
            }
        }
    }

    /// Whether an unknown topic is left to the group's coordinator instead of being an error; true forevery group
    /// member. The coordinator may know a topic before this client does, and revokes the partitions of a deleted topic.
    fn is_for_coordinator(&self) -> bool {
        self.membership.is_some()
    }

    /// Handles a partition that is offline or whose topic was deleted, according to the metadata.
    pub(super) fn unserved(&self, want: Want, refused: &Refused) {
        match refused.code {
            Code::UnknownTopic if self.is_for_coordinator() => {}
            Code::UnknownTopic => self.give_up(want, refused),
            _ => self.offline(want, refused),
        }
    }

    /// Stops consuming the partition, and reports the error to the application.
    fn give_up(&self, want: Want, refused: &Refused) {
        let failed = lock(&self.cursors).fail(want.partition, want.version);
        if let Some(topic) = failed {
            let partition = want.partition.partition;
            let refused = refused.clone();
            self.report(match refused.code {
                Code::UnknownTopic => LookupError::UnknownTopic { topic }.into(),
                _ => ConsumeError::Refused { topic, partition, refused },
            });
        }
    }

    /// Reports to the application, once, that a partition is offline, and retries the partition after `OFFLINE_PAUSE`.
    fn offline(&self, want: Want, refused: &Refused) {
        let told = lock(&self.cursors).offline(want.partition, want.version, clock::now() + OFFLINE_PAUSE);
        self.told(want, told, refused);
    }

    fn told(&self, want: Want, news: Option<TopicName>, refused: &Refused) {
        if let Some(topic) = news {
            let partition = want.partition.partition;
            let refused = refused.clone();
            self.report(ConsumeError::Refused { topic, partition, refused });
        }
    }
}
