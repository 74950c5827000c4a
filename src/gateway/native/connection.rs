//! Serving of one native connection: the `Hello` handshake, its streams, and its shutdown.

use super::{
    link::{Judged, Reply, read, write},
    requests::Requests,
};
use crate::{
    api::{Code, Kind, Message, Refused, Welcome},
    auth::Caller,
    broker::{Broker, Leaseholder},
    gateway::{Gateway, clients::Seat},
    limits,
    quota::Pools,
    runtime::Phase,
    session::Session,
    wire::{Connection, Frame, Link, LinkClosed},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, mpsc, watch},
    time::timeout,
};

/// The oldest protocol version that this node supports.
const VERSION_MIN: u16 = 1;
/// The newest protocol version that this node supports; clients of this version accept larger responses
/// ([`limits::ANSWER_HEAD_BYTES_MAX`]).
const VERSION_MAX: u16 = 2;

/// Size limit of a `Hello`, in bytes: a client that has not completed the handshake gets little memory.
const HELLO_BYTES_MAX: usize = 4096;
/// Longest wait for the `Hello` of a new connection.
const HELLO_WAIT_MAX: Duration = Duration::from_secs(10);
/// Time that a client has to receive its last responses, or a rejection, before its connection is closed.
const GOODBYE_WAIT: Duration = Duration::from_secs(1);
/// Maximum in-flight requests of a connection, over all its streams.
const REQUESTS_PER_CONNECTION_MAX: u32 = 4096;

impl Gateway {
    /// Serves a connection on the current thread until it closes. `slot` counts it against the node's connection limit.
    pub(in crate::gateway) async fn serve(self, connection: Arc<dyn Connection>, mut seat: Seat, mut caller: Caller) {
        let pools = self.0.pools.of_connection();
        let (first, version) = match self.meet(&*connection, &pools, &mut seat, &mut caller).await {
            Ok(link) => link,
            Err(error) => {
                tracing::debug!(from = caller.address, %error, "connection closed before handshake completed");
                return connection.close(&error.0);
            }
        };

        let broker = self.0.broker.for_caller(caller);
        let caller = broker.caller();
        let head_bytes_max = match version {
            ..2 => limits::FRAME_HEAD_BYTES_MAX,
            2.. => limits::ANSWER_HEAD_BYTES_MAX,
        };
        let session = Session::start(broker.clone());
        let holder = broker.leaseholder();
        let over = watch::Sender::new(false);
        let requests = Arc::new(Semaphore::new(REQUESTS_PER_CONNECTION_MAX as usize));

        let mut links = 0;
        let mut serve_link = |(link, judged)| {
            links += 1;
            let requests = requests.clone();
            let over = over.subscribe();
            self.serve_link(
                links,
                link,
                judged,
                &connection,
                (&broker, head_bytes_max),
                (&session, &holder),
                requests,
                over,
            );
        };
        serve_link(first);

        let mut closing = std::pin::pin!(self.0.phases.reached(Phase::Closing));
        let mut ended = std::pin::pin!(session.ended());
        loop {
            tokio::select! {
                biased;
                () = &mut closing => {
                    session.drain();
                    // All responses have been sent once every request permit is free again.
                    let idle = requests.acquire_many(REQUESTS_PER_CONNECTION_MAX);
                    let _ = timeout(GOODBYE_WAIT, idle).await;
                    connection.close("this node is shutting down");
                    break;
                }
                reason = &mut ended => {
                    tracing::warn!(from = caller.address, reason, "session stopped unexpectedly; closing connection");
                    connection.close(reason);
                    break;
                }
                link = connection.accept() => match link {
                    Ok(link) => serve_link(judge(link, &self.0.broker, &pools, usize::MAX)),
                    Err(reason) => {
                        tracing::debug!(from = caller.address, %reason, "connection closed");
                        break;
                    }
                },
            }
        }

        over.send_replace(true);
        holder.end();
        session.close();
    }

    /// Exchanges `Hello` and `Welcome`. Returns the first stream, which then carries requests, and the agreed protocol
    /// version.
    async fn meet(
        &self,
        connection: &dyn Connection,
        pools: &Pools,
        seat: &mut Seat,
        caller: &mut Caller,
    ) -> Result<((Link, Judged), u16), LinkClosed> {
        let late = |_| LinkClosed(format!("timed out after {} s waiting for Hello", HELLO_WAIT_MAX.as_secs()));
        let hello = async {
            let (mut link, judged) = judge(connection.accept().await?, &self.0.broker, pools, HELLO_BYTES_MAX);
            let frame = link.receiver.receive().await?;
            Ok((link, frame, judged))
        };
        let (mut link, frame, judged) = timeout(HELLO_WAIT_MAX, hello).await.map_err(late)??;

        let answer = match (judged.next(), &frame.message) {
            (Err(refused), _) => Err(refused),
            (Ok(_), Message::Hello(hello)) => {
                caller.client.clone_from(&hello.client);
                seat.name(&hello.client).and_then(|()| self.welcome(hello.version_min, hello.version_max))
            }
            (Ok(_), other) => Err(Refused::new(
                Code::BadRequest,
                format!("expected Hello as the first message, got {:?}", other.kind()),
            )),
        };

        match answer {
            Ok(welcome) => {
                let version = welcome.version;
                link.sender.send(vec![Frame::new(frame.correlation, welcome)]).await?;
                Ok((judge(link, &self.0.broker, pools, usize::MAX), version))
            }
            Err(refused) => {
                let why = LinkClosed(refused.message.clone());
                self.0.clients.refused("hello", &caller.address, &why.0);
                link.sender.send(vec![Frame::new(frame.correlation, refused)]).await?;
                // Closing at once could discard the rejection before the client has read it.
                let _ = timeout(GOODBYE_WAIT, link.receiver.receive()).await;
                // Close before the stream is dropped, or the client would see only a closed stream, without the reason.
                connection.close(&why.0);
                Err(why)
            }
        }
    }

    fn welcome(&self, min: u16, max: u16) -> Result<Welcome, Refused> {
        let version = max.min(VERSION_MAX);
        if min > max || version < min.max(VERSION_MIN) {
            return Err(Refused::new(
                Code::UnsupportedVersion,
                format!(
                    "unsupported protocol version: client supports {min} to {max}, this node supports {VERSION_MIN} to \
                     {VERSION_MAX}; use a client and a broker that are at most one version apart"
                ),
            ));
        }

        let shared = &self.0;
        Ok(Welcome {
            version,
            node: shared.broker.node(),
            cluster_id: shared.broker.cluster_id(),
            batch_bytes_max: limits::BATCH_BYTES_MAX,
        })
    }

    #[expect(clippy::too_many_arguments, reason = "per-connection state that only this function needs")]
    fn serve_link(
        &self,
        number: u64,
        link: Link,
        judged: Judged,
        connection: &Arc<dyn Connection>,
        (broker, head_bytes_max): (&Broker, u32),
        (session, holder): (&Session, &Leaseholder),
        requests: Arc<Semaphore>,
        over: watch::Receiver<bool>,
    ) {
        let (pending, to_answer) = mpsc::unbounded_channel();
        let (pushes, to_push) = mpsc::unbounded_channel();
        let broker = broker.clone();
        let session = session.clone();
        let to_close = connection.clone();
        let mut dispatch = Requests {
            broker,
            session: session.clone(),
            holder: holder.clone(),
            head_bytes_max,
            responses: self.0.pools.response.clone(),
            link: number,
            pushes,
            to_close,
            is_subscribed: false,
        };

        let ended = session.clone();
        let reading = {
            let over = over.clone();
            async move {
                let take = move |frame: Frame, admission| match admission {
                    Ok(permit) => dispatch.take(frame, permit),
                    Err(refused) => Some(Reply::from(refused).into()),
                };
                read(link.receiver, judged, requests, pending, over, take).await;
                ended.link_ended(number);
            }
        };

        let told = session.clone();
        let mut over = over;
        let writing = async move {
            let writing = write(link.sender, to_answer, to_push, |bytes| told.written(number, bytes));
            tokio::select! {
                biased;
                _ = over.wait_for(|over| *over) => {}
                () = writing => {}
            }
        };

        self.0.env.spawn_local(reading);
        self.0.env.spawn_local(writing);
    }
}

/// Installs a stream's admission check, which reserves a frame's bytes in a memory pool before they are buffered, and
/// rejects frames of more than `frame_bytes_max` bytes. Returns the stream, and the queue of the check's results.
fn judge(mut link: Link, broker: &Broker, pools: &Pools, longest: usize) -> (Link, Judged) {
    let judged = Judged::default();
    let broker = broker.clone();
    let pools = pools.clone();
    let of_gate = judged.clone();

    link.receiver.set_gate(Box::new(move |header, bytes| {
        let kind = header.kind;
        let len = header.rest_len();
        let wrong = if len > longest {
            Some(format!("first frame is too large: expected a Hello of at most {longest} bytes, got {len}"))
        } else if header.body_len > 0 && kind != Kind::Produce {
            Some(format!("unexpected body in {kind:?} request; only Produce carries batches"))
        } else {
            None
        };
        let admitted = match wrong {
            Some(why) => Err(Refused::new(Code::BadRequest, why)),
            None => pools.admit(kind, bytes.len(), len),
        };

        // Counted here, since a rejected frame arrives without its message.
        if let (Kind::Produce, Err(refused)) = (kind, &admitted) {
            broker.produce_refused(refused);
        }

        let ok = admitted.is_ok();
        if bytes.start == 0 {
            of_gate.push(admitted)
        } else {
            of_gate.grow(admitted)
        }
        ok
    }));
    (link, judged)
}
