//! A simulated producer that is not idempotent and does not wait for responses: it fills a stream with batches of one
//! record and never resends one. The batches that the broker accepts must keep their order.

use super::{clients, world::World};
use crate::history::EventKind;
use highwater::{
    api::{Hello, Message, Produce},
    batch::{Builder, Compression},
    client::Host as _,
    types::{AckLevel, NodeId, TopicId},
    wire::{Connection, Frame, FrameReceiver, StreamClosed},
};
use std::{rc::Rc, sync::Arc, time::Duration};

/// Number of batches that the producer sends on one stream before it opens another.
const BATCHES_PER_STREAM: u64 = 400;

/// Sends for as long as faults are injected. Each stream appears in the history as its own client, with ids counting up
/// from `process + 1`.
pub(super) async fn run_producer(world: Rc<World>, process: u32) {
    let client = clients::connect(&world, process).await;
    let dialer = world.new_client_transport(process + 1, Duration::from_micros(500)).dialer();
    let topic = loop {
        match client.topic(&clients::topic()).await {
            Ok(topic) => break topic.id,
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    };
    client.close();

    let mut stream_process = process;
    while !world.faults_stopped() {
        stream_process += 1;
        let partition = u32::try_from(world.env.random_below(world.options.partitions.into())).unwrap_or(0);
        let node = world.leader_of(partition).unwrap_or(1);
        let address = world.net.bootstrap_address(node);
        let connection = tokio::time::timeout(Duration::from_secs(1), dialer.dial(Some(NodeId(node)), &address)).await;
        if let Ok(Ok(connection)) = connection {
            let _ = send_batches(&world, &connection, stream_process, topic, partition).await;
            connection.close("done");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn send_batches(
    world: &Rc<World>,
    connection: &Arc<dyn Connection>,
    process: u32,
    topic: TopicId,
    partition: u32,
) -> Result<(), StreamClosed> {
    let mut stream = connection.open().await?;
    let hello = Hello { version_min: 1, version_max: 1, client_name: "pipeline".into() };
    stream.sender.send(vec![Frame::new(0, hello)]).await?;
    stream.receiver.receive().await?;

    let world = world.clone();
    let mut sender = stream.sender;
    let receiver = stream.receiver;
    let responses = tokio::task::spawn_local(record_responses(world.clone(), receiver, process, partition));
    for count in 1..=BATCHES_PER_STREAM {
        if world.faults_stopped() || responses.is_finished() {
            break;
        }

        let value = (u64::from(process) << 32) | count;
        let mut batch = Builder::new(Compression::None);
        let pushed = batch.push(world.host(process).now_ms(), None, Some(&crate::workload::encode(value)), &[]);
        let Ok(batch) = pushed.and_then(|()| batch.build()) else { break };

        world.record(process, EventKind::Send { partition, value });
        let produce = Produce { topic, partition, ack: AckLevel::Quorum, timeout_ms: 10_000 };
        let correlation = u32::try_from(count).unwrap_or(u32::MAX);
        let frame = Frame::new(correlation, produce).with_body(vec![batch.into_bytes()]);
        if sender.send(vec![frame]).await.is_err() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(world.env.random_below(6))).await;
        world.wait_while_producers_pause().await;
    }

    let _ = tokio::time::timeout(Duration::from_secs(10), responses).await;
    Ok(())
}

/// Records the responses, which arrive in request order. A request that is rejected or gets no response has an unknown
/// outcome.
async fn record_responses(world: Rc<World>, mut receiver: Box<dyn FrameReceiver>, process: u32, partition: u32) {
    while let Ok(frame) = receiver.receive().await {
        let value = (u64::from(process) << 32) | u64::from(frame.correlation_id);
        match &frame.message {
            Message::Produced(produced) => match produced.base_offset {
                Some(offset) => {
                    let epoch = produced.leader_epoch;
                    world.record(process, EventKind::SendOk { partition, value, offset, epoch });
                }
                None => world.record(process, EventKind::SendInfo { partition, value }),
            },
            _ => {
                world.record(process, EventKind::SendInfo { partition, value });
                return;
            }
        }
    }
}
