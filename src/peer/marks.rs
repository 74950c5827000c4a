//! Lookup of partitions' log start offsets and high watermarks on this node or others. No quorum confirms them: they
//! are for metrics.

use crate::{
    controller::Controller,
    partition::Partitions,
    runtime::{PeerClient, Service},
    types::{NodeId, TopicPartition, decode, encode},
};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

/// The timeout of a request for watermarks to another node.
const DEADLINE: Duration = Duration::from_secs(1);

/// Offsets between which a partition has records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// First offset that retention left.
    #[serde(rename = "s")]
    pub log_start: u64,
    /// Offset after the last committed record.
    #[serde(rename = "h")]
    pub high_watermark: u64,
}

/// Serves [`Service::Watermarks`]: returns an `OffsetRange` for each listed partition, or `None` if no local replica is
/// ready to serve it.
pub fn tell(partitions: &Partitions, request: &[u8]) -> Bytes {
    let asked: Vec<TopicPartition> = decode(request).unwrap_or_default();
    encode(&asked.into_iter().map(|at| local(partitions, at)).collect::<Vec<_>>())
}

/// Returns the `OffsetRange` of each requested partition, from its replica on this node or else from its leader, with
/// one request per node. Partitions without a response are left out.
pub async fn find(
    wanted: impl IntoIterator<Item = TopicPartition>,
    partitions: &Partitions,
    controller: &Controller,
    peer_client: &dyn PeerClient,
) -> BTreeMap<TopicPartition, Span> {
    let metadata = controller.metadata();
    let leader = |at| controller.leaders().of(metadata.group_of(at)?)?.node.filter(|node| *node != controller.node());

    let mut found = BTreeMap::new();
    let mut elsewhere = BTreeMap::<NodeId, Vec<_>>::new();
    for at in wanted {
        if let Some(span) = local(partitions, at) {
            found.insert(at, span);
        } else if let Some(node) = leader(at) {
            elsewhere.entry(node).or_default().push(at);
        }
    }

    let asked = elsewhere.iter().map(|(node, list)| peer_client.ask(*node, Service::Marks, encode(list), DEADLINE));
    for (answer, list) in join_all(asked).await.into_iter().zip(elsewhere.values()) {
        // A node whose release lacks this service sends an empty response.
        let spans: Vec<Option<Span>> = answer.ok().and_then(|answer| decode(&answer).ok()).unwrap_or_default();
        found.extend(list.iter().zip(spans).filter_map(|(at, span)| Some((*at, span?))));
    }
    found
}

fn local(partitions: &Partitions, at: TopicPartition) -> Option<Span> {
    let marks = partitions.find(at)?.marks();
    marks.ready.then_some(Span { log_start: marks.log_start, high_watermark: marks.high_watermark })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::TopicId;

    #[test]
    fn request_and_answer_keep_their_bytes() {
        let request = encode(&[0, 1].map(|partition| TopicPartition { topic: TopicId([7; 16]), partition }));
        let answer = encode(&[Some(Span { log_start: 3, high_watermark: 900 }), None]);
        highwater_raft::testing::golden("peers/marks.hex", &[request, answer].concat());
    }
}
