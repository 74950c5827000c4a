//! The threads of a client: one for its own tasks and sockets, which no handler can block, and those for handlers.
//!
//! **Invariant:** the threads end when the client and everything created from it are dropped.

use super::{ConnectError, Dialer, Host, HostKind, QuicDialer, TokioHost};
use futures_util::future::BoxFuture;
use highwater_protocol::{
    types::NodeId,
    wire::{Connection, StreamClosed},
};
use std::{io, sync::Arc, time::Duration};
use tokio::{runtime::Handle, sync::mpsc, task::LocalSet};

/// Time that the thread runs on, to notify the nodes of closed connections.
const LINGER: Duration = Duration::from_millis(100);

/// A thread with a runtime and a `LocalSet`. It ends when this value is dropped.
pub(crate) struct RuntimeThread {
    pub(crate) runtime: Handle,
    calls: mpsc::UnboundedSender<Box<dyn FnOnce() + Send>>,
}

impl RuntimeThread {
    pub(crate) fn start(name: &str) -> io::Result<Self> {
        let (calls, mut received) = mpsc::unbounded_channel::<Box<dyn FnOnce() + Send>>();
        let (report, started) = std::sync::mpsc::channel();

        // The thread creates the runtime, because async code must not drop one, not even after an error.
        std::thread::Builder::new().name(name.into()).spawn(
            move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Err(error) => drop(report.send(Err(error))),
                Ok(runtime) => LocalSet::new().block_on(&runtime, async {
                    let _ = report.send(Ok(Handle::current()));
                    while let Some(call) = received.recv().await {
                        call();
                    }
                    tokio::time::sleep(LINGER).await;
                }),
            },
        )?;

        Ok(Self { runtime: started.recv().map_err(io::Error::other)??, calls })
    }

    /// Calls a function on the thread, within its `LocalSet`.
    pub(crate) fn execute(&self, call: impl FnOnce() + Send + 'static) {
        let _ = self.calls.send(Box::new(call));
    }
}

/// A [`Host`] that runs tasks on its own thread.
pub(super) struct BackgroundHost {
    host: TokioHost,
    thread: RuntimeThread,
}

impl BackgroundHost {
    pub(super) fn start() -> io::Result<Self> {
        let thread = RuntimeThread::start("highwater-client")?;
        let runtime = thread.runtime.clone();
        let _context = runtime.enter();
        Ok(Self { host: TokioHost::current(), thread })
    }

    /// Creates a dialer whose sockets and connections this thread drives.
    pub(super) fn dialer(
        &self,
        create: impl FnOnce() -> Result<QuicDialer, ConnectError>,
    ) -> Result<Arc<dyn Dialer>, ConnectError> {
        let _context = self.thread.runtime.enter();
        Ok(Arc::new(BackgroundDialer { dialer: Arc::new(create()?), runtime: self.thread.runtime.clone() }))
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

    fn kind(&self) -> HostKind {
        HostKind::Dedicated
    }
}

struct BackgroundDialer {
    dialer: Arc<dyn Dialer>,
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

    fn for_bulk_reads(&self) -> Option<Arc<dyn Dialer>> {
        Some(Arc::new(Self { dialer: self.dialer.for_bulk_reads()?, runtime: self.runtime.clone() }))
    }
}
