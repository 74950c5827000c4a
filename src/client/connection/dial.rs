//! Connections from a client to nodes: QUIC, channels in memory and simulated networks each have a [`Dialer`].

use futures_util::{
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt as _},
};
use highwater_protocol::{
    types::NodeId,
    wire::{Connection, StreamClosed},
};
use std::{sync::Arc, time::Duration};

/// Time without a response from one address after which the next address is dialled in parallel.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Transport that opens connections to nodes. The caller applies the timeout, and keeps the connections for reuse.
pub trait Dialer: Send + Sync + 'static {
    /// Connects to the node at `address` (`host:port`). `node` is absent for a bootstrap address, as its node is not
    /// known yet. `address` is empty for a node without a listener, which only a dialer in the same process reaches.
    ///
    /// # Errors
    /// The future resolves to an error with the reason if the connection cannot be established.
    fn dial(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>>;

    /// Waits until the nodes have been notified of all closed connections. Returns at once unless the dialer's network
    /// needs time for that.
    fn told(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Returns the dialer of additional connections for fetches at high rates, if another transport is faster at those.
    #[doc(hidden)]
    fn for_bulk_reads(&self) -> Option<Arc<dyn Dialer>> {
        None
    }
}

/// Dials addresses in order and returns the first connection, or all errors. An address that does not respond delays
/// the next one only by `CONNECTION_ATTEMPT_DELAY`; then both attempts run in parallel (RFC 8305).
pub(crate) async fn dial_first_reachable<A, T, E, F: Future<Output = Result<T, E>>>(
    addresses: impl IntoIterator<Item = A>,
    dial: impl Fn(A) -> F,
) -> Result<T, Vec<E>> {
    let mut remaining = addresses.into_iter().peekable();
    let mut attempts = FuturesUnordered::new();
    let mut errors = Vec::new();

    loop {
        attempts.extend(remaining.next().map(&dial));
        let has_more = remaining.peek().is_some();
        tokio::select! {
            biased;
            result = attempts.next() => match result {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) => errors.push(error),
                None => return Err(errors),
            },
            () = tokio::time::sleep(CONNECTION_ATTEMPT_DELAY), if has_more => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    /// Over UDP, an address without a listener does not refuse the connection; it just never responds.
    #[tokio::test(start_paused = true)]
    async fn client_dials_next_address_after_fixed_delay_if_previous_one_is_unresponsive() {
        let started = Instant::now();
        let dial = |address: &'static str| async move {
            match address {
                "unresponsive" => std::future::pending().await,
                "refuses" => Err(address),
                _ => Ok(address),
            }
        };

        assert_eq!(dial_first_reachable(["unresponsive", "unresponsive", "refuses", "node"], dial).await, Ok("node"));
        assert_eq!(started.elapsed(), CONNECTION_ATTEMPT_DELAY * 2);

        assert_eq!(dial_first_reachable(["refuses", "refuses"], dial).await, Err(vec!["refuses"; 2]));
        assert_eq!(dial_first_reachable([], dial).await, Err(vec![]));
    }
}
