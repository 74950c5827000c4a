//! Renewal of the leases of records that are still arriving. On a slow link, a large record takes longer than its
//! lease, but the response names the leases before the records.

use super::renewer::renew_interval;
use crate::{RequestError, connection::pool::NodeConnection};
use highwater_protocol::{
    api::{Acquire, Acquired, AcquiredPartition, Message, Renew, RenewPartition, SettleResult, SettledPartition},
    clock,
    types::GroupName,
    wire::{Frame, FrameReceiver},
};
use std::{future::pending, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

/// Sends a leasing request. `confirmed_at` advances to the time of sending of each renewal that keeps all its leases.
pub(super) async fn acquire(
    connection: &NodeConnection,
    request: Acquire,
    timeout: Duration,
    confirmed_at: &mut Instant,
) -> Result<Frame, RequestError> {
    let group = request.group.clone();
    let (announce, announced) = oneshot::channel();
    let mut announce = Some(announce);
    let mut observe = |receiver: &dyn FrameReceiver| {
        if announce.is_some()
            && let Some(Message::Acquired(acquired)) = receiver.arriving_message()
            && let Some(announce) = announce.take()
        {
            let _ = announce.send(acquired);
        }
    };
    let renewing = async {
        let Ok(acquired) = announced.await else { pending::<!>().await };
        Box::pin(renew(connection, group, acquired, confirmed_at)).await
    };

    tokio::select! {
        biased;
        response = connection.call_observed(request.into(), timeout, &mut observe) => response,
        never = renewing => never,
    }
}

async fn renew(connection: &NodeConnection, group: GroupName, mut acquired: Acquired, confirmed_at: &mut Instant) -> ! {
    acquired.partitions.retain(|partition| !partition.leases.is_empty() && partition.lease_ms > 0);
    let Some(lease_ms) = acquired.partitions.iter().map(|partition| partition.lease_ms).min() else {
        pending::<!>().await
    };
    let interval = renew_interval(Duration::from_millis(lease_ms));
    let to_renewal = |AcquiredPartition { topic, partition, leases, .. }| RenewPartition {
        topic,
        partition,
        leases,
        running_alone: None,
        lease_ms: None,
    };
    let request = Renew { group, partitions: acquired.partitions.into_iter().map(to_renewal).collect() };
    let is_renewed = |partition: &SettledPartition| {
        partition.error.is_none() && partition.results.iter().all(|result| *result == SettleResult::Applied)
    };

    let mut sent_at = *confirmed_at;
    loop {
        sleep_until(sent_at + interval).await;
        sent_at = clock::now();
        if let Ok(Frame { message: Message::Settled(settled), .. }) =
            connection.call(request.clone(), crate::REQUEST_TIMEOUT).await
            && settled.partitions.iter().all(is_renewed)
        {
            *confirmed_at = sent_at;
        }
    }
}
