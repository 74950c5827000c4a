//! Old names of methods and variants, and auto traits that released types had.

use crate::{
    api::{Code, SettleResult, Verdict},
    wire::{Frame, FrameError, Header},
};
use bytes::Bytes;

impl Code {
    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const NotHome: Self = Self::NotCoordinator;
}

impl SettleResult {
    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const Before: Self = Self::AlreadySettled;

    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const Done: Self = Self::Applied;

    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const Lost: Self = Self::LeaseLost;
}

impl Verdict {
    #[doc(hidden)]
    pub fn brief(self) -> Self {
        self.truncate_reason()
    }
}

impl Frame {
    #[doc(hidden)]
    pub fn encode_head(&self) -> Bytes {
        self.encode_without_body()
    }
}

impl Header {
    #[doc(hidden)]
    pub fn decode_up_to(message_bytes_max: u32, bytes: &[u8]) -> Result<Self, FrameError> {
        Self::decode_with_limit(message_bytes_max, bytes)
    }

    #[doc(hidden)]
    pub fn rest_len(&self) -> usize {
        self.payload_len()
    }
}

#[cfg(feature = "client")]
mod client {
    use crate::{
        client::{ConsumeError, TokioHost},
        wire::quic::NetworkPath,
    };
    use std::{net::SocketAddr, panic::RefUnwindSafe};

    impl ConsumeError {
        #[doc(hidden)]
        pub fn goes_on(&self) -> bool {
            self.is_transient()
        }
    }

    impl NetworkPath {
        #[doc(hidden)]
        #[allow(non_upper_case_globals, reason = "it was a variant")]
        pub const Network: Self = Self::Remote;

        #[doc(hidden)]
        pub fn to(remote: SocketAddr) -> Self {
            Self::for_address(remote)
        }
    }

    // Released as unwind safe, which a `parking_lot` lock does not imply.
    impl RefUnwindSafe for TokioHost {}
}

#[cfg(feature = "node-core")]
mod node {
    use crate::{
        NodeId,
        client::Dialer,
        config::{Config, Listeners},
        embed::LocalDialer,
        tls::Identity,
        wire::MemoryConnection,
    };
    use std::sync::Arc;

    impl Config {
        #[doc(hidden)]
        pub fn names_its_node(text: &str) -> bool {
            Self::sets_node_id(text)
        }

        #[doc(hidden)]
        pub fn remarks(&self) -> Vec<String> {
            self.warnings()
        }
    }

    impl Listeners {
        #[doc(hidden)]
        pub fn of_a_file() -> Self {
            Self::file_defaults()
        }
    }

    impl Identity {
        #[doc(hidden)]
        pub fn ends_s(&self) -> Option<u64> {
            self.expires_at_s()
        }
    }

    impl LocalDialer {
        #[doc(hidden)]
        pub fn elsewhere(self, dialer: Arc<dyn Dialer>) -> Self {
            self.fallback(dialer)
        }

        #[doc(hidden)]
        pub fn reached_by(self, node: NodeId, connect: impl Fn() -> MemoryConnection + Send + Sync + 'static) -> Self {
            self.node_with_connector(node, connect)
        }
    }
}

#[cfg(any(test, feature = "testing"))]
mod testing {
    use crate::testing::{TestCluster, link::SimDialer};
    use std::{
        panic::{RefUnwindSafe, UnwindSafe},
        time::Duration,
    };

    impl TestCluster {
        #[doc(hidden)]
        pub fn deafen_clients(&self, time: Duration) {
            self.isolate_clients(time);
        }
    }

    impl SimDialer {
        #[doc(hidden)]
        pub fn deafen(&self, time: Duration) {
            self.isolate(time);
        }

        #[doc(hidden)]
        pub fn join(&self, node: u32) {
            self.heal(node);
        }

        #[doc(hidden)]
        pub fn part(&self, node: u32) {
            self.partition(node);
        }
    }

    // Released as unwind safe, which a `parking_lot` lock does not imply.
    impl UnwindSafe for SimDialer {}
    impl RefUnwindSafe for SimDialer {}
}
