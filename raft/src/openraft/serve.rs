//! The server side of requests between replicas.
//!
//! [`Demux`] runs on the network's thread: it reads a message's group and recipient, and queues the message for that
//! replica; it never waits and never creates a replica. The rest runs on the group's runtime.
//!
//! **Invariant:** appends of one sender are given to Raft in the order of arrival, and acknowledged in that order.
//! **Invariant:** the queues here are bounded, because each sender limits its in-flight appends.
//! **Invariant:** a leader or candidate is ignored while its disk hangs or its data lane is broken. Its heartbeats would
//! renew the leases that block the election of a leader that works.

use super::{
    codec::{Reply, Request},
    commit_hold::CommitDemand,
    driver::{COMMITS_PER_ELECTION, Command},
    instance::Instance,
    mailbox::Mailbox,
    mpsc::{self, Mpsc},
    replica::{LeaderContact, Replica, UsageGuard},
    types::{Snapshot, TypeConfig, Vote, from_openraft_log_id},
};
use crate::{
    GroupId, NodeId, Payload, ReplicaId, clock, log,
    transport::rpc::{ReplySender, Service},
};
use ::openraft::{
    errors::Fatal,
    raft::{AppendEntriesRequest, AppendResult, TransferLeaderError},
    vote::RaftTerm as _,
};
use futures_util::stream::{self, BoxStream, Fuse, StreamExt};
use openraft_rt::Mpsc as _;
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
};
use tokio::time::Instant;

/// The router of incoming messages to the replicas hosted here.
#[derive(Default)]
pub(super) struct Demux(Mutex<BTreeMap<GroupId, HostedReplica>>);

struct HostedReplica {
    replica: ReplicaId,
    inbound: Arc<Mailbox<InboundRequest>>,
}

/// A message for a replica.
pub(super) struct InboundRequest {
    from: NodeId,
    message: Payload,
    reply_sender: ReplySender,
}

impl Demux {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, HostedReplica>> {
        self.0.lock()
    }

    pub(super) fn add(&self, group: GroupId, replica: ReplicaId) -> Arc<Mailbox<InboundRequest>> {
        let inbound = Arc::new(Mailbox::default());
        self.lock().insert(group, HostedReplica { replica, inbound: inbound.clone() });
        inbound
    }

    pub(super) fn remove(&self, group: GroupId) {
        self.lock().remove(&group);
    }
}

impl Service for Demux {
    fn call(&self, from: NodeId, message: Payload, reply_sender: ReplySender) {
        let route = match Request::decode_route(&message) {
            Ok(route) => route,
            Err(error) => {
                tracing::warn!(node = %from, %error, "failed to decode Raft message");
                return;
            }
        };

        let inbound = match self.lock().get(&route.group) {
            Some(hosted) if hosted.replica == route.to => hosted.inbound.clone(),
            _ => return reply_sender.send(Reply::UnknownReplica.encode()),
        };
        if let Err(InboundRequest { reply_sender, .. }) = inbound.send(InboundRequest { from, message, reply_sender }) {
            reply_sender.send(Reply::Stopped.encode());
        }
    }
}

/// The incoming append stream from the leader.
struct InboundStream {
    from: ReplicaId,
    id: u64,
    requests: mpsc::Sender<AppendEntriesRequest<TypeConfig>>,
    acks: Fuse<BoxStream<'static, Result<AppendResult<TypeConfig>, Fatal<TypeConfig>>>>,
    /// One for each request that has no reply yet.
    reply_senders: VecDeque<ReplySender>,
}

impl InboundStream {
    fn accept(replica: &Instance, from: ReplicaId, id: u64) -> Self {
        let (requests, receiver) = Mpsc::channel(0);
        let acks = replica.raft.stream_append(stream::poll_fn(move |cx| receiver.poll_recv(cx)));
        Self { from, id, requests, acks: acks.boxed().fuse(), reply_senders: VecDeque::new() }
    }

    /// Sends the replies that Raft has. Is ready when every request has one.
    fn poll_replies(&mut self, demand: &CommitDemand, cx: &mut Context<'_>) -> Poll<()> {
        while !self.reply_senders.is_empty() {
            let reply = match ready!(self.acks.poll_next_unpin(cx)) {
                Some(Ok(Ok(matching))) if demand.is_lazy() => Reply::LazyAppend(matching),
                Some(Ok(result)) => Reply::Append(result),
                Some(Err(_)) => Reply::Stopped,
                None => Reply::StreamClosed,
            };
            self.reply_senders.pop_front().into_iter().for_each(|sender| sender.send(reply.encode()));
        }
        Poll::Ready(())
    }
}

/// Ends the incoming stream. The requests that it has accepted still get their replies.
fn end_stream(replica: &Instance, incoming: Option<InboundStream>) {
    if let Some(mut ended) = incoming.filter(|ended| !ended.reply_senders.is_empty()) {
        let shared = replica.shared.clone();
        replica.spawn(poll_fn(move |cx| ended.poll_replies(&shared.commit_demand, cx)));
    }
}

/// Waits for the next message, and sends the replies of the incoming stream meanwhile.
async fn next_message(replica: &Instance, incoming: &mut Option<InboundStream>) -> Option<InboundRequest> {
    let mut message = pin!(replica.messages.recv());
    poll_fn(|cx| {
        let _ = incoming.as_mut().map(|incoming| incoming.poll_replies(&replica.shared.commit_demand, cx));
        message.as_mut().poll(cx)
    })
    .await
}

/// Whether an unloaded replica has a message that needs its instance. Requests for an election are passed to the
/// driver instead, which paces them: a node that gives up its leaderships sends thousands at once.
pub(super) fn needs_instance(replica: &Replica) -> bool {
    while let Some(inbound) = replica.messages.try_recv() {
        let is_member = |id| replica.role.borrow().members.get(&id).is_some_and(|member| member.node == inbound.from);
        match Request::decode(&inbound.message) {
            Ok((route, Request::Elect { term })) if is_member(route.from) => {
                let _ = replica.commands.send(Command::Elect { term });
                inbound.reply_sender.send(Reply::Transfer(true).encode());
            }
            _ => {
                replica.messages.put_back(inbound);
                return true;
            }
        }
    }
    false
}

/// Serves the messages for one replica until their mailbox closes.
pub(super) async fn serve(replica: Arc<Instance>) {
    let mut incoming = None;
    let mut vote_requested_at = None;
    while let Some(InboundRequest { from, message, reply_sender }) = next_message(&replica, &mut incoming).await {
        let (route, mut request) = match Request::decode(&message) {
            Ok(decoded) => decoded,
            Err(error) => {
                let raft_group = replica.shared.log.name();
                tracing::warn!(node = %from, %raft_group, %error, "failed to decode Raft message");
                continue;
            }
        };

        // Messages of non-members are accepted: a new leader may have been added by entries that this replica lacks. A
        // removed member wins no pre-vote, as every majority has the entry that removed it, and so raises no term.
        if replica.role.borrow().members.get(&route.from).is_some_and(|member| member.node != from) {
            tracing::warn!(
                node = %from,
                replica = %route.from,
                "dropping Raft message: the sending replica belongs to another node"
            );
            continue;
        }

        if request.predates_era_of(replica.role.borrow().term) {
            reply_sender.send(Reply::UnknownReplica.encode());
            continue;
        }

        let needs_fit_sender = !matches!(request, Request::Transfer(_) | Request::Elect { .. } | Request::FindLeader);
        if needs_fit_sender && replica.shared.net.is_unfit_to_lead(from) {
            end_stream(&replica, incoming.take_if(|current| current.from == route.from));
            reply_sender.send(Reply::Stopped.encode());
            continue;
        }

        replica.shared.term_split().translate_request(&mut request);
        if let Request::Append { append, .. } | Request::Heartbeat(append) = &request {
            // Use the boot id (id of the sender's process) of the message's connection, not the failure detector's
            // current one: messages of an earlier process may arrive late.
            let boot = reply_sender.boot();
            replica.shared.record_leader_contact(LeaderContact {
                term: append.vote.leader_id.term.number(),
                replica: route.from,
                node: from,
                boot,
                received_at: clock::now(),
            });
        }

        match request {
            Request::Append { append, .. } if replica.lacks_space_for(&append) => {
                end_stream(&replica, incoming.take());
                reply_sender.send(Reply::Stopped.encode());
            }
            Request::Append { stream_id, append } => {
                end_stream(&replica, incoming.take_if(|current| (current.from, current.id) != (route.from, stream_id)));
                let current = incoming.get_or_insert_with(|| InboundStream::accept(&replica, route.from, stream_id));
                // A request to a stream that Raft has closed gets the reply `StreamClosed`.
                current.requests.force_send(append);
                current.reply_senders.push_back(reply_sender);
            }
            Request::Elect { term } => {
                let _ = replica.commands.send(Command::Elect { term });
                reply_sender.send(Reply::Transfer(true).encode());
            }
            Request::FindLeader => drop(replica.commands.send(Command::FindLeader { from: route.from })),
            Request::PreVote(_) if vote_requested_at.is_some_and(|at| campaigns_too_soon(&replica, route.from, at)) => {
                reply_sender.send(Reply::Stopped.encode());
            }
            request => {
                if matches!(request, Request::Vote(_)) {
                    vote_requested_at = Some(clock::now());
                }
                let handler = handle_unary(replica.clone(), request, reply_sender);
                replica.spawn(handler);
            }
        }
    }
}

/// Whether a candidate has this replica's vote, and starts over before slow disks could finish that election. Releases up
/// to 0.1.3 do that again and again, which would leave no other voter the time to campaign.
fn campaigns_too_soon(replica: &Instance, candidate: ReplicaId, vote_requested_at: Instant) -> bool {
    let election_time = replica.shared.net.commit_time(&replica.role.borrow()) * (COMMITS_PER_ELECTION + 1);
    let has_vote = |vote: Vote| !vote.committed && vote.leader_id.voted_for == candidate;
    vote_requested_at.elapsed() < election_time && replica.shared.stored_vote().is_some_and(has_vote)
}

async fn handle_unary(replica: Arc<Instance>, request: Request, reply_sender: ReplySender) {
    let _usage = UsageGuard::new(replica.shared.clone());
    let raft = &replica.raft;
    let reply = match request {
        Request::Heartbeat(append) => raft.append_entries(append).await.ok().map(Reply::Append),
        Request::Vote(mut request) => {
            let precedes = |vote: &Vote| vote.committed && vote.leader_id.term.next() == request.vote.leader_id.term;
            let former_leader = replica.shared.stored_vote().filter(precedes);
            request.leadership_transfer_from = request.leadership_transfer_from.and(former_leader);
            raft.vote(request).await.ok().map(Reply::Vote)
        }
        Request::PreVote(request) => {
            let response = raft.pre_vote(request).await.ok();
            if response.as_ref().is_some_and(|response| response.vote_granted) {
                *replica.shared.pre_vote_granted_at.lock() = Some(clock::now());
            }
            response.map(Reply::Vote)
        }
        Request::Snapshot { vote, checkpoint } => match decode_snapshot(&replica, checkpoint) {
            Some(snapshot) => {
                raft.install_full_snapshot(vote, snapshot).await.ok().map(|response| Reply::Snapshot(response.vote))
            }
            None => return,
        },
        Request::Transfer(request) => {
            let mut result = raft.handle_transfer_leader(request.clone()).await;
            // openraft waits only one election timeout for the sync of the last entries.
            while matches!(result, Ok(Err(TransferLeaderError::LogNotFlushed { .. })))
                && replica.shared.log.last() == request.last_log_id().map(from_openraft_log_id)
                && replica.shared.unflushed_appends.load(Relaxed) > 0
            {
                result = raft.handle_transfer_leader(request.clone()).await;
            }
            result.ok().map(|result| Reply::Transfer(result.is_ok()))
        }
        Request::Append { .. } | Request::Elect { .. } | Request::FindLeader => {
            unreachable!("`Append`, `Elect` and `FindLeader` requests are handled by `serve`")
        }
    };

    reply_sender.send(reply.unwrap_or(Reply::Stopped).encode());
}

fn decode_snapshot(replica: &Replica, checkpoint: log::Checkpoint) -> Option<Snapshot> {
    super::apply::to_snapshot(checkpoint, replica.shared.term_split())
        .inspect_err(|error| tracing::warn!(%error, "failed to decode checkpoint"))
        .ok()
}
