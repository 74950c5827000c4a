//! The replicated state of transactions.

mod aborted;
mod command;
mod coordinator;
mod participant;
#[cfg(test)]
mod tests;

pub use aborted::{AbortedIndex, Evicted};
pub use command::{Close, Command, End, Enlist, Enlistment, Init, Participants, Protocol, Rejection, Reply, TimeOut};
pub use coordinator::{Coordinator, Ending, Open, ProducerRecord};
pub use participant::{Marker, MarkerEffect, OpenTransaction, Participant, Ticket};
