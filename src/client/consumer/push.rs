//! Push subscription: a stream on which one node delivers records within its credit, the number of records and bytes
//! that the consumer has allowed it to send. The consumer's fetcher task opens and closes subscriptions.

use super::{ConsumerState, cursors::FetchTarget, fetcher::to_fetch_partition, rejections::RejectionOffsets};
use crate::{
    RequestError,
    connection::{
        cluster::Route,
        pool::{unexpected_response, unreachable_error},
    },
};
use highwater_protocol::{
    api::{Delivery, Grant, Message, Subscribe, Unsubscribe},
    limits,
    types::{NodeId, TopicPartition},
    wire::{Frame, FrameStream, StreamClosed},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::mpsc;

/// Time without a message from the node after which metadata is refreshed: the node may have died silently, which the
/// connection would detect only later.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Message by which a subscription's task notifies the fetcher that one partition, or the whole subscription, has
/// ended.
pub(super) enum SubscriptionEvent {
    /// The broker removed a partition from the subscription.
    PartitionRemoved { id: u64, partition: TopicPartition },
    /// The subscription was closed by this error.
    Closed { id: u64, error: RequestError },
}

/// State of a subscription's task. It notifies the fetcher when the task ends, however that happens.
struct SubscriptionTask {
    id: u64,
    targets: BTreeMap<TopicPartition, (FetchTarget, Route)>,
    shared: Arc<ConsumerState>,
    events: mpsc::UnboundedSender<SubscriptionEvent>,
    error: RequestError,
}

impl Drop for SubscriptionTask {
    fn drop(&mut self) {
        let _ = self.events.send(SubscriptionEvent::Closed { id: self.id, error: self.error.clone() });
    }
}

/// Handle by which the fetcher controls a subscription. Dropping the handle ends the subscription's task.
pub(super) struct Subscription {
    pub(super) node: NodeId,
    /// Partitions of the subscription, each with the version that its read state had when it was subscribed. A seek,
    /// pause or revocation changes that version.
    pub(super) partitions: BTreeMap<TopicPartition, u64>,
    // The channel is unbounded, but grants are bounded by the credit, and `Unsubscribe` messages by the number of
    // partitions.
    commands: mpsc::UnboundedSender<Message>,
}

impl Subscription {
    pub(super) fn remove_partitions(&mut self, partitions: &[TopicPartition]) {
        for partition in partitions {
            self.partitions.remove(partition);
        }
        let partitions = partitions.iter().map(|key| (key.topic, key.partition)).collect();
        let _ = self.commands.send(Unsubscribe { partitions }.into());
    }

    pub(super) fn grant(&self, records: u32, bytes: u32) {
        let _ = self.commands.send(Grant { records, bytes }.into());
    }
}

/// Starts a subscription to these partitions at `node`. It has no credit at first, so no records come before
/// `Subscription::grant`.
pub(super) fn subscribe(
    id: u64,
    node: NodeId,
    targets: Vec<(FetchTarget, Route)>,
    shared: Arc<ConsumerState>,
    events: mpsc::UnboundedSender<SubscriptionEvent>,
) -> Subscription {
    let (commands, inbox) = mpsc::unbounded_channel();
    let partitions = targets.iter().map(|(target, _)| (target.partition, target.version)).collect();

    let host = shared.inner.host.clone();
    let targets = targets.into_iter().map(|(target, route)| (target.partition, (target, route))).collect();
    let error = unreachable_error(&node, "subscription task stopped");
    let mut task = SubscriptionTask { id, targets, shared, events, error };
    host.spawn(Box::pin(async move {
        if let Err(error) = task.run(node, inbox).await {
            task.error = error;
        }
        drop(task);
    }));

    Subscription { node, partitions, commands }
}

impl SubscriptionTask {
    async fn run(&mut self, node: NodeId, mut inbox: mpsc::UnboundedReceiver<Message>) -> Result<(), RequestError> {
        let shared = self.shared.clone();
        let connection = shared.inner.cluster.connection(node).await?;
        let FrameStream { mut sender, mut receiver } = connection.open_stream().await?;

        let partitions = self.targets.values().map(|(target, _)| to_fetch_partition(target)).collect();
        let subscribe =
            Subscribe { partitions, records: 0, bytes: 0, filter: shared.options.filter_text(), accepts_gaps: true };
        let on_stream_closed = |StreamClosed(reason)| {
            connection.abort(&reason);
            unreachable_error(&node, &reason)
        };

        self.targets.values().for_each(|(target, route)| shared.count_partition_request(target.partition, *route));
        sender.send(vec![Frame::new(0, subscribe)]).await.map_err(on_stream_closed)?;

        loop {
            // All branches are cancel safe.
            tokio::select! {
                biased;
                command = inbox.recv() => {
                    let Some(command) = command else { return Ok(()) };
                    sender.send(vec![Frame::new(0, command)]).await.map_err(on_stream_closed)?;
                }
                frame = receiver.receive() => {
                    let frame = frame.map_err(on_stream_closed)?;
                    shared.inner.counters.record_throttling(&frame.message);
                    let body = frame.body();
                    match frame.message {
                        Message::Delivery(delivery) => self.handle_delivery(delivery, body),
                        Message::Done(_) => {}
                        Message::Refused(rejection) => return Err(RequestError::Refused { refused: rejection }),
                        other => return Err(unexpected_response(&format!("node {node}"), "Subscribe", &other)),
                    }
                }
                () = tokio::time::sleep(IDLE_REFRESH_INTERVAL) => shared.inner.cluster.request_refresh(),
            }
        }
    }

    fn handle_delivery(&mut self, delivery: Delivery, body: bytes::Bytes) {
        let Self { id, ref shared, .. } = *self;
        let response = delivery.partition;
        let credit_bytes = response.bytes.min(limits::DELIVERY_CREDIT_BYTES_MAX);
        shared.charge_credit_for_received_records(id, delivery.records, credit_bytes);

        let partition = TopicPartition { topic: response.topic, partition: response.partition };
        let Some((target, route)) = self.targets.get_mut(&partition) else {
            return shared.free_credit_for_handled_records(id, delivery.records, credit_bytes);
        };

        if let Some(rejection) = &response.error {
            let target = *target;
            let route = *route;
            self.targets.remove(&partition);
            shared.handle_rejection(target, route, RejectionOffsets::from(&response), rejection);
            let _ = self.events.send(SubscriptionEvent::PartitionRemoved { id, partition });
            return;
        }

        shared.clear_rejection(partition);
        let buffered = shared.cursors.lock().buffer_records(*target, &response, body, id, Some(delivery.records));
        target.offset = response.next_offset.unwrap_or(target.offset + u64::from(delivery.records));
        shared.release_freed_credit();

        match buffered {
            Ok(()) => shared.poll_waker.wake(),
            Err(error) => shared.report_error(error),
        }
    }
}
