//! Connections to the nodes: dialling, logins, the pool, and the metadata that says which node to ask.

pub(crate) mod bootstrap;
mod bulk;
pub(crate) mod cluster;
pub(crate) mod deadline;
pub(crate) mod dial;
pub(crate) mod events;
pub(crate) mod login;
pub(crate) mod login_dialer;
pub(crate) mod pipeline;
pub(crate) mod pool;
pub(crate) mod quic;
pub(crate) mod refresher;
pub(crate) mod requests;
pub(crate) mod routes;
