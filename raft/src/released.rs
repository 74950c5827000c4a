//! Old names, kept so that programs written for earlier releases compile. Each module here is re-exported by the public module of the
//! same name.

impl crate::log::Group {
    #[doc(hidden)]
    pub fn condemn(&self, why: impl Into<String>) {
        self.mark_faulty(why);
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
