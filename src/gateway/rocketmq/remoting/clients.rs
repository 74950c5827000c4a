//! The clients of this node, as their last heartbeats describe them, and the calls that tools make to its consumers.
//!
//! **Invariants**
//! - A connection is listed as a consumer only of groups that it was allowed to join, and only while it is open.
//! - A consumer gets a message only of a topic that it may read.

use super::{Command, Connection, Response, Status, membership};
use crate::rocketmq::{
    Error, ErrorKind,
    names::{self, Target},
};
use highwater_protocol::{api::Binary, clock, types::security::Operation};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

/// Longest wait for the response of a consumer, as in RocketMQ.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of calls that wait for their turn at one connection.
const WAITING_CALLS_MAX: usize = 8;
/// Time without a heartbeat after which a client is no longer listed.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of a connection's producer groups that are listed.
const PRODUCER_GROUPS_MAX: usize = 256;
/// Length in bytes up to which client ids and the names of producer groups are listed.
const NAME_BYTES_MAX: usize = 512;
/// Number of entries in the listing of one node.
pub(super) const LISTED_MAX: usize = 10_000;

/// A client, as the heartbeats of one of its connections describe it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Client {
    pub(super) id: String,
    pub(super) address: String,
    pub(super) language: String,
    pub(super) version: i32,
    /// The time of its last heartbeat, in milliseconds since 1970.
    pub(super) seen_ms: u64,
}

/// The clients to list.
#[derive(Serialize, Deserialize)]
pub(super) enum Selection {
    /// The producers of one group, or of all.
    Producers(Option<String>),
    /// The consumer with this group and client id.
    Consumer(String, String),
}

/// The selected clients of one node.
#[derive(Serialize, Deserialize)]
pub(super) struct Listing {
    pub(super) clients: Vec<Listed>,
    /// Whether there are more than [`LISTED_MAX`].
    pub(super) is_partial: bool,
}

/// A client in one of its groups.
#[derive(Serialize, Deserialize)]
pub(super) struct Listed {
    pub(super) group: String,
    /// The number of its connection at its node.
    pub(super) connection: u64,
    pub(super) client: Client,
}

/// A tool's request to a consumer.
#[derive(Serialize, Deserialize)]
pub(super) struct Call {
    pub(super) connection: u64,
    pub(super) group: String,
    /// The topic of the message in `body`, if there is one.
    pub(super) topic: Option<String>,
    pub(super) code: i32,
    pub(super) fields: Vec<(String, String)>,
    pub(super) body: Binary,
}

/// The response of a consumer, or the reason why there is none.
#[derive(Serialize, Deserialize)]
pub(super) struct ClientResponse {
    pub(super) status: i32,
    pub(super) remark: String,
    pub(super) body: Binary,
}

impl From<Command> for ClientResponse {
    fn from(response: Command) -> Self {
        Self { status: response.code, remark: response.remark, body: Binary(response.body.into()) }
    }
}

impl From<ClientResponse> for Response {
    fn from(response: ClientResponse) -> Self {
        Self::status(Status(response.status), response.remark).body(response.body.0)
    }
}

type WaitingCall = (Call, oneshot::Sender<ClientResponse>);

/// The connections of this node that have sent a heartbeat. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Directory(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    by_connection: BTreeMap<u64, Entry>,
    last_connection: u64,
}

struct Entry {
    client: Client,
    seen: Instant,
    producer_groups: BTreeSet<String>,
    consumer_groups: BTreeSet<String>,
    calls: mpsc::Sender<WaitingCall>,
}

impl Entry {
    fn selected_groups(&self, selection: &Selection) -> Vec<&String> {
        match selection {
            Selection::Producers(None) => self.producer_groups.iter().collect(),
            Selection::Producers(Some(group)) => Vec::from_iter(self.producer_groups.get(group)),
            Selection::Consumer(group, id) => {
                Vec::from_iter(self.consumer_groups.get(group).filter(|_| self.client.id == *id))
            }
        }
    }
}

impl Directory {
    pub(super) fn list(&self, selection: &Selection) -> Listing {
        let now = clock::now();
        let entries = self.0.lock();
        let live = entries.by_connection.iter().filter(|(_, entry)| now < entry.seen + SILENCE_TIMEOUT);
        let mut selected = live.flat_map(|(&connection, entry)| {
            let listed =
                move |group: &String| Listed { group: group.clone(), connection, client: entry.client.clone() };
            entry.selected_groups(selection).into_iter().map(listed)
        });
        let clients = selected.by_ref().take(LISTED_MAX).collect();
        let is_partial = selected.next().is_some();
        Listing { clients, is_partial }
    }

    /// Passes a call to its connection. Returns `None` if that has closed.
    pub(super) async fn call(&self, call: Call) -> Option<ClientResponse> {
        let calls = self.0.lock().by_connection.get(&call.connection)?.calls.clone();
        let (sender, response) = oneshot::channel();
        if let Err(mpsc::error::TrySendError::Full(_)) = calls.try_send((call, sender)) {
            let busy = Error::new(ErrorKind::Overloaded, "the consumer is busy with other calls of tools; try again");
            return Some(Response::from(busy).command.into());
        }
        response.await.ok()
    }
}

/// A connection's place in the directory, from its first heartbeat on.
#[derive(Default)]
pub(in crate::rocketmq) struct State(OnceCell<Registration>);

struct Registration {
    directory: Directory,
    number: u64,
    calls: mpsc::Sender<WaitingCall>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.directory.0.lock().by_connection.remove(&self.number);
    }
}

/// Lists a connection's client with the groups of its latest heartbeat.
pub(super) fn seen(
    connection: &Rc<Connection>,
    heartbeat: &Command,
    id: String,
    producer_groups: Vec<String>,
    consumer_groups: BTreeSet<String>,
) {
    if id.len() > NAME_BYTES_MAX {
        return;
    }

    let client = Client {
        id,
        address: connection.endpoints.peer.to_string(),
        language: heartbeat.language.into(),
        version: heartbeat.version,
        seen_ms: connection.context().env().now_ms(),
    };
    let producer_groups = producer_groups.into_iter().filter(|group| group.len() <= NAME_BYTES_MAX);
    let producer_groups = producer_groups.take(PRODUCER_GROUPS_MAX).collect();

    let Registration { directory, number, calls } = connection.state.clients.0.get_or_init(|| register(connection));
    let entry = Entry { client, seen: clock::now(), producer_groups, consumer_groups, calls: calls.clone() };
    directory.0.lock().by_connection.insert(*number, entry);
}

/// Removes a connection's client from the groups that its request to unregister names.
pub(super) fn left(connection: &Connection, request: &Command) {
    if let Some(Registration { directory, number, .. }) = connection.state.clients.0.get()
        && let Some(entry) = directory.0.lock().by_connection.get_mut(number)
    {
        entry.producer_groups.remove(request.get("producerGroup").unwrap_or_default());
        entry.consumer_groups.remove(request.get("consumerGroup").unwrap_or_default());
    }
}

fn register(connection: &Rc<Connection>) -> Registration {
    let directory = connection.context().shared().relay.clients.clone();
    let number = {
        let mut entries = directory.0.lock();
        entries.last_connection += 1;
        entries.last_connection
    };

    let (calls, waiting) = mpsc::channel(WAITING_CALLS_MAX);
    connection.spawn(serve_calls(connection.clone(), waiting));
    Registration { directory, number, calls }
}

async fn serve_calls(connection: Rc<Connection>, mut waiting: mpsc::Receiver<WaitingCall>) {
    while let Some((call, sender)) = waiting.recv().await {
        if !sender.is_closed() {
            let response = Box::pin(call_client(&connection, call)).await;
            let _ = sender.send(response.unwrap_or_else(|error| Response::from(error).command).into());
        }
    }
}

async fn call_client(connection: &Connection, call: Call) -> Result<Command, Error> {
    let context = connection.context();
    let group = names::group(&call.group)?;
    context.broker().check(Operation::Read, (&group).into())?;

    if let Some(topic) = &call.topic {
        let target = names::topic(topic)?;
        let is_expected =
            membership::subscription(connection, &group, topic).is_some() || target == Target::DeadLetters(group);
        if !is_expected || !context.broker().may(Operation::Read, (&target.stored_topic()?).into()) {
            let problem = format!("the consumer does not subscribe to topic {topic}, or may not read it");
            return Err(Error::new(ErrorKind::Denied, problem));
        }
    }

    let request = call.fields.iter().fold(Command::new(call.code), |request, (name, value)| request.field(name, value));
    connection.call(request.body(call.body.0), CALL_TIMEOUT).await
}
