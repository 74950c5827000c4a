//! Tests of the gateway on whole clusters, in virtual time.

mod access;
mod connections;
pub(crate) mod fixture;
mod queues;
mod sends;
mod subscriptions;
mod temporaries;
mod transactions;
