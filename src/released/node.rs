//! Old paths of a node's parts.
//!
//! Each module here is re-exported by the module of the same name, and `group` by the crate's root. A state machine may
//! import only from its own parent module, so each `released_machine` reaches its `machine` module through that parent.

pub(crate) mod auth {
    pub use crate::auth::{AdmissionPolicy as Admission, Permission as Right};
}

pub(crate) mod broker {
    pub use crate::broker::AcquireResponse as Acquired;
}

pub(crate) mod classic {
    pub use crate::consumer_group::classic::{
        GroupDescription as Description, GroupError as Wrong, GroupOverview as Overview, JoinRequest as Join,
        JoinResponse as Joined, MemberDescription as Member, MemberIdentity as Who, SyncRequest as Sync,
        SyncResponse as Synced,
    };
}

pub(crate) mod clocks {
    pub use crate::peer::clocks::PeerClocks as Others;
}

pub(crate) mod consumer_group {
    pub use crate::consumer_group::{GroupListing as Listed, TopicProgress as Committed};

    pub(crate) mod released_machine {
        pub use crate::consumer_group::machine::{
            AssignedPartition as Assigned, OffsetAndMetadata as Committed, OpaqueBytes as Opaque,
            Reconcile as Reconciled, Rejection as Refusal, TopicInfo as TopicFacts,
            coordinator_index as coordinator_of,
        };
    }
}

pub(crate) mod controller {
    pub use crate::controller::{
        CommandOutput as Answer, ExecuteResponse as Executed, ReplicaHealth as Ailing, ReplicaProblem as Ailment,
        ReplicaProblem as ReplicaTrouble,
    };

    pub(crate) mod released_machine {
        pub use crate::controller::machine::{
            AllocateProducerIds as TakeProducerBlock, GroupPurpose as Purpose, RaiseFeatureLevel as RaiseLevel,
            Rejection as Refusal, VotersChanged as Swapped,
        };
    }
}

#[cfg(feature = "http")]
pub(crate) mod gateway {
    pub use crate::gateway::http as admin;
}

/// Consumer groups.
pub mod group {
    pub use crate::consumer_group::{ClusterView as Surroundings, GroupListing as Listed, Groups};

    /// Their replicated state.
    pub mod machine {
        pub use crate::consumer_group::machine::{CoordinatorMachine as HomeMachine, coordinator_index as home_of, *};
    }
}

pub(crate) mod metrics {
    pub use crate::metrics::{
        ConsumerGroupLabels as OfGroup, ListenerLabel as OfListener, MetricFamilies as Families,
        PeerStateLabel as PeerState, PoolLabel as Pool, ReasonLabel as Reason, TopicLabel as OfTopic,
    };
}

pub(crate) mod native {
    pub use crate::gateway::native::NativeListener as Native;
}

pub(crate) mod partition {
    pub use crate::partition::{
        ParkRequest as Park, PartitionContext as Around, ReadResult as Read, ResolvedOffset as Found,
        ServedBatch as Served, TailCache as TailLog, WakeReason as Why, Watermarks as Marks,
    };
    pub use crate::queue::{LeaseGrant as Grant, Watch};

    pub(crate) mod released_machine {
        pub use crate::partition::machine::CommandRejection as Refusal;
        pub use crate::queue::machine::{
            ATTACH_QUEUE, AttachQueue as Attach, DETACH_QUEUE, DeadLetterProducer as Burial, DeliveryState as State,
            DetachQueue as Detach, Failures, NewState as Became, OutcomeCounts as Counts, PendingRange as Dying,
            QueueCursor as Cursor, QueueEffect as Effect, RangeUpdate as Step, RecordChange as Change,
            SetDeadLetterProducer as BuryBy, UpdateRecords as Steps,
        };
    }
}

pub(crate) mod peer {
    pub use crate::peer::{PeerServer as Desk, ServiceHandler as Answer, ServiceHandler as Entries};

    /// The old path of `watermarks`.
    pub mod marks {
        pub use crate::peer::watermarks::{OffsetRange as Span, *};
    }
}

pub(crate) mod placement {
    pub use crate::controller::placement::NodeLoad as Load;
}

pub(crate) mod reconcile {
    pub use crate::controller::reconcile::ReconcileStep as Step;
}

pub(crate) mod replica {
    pub use crate::partition::{
        Waiter, Waiters as Parked, WakeAt, WakeReason as Why, WakeTarget as Doorman, Wakeup as Fired,
    };
    pub use crate::replica::{
        ActorAddress as Post, AppliedEntry as Entry, EntryAnnotation as Noted, EventQueue as Queue,
        ProposalSequence as Fence, RaftStatus as Status, ReplicaHandle as Keeper, ReplicaIdentity as Identity,
        ReplicaLogic as Domain,
    };
}

pub(crate) mod runtime {
    pub use crate::runtime::{
        LostResponse as Lost, PeerClient as Courier, PeerClientError as CourierError, PhaseTracker as Phases,
        catch_panic as guard, restart_on_panic as keep, run_critical as vital,
    };

    /// Returns a panic's message as an owned string.
    pub fn words(panic: &(dyn std::any::Any + Send)) -> String {
        crate::runtime::panic_message(panic).to_owned()
    }
}

pub(crate) mod session {
    pub use crate::broker::Broker as Ground;
    pub use crate::session::{FetchResponse as Polled, PushedDelivery as Push};
}
