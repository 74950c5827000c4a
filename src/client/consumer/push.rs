//! Push subscription: a stream on which one node delivers records within its credit, the number of records and bytes
//! that the consumer has allowed it to send. The consumer's fetcher task opens and closes subscriptions.

use super::{Shared, cursors::Want, fetcher::fetch_partition, refusals::Said};
use crate::{
    api::{Delivery, Grant, Message, Subscribe, Unsubscribe},
    client::{
        RequestError,
        cluster::Route,
        pool::{lock, unexpected, unreachable},
    },
    types::{NodeId, TopicPartition},
    wire::{Frame, Link, LinkClosed},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::mpsc;

/// Time without a message from the node after which metadata is refreshed: the node may have died silently, which the
/// connection would detect only later.
const QUIET: Duration = Duration::from_secs(2);

/// Message by which a subscription's task notifies the fetcher that one partition, or the whole subscription, has
/// ended.
pub(super) enum Ended {
    /// The broker removed a partition from the subscription.
    Partition { id: u64, partition: TopicPartition },
    /// The subscription was closed by this error.
    All { id: u64, error: RequestError },
}

/// Guard that notifies the fetcher when a subscription's task ends, however that happens.
struct Over {
    id: u64,
    ended: mpsc::UnboundedSender<Ended>,
    error: RequestError,
}

impl Over {
    fn because(&mut self, error: RequestError) {
        self.error = error;
    }
}

impl Drop for Over {
    fn drop(&mut self) {
        let _ = self.ended.send(Ended::All { id: self.id, error: self.error.clone() });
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
    pub(super) fn leave(&mut self, partitions: &[TopicPartition]) {
        for partition in partitions {
            self.partitions.remove(partition);
        }
        let partitions = partitions.iter().map(|at| (at.topic, at.partition)).collect();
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
    wants: Vec<(Want, Route)>,
    shared: Arc<Shared>,
    ended: mpsc::UnboundedSender<Ended>,
) -> Subscription {
    let (commands, inbox) = mpsc::unbounded_channel();
    let partitions = wants.iter().map(|(want, _)| (want.partition, want.version)).collect();

    let host = shared.inner.host.clone();
    let mut over = Over { id, ended, error: unreachable(&node, "subscription task stopped") };
    host.spawn(Box::pin(async move {
        if let Err(error) = run(id, node, wants, &shared, inbox, &over.ended).await {
            over.because(error);
        }
    }));

    Subscription { node, partitions, commands }
}

async fn run(
    id: u64,
    node: NodeId,
    wants: Vec<(Want, Route)>,
    shared: &Shared,
    mut inbox: mpsc::UnboundedReceiver<Message>,
    ended: &mpsc::UnboundedSender<Ended>,
) -> Result<(), RequestError> {
    let live = shared.inner.cluster.connection(node).await?;
    let Link { mut sender, mut receiver } = live.open().await?;

    let partitions = wants.iter().map(|(want, _)| fetch_partition(want)).collect();
    let subscribe = Subscribe { partitions, records: 0, bytes: 0 };
    let mut wants: BTreeMap<_, _> = wants.into_iter().map(|(want, route)| (want.partition, (want, route))).collect();
    let lost = |LinkClosed(why)| {
        live.break_off(&why);
        RequestError::Unreachable { node: format!("node {node}"), why }
    };

    wants.values().for_each(|(want, route)| shared.sends(want.partition, *route));
    sender.send(vec![Frame::new(0, subscribe)]).await.map_err(lost)?;

    loop {
        // All branches are cancel safe.
        tokio::select! {
            biased;
            command = inbox.recv() => {
                let Some(command) = command else { return Ok(()) };
                sender.send(vec![Frame::new(0, command)]).await.map_err(lost)?;
            }
            frame = receiver.receive() => {
                let frame = frame.map_err(lost)?;
                let body = frame.body();
                match frame.message {
                    Message::Delivery(delivery) => {
                        take(id, node, &mut wants, shared, delivery, body, ended);
                    }
                    Message::Done(_) => {}
                    Message::Refused(refused) => return Err(RequestError::Refused { refused }),
                    other => return Err(unexpected(&format!("node {node}"), "Subscribe", &other)),
                }
            }
            () = tokio::time::sleep(QUIET) => shared.inner.cluster.ask(),
        }
    }
}

fn take(
    id: u64,
    node: NodeId,
    wants: &mut BTreeMap<TopicPartition, (Want, Route)>,
    shared: &Shared,
    delivery: Delivery,
    body: bytes::Bytes,
    ended: &mpsc::UnboundedSender<Ended>,
) {
    let said = delivery.partition;
    shared.credit_received(id, delivery.records, said.bytes);

    let partition = TopicPartition { topic: said.topic, partition: said.partition };
    let Some((want, route)) = wants.get_mut(&partition) else {
        return shared.credit_handled(id, delivery.records, said.bytes);
    };

    if let Some(refused) = &said.refused {
        let want = *want;
        let route = Route { node, epoch: route.epoch };
        wants.remove(&partition);
        shared.refused(want, route, Said::from(&said), refused);
        let _ = ended.send(Ended::Partition { id, partition });
        return;
    }

    shared.served(partition);
    let taken = lock(&shared.cursors).fetched(*want, &said, body, id, Some(delivery.records));
    want.offset += u64::from(delivery.records);
    shared.hand_back();

    match taken {
        Ok(()) => shared.waker.wake(),
        Err(error) => shared.report(error),
    }
}
