//! The size of a connection's fetch responses. A Kafka client drops a response that takes longer than its request
//! timeout, and asks for the same again, so on a slow link it must get less than it asks for.
//!
//! The socket's buffers hide when a response has arrived; the client's next fetch shows it.

use highwater_protocol::{
    clock,
    wire::{pace::ResponseSize, quic::NetworkPath},
};
use std::time::Duration;
use tokio::time::Instant;

/// Time that a response should take: well below the 30 s that clients allow, as other nodes share the link.
const RESPONSE_TIME: Duration = Duration::from_secs(5);

pub(in crate::kafka) struct FetchPace {
    /// Absent for a client on this machine.
    size: Option<ResponseSize>,
    last_response: Option<(usize, Instant)>,
}

impl FetchPace {
    pub(in crate::kafka) fn new(client_address: &str) -> Self {
        let is_remote = client_address.parse().map(NetworkPath::for_address) == Ok(NetworkPath::Remote);
        Self { size: is_remote.then(|| ResponseSize::new(RESPONSE_TIME)), last_response: None }
    }

    /// Returns the size limit for the fetch that has just arrived, in bytes.
    pub(super) fn start_fetch(&mut self) -> u32 {
        let Some(size) = &mut self.size else { return u32::MAX };
        if let Some((bytes, sent_at)) = self.last_response.take() {
            size.record(bytes, sent_at.elapsed(), Duration::ZERO);
        }
        u32::try_from(size.bytes()).unwrap_or(u32::MAX)
    }

    pub(super) fn record_response(&mut self, bytes: usize) {
        self.last_response = Some((bytes, clock::now()));
    }
}
