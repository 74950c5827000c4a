//! Tests of the RocketMQ gateway, on clusters in virtual time.

mod access;
pub(crate) mod fixture;
mod grpc;
mod leases;
mod members;
mod pull;
mod send;
mod tools;
mod transactions;
mod wire;
