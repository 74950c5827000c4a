//! Clients that run inside a node, which creates them, shuts them down, and tells them of its failure.

use super::{Builder, Client, ClientState, ConnectError, Dialer, Host, Producer, background::BackgroundHost};
use highwater_protocol::{
    api::{ErrorCode, Refused},
    types::NodeId,
};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock, Weak};

impl Builder {
    /// Creates a client that knows only `node`, and connects when it first needs to. `dialer` must reach that node for
    /// a bootstrap address.
    #[doc(hidden)]
    pub fn build_in_node(self, node: NodeId, dialer: Arc<dyn Dialer>, host: Arc<dyn Host>) -> Client {
        let builder = self.bootstrap(format!("node {node}"));
        let counters = Arc::default();
        let pool = builder.create_pool(dialer, &host, &counters);
        pool.set_addresses(&[(node, String::new())].into());
        let client = builder.create_client(pool, host, counters);
        // Replies to the client's requests then survive the death of any other node.
        client.inner.inbox.home.get_or_init(|| node);
        client
    }
}

/// A node of this process. The trait exists because this crate cannot name `Node`, the only type that implements it.
#[doc(hidden)]
pub trait LocalNode: HasClient<Client = Client> + HasClient<Client: ConnectsTo<Self>> {
    /// Returns a builder whose client reaches these nodes without a network port.
    fn client_builder<'a>(nodes: impl Iterator<Item = &'a Self>) -> Builder
    where
        Self: 'a;
}

/// Lets the compiler infer the node's type in `Client::in_process([])`. It does so only while this trait has exactly
/// one implementation.
#[doc(hidden)]
pub trait ConnectsTo<Node: ?Sized> {}

/// Makes the bound `Node: LocalNode` imply `Client: ConnectsTo<Node>`. Callers would have to repeat a `where` clause.
#[doc(hidden)]
pub trait HasClient {
    /// Always [`Client`].
    type Client;
}

impl<Node: ?Sized> HasClient for Node {
    type Client = Client;
}

impl Client {
    /// Connects a client to nodes of this process, without a network port. It reaches the cluster's other nodes
    /// through these.
    ///
    /// Superseded by `Node::client`, whose client is shut down with its node.
    pub async fn in_process<'a, Node: LocalNode + 'a>(
        nodes: impl IntoIterator<Item = &'a Node>,
    ) -> Result<Self, ConnectError>
    where
        Self: ConnectsTo<Node>,
    {
        Node::client_builder(nodes.into_iter()).connect().await
    }

    /// Makes a node's client report its cluster as lost while `has_majority` returns false.
    #[doc(hidden)]
    pub fn report_outages(&self, has_majority: impl Fn() -> bool + Send + Sync + 'static) {
        let _ = self.inner.cluster.pool.connectivity.has_majority.set(Box::new(has_majority));
        self.inner.cluster.report_outages();
    }

    /// Closes the client because its node has failed; its operations then report `reason`.
    #[doc(hidden)]
    pub fn close_with_node_failure(&self, reason: &str) {
        let _ = self.inner.cluster.node_failure.set(Refused::with_error_code(ErrorCode::NODE_FAILED, reason));
        self.close();
    }
}

/// Starts a thread for the background tasks of clients. It ends when the result is dropped.
#[doc(hidden)]
pub fn start_client_thread() -> std::io::Result<Arc<dyn Host>> {
    Ok(Arc::new(BackgroundHost::start()?))
}

/// A set of clients that keeps none of them alive. A client stays in it while it has a producer, consumer or worker.
#[derive(Default)]
#[expect(missing_debug_implementations, reason = "public only for the other crates")]
#[doc(hidden)]
pub struct ClientSet(Mutex<Vec<WeakClient>>);

struct WeakClient {
    state: Weak<ClientState>,
    /// Only the clones of the `Client` itself share this.
    handle: Weak<OnceLock<Producer>>,
}

impl ClientSet {
    /// Adds a client.
    pub fn insert(&self, client: &Client) {
        let mut clients = self.0.lock();
        if clients.len() == clients.capacity() {
            clients.retain(|client| client.state.strong_count() > 0);
            // Room for as many again keeps the cost of these scans constant per client.
            let live = clients.len();
            clients.reserve(live);
        }
        clients.push(WeakClient {
            state: Arc::downgrade(&client.inner),
            handle: Arc::downgrade(&client.default_producer),
        });
    }

    /// Whether the application has dropped every `Client`, producer, consumer and worker. Their tasks and handlers may
    /// remain.
    pub fn are_all_dropped(&self) -> bool {
        let has_handles = self.0.lock().iter().any(|client| client.handle.strong_count() > 0);
        !has_handles && self.open_clients().iter().all(|client| !client.inner.components.is_any_in_use())
    }

    /// Returns the clients that are not closed.
    pub fn open_clients(&self) -> Vec<Client> {
        let clients: Vec<_> = self.0.lock().iter().filter_map(|client| client.state.upgrade()).collect();
        clients.into_iter().filter(|inner| !inner.cluster.pool.is_closed()).map(Client::from_state).collect()
    }
}
