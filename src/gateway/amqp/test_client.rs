//! A client with one session for tests and simulations, which sends the frames that Qpid JMS does.
//!
//! A call fails with the error by which the node has refused it, or has ended its link or the connection. Waiting for a
//! frame is cancel safe. A task reads the node's frames and sends heartbeats, so a client needs a `LocalSet`.

use super::{
    message::TestMessage,
    protocol::{
        AMQP_HEADER, Attach, Begin, Control, DeliveryState, Detach, DispositionFrame, Error, Flow, Frame, Open,
        Outcome, Performative, Role, SenderSettleMode, Source, Target, Transfer, condition,
    },
};
use bytes::Bytes;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    io,
    rc::Rc,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf},
    sync::{Mutex, Notify},
    task::JoinHandle,
    time::{sleep, timeout},
};

/// Virtual time after which a wait for the node fails the test.
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
const HEARTBEAT: [u8; 8] = [0, 0, 0, 8, 2, 0, 0, 0];
/// Size of the part of a message that goes into one frame, in bytes.
const CHUNK_BYTES: usize = 100 << 10;
const WINDOW: u32 = 1 << 30;

/// A link of a [`TestClient`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handle(pub u32);

/// A message that the node has sent.
#[derive(Clone, Debug)]
pub struct Received {
    pub id: u32,
    pub message: TestMessage,
}

impl Received {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.message.body).into_owned()
    }
}

/// A client's end of a connection. Dropping it breaks the connection, without a `close`.
pub struct TestClient {
    shared: Rc<Shared>,
    task: JoinHandle<()>,
    next_delivery: Cell<u32>,
    next_transfer: Cell<u32>,
    coordinator: Cell<Option<Handle>>,
}

struct Shared {
    writer: Mutex<WriteHalf<DuplexStream>>,
    state: RefCell<State>,
    changed: Notify,
}

/// What the node has sent.
#[derive(Default)]
struct State {
    has_begun: bool,
    /// The links, by the client's handles.
    links: Vec<LinkState>,
    /// The client's handles, by the node's.
    handles: BTreeMap<u32, usize>,
    next_transfer: u32,
    outcomes: BTreeMap<u32, Outcome>,
    /// The node's `close`, or the loss of the connection.
    closed: Option<Option<Error>>,
}

#[derive(Default)]
struct LinkState {
    name: String,
    response: Option<Attach>,
    delivery_count: u32,
    /// The delivery count at which the link's credit is used up.
    limit: u32,
    partial: Option<(Transfer, Vec<u8>)>,
    messages: VecDeque<Received>,
    detached: Option<Option<Error>>,
}

impl TestClient {
    /// Opens a connection without SASL, claims `client_id`, and begins the session.
    pub async fn connect(mut stream: DuplexStream, client_id: &str) -> Result<Self, Error> {
        stream.write_all(&AMQP_HEADER).await.map_err(|_| lost())?;
        let mut header = [0; 8];
        if stream.read_exact(&mut header).await.is_err() || header != AMQP_HEADER {
            return Err(lost());
        }

        let (reader, writer) = tokio::io::split(stream);
        let shared = Rc::new(Shared { writer: Mutex::new(writer), state: RefCell::default(), changed: Notify::new() });
        let task = tokio::task::spawn_local(shared.clone().run(reader));
        let client = Self {
            shared,
            task,
            next_delivery: Cell::new(0),
            next_transfer: Cell::new(0),
            coordinator: Cell::new(None),
        };

        let desired_capabilities = vec!["sole-connection-for-container".to_owned()];
        let open = Open { container_id: client_id.into(), desired_capabilities, ..Open::default() };
        client.perform(Performative::Open(Box::new(open))).await;
        let begin = Begin { incoming_window: WINDOW, outgoing_window: WINDOW, ..Begin::default() };
        client.perform(Performative::Begin(begin)).await;
        client.wait(|state| state.has_begun.then_some(Ok(()))).await?;
        Ok(client)
    }

    /// Attaches a link with any fields but its handle, and returns the node's response.
    pub async fn attach(&self, attach: Attach) -> Result<(Handle, Attach), Error> {
        let index = self.shared.state.borrow().links.len();
        self.shared.state.borrow_mut().links.push(LinkState { name: attach.name.clone(), ..LinkState::default() });
        let handle = Handle(u32::try_from(index).unwrap_or(u32::MAX));
        self.perform(Performative::Attach(Box::new(Attach { handle: handle.0, ..attach }))).await;

        let is_accepted = |response: &Attach| response.source.is_some() || response.target.is_some();
        let response = self.wait_on(handle, |link| link.response.clone().filter(is_accepted)).await?;
        Ok((handle, response))
    }

    /// Attaches a link on which the client sends.
    pub(crate) async fn attach_sender(&self, target: Target) -> Result<(Handle, Attach), Error> {
        let name = format!("sender-{}", self.shared.state.borrow().links.len());
        let (source, target) = (Some(Source::default()), Some(target));
        self.attach(Attach {
            name,
            role: Role::Sender,
            source,
            target,
            initial_delivery_count: Some(0),
            ..Attach::default()
        })
        .await
    }

    /// Attaches a link that sends to an address, with a capability such as `queue`. Either may be empty.
    pub async fn sender(&self, address: &str, capability: &str) -> Result<Handle, Error> {
        let address = (!address.is_empty()).then(|| address.to_owned());
        let capabilities = Vec::from_iter((!capability.is_empty()).then(|| capability.to_owned()));
        Ok(self.attach_sender(Target { address, capabilities, ..Target::default() }).await?.0)
    }

    /// Creates a `temporary-queue` or a `temporary-topic`, and returns the link that keeps it and its address.
    pub async fn create_temporary(&self, capability: &str) -> Result<(Handle, String), Error> {
        let target = Target { dynamic: true, capabilities: vec![capability.to_owned()], ..Target::default() };
        let (handle, response) = self.attach_sender(target).await?;
        Ok((handle, response.target.and_then(|target| target.address).unwrap_or_default()))
    }

    /// Attaches a link on which the client receives, without credit.
    pub async fn attach_receiver(&self, name: &str, source: Option<Source>) -> Result<(Handle, Attach), Error> {
        let (role, sender_settle_mode) = (Role::Receiver, SenderSettleMode::Unsettled);
        let target = Some(Target::default());
        self.attach(Attach { name: name.into(), role, sender_settle_mode, source, target, ..Attach::default() }).await
    }

    /// Attaches a link that receives from an address, with a capability such as `queue`, and without credit.
    pub async fn receiver(&self, address: &str, capability: &str) -> Result<Handle, Error> {
        let name = format!("receiver-{}", self.shared.state.borrow().links.len());
        let source =
            Source { address: Some(address.into()), capabilities: vec![capability.into()], ..Source::default() };
        Ok(self.attach_receiver(&name, Some(source)).await?.0)
    }

    /// Sends a message, and waits until it is accepted.
    pub async fn send(&self, link: Handle, message: &TestMessage, transaction: Option<&Bytes>) -> Result<(), Error> {
        self.outcome(self.start_send(link, message.to_bytes(), transaction).await).await.map(drop)
    }

    /// Sends an encoded message whatever the link's credit, and returns its delivery id.
    pub async fn start_send(&self, link: Handle, mut payload: Bytes, transaction: Option<&Bytes>) -> u32 {
        let id = self.next_delivery.replace(self.next_delivery.get() + 1);
        loop {
            let chunk = payload.split_to(payload.len().min(CHUNK_BYTES));
            let transfer = Transfer {
                handle: link.0,
                delivery_id: Some(id),
                delivery_tag: Some(Bytes::copy_from_slice(&id.to_be_bytes())),
                message_format: Some(0),
                more: !payload.is_empty(),
                state: DeliveryState { outcome: None, transaction: transaction.cloned() },
                ..Transfer::default()
            };
            self.next_transfer.set(self.next_transfer.get() + 1);
            self.write(&Frame { payload: chunk, ..Frame::new(0, Performative::Transfer(transfer)) }.to_bytes()).await;
            if payload.is_empty() {
                return id;
            }
        }
    }

    /// Waits for the outcome of a message; a rejection is an error.
    pub async fn outcome(&self, delivery: u32) -> Result<Outcome, Error> {
        match self.wait(|state| state.outcomes.remove(&delivery).map(Ok)).await? {
            Outcome::Rejected(error) => Err(error.map_or_else(lost, |error| *error)),
            outcome => Ok(outcome),
        }
    }

    /// Sets the number of further messages that the node may send on a link.
    pub async fn grant(&self, link: Handle, credit: u32) {
        self.flow(link, credit, false).await;
    }

    /// Asks for up to `credit` messages that are available now, and returns all that were not taken yet.
    pub async fn drain(&self, link: Handle, credit: u32) -> Result<Vec<Received>, Error> {
        self.flow(link, credit, true).await;
        self.wait_on(link, |link| (link.delivery_count >= link.limit).then(|| link.messages.drain(..).collect())).await
    }

    async fn flow(&self, link: Handle, credit: u32, drain: bool) {
        let flow = {
            let mut state = self.shared.state.borrow_mut();
            let next_incoming_id = Some(state.next_transfer);
            let known = &mut state.links[link.0 as usize];
            known.limit = known.delivery_count + credit;
            Flow {
                next_incoming_id,
                incoming_window: WINDOW,
                next_outgoing_id: self.next_transfer.get(),
                outgoing_window: WINDOW,
                handle: Some(link.0),
                delivery_count: Some(known.delivery_count),
                link_credit: Some(credit),
                drain,
                echo: false,
            }
        };
        self.perform(Performative::Flow(flow)).await;
    }

    /// Waits for a link's next message.
    pub async fn receive(&self, link: Handle) -> Result<Received, Error> {
        self.wait_on(link, |link| link.messages.pop_front()).await
    }

    /// Settles a message that was received.
    pub async fn settle(&self, delivery: u32, outcome: Outcome, transaction: Option<&Bytes>) {
        self.settle_all(&[(delivery, outcome)], transaction).await;
    }

    /// Settles messages, with one frame for consecutive ones that have the same outcome.
    pub async fn settle_all(&self, outcomes: &[(u32, Outcome)], transaction: Option<&Bytes>) {
        for range in outcomes.chunk_by(|previous, next| previous.0 + 1 == next.0 && previous.1 == next.1) {
            let (first, outcome) = range[0].clone();
            let last = range[1..].last().map(|(delivery, _)| *delivery);
            let state = DeliveryState { outcome: Some(outcome), transaction: transaction.cloned() };
            let disposition = DispositionFrame { role: Role::Receiver, first, last, settled: true, state };
            self.perform(Performative::Disposition(disposition)).await;
        }
    }

    /// Begins a transaction, and returns its id.
    pub async fn declare(&self) -> Result<Bytes, Error> {
        match self.outcome(self.start_control(&Control::Declare).await?).await? {
            Outcome::Declared(id) => Ok(id),
            other => panic!("unexpected outcome of declare: {other:?}"),
        }
    }

    pub async fn commit(&self, transaction: &Bytes) -> Result<(), Error> {
        let discharge = Control::Discharge { transaction: transaction.clone(), fail: false };
        self.outcome(self.start_control(&discharge).await?).await.map(drop)
    }

    pub async fn roll_back(&self, transaction: &Bytes) -> Result<(), Error> {
        let discharge = Control::Discharge { transaction: transaction.clone(), fail: true };
        self.outcome(self.start_control(&discharge).await?).await.map(drop)
    }

    /// Sends a request to the transaction coordinator, and returns its delivery id.
    pub async fn start_control(&self, control: &Control) -> Result<u32, Error> {
        let link = match self.coordinator.get() {
            Some(link) => link,
            None => self.attach_sender(Target { is_coordinator: true, ..Target::default() }).await?.0,
        };
        self.coordinator.set(Some(link));
        Ok(self.start_send(link, control.to_bytes(), None).await)
    }

    /// Detaches a link, or closes it, and waits for the node's response.
    pub async fn detach(&self, link: Handle, closed: bool) -> Result<(), Error> {
        self.perform(Performative::Detach(Detach { handle: link.0, closed, error: None })).await;
        self.detached(link).await
    }

    /// Waits until the node detaches a link.
    pub(crate) async fn detached(&self, link: Handle) -> Result<(), Error> {
        self.wait(|state| Some(state.links[link.0 as usize].detached.clone()?.map_or(Ok(()), Err))).await
    }

    /// Closes the connection, and waits for the node's response.
    pub async fn close(&self) -> Result<(), Error> {
        self.perform(Performative::Close(None)).await;
        self.closed().await
    }

    /// Waits until the node closes the connection.
    pub async fn closed(&self) -> Result<(), Error> {
        self.wait(|state| Some(state.closed.clone()?.map_or(Ok(()), Err))).await
    }

    pub(crate) async fn perform(&self, performative: Performative) {
        self.write(&Frame::new(0, performative).to_bytes()).await;
    }

    /// Sends any bytes. They are dropped if the node has closed the connection.
    pub async fn write(&self, bytes: &[u8]) {
        self.shared.write(bytes).await;
    }

    async fn wait_on<T>(&self, link: Handle, mut take: impl FnMut(&mut LinkState) -> Option<T>) -> Result<T, Error> {
        self.wait(|state| {
            let link = &mut state.links[link.0 as usize];
            take(&mut *link).map(Ok).or_else(|| Some(Err(link.detached.clone()?.unwrap_or_else(lost))))
        })
        .await
    }

    async fn wait<T>(&self, mut take: impl FnMut(&mut State) -> Option<Result<T, Error>>) -> Result<T, Error> {
        loop {
            {
                let mut state = self.shared.state.borrow_mut();
                if let Some(result) = take(&mut state) {
                    return result;
                }
                if let Some(error) = &state.closed {
                    return Err(error.clone().unwrap_or_else(lost));
                }
            }
            timeout(WAIT_TIMEOUT, self.shared.changed.notified()).await.expect("the node sent nothing");
        }
    }
}

impl Drop for TestClient {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    async fn write(&self, bytes: &[u8]) {
        let _ = self.writer.lock().await.write_all(bytes).await;
    }

    async fn run(self: Rc<Self>, mut reader: ReadHalf<DuplexStream>) {
        let read = async {
            while let Ok(frame) = read_frame(&mut reader).await {
                self.state.borrow_mut().apply(Frame::decode(frame).expect("the node should send valid frames"));
                self.changed.notify_waiters();
            }
        };
        let beat = async {
            loop {
                sleep(HEARTBEAT_INTERVAL).await;
                self.write(&HEARTBEAT).await;
            }
        };
        tokio::select! {
            biased;
            () = read => {}
            () = beat => {}
        }

        self.state.borrow_mut().closed.get_or_insert(Some(lost()));
        self.changed.notify_waiters();
        let _ = self.writer.lock().await.shutdown().await;
    }
}

impl State {
    fn apply(&mut self, Frame { performative, payload, .. }: Frame) {
        match performative {
            Some(Performative::Begin(begin)) => {
                self.has_begun = true;
                self.next_transfer = begin.next_outgoing_id;
            }
            Some(Performative::Attach(attach)) => {
                let index = self.links.iter().position(|link| link.name == attach.name && link.response.is_none());
                let index = index.expect("the node should attach only the client's links");
                self.handles.insert(attach.handle, index);
                self.links[index].response = Some(*attach);
            }
            Some(Performative::Flow(Flow { handle: Some(handle), delivery_count: Some(count), .. })) => {
                self.link(handle).delivery_count = count;
            }
            Some(Performative::Transfer(transfer)) => {
                self.next_transfer = self.next_transfer.wrapping_add(1);
                self.link(transfer.handle).add_frame(transfer, &payload);
            }
            Some(Performative::Disposition(DispositionFrame { role: Role::Receiver, first, last, state, .. })) => {
                let outcome = state.outcome.expect("the node should settle with an outcome");
                self.outcomes.extend((first..=last.unwrap_or(first)).map(|id| (id, outcome.clone())));
            }
            Some(Performative::Detach(Detach { handle, error, .. })) => self.link(handle).detached = Some(error),
            Some(Performative::Close(error)) => self.closed = Some(error),
            _ => {}
        }
    }

    fn link(&mut self, handle: u32) -> &mut LinkState {
        &mut self.links[self.handles[&handle]]
    }
}

impl LinkState {
    fn add_frame(&mut self, transfer: Transfer, payload: &[u8]) {
        let has_more = transfer.more;
        let (first, mut bytes) = self.partial.take().unwrap_or((transfer, Vec::new()));
        bytes.extend_from_slice(payload);
        if has_more {
            self.partial = Some((first, bytes));
            return;
        }

        let id = first.delivery_id.expect("a message should have a delivery id");
        let message = TestMessage::decode(&bytes.into()).expect("the node should send valid messages");
        self.messages.push_back(Received { id, message });
        self.delivery_count += 1;
    }
}

/// Reads a frame of either layer, and returns it without its size.
pub async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let mut bytes = vec![0; (stream.read_u32().await? as usize).saturating_sub(4)];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes.into())
}

fn lost() -> Error {
    Error::new(condition::CONNECTION_FORCED, "the connection or the link has ended without an error")
}
