//! The accept loop of a TCP listener. Each connection takes a slot of the node's limit, and runs on an arbiter from its
//! TLS handshake on.

use crate::{Gateway, clients::ConnectionSlot};
use highwater_broker::runtime::Phase;
use std::{net::SocketAddr, time::Duration};
use tokio::net::{TcpListener, TcpStream};

/// The delay after a failed accept, for example when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

impl Gateway {
    /// Passes each connection, with its client's address, to `serve` until the node starts to shut down.
    pub(crate) async fn accept_sockets<F: Future<Output = ()> + 'static>(
        self,
        listener: TcpListener,
        serve: impl FnOnce(Self, TcpStream, SocketAddr, ConnectionSlot) -> F + Clone + Send + 'static,
    ) {
        let mut draining = std::pin::pin!(self.0.phases.wait_for(Phase::Draining));
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut draining => return,
                accepted = listener.accept() => accepted,
            };
            // Detached from this runtime, so that only the connection's arbiter polls the socket.
            let (socket, address) = match accepted.and_then(|(socket, address)| Ok((socket.into_std()?, address))) {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, listener = ?listener.local_addr().ok(), "failed to accept connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };

            match self.0.clients.admit(Some(address.ip())) {
                Ok(slot) => {
                    let (gateway, serve) = (self.clone(), serve.clone());
                    self.spawn_on_arbiter(move || async move {
                        if let Ok(socket) = TcpStream::from_std(socket) {
                            serve(gateway, socket, address, slot).await;
                        }
                    });
                }
                Err(reason) => self.0.clients.record_rejection("too_many", &address.to_string(), reason),
            }
        }
    }
}
