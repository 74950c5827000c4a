//! The consumer that `highwater consume` reads from: a standalone one, or a member of a consumer group.

use highwater_client::{
    Consumer, Delivery, GroupConsumer,
    consumer::{Batch, Event, Notice},
};
use highwater_protocol::{
    Error, Result,
    types::{Position, TopicName},
};
use std::{ops::Deref, time::Duration};

pub(super) enum Source {
    Standalone(Consumer),
    Member(GroupConsumer),
}

/// The result of a poll.
pub(super) enum Polled {
    Records(Records),
    Nothing,
    /// A partition is temporarily unavailable.
    Unavailable(Error),
}

pub(super) enum Records {
    Standalone(Vec<Delivery>),
    Member(Batch),
}

impl Source {
    /// Waits up to `timeout` for records. Cancel safe.
    pub(super) async fn poll(&mut self, timeout: Duration) -> Result<Polled> {
        Ok(match self {
            Self::Standalone(consumer) => match consumer.poll(timeout).await {
                Ok(records) if records.is_empty() => Polled::Nothing,
                Ok(records) => Polled::Records(Records::Standalone(records)),
                Err(error) if error.is_transient() => Polled::Unavailable(error.into()),
                Err(error) => return Err(error.into()),
            },
            Self::Member(consumer) => match tokio::time::timeout(timeout, consumer.event()).await.ok().transpose()? {
                Some(Event::Records(batch)) => Polled::Records(Records::Member(batch)),
                Some(Event::Unavailable(error)) => Polled::Unavailable(error),
                _ => Polled::Nothing,
            },
        })
    }

    pub(super) fn position(&self, topic: &TopicName, partition: u32) -> Option<u64> {
        match self {
            Self::Standalone(consumer) => consumer.position(topic, partition),
            Self::Member(consumer) => consumer.position(topic, partition),
        }
    }

    pub(super) fn notices(&self) -> Vec<Notice> {
        match self {
            Self::Standalone(consumer) => consumer.notices(),
            Self::Member(consumer) => consumer.notices(),
        }
    }

    /// Makes the consumer group resume a partition at `offset`.
    pub(super) fn rewind(&self, topic: &TopicName, partition: u32, offset: u64) {
        if let Self::Member(consumer) = self {
            // The seek fails if the partition was reassigned meanwhile; its new owner takes over.
            let _ = consumer.seek(topic, partition, Position::Offset(offset));
        }
    }

    pub(super) async fn close(self) -> Result<()> {
        match self {
            Self::Standalone(consumer) => Ok(consumer.close().await?),
            Self::Member(consumer) => consumer.close().await,
        }
    }
}

impl Records {
    /// Marks the first `count` records as done. A consumer group resumes at the others.
    pub(super) fn mark_done(&self, count: usize) {
        if let Self::Member(batch) = self {
            batch[..count].iter().for_each(|record| batch.done(record));
        }
    }
}

impl Deref for Records {
    type Target = [Delivery];

    fn deref(&self) -> &[Delivery] {
        match self {
            Self::Standalone(records) => records,
            Self::Member(batch) => batch,
        }
    }
}
