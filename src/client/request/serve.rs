//! Handlers that reply, for workers and group consumers.

use super::{Reply, reply::Requester};
use crate::{
    ClientState, Delivery, Failure, Worker,
    consumer::{Credit, GroupConsumer},
};
use futures_util::FutureExt;
use highwater_protocol::{ErrorKind, Result};
use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
};

impl Worker {
    /// Like [`run`](Self::run), with a handler whose result is the reply to a [request](crate::Client::request).
    ///
    /// An error or a panic is sent to the requester, which decides whether to try again: the request is not
    /// redelivered. After [`Failure::dead`] it is also dead-lettered. Only [`Failure::interrupted`] sends no reply and
    /// leaves the request in the queue. A reply that cannot be delivered is discarded.
    ///
    /// A record that is not a request is treated as by `run`, and its reply is discarded.
    ///
    /// # Errors
    /// The same as for [`run`](Self::run).
    pub async fn serve<F, R>(self, handler: F) -> Result<()>
    where
        F: Fn(Delivery) -> R + Send + Sync + 'static,
        R: Future<Output = Result<Reply, Failure>> + Send + 'static,
    {
        let client = self.inner.clone();
        let handler = Arc::new(handler);
        let serving = self.run(move |request| {
            let client = client.clone();
            let handler = handler.clone();
            async move {
                let Ok(requester) = Requester::of(&request) else { return handler(request).await.map(drop) };
                let outcome = catch_panic(async move { handler(request).await }).await;
                let rejection = outcome.as_ref().err().filter(|failure| failure.is_permanent()).cloned();
                respond(&client, &requester, outcome).await?;
                rejection.map_or(Ok(()), Err)
            }
        });
        Ok(serving.await?)
    }
}

impl GroupConsumer {
    /// Like [`handle`](Self::handle), with a handler whose result is the reply to a [request](crate::Client::request).
    ///
    /// An error or a panic is sent to the requester, and the request counts as done. Only [`Failure::interrupted`]
    /// sends no reply and ends this call, so that the request is delivered again. A reply that cannot be delivered is
    /// discarded.
    ///
    /// A record that is not a request is treated as by `handle`, and its reply is discarded.
    ///
    /// # Errors
    /// The same as for [`handle`](Self::handle).
    pub async fn serve<F, R>(&mut self, credit: Credit, mut handler: F) -> Result<()>
    where
        F: FnMut(Delivery) -> R,
        R: Future<Output = Result<Reply, Failure>>,
    {
        let client = self.client().clone();
        let serve_one = move |request| {
            let client = client.clone();
            let requester = Requester::of(&request);
            let handling = catch_unwind(AssertUnwindSafe(|| handler(request)));
            async move {
                let handling = async move { handling.unwrap_or_else(|panic| resume_unwind(panic)).await };
                let Ok(requester) = requester else { return handling.await.map(drop) };
                respond(&client, &requester, catch_panic(handling).await).await
            }
        };
        self.handle(credit, serve_one).await
    }
}

async fn catch_panic(handling: impl Future<Output = Result<Reply, Failure>>) -> Result<Reply, Failure> {
    // State that a panic leaves inconsistent belongs to the handler.
    AssertUnwindSafe(handling).catch_unwind().await.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)))
}

/// Sends a handler's outcome to the requester. Fails if the request must be delivered again.
async fn respond(client: &ClientState, requester: &Requester, outcome: Result<Reply, Failure>) -> Result<(), Failure> {
    let reply = match outcome {
        Ok(reply) => reply,
        Err(failure) if failure.is_interruption() => return Err(failure),
        Err(failure) => Reply::error(failure),
    };

    let sent = match requester.send(client, reply).await {
        // The reply is too large.
        Err(error) if error.kind() == ErrorKind::Invalid => requester.send(client, Reply::error(error)).await,
        sent => sent,
    };
    match sent {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::Closed => return Err(Failure::interrupted()),
        Err(error) if error.kind() == ErrorKind::NotFound => tracing::debug!(%error, "reply discarded"),
        Err(error) => tracing::warn!(%error, "failed to deliver a reply; its request will fail or time out"),
    }
    Ok(())
}
