//! Appends batches to a partition that any node may lead: both sides of [`Service::Append`].
//!
//! A request is the topic's id (16 bytes), the partition's number (`u32`, with [`AFTER_GAP`]), and the batches. Before
//! feature level 3 it has no flag, and one batch of at most `limits::BATCH_BYTES_MAX` bytes.

use super::Forwarder;
use crate::{
    controller::Controller,
    partition::{
        Partitions, Produce, ProduceError,
        machine::{self, CommandRejection},
    },
    peer::ServiceHandler,
    runtime::{BytePermit, ReplySlot, Service},
};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::FutureExt as _;
use highwater_protocol::{
    api::{Code, Refused},
    batch::{self, Batch, BatchError},
    types::{AckLevel, TopicId, TopicPartition, decode, encode},
};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};

/// The timeout of one append.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The length of a request before its batches, in bytes.
const REQUEST_HEADER_LEN: usize = 20;
/// The bit of a request's partition number that stands for [`Sequence::AfterGap`].
const AFTER_GAP: u32 = 1 << 31;

/// The sequence number with which an append begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sequence {
    /// The one that the target expects.
    Next,
    /// The expected one or a later one: the target must never accept those in between.
    AfterGap,
}

/// Response to [`Service::Append`]: the first rejection, or nothing if all batches are in the log.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppendResponse {
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub(crate) rejection: Option<Refused>,
    /// The sequence number that the target expected instead of the rejected one; absent from older nodes.
    #[serde(rename = "e", default, skip_serializing_if = "Option::is_none")]
    pub(crate) expected_sequence: Option<u32>,
}

impl AppendResponse {
    fn rejected(code: Code, message: impl Into<String>) -> Self {
        Self { rejection: Some(Refused::new(code, message.into())), expected_sequence: None }
    }
}

impl Forwarder {
    /// Appends batches in order, and waits until a quorum has them.
    pub(super) async fn append(&self, target: TopicPartition, batches: &[Batch], sequence: Sequence) -> AppendResponse {
        let Some((leader, _)) = self.controller.leader_of(target) else {
            return AppendResponse::rejected(Code::NotReady, "the target partition has no leader");
        };
        if leader == self.controller.node() {
            return append_locally(&self.partitions, &self.controller, target, batches.to_vec(), sequence).await;
        }

        let request = encode_request(target, batches, sequence);
        match self.peer_client.send_request(leader, Service::Append, request, APPEND_TIMEOUT).await {
            Ok(response) => decode(&response).unwrap_or_else(|_| {
                AppendResponse::rejected(Code::Unsupported, format!("invalid append response from node {leader}"))
            }),
            Err(error) => AppendResponse::rejected(Code::NotReady, error.to_string()),
        }
    }
}

pub(super) fn encode_request(target: TopicPartition, batches: &[Batch], sequence: Sequence) -> Bytes {
    let batches_len: usize = batches.iter().map(|batch| batch.bytes().len()).sum();
    let mut request = BytesMut::with_capacity(REQUEST_HEADER_LEN + batches_len);
    request.put_slice(&target.topic.0);
    request.put_u32(if sequence == Sequence::AfterGap { target.partition | AFTER_GAP } else { target.partition });
    batches.iter().for_each(|batch| request.put_slice(batch.bytes()));
    request.freeze()
}

pub(super) fn decode_request(mut request: Bytes) -> Result<(TopicPartition, Vec<Batch>, Sequence), Refused> {
    if request.len() <= REQUEST_HEADER_LEN {
        return Err(Refused::new(Code::BadRequest, "invalid append request: missing partition or batch"));
    }

    let mut topic = [0; 16];
    request.copy_to_slice(&mut topic);
    let partition = request.get_u32();
    let sequence = if partition & AFTER_GAP == 0 { Sequence::Next } else { Sequence::AfterGap };

    let check = |batch: Result<Batch, BatchError>| batch.and_then(|batch| batch.check_produced().map(|()| batch));
    let batches: Result<Vec<_>, _> = batch::split_stored(request).map(check).collect();
    let batches = batches.map_err(|error| Refused::new(Code::BadBatch, error.to_string()))?;
    Ok((TopicPartition { topic: TopicId(topic), partition: partition & !AFTER_GAP }, batches, sequence))
}

/// Returns the function that serves [`Service::Append`].
pub fn append_handler(partitions: Partitions, controller: Controller) -> ServiceHandler {
    Arc::new(move |request| {
        let partitions = partitions.clone();
        let controller = controller.clone();
        async move {
            encode(&match decode_request(request) {
                Ok((target, batches, sequence)) => {
                    append_locally(&partitions, &controller, target, batches, sequence).await
                }
                Err(rejection) => AppendResponse { rejection: Some(rejection), expected_sequence: None },
            })
        }
        .boxed()
    })
}

async fn append_locally(
    partitions: &Partitions,
    controller: &Controller,
    target: TopicPartition,
    batches: Vec<Batch>,
    sequence: Sequence,
) -> AppendResponse {
    let Some(handle) = partitions.find(target) else {
        return AppendResponse::rejected(Code::NotLeader, "the target partition's leader has moved");
    };
    if handle.first_unsettled_offset().is_none() {
        // As for a produce request: a new partition must get its queues before its first records.
        handle.reconcile_queues(&controller.metadata(), controller.feature_level());
    }
    if let (Sequence::AfterGap, Some(first)) = (sequence, batches.first()) {
        // The produce request that follows repeats this batch as a duplicate, and so reports its outcome.
        handle.propose(machine::produce_after_gap(first.bytes().clone()));
    }

    let (slot, response) = ReplySlot::channel();
    handle.produce(Produce { ack: AckLevel::Quorum, batches, permit: BytePermit::for_internal_request(), slot });
    match controller.delays().timeout(APPEND_TIMEOUT, response).await {
        Ok(Ok(_)) => AppendResponse::default(),
        Ok(Err(error)) => {
            let expected_sequence = match error {
                ProduceError::Rejected(CommandRejection::OutOfOrder { expected, .. }) => Some(expected),
                _ => None,
            };
            AppendResponse { rejection: Some(error.to_error_response()), expected_sequence }
        }
        Err(_) => AppendResponse::rejected(Code::TimedOut, "timed out waiting for the target partition"),
    }
}
