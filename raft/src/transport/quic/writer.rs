//! The writers, which move a lane's queued messages to the streams of one connection.

use super::{NetworkState, hello::CloseReason, link::LaneLink};
use crate::{clock, transport::Lane};
use futures_util::future::join_all;
use quinn::{Connection, VarInt};
use std::time::Duration;
use tokio::time::sleep_until;

/// Writes the messages of the lane's connection `index` until all its streams have failed.
pub(super) async fn run(shared: &NetworkState, lane: &LaneLink, connection: &Connection, index: usize) -> CloseReason {
    join_all(lane.outbox.queues_of(index).map(|queue| write_stream(shared, lane, connection, queue))).await;
    CloseReason::Protocol { reason: "stream write failed" }
}

/// Opens one stream and writes a queue's messages to it until a write fails.
async fn write_stream(shared: &NetworkState, lane: &LaneLink, connection: &Connection, queue: usize) {
    let outbox = &lane.outbox;
    let Ok(mut sender) = connection.open_uni().await else { return };
    let _ = sender.set_priority(outbox.is_urgent(queue).into());
    let mut not_before = clock::now();
    loop {
        let mut batch = outbox.next_batch(queue).await;
        if lane.lane == Lane::Bulk && not_before > clock::now() {
            sleep_until(not_before).await;
        }

        if sender.write_all_chunks(&mut batch.chunks).await.is_err() {
            let _ = sender.reset(VarInt::from_u32(0));
            return;
        }
        outbox.mark_written(batch.bytes);
        if lane.lane == Lane::Bulk {
            let send_time = Duration::from_secs(1).mul_f64(batch.bytes as f64 / shared.options.bulk_rate as f64);
            not_before = not_before.max(clock::now()) + send_time;
        }
    }
}
