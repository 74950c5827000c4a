//! openraft's network layer to the other replicas of its group, over [`Rpc`](crate::transport::rpc::Rpc).
//!
//! A lane is one of three separate connections to a node. Votes, heartbeats and leadership transfers are single calls
//! on the control lane; appends are a pipelined [`Stream`](super::stream) on the data lane; checkpoints (Raft's
//! snapshots) take the bulk lane. Each message names its target replica; the group's membership gives the node to send
//! it to.

use super::{
    apply::DAMAGED_SNAPSHOT_OFFSET,
    codec::{DecodeError, Reply, Request, Route},
    replica::SharedReplicaState,
    stream::AppendPipeline,
    types::{LogId, Snapshot, TypeConfig, Vote, to_openraft_log_id},
};
use crate::{
    NodeId, Payload, ReplicaId, log,
    transport::{
        Lane, SendError,
        delays::Elapsed,
        rpc::{APPEND, CallError, ELECT, PendingCall, SNAPSHOT, VOTE},
    },
};
use ::openraft::{
    OptionalSend,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkFactory, v2::RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use futures_util::{Stream, StreamExt};
use std::{
    future::Future,
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

/// Delay before retrying a checkpoint that was too large to send; it may be smaller by then.
const OVERSIZED_CHECKPOINT_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Delays before replication to a follower is retried.
const REPLICATION_BACKOFF: highwater_util::Backoff =
    highwater_util::Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Delay before replication to a follower with a full disk is retried; each attempt reads and sends records.
const FULL_FOLLOWER_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The factory of one replica's RPC clients.
pub(super) struct ClientFactory(pub(super) Arc<SharedReplicaState>);

/// A replica's RPC client for one other replica.
pub(super) struct ReplicaClient {
    pub(super) shared: Arc<SharedReplicaState>,
    pub(super) target: ReplicaId,
    pub(super) node: NodeId,
    heartbeats_only: bool,
}

impl RaftNetworkFactory<TypeConfig> for ClientFactory {
    type Network = ReplicaClient;

    async fn new_client(&mut self, target: ReplicaId, node: &NodeId) -> ReplicaClient {
        ReplicaClient { shared: self.0.clone(), target, node: *node, heartbeats_only: false }
    }

    async fn new_heartbeat_client(&mut self, target: ReplicaId, node: &NodeId) -> ReplicaClient {
        ReplicaClient { shared: self.0.clone(), target, node: *node, heartbeats_only: true }
    }
}

/// Why a request to another replica got no usable response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicaCallError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("node {node} is suspected to be down")]
    Suspected { node: NodeId },
    #[error("replica {target} not found on node {node}")]
    UnknownReplica { target: ReplicaId, node: NodeId },
    #[error("replica {target} has stopped")]
    Stopped { target: ReplicaId },
    #[error("append stream closed by replica {target}")]
    StreamClosed { target: ReplicaId },
    #[error("failed to decode response: {0}")]
    Malformed(#[from] DecodeError),
    #[error("replica {target} lost entries that it had acknowledged")]
    LogRegressed { target: ReplicaId },
    #[error("entry {index} cannot be sent until damage is repaired")]
    Unreadable { index: u64 },
    #[error("response type does not match the request")]
    UnexpectedReply,
}

impl From<ReplicaCallError> for RPCError<TypeConfig> {
    fn from(error: ReplicaCallError) -> Self {
        // An error that will not clear at once is `Unreachable`: it makes openraft back off.
        match error {
            ReplicaCallError::Call(CallError::TimedOut { .. }) | ReplicaCallError::StreamClosed { .. } => {
                RPCError::Network(NetworkError::new(&error))
            }
            _ => RPCError::Unreachable(Unreachable::new(&error)),
        }
    }
}

impl ReplicaClient {
    fn route(&self) -> Route {
        Route { group: self.shared.group, from: self.shared.replica, to: self.target }
    }

    /// Sends a request at once. The returned future waits for the response, without a timeout.
    pub(super) fn send(&self, lane: Lane, service: u8, request: &Request) -> Result<PendingCall, SendError> {
        self.shared.net.requests_sent.fetch_add(1, Relaxed);
        self.shared.net.rpc.start_call(self.node, lane, self.shared.group.0, service, request.encode(self.route()))
    }

    /// Sends a small request on the control lane. Its timeout follows the measured syncs and round trips.
    async fn call(&self, service: u8, request: Request) -> Result<Reply, ReplicaCallError> {
        // A peer of an older release would respond, and so elect or keep a leader that cannot replicate to it.
        if service != ELECT && self.shared.net.delays.lacks_data_lane(self.node) {
            return Err(ReplicaCallError::Suspected { node: self.node });
        }
        let response = self.send(Lane::Control, service, &request).map_err(CallError::from)?;
        let response = self.shared.net.delays.timeout(self.shared.options.timing.election_max, response).await;
        self.decode_reply(&response.map_err(|Elapsed(after)| CallError::TimedOut { node: self.node, after })??)
    }

    pub(super) fn decode_reply(&self, response: &Payload) -> Result<Reply, ReplicaCallError> {
        match Reply::decode(response)? {
            Reply::UnknownReplica => Err(ReplicaCallError::UnknownReplica { target: self.target, node: self.node }),
            Reply::Stopped => Err(ReplicaCallError::Stopped { target: self.target }),
            Reply::StreamClosed => Err(ReplicaCallError::StreamClosed { target: self.target }),
            mut reply => {
                self.shared.term_split().translate_reply(&mut reply);
                Ok(reply)
            }
        }
    }

    /// Rejects a response in which a follower lacks entries that it acknowledged before: openraft would resend the same
    /// entries forever, and panic in debug builds.
    pub(super) fn validate_append_result(
        &self,
        term: u64,
        response: AppendResult<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, ReplicaCallError> {
        if self.shared.followers.record(self.target, term, &response) {
            return Ok(response);
        }
        tracing::error!(
            raft_group = %self.shared.log.name(),
            replica = %self.target,
            node = %self.node,
            "follower lost acknowledged entries; it must not continue under this replica id"
        );
        Err(ReplicaCallError::LogRegressed { target: self.target })
    }

    /// Sends a heartbeat, or answers it [locally](super::followers) for a write that waits for the lease.
    async fn heartbeat(
        &self,
        append: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, ReplicaCallError> {
        let (term, index) = (append.vote.leader_id.term.number(), append.prev_log_id.map_or(0, |id| id.index));
        if append.entries.is_empty()
            && self.shared.net.is_alive(self.node)
            && self.shared.followers.answers_heartbeat(self.target, term, index)
        {
            crate::observe::reached("heartbeat answered locally");
            return Ok(Ok(append.prev_log_id));
        }
        match self.call(APPEND, Request::Heartbeat(append)).await? {
            Reply::Append(result) => self.validate_append_result(term, result),
            _ => Err(ReplicaCallError::UnexpectedReply),
        }
    }

    /// Answers the first append of a [resumed](super::resumption) term [locally](super::followers), if the follower has
    /// acknowledged its entry before.
    fn answer_first_append(&self, append: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
        let shared = &self.shared;
        let id = append.entries.last().map(|entry| entry.log_id).filter(|id| shared.term_split().is_at(id))?;
        shared
            .followers
            .acknowledged(self.target, append.vote.leader_id.term.number())
            .filter(|index| *index >= id.index)?;

        // No later append may tell the follower what is committed.
        let leader_commit = shared.applied.get().map(to_openraft_log_id);
        let commit =
            AppendEntriesRequest { vote: append.vote, prev_log_id: Some(id), entries: Vec::new(), leader_commit };
        let message = Request::Heartbeat(commit).encode(self.route());
        let _ = shared.net.rpc.send_one_way(self.node, Lane::Data, shared.group.0, APPEND, message);

        crate::observe::reached("append answered locally");
        shared.followers.count_local_response();
        Some(id)
    }

    async fn request_vote(&self, request: Request) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(VOTE, request).await? {
            Reply::Vote(response) => Ok(response),
            _ => Err(ReplicaCallError::UnexpectedReply.into()),
        }
    }
}

type AppendResponses<'s> =
    Pin<Box<dyn Stream<Item = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>> + Send + 's>>;

impl RaftNetworkV2<TypeConfig> for ReplicaClient {
    type SnapshotData = log::Checkpoint;

    async fn append_entries(
        &mut self,
        append: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.heartbeat(append).await?)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> Pin<Box<dyn Future<Output = Result<AppendResponses<'s>, RPCError<TypeConfig>>> + Send + 's>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let Some(append) = input.next().await else {
                return Ok(Box::pin(futures_util::stream::empty()) as AppendResponses<'s>);
            };
            let response = if self.heartbeats_only {
                self.heartbeat(append).await?
            } else if let Some(matching) = self.answer_first_append(&append) {
                Ok(Some(matching))
            } else {
                return Ok(AppendPipeline::new(self, futures_util::stream::iter([append]).chain(input)).boxed());
            };
            Ok(Box::pin(futures_util::stream::iter([Ok(response)])) as AppendResponses<'s>)
        })
    }

    async fn vote(
        &mut self,
        vote: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.shared.term_split().has_won(&vote.vote) {
            return Ok(VoteResponse::new(vote.vote, None, true));
        }
        self.request_vote(Request::Vote(vote)).await
    }

    async fn pre_vote(
        &mut self,
        vote: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(Request::PreVote(vote)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let net = self.shared.net.clone();
        let transfer = async {
            if net.is_suspected(self.node) {
                return Err(ReplicaCallError::Suspected { node: self.node });
            }
            let checkpoint = snapshot.snapshot;
            if checkpoint.offset == DAMAGED_SNAPSHOT_OFFSET {
                return Err(ReplicaCallError::Unreadable { index: checkpoint.last.index });
            }
            let bytes = checkpoint.machine.len() + checkpoint.membership.len();
            net.catch_up_limiter.admit(bytes).await;
            // Like an append, it has no timeout.
            let response = self.send(Lane::Bulk, SNAPSHOT, &Request::Snapshot { vote, checkpoint });
            self.decode_reply(&response.map_err(CallError::from)?.await?)
        };

        let reply = async {
            let reply = transfer.await;
            if let Err(ReplicaCallError::Call(CallError::NotSent(error @ SendError::TooLarge { .. }))) = &reply {
                tracing::error!(
                    raft_group = %self.shared.log.name(),
                    replica = %self.target,
                    node = %self.node,
                    %error,
                    "checkpoint too large to send; the follower cannot catch up"
                );
                tokio::time::sleep(OVERSIZED_CHECKPOINT_RETRY_DELAY).await;
            }
            if reply.is_err() {
                // Wait here rather than in openraft's backoff, which nothing cuts short when the node is back.
                net.wait_until_not_suspected(self.node).await;
            }
            reply
        };

        let reply = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            reply = reply => reply,
        };
        match reply.map_err(RPCError::from)? {
            Reply::Snapshot(vote) => Ok(SnapshotResponse::new(vote)),
            _ => Err(RPCError::from(ReplicaCallError::UnexpectedReply).into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let from = *request.from_leader();
        match self.call(ELECT, Request::Transfer(request)).await? {
            Reply::Transfer(true) => Ok(Ok(())),
            Reply::Transfer(false) => Ok(Err(TransferLeaderError::VoteChanged { expected: from, actual: from })),
            _ => Err(ReplicaCallError::UnexpectedReply.into()),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let shared = self.shared.clone();
        let node = self.node;
        let mut backoff = REPLICATION_BACKOFF;
        // The election driver resets this backoff when the node is back.
        Some(Backoff::new(std::iter::from_fn(move || {
            let delay =
                if shared.net.full_nodes.contains(node) { FULL_FOLLOWER_RETRY_DELAY } else { backoff.next_delay() };
            Some(if shared.net.is_suspected(node) { Duration::from_secs(30) } else { delay })
        })))
    }
}
