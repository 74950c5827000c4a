//! Old names of methods and constants, and auto traits that released types had.

use crate::{
    GroupId, NodeId, Payload, ReplicaId,
    env::{Env, TaskSet},
    group::{self, OpenError, RaftHost},
    log::{self, Directory},
    transport::{
        Lane, SendError,
        detector::{self, PeerLiveness},
        quic::{ConnectionProblem, QuicNetwork},
        rpc::Rpc,
    },
};
use bytes::Bytes;
use std::{
    collections::BTreeMap,
    io,
    panic::{RefUnwindSafe, UnwindSafe},
    time::Duration,
};
use tokio::task::AbortHandle;

impl Env {
    #[doc(hidden)]
    pub fn dawdle(&self) -> Option<Duration> {
        self.injected_delay()
    }

    #[doc(hidden)]
    pub fn let_dawdle(&self) {
        self.enable_injected_delays();
    }

    #[doc(hidden)]
    pub fn seed_dialling(&self, config: &mut quinn::ClientConfig) {
        self.seed_connection_ids(config);
    }
}

impl TaskSet {
    #[doc(hidden)]
    pub fn be_late(&self, seed: u64, one_in: u64, max_delay: Duration) {
        self.set_poll_delays(seed, one_in, max_delay);
    }

    #[doc(hidden)]
    pub fn keep(&self, handle: AbortHandle) {
        self.track(handle);
    }
}

// Released as unwind safe, which a `parking_lot` lock does not imply.
impl UnwindSafe for TaskSet {}
impl RefUnwindSafe for TaskSet {}

impl group::Group {
    #[doc(hidden)]
    pub fn stand_first(&self) {
        self.campaign_first();
    }
}

impl RaftHost {
    #[doc(hidden)]
    pub async fn found(
        &self,
        group: GroupId,
        replica: ReplicaId,
        voters: &BTreeMap<ReplicaId, NodeId>,
    ) -> Result<bool, OpenError> {
        self.bootstrap(group, replica, voters).await
    }

    #[doc(hidden)]
    pub fn let_go(&self) {
        self.stop_serving();
    }
}

impl Directory {
    #[doc(hidden)]
    pub fn is_low(&self) -> bool {
        self.is_low_on_space()
    }

    #[doc(hidden)]
    pub fn measure(&self) {
        self.refresh_free_space();
    }

    #[doc(hidden)]
    pub async fn note(&self, key: &str, value: Bytes) -> io::Result<()> {
        self.set_metadata(key, value).await
    }

    #[doc(hidden)]
    pub fn noted(&self, key: &str) -> Option<Bytes> {
        self.metadata(key)
    }
}

impl log::Group {
    #[doc(hidden)]
    pub fn condemn(&self, reason: impl Into<String>) {
        self.mark_faulty(reason);
    }

    #[doc(hidden)]
    pub async fn replace_segment(&self, entries: Vec<log::Applied>) -> io::Result<()> {
        self.repair(entries).await
    }

    #[doc(hidden)]
    pub fn may_cut(&self, next: u64) -> io::Result<()> {
        self.check_truncation(next)
    }
}

impl detector::Machine {
    #[doc(hidden)]
    pub fn lives(&self) -> BTreeMap<NodeId, PeerLiveness> {
        self.liveness()
    }
}

impl QuicNetwork {
    #[doc(hidden)]
    pub fn refused(&self) -> u64 {
        self.rejected_connections()
    }

    #[doc(hidden)]
    pub async fn refused_as_double(&self) {
        self.rejected_as_duplicate().await;
    }

    #[doc(hidden)]
    pub async fn refused_as_older_copy(&self) {
        self.rejected_as_older_copy().await;
    }

    #[doc(hidden)]
    pub fn troubles(&self) -> Vec<ConnectionProblem> {
        self.connection_problems()
    }
}

impl Rpc {
    #[doc(hidden)]
    pub fn tell(&self, to: NodeId, lane: Lane, key: u64, service: u8, body: Payload) -> Result<(), SendError> {
        self.send_one_way(to, lane, key, service, body)
    }
}

#[cfg(feature = "testing")]
mod testing {
    use crate::{
        env::Env,
        testing::{
            disk::{DiskSnapshot, SimDisk, SimLimits},
            network::{Hub, SimNetwork},
            wire::{LinkQuality, SimHost, Wire},
        },
    };
    use std::{
        collections::BTreeMap,
        net::{IpAddr, SocketAddr},
        panic::{RefUnwindSafe, UnwindSafe},
        sync::Arc,
    };

    impl SimDisk {
        #[doc(hidden)]
        pub fn copy(&self) -> DiskSnapshot {
            self.snapshot()
        }

        #[doc(hidden)]
        pub fn drag(&self, within: &str, factor: u32) {
            self.slow_down_syncs(within, factor);
        }

        #[doc(hidden)]
        pub fn fail_nothing(&self) {
            self.clear_pending_failures();
        }

        #[doc(hidden)]
        pub fn holding(env: Env, limits: SimLimits, files: BTreeMap<String, Vec<u8>>) -> Arc<Self> {
            Self::with_files(env, limits, files)
        }
    }

    impl LinkQuality {
        #[doc(hidden)]
        pub const CALM: Self = Self::HEALTHY;
    }

    impl Wire {
        #[doc(hidden)]
        pub fn name(&self, name: &str, addresses: Vec<SocketAddr>) {
            self.set_dns_record(name, addresses);
        }

        #[doc(hidden)]
        pub fn set_weather(&self, quality: LinkQuality) {
            self.set_quality(quality);
        }

        #[doc(hidden)]
        pub fn set_weather_of(&self, from: IpAddr, to: IpAddr, quality: LinkQuality) {
            self.set_quality_of(from, to, quality);
        }
    }

    // Released as unwind safe, which a `parking_lot` lock does not imply.
    impl UnwindSafe for Hub {}
    impl RefUnwindSafe for Hub {}
    impl UnwindSafe for SimHost {}
    impl RefUnwindSafe for SimHost {}
    impl UnwindSafe for SimNetwork {}
    impl RefUnwindSafe for SimNetwork {}
    impl UnwindSafe for Wire {}
    impl RefUnwindSafe for Wire {}
}
