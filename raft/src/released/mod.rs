//! Old names, kept so that programs written for earlier releases compile. Each module here is re-exported by the public
//! module of the same name. The `highwater` crate tests that the old paths resolve.

mod methods;

/// The released interface to injected bugs.
pub mod sabotage {
    pub use highwater_util::Bug;

    /// Whether a bug is enabled.
    #[cfg(feature = "sabotage")]
    pub fn on(bug: Bug) -> bool {
        bug.is_injected()
    }

    /// Whether a bug is enabled: never, without the feature `sabotage`.
    #[cfg(not(feature = "sabotage"))]
    pub const fn on(_: Bug) -> bool {
        false
    }

    /// Enables a bug for the whole process.
    #[cfg(feature = "sabotage")]
    pub fn plant(bug: Bug) {
        bug.set_injected(true);
    }

    /// Disables a bug.
    #[cfg(feature = "sabotage")]
    pub fn remove(bug: Bug) {
        bug.set_injected(false);
    }
}

#[cfg(feature = "testing")]
pub(crate) mod clock {
    pub use crate::clock::advance_on_read as let_time_pass;
}

pub(crate) mod detector {
    pub use crate::transport::detector::{
        HealthReport as Vouched, HealthReporter as Vouch, Heartbeat as Beat, PeerLiveness as Life, PeerLoss as Ended,
    };
}

#[cfg(feature = "testing")]
pub(crate) mod disk {
    pub use crate::testing::disk::DiskSnapshot as OldCopy;
}

pub(crate) mod env {
    pub use crate::env::RandomConnectionIdGenerator as AnyId;
}

#[cfg(feature = "testing")]
pub(crate) mod fuzz {
    pub use crate::testing::fuzz::segment_replacement as replacement;
}

pub(crate) mod group {
    pub use crate::group::RaftHost as Host;
}

pub(crate) mod machine {
    pub use crate::machine::{EntryContext as At, EnvelopeHeader as Head};
}

pub(crate) mod quic {
    pub use crate::transport::quic::ConnectionProblem as Trouble;
}

pub(crate) mod rpc {
    pub use crate::transport::rpc::ReplySender as Answer;
}

pub(crate) mod tls {
    pub use crate::transport::tls::{NodeIdentity as Identity, extract_reason as told, node_in_certificate as named};
}

#[cfg(feature = "testing")]
pub(crate) mod wire {
    pub use crate::testing::wire::{LinkQuality as Weather, SimHost as Host};
}
