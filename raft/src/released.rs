//! Old names, kept so that programs written for earlier releases compile. Each module here is re-exported by the public
//! module of the same name.

impl crate::log::Group {
    #[doc(hidden)]
    pub fn condemn(&self, why: impl Into<String>) {
        self.mark_faulty(why);
    }
}

/// The released interface to injected bugs.
pub mod sabotage {
    pub use highwater_util::Bug;

    /// Whether a bug is enabled.
    pub fn on(bug: Bug) -> bool {
        bug.is_injected()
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
    use std::net::IpAddr;

    #[doc(hidden)]
    impl crate::testing::wire::Wire {
        pub fn set_weather(&self, weather: Weather) {
            self.set_quality(weather);
        }
        pub fn set_weather_of(&self, from: IpAddr, to: IpAddr, weather: Weather) {
            self.set_quality_of(from, to, weather);
        }
    }
}
