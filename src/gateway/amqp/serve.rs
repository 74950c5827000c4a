//! The task of one connection, from its handshake to its end. It reads frames, runs the links and writes their output.
//!
//! **Invariant:** however a connection ends, its links get time to store their verdicts and to roll back.

use super::{
    Context, Wire,
    dispatch::Dispatcher,
    frames::{self, Reader},
    handshake::Handshake,
    protocol::{Command, Error, Event, Fields, Limits, Open, Value, condition},
};
use crate::{
    Gateway,
    bad_input::BadInput,
    clients::ConnectionSlot,
    tcp::{FrameSource, Sasl, StreamEnded},
};
use futures_util::{
    FutureExt as _,
    future::{FusedFuture as _, join},
};
use highwater_broker::{
    Broker,
    operations::{ClaimError, NameClaim, Sharing},
    quota::Pools,
    runtime::Phase,
    security::auth::{LOGIN_BYTES_MAX, LOGIN_TIMEOUT},
};
use highwater_protocol::{api::NodeState, limits};
use std::{cell::Cell, pin::pin, rc::Rc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{sleep, timeout},
};

/// The name of the protocol in logs.
const PROTOCOL: &str = "amqp";
/// The capability by which a client asks that no other connection has its container id.
const SOLE_CONNECTION: &str = "sole-connection-for-container";
const CAPABILITIES: [&str; 4] = [SOLE_CONNECTION, "ANONYMOUS-RELAY", "DELAYED_DELIVERY", "SHARED-SUBS"];
pub(super) const LIMITS: Limits = Limits {
    frame_bytes_max: limits::AMQP_FRAME_BYTES_MAX,
    message_bytes_max: limits::AMQP_MESSAGE_BYTES_MAX as usize,
    partial_bytes_max: 2 * limits::AMQP_MESSAGE_BYTES_MAX as usize,
    sessions_max: limits::AMQP_SESSIONS_MAX,
    links_max: limits::AMQP_LINKS_MAX,
    idle_timeout: Duration::from_millis(limits::AMQP_IDLE_TIMEOUT_MS),
};

/// Bytes that are read ahead, so that one system call reads several small frames.
const READ_AHEAD_BYTES: usize = 16 << 10;
/// Longest container id, in bytes. Records that are sent to topics carry it.
const CLIENT_ID_BYTES_MAX: usize = 1_024;
/// Longest wait for the cluster's metadata, which a node lacks just after its start.
const METADATA_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for `open`. A JMS client sends it only when the application first uses the connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(600);
/// Time allowed for the links once the connection has ended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for the sends in flight when the node shuts down, and then again for the links.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a connection checks whether its node is cut off. Two checks in a row close the connection.
const ISOLATION_CHECK_INTERVAL: Duration = Duration::from_secs(3);

const SHUTTING_DOWN: &str = "this node is shutting down; connect to another";
const CUT_OFF: &str = "this node is cut off from its cluster; use another node, and see `highwater cluster status`";

impl Gateway {
    /// Serves a connection on the current thread until it closes. `slot` counts it against the node's connection limit.
    pub(super) async fn serve_amqp(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        mut slot: ConnectionSlot,
        mut sasl: Sasl,
    ) {
        // Clients tell their names only after the login, and most generate one for each connection.
        sasl.set_client_name(PROTOCOL.into());
        let address = sasl.caller().address.clone();
        if let Err(refused) = slot.set_client_name(PROTOCOL) {
            return self.0.clients.record_rejection("hello", &address, &refused.message);
        }

        let mut client_id = String::new();
        let shutdown = async {
            self.0.phases.wait_for(Phase::Closing).await;
            sleep(2 * SHUTDOWN_TIMEOUT).await;
        };
        let ended = tokio::select! {
            biased;
            ended = self.run_amqp(stream, &slot, sasl, &mut client_id) => ended,
            () = shutdown => StreamEnded::ordinary(SHUTTING_DOWN),
        };

        // A node that cannot serve sends its clients away through no fault of theirs.
        let is_serving = self.0.phases.current() < Phase::Closing && self.0.broker.node_fault().is_none();
        match ended {
            StreamEnded::Rejected(reason) if is_serving => {
                self.0.clients.record_bad_input("bad_input", &BadInput::new(PROTOCOL, &address, &client_id, &reason));
            }
            StreamEnded::Ordinary(reason) | StreamEnded::Rejected(reason) => {
                tracing::debug!(from = address, client = client_id, reason, "AMQP connection closed");
            }
        }
    }

    /// Serves a connection, and sets `client_id` once it is open.
    async fn run_amqp(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        slot: &ConnectionSlot,
        mut sasl: Sasl,
        client_id: &mut String,
    ) -> StreamEnded {
        let broker = &self.0.broker;
        if timeout(METADATA_WAIT_TIMEOUT, broker.wait_for_metadata()).await.is_err() {
            return StreamEnded::ordinary("timed out waiting for metadata");
        }

        let (reader, mut writer) = tokio::io::split(stream);
        let mut source = FrameSource::new(reader, READ_AHEAD_BYTES);
        let wire = Rc::new(Wire::new(LIMITS, &sasl.caller().address));
        let pools = self.0.amqp.pools.for_connection();

        let opening = async {
            let limit = if sasl.is_required { LOGIN_TIMEOUT } else { OPEN_TIMEOUT };
            let handshake = Handshake { source: &mut source, writer: &mut writer, sasl: &mut sasl, broker };
            timeout(limit, handshake.run())
                .await
                .map_err(|_| StreamEnded::ordinary("timed out in the handshake"))??;

            let open = read_open(&wire, &mut source).await?;
            self.admit_amqp(&sasl, &open, &pools).await.map_err(|error| {
                let ended = StreamEnded::ordinary(error.description.clone());
                wire.apply(Command::Refuse(error));
                ended
            })
        };
        let opened = tokio::select! {
            biased;
            opened = Box::pin(opening) => opened,
            () = slot.silence_expired(OPEN_TIMEOUT) => Err(StreamEnded::ordinary("timed out waiting for open")),
        };

        match opened {
            Ok((context, claim)) => {
                context.client_id.clone_into(client_id);
                wire.apply(Command::Open(Box::new(open_response(broker))));
                serve(context, wire, claim, &sasl, (&mut source, writer)).await
            }
            Err(ended) => {
                wire.disconnect();
                let _ = timeout(FINISH_TIMEOUT, wire.write_to(writer, &pools)).await;
                frames::linger(&mut source).await;
                ended
            }
        }
    }

    /// Applies the connection quota, and claims the client's id if it asks for that.
    async fn admit_amqp(
        &self,
        sasl: &Sasl,
        open: &Open,
        pools: &Pools,
    ) -> Result<(Rc<Context>, Option<NameClaim>), Error> {
        let client_id = &open.container_id;
        let invalid_id = |description: String| {
            Error::new(condition::INVALID_FIELD, description).with_info("invalid-field", Value::Symbol("container-id"))
        };
        if client_id.len() > CLIENT_ID_BYTES_MAX {
            return Err(invalid_id(format!("the client id exceeds {CLIENT_ID_BYTES_MAX} bytes; use a shorter one")));
        }
        if is_cut_off(&self.0.broker) {
            return Err(Error::new(condition::CONNECTION_FORCED, CUT_OFF));
        }

        let context = Rc::new(Context::new(self.clone(), sasl.caller().clone(), client_id.clone(), pools.clone())?);
        context.broker.check_login()?;
        if !open.desired_capabilities.iter().any(|capability| capability == SOLE_CONNECTION) {
            return Ok((context, None));
        }

        match self.0.broker.claim_name(&format!("amqp-client/{client_id}"), Sharing::Exclusive).await {
            Ok(claim) => Ok((context, Some(claim))),
            Err(ClaimError::Held) => {
                Err(invalid_id(format!("client id {client_id:?} is in use; close its connection, or use another id")))
            }
            Err(error) => Err(Error::from_claim(error)),
        }
    }
}

async fn read_open(wire: &Wire, source: &mut FrameSource<impl AsyncRead + Unpin>) -> Result<Box<Open>, StreamEnded> {
    loop {
        wire.receive(frames::read_unpooled(&mut *source, LOGIN_BYTES_MAX).await?);
        match wire.next_event() {
            Some(Event::Open(open)) => return Ok(open),
            Some(Event::Failed(error)) => return Err(StreamEnded::rejected(error.description)),
            Some(_) => return Err(StreamEnded::rejected("the first frame is not open")),
            None => {}
        }
    }
}

fn open_response(broker: &Broker) -> Open {
    let properties = Fields::default().with("product", Value::String("Highwater"));
    Open {
        container_id: format!("highwater-{}", broker.node()),
        offered_capabilities: CAPABILITIES.map(String::from).into(),
        properties: properties.with("version", Value::String(env!("CARGO_PKG_VERSION"))),
        ..Open::default()
    }
}

/// Serves an open connection until it ends, and then lets its links finish.
async fn serve(
    context: Rc<Context>,
    wire: Rc<Wire>,
    client_id: Option<NameClaim>,
    sasl: &Sasl,
    (source, writer): (&mut FrameSource<impl AsyncRead + Unpin>, impl AsyncWrite + Unpin),
) -> StreamEnded {
    let dispatcher = Dispatcher::new(context.clone(), wire.clone(), client_id);
    let is_listening = Cell::new(false);
    let pools = &context.pools;
    let reader = Reader { wire: &wire, dispatcher: &dispatcher, pool: &pools.produce, is_listening: &is_listening };
    let mut working = pin!(dispatcher.run().fuse());
    let mut writing = pin!(wire.write_to(writer, pools).fuse());

    let reading = async {
        tokio::select! {
            biased;
            () = context.phases().wait_for(Phase::Closing) => {
                // A client that fails over sends again what was not accepted.
                let _ = timeout(SHUTDOWN_TIMEOUT, context.sends_finished()).await;
                close(&wire, condition::CONNECTION_FORCED, SHUTTING_DOWN.into())
            }
            Err(ended) = reader.run(&mut *source) => ended,
        }
    };
    let ticking = async {
        loop {
            sleep(wire.tick_interval()).await;
            wire.tick(is_listening.get());
        }
    };

    // The order of the branches lets one poll read frames, act on them, and write the responses that are ready.
    let ended = tokio::select! {
        biased;
        () = wire.closed() => StreamEnded::ordinary("closed"),
        ended = sasl.ended() => close(&wire, condition::UNAUTHORIZED_ACCESS, ended.to_string()),
        reason = context.close_signal.raised() => close(&wire, condition::CONNECTION_FORCED, reason.into()),
        () = isolated(&context.broker) => close(&wire, condition::CONNECTION_FORCED, CUT_OFF.into()),
        ended = ticking => ended,
        ended = reading => ended,
        () = &mut working => StreamEnded::ordinary("closed"),
        written = &mut writing => written.err().unwrap_or_else(|| StreamEnded::ordinary("closed")),
    };

    match &ended {
        StreamEnded::Rejected(reason) => wire.close(Error::new(condition::FRAMING_ERROR, reason.clone())),
        StreamEnded::Ordinary(_) => wire.disconnect(),
    }
    let failure = dispatcher.finish();

    let finish_writing = async {
        if !writing.is_terminated() {
            let _ = writing.await;
        }
        frames::linger(source).await;
    };
    let _ = timeout(FINISH_TIMEOUT, join(working, finish_writing)).await;
    failure.map_or(ended, |error| StreamEnded::rejected(error.description))
}

fn close(wire: &Wire, condition: &'static str, reason: String) -> StreamEnded {
    wire.close(Error::new(condition, reason.clone()));
    StreamEnded::ordinary(reason)
}

/// Resolves when the node has been cut off for some time. Its consumers would otherwise wait without an error.
async fn isolated(broker: &Broker) {
    let mut checks_in_a_row = 0;
    while checks_in_a_row < 2 {
        sleep(ISOLATION_CHECK_INTERVAL).await;
        checks_in_a_row = if is_cut_off(broker) { checks_in_a_row + 1 } else { 0 };
    }
}

fn is_cut_off(broker: &Broker) -> bool {
    !broker.is_member() || broker.node_fault() == Some(NodeState::Isolated)
}
