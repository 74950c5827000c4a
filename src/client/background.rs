//! A thread for the tasks and sockets of one client, whose application may not keep its own runtime running.
//!
//! **Invariant:** the thread ends when the client and everything created from it are dropped.

use super::{ConnectError, Dialer, Host, QuicDialer, TokioHost};
use futures_util::future::BoxFuture;
use highwater_protocol::{
    types::NodeId,
    wire::{Connection, StreamClosed},
};
use std::{io, sync::Arc, time::Duration};
use tokio::{runtime::Handle, sync::oneshot};

/// Time that the thread runs on, to notify the nodes of closed connections.
const LINGER: Duration = Duration::from_millis(100);

/// A [`Host`] that runs tasks on its own thread.
pub(super) struct BackgroundHost {
    host: TokioHost,
    runtime: Handle,
    _stop_on_drop: oneshot::Sender<()>,
}

impl BackgroundHost {
    pub(super) async fn start() -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (report, started) = oneshot::channel();

        // The thread creates the runtime, because async code must not drop one, not even after an error.
        std::thread::Builder::new().name("highwater-client".into()).spawn(move || {
            match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Err(error) => drop(report.send(Err(error))),
                Ok(runtime) => runtime.block_on(async {
                    let _ = report.send(Ok((TokioHost::current(), Handle::current())));
                    let _ = stopped.await;
                    tokio::time::sleep(LINGER).await;
                }),
            }
        })?;

        let (host, runtime) = started.await.map_err(io::Error::other)??;
        Ok(Self { host, runtime, _stop_on_drop: stop })
    }

    /// Creates a dialer whose sockets and connections this thread drives.
    pub(super) fn dialer(
        &self,
        create: impl FnOnce() -> Result<QuicDialer, ConnectError>,
    ) -> Result<Arc<dyn Dialer>, ConnectError> {
        let _context = self.runtime.enter();
        Ok(Arc::new(BackgroundDialer { dialer: create()?, runtime: self.runtime.clone() }))
    }
}

impl Host for BackgroundHost {
    fn now_ms(&self) -> i64 {
        self.host.now_ms()
    }

    fn random_u64(&self) -> u64 {
        self.host.random_u64()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.host.spawn(task);
    }

    fn process_name(&self) -> Option<String> {
        self.host.process_name()
    }
}

struct BackgroundDialer {
    dialer: QuicDialer,
    runtime: Handle,
}

impl Dialer for BackgroundDialer {
    fn dial(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let mut dial = self.dialer.dial(node, address);
        let runtime = self.runtime.clone();
        // QUIC spawns a connection's driver on the runtime in whose context the connection is opened.
        Box::pin(std::future::poll_fn(move |context| {
            let _context = runtime.enter();
            dial.as_mut().poll(context)
        }))
    }

    fn told(&self) -> BoxFuture<'static, ()> {
        self.dialer.told()
    }
}
