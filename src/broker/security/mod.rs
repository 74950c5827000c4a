//! Who a client is ([`auth`]), what it may do (`acl`), and how much it may use ([`quota`]). The same rules apply to
//! every protocol. The SASL mechanisms are in `highwater-protocol`, because clients use them too.

pub(crate) mod acl;
pub mod auth;
pub mod quota;
