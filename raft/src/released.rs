//! Old type names, kept so that programs written for earlier releases compile. Each module here is re-exported by the public module of the
//! same name.

pub(crate) mod group {
    pub use crate::group::RaftHost as Host;
}

pub(crate) mod rpc {
    pub use crate::transport::rpc::ReplySender as Answer;
}

pub(crate) mod tls {
    pub use crate::transport::tls::NodeIdentity as Identity;
}

#[cfg(feature = "testing")]
pub(crate) mod wire {
    pub use crate::testing::wire::{LinkQuality as Weather, SimHost as Host};
}
