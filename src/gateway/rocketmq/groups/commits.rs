//! Merging of commits, which come with every pull.
//!
//! A commit only replaces its partition's offset in the open *batch*. A batch is sent when it is due or somebody waits
//! for it, and the batch before it has its outcome. So a group has at most two: one in flight and one open.

use super::{Group, unexpected_response};
use crate::rocketmq::{Error, ErrorKind};
use highwater_protocol::{
    api::{self, Code, Message},
    types::TopicPartition,
};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};
use tokio::sync::{Notify, watch};

/// Longest time for which a commit that nobody waits for is held back.
const COMMIT_DELAY: Duration = Duration::from_secs(1);
/// Number of times that a batch is sent again because the coordinator has not learned of a new partition yet.
const UNKNOWN_PARTITION_RETRIES: u32 = 5;
const UNKNOWN_PARTITION_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The errors of the rejected offsets of a batch, or the error of the whole batch.
type Outcome = Result<Vec<(TopicPartition, Error)>, Error>;

/// Offsets that are committed by one request.
pub(super) struct Batch {
    /// `None` once the batch has been sent.
    offsets: RefCell<Option<BTreeMap<TopicPartition, u64>>>,
    awaited: Notify,
    outcome: watch::Receiver<Option<Outcome>>,
}

impl Batch {
    /// Has the batch sent without further delay, and waits for its outcome.
    async fn flush(&self) -> Outcome {
        self.awaited.notify_one();
        let outcome = self.outcome.clone().wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        outcome.unwrap_or_else(|| Err(Error::new(ErrorKind::Unavailable, "this node is stopping; use another node")))
    }
}

/// A commit on its way to the coordinator. Dropping it does not cancel it.
pub(in crate::rocketmq) struct Commit {
    batch: Rc<Batch>,
    partition: TopicPartition,
}

impl Commit {
    /// Sends the commit without further delay, and waits until a quorum has stored it or a later one of its partition.
    pub(in crate::rocketmq) async fn stored(self) -> Result<(), Error> {
        let rejected = self.batch.flush().await?;
        rejected.into_iter().find(|(partition, _)| *partition == self.partition).map_or(Ok(()), |(_, error)| Err(error))
    }
}

impl Group {
    /// Commits an offset within [`COMMIT_DELAY`], even if the connection closes meanwhile.
    pub(in crate::rocketmq) fn commit(self: &Rc<Self>, partition: TopicPartition, offset: u64) -> Commit {
        let last = self.last_commits.borrow().clone();
        let batch = match last {
            Some(batch) if batch.offsets.borrow().is_some() => batch,
            previous => self.open_batch(previous),
        };

        if let Some(offsets) = &mut *batch.offsets.borrow_mut() {
            offsets.insert(partition, offset);
        }
        Commit { batch, partition }
    }

    /// Commits offsets, and tells the group's clients to move to them.
    pub(in crate::rocketmq) async fn reset(&self, offsets: BTreeMap<TopicPartition, u64>) -> Result<(), Error> {
        self.send_commits(offsets, true).await?.pop().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Waits until all earlier commits have been stored or have failed. Clients repeat their commits periodically.
    pub(super) async fn flush(&self) {
        let last = self.last_commits.borrow().clone();
        if let Some(batch) = last {
            let _ = batch.flush().await;
        }
    }

    fn open_batch(self: &Rc<Self>, previous: Option<Rc<Batch>>) -> Rc<Batch> {
        let (finished, outcome) = watch::channel(None);
        let opened = Rc::new(Batch { offsets: RefCell::new(Some(BTreeMap::new())), awaited: Notify::new(), outcome });
        self.last_commits.replace(Some(opened.clone()));

        let group = self.clone();
        let batch = opened.clone();
        self.context.env().spawn_local(async move {
            let _ = tokio::time::timeout(COMMIT_DELAY, batch.awaited.notified()).await;
            if let Some(previous) = previous {
                let _ = previous.flush().await;
            }
            let offsets = batch.offsets.take().unwrap_or_default();
            finished.send_replace(Some(group.send_commits(offsets, false).await));
        });
        opened
    }

    pub(super) async fn send_commits(&self, offsets: BTreeMap<TopicPartition, u64>, is_reset: bool) -> Outcome {
        let to_request = |(at, offset): (&TopicPartition, &u64)| api::CommitOffset {
            topic: at.topic,
            partition: at.partition,
            offset: *offset,
            leader_epoch: 0,
            metadata: String::new(),
        };
        let request = api::CommitUnfenced {
            group: self.name.clone(),
            offsets: offsets.iter().map(to_request).collect(),
            is_reset,
        };

        let mut retries = 0;
        let errors = loop {
            let errors = match self.coordinator.request(request.clone().into()).await? {
                Message::Committed(committed) => committed.errors,
                other => return Err(unexpected_response(&other)),
            };
            let has_unknown_partition = errors.iter().any(|(_, error)| error.code == Code::UnknownPartition);
            if !has_unknown_partition || retries == UNKNOWN_PARTITION_RETRIES {
                break errors;
            }
            retries += 1;
            tokio::time::sleep(UNKNOWN_PARTITION_RETRY_DELAY).await;
        };

        let partitions: Vec<_> = offsets.into_keys().collect();
        let rejected = |(index, error): (u32, api::Refused)| Some((*partitions.get(index as usize)?, error.into()));
        Ok(errors.into_iter().filter_map(rejected).collect())
    }
}
