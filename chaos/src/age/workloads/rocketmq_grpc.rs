//! Clients of RocketMQ's gRPC protocol.

use super::{Life, topic};
use anyhow::{Context as _, Result, ensure};
use highwater::{Bytes, NewTopic, TopicName, auth::Caller, node::Node};
use highwater_gateway::rocketmq::grpc::{proto, status::Code};
use hyper::{
    body::Body as _,
    client::conn::http2::{self, SendRequest},
};
use std::{future::poll_fn, pin::Pin};

const TOPIC: TopicName = topic("grpc-orders");
/// The size of what precedes a message: a flag of compression, and the length.
const PREFIX_BYTES: usize = 5;

#[derive(Clone)]
struct Spawner;

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, task: F) {
        tokio::task::spawn_local(task);
    }
}

struct Grpc(SendRequest<axum::body::Body>);

impl Grpc {
    async fn connect(node: &Node) -> Result<Self> {
        let client = node.gateway().connect_rocketmq_grpc_as(Caller::in_process(), false);
        let (sender, connection) = http2::handshake(Spawner, hyper_util::rt::TokioIo::new(client)).await?;
        tokio::task::spawn_local(async { drop(connection.await) });
        Ok(Self(sender))
    }

    /// Makes a call, and returns all messages of its response.
    async fn call<R: prost::Message + Default>(
        &mut self,
        method: &str,
        request: impl prost::Message,
    ) -> Result<Vec<R>> {
        let message = request.encode_to_vec();
        let body = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat();
        let request = hyper::Request::post(format!("http://node/apache.rocketmq.v2.MessagingService/{method}"));
        let request = request.header("content-type", "application/grpc").header("x-mq-client-id", "client@1");
        let mut response = self.0.send_request(request.body(body.into())?).await?.into_body();

        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|context| Pin::new(&mut response).poll_frame(context)).await {
            bytes.extend(frame?.into_data().unwrap_or_default());
        }
        let mut bytes = Bytes::from(bytes);
        let mut messages = Vec::new();
        while let Some(length) = bytes.get(1..PREFIX_BYTES) {
            let length = u32::from_be_bytes(length.try_into()?) as usize;
            messages.push(R::decode(bytes.split_to(PREFIX_BYTES + length).slice(PREFIX_BYTES..))?);
        }
        Ok(messages)
    }

    async fn execute(&mut self, method: &str, request: impl prost::Message) -> Result<()> {
        let status = self.call::<proto::StatusResponse>(method, request).await?.pop().and_then(|it| it.status);
        ensure!(status.as_ref().is_some_and(|it| it.code == Code::Ok as i32), "{method} failed: {status:?}");
        Ok(())
    }
}

fn resource(name: &str) -> Option<proto::Resource> {
    Some(proto::Resource { name: name.into(), ..Default::default() })
}

/// A producer that lasts, and simple consumers that come and go.
pub(super) async fn messages(mut life: Life) -> Result<()> {
    const GROUP: &str = "grpc-billing";
    life.create_topics([NewTopic::new(TOPIC)]).await?.close();
    let mut producer = Grpc::connect(&life.cluster.node(2)).await?;

    while let Some(generation) = life.next().await {
        let properties = proto::SystemProperties { message_id: generation.text("id"), ..Default::default() };
        let message = proto::Message {
            topic: resource(TOPIC.as_str()),
            system_properties: Some(properties),
            body: "order".into(),
            ..Default::default()
        };
        producer.execute("SendMessage", proto::SendMessageRequest { messages: vec![message] }).await?;

        let mut consumer = Grpc::connect(&life.cluster.node(generation.node())).await?;
        let receive = proto::ReceiveMessageRequest {
            group: resource(GROUP),
            message_queue: Some(proto::QueueTopic { topic: resource(TOPIC.as_str()), id: 0 }),
            batch_size: 1,
            invisible_duration: Some(proto::Time { seconds: 30, nanos: 0 }),
            long_polling_timeout: Some(proto::Time { seconds: 20, nanos: 0 }),
            ..Default::default()
        };
        let responses = consumer.call::<proto::ReceiveMessageResponse>("ReceiveMessage", receive).await?;
        let receipt_handle = responses.into_iter().find_map(|it| it.message?.system_properties?.receipt_handle);
        let receipt_handle = receipt_handle.context("no message was received")?;

        let entries = vec![proto::AckMessageEntry { receipt_handle, ..Default::default() }];
        let ack = proto::AckMessageRequest { group: resource(GROUP), topic: resource(TOPIC.as_str()), entries };
        consumer.execute("AckMessage", ack).await?;
    }
    Ok(())
}
