//! Serving of one Kafka connection: reads its requests, and writes their responses in order.

use super::{
    apis,
    client::Client,
    frames::FrameReader,
    handler::{CloseReason, EncodedResponse, PendingResponse},
    wire,
};
use crate::{
    auth::Caller,
    gateway::{Gateway, clients::ConnectionSlot},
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
const IN_FLIGHT_REQUESTS_MAX: usize = 128;
/// Longest time for which a write to the client may make no progress.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for sending the remaining responses once no more requests come.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest time that a new connection waits for this node to learn the cluster's topics, which it does not know just
/// after its start.
const METADATA_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum buffers in one vectored write: Linux's `IOV_MAX`. A fetched batch takes two.
const IO_SLICES_MAX: usize = 1_024;

impl Gateway {
    /// Serves a connection on the current thread until it closes. `slot` counts it against the node's connection limit,
    /// and `listener_index` is the index of its listener among the node's Kafka listeners.
    pub(in crate::gateway) async fn serve_kafka<S>(
        self,
        stream: S,
        slot: ConnectionSlot,
        caller: Caller,
        listener_index: usize,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let from = caller.address.clone();
        let CloseReason(reason) = self.run_kafka_connection(stream, slot, caller, listener_index).await;
        tracing::debug!(from, reason, "Kafka connection closed");
    }

    async fn run_kafka_connection<S>(
        self,
        stream: S,
        mut slot: ConnectionSlot,
        mut caller: Caller,
        listener_index: usize,
    ) -> CloseReason
    where
        S: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let (reader, writer) = tokio::io::split(stream);
        let mut frames = FrameReader::new(reader, self.0.pools.for_connection());
        let first = match frames.read_request().await {
            Ok(first) => first,
            Err(reason) => return reason,
        };

        match wire::client_id(first.frame.clone()) {
            Ok(name) => caller.client = name.unwrap_or_default().to_string(),
            Err(error) => return format!("failed to decode the header of the first request: {error}").into(),
        }
        if let Err(refused) = slot.set_client_name(&caller.client) {
            self.0.clients.record_rejection("hello", &caller.address, &refused.message);
            return refused.message.into();
        }

        // A client that is told its topics do not exist forgets them and its positions, so wait for metadata first.
        if timeout(METADATA_WAIT_TIMEOUT, self.0.broker.wait_for_metadata()).await.is_err() {
            return "timed out waiting for cluster metadata".into();
        }

        let client = Rc::new(Client::new(self.0.broker.for_caller(caller), self.0.env.clone(), listener_index));
        let (response_sender, responses) = mpsc::channel(IN_FLIGHT_REQUESTS_MAX);
        let reader_client = client.clone();
        let reading = async move {
            let mut request = first;
            loop {
                if response_sender.send(apis::dispatch(&reader_client, request).await).await.is_err() {
                    return CloseReason("response writer stopped".into());
                }
                request = match frames.read_request().await {
                    Ok(request) => request,
                    Err(reason) => return reason,
                };
            }
        };
        let mut writing = std::pin::pin!(write_responses(writer, responses));

        let reason = tokio::select! {
            biased;
            () = self.0.phases.wait_for(Phase::Closing) => {
                client.existing_session().inspect(|session| session.drain());
                CloseReason("this node is shutting down".into())
            }
            reason = &mut writing => return close_session(&client, reason),
            reason = reading => reason,
        };

        // Pending requests get their responses even if the client has stopped sending.
        let _ = timeout(CLOSE_TIMEOUT, writing).await;
        close_session(&client, reason)
    }
}

fn close_session(client: &Client, reason: CloseReason) -> CloseReason {
    client.existing_session().inspect(|session| session.close());
    reason
}

/// Responses that are sent together in one write.
#[derive(Default)]
struct WriteBatch {
    responses: Vec<EncodedResponse>,
    bytes: usize,
}

impl WriteBatch {
    fn add(&mut self, response: Option<EncodedResponse>) {
        self.bytes += response.iter().flat_map(|response| &response.chunks).map(Bytes::len).sum::<usize>();
        self.responses.extend(response);
    }
}

/// Sends responses in the order of their requests, until there are no more or one of them closes the connection.
async fn write_responses(
    mut writer: impl AsyncWrite + Unpin,
    mut responses: mpsc::Receiver<PendingResponse>,
) -> CloseReason {
    let mut next: Option<PendingResponse> = None;
    loop {
        let response = match next.take() {
            Some(response) => response,
            None => match responses.recv().await {
                Some(response) => response,
                None => return CloseReason("request reader stopped".into()),
            },
        };

        let mut batch = WriteBatch::default();
        let mut reason = None;
        match response.await {
            Ok(reply) => batch.add(reply),
            Err(error) => reason = Some(error),
        }

        while reason.is_none() && batch.bytes < limits::WRITER_YIELD_BYTES {
            let Ok(mut pending) = responses.try_recv() else { break };
            match (&mut pending).now_or_never() {
                Some(Ok(reply)) => batch.add(reply),
                Some(Err(error)) => reason = Some(error),
                None => {
                    next = Some(pending);
                    break;
                }
            }
        }

        let chunks = batch.responses.iter_mut().flat_map(|reply| std::mem::take(&mut reply.chunks)).collect();
        if let Err(error) = write_chunks(&mut writer, chunks).await {
            return error;
        }
        if let Some(reason) = reason {
            let _ = timeout(CLOSE_TIMEOUT, writer.shutdown()).await;
            return reason;
        }
    }
}

async fn write_chunks(writer: &mut (impl AsyncWrite + Unpin), mut chunks: VecDeque<Bytes>) -> Result<(), CloseReason> {
    chunks.retain(|chunk| !chunk.is_empty());
    while !chunks.is_empty() {
        let slices: Vec<_> = chunks.iter().take(IO_SLICES_MAX).map(|chunk| IoSlice::new(chunk)).collect();
        let mut sent = match timeout(WRITE_STALL_TIMEOUT, writer.write_vectored(&slices)).await {
            Ok(Ok(0)) => return Err("connection closed by client".into()),
            Ok(Ok(sent)) => sent,
            Ok(Err(error)) => return Err(format!("failed to write response: {error}").into()),
            Err(_) => return Err("write timed out: client is not reading responses".into()),
        };

        while let Some(chunk) = chunks.front_mut().filter(|_| sent > 0) {
            let consumed = sent.min(chunk.len());
            sent -= consumed;
            chunk.advance(consumed);
            if chunk.is_empty() {
                chunks.pop_front();
            }
        }
    }

    // TLS buffers the last bytes until they are flushed.
    match timeout(WRITE_STALL_TIMEOUT, writer.flush()).await {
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
        let (pending, responses) = mpsc::channel::<PendingResponse>(1);
        let response = EncodedResponse { chunks: vec![Bytes::from_static(b"answer")], _permit: None };
        pending.try_send(std::future::ready(Ok(Some(response))).boxed_local()).ok().unwrap();
        let reason = timeout(Duration::from_secs(3_600), write_responses(StalledWriter, responses)).await;
        assert_eq!(reason.unwrap().0, "write timed out: client is not reading responses");
    }
}
