//! Redelivery to a non-durable JMS subscriber (`reference/jms-compatibility.md`).

use super::{
    leases::{Delivery, Verdict},
    record::{EXPIRY, Protocol, Stored},
};
use anyhow::{Result, ensure};

#[derive(Default)]
pub struct Subscriber {
    /// The messages that were delivered without having been returned. Each may be here only once.
    pub received: Vec<Stored>,
    /// The messages that are to be delivered again, with the numbers of those deliveries.
    returned: Vec<(Stored, Option<u64>)>,
}

impl Subscriber {
    /// A failure counts as an attempt, and a release does not. Any other outcome drops the message.
    pub fn settle(&mut self, Delivery { stored, attempt, .. }: Delivery, verdict: Verdict) {
        match verdict {
            Verdict::Fail(_) => self.returned.push((stored, attempt.map(|attempt| attempt + 1))),
            Verdict::GiveBack => self.returned.push((stored, attempt)),
            _ => {}
        }
    }

    pub fn receive(&mut self, deliveries: &[Delivery]) -> Result<()> {
        for Delivery { stored, attempt, .. } in deliveries {
            match self.returned.iter().position(|(own, expected)| (own, expected) == (stored, attempt)) {
                Some(index) => drop(self.returned.remove(index)),
                None => {
                    ensure!(
                        *attempt == Some(1),
                        "got {stored:?} as delivery {attempt:?}, but expected {:?}",
                        self.returned
                    );
                    self.received.push(stored.clone());
                }
            }
        }
        Ok(())
    }

    /// After a drain, all returned messages have been delivered again, unless they have expired or left the log.
    pub fn check_redeliveries(&self, visible: &[Stored]) -> Result<()> {
        for stored in visible.iter().filter(|stored| stored.record.header(EXPIRY).is_none()) {
            let is_missing =
                self.returned.iter().any(|(own, _)| Protocol::Amqp.shows(own) == Protocol::Amqp.shows(stored));
            ensure!(!is_missing, "{stored:?} was returned, and is not delivered again");
        }
        Ok(())
    }
}
