//! Identifier types. Each id is a number that is never reused for another thing.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $format:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }
    };
}

id!(
    /// A node's id, set in its config. All nodes, seed nodes included, are numbered from 1 and below 2^16.
    NodeId(u32),
    "{}"
);
id!(
    /// A Raft group's id: 0 is the controller, 1–16 are the coordinators of consumer groups, 1,024 and above are
    /// partitions.
    GroupId(u64),
    "{}"
);
id!(
    /// A replica's id within its Raft group (openraft's `NodeId`). The controller assigns it; a recreated replica gets
    /// a new id.
    ReplicaId(u64),
    "{}"
);
id!(
    /// A data directory's id, drawn at random at the first start and stored. If a node's id changes, all replicas that
    /// it had are lost.
    DirectoryId(u64),
    "{:016x}"
);
id!(
    /// The id of one run of a node's process, drawn at random at each start. A new id tells peers that the previous
    /// process is dead.
    BootId(u64),
    "{:016x}"
);
