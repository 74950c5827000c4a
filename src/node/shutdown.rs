//! The ways to stop a node.

use crate::{Node, NodeError, cluster::leader_balancer};
use highwater_broker::runtime::Phase;
use highwater_client::{run_remotely, shut_down_all, shutdown_reserve};
use highwater_protocol::{Error, ErrorKind, Result, clock, limits};
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for closing the replicas and the log, which may never finish after a failure. It is longer than a
/// temporary disk stall.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the node's threads to exit once they are stopped.
const THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// Ends everything in order, and returns within `timeout`:
    ///
    /// 1. The node's [clients](Self::client) [shut down](highwater_client::Client::shutdown_within): they finish their
    ///    work, flush, commit and leave their groups. They may use all but the last 3 s or less.
    /// 2. Leaderships go to other nodes, and requests in flight are completed, within `node.drain_ms`.
    /// 3. The log is sealed, and the ports and the data directory are released.
    ///
    /// If the future is dropped, call this again, or [`stop`](Self::stop).
    ///
    /// # Errors
    /// Returns the node's failure, or else the error of the clients' shutdown, whose
    /// [`Unfinished`](highwater_client::Unfinished) lists what was left. Fails with [`ErrorKind::TimedOut`] if the log
    /// is not sealed in time. That continues in the background, and loses no record if the process exits.
    pub async fn shutdown_within(&self, timeout: Duration) -> Result<()> {
        let timeout = timeout.min(Duration::from_millis(limits::CLIENT_TIMEOUT_MS_MAX));
        let deadline = clock::now() + timeout;
        self.on_client_thread(move |node| async move {
            let reserve = shutdown_reserve(timeout);
            let clients = shut_down_all(node.0.clients.open_clients(), timeout - reserve).await;
            node.drain((deadline - reserve / 2).min(clock::now() + node.drain_time())).await;
            node.stop_by(deadline, clients).await
        })
        .await
    }

    /// Like [`shutdown_within`](Self::shutdown_within), with `node.drain_ms` (10 s by default) for the first two steps
    /// together. It then waits until the log is sealed.
    ///
    /// # Errors
    /// Returns the node's failure, or else the error of the clients' shutdown, as [`NodeError::Threads`]. The node has
    /// stopped in either case.
    pub async fn shutdown(&self) -> Result<(), NodeError> {
        self.on_client_thread(|node| async move {
            let timeout = node.drain_time();
            let deadline = clock::now() + timeout;
            let clients = shut_down_all(node.0.clients.open_clients(), timeout - shutdown_reserve(timeout)).await;
            node.drain(deadline).await;
            node.close().await.and(clients.map_err(|error| NodeError::client_shutdown(&error)))
        })
        .await
    }

    pub(crate) fn drain_time(&self) -> Duration {
        Duration::from_millis(self.0.config.node.drain_ms)
    }

    /// Runs a future on the clients' thread, if there is one: the caller's timers stall while handlers block its
    /// runtime.
    pub(crate) async fn on_client_thread<F>(&self, start: impl Fn(Self) -> F + Send + Sync) -> F::Output
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        if let Some(thread) = self.0.client_thread.get()
            && let Some(output) = run_remotely(|task| thread.spawn(task), start(self.clone())).await
        {
            return output;
        }
        start(self.clone()).await
    }

    async fn drain(&self, deadline: Instant) {
        let state = &self.0;
        state.phases.advance_to(Phase::Draining);

        let peers = state.peer_client.live_peers();
        let transfers = leader_balancer::transfer_all(&state.manager, &state.controller, &peers, deadline);
        let _ = tokio::time::timeout_at(deadline, state.log_filter.scope(transfers)).await;
        while state.gateway.has_records_in_flight() && clock::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops the node, and waits for that until the deadline. `clients` is the result of the clients' shutdown.
    pub(crate) async fn stop_by(&self, deadline: Instant, clients: Result<()>) -> Result<()> {
        let node = self.clone();
        if let Ok(Ok(stopped)) = tokio::time::timeout_at(deadline, tokio::spawn(async move { node.stop().await })).await
        {
            return stopped.map_err(Error::from).and(clients);
        }

        let message = format!("node {} was still closing its log at the deadline of its shutdown", self.id());
        let error = Error::new(ErrorKind::TimedOut, message)
            .with_advice("allow more time, or check the disk; all acknowledged records are kept");
        Err(clients.err().into_iter().fold(error, Error::with_source))
    }

    /// Stops the node without waiting for its clients or transferring leaderships: flushes and seals the log.
    ///
    /// # Errors
    /// Returns the node's failure, if it has failed. The node has stopped in either case.
    pub async fn stop(&self) -> Result<(), NodeError> {
        self.0.phases.advance_to(Phase::Draining);
        self.close().await
    }

    /// Closes the node; each step is idempotent. Returns the node's failure, if it has failed.
    pub(crate) async fn close(&self) -> Result<(), NodeError> {
        let state = &self.0;
        let mut log_is_closed = state.log_is_closed.lock().await;
        if state.phases.current() < Phase::Stopped {
            state.phases.advance_to(Phase::Closing);
            state.clients.open_clients().iter().for_each(highwater_client::Client::close);
            let closing = tokio::time::timeout(CLOSE_TIMEOUT, async {
                let groups = state.manager.hosted_replicas().into_keys();
                futures_util::future::join_all(groups.map(|group| state.manager.close(group))).await;
                state.host.shutdown().await;
                state.directory.close().await
            });

            let closed = state.log_filter.scope(closing).await;
            *log_is_closed = closed.is_ok();
            match closed {
                Ok(None) => {}
                Ok(Some(error)) => state.failure.record(NodeError::Storage(error)),
                Err(_) => tracing::warn!("timed out closing the node; the log will be recovered without data loss"),
            }

            state.router.stop(&format!("node {} has stopped", self.id()));
            if let Some(quic) = &state.quic {
                quic.shutdown().await;
            }
            state.phases.advance_to(Phase::Stopped);
            state.arbiters.stop();
        }

        // The program may keep handles of this node while it opens the directory and the ports again.
        let has_exited = tokio::time::timeout(THREAD_EXIT_TIMEOUT, state.arbiters.exited()).await.is_ok();
        if let Some(disk) = state.locked_disk.as_ref().filter(|_| has_exited && *log_is_closed)
            && let Err(error) = crate::directory_lock::unlock(disk)
        {
            tracing::warn!(%error, "the data directory stays locked until the node is dropped");
        }
        state.failure.check()
    }
}
