//! Fuzz targets of the frame decoders and of the state machine.

use super::*;
use bytes::{Buf, Bytes};
use std::{collections::BTreeMap, time::Duration};

/// Small limits, so that a short input reaches them.
pub(super) const LIMITS: Limits = Limits {
    frame_bytes_max: 4_096,
    message_bytes_max: 2_000,
    partial_bytes_max: 2_500,
    sessions_max: 4,
    links_max: 8,
    idle_timeout: Duration::from_secs(60),
};

/// Fuzzes a frame without its size. Checks that what decodes also round-trips, and that a connection responds to it
/// with valid frames.
pub fn frame(data: &[u8]) {
    if let Ok(frame) = SaslFrame::decode(data) {
        assert_eq!(SaslFrame::decode(&frame.to_bytes()[4..]), Ok(frame));
    }
    if let Ok(control) = Control::decode(data) {
        assert_eq!(Control::decode(&control.to_bytes()), Ok(control));
    }
    let data = Bytes::copy_from_slice(data);
    if let Ok(frame) = Frame::decode(data.clone()) {
        assert_eq!(Frame::decode(frame.to_bytes().slice(4..)), Ok(frame));
    }

    let mut unopened = Connection::new(LIMITS);
    unopened.receive(data.clone());
    unopened.apply(Command::Open(Box::default()));
    take_frames(&mut unopened);

    let mut attached = Model::new();
    attached.run(ATTACH_BOTH);
    attached.connection.receive(data);
    take_frames(&mut attached.connection);
}

/// Returns one frame of each kind.
pub fn frame_seeds() -> Vec<Vec<u8>> {
    let transaction = Bytes::from_static(b"t");
    let error = Error::new(condition::NOT_FOUND, "none").with_info("a", Value::Symbol("b"));
    let state =
        DeliveryState { outcome: Some(Outcome::rejected(error.clone())), transaction: Some(transaction.clone()) };
    let source = Source {
        address: Some("orders".into()),
        selector: Some(Selector::new("a = 1")),
        no_local: Some(NoLocal::default()),
        default_outcome: Some(Outcome::Modified { delivery_failed: true, undeliverable_here: false }),
        capabilities: vec!["topic".into(), "shared".into()],
        ..Source::default()
    };
    let attach = Attach { handle: 2, source: Some(source), target: Some(Target::default()), ..Attach::default() };

    let performatives = [
        Performative::Open(Box::new(Open { idle_timeout_ms: Some(1_000), ..Open::default() })),
        Performative::Begin(Begin::default()),
        Performative::Attach(Box::new(attach)),
        Performative::Flow(Flow { handle: Some(1), link_credit: Some(5), drain: true, ..Flow::default() }),
        Performative::Transfer(Transfer { delivery_id: Some(0), state: state.clone(), ..Transfer::default() }),
        Performative::Disposition(DispositionFrame { role: Role::Receiver, state, ..DispositionFrame::default() }),
        Performative::Detach(Detach { handle: 1, closed: true, error: Some(error) }),
        Performative::End(None),
        Performative::Close(None),
    ];
    let sasl = SaslFrame::Init { mechanism: "PLAIN".into(), response: Some(Bytes::from_static(b"\0a\0b")) };
    let frames = performatives.into_iter().map(|performative| Frame::new(0, performative).to_bytes());
    let mut seeds: Vec<_> = frames.chain([sasl.to_bytes()]).map(|frame| frame[4..].to_vec()).collect();
    seeds.push(Control::Discharge { transaction, fail: true }.to_bytes().into());
    seeds
}

/// Fuzzes a connection with a script of a client and a driver, three bytes for each step. Checks that the server keeps
/// to credit, windows and frame sizes, delivers in order, reports each disposition once, and ends with nothing held.
pub fn connection(script: &[u8]) {
    let mut model = Model::new();
    model.run(script);

    model.send(0, Performative::Close(None));
    for link in model.driven.keys() {
        model.connection.apply(Command::Detach { link: *link, error: None });
    }
    model.connection.apply(Command::Close { error: None });
    model.observe();
    assert!(model.is_closed && model.connection.is_closed());
    assert_eq!((model.connection.backlog_bytes(), model.connection.partial_bytes()), (0, 0));
}

/// Attaches and accepts a link in each direction: the client sends on handle 0, and receives on handle 1.
const ATTACH_BOTH: &[u8] = &[0, 0, 0, 0, 1, 1, 1, 0, 0, 1, 1, 0, 2, 0, 3];

/// Returns a script that sends, receives, settles, drains and detaches, and its beginnings.
pub fn connection_seeds() -> Vec<Vec<u8>> {
    let traffic =
        [3, 0, 1, 3, 0, 0, 5, 1, 0x73, 8, 1, 100, 8, 1, 1, 12, 0, 3, 5, 1, 0xf2, 13, 1, 0, 14, 1, 0, 14, 1, 1];
    [0, 6, 18, traffic.len()].map(|len| [ATTACH_BOTH, &traffic[..len]].concat()).into()
}

/// Decodes the output of a connection.
pub(super) fn take_frames(connection: &mut Connection) -> Vec<Frame> {
    let mut bytes = Bytes::from(connection.take_output().concat());
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let size = bytes.get_u32() as usize;
        frames.push(Frame::decode(bytes.split_to(size - 4)).expect("the server's frames should decode"));
    }
    frames
}

/// A client with one session, and a driver, which check each other's view of the connection.
struct Model {
    connection: Connection,
    is_closed: bool,
    frames_received: u32,
    window: u32,
    next_delivery_id: u32,
    /// The links that the server has attached, by its handle.
    seen: BTreeMap<u32, SeenLink>,
    /// The links that the client has attached, by its handle.
    attached: BTreeMap<u32, AttachedLink>,
    /// The links that the driver has not detached, with the client's handle and the last tag.
    driven: BTreeMap<LinkId, (u32, u64)>,
    /// The link and tag of each message that was sent and has no disposition.
    unsettled: Vec<(LinkId, u64)>,
    last_drain: DrainId,
}

#[derive(Default)]
struct SeenLink {
    name: String,
    last_tag: u64,
    is_within_message: bool,
}

#[derive(Default)]
struct AttachedLink {
    name: String,
    is_receiver: bool,
    delivery_count: u32,
    credit: u32,
    partial: Option<u32>,
}

impl Model {
    fn new() -> Self {
        let mut model = Self {
            connection: Connection::new(LIMITS),
            is_closed: false,
            frames_received: 0,
            window: 2,
            next_delivery_id: u32::MAX - 2,
            seen: BTreeMap::new(),
            attached: BTreeMap::new(),
            driven: BTreeMap::new(),
            unsettled: Vec::new(),
            last_drain: DrainId(0),
        };
        model.send(0, Performative::Open(Box::new(Open { max_frame_size: Some(512), ..Open::default() })));
        model.connection.apply(Command::Open(Box::default()));
        model.send(0, Performative::Begin(Begin { incoming_window: model.window, ..Begin::default() }));
        model
    }

    fn send(&mut self, payload_len: usize, performative: Performative) {
        let frame = Frame { payload: vec![0; payload_len].into(), ..Frame::new(0, performative) };
        self.connection.receive(frame.to_bytes().slice(4..));
        self.observe();
    }

    fn run(&mut self, script: &[u8]) {
        for (position, step) in script.as_chunks::<3>().0.iter().take(1_000).enumerate() {
            let (action, handle, argument) = (step[0] % 16, u32::from(step[1] % 3), step[2]);
            match action {
                0 | 3..=7 | 12 => self.client_step(position, action, handle, argument),
                14 if argument.is_multiple_of(8) => self.client_step(position, action, handle, argument),
                _ => self.driver_step(action, handle, argument),
            }
        }
    }

    fn client_step(&mut self, position: usize, action: u8, handle: u32, argument: u8) {
        let number = u32::from(argument);
        match (action, self.attached.get_mut(&handle)) {
            (0, None) => {
                let (name, is_receiver) = (position.to_string(), !argument.is_multiple_of(4));
                let role = if is_receiver { Role::Receiver } else { Role::Sender };
                let attach = Attach { name: name.clone(), handle, role, ..Attach::default() };
                self.attached.insert(handle, AttachedLink { name, is_receiver, ..AttachedLink::default() });
                self.send(0, Performative::Attach(Box::new(attach)));
            }
            (3 | 4, Some(link)) if !link.is_receiver => {
                let delivery_id = link.partial.take().unwrap_or(self.next_delivery_id);
                self.next_delivery_id = self.next_delivery_id.wrapping_add(1);
                let (more, aborted) = (argument % 2 == 1, argument % 16 == 15);
                link.partial = (more && !aborted).then_some(delivery_id);
                let transfer =
                    Transfer { handle, delivery_id: Some(delivery_id), more, aborted, ..Transfer::default() };
                self.send(usize::from(argument) * 5, Performative::Transfer(transfer));
            }
            (5..=7, link) => {
                self.window = number >> 4 & 7;
                let next_incoming_id = Some(self.frames_received);
                let mut flow = Flow { next_incoming_id, incoming_window: self.window, ..Flow::default() };
                if let Some(link) = link.filter(|_| action != 7) {
                    link.credit = number & 7;
                    (flow.handle, flow.link_credit) = (Some(handle), Some(link.credit));
                    flow.delivery_count = Some(link.delivery_count);
                }
                (flow.echo, flow.drain) = (number & 0x08 != 0, number & 0x80 != 0);
                self.send(0, Performative::Flow(flow));
            }
            (12, _) => {
                let first = (number >> 4).wrapping_sub(2);
                let last = Some(first.wrapping_add(1 << (number & 15)));
                let disposition =
                    DispositionFrame { role: Role::Receiver, first, last, settled: true, ..Default::default() };
                self.send(0, Performative::Disposition(disposition));
            }
            (14, Some(_)) => {
                self.attached.remove(&handle);
                self.send(0, Performative::Detach(Detach { handle, closed: true, error: None }));
            }
            _ => {}
        }
    }

    fn driver_step(&mut self, action: u8, handle: u32, argument: u8) {
        let Some((&link, (_, last_tag))) = self.driven.iter_mut().find(|(_, (its, _))| *its == handle) else { return };
        let command = match action {
            1 | 15 => Command::Accept { link, source: None, target: None, capabilities: Vec::new() },
            2 => Command::Grant { link, count: argument.into() },
            8..=11 => {
                *last_tag += 1;
                self.unsettled.push((link, *last_tag));
                let payload = Bytes::from(vec![0; usize::from(argument) * 5]).into();
                Command::Send { link, tag: *last_tag, settled: false, payload }
            }
            13 => Command::Drained { link, drain: self.last_drain },
            _ if argument % 8 == 1 => {
                self.driven.remove(&link);
                Command::Detach { link, error: None }
            }
            _ => return,
        };
        self.connection.apply(command);
        self.observe();
    }

    fn observe(&mut self) {
        while let Some(event) = self.connection.next_event() {
            match event {
                Event::Attach { link, attach, .. } => assert!(self.driven.insert(link, (attach.handle, 0)).is_none()),
                Event::Credit { credit: Credit { drain: Some(drain), .. }, .. } => self.last_drain = drain,
                Event::Disposition { link, disposition } => {
                    let index = self.unsettled.iter().position(|sent| *sent == (link, disposition.tag));
                    self.unsettled.swap_remove(index.expect("a message should have one disposition"));
                }
                Event::Message { message: Incoming { payload: Ok(payload), .. }, .. } => {
                    assert!(payload.len() <= LIMITS.message_bytes_max);
                }
                Event::Failed(error) => assert_eq!(error.condition, condition::RESOURCE_LIMIT_EXCEEDED, "{error}"),
                _ => {}
            }
        }
        assert!(self.connection.partial_bytes() <= LIMITS.partial_bytes_max);

        for frame in take_frames(&mut self.connection) {
            assert!(!self.is_closed && frame.to_bytes().len() <= 512);
            if let Some(performative) = frame.performative {
                self.check(performative);
            }
        }
    }

    fn check(&mut self, performative: Performative) {
        match performative {
            Performative::Attach(attach) => {
                let link = SeenLink { name: attach.name, ..SeenLink::default() };
                assert!(self.seen.insert(attach.handle, link).is_none());
            }
            Performative::Detach(detach) => assert!(self.seen.remove(&detach.handle).is_some()),
            Performative::Flow(Flow { handle: Some(handle), delivery_count: Some(count), drain, .. }) => {
                let name = &self.seen[&handle].name;
                if let Some(link) = self.attached.values_mut().find(|link| link.is_receiver && link.name == *name) {
                    assert_eq!(count - link.delivery_count, if drain { link.credit } else { 0 });
                    link.credit -= count - link.delivery_count;
                    link.delivery_count = count;
                }
            }
            Performative::Transfer(transfer) => {
                self.window = self.window.checked_sub(1).expect("a frame should be within the window");
                self.frames_received += 1;
                assert!(self.seen.iter().all(|(handle, link)| *handle == transfer.handle || {
                    !link.is_within_message || !self.attached.values().any(|it| it.name == link.name)
                }));

                let seen = self.seen.get_mut(&transfer.handle).expect("the link should be attached");
                let link = self.attached.values_mut().find(|link| link.name == seen.name);
                let link = link.expect("a detached link should get no message");
                if !seen.is_within_message {
                    link.credit = link.credit.checked_sub(1).expect("a message should be within the credit");
                    link.delivery_count += 1;
                    seen.last_tag += 1;
                }
                assert_eq!(transfer.delivery_tag.as_deref(), Some(&seen.last_tag.to_be_bytes()[..]));
                seen.is_within_message = transfer.more;
            }
            Performative::Close(_) => self.is_closed = true,
            _ => {}
        }
    }
}
