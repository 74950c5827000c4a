//! Sends one partition's batches to its leader during a restore.
//!
//! The leader appends only a batch that begins at the partition's end. So after any failure, the chunks without a
//! response are simply sent again.

use super::{
    BackupError, ProgressCounter,
    leader::{Leader, check_response},
    letters::LetterRenaming,
    manifest::{PartitionState, SavedPartition},
    reader::{CHUNK_BYTES, Chunk, PartitionReader},
};
use crate::{
    AdminError, RequestError,
    connection::{pool::unreachable_error, requests::TypedRequest as _},
};
use bytes::Bytes;
use highwater_protocol::{
    api::{Code, ImportPartition, Message, Refused, RestoreRecords},
    types::NodeId,
    wire::{Frame, StreamClosed},
};
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// The bytes in flight from which a partition sends no further chunk. All partitions together stay within a
/// connection's share of a node's default memory pool.
const WINDOW_BYTES: usize = 2 * CHUNK_BYTES;

/// Brings a partition to the state in the backup, continuing after the records that it has already.
pub(super) async fn upload(
    mut leader: Leader<'_>,
    saved: SavedPartition,
    mut reader: PartitionReader,
    renaming: Option<&LetterRenaming>,
    progress: &ProgressCounter<'_>,
) -> Result<(), BackupError> {
    let stored_end = set_log_start(&mut leader, saved.first_offset).await?;

    let mut window: VecDeque<Chunk> = VecDeque::new();
    let mut responses = VecDeque::new();
    let mut connected = None;
    loop {
        while window.iter().map(|chunk| chunk.bytes.len()).sum::<usize>() < WINDOW_BYTES {
            match reader.next_chunk().await? {
                Some(chunk) if chunk.offsets.end <= stored_end => chunk.count_in(progress),
                Some(mut chunk) => {
                    if let Some(renaming) = renaming {
                        chunk.bytes = renaming.apply(chunk.bytes.clone(), reader.path())?;
                    }
                    window.push_back(chunk);
                }
                None => break,
            }
        }
        let Some(expected_end) = window.front().map(|chunk| chunk.offsets.end) else { break };

        let (route, connection) = match connected.take() {
            Some(connected) => connected,
            None => leader.connect().await?,
        };
        let pipeline = connection.pipeline(leader.at.partition as usize, leader.request_timeout());
        for chunk in window.range(responses.len()..) {
            responses
                .push_back(pipeline.send(restore_request(&leader, chunk.offsets.start), vec![chunk.bytes.clone()]));
        }

        let response = responses.pop_front().expect("every chunk in the window was sent");
        let response = receive(response, route.node).await.and_then(high_watermark);
        match response {
            Ok(end) if end >= expected_end => {
                window.drain(..1).for_each(|chunk| chunk.count_in(progress));
                leader.record_progress();
                connected = Some((route, connection));
            }
            // The chunk overtook an earlier one, on the way to a new leader or over a new stream.
            Ok(end) => {
                responses.clear();
                let message = format!("the partition ends at offset {end} instead of {expected_end}");
                let refused = Refused::new(Code::NotReady, message);
                leader.prepare_retry(route, RequestError::Refused { refused }).await?;
            }
            Err(error) => {
                responses.clear();
                leader.prepare_retry(route, error).await?;
            }
        }
    }

    match set_log_start(&mut leader, saved.log_start).await? {
        end if end == saved.end => Ok(()),
        end => {
            let message = format!("the partition ends at offset {end} instead of {}; delete the topic", saved.end);
            Err(leader.rejected(Refused::new(Code::BadRequest, message)).into())
        }
    }
}

/// Gives a partition that has its records and its queues their saved state.
pub(super) async fn import_state(mut leader: Leader<'_>, state: PartitionState) -> Result<(), AdminError> {
    let PartitionState { append_times, queues } = state;
    let request = ImportPartition { topic: leader.at.topic, partition: leader.at.partition, append_times };
    let queues = Bytes::from(queues.0);
    loop {
        let (route, connection) = leader.connect().await?;
        let pipeline = connection.pipeline(leader.at.partition as usize, leader.request_timeout());
        match receive(pipeline.send(request.clone().into(), vec![queues.clone()]), route.node).await {
            Ok(_) => return Ok(()),
            Err(error) => leader.prepare_retry(route, error).await?,
        }
    }
}

async fn receive(
    response: oneshot::Receiver<Result<Frame, StreamClosed>>,
    node: NodeId,
) -> Result<Frame, RequestError> {
    match response.await {
        Ok(Ok(frame)) => check_response(frame),
        Ok(Err(StreamClosed(reason))) => Err(unreachable_error(&node, &reason)),
        Err(_) => Err(unreachable_error(&node, "the connection was closed")),
    }
}

/// Returns the end of the partition.
async fn set_log_start(leader: &mut Leader<'_>, log_start: u64) -> Result<u64, AdminError> {
    let request = restore_request(leader, log_start);
    Ok(high_watermark(leader.call(request).await?)?)
}

fn restore_request(leader: &Leader<'_>, log_start: u64) -> Message {
    RestoreRecords { topic: leader.at.topic, partition: leader.at.partition, log_start }.into()
}

fn high_watermark(response: Frame) -> Result<u64, RequestError> {
    Ok(RestoreRecords::response_from("the partition leader", response.message)?.high_watermark)
}
