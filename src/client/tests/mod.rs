//! Tests of the client against an in-memory cluster, in virtual time.

mod closing;
mod consumer;
mod credit;
mod gone;
mod group;
mod listener;
mod listing;
mod nodes;
mod outcomes;
mod producer;
mod reaching;
mod tapped;
