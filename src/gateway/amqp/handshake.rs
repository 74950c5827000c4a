//! The start of a connection: its protocol headers, and the SASL layer between them.
//!
//! **Invariants**
//! - On a listener that requires a login, the handshake succeeds only after one.
//! - No offered mechanism makes a client send a password over a network without TLS.

use super::{
    frames,
    protocol::{AMQP_HEADER, SASL_HEADER, SaslCode, SaslFrame},
};
use crate::tcp::{FrameSource, Sasl, StreamEnded, WriteBatch};
use bytes::{Bytes, BytesMut};
use highwater_broker::{
    Broker,
    security::auth::{LOGIN_BYTES_MAX, LOGIN_TIMEOUT, Proof},
};
use highwater_protocol::{
    api::Refused,
    sasl::{self, Mechanism},
    types::security::SecurityMode,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};

const ANONYMOUS: &str = "ANONYMOUS";
const EXTERNAL: &str = "EXTERNAL";
/// The mechanism with which Qpid JMS sends a token. It is translated to `OAUTHBEARER`.
const XOAUTH2: &str = "XOAUTH2";
/// A mechanism that cannot be verified, but shows that a client has a password without exposing it.
const CRAM_MD5: &str = "CRAM-MD5";

/// A connection before its `open` frame.
pub(super) struct Handshake<'a, R, W> {
    pub(super) source: &'a mut FrameSource<R>,
    pub(super) writer: &'a mut W,
    pub(super) sasl: &'a mut Sasl,
    /// The node's handle, which has no rights.
    pub(super) broker: &'a Broker,
}

impl<R: AsyncRead + Unpin, W: AsyncWrite + Unpin> Handshake<'_, R, W> {
    /// Exchanges the headers, and logs the client in if it asks for that.
    pub(super) async fn run(mut self) -> Result<(), StreamEnded> {
        let mut header = self.read_header().await?;
        if header == SASL_HEADER {
            let overdue = |_| StreamEnded::rejected(format!("no login within {} s", LOGIN_TIMEOUT.as_secs()));
            timeout(LOGIN_TIMEOUT, self.log_in()).await.map_err(overdue)??;
            header = self.read_header().await?;
        }

        // The response to a header that is not acceptable names one that is.
        let is_admitted = self.sasl.is_admitted();
        self.write(Bytes::copy_from_slice(if is_admitted { &AMQP_HEADER } else { &SASL_HEADER })).await?;
        if header != AMQP_HEADER {
            return Err(StreamEnded::rejected(match header {
                [b'A', b'M', b'Q', b'P', _, _, 9, 1] => "the client speaks AMQP 0-9-1; use a client of AMQP 1.0",
                _ => "the client does not speak AMQP 1.0; check its port and its protocol",
            }));
        }
        if !is_admitted {
            self.broker.audit().login_failed(self.sasl.caller(), "none", None, "the listener requires a login");
            return Err(StreamEnded::ordinary("the listener requires a login, and the client does not use SASL"));
        }
        Ok(())
    }

    async fn log_in(&mut self) -> Result<(), StreamEnded> {
        let (unchecked, checked) = self.mechanisms();
        let offered = checked.iter().chain(&unchecked).map(|name| (*name).to_owned()).collect();
        self.write([&SASL_HEADER[..], &SaslFrame::Mechanisms(offered).to_bytes()[..]].concat().into()).await?;

        let SaslFrame::Init { mechanism, response } = self.read_frame().await? else {
            return Err(StreamEnded::rejected("unexpected SASL frame; expected sasl-init"));
        };
        let hides_scram = self.sasl.ignores_foreign_credentials();
        let result = match mechanism.as_str() {
            CRAM_MD5 if unchecked.contains(&CRAM_MD5) => {
                let challenge = format!("<{:032x}@highwater>", u128::from_le_bytes(sasl::random_bytes()));
                self.challenge(challenge.into()).await?;
                self.sasl.ignore_credentials("a password without TLS");
                Ok(None)
            }
            name if unchecked.contains(&name) => Ok(None),
            XOAUTH2 => {
                let response = match response {
                    Some(response) => response,
                    None => self.challenge(Bytes::new()).await?,
                };
                self.exchange(Mechanism::OAuthBearer.name(), Some(to_bearer_message(&response))).await?
            }
            name => self.exchange(name, response).await?,
        };

        let has_token =
            self.sasl.caller().login.as_ref().is_some_and(|it| matches!(it.proof(), Proof::Token(_) | Proof::External));
        if hides_scram && has_token && mechanism == Mechanism::Plain.name() {
            let problem = "a token in PLAIN, to which Qpid JMS prefers SCRAM; set amqp.saslMechanisms=XOAUTH2";
            self.broker.log_ignored_login(self.sasl.caller(), problem);
        }

        let outcome = match &result {
            Ok(data) => SaslFrame::Outcome { code: SaslCode::Ok, data: data.clone() },
            // Clients that fail over give up after any other code.
            Err(error) if error.code.is_retriable() => SaslFrame::Outcome { code: SaslCode::SysTemp, data: None },
            Err(_) => SaslFrame::Outcome { code: SaslCode::Auth, data: None },
        };
        self.write(outcome.to_bytes()).await?;
        // The audit log has the failure, so it is not logged again as bad input.
        result.map(drop).map_err(|error| StreamEnded::ordinary(format!("login failed: {}", error.message)))
    }

    /// Returns the mechanisms that leave the caller as it is, and those that log it in.
    fn mechanisms(&self) -> (Vec<&'static str>, Vec<&'static str>) {
        let mut offered = self.sasl.mechanisms();
        // Clients prefer SCRAM, which cannot succeed with the password of another broker.
        let is_open = self.sasl.ignores_foreign_credentials();
        offered.retain(|mechanism| !is_open || matches!(mechanism, Mechanism::Plain | Mechanism::OAuthBearer));
        let mut checked: Vec<_> = offered.iter().map(|mechanism| mechanism.name()).collect();
        checked.extend(offered.contains(&Mechanism::OAuthBearer).then_some(XOAUTH2));
        if self.sasl.is_required {
            return (Vec::new(), checked);
        }

        let mut unchecked = Vec::from_iter(self.sasl.caller().certificate.as_ref().map(|_| EXTERNAL));
        // Otherwise Qpid JMS falls back to `ANONYMOUS`, and nothing would show that enforcement will check its
        // password.
        if checked.is_empty() && self.broker.assumed_security_mode() == SecurityMode::Audit {
            unchecked.push(CRAM_MD5);
        }
        unchecked.push(ANONYMOUS);
        (unchecked, checked)
    }

    /// Runs the exchange of a mechanism. The inner result is that of the login, with the server's last message.
    async fn exchange(
        &mut self,
        mechanism: &str,
        mut response: Option<Bytes>,
    ) -> Result<Result<Option<Bytes>, Refused>, StreamEnded> {
        if let Err(error) = self.sasl.start(mechanism).await {
            return Ok(Err(error));
        }

        // A client that sends no initial response waits for an empty challenge.
        let mut challenge = Bytes::new();
        loop {
            if let Some(response) = response {
                challenge = match self.sasl.step(&response).await {
                    Ok(reply) => reply.message.into(),
                    Err(error) => return Ok(Err(error)),
                };
                if !self.sasl.is_in_exchange() {
                    return Ok(Ok(Some(challenge).filter(|data| !data.is_empty())));
                }
            }

            response = Some(self.challenge(challenge.clone()).await?);
        }
    }

    /// Sends a challenge, and returns the client's response.
    async fn challenge(&mut self, challenge: Bytes) -> Result<Bytes, StreamEnded> {
        self.write(SaslFrame::Challenge(challenge).to_bytes()).await?;
        match self.read_frame().await? {
            SaslFrame::Response(response) => Ok(response),
            _ => Err(StreamEnded::rejected("unexpected SASL frame; expected sasl-response")),
        }
    }

    async fn read_header(&mut self) -> Result<[u8; 8], StreamEnded> {
        self.source.wait_for_frame().await?;
        let mut bytes = BytesMut::new();
        self.source.fill(&mut bytes, AMQP_HEADER.len()).await?;
        Ok(<[u8; 8]>::try_from(&bytes[..]).unwrap_or_default())
    }

    async fn read_frame(&mut self) -> Result<SaslFrame, StreamEnded> {
        let frame = frames::read_unpooled(&mut *self.source, LOGIN_BYTES_MAX).await?;
        SaslFrame::decode(&frame).map_err(|error| StreamEnded::rejected(error.description))
    }

    async fn write(&mut self, bytes: Bytes) -> Result<(), StreamEnded> {
        let mut batch = WriteBatch::default();
        batch.add([bytes], None);
        batch.write(&mut *self.writer).await
    }
}

/// Converts a message of XOAUTH2. It has the pairs of OAUTHBEARER, whose parser ignores `user`, but no header.
fn to_bearer_message(xoauth2: &[u8]) -> Bytes {
    [b"n,,\x01", xoauth2].concat().into()
}
