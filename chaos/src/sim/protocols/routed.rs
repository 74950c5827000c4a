//! A simulated producer that reaches the cluster through one node, as the client of a gateway does.

use super::{Producer, SendOutcome};
use crate::{
    history::Value,
    sim::{clients, world::World},
    workload,
};
use futures_util::future::join_all;
use highwater::{
    auth::Caller,
    client::{self, Client, Record},
};
use std::{rc::Rc, sync::Arc, time::Duration};

/// The time for which a send is retried. After that, the next producer chooses its entry node anew.
const SEND_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct RoutedProducer {
    client: Client,
    producer: client::Producer,
    partition: u32,
}

impl Producer for RoutedProducer {
    /// The liveness rules do not apply: the entry node may be down or cut off while the partition is available.
    const DELIVERY_TIMEOUT: Option<Duration> = None;

    async fn connect(world: Rc<World>, partition: u32) -> Option<Self> {
        let entry = 1 + clients::random_below(&world, world.options.nodes.into());
        let host = Arc::new(world.host(super::FIRST_CLIENT_ID));
        let client = world.node(entry)?.router().client(Caller::in_process(), host);
        let producer = client.producer().delivery_timeout(SEND_TIMEOUT).build();
        let routed = Self { client, producer, partition };
        tokio::time::timeout(SEND_TIMEOUT, routed.client.topic(&clients::topic())).await.ok()?.ok()?;
        Some(routed)
    }

    async fn send(&mut self, values: &[Value]) -> SendOutcome {
        let mut receipts = Vec::new();
        for value in values {
            let record = Record::new(clients::topic(), workload::encode(*value)).partition(self.partition);
            let Ok(receipt) = self.producer.send(record).await else { return SendOutcome::Unknown };
            receipts.push(receipt);
        }

        let offsets: Option<Vec<u64>> = join_all(receipts).await.into_iter().map(|acked| acked.ok()?.offset).collect();
        let Some(offsets) = offsets else { return SendOutcome::Unknown };
        let is_consecutive = offsets.windows(2).all(|pair| pair[0] + 1 == pair[1]);
        SendOutcome::Acked { base_offset: offsets.first().copied().filter(|_| is_consecutive) }
    }
}

impl Drop for RoutedProducer {
    fn drop(&mut self) {
        self.client.close();
    }
}
