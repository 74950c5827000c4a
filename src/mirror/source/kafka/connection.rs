//! One connection to a Kafka broker: TLS, SASL, and one request at a time.

use super::{
    Kafka, check, tls, unsupported,
    versions::{Request, Versions},
};
use crate::{
    Network,
    error::{Error, Result, printable},
    source::{REQUEST_TIMEOUT, Url},
};
use bytes::{Bytes, BytesMut};
use highwater_protocol::{
    clock, construct, limits,
    sasl::{Mechanism, messages, scram},
    types::security::ScramMechanism,
};
use kafka_wire::{
    ApiVersionsRequest, FetchRequest, KafkaRequest as _, OutboundFrameLimits, ResponseHeader, SaslAuthenticateRequest,
    SaslHandshakeRequest, encode_request, response_header_version_for,
};
use kafka_wire_core::{ApiVersion, DecodeLimits, Decoder, KafkaDecode as _};
use rustls::pki_types::ServerName;
use std::{sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

/// Longest time for connecting, and then for the first response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time that a response may wait for room in the node's pool.
const POOL_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest throttle time that is followed.
const THROTTLE_MAX: Duration = Duration::from_secs(60);
/// The largest response to a fetch, whose first batch may exceed the requested size.
const FETCH_RESPONSE_BYTES_MAX: u32 = limits::LARGE_BATCH_BYTES_MAX + limits::FETCH_BYTES_MAX;
/// The largest other response. Decoded, it can take ten times as much memory.
const RESPONSE_BYTES_MAX: u32 = 8 * limits::MIB;
/// The most elements of an array in a response.
const ARRAY_ELEMENTS_MAX: usize = 100_000;
/// The bytes of a request that must pass within [`REQUEST_TIMEOUT`]. Many connections may share a link.
const STEP_BYTES: usize = 16 << 10;

trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

/// A connection that is logged in. After an error or a cancelled request, it must be dropped.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
    address: String,
    pool: Arc<Semaphore>,
    correlation_id: i32,
    /// The time from which the broker may end the session.
    expires_at: Option<Instant>,
    /// The API key of the last request, and the time until which the broker reads no other because of a quota.
    throttle: Option<(i16, Instant)>,
    pub(super) versions: Versions,
}

impl Connection {
    pub(super) async fn open(address: &str, Kafka { url, network, pool, limitations, .. }: &Kafka) -> Result<Self> {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect(address, url, network.as_deref())).await;
        let stream = connected.map_err(|_| unreachable(address, "timed out"))??;
        let mut connection = Self {
            stream,
            address: address.into(),
            pool: pool.clone(),
            correlation_id: 0,
            expires_at: None,
            throttle: None,
            versions: Versions::default(),
        };
        let request = ApiVersionsRequest::default();
        let response = tokio::time::timeout(CONNECT_TIMEOUT, connection.call(0, &request)).await;
        connection.versions = Versions::new(&response.map_err(|_| unreachable(address, "timed out"))??.0);
        limitations.borrow_mut().extend(connection.versions.limitations());

        if let Some(token) = url.read_token()? {
            connection.log_in_with_token(&token).await?;
        } else if let Some(((user, password), mechanism)) = url.read_login()?.zip(url.mechanism) {
            connection.log_in(mechanism, user, &password).await?;
        }
        Ok(connection)
    }

    pub(super) fn has_expired(&self) -> bool {
        self.expires_at.is_some_and(|time| clock::now() >= time)
    }

    /// Returns the API key and the end of a throttle time that has not passed.
    pub(super) fn throttle(&self) -> Option<(i16, Instant)> {
        self.throttle.filter(|(_, until)| clock::now() < *until)
    }

    /// Sends a request. Returns the response with its share of the node's pool.
    pub(super) async fn call<R: Request>(
        &mut self,
        version: i16,
        request: &R,
    ) -> Result<(R::Response, OwnedSemaphorePermit)> {
        let version = ApiVersion::new(version);
        self.correlation_id = self.correlation_id.wrapping_add(1) & i32::MAX;
        let mut frame = BytesMut::new();
        let limits = OutboundFrameLimits::new(RESPONSE_BYTES_MAX as usize);
        let header_version =
            encode_request(&mut frame, self.correlation_id, Some("highwater-mirror".into()), request, version, limits)
                .and_then(|_| response_header_version_for::<R>(version))
                .map_err(|error| Error::Invalid(format!("failed to encode {}: {}", R::NAME, printable(error))))?;

        let bytes_max = if R::API_KEY == FetchRequest::API_KEY { FETCH_RESPONSE_BYTES_MAX } else { RESPONSE_BYTES_MAX };
        let (response, permit) = self.exchange(&frame, bytes_max).await?;

        let mut limits = DecodeLimits::default();
        (limits.max_array_elements, limits.max_tagged_fields) = (ARRAY_ELEMENTS_MAX, 16);
        let decoded = Decoder::new(response, limits).and_then(|mut decoder| {
            let header = ResponseHeader::decode(&mut decoder, ApiVersion::new(header_version))?;
            Ok((header.correlation_id, R::Response::decode(&mut decoder, version)?))
        });
        match decoded {
            Ok((correlation_id, response)) if correlation_id == self.correlation_id => {
                let throttle_ms = u64::try_from(R::throttle_ms(&response, version.value())).ok().filter(|ms| *ms > 0);
                let until = throttle_ms.map(|ms| clock::now() + Duration::from_millis(ms).min(THROTTLE_MAX));
                self.throttle = until.map(|until| (R::API_KEY.value(), until));
                Ok((response, permit))
            }
            Ok(_) => Err(self.malformed(format!("it does not belong to the {}", R::NAME))),
            Err(error) => Err(self.malformed(error)),
        }
    }

    async fn exchange(&mut self, request: &[u8], bytes_max: u32) -> Result<(Bytes, OwnedSemaphorePermit)> {
        let stream = &mut self.stream;
        for part in request.chunks(STEP_BYTES) {
            within(&self.address, stream.write_all(part)).await?;
        }
        let read_length = async {
            stream.flush().await?;
            stream.read_u32().await
        };
        let length = within(&self.address, read_length).await?;
        // The header of a TLS alert.
        if let [0x15, 0x03, ..] = length.to_be_bytes() {
            return Err(Error::Invalid(format!("{} expects TLS; add ca=FILE to the URL", self.address)));
        }
        if length > bytes_max {
            return Err(self.malformed(format!("it has {length} bytes, and the limit is {bytes_max}")));
        }

        let permit = tokio::time::timeout(POOL_TIMEOUT, self.pool.clone().acquire_many_owned(length)).await;
        let permit =
            permit.ok().and_then(Result::ok).ok_or_else(|| Error::local("the node's memory for mirrors is in use"))?;
        let mut response = vec![0; length as usize];
        let mut unread = &mut response[..];
        while !unread.is_empty() {
            if within(&self.address, self.stream.read_buf(&mut unread)).await? == 0 {
                return Err(unreachable(&self.address, "it has closed the connection within a response"));
            }
        }
        Ok((response.into(), permit))
    }

    fn malformed(&self, reason: impl std::fmt::Display) -> Error {
        Error::Invalid(format!("{} has sent a malformed response: {}", self.address, printable(reason)))
    }

    async fn call_negotiated<R: Request>(&mut self, request: &R) -> Result<R::Response> {
        let version = self.versions.of::<R>().ok_or_else(|| unsupported::<R>(&self.address))?;
        Ok(self.call(version, request).await?.0)
    }

    async fn choose_mechanism(&mut self, mechanism: Mechanism) -> Result<()> {
        let handshake =
            self.call_negotiated(&construct!(SaslHandshakeRequest { mechanism: mechanism.name().into() })).await?;
        if handshake.error_code != 0 {
            let offered = Some(crate::error::list(&handshake.mechanisms)).filter(|list| !list.is_empty());
            let offered = offered.as_deref().unwrap_or("no SASL on this port");
            return Err(Error::Invalid(format!(
                "{} does not offer {}; it offers {offered}",
                self.address,
                mechanism.name()
            )));
        }
        Ok(())
    }

    async fn log_in_with_token(&mut self, token: &str) -> Result<()> {
        self.choose_mechanism(Mechanism::OAuthBearer).await?;
        // A broker rejects a token with a challenge, not with an error code.
        if self.authenticate(messages::bearer(token)).await?.is_empty() {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "{} has rejected the token; put a valid one into token_file on every node",
            self.address
        )))
    }

    async fn log_in(&mut self, mechanism: Mechanism, user: &str, password: &str) -> Result<()> {
        self.choose_mechanism(mechanism).await?;
        let hash = match mechanism {
            Mechanism::ScramSha256 => ScramMechanism::Sha256,
            Mechanism::ScramSha512 => ScramMechanism::Sha512,
            _ => return self.authenticate(format!("\0{user}\0{password}").into()).await.map(drop),
        };
        let client = scram::Client::new(hash, user, scram::new_nonce());
        let challenge = self.authenticate(client.first_message()).await?;
        let salt = |salt: &[u8], iterations| scram::salt_password(hash, password.as_bytes(), salt, iterations);
        let last = client.respond(&challenge, salt).map_err(|failure| self.malformed(failure.0))?;
        let proof = self.authenticate(last.message.clone()).await?;
        last.verify(&proof).map_err(|failure| self.malformed(failure.0))
    }

    async fn authenticate(&mut self, message: Vec<u8>) -> Result<Bytes> {
        let response =
            self.call_negotiated(&construct!(SaslAuthenticateRequest { auth_bytes: message.into() })).await?;
        // The broker's message is left out: it could repeat the password.
        check(response.error_code, &format!("the login at {}", self.address))?;
        let lifetime_ms = u32::try_from(response.session_lifetime_ms).ok().filter(|ms| *ms > 0);
        self.expires_at = lifetime_ms.map(|ms| clock::now() + Duration::from_millis(ms.into()) / 2);
        Ok(response.auth_bytes)
    }
}

async fn connect(address: &str, url: &Url, network: Option<&dyn Network>) -> Result<Box<dyn Stream>> {
    if let Some(network) = network {
        return Ok(Box::new(network.connect_kafka(address).map_err(|error| unreachable(address, error))?));
    }
    let files = url.read_tls_files()?;
    let socket = TcpStream::connect(address).await.map_err(|error| unreachable(address, error))?;
    socket.set_nodelay(true).map_err(|error| unreachable(address, error))?;
    let Some((roots, identity)) = files else { return Ok(Box::new(socket)) };

    let tls_error =
        |error: &dyn std::fmt::Display| Error::Invalid(format!("TLS with {address} failed: {}", printable(error)));
    let config = tls::client_config(url, &roots, identity.as_ref()).map_err(|error| tls_error(&error))?;
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(url.access.server_name.as_deref().unwrap_or(host).to_owned());
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    match connector.connect(name.map_err(|error| tls_error(&error))?, socket).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            Err(tls::handshake_error(address, url, &error))
        }
        Err(error) => Err(unreachable(address, format!("{error} (does this port use TLS?)"))),
    }
}

async fn within<T>(address: &str, operation: impl Future<Output = std::io::Result<T>>) -> Result<T> {
    match tokio::time::timeout(REQUEST_TIMEOUT, operation).await {
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::UnexpectedEof => Err(unreachable(
            address,
            "it has closed the connection (does this port need SASL, TLS or a client certificate?)",
        )),
        Ok(result) => result.map_err(|error| unreachable(address, error)),
        Err(_) => Err(unreachable(address, "timed out")),
    }
}

fn unreachable(address: &str, cause: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("cannot reach the Kafka broker at {address}: {cause}"))
}
