//! Connections from a client to nodes: QUIC, channels in memory and simulated networks each have a [`Dialer`].

use crate::{
    types::NodeId,
    wire::{Connection, LinkClosed},
};
use futures_util::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt as _},
};
use std::{sync::Arc, time::Duration};

/// Time without a response from one address after which the next address is dialled in parallel.
const NEXT_DIAL: Duration = Duration::from_millis(250);

/// Transport that opens connections to nodes. The caller applies the timeout, and keeps the connections for reuse.
pub trait Dialer: Send + Sync + 'static {
    /// Connects to the node at `address` (`host:port`). `node` is absent for a bootstrap address, as its node is not
    /// known yet. `address` is empty for a node without a listener, which only a dialer in the same process reaches.
    ///
    /// # Errors
    /// The future resolves to an error with the reason if the connection cannot be established.
    fn dial(&self, node: Option<NodeId>, address: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, LinkClosed>>;

    /// Waits until the nodes have been notified of all closed connections. Returns at once unless the dialer's network
    /// needs time for that.
    fn told(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Dials addresses in order and returns the first connection, or all errors. An address that does not respond delays
/// the next one only by `NEXT_DIAL`; then both attempts run in parallel (RFC 8305).
pub(super) async fn first_of<A, T, E, F: Future<Output = Result<T, E>>>(
    addresses: impl IntoIterator<Item = A>,
    dial: impl Fn(A) -> F,
) -> Result<T, Vec<E>> {
    let mut waiting = addresses.into_iter().peekable();
    let mut dialling = FuturesUnordered::new();
    let mut failed = Vec::new();

    loop {
        dialling.extend(waiting.next().map(&dial));
        let more = waiting.peek().is_some();
        tokio::select! {
            biased;
            answer = dialling.next() => match answer {
                Some(Ok(made)) => return Ok(made),
                Some(Err(error)) => failed.push(error),
                None => return Err(failed),
            },
            () = tokio::time::sleep(NEXT_DIAL), if more => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    /// Over UDP, an address without a listener does not refuse the connection; it just never responds.
    #[tokio::test(start_paused = true)]
    async fn a_silent_address_holds_up_the_next_one_for_a_moment() {
        let begun = Instant::now();
        let dial = |address: &'static str| async move {
            match address {
                "unresponsive" => std::future::pending().await,
                "refuses" => Err(address),
                _ => Ok(address),
            }
        };

        assert_eq!(first_of(["unresponsive", "unresponsive", "refuses", "node"], dial).await, Ok("node"));
        assert_eq!(begun.elapsed(), NEXT_DIAL * 2);

        assert_eq!(first_of(["refuses", "refuses"], dial).await, Err(vec!["refuses"; 2]));
        assert_eq!(first_of([], dial).await, Err(vec![]));
    }
}
