//! Who a client is ([`auth`]), and what it may do (`acl`). The same rules apply to every protocol. The SASL mechanisms
//! are in `highwater-protocol`, because clients use them too.

pub(crate) mod acl;
pub mod auth;
