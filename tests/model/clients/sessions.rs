//! Connections that log in with a credential, in each protocol that has connections.

use super::{grpc, remoting};
use crate::{
    spec::{
        logic::{Answer, Reason, Refusal},
        logins::{Credential, Proof},
        quotas::Connection,
        record::Protocol,
    },
    testbed::{Testbed, anonymous, with_certificate},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use highwater::auth::Channel;
use highwater_gateway::{
    amqp::{
        protocol::{SASL_HEADER, SaslCode, SaslFrame},
        test_client::{TestClient, read_frame},
    },
    kafka::{
        in_process::exchange,
        wire::{self as kafka, message},
    },
    rocketmq::{grpc::proto, remoting::Command},
};
use highwater_protocol::{
    api::{self, Message},
    sasl::{scram, signature::SigningKey},
    types::security::ScramMechanism,
    wire::{Connection as _, Frame, FrameStream, MemoryConnection},
};
use std::fmt::Debug;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

/// The client id in all Kafka requests of tests.
pub const KAFKA_CLIENT_ID: &str = "";
const DATE_TIME: &str = "20260101T000000Z";

pub enum Session {
    Native {
        _connection: MemoryConnection,
        stream: FrameStream,
    },
    Kafka(DuplexStream),
    Amqp(TestClient),
    /// With the request that it repeats.
    Remoting(DuplexStream, Command),
    /// With the metadata of its calls.
    Grpc(grpc::Sender, Vec<(&'static str, String)>),
}

/// Returns the mechanisms by which a protocol can present a credential.
pub fn mechanisms(via: Protocol, proof: Proof) -> &'static [&'static str] {
    use {Proof::*, Protocol::*};
    match (via, proof) {
        (Native | Kafka | Amqp, Password) => &["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"],
        (Native | Kafka, Token) => &["OAUTHBEARER", "PLAIN"],
        (Amqp, Token) => &["OAUTHBEARER", "XOAUTH2", "PLAIN"],
        (Remoting | Grpc, Key) => &["HMAC"],
        (Http, Password) => &["Basic"],
        (Http, Token) => &["Basic", "Bearer"],
        (Native | Kafka | Amqp | Remoting | Grpc, Certificate) => &["EXTERNAL"],
        _ => &[],
    }
}

/// Protocols reject a client in many ways, among them by closing its connection.
fn rejected(cause: impl Debug) -> Refusal {
    Reason::Denied.because(format!("{cause:?}"))
}

/// Runs a SASL exchange. `send` returns the node's response to a message.
async fn authenticate(
    mechanism: &str,
    Credential { user, secret, .. }: &Credential,
    mut send: impl AsyncFnMut(Vec<u8>) -> Answer<Vec<u8>>,
) -> Answer {
    let message = match mechanism {
        "EXTERNAL" => String::new(),
        "PLAIN" => format!("\0{user}\0{secret}"),
        "OAUTHBEARER" => format!("n,a={user},\x01auth=Bearer {secret}\x01\x01"),
        "XOAUTH2" => format!("user={user}\x01auth=Bearer {secret}\x01\x01"),
        _ => {
            let hash = if mechanism.ends_with("256") { ScramMechanism::Sha256 } else { ScramMechanism::Sha512 };
            let client = scram::Client::new(hash, user, "nonce".into());
            let challenge = send(client.first_message()).await?;
            let salt = |salt: &[u8], iterations| scram::salt_password(hash, secret.as_bytes(), salt, iterations);
            let last = client.respond(&challenge, salt).unwrap();
            last.verify(&send(last.message.clone()).await?).expect("a node that accepts a password knows it");
            return Ok(());
        }
    };

    // The rejection of a token is a challenge.
    let challenge = send(message.into()).await?;
    if challenge.is_empty() { Ok(()) } else { Err(rejected(String::from_utf8(challenge))) }
}

async fn call_native(stream: &mut FrameStream, request: impl Into<Message>) -> Answer<Message> {
    stream.sender.send(vec![Frame::new(1, request.into())]).await.map_err(rejected)?;
    match stream.receiver.receive().await.map_err(rejected)?.message {
        Message::Refused(refused) => Err(rejected(refused)),
        response => Ok(response),
    }
}

async fn log_in_native(stream: &mut FrameStream, mechanism: &str, credential: &Credential) -> Answer {
    let send = async |data: Vec<u8>| {
        let request = api::LogIn { mechanism: mechanism.into(), data: data.into(), ..Default::default() };
        match call_native(stream, request).await? {
            Message::LoginChallenge(api::LoginChallenge { data }) | Message::LoggedIn(api::LoggedIn { data, .. }) => {
                Ok(data.0.into_bytes())
            }
            other => panic!("unexpected response {other:?}"),
        }
    };
    authenticate(mechanism, credential, send).await
}

async fn log_in_kafka(stream: &mut DuplexStream, mechanism: &str, credential: &Credential) -> Answer {
    exchange(stream, 1, &message!(kafka::SaslHandshakeRequest { mechanism: mechanism.into() }))
        .await
        .map_err(rejected)?;
    let send = async |data: Vec<u8>| {
        let request = message!(kafka::SaslAuthenticateRequest { auth_bytes: data.into() });
        let response = exchange(stream, 2, &request).await.map_err(rejected)?;
        if response.error_code == 0 { Ok(response.auth_bytes.to_vec()) } else { Err(rejected(response.error_message)) }
    };
    authenticate(mechanism, credential, send).await
}

async fn log_in_amqp(stream: &mut DuplexStream, mechanism: &str, credential: &Credential) -> Answer {
    stream.write_all(&SASL_HEADER).await.map_err(rejected)?;
    stream.read_u64().await.map_err(rejected)?;
    read_frame(stream).await.map_err(rejected)?;

    let mut first = Some(mechanism);
    let send = async |data: Vec<u8>| {
        let frame = match first.take() {
            Some(mechanism) => SaslFrame::Init { mechanism: mechanism.into(), response: Some(data.into()) },
            None => SaslFrame::Response(data.into()),
        };
        stream.write_all(&frame.to_bytes()).await.map_err(rejected)?;
        match SaslFrame::decode(&read_frame(stream).await.map_err(rejected)?).unwrap() {
            SaslFrame::Challenge(data) => Ok(data.to_vec()),
            SaslFrame::Outcome { code: SaslCode::Ok, data } => Ok(data.unwrap_or_default().to_vec()),
            other => Err(rejected(other)),
        }
    };
    authenticate(mechanism, credential, send).await
}

impl Session {
    /// Connects with the current protocol, logs in, and makes a first request.
    pub async fn open(bed: &Testbed, from: &Connection, mechanism: &str, credential: &Credential) -> Answer<Self> {
        let Credential { user, secret, proof, .. } = credential;
        let gateway = bed.gateway(from.node);
        let logs_in = *proof != Proof::Certificate;
        let caller = if logs_in { anonymous(&from.host) } else { with_certificate(user, &from.host) };
        let sign = |content: &str| SigningKey::new(secret.as_bytes()).sign(&[content.as_bytes()]);

        let mut session = match bed.call.get().caller.via {
            Protocol::Native => {
                let connection = gateway.connect_as(caller);
                let mut stream = connection.open().await.map_err(rejected)?;
                if logs_in {
                    log_in_native(&mut stream, mechanism, credential).await?;
                }
                let hello = api::Hello { version_min: 1, version_max: 3, client_name: from.client_id.clone() };
                call_native(&mut stream, hello).await?;
                bed.note_request(Protocol::Native, "DescribeSecurity");
                Self::Native { _connection: connection, stream }
            }
            Protocol::Kafka => {
                let mut stream = gateway.connect_kafka_as(caller);
                if logs_in {
                    log_in_kafka(&mut stream, mechanism, credential).await?;
                    [17, 36].into_iter().for_each(|key| bed.note_request(Protocol::Kafka, key));
                }
                Self::Kafka(stream)
            }
            Protocol::Amqp => {
                let mut stream = gateway.connect_amqp_as(caller, Channel::Encrypted, logs_in);
                log_in_amqp(&mut stream, mechanism, credential).await?;
                Self::Amqp(TestClient::connect(stream, &from.client_id).await.map_err(rejected)?)
            }
            Protocol::Remoting => {
                let mut request = Command::new(106);
                if logs_in {
                    request = request.field("AccessKey", user).field("Signature", STANDARD.encode(sign(user)));
                }
                Self::Remoting(gateway.connect_rocketmq_as(caller, Channel::Encrypted, logs_in), request)
            }
            Protocol::Grpc => {
                let hex = Vec::from_iter(sign(DATE_TIME).as_ref().iter().map(|byte| format!("{byte:02X}"))).concat();
                let signature =
                    format!("MQv2-HMAC-SHA1 Credential={user}, SignedHeaders=x-mq-date-time, Signature={hex}");
                let mut metadata =
                    vec![("x-mq-client-id", from.client_id.clone()), ("x-mq-date-time", DATE_TIME.into())];
                metadata.extend(logs_in.then_some(("authorization", signature)));
                Self::Grpc(grpc::connect(gateway.connect_rocketmq_grpc_as(caller, logs_in)).await, metadata)
            }
            Protocol::Http => panic!("an HTTP client logs in with each request"),
        };
        session.request().await?;
        Ok(session)
    }

    /// Makes a request that needs no rights, and that counts against the request quota.
    pub async fn request(&mut self) -> Answer {
        match self {
            Self::Native { stream, .. } => call_native(stream, api::DescribeSecurity {}).await.map(drop),
            Self::Kafka(stream) => {
                let request = message!(kafka::MetadataRequest { topics: Some(Vec::new()) });
                exchange(stream, 12, &request).await.map(drop).map_err(rejected)
            }
            Self::Amqp(client) => {
                client.detach(client.sender("", "").await.map_err(rejected)?, true).await.map_err(rejected)
            }
            Self::Remoting(stream, request) => remoting::exchange(stream, request, 1).await.map(drop),
            Self::Grpc(sender, metadata) => {
                // The node checks the signature before it finds that the request names no topic.
                let responses: Vec<proto::StatusResponse> =
                    grpc::exchange(sender, "QueryRoute", metadata, ()).await.map_err(rejected)?;
                let status = responses.first().and_then(|response| response.status.as_ref());
                if status.is_some_and(|status| status.code < 40_100) { Ok(()) } else { Err(rejected(status)) }
            }
        }
    }

    pub fn can_replace_token(&self) -> bool {
        matches!(self, Self::Native { .. } | Self::Kafka(_))
    }

    pub async fn replace_token(&mut self, token: &Credential) -> Answer {
        match self {
            Self::Native { stream, .. } => {
                call_native(stream, api::RefreshToken { token: api::SecretText(token.secret.clone()) }).await.map(drop)
            }
            Self::Kafka(stream) => log_in_kafka(stream, "OAUTHBEARER", token).await,
            _ => panic!("the protocol cannot replace a token"),
        }
    }
}
