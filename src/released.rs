//! Aliases of renamed items, for programs written against earlier releases.
//!
//! Promised is what clients, embedded nodes and the test kit are used with. The parts that a node is built from
//! (actors, handles of replicas, gateways) are hidden from the documentation: renamed types keep their old paths, and
//! all else changes freely.

impl crate::api::Code {
    #[doc(hidden)]
    #[allow(non_upper_case_globals, reason = "it was a variant")]
    pub const NotHome: Self = Self::NotCoordinator;
}

pub(crate) mod wire {
    pub use crate::api::*;
}

pub(crate) mod limits {
    pub use crate::limits::{
        CONNECTIONS_DEFAULT as CONNECTIONS_MAX, COORDINATORS_MAX as HOME_GROUPS,
        GROUPS_PER_COORDINATOR_MAX as GROUPS_PER_HOME_MAX,
    };
}

/// Old paths of a node's parts. Each module here is re-exported by the module of the same name, `group` by the crate's
/// root.
#[cfg(feature = "node-core")]
pub(crate) mod node {
    pub(crate) mod controller {
        pub use crate::controller::{ReplicaHealth as Ailing, ReplicaProblem as Ailment};
    }
    pub(crate) mod gateway {
        #[cfg(feature = "http")]
        pub use crate::gateway::http as admin;
    }
    /// Consumer groups.
    pub mod group {
        pub use crate::consumer_group::{ClusterView as Surroundings, GroupListing, Groups};
        /// Their replicated state.
        pub mod machine {
            pub use crate::consumer_group::machine::{
                CoordinatorMachine as HomeMachine, coordinator_index as home_of, *,
            };
        }
    }
    pub(crate) mod partition {
        pub use crate::partition::PartitionContext as Around;
    }
    pub(crate) mod peer {
        pub use crate::peer::{PeerServer as Desk, ServiceHandler as Answer, ServiceHandler as Entries};
    }
    pub(crate) mod replica {
        pub use crate::partition::{
            Waiter, Waiters as Parked, WakeAt, WakeReason, WakeTarget as Doorman, Wakeup as Fired,
        };
        pub use crate::replica::{ActorAddress as Post, EventQueue as Queue, ProposalSequence as Fence};
        pub use crate::replica::{ReplicaHandle as Keeper, ReplicaIdentity as Identity, ReplicaLogic as Domain};
    }
    pub(crate) mod runtime {
        pub use crate::runtime::{PeerClient as Courier, PeerClientError as CourierError};
    }
    pub(crate) mod session {
        pub use crate::broker::Broker as Ground;
    }
}

#[cfg(test)]
mod tests {
    use crate::{client::Code, limits};

    #[test]
    fn names_of_earlier_releases_mean_what_they_meant() {
        assert!(matches!(Code::from(29), Code::NotHome));
        assert_eq!(limits::CONNECTIONS_MAX, 10_000);
        assert_eq!((limits::HOME_GROUPS, limits::GROUPS_PER_HOME_MAX), (16, 10_000));
    }

    #[test]
    #[expect(unused_imports, reason = "that the paths resolve is what is tested")]
    fn paths_of_earlier_releases_resolve() {
        use crate::{
            controller::{Ailing, Ailment},
            gateway::admin::Admin,
            group::{
                Groups, Surroundings,
                machine::{HomeMachine, Join, home_of},
            },
            partition::Around,
            peer::{Desk, Entries},
            replica::{
                Domain, Doorman, Fence, Fired, Identity, Keeper, Parked, Post, Queue, Waiter, WakeAt, WakeReason,
            },
            runtime::{Courier, CourierError},
            session::Ground,
        };
        use highwater_raft::{log::Group, testing::wire::Wire};
        let _ = (Wire::set_weather, Wire::set_weather_of, |group: Group| group.condemn("why"));
    }
}
