//! Aliases of renamed items, for programs written against earlier releases.
//!
//! Promised is what clients, embedded nodes and the test kit are used with. The parts that a node is built from (actors, handles of
//! replicas, gateways) are hidden from the documentation, and change freely.

#[cfg(feature = "node")]
pub use crate::consumer_group as group;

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

#[cfg(feature = "node")]
pub(crate) mod peer {
    pub use crate::peer::ServiceHandler as Answer;
}

#[cfg(feature = "node")]
pub(crate) mod replica {
    pub use crate::replica::ReplicaIdentity as Identity;
}

#[cfg(test)]
mod tests {
    use crate::{client::Code, limits};

    #[test]
    fn names_of_earlier_releases_mean_what_they_meant() {
        assert!(matches!(Code::from(29), Code::NotHome));
        assert_eq!(limits::CONNECTIONS_MAX, 10_000);
        assert_eq!((limits::HOME_GROUPS, limits::GROUPS_PER_HOME_MAX), (16, 10_000));
        let _: Option<(crate::group::Groups, crate::peer::Answer, crate::replica::Identity)> = None;
    }
}
