//! Disk and wire encoding of votes, memberships, entries and messages. Little-endian.
//!
//! ```text
//! message:  version u8 │ kind u8 │ group u64 │ from u64 │ to u64 │ body (see Request)
//! entry:    term u64 │ kind u8 │ len u32; the contents of all entries follow all headers, in order
//! ```
//! Payloads are never copied: they become parts of an outgoing message, and are slices of an incoming one.

use super::types::{
    Entry, EntryContent, LogId, Membership, Proposal, StoredMembership, Term, TypeConfig, Vote, to_openraft_log_id,
};
use crate::{GroupId, NodeId, Payload, ReplicaId, log};
use ::openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};

/// Kind byte of a blank log entry, which a new leader appends. The next two are the kind bytes of a proposal and of a
/// membership.
pub(super) const BLANK: u8 = 0;
pub(super) const COMMAND: u8 = 1;
pub(super) const MEMBERSHIP: u8 = 2;

const VERSION: u8 = 1;

/// Highest valid term: clients see terms as leader epochs, which are non-negative `i32` values.
const TERM_MAX: u64 = i32::MAX as u64;
/// Highest valid log index: low enough that adding the number of a message's entries to it cannot overflow.
const INDEX_MAX: u64 = 1 << 62;

/// The error for bytes that do not decode, with a description of the fault.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct DecodeError(String);

impl From<TryGetError> for DecodeError {
    fn from(error: TryGetError) -> Self {
        DecodeError(error.to_string())
    }
}

fn malformed<T>(reason: impl Into<String>) -> Result<T, DecodeError> {
    Err(DecodeError(reason.into()))
}

/// The group, sender and recipient of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) group: GroupId,
    pub(super) from: ReplicaId,
    pub(super) to: ReplicaId,
}

/// Size in bytes of an encoded `Route`, including the message's version and kind.
const ROUTE_BYTES: usize = 26;

/// A request between replicas.
#[derive(Debug)]
pub(super) enum Request {
    /// An append, with the id of its stream (the leader's pipeline to one follower). Each new stream of a sender has a
    /// new id.
    Append {
        stream_id: u64,
        append: AppendEntriesRequest<TypeConfig>,
    },
    Heartbeat(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<TypeConfig>),
    PreVote(VoteRequest<TypeConfig>),
    Snapshot {
        vote: Vote,
        checkpoint: log::Checkpoint,
    },
    Transfer(TransferLeaderRequest<TypeConfig>),
    /// A request to start an election, because the leader of this term cannot continue.
    Elect {
        term: u64,
    },
    /// A request from a replica that has just started, asking the leader to announce itself.
    FindLeader,
}

/// A reply to a `Request`.
#[derive(Debug)]
pub(super) enum Reply {
    /// The target replica is not hosted here.
    UnknownReplica,
    /// The target replica has failed or stopped.
    Stopped,
    /// The append stream was closed before this request; the sender must start a new one.
    StreamClosed,
    Append(AppendResult<TypeConfig>),
    /// A successful append to a follower that can wait for the commit index until the next one. Releases up to 0.1.3
    /// read it as `Append`.
    LazyAppend(Option<LogId>),
    Vote(VoteResponse<TypeConfig>),
    Snapshot(Vote),
    /// The reply to `Transfer` or `Elect`: whether the request was accepted.
    Transfer(bool),
}

impl Request {
    fn kind(&self) -> u8 {
        match self {
            Request::Append { .. } => 1,
            Request::Heartbeat(_) => 2,
            Request::Vote(_) => 3,
            Request::PreVote(_) => 4,
            Request::Snapshot { .. } => 5,
            Request::Transfer(_) => 6,
            Request::Elect { .. } => 7,
            Request::FindLeader => 8,
        }
    }

    pub(super) fn encode(&self, route: Route) -> Payload {
        let mut header = BytesMut::with_capacity(128);
        header.put_u8(VERSION);
        header.put_u8(self.kind());
        header.put_u64_le(route.group.0);
        header.put_u64_le(route.from.0);
        header.put_u64_le(route.to.0);

        match self {
            Request::Append { stream_id: stream, append } => {
                header.put_u64_le(*stream);
                return encode_append(header, append);
            }
            Request::Heartbeat(append) => return encode_append(header, append),
            Request::Vote(vote) | Request::PreVote(vote) => {
                put_vote(&mut header, &vote.vote);
                put_log_id(&mut header, vote.last_log_id.as_ref());
                header.put_u8(u8::from(vote.leadership_transfer_from.is_some()));
            }
            Request::Snapshot { vote, checkpoint } => {
                put_vote(&mut header, vote);
                header.put_u64_le(checkpoint.last.term);
                header.put_u64_le(checkpoint.last.index);
                header.put_u64_le(checkpoint.offset);
                header.put_u32_le(len_as_u32(checkpoint.membership.len()));
                return Payload::new([header.freeze(), checkpoint.membership.clone(), checkpoint.machine.clone()]);
            }
            Request::Transfer(request) => {
                put_vote(&mut header, request.from_leader());
                header.put_u64_le(request.to_node_id().0);
                put_log_id(&mut header, request.last_log_id());
            }
            Request::Elect { term } => header.put_u64_le(*term),
            Request::FindLeader => {}
        }
        header.freeze().into()
    }

    /// Decodes only the route, which is enough to find the replica.
    pub(super) fn decode_route(message: &Payload) -> Result<Route, DecodeError> {
        let Some(mut header) = message.slice(0..ROUTE_BYTES) else {
            return malformed("message is shorter than its routing header");
        };
        let version = header.try_get_u8()?;
        if version != VERSION {
            return malformed(format!("unsupported message version {version}, expected {VERSION}"));
        }

        header.advance(1);
        Ok(Route {
            group: GroupId(header.try_get_u64_le()?),
            from: ReplicaId(header.try_get_u64_le()?),
            to: ReplicaId(header.try_get_u64_le()?),
        })
    }

    pub(super) fn decode(message: &Payload) -> Result<(Route, Request), DecodeError> {
        let route = Self::decode_route(message)?;
        let mut body = message.contiguous();
        body.advance(1);
        let kind = body.try_get_u8()?;
        body.advance(ROUTE_BYTES - 2);

        let request = match kind {
            1 => Request::Append { stream_id: body.try_get_u64_le()?, append: take_append(&mut body)? },
            2 => Request::Heartbeat(take_append(&mut body)?),
            3 => Request::Vote(take_vote_request(&mut body)?),
            4 => Request::PreVote(take_vote_request(&mut body)?),
            5 => {
                let vote = take_vote(&mut body)?;
                let last = take_term_and_index(&mut body)?;
                let offset = body.try_get_u64_le()?;
                let membership = take_bytes(&mut body)?;
                Request::Snapshot { vote, checkpoint: log::Checkpoint { last, offset, membership, machine: body } }
            }
            6 => {
                let vote = take_vote(&mut body)?;
                let target = ReplicaId(body.try_get_u64_le()?);
                Request::Transfer(TransferLeaderRequest::new(vote, target, take_log_id(&mut body)?))
            }
            7 => Request::Elect { term: body.try_get_u64_le()? },
            8 => Request::FindLeader,
            _ => return malformed(format!("unknown request kind {kind}")),
        };
        Ok((route, request))
    }
}

impl Reply {
    pub(super) fn encode(&self) -> Payload {
        let mut out = BytesMut::with_capacity(64);
        match self {
            Reply::UnknownReplica => out.put_u8(0),
            Reply::Stopped => out.put_u8(1),
            Reply::StreamClosed => out.put_u8(2),
            Reply::Append(Ok(matching)) => {
                out.put_u8(3);
                put_log_id(&mut out, matching.as_ref());
            }
            Reply::LazyAppend(matching) => {
                out.put_u8(3);
                put_log_id(&mut out, matching.as_ref());
                out.put_u8(1);
            }
            Reply::Append(Err(AppendError::Conflict { log_id, hint })) => {
                out.put_u8(4);
                put_log_id(&mut out, Some(log_id));
                if let Some(hint) = hint {
                    hint.log_ids.iter().map(Some).chain([None]).for_each(|id| put_log_id(&mut out, id));
                }
            }
            Reply::Append(Err(AppendError::HigherVote(vote))) => {
                out.put_u8(5);
                put_vote(&mut out, vote);
            }
            Reply::Vote(response) => {
                out.put_u8(6);
                put_vote(&mut out, &response.vote);
                out.put_u8(u8::from(response.vote_granted));
                put_log_id(&mut out, response.last_log_id.as_ref());
            }
            Reply::Snapshot(vote) => {
                out.put_u8(7);
                put_vote(&mut out, vote);
            }
            Reply::Transfer(accepted) => {
                out.put_u8(8);
                out.put_u8(u8::from(*accepted));
            }
        }
        out.freeze().into()
    }

    pub(super) fn decode(message: &Payload) -> Result<Reply, DecodeError> {
        let mut body = message.contiguous();
        Ok(match body.try_get_u8()? {
            0 => Reply::UnknownReplica,
            1 => Reply::Stopped,
            2 => Reply::StreamClosed,
            3 => match (take_log_id(&mut body)?, body.first()) {
                (matching, Some(1)) => Reply::LazyAppend(matching),
                (matching, _) => Reply::Append(Ok(matching)),
            },
            4 => match take_log_id(&mut body)? {
                Some(log_id) => Reply::Append(Err(AppendError::Conflict { log_id, hint: take_hint(&mut body)? })),
                None => return malformed("conflict reply has no log id"),
            },
            5 => Reply::Append(Err(AppendError::HigherVote(take_vote(&mut body)?))),
            6 => {
                let vote = take_vote(&mut body)?;
                let vote_granted = body.try_get_u8()? != 0;
                Reply::Vote(VoteResponse { vote, vote_granted, last_log_id: take_log_id(&mut body)? })
            }
            7 => Reply::Snapshot(take_vote(&mut body)?),
            8 => Reply::Transfer(body.try_get_u8()? != 0),
            kind => return malformed(format!("unknown reply kind {kind}")),
        })
    }
}

/// Encodes a vote for storage.
pub(super) fn encode_vote(vote: &Vote) -> Bytes {
    let mut out = BytesMut::with_capacity(17);
    put_vote(&mut out, vote);
    out.freeze()
}

pub(super) fn decode_vote(mut bytes: Bytes) -> Result<Vote, DecodeError> {
    take_vote(&mut bytes)
}

/// Raft's metadata in a checkpoint (a snapshot of the state machine), stored beside the machine's state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CheckpointMetadata {
    /// Payload bytes applied since the end of the last log segment.
    pub(super) bytes_since_boundary: u64,
    /// The membership in effect at the checkpoint.
    pub(super) membership: StoredMembership,
}

impl CheckpointMetadata {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(128);
        out.put_u8(VERSION);
        out.put_u64_le(self.bytes_since_boundary);
        put_log_id(&mut out, self.membership.log_id().as_ref());
        put_membership(&mut out, self.membership.membership());
        out.freeze()
    }

    pub(super) fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let version = bytes.try_get_u8()?;
        if version != VERSION {
            return malformed(format!("unsupported checkpoint metadata version {version}, expected {VERSION}"));
        }
        let bytes_since_boundary = bytes.try_get_u64_le()?;
        let membership_log_id = take_log_id(&mut bytes)?;
        Ok(CheckpointMetadata {
            bytes_since_boundary,
            membership: StoredMembership::new(membership_log_id, take_membership(&mut bytes)?),
        })
    }
}

/// Converts an openraft entry to a log entry.
pub(super) fn to_log_entry(entry: Entry) -> log::Entry {
    let (kind, payload) = encode_content(&entry.payload);
    log::Entry { index: entry.log_id.index, term: entry.log_id.leader_id.term.number(), kind, payload }
}

fn encode_content(content: &EntryContent) -> (u8, Payload) {
    match content {
        EntryContent::Blank => (BLANK, Payload::default()),
        EntryContent::Normal(proposal) => (COMMAND, proposal.payload.clone()),
        EntryContent::Membership(membership) => {
            let mut out = BytesMut::with_capacity(64);
            put_membership(&mut out, membership);
            (MEMBERSHIP, out.freeze().into())
        }
    }
}

/// Converts a log entry to an openraft entry.
pub(super) fn from_log_entry(entry: log::Entry) -> Result<Entry, DecodeError> {
    let payload = decode_content(entry.kind, entry.payload)?;
    Ok(Entry { log_id: LogId::new_term_index(Term::new(entry.term), entry.index), payload })
}

fn decode_content(kind: u8, payload: Payload) -> Result<EntryContent, DecodeError> {
    Ok(match kind {
        BLANK => EntryContent::Blank,
        COMMAND => EntryContent::Normal(Proposal { payload, id: None }),
        MEMBERSHIP => EntryContent::Membership(take_membership(&mut payload.contiguous())?),
        _ => return malformed(format!("unknown entry kind {kind}")),
    })
}

fn encode_append(mut header: BytesMut, append: &AppendEntriesRequest<TypeConfig>) -> Payload {
    put_vote(&mut header, &append.vote);
    put_log_id(&mut header, append.prev_log_id.as_ref());
    put_log_id(&mut header, append.leader_commit.as_ref());
    header.put_u32_le(len_as_u32(append.entries.len()));
    header.reserve(append.entries.len() * 13);

    let mut contents = SmallVec::<Payload, 4>::with_capacity(append.entries.len());
    for entry in &append.entries {
        let (kind, payload) = encode_content(&entry.payload);
        header.put_u64_le(entry.log_id.leader_id.term.number());
        header.put_u8(kind);
        header.put_u32_le(len_as_u32(payload.len()));
        contents.push(payload);
    }

    let parts = contents.iter().flat_map(|payload| payload.parts().iter().cloned());
    Payload::new(std::iter::once(header.freeze()).chain(parts))
}

fn take_append(body: &mut Bytes) -> Result<AppendEntriesRequest<TypeConfig>, DecodeError> {
    let vote = take_vote(body)?;
    let prev_log_id = take_log_id(body)?;
    let leader_commit = take_log_id(body)?;

    let count = body.try_get_u32_le()? as usize;
    if count.saturating_mul(13) > body.remaining() {
        return malformed(format!("entry count {count} is too large for the remaining {} bytes", body.remaining()));
    }

    let first_index = prev_log_id.as_ref().map_or(0, |prev| prev.index + 1);
    let mut headers = SmallVec::<_, 4>::with_capacity(count);
    for _ in 0..count {
        headers.push((take_term(body)?, body.try_get_u8()?, body.try_get_u32_le()? as usize));
    }

    let mut entries = Vec::with_capacity(count);
    for (index, (term, kind, len)) in (first_index..).zip(headers) {
        if len > body.remaining() {
            return malformed("truncated entry");
        }
        let payload = decode_content(kind, body.split_to(len).into())?;
        entries.push(Entry { log_id: to_openraft_log_id(log::LogId { term, index }), payload });
    }
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

fn take_vote_request(body: &mut Bytes) -> Result<VoteRequest<TypeConfig>, DecodeError> {
    let mut request = VoteRequest::new(take_vote(body)?, take_log_id(body)?);
    // Only a flag is sent. The receiver puts in the leader that it knows for the preceding term.
    request.leadership_transfer_from = (body.try_get_u8()? != 0).then_some(request.vote);
    Ok(request)
}

/// Takes the samples of a follower's log after a conflict. Releases up to 0.1.3 send none, and ignore them.
fn take_hint(body: &mut Bytes) -> Result<Option<ConflictHint<TypeConfig>>, DecodeError> {
    if body.is_empty() {
        return Ok(None);
    }
    let log_ids = std::iter::from_fn(|| take_log_id(body).transpose()).collect::<Result<_, _>>()?;
    Ok(Some(ConflictHint::new(log_ids)))
}

fn put_vote(out: &mut BytesMut, vote: &Vote) {
    out.put_u64_le(vote.leader_id.term.number());
    out.put_u64_le(vote.leader_id.voted_for.0);
    out.put_u8(u8::from(vote.committed));
}

fn take_vote(body: &mut Bytes) -> Result<Vote, DecodeError> {
    let term = take_term(body)?;
    let voted_for = ReplicaId(body.try_get_u64_le()?);
    Ok(match body.try_get_u8()? {
        0 => Vote::new(Term::new(term), voted_for),
        _ => Vote::new_committed(Term::new(term), voted_for),
    })
}

fn put_log_id(out: &mut BytesMut, id: Option<&LogId>) {
    match id {
        None => out.put_u8(0),
        Some(id) => {
            out.put_u8(1);
            out.put_u64_le(id.leader_id.term.number());
            out.put_u64_le(id.index);
        }
    }
}

fn take_log_id(body: &mut Bytes) -> Result<Option<LogId>, DecodeError> {
    Ok(match body.try_get_u8()? {
        0 => None,
        _ => Some(to_openraft_log_id(take_term_and_index(body)?)),
    })
}

fn take_term_and_index(body: &mut Bytes) -> Result<log::LogId, DecodeError> {
    let id = log::LogId { term: take_term(body)?, index: body.try_get_u64_le()? };
    if id.index > INDEX_MAX {
        return malformed(format!("index of entry {id:?} exceeds the maximum of {INDEX_MAX}"));
    }
    Ok(id)
}

fn take_term(body: &mut Bytes) -> Result<u64, DecodeError> {
    let term = body.try_get_u64_le()?;
    if term > TERM_MAX {
        return malformed(format!("term {term} exceeds the maximum of {TERM_MAX}"));
    }
    Ok(term)
}

fn put_membership(out: &mut BytesMut, membership: &Membership) {
    let configs = membership.get_joint_config();
    out.put_u32_le(len_as_u32(configs.len()));
    for config in configs {
        out.put_u32_le(len_as_u32(config.len()));
        config.iter().for_each(|replica| out.put_u64_le(replica.0));
    }

    let nodes: Vec<_> = membership.nodes().collect();
    out.put_u32_le(len_as_u32(nodes.len()));
    for (replica, node) in nodes {
        out.put_u64_le(replica.0);
        out.put_u32_le(node.0);
    }
}

fn take_membership(body: &mut Bytes) -> Result<Membership, DecodeError> {
    let mut configs = Vec::new();
    for _ in 0..body.try_get_u32_le()? {
        let mut config = BTreeSet::new();
        for _ in 0..body.try_get_u32_le()? {
            config.insert(ReplicaId(body.try_get_u64_le()?));
        }
        configs.push(config);
    }

    let mut nodes = BTreeMap::new();
    for _ in 0..body.try_get_u32_le()? {
        nodes.insert(ReplicaId(body.try_get_u64_le()?), NodeId(body.try_get_u32_le()?));
    }

    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(|error| DecodeError(error.to_string()))
}

fn take_bytes(body: &mut Bytes) -> Result<Bytes, DecodeError> {
    let len = body.try_get_u32_le()? as usize;
    if len > body.remaining() {
        return malformed(format!("truncated field: expected {len} bytes, found {}", body.remaining()));
    }
    Ok(body.split_to(len))
}

fn len_as_u32(len: usize) -> u32 {
    u32::try_from(len).expect("messages and entries are far below 4 GiB")
}

#[cfg(test)]
mod tests {
    use super::{
        super::fuzz::{ROUTE, Samples, samples},
        *,
    };
    use proptest::prelude::*;

    #[test]
    fn append_entries_request_is_decoded_without_copying_its_payload() {
        let Samples { requests, entries, .. } = samples();
        let bytes = requests[0].encode(ROUTE).contiguous();
        let (route, request) = Request::decode(&bytes.clone().into()).unwrap();
        assert_eq!(route, ROUTE);
        let Request::Append { stream_id: 6, append } = request else { panic!("{request:?}") };
        assert_eq!(append.entries, entries);
        assert_eq!(append.prev_log_id, Some(LogId::new_term_index(Term::new(2), 4)));
        let EntryContent::Normal(proposal) = &append.entries[1].payload else { panic!("{append:?}") };
        let shared = proposal.payload.parts().iter().all(|part| bytes.as_ptr_range().contains(&part.as_ptr()));
        assert!(shared && !proposal.payload.is_empty(), "the payload was copied");
    }

    /// Indexes near `u64::MAX` would overflow when incremented, and terms must fit the 31 bits of the leader epochs
    /// that clients see.
    #[test]
    fn raft_message_decoder_rejects_out_of_range_indexes_and_terms() {
        let decode_modified = |change: fn(&mut AppendEntriesRequest<TypeConfig>)| {
            let Request::Append { stream_id: stream, append: mut decode_modified } = samples().requests.swap_remove(0)
            else {
                unreachable!()
            };
            change(&mut decode_modified);
            let bytes = Request::Append { stream_id: stream, append: decode_modified }.encode(ROUTE).contiguous();
            Request::decode(&bytes.into()).map(drop).map_err(|DecodeError(reason)| reason)
        };

        decode_modified(|decode_modified| {
            decode_modified.prev_log_id = Some(LogId::new_term_index(Term::new(2), INDEX_MAX))
        })
        .unwrap();
        let reason = decode_modified(|decode_modified| {
            decode_modified.prev_log_id = Some(LogId::new_term_index(Term::new(2), u64::MAX))
        })
        .unwrap_err();
        assert!(reason.starts_with("index of entry"), "{reason}");
        decode_modified(|decode_modified| {
            decode_modified.leader_commit = Some(LogId::new_term_index(Term::new(2), INDEX_MAX + 1))
        })
        .unwrap_err();

        decode_modified(|decode_modified| {
            decode_modified.entries[0].log_id = LogId::new_term_index(Term::new(TERM_MAX), 5)
        })
        .unwrap();
        let reason = decode_modified(|decode_modified| {
            decode_modified.entries[0].log_id = LogId::new_term_index(Term::new(TERM_MAX + 1), 5)
        })
        .unwrap_err();
        assert!(reason.starts_with("term 2147483648 exceeds the maximum"), "{reason}");
        decode_modified(|decode_modified| {
            decode_modified.vote = Vote::new_committed(Term::new(TERM_MAX + 1), ReplicaId(7))
        })
        .unwrap_err();
    }

    /// Pins the wire and disk encoding of every kind of request, reply, entry and stored state.
    #[test]
    fn encodings_of_raft_messages_and_stored_state_match_golden_files() {
        use crate::testing::golden;
        let Samples { requests, replies, entries, checkpoint_metadata: metadata, vote } = samples();

        for request in &requests {
            let bytes = request.encode(ROUTE).contiguous();
            golden(&format!("peers/raft-request-{}-v{VERSION}.hex", request.kind()), &bytes);
            let (route, decoded) = Request::decode(&bytes.clone().into()).unwrap();
            assert_eq!((route, decoded.encode(ROUTE).contiguous()), (ROUTE, bytes));
        }

        for reply in &replies {
            let bytes = reply.encode().contiguous();
            golden(&format!("peers/raft-reply-{}.hex", bytes[0]), &bytes);
            assert_eq!(Reply::decode(&bytes.clone().into()).unwrap().encode().contiguous(), bytes);
        }

        for entry in entries {
            let log::Entry { kind, payload, .. } = to_log_entry(entry);
            golden(&format!("log/entry-{kind}.hex"), &payload.contiguous());
        }

        golden("log/vote.hex", &encode_vote(&vote));
        golden(&format!("log/beside-checkpoint-v{VERSION}.hex"), &metadata.encode());
    }

    /// Every kind of request, reply and entry that decodes needs a sample, or no golden file would pin its encoding.
    #[test]
    fn every_kind_of_raft_request_reply_and_entry_has_a_golden_file_sample() {
        fn known_kinds<T>(decode: impl Fn(u8) -> Result<T, DecodeError>) -> Vec<u8> {
            let unknown =
                |DecodeError(reason): DecodeError| reason.starts_with("unknown ") && reason.contains(" kind ");
            (0..=u8::MAX).filter(|kind| !decode(*kind).is_err_and(unknown)).collect()
        }

        let Samples { requests, replies, entries, .. } = samples();
        let header = Request::FindLeader.encode(ROUTE).contiguous();
        let request = |kind| Request::decode(&Bytes::from([&[VERSION, kind], &header[2..]].concat()).into());
        assert_eq!(known_kinds(request), requests.iter().map(Request::kind).collect::<Vec<_>>());

        let reply = |kind| Reply::decode(&Bytes::from(vec![kind]).into());
        assert_eq!(known_kinds(reply), replies.iter().map(|reply| reply.encode().contiguous()[0]).collect::<Vec<_>>());

        let entry = |kind| decode_content(kind, Payload::default());
        assert_eq!(known_kinds(entry), entries.into_iter().map(|entry| to_log_entry(entry).kind).collect::<Vec<_>>());
    }

    #[test]
    fn checkpoint_metadata_is_unchanged_by_encoding_and_decoding() {
        let nodes = BTreeMap::from([(ReplicaId(1), NodeId(1)), (ReplicaId(2), NodeId(2))]);
        let joint = vec![BTreeSet::from([ReplicaId(1)]), BTreeSet::from([ReplicaId(2)])];
        let membership =
            StoredMembership::new(Some(LogId::new_term_index(Term::new(1), 0)), Membership::new(joint, nodes).unwrap());
        for metadata in [CheckpointMetadata { bytes_since_boundary: 17, membership }, CheckpointMetadata::default()] {
            assert_eq!(CheckpointMetadata::decode(metadata.encode()).unwrap(), metadata);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

        #[test]
        fn raft_message_decoder_does_not_panic_on_arbitrary_bytes(
            kind in 0u8..10, bytes in prop::collection::vec(any::<u8>(), 0..80),
        ) {
            let mut message = Request::Elect { term: 0 }.encode(ROUTE).contiguous().to_vec();
            message[1] = kind;
            message.truncate(ROUTE_BYTES);
            message.extend(&bytes);
            let _ = Request::decode(&Bytes::from(message).into());
            let _ = Reply::decode(&Bytes::from(bytes.clone()).into());
            let _ = CheckpointMetadata::decode(bytes.into());
        }
    }
}
