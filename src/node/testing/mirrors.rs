//! The simulated network between mirrors and their sources.

use super::link::SimDialer;
use highwater_client::Dialer;
use std::{cell::RefCell, collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::io::DuplexStream;

/// One-way delay between two clusters.
const DELAY: Duration = Duration::from_millis(10);

/// Accepts a connection to a Kafka broker.
pub type KafkaListener = Box<dyn Fn() -> io::Result<DuplexStream>>;

thread_local! {
    static DIALER: RefCell<SimDialer> = RefCell::new(SimDialer::new(DELAY));
    static KAFKA_LISTENERS: RefCell<BTreeMap<String, KafkaListener>> = const { RefCell::new(BTreeMap::new()) };
}

/// Returns the dialer with which all mirrors of this thread reach Highwater clusters.
pub fn dialer() -> SimDialer {
    DIALER.with_borrow(Clone::clone)
}

/// Lets mirrors reach a Kafka broker at `address`.
pub fn listen_as_kafka(address: &str, listener: KafkaListener) {
    KAFKA_LISTENERS.with_borrow_mut(|listeners| listeners.insert(address.into(), listener));
}

/// Forgets the connections and the listeners of an earlier simulation.
pub(super) fn reset() {
    DIALER.set(SimDialer::new(DELAY));
    KAFKA_LISTENERS.take();
}

pub(super) struct SimNetwork;

impl highwater_mirror::Network for SimNetwork {
    fn dialer(&self) -> Arc<dyn Dialer> {
        Arc::new(dialer())
    }

    fn connect_kafka(&self, address: &str) -> io::Result<DuplexStream> {
        KAFKA_LISTENERS.with_borrow(|listeners| listeners.get(address).ok_or(io::ErrorKind::ConnectionRefused)?())
    }
}
