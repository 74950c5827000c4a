//! The state of a client's connection to its cluster, for the application and the log.
//!
//! **Invariant:** only a request that any node could have answered shows that the cluster is lost.

use super::cluster::Cluster;
use crate::Client;
use futures_util::{
    Stream, StreamExt as _,
    stream::{BoxStream, FuturesUnordered},
};
use highwater_protocol::{
    Result,
    api::{Message, Metadata},
    clock,
    types::NodeId,
};
use parking_lot::Mutex;
use std::{
    fmt,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    sync::{broadcast, mpsc},
    time::Instant,
};

/// Number of events that wait for a reader; beyond it the oldest are dropped.
const QUEUED_EVENTS_MAX: usize = 64;
/// Interval at which the cluster is checked while it is lost, or while the application reads events.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);

const NO_MAJORITY: &str = "no node that responds reaches a majority of the nodes";

/// A change of a client's connection; see [`Client::events`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionEvent {
    /// A connection to a node was established. The client connects to a node when it first needs to.
    NodeConnected {
        /// The node's id.
        node: NodeId,
    },
    /// The connection to a node has ended. The client continues with the other nodes.
    NodeDisconnected {
        /// The node's id.
        node: NodeId,
        /// Why the connection has ended.
        reason: String,
    },
    /// No node responds that reaches a majority of the nodes. The client keeps trying.
    ClusterLost {
        /// The last error.
        reason: String,
    },
    /// The cluster serves the client again.
    ClusterRestored {
        /// Time since it was found to be lost.
        outage: Duration,
    },
    /// The stream was not read for so long that its oldest events were dropped.
    Missed {
        /// Number of dropped events.
        count: u64,
    },
}

/// The stream of [`Client::events`]. It ends when the client is closed or dropped.
#[must_use = "streams do nothing unless they are polled"]
pub struct ConnectionEvents(BoxStream<'static, ConnectionEvent>);

impl ConnectionEvents {
    /// Waits for the next event. Cancel safe.
    pub async fn next(&mut self) -> Option<ConnectionEvent> {
        self.0.next().await
    }
}

impl Stream for ConnectionEvents {
    type Item = ConnectionEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ConnectionEvent>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for ConnectionEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionEvents").finish_non_exhaustive()
    }
}

impl Client {
    /// Returns the changes of this client's connection from now on. If the cluster is lost at the moment, that is the
    /// first event. While the stream exists, even an idle client checks its cluster every second.
    ///
    /// ```no_run
    /// # use highwater_client::*;
    /// # async fn run(client: Client) {
    /// let mut events = client.events();
    /// while let Some(event) = events.next().await {
    ///     if let ConnectionEvent::ClusterLost { reason } = event {
    ///         eprintln!("orders are delayed: {reason}");
    ///     }
    /// }
    /// # }
    /// ```
    pub fn events(&self) -> ConnectionEvents {
        self.inner.cluster.pool.connectivity.subscribe()
    }

    /// Whether the client is open, and has not [lost its cluster](ConnectionEvent::ClusterLost). From the first call
    /// on, even an idle client checks its cluster every second.
    pub fn is_connected(&self) -> bool {
        let connectivity = &self.inner.cluster.pool.connectivity;
        let lacks_majority = connectivity.lacks_majority();
        let mut state = connectivity.state.lock();
        if !std::mem::replace(&mut state.is_polled, true) {
            connectivity.request_check();
        }
        !state.is_closed && state.outage.is_none() && !lacks_majority
    }

    /// Waits until the cluster responds, without a timeout. Cancel safe. For the first connection, see
    /// [`Builder::wait_for_cluster`](crate::Builder::wait_for_cluster).
    ///
    /// # Errors
    /// Fails if the client is closed, or its login is rejected.
    pub async fn connected(&self) -> Result<()> {
        let cluster = &self.inner.cluster;
        loop {
            match cluster.refresh().await {
                Ok(()) if cluster.find_majority().await && !cluster.pool.connectivity.lacks_majority() => return Ok(()),
                Err(error) if cluster.pool.is_closed() || super::login::login_rejection(&error).is_some() => {
                    return Err(error.into());
                }
                _ => {}
            }
        }
    }
}

/// Tells whether the node that a client is embedded in reaches a majority of the nodes.
pub(crate) type MajorityCheck = Box<dyn Fn() -> bool + Send + Sync>;

#[derive(Default)]
pub(crate) struct Connectivity {
    state: Mutex<State>,
    /// Wakes the refresher. Absent in the clients of a node's gateways, whose outages the node reports.
    refresher: OnceLock<mpsc::WeakSender<()>>,
    pub(crate) has_majority: OnceLock<MajorityCheck>,
    /// Locked while the client searches for a node that is not isolated.
    search: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    /// Absent until the first stream is created.
    events: Option<broadcast::Sender<ConnectionEvent>>,
    outage: Option<(Instant, String)>,
    /// Whether the application has asked for the state.
    is_polled: bool,
    is_closed: bool,
}

impl State {
    fn emit(&self, event: ConnectionEvent) {
        if let Some(events) = &self.events {
            let _ = events.send(event);
        }
    }
}

impl Connectivity {
    pub(super) fn report_outages(&self, refresher: mpsc::WeakSender<()>) {
        let _ = self.refresher.set(refresher);
    }

    fn request_check(&self) {
        if let Some(refresher) = self.refresher.get().and_then(mpsc::WeakSender::upgrade) {
            let _ = refresher.try_send(());
        }
    }

    fn subscribe(&self) -> ConnectionEvents {
        let mut state = self.state.lock();
        if state.is_closed {
            return ConnectionEvents(futures_util::stream::empty().boxed());
        }
        self.request_check();

        let current = state.outage.clone().map(|(_, reason)| ConnectionEvent::ClusterLost { reason });
        let receiver = state.events.get_or_insert_with(|| broadcast::Sender::new(QUEUED_EVENTS_MAX)).subscribe();
        let later = futures_util::stream::unfold(receiver, async |mut receiver| match receiver.recv().await {
            Ok(event) => Some((event, receiver)),
            Err(broadcast::error::RecvError::Lagged(count)) => Some((ConnectionEvent::Missed { count }, receiver)),
            Err(broadcast::error::RecvError::Closed) => None,
        });
        ConnectionEvents(futures_util::stream::iter(current).chain(later).fuse().boxed())
    }

    pub(super) fn record_connection(&self, node: NodeId) {
        self.state.lock().emit(ConnectionEvent::NodeConnected { node });
    }

    pub(super) fn record_disconnection(&self, node: NodeId, reason: &str) {
        self.state.lock().emit(ConnectionEvent::NodeDisconnected { node, reason: reason.into() });
        self.request_check();
    }

    fn lacks_majority(&self) -> bool {
        self.has_majority.get().is_some_and(|has_majority| !has_majority())
    }

    /// Records the result of a request that any node could have answered.
    pub(super) fn record_check(&self, problem: Option<String>) {
        let problem = problem.or_else(|| self.lacks_majority().then(|| NO_MAJORITY.into()));
        let mut state = self.state.lock();
        if state.is_closed || self.refresher.get().is_none() {
            return;
        }
        match (problem, &state.outage) {
            (Some(reason), None) => {
                tracing::warn!(reason, "lost the connection to the cluster; retrying");
                state.outage = Some((clock::now(), reason.clone()));
                state.emit(ConnectionEvent::ClusterLost { reason });
            }
            (None, Some((since, _))) => {
                let outage = since.elapsed();
                tracing::info!(outage_s = outage.as_secs(), "reconnected to the cluster");
                state.outage = None;
                state.emit(ConnectionEvent::ClusterRestored { outage });
            }
            _ => {}
        }
    }

    pub(super) fn needs_probes(&self, has_failed: bool) -> bool {
        let is_in_doubt = self.refresher.get().is_some() && (has_failed || self.search.try_lock().is_err());
        let state = self.state.lock();
        let has_readers = state.events.as_ref().is_some_and(|events| events.receiver_count() > 0);
        !state.is_closed && (is_in_doubt || has_readers || state.is_polled || state.outage.is_some())
    }

    pub(super) fn close(&self) {
        *self.state.lock() = State { is_closed: true, ..State::default() };
    }
}

impl Cluster {
    /// Checks the other nodes after one has said that it is isolated. Refreshes do not wait for that.
    pub(super) fn check_other_nodes(self: &Arc<Self>) {
        let connectivity = &self.pool.connectivity;
        if let (Some(_), Ok(searching)) = (connectivity.refresher.get(), connectivity.search.clone().try_lock_owned()) {
            let cluster = self.clone();
            self.pool.host.spawn(Box::pin(async move {
                cluster.find_majority().await;
                drop(searching);
            }));
        }
    }

    /// Finds out, and records, whether any node reaches a majority. Takes the metadata of that node, since an isolated
    /// one does not learn of new leaders.
    async fn find_majority(&self) -> bool {
        let (topics, _) = &self.metadata_request_params();
        let has_majority = |node| async move {
            let request = Metadata { topics: Some(topics.clone()), ..Metadata::default() };
            match self.call(node, request, self.request_timeout).await.map(|frame| frame.message) {
                Ok(Message::MetadataAnswer(metadata)) if !metadata.is_isolated => {
                    self.merge_topics(metadata, topics);
                    true
                }
                _ => false,
            }
        };
        let responses: FuturesUnordered<_> = self.pool.nodes().into_iter().map(has_majority).collect();
        let is_found = responses.any(std::future::ready).await;
        self.pool.connectivity.record_check((!is_found).then(|| NO_MAJORITY.into()));
        is_found
    }
}
