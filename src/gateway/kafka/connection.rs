//! Serving of one Kafka connection: runs its requests, and writes their responses in order.

use super::{
    apis,
    frames::{ClientFault, Closed, FrameReader},
    handler::EncodedResponse,
    requests::{QueuedResponse, Requests},
};
use crate::{
    Gateway,
    bad_input::BadInput,
    clients::ConnectionSlot,
    tcp::{Sasl, WriteBatch},
};
use futures_util::FutureExt;
use highwater_broker::{quota::Pools, runtime::Phase};
use highwater_protocol::limits;
use std::time::Duration;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    time::timeout,
};

/// Maximum in-flight requests of a connection; at the limit the connection is not read.
const IN_FLIGHT_REQUESTS_MAX: usize = 128;
/// Time allowed for sending the remaining responses once no more requests come.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Gateway {
    /// Serves a connection on the current thread until it closes. `slot` counts it against the node's connection limit,
    /// and `listener_index` is the index of its listener among the node's Kafka listeners.
    pub async fn serve_kafka<S>(self, stream: S, slot: ConnectionSlot, sasl: Sasl, listener_index: usize)
    where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let (reader, writer) = tokio::io::split(stream);
        let pools = self.0.pools.for_connection();
        let frames = FrameReader::new(reader, pools.clone());
        let mut requests = Requests::new(self.clone(), frames, slot, sasl, listener_index);
        let Closed { reason, fault, .. } = self.run_kafka_connection(&mut requests, writer, &pools).await;

        let caller = requests.sasl.caller();
        // A node that cannot serve sends its clients away through no fault of theirs.
        let is_serving = || self.0.phases.current() < Phase::Closing && self.0.broker.node_fault().is_none();
        let Some(ClientFault { request, client }) = fault.filter(|_| is_serving()) else {
            return tracing::debug!(from = caller.address, reason, "Kafka connection closed");
        };

        let name = request.map(|(key, _)| apis::api_name(key));
        let input = BadInput {
            request: name.as_deref(),
            version: request.map(|(_, version)| version.into()),
            ..BadInput::new("kafka", &caller.address, client.as_ref().unwrap_or(&caller.client), &reason)
        };
        self.0.clients.record_bad_input("bad_input", &input);
    }

    async fn run_kafka_connection(
        &self,
        requests: &mut Requests<impl AsyncRead + Unpin>,
        writer: impl AsyncWrite + Unpin,
        pools: &Pools,
    ) -> Closed {
        let (response_sender, responses) = mpsc::channel(IN_FLIGHT_REQUESTS_MAX);
        let mut writing = std::pin::pin!(write_responses(writer, responses, pools));

        let reason = tokio::select! {
            biased;
            () = self.0.phases.wait_for(Phase::Closing) => {
                requests.drain();
                Closed::ordinary("this node is shutting down")
            }
            reason = &mut writing => return reason,
            reason = requests.run(response_sender) => reason,
        };
        if reason.is_abrupt {
            return reason;
        }

        // Pending requests get their responses even if the client has stopped sending.
        let rejected = timeout(CLOSE_TIMEOUT, writing).await.ok().filter(|closed| closed.fault.is_some());
        rejected.unwrap_or(reason)
    }
}

fn add_response(batch: &mut WriteBatch, response: Option<EncodedResponse>) {
    if let Some(EncodedResponse { chunks, permit }) = response {
        batch.add(chunks, permit);
    }
}

/// Sends responses in the order of their requests, until there are no more or one of them closes the connection.
async fn write_responses(
    mut writer: impl AsyncWrite + Unpin,
    mut responses: mpsc::Receiver<QueuedResponse>,
    pools: &Pools,
) -> Closed {
    let mut next: Option<QueuedResponse> = None;
    loop {
        let (api, response) = match next.take() {
            Some(response) => response,
            None => match responses.recv().await {
                Some(response) => response,
                None => return Closed::ordinary("request reader stopped"),
            },
        };

        let mut batch = WriteBatch::default();
        let mut closed = None;
        match response.await {
            Ok(reply) => add_response(&mut batch, reply),
            Err(reason) => closed = Some(Closed::rejected(Some(api), reason)),
        }

        while closed.is_none() && batch.bytes() < limits::WRITER_YIELD_BYTES {
            let Ok((api, mut pending)) = responses.try_recv() else { break };
            match (&mut pending).now_or_never() {
                Some(Ok(reply)) => add_response(&mut batch, reply),
                Some(Err(reason)) => closed = Some(Closed::rejected(Some(api), reason)),
                None => {
                    next = Some((api, pending));
                    break;
                }
            }
        }

        match pools.watch_send(batch.bytes(), batch.write(&mut writer)).await {
            Ok(Ok(())) => {}
            Ok(Err(failed)) => return closed.unwrap_or(failed.into()),
            Err(evicted) => return Closed::rejected(Some(api), evicted.to_string()),
        }
        if let Some(closed) = closed {
            let _ = timeout(CLOSE_TIMEOUT, writer.shutdown()).await;
            return closed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use std::{
        io,
        pin::Pin,
        task::{Context, Poll},
    };

    /// Writer that buffers bytes, as TLS does, and never manages to flush them.
    struct StalledWriter;

    impl AsyncWrite for StalledWriter {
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
    async fn kafka_connection_is_closed_when_flushing_its_last_response_times_out() {
        let (pending, responses) = mpsc::channel::<QueuedResponse>(1);
        let response = EncodedResponse { chunks: vec![Bytes::from_static(b"answer")], permit: None };
        pending.try_send(((3, 1), std::future::ready(Ok(Some(response))).boxed_local())).ok().unwrap();
        let pools = Pools::new(&Default::default());
        let reason = timeout(Duration::from_secs(3_600), write_responses(StalledWriter, responses, &pools)).await;
        assert_eq!(reason.unwrap().reason, "write timed out: client is not reading responses");
    }
}
