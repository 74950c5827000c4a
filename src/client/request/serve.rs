//! Handlers that reply, for workers and group consumers.

use super::{Reply, reply::Requester};
use crate::{
    ClientState, Delivery, Failure, HandlerResult, SharedHandler, Work, Worker,
    consumer::{Credit, GroupConsumer},
};
use futures_util::FutureExt;
use highwater_protocol::{ErrorKind, Result};
use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::Arc,
};

impl Worker {
    /// Like [`process`](Self::process), with a handler whose result is the reply to a
    /// [request](crate::Client::request). When a requester times out, its request is skipped or cancelled.
    ///
    /// An error or a panic is sent to the requester, which decides whether to try again: the request is not
    /// redelivered. After [`Failure::dead`] it is also dead-lettered. Only [`Failure::interrupted`] sends no reply and
    /// leaves the request in the queue. A reply that cannot be delivered is discarded.
    ///
    /// A record that is not a request is treated as by `process`, and its reply is discarded.
    ///
    /// # Errors
    /// The same as for [`run`](Self::run).
    pub async fn respond(
        self,
        handler: impl AsyncFn(Work) -> HandlerResult<Reply> + SharedHandler<Reply>,
    ) -> Result<()> {
        let serve_one = move |request| {
            let handler = handler.clone();
            async move { Ok(handler.handle_work(Work(request)).await?) }
        };
        let client = self.inner.clone();
        self.skip_abandoned_requests().serve(serve_one).await?;
        client.wait_for_shutdown().await;
        Ok(())
    }

    /// Like [`respond`](Self::respond), which supersedes it, for a handler that takes a [`Delivery`] and fails with a
    /// [`Failure`]. A handler that has started is not cancelled when its requester times out.
    ///
    /// # Errors
    /// The same as for [`run`](Self::run).
    pub async fn serve<F, R>(mut self, handler: F) -> Result<()>
    where
        F: Fn(Delivery) -> R + Send + Sync + 'static,
        R: Future<Output = Result<Reply, Failure>> + Send + 'static,
    {
        let client = self.inner.clone();
        let handler = Arc::new(handler);
        self.options.is_responder = true;
        let serving = self.run(move |request| {
            let client = client.clone();
            let handler = handler.clone();
            async move {
                let Ok(requester) = Requester::of(&request) else { return handler(request).await.map(drop) };
                if request.time_to_reply(&client).is_zero() {
                    // Its leader counts a returned request as expired. One before 0.1.4 delivers it again instead.
                    return if request.redelivered { Ok(()) } else { Err(Failure::interrupted()) };
                }

                let outcome = run_handler(Work(request), |Work(request)| handler(request)).await;
                let rejection = outcome.as_ref().err().filter(|failure| failure.is_permanent()).cloned();
                respond(&client, &requester, outcome).await?;
                rejection.map_or(Ok(()), Err)
            }
        });
        Ok(serving.await?)
    }
}

impl GroupConsumer {
    /// Like [`process`](Self::process), with a handler whose result is the reply to a
    /// [request](crate::Client::request). When a requester times out, its request is skipped or cancelled.
    ///
    /// An error or a panic is sent to the requester, and the request counts as done. Only [`Failure::interrupted`]
    /// sends no reply, and has the request delivered again. A reply that cannot be delivered is discarded.
    ///
    /// A record that is not a request is treated as by `process`, and its reply is discarded.
    ///
    /// # Errors
    /// The same as for [`process`](Self::process).
    pub async fn respond(
        self,
        credit: Credit,
        mut handler: impl AsyncFnMut(Work) -> HandlerResult<Reply> + Send + 'static,
    ) -> Result<()> {
        self.become_responder();
        let client = self.client().clone();
        let serve_one = async move |request: Work| {
            let Ok(requester) = Requester::of(&request) else { return handler(request).await.map(drop) };
            let outcome = run_handler(request, |request| async { Ok(handler(request).await?) }).await;
            Ok(respond(&client, &requester, outcome).await?)
        };
        self.process(credit, serve_one).await
    }

    /// Like [`respond`](Self::respond), under the rules of [`handle`](Self::handle): the handler runs in this task, and
    /// [`Failure::interrupted`] ends the call.
    ///
    /// # Errors
    /// The same as for [`handle`](Self::handle).
    pub async fn serve<F, R>(&mut self, credit: Credit, mut handler: F) -> Result<()>
    where
        F: FnMut(Delivery) -> R,
        R: Future<Output = Result<Reply, Failure>>,
    {
        self.become_responder();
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

/// Returns a handler's outcome. The error of a cancelled handler is no reply: its request is delivered again.
async fn run_handler<R>(request: Work, handler: impl FnOnce(Work) -> R) -> Result<Reply, Failure>
where
    R: Future<Output = Result<Reply, Failure>>,
{
    let is_cancelled = request.cancellation_check();
    let outcome = catch_panic(async move { handler(request).await }).await;
    outcome.map_err(|failure| if is_cancelled() { Failure::interrupted() } else { failure })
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
