//! Tests of the client against an in-memory cluster, in virtual time.

mod bulk;
mod closing;
mod consumer;
mod credit;
mod deleted_topics;
mod filters;
mod group;
mod intercepted;
mod listener;
mod membership;
mod older_nodes;
mod outcomes;
mod payloads;
mod producer;
mod routing;
mod sequences;
