//! The hidden modules of a node's parts, with the old names of their items.

#[doc(hidden)]
pub use highwater_broker::{health, queue, quota, transaction};
#[doc(hidden)]
pub use highwater_gateway::routing;
#[doc(hidden)]
pub use highwater_raft::sabotage;

#[doc(hidden)]
pub mod auth {
    pub use highwater_broker::security::auth::*;
    pub use highwater_broker::security::auth::{AdmissionPolicy as Admission, Permission as Right};
}

#[doc(hidden)]
pub mod broker {
    pub use super::consumer_group::classic;
    pub use highwater_broker::operations::AcquireResponse as Acquired;
    pub use highwater_broker::operations::*;
}

#[doc(hidden)]
pub mod consumer_group {
    pub use highwater_broker::consumer_group::*;
    pub use highwater_broker::consumer_group::{GroupListing as Listed, TopicProgress as Committed};

    pub mod classic {
        pub use highwater_broker::consumer_group::classic::*;
        pub use highwater_broker::consumer_group::classic::{
            GroupDescription as Description, GroupError as Wrong, GroupOverview as Overview, JoinRequest as Join,
            JoinResponse as Joined, MemberDescription as Member, MemberIdentity as Who, SyncRequest as Sync,
            SyncResponse as Synced,
        };
    }

    pub mod machine {
        pub use highwater_broker::consumer_group::machine::*;
        pub use highwater_broker::consumer_group::machine::{
            AssignedPartition as Assigned, OffsetAndMetadata as Committed, OpaqueBytes as Opaque,
            Reconcile as Reconciled, Rejection as Refusal, TopicInfo as TopicFacts,
            coordinator_index as coordinator_of,
        };
    }
}

#[doc(hidden)]
pub mod controller {
    pub use highwater_broker::controller::*;
    pub use highwater_broker::controller::{
        CommandOutput as Answer, ExecuteResponse as Executed, ReplicaHealth as Ailing, ReplicaProblem as Ailment,
        ReplicaProblem as ReplicaTrouble,
    };

    pub mod machine {
        pub use highwater_broker::controller::machine::*;
        pub use highwater_broker::controller::machine::{
            AllocateProducerIds as TakeProducerBlock, GroupPurpose as Purpose, RaiseFeatureLevel as RaiseLevel,
            Rejection as Refusal, VotersChanged as Swapped,
        };
    }

    pub mod placement {
        pub use highwater_broker::controller::placement::NodeLoad as Load;
        pub use highwater_broker::controller::placement::*;
    }

    pub mod reconcile {
        pub use highwater_broker::controller::reconcile::ReconcileStep as Step;
        pub use highwater_broker::controller::reconcile::*;
    }
}

#[doc(hidden)]
pub mod gateway {
    #[cfg(feature = "http")]
    pub use highwater_gateway::http as admin;
    pub use highwater_gateway::*;

    pub mod native {
        pub use highwater_gateway::native::NativeListener as Native;
        pub use highwater_gateway::native::*;
    }
}

#[doc(hidden)]
pub mod group {
    pub use highwater_broker::consumer_group::{ClusterView as Surroundings, GroupListing as Listed, Groups};

    /// Their replicated state.
    pub mod machine {
        pub use super::super::consumer_group::machine::{
            CoordinatorMachine as HomeMachine, coordinator_index as home_of, *,
        };
    }
}

#[doc(hidden)]
pub mod metrics {
    pub use highwater_broker::metrics::*;
    pub use highwater_broker::metrics::{
        ConsumerGroupLabels as OfGroup, ListenerLabel as OfListener, MetricFamilies as Families,
        PeerStateLabel as PeerState, PoolLabel as Pool, ReasonLabel as Reason, TopicLabel as OfTopic,
    };
}

#[doc(hidden)]
pub mod partition {
    pub use highwater_broker::partition::*;
    pub use highwater_broker::partition::{
        ParkRequest as Park, PartitionContext as Around, ReadResult as Read, ResolvedOffset as Found,
        ServedBatch as Served, TailCache as TailLog, WakeReason as Why, Watermarks as Marks,
    };
    pub use highwater_broker::queue::{LeaseGrant as Grant, Watch};

    pub mod machine {
        pub use highwater_broker::partition::machine::CommandRejection as Refusal;
        pub use highwater_broker::partition::machine::*;
        pub use highwater_broker::queue::machine::{
            ATTACH_QUEUE, AttachQueue as Attach, DETACH_QUEUE, DeadLetterProducer as Burial, DeliveryState as State,
            DetachQueue as Detach, Failures, NewState as Became, OutcomeCounts as Counts, PendingRange as Dying,
            QueueCursor as Cursor, QueueEffect as Effect, RangeUpdate as Step, RecordChange as Change,
            SetDeadLetterProducer as BuryBy, UpdateRecords as Steps,
        };
    }
}

#[doc(hidden)]
pub mod peer {
    pub use highwater_broker::peer::*;
    pub use highwater_broker::peer::{PeerServer as Desk, ServiceHandler as Answer, ServiceHandler as Entries};

    /// The old path of `watermarks`.
    pub mod marks {
        pub use highwater_broker::peer::watermarks::{OffsetRange as Span, *};
    }

    pub mod clocks {
        pub use highwater_broker::peer::clocks::PeerClocks as Others;
        pub use highwater_broker::peer::clocks::*;
    }
}

#[doc(hidden)]
pub mod replica {
    pub use highwater_broker::partition::{
        Waiter, Waiters as Parked, WakeAt, WakeReason as Why, WakeTarget as Doorman, Wakeup as Fired,
    };
    pub use highwater_broker::replica::*;
    pub use highwater_broker::replica::{
        ActorAddress as Post, AppliedEntry as Entry, EntryAnnotation as Noted, EventQueue as Queue,
        ProposalSequence as Fence, RaftStatus as Status, ReplicaHandle as Keeper, ReplicaIdentity as Identity,
        ReplicaLogic as Domain,
    };
}

#[doc(hidden)]
pub mod runtime {
    pub use highwater_broker::runtime::*;
    pub use highwater_broker::runtime::{
        LostResponse as Lost, PeerClient as Courier, PeerClientError as CourierError, PhaseTracker as Phases,
        catch_panic as guard, restart_on_panic as keep, run_critical as vital,
    };

    /// Returns a panic's message as an owned string.
    pub fn words(panic: &(dyn std::any::Any + Send)) -> String {
        highwater_broker::runtime::panic_message(panic).to_owned()
    }
}

#[doc(hidden)]
pub mod session {
    pub use highwater_broker::Broker as Ground;
    pub use highwater_broker::session::*;
    pub use highwater_broker::session::{FetchResponse as Polled, PushedDelivery as Push};
}
