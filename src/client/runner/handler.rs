//! The types of the closures that handle records.

use super::Work;

/// The result of a handler, which is `anyhow::Result`. Any error converts with `?`, and fails the attempt. A
/// [`Failure`](crate::Failure) keeps its meaning, as in `Err(Failure::dead("no such customer").into())`.
// With a generic error type, the compiler could not infer the type of a closure that ends in `Ok(())`.
pub type HandlerResult<T = ()> = anyhow::Result<T>;

/// A handler that can run in several tasks at once. Every `async fn` and `async move` closure is one, if its future is
/// `Send` and the values that it owns are `Clone`, `Send` and `Sync`. They are cloned for each record, so put shared or
/// large state in an `Arc`.
pub trait SharedHandler<T = ()>: Clone + Send + Sync + 'static {
    /// Handles one record.
    fn handle_work(self, work: Work) -> impl Future<Output = HandlerResult<T>> + Send;
}

// The future of an `AsyncFn` cannot be required to be `Send`, but that of an `FnOnce` can.
impl<T, F, R> SharedHandler<T> for F
where
    F: FnOnce(Work) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = HandlerResult<T>> + Send,
{
    fn handle_work(self, work: Work) -> impl Future<Output = HandlerResult<T>> + Send {
        self(work)
    }
}
