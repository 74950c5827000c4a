//! The reading side of a Kafka connection: logs its client in, and starts its requests in order.
//!
//! **Invariant:** until the client is admitted, only ApiVersions and the SASL requests are decoded. Any other request
//! closes the connection.

use super::{
    api_versions,
    apis::{self, API_VERSIONS, SASL_AUTHENTICATE, SASL_HANDSHAKE},
    client::{Client, METADATA_WAIT_TIMEOUT},
    frames::{Closed, FrameReader},
    handler::{PendingResponse, RawRequest},
    sasl::{self, LoginResponse},
    wire,
};
use crate::{
    Gateway,
    clients::ConnectionSlot,
    tcp::{IDLE_TIMEOUT, LoginEnded, Sasl},
};
use futures_util::FutureExt;
use highwater_broker::quota::{ClientRegistration, CloseSignal};
use std::rc::Rc;
use tokio::{io::AsyncRead, sync::mpsc, time::timeout};

/// The API key and version of a request, with its response.
pub(super) type QueuedResponse = ((i16, i16), PendingResponse);

/// The state of a connection's reading side.
pub(super) struct Requests<R> {
    gateway: Gateway,
    frames: FrameReader<R>,
    slot: ConnectionSlot,
    pub(super) sasl: Sasl,
    /// The index of the connection's listener among the node's Kafka listeners.
    listener_index: usize,
    /// Whether the exchange in progress was started by a SaslHandshake of version 0.
    is_sasl_unframed: bool,
    /// Created by a login, or by the first request that is not part of a handshake.
    client: Option<(Rc<Client>, ClientRegistration)>,
    close_signal: CloseSignal,
}

impl<R: AsyncRead + Unpin> Requests<R> {
    pub(super) fn new(
        gateway: Gateway,
        frames: FrameReader<R>,
        slot: ConnectionSlot,
        sasl: Sasl,
        listener_index: usize,
    ) -> Self {
        let close_signal = CloseSignal::default();
        Self { gateway, frames, slot, sasl, listener_index, is_sasl_unframed: false, client: None, close_signal }
    }

    /// Starts requests and queues their responses, until the connection is to be closed.
    pub(super) async fn run(&mut self, responses: mpsc::Sender<QueuedResponse>) -> Closed {
        let close_signal = self.close_signal.clone();
        tokio::select! {
            biased;
            closed = self.serve(responses) => closed,
            reason = close_signal.raised() => Closed::abrupt(reason.to_owned()),
        }
    }

    async fn serve(&mut self, responses: mpsc::Sender<QueuedResponse>) -> Closed {
        let ended = self.sasl.ended();
        let mut next = match until_ended(ended, self.read_first()).await {
            Ok(first) => Some(first),
            Err(closed) => return closed,
        };
        loop {
            let ended = self.sasl.ended();
            if let Err(closed) = until_ended(ended, self.serve_until_login_step(next.take(), &responses)).await {
                return closed;
            }
        }
    }

    /// Makes the waiting fetches respond now.
    pub(super) fn drain(&self) {
        self.client.as_ref().and_then(|(client, _)| client.existing_session()).inspect(|session| session.drain());
    }

    /// Reads the first request, and takes the client's name from it.
    async fn read_first(&mut self) -> Result<RawRequest, Closed> {
        tokio::select! {
            biased;
            arrived = self.frames.source.wait_for_frame() => arrived?,
            () = self.slot.silence_expired(IDLE_TIMEOUT) => {
                return Err(Closed::ordinary("idle timeout: no first request"));
            }
        }
        self.frames.limit_frames(self.sasl.frame_bytes_max());
        let first = self.frames.read_request().await?;

        let name = wire::client_id(first.frame.clone()).map_err(|error| {
            let reason = format!("failed to decode the header of the first request: {error}");
            Closed::rejected(Some((first.api_key, first.version)), reason)
        })?;
        self.sasl.set_client_name(name.unwrap_or_default().to_string());
        if let Err(refused) = self.slot.set_client_name(&self.sasl.caller().client) {
            return Err(self.reject(refused.message));
        }

        // A client forgets the topics and brokers that a response leaves out, and its positions in those topics.
        let broker = &self.gateway.0.broker;
        let informed = async {
            broker.wait_for_metadata().await;
            broker.wait_for_peer_addresses().await;
        };
        let waited = timeout(METADATA_WAIT_TIMEOUT, informed).await;
        waited.map(|()| first).map_err(|_| Closed::ordinary("timed out waiting for cluster metadata"))
    }

    /// Serves requests, up to and including the next step of a login.
    async fn serve_until_login_step(
        &mut self,
        mut next: Option<RawRequest>,
        responses: &mpsc::Sender<QueuedResponse>,
    ) -> Result<(), Closed> {
        let stopped = |_| Closed::ordinary("response writer stopped");
        self.frames.limit_frames(self.sasl.frame_bytes_max());
        let was_in_exchange = self.sasl.is_in_exchange();

        let (api, LoginResponse { response, closed }) = loop {
            if was_in_exchange && self.is_sasl_unframed {
                let (message, _permit) = self.frames.read_sasl_message().await?;
                break ((SASL_HANDSHAKE, 0), sasl::authenticate_unframed(&mut self.sasl, &message).await?);
            }

            let request = match next.take() {
                Some(request) => request,
                None => self.frames.read_request().await?,
            };
            let api = (request.api_key, request.version);
            let response = match request.api_key {
                SASL_HANDSHAKE if apis::is_supported(api) => {
                    self.is_sasl_unframed = request.version == 0 && !was_in_exchange;
                    break (api, sasl::handshake(&mut self.sasl, &request).await?);
                }
                SASL_AUTHENTICATE if apis::is_supported(api) => {
                    break (api, sasl::authenticate(&mut self.sasl, &request).await?);
                }
                API_VERSIONS if apis::is_supported(api) => api_versions::respond(&request),
                _ if self.sasl.is_admitted() => apis::dispatch(self.client_for(&request).await?, request).await,
                _ => {
                    let reason = "request before login; set security.protocol to SASL_SSL or SASL_PLAINTEXT";
                    return Err(Closed::rejected(Some(api), reason));
                }
            };
            responses.send((api, response)).await.map_err(stopped)?;
        };

        if was_in_exchange && !self.sasl.is_in_exchange() {
            self.use_new_login()?;
        }
        responses.send((api, std::future::ready(Ok(response)).boxed_local())).await.map_err(stopped)?;
        closed.map_or(Ok(()), Err)
    }

    /// Makes later requests run with the login that has just succeeded. Earlier ones finish with the previous one.
    fn use_new_login(&mut self) -> Result<(), Closed> {
        let caller = self.sasl.caller();
        match &mut self.client {
            Some((client, _)) if client.broker.caller().principal() == caller.principal() => {
                *client = Rc::new(client.reauthenticated(caller.clone()));
            }
            _ => self.client = Some(self.register()?),
        }
        Ok(())
    }

    async fn client_for(&mut self, request: &RawRequest) -> Result<&Rc<Client>, Closed> {
        let registered = match self.client.take() {
            Some(registered) => registered,
            None => {
                let registered = self.register()?;
                // This request was read before the client's quotas were known.
                self.frames.wait_for_quota(request.api_key, request.frame.len()).await;
                registered
            }
        };
        Ok(&self.client.insert(registered).0)
    }

    /// Enters the connection in the node's list of clients, and applies its quotas from the next request on.
    fn register(&mut self) -> Result<(Rc<Client>, ClientRegistration), Closed> {
        let mut broker = self.gateway.broker_for(self.sasl.caller().clone(), &self.frames.pools);
        let registration = broker.register_client("kafka").map_err(|refused| self.reject(refused.message))?;
        registration.close_on(&self.close_signal);
        self.frames.meter = broker.meter().clone();
        Ok((Rc::new(Client::new(broker, self.gateway.clone(), self.listener_index)), registration))
    }

    fn reject(&self, reason: String) -> Closed {
        self.gateway.0.clients.record_rejection("hello", &self.sasl.caller().address, &reason);
        Closed::ordinary(reason)
    }
}

/// Runs `work` unless the connection's login ends first.
async fn until_ended<T>(
    ended: impl Future<Output = LoginEnded>,
    work: impl Future<Output = Result<T, Closed>>,
) -> Result<T, Closed> {
    tokio::select! {
        biased;
        ended = ended => Err(match ended {
            LoginEnded::TimedOut => Closed::rejected(None, ended.to_string()),
            LoginEnded::Expired | LoginEnded::Revoked(_) => Closed::abrupt(ended.to_string()),
        }),
        result = work => result,
    }
}
