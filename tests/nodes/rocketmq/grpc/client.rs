//! A small gRPC client, and the requests that several tests make.

use crate::rocketmq::fixture::Cluster;
use bytes::{Buf as _, Bytes, BytesMut};
use highwater_broker::security::auth::Caller;
use highwater_gateway::rocketmq::grpc::{proto::*, status::Code};
use hyper::{
    HeaderMap,
    body::{Body, Frame, Incoming},
    client::conn::http2::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{io::DuplexStream, sync::mpsc, task::JoinHandle, time::timeout};

pub(in crate::rocketmq) const TOPIC: &str = "orders";
pub(in crate::rocketmq) const GROUP: &str = "billing";
/// Virtual time after which a wait for the node fails the test.
const WAIT_TIMEOUT: Duration = Duration::from_secs(100);

/// Opens a connection of a client with all rights.
pub(in crate::rocketmq) fn open_stream(cluster: &Cluster, node: u32, requires_login: bool) -> DuplexStream {
    cluster.gateway(node).connect_rocketmq_grpc_as(Caller::in_process(), requires_login)
}

pub(in crate::rocketmq) struct Client {
    sender: SendRequest<Chunks>,
    pub(in crate::rocketmq) connection: JoinHandle<()>,
    /// The metadata of the next calls.
    pub(in crate::rocketmq) metadata: Vec<(&'static str, &'static str)>,
}

/// One call. Dropping it cancels the call.
pub(in crate::rocketmq) struct Call {
    chunks: Option<mpsc::UnboundedSender<Bytes>>,
    response: Incoming,
    received: BytesMut,
    /// The headers of the response, and its trailers once it has ended.
    metadata: HeaderMap,
}

impl Client {
    pub(in crate::rocketmq) async fn connect(cluster: &Cluster, node: u32) -> Self {
        Self::over(open_stream(cluster, node, false)).await
    }

    pub(in crate::rocketmq) async fn over(stream: DuplexStream) -> Self {
        let mut builder = http2::Builder::new(Spawner);
        builder.initial_stream_window_size(64 << 10);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
        let connection = tokio::task::spawn_local(async { drop(connection.await) });
        Self { sender, connection, metadata: vec![("x-mq-client-id", "test@1")] }
    }

    /// Starts a call with any bytes, and waits for the headers of its response.
    pub(in crate::rocketmq) async fn start(&self, method: &str, first_chunks: Vec<Bytes>, stays_open: bool) -> Call {
        let (chunks, body) = mpsc::unbounded_channel();
        first_chunks.into_iter().for_each(|chunk| chunks.send(chunk).unwrap());
        let chunks = stays_open.then_some(chunks);

        let mut request = hyper::Request::post(format!("http://node/apache.rocketmq.v2.MessagingService/{method}"));
        for (name, value) in self.metadata.iter().chain(&[("content-type", "application/grpc")]) {
            request = request.header(*name, *value);
        }
        let response = self.sender.clone().send_request(request.body(Chunks(body)).unwrap());
        let (head, response) = timeout(WAIT_TIMEOUT, response).await.unwrap().unwrap().into_parts();
        Call { chunks, response, received: BytesMut::new(), metadata: head.headers }
    }

    /// Makes a call with one response.
    pub(in crate::rocketmq) async fn call<R: prost::Message + Default>(
        &self,
        method: &str,
        request: impl prost::Message,
    ) -> R {
        let mut call = self.start(method, vec![frame(&request.encode_to_vec())], false).await;
        let response = call.next().await.unwrap();
        assert_eq!(call.end().await, tonic::Code::Ok);
        response
    }

    /// Makes a call, and returns only its status code.
    pub(in crate::rocketmq) async fn code(&self, method: &str, request: impl prost::Message) -> i32 {
        code(&self.call::<StatusResponse>(method, request).await.status)
    }

    /// Opens the telemetry stream, and returns it with the settings of the node.
    pub(in crate::rocketmq) async fn telemetry(&self, settings: Settings) -> (Call, Settings) {
        let command = TelemetryCommand { settings: Some(settings), ..Default::default() };
        let mut call = self.start("Telemetry", vec![frame(&prost::Message::encode_to_vec(&command))], true).await;
        let response: TelemetryCommand = call.next().await.unwrap();
        assert_eq!(code(&response.status), OK);
        (call, response.settings.unwrap())
    }

    pub(in crate::rocketmq) async fn send(&self, messages: Vec<Message>) -> Vec<SendResultEntry> {
        let response: SendMessageResponse = self.call("SendMessage", SendMessageRequest { messages }).await;
        assert_eq!(code(&response.status), OK, "{response:?}");
        response.entries
    }

    /// Returns the received messages, after checking that the status agrees with them.
    pub(in crate::rocketmq) async fn receive(&self, request: ReceiveMessageRequest) -> Vec<Message> {
        let mut call = self.start("ReceiveMessage", vec![frame(&prost::Message::encode_to_vec(&request))], false).await;
        let status = call.next::<ReceiveMessageResponse>().await.unwrap().status;
        let mut messages = Vec::new();
        while let Some(response) = call.next::<ReceiveMessageResponse>().await {
            messages.extend(response.message);
        }
        assert_eq!(code(&status), if messages.is_empty() { Code::MessageNotFound as i32 } else { OK }, "{status:?}");
        messages
    }

    pub(in crate::rocketmq) async fn acknowledge(&self, handles: &[String]) -> AckMessageResponse {
        let entry = |handle: &String| AckMessageEntry { receipt_handle: handle.clone(), ..Default::default() };
        let entries = handles.iter().map(entry).collect();
        self.call("AckMessage", AckMessageRequest { group: resource(GROUP), topic: resource(TOPIC), entries }).await
    }
}

impl Call {
    pub(in crate::rocketmq) async fn next<R: prost::Message + Default>(&mut self) -> Option<R> {
        Some(R::decode(self.next_bytes().await?).unwrap())
    }

    /// Waits for the end of the response, and returns gRPC's own status.
    pub(in crate::rocketmq) async fn end(&mut self) -> tonic::Code {
        assert_eq!(self.next_bytes().await, None);
        tonic::Status::from_header_map(&self.metadata).unwrap().code()
    }

    /// Sends more bytes in a request that has stayed open.
    pub(in crate::rocketmq) fn write(&self, chunk: Bytes) {
        self.chunks.as_ref().unwrap().send(chunk).unwrap();
    }

    async fn next_bytes(&mut self) -> Option<Bytes> {
        loop {
            let length = self.received.get(1..5).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| self.received.len() >= 5 + length) {
                return Some(self.received.split_to(5 + length).freeze().slice(5..));
            }

            let frame = poll_fn(|context| Pin::new(&mut self.response).poll_frame(context));
            match timeout(WAIT_TIMEOUT, frame).await.unwrap()?.ok()?.into_data() {
                Ok(data) => self.received.extend_from_slice(&data),
                Err(trailers) => self.metadata = trailers.into_trailers().unwrap(),
            }
        }
    }
}

struct Chunks(mpsc::UnboundedReceiver<Bytes>);

impl Body for Chunks {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        self.0.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

#[derive(Clone)]
struct Spawner;

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for Spawner {
    fn execute(&self, task: F) {
        tokio::task::spawn_local(task);
    }
}

pub(in crate::rocketmq) const OK: i32 = Code::Ok as i32;

pub(in crate::rocketmq) fn code(status: &Option<Status>) -> i32 {
    status.as_ref().unwrap().code
}

/// Returns what precedes a message of this length.
pub(in crate::rocketmq) fn prefix(length: usize) -> Bytes {
    [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()[..]].concat().into()
}

pub(in crate::rocketmq) fn frame(message: &[u8]) -> Bytes {
    [&prefix(message.len())[..], message].concat().into()
}

pub(in crate::rocketmq) fn resource(name: &str) -> Option<Resource> {
    Some(Resource { name: name.into(), ..Default::default() })
}

pub(in crate::rocketmq) fn seconds(seconds: i64) -> Option<Time> {
    Some(Time { seconds, nanos: 0 })
}

/// Builds a message whose id is its body.
pub(in crate::rocketmq) fn message(body: &str, change: impl FnOnce(&mut SystemProperties)) -> Message {
    let mut system = SystemProperties { message_id: body.into(), ..Default::default() };
    change(&mut system);
    Message {
        topic: resource(TOPIC),
        system_properties: Some(system),
        body: body.to_owned().into(),
        ..Default::default()
    }
}

pub(in crate::rocketmq) fn system(message: &Message) -> &SystemProperties {
    message.system_properties.as_ref().unwrap()
}

pub(in crate::rocketmq) fn handle(message: &Message) -> String {
    system(message).receipt_handle.clone().unwrap()
}

/// Returns the id and the delivery attempt of each message.
pub(in crate::rocketmq) fn attempts(messages: &[Message]) -> Vec<(&str, i32)> {
    messages.iter().map(system).map(|system| (system.message_id.as_str(), system.delivery_attempt.unwrap())).collect()
}

/// Builds a simple consumer's request, whose messages are invisible for 10 s.
pub(in crate::rocketmq) fn poll(wait_s: i64) -> ReceiveMessageRequest {
    ReceiveMessageRequest {
        group: resource(GROUP),
        message_queue: Some(QueueTopic { topic: resource(TOPIC), id: 0 }),
        batch_size: 32,
        invisible_duration: seconds(10),
        long_polling_timeout: seconds(wait_s),
        ..Default::default()
    }
}
