//! The object store, as far as the archive needs it. It needs no conditional writes.

mod credentials;
mod http;
pub(crate) mod progress;
mod remote;

pub(crate) use credentials::read_text;
pub use remote::open;

use bytes::Bytes;
use futures_util::{future::BoxFuture, stream::BoxStream};
use std::ops::Range;

/// An object store. Names are relative to the configured prefix, and `/` separates their parts.
///
/// A write that has failed, or whose future was dropped, may still take effect at any later time.
pub trait Store: Send + Sync {
    /// Writes an object, durably and as a whole.
    fn put(&self, name: &str, parts: Vec<Bytes>) -> StoreFuture<()>;

    /// Reads a range of an object's bytes.
    fn get(&self, name: &str, range: Range<u64>) -> StoreFuture<Bytes>;

    /// Lists the objects below a folder, at any depth, in pages and in any order.
    fn list(&self, folder: &str) -> BoxStream<'static, Result<Vec<Listed>, StoreError>>;

    /// Lists the folders at the top.
    fn folders(&self) -> StoreFuture<Vec<String>>;

    /// Deletes an object, if it exists.
    fn delete(&self, name: &str) -> StoreFuture<()>;

    /// Deletes what writes below a folder have left behind when their process died before `before_ms`.
    fn delete_partial_writes(&self, _folder: &str, _before_ms: u64) -> StoreFuture<()> {
        Box::pin(async { Ok(()) })
    }
}

/// The result of a request to a [`Store`].
pub type StoreFuture<T> = BoxFuture<'static, Result<T, StoreError>>;

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The object's name.
    pub name: String,
    /// Its size.
    pub bytes: u64,
}

/// The reason why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// There is no such object.
    #[error("missing")]
    Missing,
    /// The object ends before the requested range does.
    #[error("truncated")]
    Truncated,
    /// The store is unreachable, or has rejected the request.
    #[error("{0}")]
    Failed(String),
}
