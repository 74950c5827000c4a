//! Automatic renewal: keeps the messages of a push consumer invisible for as long as the consumer is connected.

use super::{Leased, Receipt, Receive, timed_renewer::TimedRenewer};
use crate::rocketmq::{Context, Error, ErrorKind};
use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

/// The length of a lease, and so the longest delay of a redelivery after this node has died.
const LEASE: Duration = Duration::from_secs(30);
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The time after which a message is no longer renewed, as in RocketMQ.
const HOLD_TIME_MAX: Duration = Duration::from_secs(3 * 3_600);
/// The number of messages from which a consumer gets no more; each takes about 200 bytes here.
const HELD_MAX: usize = 65_536;

/// The messages of one push consumer. Dropping the last clone makes them visible again.
#[derive(Clone)]
pub struct Renewer(TimedRenewer);

impl Renewer {
    /// Starts to renew with the rights of `context`'s caller.
    pub fn new(context: &Context) -> Self {
        Self(TimedRenewer::new(context, RENEW_INTERVAL, HOLD_TIME_MAX))
    }

    /// Like [`receive`](super::receive), but ignores the request's invisible duration and renews the messages.
    ///
    /// A consumer repeats its `attempt_id` if it got no response. The messages of that response are given back first.
    pub async fn receive(
        &self,
        context: &Context,
        request: &Receive,
        attempt_id: Option<&str>,
    ) -> Result<Vec<Leased>, Error> {
        let hash =
            |id| BuildHasherDefault::<DefaultHasher>::new().hash_one((id, request.topic.as_str(), request.partition));
        let attempt = attempt_id.filter(|id| !id.is_empty()).map(hash);
        if let Some(attempt) = attempt {
            self.0.return_records(attempt).await?;
        }
        if self.0.count() >= HELD_MAX {
            let message = format!("the consumer holds {HELD_MAX} messages; acknowledge some before receiving more");
            return Err(Error::new(ErrorKind::Overloaded, message));
        }

        let messages = super::receive(context, &Receive { invisible: LEASE, ..request.clone() }).await?;
        self.0.add(&request.group, messages.iter().map(|message| message.receipt.0), attempt);
        Ok(messages)
    }

    /// Stops renewing a message.
    pub(in crate::rocketmq) fn forget(&self, Receipt(lease): Receipt) {
        self.0.forget(lease);
    }
}
