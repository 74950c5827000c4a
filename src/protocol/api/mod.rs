//! Broker requests and responses, independent of the protocol that carries them, and their encoding in native frames.
//! Fields have one-letter names on the wire; the declared length of a list is never trusted for allocation.
//!
//! Record batches are not part of a message: they travel in the frame's body. Credit is the number of records and bytes
//! that a subscriber allows the node to push to it. A work queue leases single records to workers.

mod archive;
mod backup;
mod clients;
mod clocks;
mod cluster;
mod data;
mod error;
mod groups;
mod health;
mod login;
mod mirror_source;
mod mirrors;
mod moves;
mod presence;
mod queues;
mod repair;
mod replies;
mod security;
mod statistics;
mod storage;
mod times;
mod topics;
mod transactions;
mod upgrade;

pub use crate::types::mirror::{Binary, Divergence, HandOver, MirrorConfig, MirrorState};
pub use archive::*;
pub use backup::*;
pub use clients::*;
pub use clocks::*;
pub use cluster::*;
pub use data::*;
pub use error::*;
pub use groups::*;
pub use health::*;
pub use login::*;
pub use mirror_source::*;
pub use mirrors::*;
pub use moves::*;
pub use presence::*;
pub use queues::*;
pub use repair::*;
pub use replies::*;
pub use security::*;
pub use statistics::*;
pub use storage::*;
pub use topics::*;
pub use transactions::*;
pub use upgrade::*;

use bytes::{BufMut, BytesMut};
use serde::Serialize;

macro_rules! messages {
    ($($(#[$doc:meta])* $kind:ident = $n:literal),* $(,)?) => {
        /// Kind of a message, as a number in native frames. A number is never used again for another kind.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum Kind { $($(#[$doc])* $kind = $n),* }

        impl Kind {
            /// All kinds of message, in the order of their numbers.
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];
            /// Finds the kind with this number.
            pub fn from_u8(n: u8) -> Option<Self> {
                match n { $($n => Some(Self::$kind),)* _ => None }
            }
        }

        /// A decoded request or response, without its record batches.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Message { $($(#[$doc])* $kind($kind)),* }

        impl Message {
            /// Returns the `Kind` that identifies this message in a frame's header.
            pub fn kind(&self) -> Kind {
                match self { $(Self::$kind(_) => Kind::$kind),* }
            }
            /// Appends the message, encoded as MessagePack.
            pub fn encode(&self, out: &mut BytesMut) {
                let mut serializer = rmp_serde::Serializer::new(out.writer()).with_struct_map();
                match self { $(Self::$kind(head) => head.serialize(&mut serializer)),* }
                    .expect("encoding a message to memory cannot fail")
            }
            /// Decodes a message of this kind; the error describes why decoding failed.
            pub fn decode(kind: Kind, head: &[u8]) -> Result<Self, String> {
                let failed = |error| describe_decode_error(&error, head.len());
                match kind { $(Kind::$kind => crate::types::decode(head).map(Self::$kind).map_err(failed)),* }
            }
        }

        $(impl From<$kind> for Message {
            fn from(head: $kind) -> Self { Self::$kind(head) }
        })*
    };
}

impl Kind {
    /// Returns the feature level that a node needs for requests of this kind. An older node closes the connection on
    /// them.
    pub fn feature_level(self) -> u32 {
        match self {
            Self::DescribeHealth | Self::SafeToStop => HEALTH_REPORTS_SINCE,
            Self::PlanChange | Self::ApplyChange | Self::ListMoves | Self::AlterMoves => MOVES_SINCE,
            Self::DescribeStorage | Self::StartScrub | Self::SetThrottle => STORAGE_REPORTS_SINCE,
            Self::ReadClocks => CLOCKS_SINCE,
            Self::ReadStatistics => STATISTICS_SINCE,
            Self::ReadActivity | Self::ReadTopicSizes | Self::InspectTopic => ACTIVITY_SINCE,
            Self::CloseConnections => CLOSE_CONNECTIONS_SINCE,
            Self::LogIn | Self::RefreshToken => SECURITY_SINCE,
            Self::RestoreRecords | Self::RestoreQueue | Self::RestoreOffsets | Self::ValidateTopic => RESTORE_SINCE,
            Self::PlanRepair | Self::Repair => REPAIR_SINCE,
            Self::OpenReplyDestination | Self::CloseReplyDestination => REPLIES_SINCE,
            Self::ReceiveReplies | Self::SendReply => REPLIES_SINCE,
            Self::AlterSecurity | Self::DescribeSecurity | Self::ListUsers => SECURITY_SINCE,
            Self::ListAcls | Self::ListQuotas | Self::ExplainAccess => SECURITY_SINCE,
            Self::ListClients => SECURITY_SINCE,
            Self::TraceAccess => ACCESS_TRACES_SINCE,
            Self::ListStorageQuotas => crate::limits::STORAGE_QUOTAS_SINCE,
            Self::AlterMirror | Self::DescribeMirrors | Self::MirrorOffsets => crate::limits::MIRRORS_SINCE,
            Self::ReadMirrorSource | Self::CompareMirror => crate::limits::MIRRORS_SINCE,
            Self::DescribeArchive | Self::RestoreCluster => crate::limits::ARCHIVE_SINCE,
            Self::PatchTopic => TOPIC_PATCHES_SINCE,
            Self::RegisterMember | Self::ReadGroup | Self::ConfigureGroup => SELF_ASSIGNMENT_SINCE,
            Self::CommitUnfenced | Self::LockPartitions | Self::UnlockPartitions => SELF_ASSIGNMENT_SINCE,
            Self::InitTransactions | Self::EnlistPartitions | Self::CommitInTransaction => TRANSACTIONS_SINCE,
            Self::SettleInTransaction => TRANSACTIONS_SINCE,
            Self::EndTransaction | Self::ListTransactions | Self::FindBlockingTransaction => TRANSACTIONS_SINCE,
            _ => 0,
        }
    }
}

/// Describes why a message of `len` bytes failed to decode.
fn describe_decode_error(error: &rmp_serde::decode::Error, len: usize) -> String {
    use rmp_serde::decode::Error;
    match error {
        // The decoder's messages for these are about I/O; with a slice the only cause is that it ends too early.
        Error::InvalidMarkerRead(_) | Error::InvalidDataRead(_) => {
            format!("unexpected end of message after {len} bytes")
        }
        error => error.to_string(),
    }
}

messages! {
    /// Error response to any request.
    Refused = 1,
    /// First message of a connection.
    Hello = 2,
    /// Response to `Hello`.
    Welcome = 3,
    /// Requests nodes, topics and leaders.
    Metadata = 4,
    /// Response to `Metadata`.
    MetadataAnswer = 5,
    /// Appends batches to a partition.
    Produce = 6,
    /// Response to `Produce`.
    Produced = 7,
    /// Long poll for records.
    Fetch = 8,
    /// Response to `Fetch`.
    Fetched = 9,
    /// Resolves positions (earliest, latest, a time or an offset) to offsets.
    ListOffsets = 10,
    /// Response to `ListOffsets`.
    ListedOffsets = 11,
    /// Requests a new producer id.
    InitProducer = 12,
    /// Response to `InitProducer`.
    ProducerReady = 13,
    /// Starts a push subscription on this stream.
    Subscribe = 14,
    /// Records pushed to a subscriber, within the credit that it granted.
    Delivery = 15,
    /// Adds credit to a subscription.
    Grant = 16,
    /// Ends a subscription; acknowledged with `Done` after the last delivery.
    Unsubscribe = 17,
    /// Response to a request that returns nothing.
    Done = 18,
    /// Creates a topic.
    CreateTopic = 19,
    /// Response to `CreateTopic`.
    TopicCreated = 20,
    /// Deletes a topic.
    DeleteTopic = 21,
    /// Changes a topic's settings.
    AlterTopic = 22,
    /// Requests the coordinator of a consumer group.
    FindGroup = 23,
    /// Response to `FindGroup`.
    GroupFound = 24,
    /// Joins a consumer group, or changes the subscription of a member.
    Join = 25,
    /// Response to `Join`.
    Joined = 26,
    /// Keeps a member's session alive; the response is sent when its assignment changes, or its wait times out.
    Heartbeat = 27,
    /// Response to `Heartbeat`.
    HeartbeatAnswer = 28,
    /// Removes a member from its consumer group.
    Leave = 29,
    /// Commits offsets of a consumer group.
    Commit = 30,
    /// Response to `Commit`.
    Committed = 31,
    /// Requests the list of consumer groups.
    ListGroups = 32,
    /// Response to `ListGroups`.
    GroupList = 33,
    /// Requests the description of a consumer group.
    DescribeGroup = 34,
    /// Response to `DescribeGroup`.
    GroupDescription = 35,
    /// Moves the committed offsets of a consumer group without members.
    ResetGroup = 36,
    /// Deletes a consumer group without members.
    DeleteGroup = 37,
    /// Requests the state of the cluster.
    ClusterStatus = 38,
    /// Response to `ClusterStatus`.
    ClusterStatusAnswer = 39,
    /// Transfers a partition's leadership to another node.
    TransferLeader = 40,
    /// Sets the offsets at which a consumer group starts in partitions without a committed offset.
    Start = 41,
    /// Response to `Start`.
    Started = 42,
    /// Requests records of a work queue.
    Acquire = 43,
    /// Response to `Acquire`.
    Acquired = 44,
    /// Reports a worker's verdicts (such as processed, failed or rejected) on records of a work queue.
    Settle = 45,
    /// Response to `Settle` and `Renew`.
    Settled = 46,
    /// Renews the leases of records that a worker still has.
    Renew = 47,
    /// Requests the state of a work queue.
    DescribeQueue = 48,
    /// Response to `DescribeQueue`.
    QueueDescription = 49,
    /// Removes records from a work queue at an operator's request.
    PurgeQueue = 50,
    /// Response to `PurgeQueue`.
    Purged = 51,
    /// Deletes the oldest records of a partition.
    DeleteRecords = 60,
    /// Deletes committed offsets of a consumer group.
    DeleteOffsets = 61,
    /// Requests the health of nodes and Raft groups.
    DescribeHealth = 70,
    /// Response to `DescribeHealth`.
    HealthReport = 71,
    /// Asks whether a node may stop now.
    SafeToStop = 72,
    /// Response to `SafeToStop`.
    StopVerdict = 73,
    /// Requests the plan for a change to the cluster's nodes or to the placement of replicas.
    PlanChange = 80,
    /// Response to `PlanChange`.
    ChangePlan = 81,
    /// Starts the moves of a plan.
    ApplyChange = 82,
    /// Response to `ApplyChange` and `AlterMoves`.
    ChangeAccepted = 83,
    /// Requests the running moves of replicas.
    ListMoves = 84,
    /// Response to `ListMoves`.
    MoveList = 85,
    /// Cancels running moves, or changes their throttle.
    AlterMoves = 86,
    /// Requests the state of a node's storage.
    DescribeStorage = 90,
    /// Response to `DescribeStorage` and `StartScrub`.
    StorageReport = 91,
    /// Makes a node verify all its data now.
    StartScrub = 92,
    /// Sets the cluster's catch-up throttle.
    SetThrottle = 93,
    /// Finalizes the cluster's upgrade.
    FinalizeUpgrade = 94,
    /// Response to `FinalizeUpgrade`.
    UpgradeStatus = 95,
    /// Requests the Raft groups without a reachable majority, and their surviving replicas.
    PlanRepair = 100,
    /// Response to `PlanRepair`.
    RepairPlan = 101,
    /// Restarts the Raft groups of a plan from their surviving replicas.
    Repair = 102,
    /// Stores batches of a backup at their offsets.
    RestoreRecords = 110,
    /// Response to `RestoreRecords`.
    RecordsRestored = 111,
    /// Sets the position of a work queue from a backup.
    RestoreQueue = 112,
    /// Sets the offsets of a consumer group from a backup.
    RestoreOffsets = 113,
    /// Checks the creation or change of a topic without carrying it out.
    ValidateTopic = 114,
    /// Requests the wall clocks of the nodes.
    ReadClocks = 120,
    /// Response to `ReadClocks`.
    Clocks = 121,
    /// Creates a reply destination.
    OpenReplyDestination = 125,
    /// Response to `OpenReplyDestination`.
    ReplyDestinationOpened = 126,
    /// Long poll for the replies in a destination.
    ReceiveReplies = 127,
    /// Response to `ReceiveReplies`.
    ReceivedReplies = 128,
    /// Sends a reply to a destination on any node.
    SendReply = 129,
    /// Deletes a reply destination.
    CloseReplyDestination = 130,
    /// Changes users, tokens, ACLs, quotas or the security mode.
    AlterSecurity = 140,
    /// Requests the security mode and the caller's identity.
    DescribeSecurity = 141,
    /// Response to `DescribeSecurity`.
    SecurityDescription = 142,
    /// Requests the users and their tokens.
    ListUsers = 143,
    /// Response to `ListUsers`.
    UserList = 144,
    /// Requests ACLs.
    ListAcls = 145,
    /// Response to `ListAcls`.
    AclList = 146,
    /// Requests the quotas.
    ListQuotas = 147,
    /// Response to `ListQuotas`.
    QuotaList = 148,
    /// Asks how the ACLs decide an operation.
    ExplainAccess = 149,
    /// Response to `ExplainAccess`.
    AccessExplanation = 150,
    /// Asks which rights the decision of an operation depends on.
    TraceAccess = 151,
    /// Response to `TraceAccess`.
    AccessTrace = 152,
    /// Requests the quotas of partitions and stored bytes, with their use.
    ListStorageQuotas = 153,
    /// Response to `ListStorageQuotas`.
    StorageQuotaList = 154,
    /// Changes a topic's settings, and single options of its queues.
    PatchTopic = 155,
    /// Starts or continues a SASL exchange, before `Hello`.
    LogIn = 170,
    /// Response to `LogIn` if the exchange continues.
    LoginChallenge = 171,
    /// Response to the last `LogIn` of an exchange, and to `RefreshToken`.
    LoggedIn = 172,
    /// Replaces the token of a connection.
    RefreshToken = 173,
    /// Requests the clients that are connected to a node.
    ListClients = 180,
    /// Response to `ListClients`.
    ClientList = 181,
    /// Requests the counters of a node.
    ReadStatistics = 182,
    /// Response to `ReadStatistics`.
    Statistics = 183,
    /// Requests the recent traffic of a node's topics and work queues.
    ReadActivity = 184,
    /// Response to `ReadActivity`.
    Activity = 185,
    /// Requests the size of each topic on a node.
    ReadTopicSizes = 186,
    /// Response to `ReadTopicSizes`.
    TopicSizes = 187,
    /// Requests a topic's effective settings and its consumer groups.
    InspectTopic = 188,
    /// Response to `InspectTopic`.
    TopicInspection = 189,
    /// Closes connections of clients to a node.
    CloseConnections = 190,
    /// Response to `CloseConnections`.
    ConnectionsClosed = 191,
    /// Adds a member that assigns partitions to itself to a consumer group.
    RegisterMember = 200,
    /// Requests the settings, clients or offsets of a consumer group.
    ReadGroup = 201,
    /// Response to `ReadGroup`.
    GroupRead = 202,
    /// Replaces the settings of a consumer group.
    ConfigureGroup = 203,
    /// Commits offsets for members that assign partitions to themselves.
    CommitUnfenced = 204,
    /// Acquires or renews locks on partitions within a consumer group.
    LockPartitions = 205,
    /// Response to `LockPartitions`.
    PartitionsLocked = 206,
    /// Releases locks on partitions.
    UnlockPartitions = 207,
    /// Reports verdicts on records of a work queue as a part of a transaction.
    SettleInTransaction = 210,
    /// Changes a mirror, or checks a change.
    AlterMirror = 220,
    /// Response to `AlterMirror`.
    MirrorPlan = 221,
    /// Requests the mirrors, with the partitions that a node leads.
    DescribeMirrors = 222,
    /// Response to `DescribeMirrors`.
    MirrorList = 223,
    /// Requests what a mirror needs to know of its source as a whole.
    ReadMirrorSource = 224,
    /// Response to `ReadMirrorSource`.
    MirrorSource = 225,
    /// Compares mirrored partitions with those of the source.
    CompareMirror = 226,
    /// Response to `CompareMirror`.
    MirrorComparison = 227,
    /// Sets the offsets of a consumer group to those at the source of a mirror.
    MirrorOffsets = 228,
    /// Requests the local and the archived size of a topic's partitions.
    DescribeArchive = 229,
    /// Response to `DescribeArchive`.
    ArchiveDescription = 230,
    /// Requests a step in the restore of a cluster from the bucket.
    RestoreCluster = 231,
    /// Response to `RestoreCluster`.
    ClusterRestore = 232,
    /// Starts a producer of transactions.
    InitTransactions = 240,
    /// Adds partitions to a transaction.
    EnlistPartitions = 241,
    /// Commits offsets as a part of a transaction.
    CommitInTransaction = 242,
    /// Commits or aborts a transaction.
    EndTransaction = 243,
    /// Response to `EndTransaction`.
    TransactionEnded = 244,
    /// Requests transactional ids and the state of their transactions.
    ListTransactions = 245,
    /// Response to `ListTransactions`.
    TransactionList = 246,
    /// Requests the open transaction that holds back the readers of a partition.
    FindBlockingTransaction = 247,
    /// Response to `FindBlockingTransaction`.
    BlockingTransaction = 248,
}
