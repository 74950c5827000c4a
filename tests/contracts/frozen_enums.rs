//! Released enums without `#[non_exhaustive]`. Programs match them without a wildcard, so they gain no variants.
//!
//! If this file stops compiling, do not extend its lists. Add a `config::Protocol` or a `client::ErrorCode` instead, or
//! put a new extensible type beside the frozen one.

use highwater::{advice, batch, client, config, embed, node, tls, types};

/// Matches each enum with exactly the listed variants.
macro_rules! frozen {
    ($($name:path: $($variant:ident),+;)*) => {$(
        const _: () = {
            type Frozen = $name;
            let _: fn(Frozen) = |value| match value {
                $(Frozen::$variant { .. })|+ => {}
            };
        };
    )*};
}

frozen! {
    client::ConnectError: NoBootstrap, Unreachable, Setup;
    client::RequestError: Refused, Unreachable, TimedOut, Unexpected, Closed;
    client::LookupError: UnknownTopic, Unreachable;
    client::SendError: Lookup, UnknownPartition, Record, TooLarge, Closed;
    client::ProduceError: Refused, TimedOut, OutcomeUnknown, Offline, Batch, Closed;
    client::ConsumeError: Lookup, UnknownPartition, OutOfRange, Damaged, Refused, Group, Request, NotAssigned, NoGroup,
        Closed;
    client::AdminError: Lookup, Request, NoLeader, Partition;
    client::Code: BadRequest, UnsupportedVersion, NotLeader, NotReady, UnknownTopic, UnknownPartition, TopicExists,
        BadName, OffsetOutOfRange, BatchTooLarge, BadBatch, OutOfOrderSequence, ProducerFenced, UnknownProducer,
        Overloaded, NoQuorum, TimedOut, UnknownGroup, UnknownMember, StaleGeneration, GroupNotEmpty, Unsupported,
        BadSetting, ShuttingDown, Offline, DiskFull, Internal, Denied, NotCoordinator, OutcomeUnknown;
    client::GroupKind: Offset, Lease;
    client::ReplicaState: Learner, Ready, Faulty, Failed, Mending, Other;
    client::Stage: Unborn, Fresh, Leased, Failed, Dying, Settled;
    client::consumer::OutOfRange: Earliest, Latest, Error;

    config::ListenerKind: Native, Http, Kafka;

    types::AckLevel: None, Leader, Quorum;
    types::NameError: Empty, TooLong, Character, Reserved;
    types::Position: Earliest, Latest, Offset, Time;
    types::QueueMode: Any, Keyed, Exclusive, Failover, Schedule;

    node::NodeError: Directory, Log, Replica, Storage, Identity, Network, Listen, OtherConfig, OtherCluster, Refused,
        Threads;

    embed::PublishError: Full, Send, Produce, Ended;

    advice::Reaction: Retry, Refresh, Reject, Stop;

    batch::Compression: None, Lz4, Zstd;

    tls::ClientCertificates: Ignored, Required;
}
