//! In-memory connections to the console, for simulations.

use super::{Access, Console, login::Logins};
use crate::{Gateway, http::incoming::Peer};
use axum::{Extension, extract::ConnectInfo};
use highwater_broker::config::{Listener, ListenerKind};
use std::{io, net::SocketAddr, sync::Arc};
use tokio::{io::DuplexStream, sync::mpsc};

/// Capacity of each direction of a connection, like a socket's buffer.
const BUFFER_BYTES: usize = 256 << 10;

struct MemoryListener(mpsc::UnboundedReceiver<DuplexStream>);

impl axum::serve::Listener for MemoryListener {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        match self.0.recv().await {
            Some(stream) => (stream, ()),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Gateway {
    /// Starts a console without a socket, and returns a function that connects to it as a client on loopback.
    #[doc(hidden)]
    pub fn serve_console_in_memory(&self) -> impl Fn() -> DuplexStream + use<> {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let logins = Logins::new(self.clone(), &Listener::new(ListenerKind::Http, address), Arc::default());
        let peer = Peer { address, security: Arc::default(), is_being_served: Arc::default() };
        let router = Console::router(Access::Login(Box::new(logins)), Vec::new()).layer(Extension(ConnectInfo(peer)));

        let (streams, accepted) = mpsc::unbounded_channel();
        self.0.env.spawn(async move { drop(axum::serve(MemoryListener(accepted), router).await) });
        move || {
            let (client, server) = tokio::io::duplex(BUFFER_BYTES);
            // If the node has stopped, the client sees a closed connection.
            let _ = streams.send(server);
            client
        }
    }
}
