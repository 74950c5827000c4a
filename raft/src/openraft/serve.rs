//! The server side of requests between replicas.
//!
//! [`Demux`] runs on the network's thread: it reads a message's group and recipient, and queues the message for that
//! replica; it never waits and never creates a replica. The rest runs on the group's runtime.
//!
//! **Invariant:** appends of one sender are given to Raft in the order of arrival, and acknowledged in that order.
//! **Invariant:** the queues here are bounded, because each sender limits its in-flight appends.
//! **Invariant:** a leader whose node reports a hung disk is ignored. Otherwise its followers, a majority on their own,
//! would keep acknowledging the entries that pile up for that disk, and its appends would renew the leases that block
//! the next election.

use super::{
    codec::{Reply, Request},
    driver::Command,
    replica::{Contact, Replica},
    types::{Snapshot, Types},
};
use crate::{
    GroupId, NodeId, Payload, ReplicaId, clock, log,
    transport::rpc::{ReplySender, Service},
};
use ::openraft::{
    errors::Fatal,
    raft::{AppendEntriesRequest, StreamAppendResult},
};
use futures_util::{Stream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use std::{collections::BTreeMap, pin::pin, sync::Arc};
use tokio::sync::mpsc;

/// The router of incoming messages to the replicas hosted here.
#[derive(Default)]
pub(super) struct Demux(Mutex<BTreeMap<GroupId, Hosted>>);

struct Hosted {
    replica: ReplicaId,
    inbound: mpsc::UnboundedSender<Inbound>,
}

/// A message for a replica.
pub(super) struct Inbound {
    from: NodeId,
    message: Payload,
    answer: ReplySender,
}

impl Demux {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, Hosted>> {
        self.0.lock()
    }

    pub(super) fn add(&self, group: GroupId, replica: ReplicaId) -> mpsc::UnboundedReceiver<Inbound> {
        let (inbound, messages) = mpsc::unbounded_channel();
        self.lock().insert(group, Hosted { replica, inbound });
        messages
    }

    pub(super) fn remove(&self, group: GroupId) {
        self.lock().remove(&group);
    }
}

impl Service for Demux {
    fn call(&self, from: NodeId, message: Payload, answer: ReplySender) {
        let route = match Request::route(&message) {
            Ok(route) => route,
            Err(error) => {
                tracing::warn!(node = %from, %error, "failed to decode Raft message");
                return;
            }
        };

        let inbound = match self.lock().get(&route.group) {
            Some(hosted) if hosted.replica == route.to => hosted.inbound.clone(),
            _ => return answer.send(Reply::UnknownReplica.encode()),
        };
        if let Err(mpsc::error::SendError(Inbound { answer, .. })) = inbound.send(Inbound { from, message, answer }) {
            answer.send(Reply::Stopped.encode());
        }
    }
}

/// The incoming append stream from the leader.
struct Incoming {
    from: ReplicaId,
    number: u64,
    requests: mpsc::UnboundedSender<AppendEntriesRequest<Types>>,
    answers: mpsc::UnboundedSender<ReplySender>,
}

/// Serves the messages for one replica until their channel closes.
pub(super) async fn serve(replica: Arc<Replica>, mut messages: mpsc::UnboundedReceiver<Inbound>) {
    let mut incoming = None;
    while let Some(Inbound { from, message, answer }) = messages.recv().await {
        let (route, request) = match Request::decode(&message) {
            Ok(decoded) => decoded,
            Err(error) => {
                tracing::warn!(node = %from, group = %replica.shared.group, %error, "failed to decode Raft message");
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

        if let Request::Append { append, .. } | Request::Heartbeat(append) = &request {
            if replica.shared.net.hangs(from) {
                incoming = None;
                answer.send(Reply::Stopped.encode());
                continue;
            }

            // Use the boot id (id of the sender's process) of the message's connection, not the failure detector's
            // current one: messages of an earlier process may arrive late.
            let boot = answer.boot();
            replica.shared.heard(Contact {
                term: append.vote.leader_id.term,
                replica: route.from,
                node: from,
                boot,
                at: clock::now(),
            });
        }

        match request {
            Request::Append { stream, append } => {
                let current =
                    incoming.take().filter(|current: &Incoming| current.from == route.from && current.number == stream);
                let current = current.unwrap_or_else(|| accept(&replica, route.from, stream));
                // Both channels live as long as `current`; requests to a closed stream get the reply `StreamClosed`.
                let _ = current.requests.send(append);
                let _ = current.answers.send(answer);
                incoming = Some(current);
            }
            Request::Elect { term } => {
                let _ = replica.commands.send(Command::Elect { term });
                answer.send(Reply::Transfer(true).encode());
            }
            Request::Greet => drop(replica.commands.send(Command::Greet { from: route.from })),
            request => {
                let unary = unary(replica.clone(), request, answer);
                replica.spawn(unary);
            }
        }
    }
}

fn accept(replica: &Arc<Replica>, from: ReplicaId, number: u64) -> Incoming {
    let (requests, mut waiting) = mpsc::unbounded_channel();
    let (answers, unanswered) = mpsc::unbounded_channel();
    let acks = replica.raft.stream_append(futures_util::stream::poll_fn(move |cx| waiting.poll_recv(cx)));
    replica.spawn(acknowledge(acks, unanswered));
    Incoming { from, number, requests, answers }
}

async fn acknowledge(
    acks: impl Stream<Item = Result<StreamAppendResult<Types>, Fatal<Types>>>,
    mut unanswered: mpsc::UnboundedReceiver<ReplySender>,
) {
    let mut acks = pin!(acks.fuse());
    while let Some(answer) = unanswered.recv().await {
        let reply = match acks.next().await {
            Some(Ok(result)) => Reply::Append(result),
            Some(Err(_)) => Reply::Stopped,
            None => Reply::StreamEnded,
        };
        answer.send(reply.encode());
    }
}

async fn unary(replica: Arc<Replica>, request: Request, answer: ReplySender) {
    let raft = &replica.raft;
    let reply = match request {
        Request::Heartbeat(append) => {
            let prev = append.prev_log_id;
            let last = append.entries.last().map(|entry| entry.log_id).or(prev);
            raft.append_entries(append)
                .await
                .ok()
                .map(|response| Reply::Append(response.into_stream_result(prev, last)))
        }
        Request::Vote(vote) => raft.vote(vote).await.ok().map(Reply::Vote),
        Request::PreVote(vote) => raft.pre_vote(vote).await.ok().map(Reply::Vote),
        Request::Snapshot { vote, checkpoint } => match snapshot(checkpoint) {
            Some(snapshot) => {
                raft.install_full_snapshot(vote, snapshot).await.ok().map(|response| Reply::Snapshot(response.vote))
            }
            None => return,
        },
        Request::Transfer(request) => {
            raft.handle_transfer_leader(request).await.ok().map(|taken| Reply::Transfer(taken.is_ok()))
        }
        Request::Append { .. } | Request::Elect { .. } | Request::Greet => {
            unreachable!("ordered requests are handled by `serve`")
        }
    };

    answer.send(reply.unwrap_or(Reply::Stopped).encode());
}

fn snapshot(checkpoint: log::Checkpoint) -> Option<Snapshot> {
    super::apply::snapshot(checkpoint).inspect_err(|error| tracing::warn!(%error, "failed to decode checkpoint")).ok()
}
