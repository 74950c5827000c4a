//! Serving of one Kafka connection: reads its requests, and writes their responses in order.

use super::{
    answer::{Ended, PendingReply, Reply},
    apis,
    client::Client,
    frames::Frames,
    wire,
};
use crate::{
    auth::Caller,
    gateway::{Gateway, clients::Seat},
    limits,
    runtime::Phase,
};
use bytes::{Buf, Bytes};
use futures_util::FutureExt;
use std::{collections::VecDeque, io::IoSlice, rc::Rc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    time::timeout,
};

/// Maximum in-flight requests of a connection; at the limit the connection is not read.
const REQUESTS_MAX: usize = 128;
/// Longest time for which a write to the client may make no progress.
const TAKES_NOTHING_MAX: Duration = Duration::from_secs(30);
/// Time allowed for sending the remaining responses once no more requests come.
const GOODBYE_WAIT: Duration = Duration::from_secs(2);
/// Longest time that a new connection waits for this node to learn the cluster's topics, which it does not know just
/// after its start.
const INFORMED_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum buffers in one vectored write: Linux's `IOV_MAX`. A fetched batch takes two.
const PIECES_MAX: usize = 1_024;

impl Gateway {
    /// Serves a connection on the current thread until it closes. `slot` counts it against the node's connection limit,
    /// and `listener_index` is the index of its listener among the node's Kafka listeners.
    pub(in crate::gateway) async fn serve_kafka<S>(self, stream: S, seat: Seat, caller: Caller, listener: usize)
    where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let from = caller.address.clone();
        let Ended(reason) = self.converse(stream, seat, caller, listener).await;
        tracing::debug!(from, reason, "Kafka connection closed");
    }

    async fn converse<S>(self, stream: S, mut seat: Seat, mut caller: Caller, listener: usize) -> Ended
    where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let (from, to) = tokio::io::split(stream);
        let mut frames = Frames::new(from, self.0.pools.of_connection());
        let first = match frames.next().await {
            Ok(first) => first,
            Err(ended) => return ended,
        };

        match wire::client_id(first.frame.clone()) {
            Ok(name) => caller.client = name.unwrap_or_default().to_string(),
            Err(error) => return format!("failed to decode the header of the first request: {error}").into(),
        }
        if let Err(refused) = seat.name(&caller.client) {
            self.0.clients.refused("hello", &caller.address, &refused.message);
            return refused.message.into();
        }

        // A client that is told its topics do not exist forgets them and its positions, so wait for metadata first.
        if timeout(INFORMED_WAIT_MAX, self.0.broker.informed()).await.is_err() {
            return "timed out waiting for cluster metadata".into();
        }

        let client = Rc::new(Client::new(self.0.broker.for_caller(caller), self.0.env.clone(), listener));
        let (pending, answers) = mpsc::channel(REQUESTS_MAX);
        let asking = client.clone();
        let reading = async move {
            let mut call = first;
            loop {
                if pending.send(apis::begin(&asking, call).await).await.is_err() {
                    return Ended("response writer stopped".into());
                }
                call = match frames.next().await {
                    Ok(call) => call,
                    Err(ended) => return ended,
                };
            }
        };
        let mut writing = std::pin::pin!(write(to, answers));

        let ended = tokio::select! {
            biased;
            () = self.0.phases.reached(Phase::Closing) => {
                client.has_session().inspect(|session| session.drain());
                Ended("this node is shutting down".into())
            }
            ended = &mut writing => return close(&client, ended),
            ended = reading => ended,
        };

        // Pending requests get their responses even if the client has stopped sending.
        let _ = timeout(GOODBYE_WAIT, writing).await;
        close(&client, ended)
    }
}

fn close(client: &Client, ended: Ended) -> Ended {
    client.has_session().inspect(|session| session.close());
    ended
}

/// Responses that are sent together in one write.
#[derive(Default)]
struct Outgoing {
    replies: Vec<Reply>,
    bytes: usize,
}

impl Outgoing {
    fn add(&mut self, reply: Option<Reply>) {
        self.bytes += reply.iter().flat_map(|reply| &reply.pieces).map(Bytes::len).sum::<usize>();
        self.replies.extend(reply);
    }
}

/// Sends responses in the order of their requests, until there are no more or one of them closes the connection.
async fn write(mut to: impl AsyncWrite + Unpin, mut answers: mpsc::Receiver<PendingReply>) -> Ended {
    let mut next: Option<PendingReply> = None;
    loop {
        let answer = match next.take() {
            Some(answer) => answer,
            None => match answers.recv().await {
                Some(answer) => answer,
                None => return Ended("request reader stopped".into()),
            },
        };

        let mut outgoing = Outgoing::default();
        let mut ended = None;
        match answer.await {
            Ok(reply) => outgoing.add(reply),
            Err(why) => ended = Some(why),
        }

        while ended.is_none() && outgoing.bytes < limits::WRITER_YIELD_BYTES {
            let Ok(mut more) = answers.try_recv() else { break };
            match (&mut more).now_or_never() {
                Some(Ok(reply)) => outgoing.add(reply),
                Some(Err(why)) => ended = Some(why),
                None => {
                    next = Some(more);
                    break;
                }
            }
        }

        let pieces = outgoing.replies.iter_mut().flat_map(|reply| std::mem::take(&mut reply.pieces)).collect();
        if let Err(why) = send(&mut to, pieces).await {
            return why;
        }
        if let Some(ended) = ended {
            let _ = timeout(GOODBYE_WAIT, to.shutdown()).await;
            return ended;
        }
    }
}

async fn send(to: &mut (impl AsyncWrite + Unpin), mut pieces: VecDeque<Bytes>) -> Result<(), Ended> {
    pieces.retain(|piece| !piece.is_empty());
    while !pieces.is_empty() {
        let slices: Vec<_> = pieces.iter().take(PIECES_MAX).map(|piece| IoSlice::new(piece)).collect();
        let mut sent = match timeout(TAKES_NOTHING_MAX, to.write_vectored(&slices)).await {
            Ok(Ok(0)) => return Err("connection closed by client".into()),
            Ok(Ok(sent)) => sent,
            Ok(Err(error)) => return Err(format!("failed to write response: {error}").into()),
            Err(_) => return Err("write timed out: client is not reading responses".into()),
        };

        while let Some(piece) = pieces.front_mut().filter(|_| sent > 0) {
            let part = sent.min(piece.len());
            sent -= part;
            piece.advance(part);
            if piece.is_empty() {
                pieces.pop_front();
            }
        }
    }

    // TLS buffers the last bytes until they are flushed.
    match timeout(TAKES_NOTHING_MAX, to.flush()).await {
        Ok(flushed) => flushed.map_err(|error| format!("failed to flush responses: {error}").into()),
        Err(_) => Err("write timed out: client is not reading responses".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io,
        pin::Pin,
        task::{Context, Poll},
    };

    /// Writer that buffers bytes, as TLS does, and never manages to flush them.
    struct Stuck;

    impl AsyncWrite for Stuck {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            Poll::Ready(Ok(bytes.len()))
        }
        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_nothing_is_let_go_also_when_only_the_last_bytes_are_left() {
        let (pending, answers) = mpsc::channel::<PendingReply>(1);
        let reply = Reply { pieces: vec![Bytes::from_static(b"answer")], _permit: None };
        pending.try_send(std::future::ready(Ok(Some(reply))).boxed_local()).ok().unwrap();
        let ended = timeout(Duration::from_secs(3_600), write(Stuck, answers)).await;
        assert_eq!(ended.unwrap().0, "write timed out: client is not reading responses");
    }
}
