//! In-memory native connections with a user's rights, which note their requests and can lose a response.

use crate::{
    spec::{access::User, record::Protocol},
    testbed::{Requests, identity},
};
use futures_util::future::BoxFuture;
use highwater::{NodeId, client::Dialer};
use highwater_gateway::Gateway;
use highwater_protocol::{
    api::Kind,
    wire::{
        AdmissionCheck, Connection, Frame, FrameReceiver, FrameSender, FrameStream, MemoryConnection, StreamClosed,
    },
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// The responses that confirm a change, and whose loss the client must handle by itself.
const CONFIRMATIONS: [Kind; 4] = [Kind::Produced, Kind::Settled, Kind::Committed, Kind::TransactionEnded];

/// What lies between the native clients and the nodes.
#[derive(Default)]
pub struct Network {
    pub gateways: Mutex<BTreeMap<u32, Gateway>>,
    /// Whether the next confirmation is lost, with the stream that carries it.
    pub loses_response: AtomicBool,
    pub requests: Requests,
}

pub struct UserDialer(pub Arc<Network>, pub User);

impl Dialer for UserDialer {
    fn dial(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let node = node.map(|node| node.0).or_else(|| address.strip_prefix("node-")?.parse().ok());
        let gateway = node.and_then(|node| self.0.gateways.lock().get(&node).cloned());
        let link = gateway.map(|gateway| Link(gateway.connect_as(identity(self.1)), self.0.clone()));
        Box::pin(async { link.map(|link| Arc::new(link) as _).ok_or_else(|| StreamClosed("the node is down".into())) })
    }
}

struct Link(MemoryConnection, Arc<Network>);

impl Connection for Link {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async {
            let FrameStream { sender, receiver } = self.0.open().await?;
            let receiver = Receiver { inner: Some(receiver), network: self.1.clone() };
            Ok(FrameStream { sender: Box::new(Sender(sender, self.1.clone())), receiver: Box::new(receiver) })
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        self.0.accept()
    }

    fn close(&self, reason: &str) {
        self.0.close(reason);
    }
}

struct Sender(Box<dyn FrameSender>, Arc<Network>);

impl FrameSender for Sender {
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), StreamClosed>> {
        let names = frames.iter().map(|frame| (Protocol::Native, format!("{:?}", frame.message.kind())));
        self.1.requests.lock().extend(names);
        self.0.send(frames)
    }
}

struct Receiver {
    /// `None` once the stream is broken.
    inner: Option<Box<dyn FrameReceiver>>,
    network: Arc<Network>,
}

impl FrameReceiver for Receiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, StreamClosed>> {
        Box::pin(async {
            let broken = || StreamClosed("connection reset".into());
            let frame = self.inner.as_mut().ok_or_else(broken)?.receive().await?;
            if CONFIRMATIONS.contains(&frame.message.kind()) && self.network.loses_response.swap(false, Relaxed) {
                self.inner = None;
                return Err(broken());
            }
            Ok(frame)
        })
    }

    fn set_gate(&mut self, check: AdmissionCheck) {
        if let Some(inner) = &mut self.inner {
            inner.set_gate(check);
        }
    }
}
