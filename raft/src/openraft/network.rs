//! openraft's network layer to the other replicas of its group, over [`Rpc`](crate::transport::rpc::Rpc).
//!
//! A lane is one of three separate connections to a node. Votes, heartbeats and leadership transfers are single calls
//! on the control lane; appends are a pipelined [`Stream`](super::stream) on the data lane; checkpoints (Raft's
//! snapshots) take the bulk lane. Each message names its target replica; the group's membership gives the node to send
//! it to.

use super::{
    codec::{Malformed, Reply, Request, Route},
    replica::Shared,
    stream::Pipeline,
    types::{Snapshot, Types, Vote},
};
use crate::{
    NodeId, Payload, ReplicaId, log,
    transport::{
        Lane, SendError,
        rpc::{APPEND, CallError, ELECT, SNAPSHOT, VOTE},
    },
};
use ::openraft::{
    OptionalSend,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkFactory, v2::RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderError,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use futures_util::{Stream, StreamExt};
use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

/// Timeout for sending and installing an empty checkpoint; `checkpoint_timeout` adds time in proportion to the size.
const CHECKPOINT: Duration = Duration::from_secs(60);
/// Lowest transfer rate, in bytes per second, that a checkpoint's timeout allows for: a slower transfer would restart
/// forever.
const CHECKPOINT_BYTES_PER_S: usize = 64 << 10;

/// Delay before retrying a checkpoint that was too large to send; it may be smaller by then.
const TOO_LARGE_AGAIN: Duration = Duration::from_secs(30);
/// Delays before replication to a follower is retried.
const REPLICATION_BACKOFF: highwater_util::Backoff =
    highwater_util::Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// The factory of one replica's RPC clients.
pub(super) struct Factory(pub(super) Arc<Shared>);

/// A replica's RPC client for one other replica.
pub(super) struct Client {
    pub(super) shared: Arc<Shared>,
    pub(super) target: ReplicaId,
    pub(super) node: NodeId,
    heartbeats: bool,
}

impl RaftNetworkFactory<Types> for Factory {
    type Network = Client;

    async fn new_client(&mut self, target: ReplicaId, node: &NodeId) -> Client {
        Client { shared: self.0.clone(), target, node: *node, heartbeats: false }
    }

    async fn new_heartbeat_client(&mut self, target: ReplicaId, node: &NodeId) -> Client {
        Client { shared: self.0.clone(), target, node: *node, heartbeats: true }
    }
}

/// Why a request to another replica got no usable response.
#[derive(Debug, thiserror::Error)]
pub(super) enum AskError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("node {node} is suspected to be down")]
    Suspected { node: NodeId },
    #[error("replica {target} not found on node {node}")]
    UnknownReplica { target: ReplicaId, node: NodeId },
    #[error("replica {target} has stopped")]
    Stopped { target: ReplicaId },
    #[error("append stream closed by replica {target}")]
    StreamEnded { target: ReplicaId },
    #[error("failed to decode response: {0}")]
    Malformed(#[from] Malformed),
    #[error("replica {target} lost entries that it had acknowledged")]
    WentBack { target: ReplicaId },
    #[error("response type does not match the request")]
    Mismatch,
}

impl From<AskError> for RPCError<Types> {
    fn from(error: AskError) -> Self {
        // An error that will not clear at once is `Unreachable`: it makes openraft back off.
        match error {
            AskError::Call(CallError::TimedOut { .. }) | AskError::StreamEnded { .. } => {
                RPCError::Network(NetworkError::new(&error))
            }
            _ => RPCError::Unreachable(Unreachable::new(&error)),
        }
    }
}

impl Client {
    fn route(&self) -> Route {
        Route { group: self.shared.group, from: self.shared.replica, to: self.target }
    }

    /// Sends a request at once; the returned future waits for the response.
    pub(super) fn send(
        &self,
        lane: Lane,
        service: u8,
        request: &Request,
        deadline: Duration,
    ) -> Result<impl Future<Output = Result<Payload, CallError>> + Send + use<>, SendError> {
        let to = self.node;
        let key = self.shared.group.0;
        self.shared.net.rpc.try_call(to, lane, key, service, request.encode(self.route()), deadline)
    }

    async fn ask(&self, lane: Lane, service: u8, request: Request, deadline: Duration) -> Result<Reply, AskError> {
        let answer = self.send(lane, service, &request, deadline).map_err(CallError::from)?;
        self.read(&answer.await?)
    }

    pub(super) fn read(&self, answer: &Payload) -> Result<Reply, AskError> {
        match Reply::decode(answer)? {
            Reply::UnknownReplica => Err(AskError::UnknownReplica { target: self.target, node: self.node }),
            Reply::Stopped => Err(AskError::Stopped { target: self.target }),
            Reply::StreamEnded => Err(AskError::StreamEnded { target: self.target }),
            reply => Ok(reply),
        }
    }

    /// Rejects a response in which a follower lacks entries that it acknowledged before: openraft would resend the same
    /// entries forever, and panic in debug builds.
    pub(super) fn check(
        &self,
        term: u64,
        answer: StreamAppendResult<Types>,
    ) -> Result<StreamAppendResult<Types>, AskError> {
        if self.shared.plausible(self.target, term, &answer) {
            return Ok(answer);
        }
        tracing::error!(
            group = %self.shared.group,
            replica = %self.target,
            node = %self.node,
            "follower lost acknowledged entries; it must not continue under this replica id"
        );
        Err(AskError::WentBack { target: self.target })
    }

    async fn heartbeat(
        &self,
        append: AppendEntriesRequest<Types>,
        deadline: Duration,
    ) -> Result<StreamAppendResult<Types>, AskError> {
        let term = append.vote.leader_id.term;
        match self.ask(Lane::Control, APPEND, Request::Heartbeat(append), deadline).await? {
            Reply::Append(result) => self.check(term, result),
            _ => Err(AskError::Mismatch),
        }
    }

    async fn any_vote(&self, request: Request, deadline: Duration) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.ask(Lane::Control, VOTE, request, deadline).await? {
            Reply::Vote(response) => Ok(response),
            _ => Err(AskError::Mismatch.into()),
        }
    }
}

type Answers<'s> = Pin<Box<dyn Stream<Item = Result<StreamAppendResult<Types>, RPCError<Types>>> + Send + 's>>;

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = log::Checkpoint;

    async fn append_entries(
        &mut self,
        append: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        Ok(self.heartbeat(append, option.hard_ttl()).await?.into())
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> Pin<Box<dyn Future<Output = Result<Answers<'s>, RPCError<Types>>> + Send + 's>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if !self.heartbeats {
                return Ok(Box::pin(Pipeline::new(self, input)) as Answers<'s>);
            }

            let Some(append) = input.next().await else {
                return Ok(Box::pin(futures_util::stream::empty()) as Answers<'s>);
            };
            let answer = self.heartbeat(append, option.hard_ttl()).await?;
            Ok(Box::pin(futures_util::stream::iter([Ok(answer)])) as Answers<'s>)
        })
    }

    async fn vote(
        &mut self,
        vote: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.any_vote(Request::Vote(vote), option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        vote: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.any_vote(Request::PreVote(vote), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let net = self.shared.net.clone();
        let sent = async {
            if net.is_suspected(self.node) {
                return Err(AskError::Suspected { node: self.node });
            }
            let checkpoint = snapshot.snapshot;
            let bytes = checkpoint.machine.len() + checkpoint.membership.len();
            tokio::time::sleep(net.pace.book(bytes)).await;
            self.ask(Lane::Bulk, SNAPSHOT, Request::Snapshot { vote, checkpoint }, time_for_checkpoint(bytes)).await
        };

        let reply = async {
            let reply = sent.await;
            if let Err(AskError::Call(CallError::NotSent(error @ SendError::TooLarge { .. }))) = &reply {
                tracing::error!(
                    group = %self.shared.group,
                    replica = %self.target,
                    node = %self.node,
                    %error,
                    "checkpoint too large to send; the follower cannot catch up"
                );
                tokio::time::sleep(TOO_LARGE_AGAIN).await;
            }
            if reply.is_err() {
                // Wait here rather than in openraft's backoff, which nothing cuts short when the node is back.
                net.until_trusted(self.node).await;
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
            _ => Err(RPCError::from(AskError::Mismatch).into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let from = *request.from_leader();
        match self.ask(Lane::Control, ELECT, Request::Transfer(request), option.hard_ttl()).await? {
            Reply::Transfer(true) => Ok(Ok(())),
            Reply::Transfer(false) => Ok(Err(TransferLeaderError::VoteChanged { expected: from, actual: from })),
            _ => Err(AskError::Mismatch.into()),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let shared = self.shared.clone();
        let node = self.node;
        let mut backoff = REPLICATION_BACKOFF;
        // The election driver resets this backoff when the node is back.
        Some(Backoff::new(std::iter::from_fn(move || {
            let delay = backoff.next_delay();
            Some(if shared.net.is_suspected(node) { Duration::from_secs(30) } else { delay })
        })))
    }
}

/// Returns the timeout for sending a checkpoint of `bytes` bytes. It can be long, since a call to an unreachable node
/// fails much earlier.
fn time_for_checkpoint(bytes: usize) -> Duration {
    CHECKPOINT + Duration::from_secs(u64::try_from(bytes / CHECKPOINT_BYTES_PER_S).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_checkpoint_gets_over_a_slow_line() {
        let megabit = 1_000_000 / 8;
        for bytes in [0, 8 << 20, 1 << 30] {
            assert!(time_for_checkpoint(bytes).as_secs() > (bytes / megabit) as u64, "{bytes} bytes");
        }
    }
}
