//! Fuzzing of the decoders of Raft messages and stored Raft state.

use super::{
    codec::{self, BLANK, COMMAND, CheckpointMetadata, MEMBERSHIP, Reply, Request, Route},
    types::{Entry, EntryContent, LogId, Membership, Proposal, StoredMembership, Term, Vote},
};
use crate::{GroupId, NodeId, Payload, ReplicaId, log};
use ::openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Decodes `data` with the decoder that `selector` selects, and checks that a decoded value survives another encoding
/// and decoding.
pub(crate) fn check_round_trip(selector: u8, data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let payload = Payload::from(bytes.clone());

    match selector {
        0 => {
            let reencode = |payload: &Payload| Request::decode(payload).map(|(route, request)| request.encode(route));
            let Ok(first) = reencode(&payload) else { return };
            assert_eq!(Request::decode_route(&payload).ok(), Request::decode_route(&first).ok());
            assert!(
                first.len() <= payload.len(),
                "re-encoding grew the request to {} bytes from {}",
                first.len(),
                payload.len()
            );
            assert_eq!(reencode(&first).expect("an encoded value must decode"), first);
        }
        1 => {
            let reencode = |payload: &Payload| Reply::decode(payload).map(|reply| reply.encode());
            let Ok(first) = reencode(&payload) else { return };
            assert_eq!(reencode(&first).expect("an encoded value must decode"), first);
        }
        2 => {
            let Ok(checkpoint_metadata) = CheckpointMetadata::decode(bytes) else { return };
            assert_eq!(
                CheckpointMetadata::decode(checkpoint_metadata.encode()).expect("an encoded value must decode"),
                checkpoint_metadata
            );
        }
        3 => {
            let Ok(vote) = codec::decode_vote(bytes) else { return };
            assert_eq!(codec::decode_vote(codec::encode_vote(&vote)).expect("an encoded value must decode"), vote);
        }
        kind => {
            let kind = if kind == 4 { MEMBERSHIP } else { data.first().copied().unwrap_or(COMMAND) };
            let stored = log::Entry { index: 7, term: 3, kind, payload };
            let Ok(entry) = codec::from_log_entry(stored) else { return };
            let decoded =
                codec::from_log_entry(codec::to_log_entry(entry.clone())).expect("an encoded value must decode");
            // A blank entry decodes without content, whatever bytes were stored in it.
            assert_eq!(decoded, entry);
            assert!(kind == BLANK || matches!(entry.payload, EntryContent::Normal(_) | EntryContent::Membership(_)));
        }
    }
}

/// The group, sender and recipient of the sample messages.
pub(super) const ROUTE: Route = Route { group: GroupId(1024), from: ReplicaId(7), to: ReplicaId(9) };

/// Samples of every kind of message and of stored state.
pub(super) struct Samples {
    pub(super) requests: Vec<Request>,
    pub(super) replies: Vec<Reply>,
    pub(super) entries: Vec<Entry>,
    pub(super) checkpoint_metadata: CheckpointMetadata,
    pub(super) vote: Vote,
}

pub(super) fn samples() -> Samples {
    let nodes = BTreeMap::from([(ReplicaId(7), NodeId(1)), (ReplicaId(9), NodeId(2))]);
    let joint = vec![BTreeSet::from([ReplicaId(7)]), BTreeSet::from([ReplicaId(7), ReplicaId(9)])];
    let membership = Membership::new(joint, nodes).expect("every voter has a node");
    let vote = Vote::new_committed(Term::new(3), ReplicaId(7));
    let log_id = LogId::new_term_index(Term::new(2), 4);

    let payload = Payload::new(["ab", "cd"].map(|part| Bytes::from_static(part.as_bytes())));
    let contents = [
        EntryContent::Blank,
        EntryContent::Normal(Proposal { payload, id: None }),
        EntryContent::Membership(membership.clone()),
    ];
    let entry = |(index, payload)| Entry { log_id: LogId::new_term_index(Term::new(3), index), payload };
    let entries: Vec<_> = (5..).zip(contents).map(entry).collect();

    let leader_commit = Some(LogId::new_term_index(Term::new(1), 2));
    let append = |entries| AppendEntriesRequest { vote, prev_log_id: Some(log_id), entries, leader_commit };
    let vote_request = |is_transfer: bool| VoteRequest {
        vote,
        last_log_id: Some(log_id),
        leadership_transfer_from: is_transfer.then_some(vote),
    };
    let checkpoint = log::Checkpoint {
        last: log::LogId { term: 2, index: 4 },
        offset: 40,
        membership: Bytes::from_static(b"members"),
        machine: Bytes::from_static(b"machine"),
    };
    let requests = vec![
        Request::Append { stream_id: 6, append: append(entries.clone()) },
        Request::Heartbeat(append(Vec::new())),
        Request::Vote(vote_request(true)),
        Request::PreVote(vote_request(false)),
        Request::Snapshot { vote, checkpoint },
        Request::Transfer(TransferLeaderRequest::new(vote, ReplicaId(9), Some(log_id))),
        Request::Elect { term: 3 },
        Request::FindLeader,
    ];

    let replies = vec![
        Reply::UnknownReplica,
        Reply::Stopped,
        Reply::StreamClosed,
        Reply::Append(Ok(Some(log_id))),
        Reply::Append(Err(AppendError::Conflict { log_id, hint: None })),
        Reply::Append(Err(AppendError::HigherVote(vote))),
        Reply::Vote(VoteResponse { vote, vote_granted: true, last_log_id: Some(log_id) }),
        Reply::Snapshot(vote),
        Reply::Transfer(true),
    ];

    let checkpoint_metadata =
        CheckpointMetadata { bytes_since_boundary: 17, membership: StoredMembership::new(Some(log_id), membership) };
    Samples { requests, replies, entries, checkpoint_metadata, vote }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let Samples { requests, replies, entries, checkpoint_metadata, vote } = samples();
    let seed = |selector: u8, bytes: &[u8]| [&[selector], bytes].concat();

    let mut seeds: Vec<_> = requests.iter().map(|request| seed(0, &request.encode(ROUTE).contiguous())).collect();
    seeds.extend(replies.iter().map(|reply| seed(1, &reply.encode().contiguous())));
    seeds.push(seed(2, &checkpoint_metadata.encode()));
    seeds.push(seed(3, &codec::encode_vote(&vote)));
    seeds.extend(entries.into_iter().map(|entry| {
        let stored = codec::to_log_entry(entry);
        seed(if stored.kind == MEMBERSHIP { 4 } else { 5 }, &stored.payload.contiguous())
    }));

    seeds.extend(crate::transport::quic::fuzz_seeds().iter().map(|bytes| seed(6, bytes)));
    seeds.extend(crate::transport::rpc::fuzz_seeds().iter().map(|bytes| seed(7, bytes)));
    let heartbeat = crate::testing::fuzz::HEARTBEAT_SELECTOR;
    seeds.extend(crate::transport::detector::fuzz_seeds().iter().map(|bytes| seed(heartbeat, bytes)));
    seeds
}
