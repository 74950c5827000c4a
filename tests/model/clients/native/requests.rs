//! Single native requests, for what `Admin` does not offer and for observations.

use super::link::{Network, UserDialer};
use crate::spec::{NODES, access::User};
use highwater::{NodeId, client::Dialer as _};
use highwater_protocol::{
    api::{Code, Hello, Message, Refused},
    wire::{Connection, Frame, FrameStream},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::sleep;

/// A user's connections to the nodes.
pub struct Requester {
    dialer: UserDialer,
    streams: BTreeMap<u32, (Arc<dyn Connection>, FrameStream)>,
}

impl Requester {
    pub fn new(network: &Arc<Network>, user: User) -> Self {
        Self { dialer: UserDialer(network.clone(), user), streams: BTreeMap::new() }
    }

    pub async fn request(&mut self, node: u32, message: impl Into<Message>) -> Result<Frame, Refused> {
        if !self.streams.contains_key(&node) {
            let connection = self.dialer.dial(Some(NodeId(node)), "").await.unwrap();
            let stream = connection.open().await.unwrap();
            self.streams.insert(node, (connection, stream));
            self.exchange(node, Hello { version_min: 1, version_max: 3, client_name: "model".into() }.into()).await?;
        }
        self.exchange(node, message.into()).await
    }

    /// Sends a request to one node after the other, until it reaches the leader or the coordinator.
    pub async fn request_any(&mut self, message: impl Into<Message>) -> Result<Frame, Refused> {
        let message = message.into();
        for node in (1..=NODES).cycle().take(300) {
            match self.request(node, message.clone()).await {
                Err(refused) if refused.code.is_retriable() && node == NODES => sleep(Duration::from_millis(100)).await,
                Err(refused) if refused.code.is_retriable() => {}
                result => return result,
            }
        }
        Err(Refused::new(Code::TimedOut, "no node serves the request"))
    }

    async fn exchange(&mut self, node: u32, message: Message) -> Result<Frame, Refused> {
        let (_, stream) = self.streams.get_mut(&node).unwrap();
        let response = async {
            stream.sender.send(vec![Frame::new(1, message)]).await?;
            stream.receiver.receive().await
        };
        match response.await {
            Ok(Frame { message: Message::Refused(refused), .. }) => Err(refused),
            Ok(frame) => Ok(frame),
            Err(closed) => {
                self.streams.remove(&node);
                Err(Refused::new(Code::OutcomeUnknown, closed.0))
            }
        }
    }
}
