//! Old names of methods, and auto traits, for programs written against earlier releases.
//!
//! Rust requires them in the crate of their type. All other aliases are in the `highwater` crate.

use crate::embed::LocalDialer;
use highwater_client::Dialer;
use highwater_protocol::{types::NodeId, wire::MemoryConnection};
use std::sync::Arc;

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
