//! Non-durable subscribers: readers of a topic from its end, without any state in the cluster.
//!
//! A subscriber keeps no message that it has sent. It reads a message again if the client returns it.

use super::{
    feed::{Budget, Taken, is_for_other_queue, limit_reader, set_reader_suspended},
    receipt::{Receipt, next_attempt},
};
use crate::amqp::protocol::Error;
use highwater_client::{Client, Consumer, Delivery};
use highwater_protocol::{
    api::Verdict,
    clock,
    filter::Filter,
    types::{Position, TopicName},
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// Time after which an idle subscriber polls again.
const IDLE_POLL_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Interval at which a drain checks the positions, which also advance over records that the selector skips.
const DRAIN_POLL_TIMEOUT: Duration = Duration::from_millis(5);
/// Time without progress after which a drain ends. An open transaction holds back the records after its first.
const DRAIN_STALL_MAX: Duration = Duration::from_secs(1);
/// The same, at a position at which an earlier drain has stalled.
const DRAIN_REPEATED_STALL_MAX: Duration = Duration::from_millis(25);

pub(super) struct Subscriber {
    client: Client,
    topic: TopicName,
    reader: Consumer,
    /// The records to deliver next. Those that are not new are in `returned`.
    buffer: VecDeque<Delivery>,
    /// For each partition, the offset after the last record that was delivered.
    delivered_ends: BTreeMap<u32, u64>,
    returned: Rc<Returned>,
    /// The end of each partition when the last drain began.
    drain_ends: BTreeMap<u32, u64>,
    /// The sum of the reader's positions when a drain last stalled.
    stalled_at: Option<u64>,
}

/// The messages that are to be delivered again.
#[derive(Default)]
struct Returned {
    /// The number of each message's next delivery, by partition and offset.
    attempts: RefCell<BTreeMap<(u32, u64), u32>>,
    /// Whether messages were added since the reader last went back.
    has_grown: Cell<bool>,
    grown: Notify,
}

pub(super) struct SubscriberReceipt {
    returned: Rc<Returned>,
    position: (u32, u64),
    attempt: u32,
}

impl SubscriberReceipt {
    pub(super) fn settle(self, verdict: &Verdict) {
        if let Some(attempt) = next_attempt(self.attempt, verdict) {
            self.returned.attempts.borrow_mut().insert(self.position, attempt);
            self.returned.has_grown.set(true);
            self.returned.grown.notify_waiters();
        }
    }
}

impl Subscriber {
    /// Subscribes to the records that are stored after this call returns.
    pub(super) async fn open(
        client: &Client,
        topic: &TopicName,
        filter: Option<Filter>,
    ) -> highwater_protocol::Result<Self> {
        let builder = filter.into_iter().fold(limit_reader(client.consumer()), |builder, it| builder.filter(it));
        let reader = builder.follow([topic.clone()], Position::Latest).await?;

        // The reader would look up its start only at its first poll.
        let ends = client.admin().list_offsets(topic, Position::Latest).await?;
        for (_, partition) in reader.assignment() {
            reader.seek(
                topic,
                partition,
                ends.get(&partition).map_or(Position::Earliest, |end| Position::Offset(*end)),
            )?;
        }

        Ok(Self {
            client: client.clone(),
            topic: topic.clone(),
            reader,
            buffer: VecDeque::new(),
            delivered_ends: BTreeMap::new(),
            returned: Rc::default(),
            drain_ends: BTreeMap::new(),
            stalled_at: None,
        })
    }

    /// Waits until there is a message to take. Cancel safe.
    pub(super) async fn wait(&mut self) -> Result<(), Error> {
        while self.is_empty()? {
            self.poll(IDLE_POLL_TIMEOUT).await?;
        }
        Ok(())
    }

    pub(super) async fn begin_drain(&mut self) -> Result<(), Error> {
        self.drain_ends = self.client.admin().list_known_offsets(&self.topic, Position::Latest).await?;
        Ok(())
    }

    /// Waits until there is a message to take, or the reader has reached the ends that the drain noted.
    pub(super) async fn catch_up(&mut self) -> Result<(), Error> {
        let mut progress: Option<(u64, Instant)> = None;
        while self.is_empty()? {
            let position_of = |partition: &u32| self.reader.position(&self.topic, *partition).unwrap_or(0);
            if self.drain_ends.iter().all(|(partition, end)| position_of(partition) >= *end) {
                break;
            }

            let position: u64 = self.drain_ends.keys().map(position_of).sum();
            let stall_max = if self.stalled_at == Some(position) { DRAIN_REPEATED_STALL_MAX } else { DRAIN_STALL_MAX };
            let now = clock::now();
            progress.take_if(|(earlier, _)| *earlier != position);
            if progress.get_or_insert((position, now)).1 + stall_max <= now {
                self.stalled_at = Some(position);
                break;
            }
            self.poll(DRAIN_POLL_TIMEOUT).await?;
        }
        Ok(())
    }

    pub(super) fn set_suspended(&mut self, is_suspended: bool) {
        set_reader_suspended(&self.reader, &mut self.buffer, is_suspended);
    }

    pub(super) fn take(&mut self, budget: &mut Budget) -> Vec<Taken> {
        // The reader goes back only while waiting, so that a drain does not mistake the emptied buffer for the end.
        let mut attempts = self.returned.attempts.borrow_mut();
        let mut taken = Vec::new();
        while budget.is_left()
            && let Some(mut record) = self.buffer.pop_front()
        {
            let position = (record.partition, record.offset);
            let delivered_end = self.delivered_ends.entry(record.partition).or_default();
            *delivered_end = (*delivered_end).max(record.offset + 1);
            record.attempt = attempts.remove(&position).unwrap_or(1);

            budget.spend(&record);
            let receipt = SubscriberReceipt { returned: self.returned.clone(), position, attempt: record.attempt };
            taken.push((record, Receipt::Subscriber(receipt)));
        }
        taken
    }

    /// Moves the reader back to the messages that were returned, and then returns whether the buffer is empty.
    fn is_empty(&mut self) -> Result<bool, Error> {
        if self.returned.has_grown.take() {
            let attempts = self.returned.attempts.borrow();
            let mut next = attempts.keys().next();
            while let Some(&(partition, offset)) = next {
                self.reader
                    .seek(&self.topic, partition, Position::Offset(offset))
                    .map_err(highwater_protocol::Error::from)?;
                self.buffer.retain(|record| record.partition != partition);
                next = attempts.range((partition + 1, 0)..).next().map(|(position, _)| position);
            }
        }
        Ok(self.buffer.is_empty())
    }

    /// Fills the empty buffer. Returns early if a message is returned meanwhile.
    async fn poll(&mut self, timeout: Duration) -> Result<(), Error> {
        let polled = tokio::select! {
            biased;
            () = self.returned.grown.notified() => return Ok(()),
            polled = self.reader.poll(timeout) => polled,
        };
        let mut records = match polled {
            Ok(records) => records,
            Err(error) if error.is_transient() && !error.is_for_lost_records() => return Ok(()),
            Err(error) => return Err(highwater_protocol::Error::from(error).into()),
        };

        let attempts = self.returned.attempts.borrow();
        records.retain(|record| {
            let is_new = self.delivered_ends.get(&record.partition).is_none_or(|end| record.offset >= *end);
            (is_new && !is_for_other_queue(record, None)) || attempts.contains_key(&(record.partition, record.offset))
        });
        self.buffer = records.into();
        Ok(())
    }
}
