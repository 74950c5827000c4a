//! The messages that a coordinator's replica receives, and the requests that wait for its log.

use super::{PendingHeartbeat, kafka_members::PendingKafkaHeartbeat};
use crate::consumer_group::{
    classic,
    handle::{GroupOffsets, ResponseSlot},
    kafka,
    machine::SetStartPosition,
    offsets_log,
    progress::TopicProgress,
    self_assigning, transactions,
};
use highwater_protocol::{api, types::GroupName};
use std::sync::Arc;

/// Messages to a coordinator's replica on this node.
#[derive(Debug)]
pub(in crate::consumer_group) enum Request {
    Join(api::Join, ResponseSlot<api::Joined>),
    Heartbeat(api::Heartbeat, ResponseSlot<api::HeartbeatAnswer>),
    Leave(api::Leave, ResponseSlot<api::Done>),
    Start(api::Start, ResponseSlot<api::Started>),
    Commit(api::Commit, ResponseSlot<api::Committed>),
    Describe(GroupName, ResponseSlot<api::GroupDescription>),
    List(ResponseSlot<Vec<api::GroupSummary>>),
    /// Requests the progress of all groups, for metrics. The leader responds at once from its state, without a barrier.
    Progress(ResponseSlot<Vec<TopicProgress>>),
    /// Requests the leader's term and the state of all groups, without a barrier.
    ExportAll(ResponseSlot<(u64, Vec<api::GroupState>)>),
    Export(GroupName, ResponseSlot<api::GroupState>),
    SetStartPosition(SetStartPosition, ResponseSlot<api::Done>),
    ReadOffsetsLog(offsets_log::Read),
    Reset(api::ResetGroup, ResponseSlot<api::Done>),
    RestoreOffsets(api::RestoreOffsets, ResponseSlot<api::Done>),
    MirrorOffsets(api::MirrorOffsets, ResponseSlot<api::Committed>),
    Delete(GroupName, ResponseSlot<api::Done>),
    DeleteOffsets(api::DeleteOffsets, ResponseSlot<api::Done>),
    /// A request of a member that speaks Kafka's classic protocol.
    Classic(classic::Request),
    Kafka(kafka::Request),
    SelfAssigning(self_assigning::Request),
    Transaction(transactions::Request),
    /// A request of a client that presented a TLS certificate, wrapped with the name in that certificate.
    Authenticated(Arc<str>, Box<Self>),
    TopicsChanged,
    /// Removes groups that have been unused for `retention_ms` at `now_ms`, in milliseconds since 1970.
    DeleteIdleGroups {
        now_ms: u64,
        retention_ms: u64,
    },
    /// Forgets the producers that have been idle since `before_ms`, in milliseconds since 1970.
    ForgetProducers {
        before_ms: u64,
    },
}

/// A request waiting for a command or a barrier of this coordinator.
pub(in crate::consumer_group) enum PendingRequest {
    Join(ResponseSlot<api::Joined>),
    Done(ResponseSlot<api::Done>),
    Start(ResponseSlot<api::Started>),
    Commit(ResponseSlot<api::Committed>),
    /// A heartbeat, which is answered or parked once leadership is confirmed and any change that it reports is in the
    /// log.
    Heartbeat(PendingHeartbeat),
    /// A request to describe a group. It carries the group's Kafka members and the newest expired grant of locks,
    /// which the machine does not have.
    Describe(GroupName, Option<classic::GroupDescription>, u64, ResponseSlot<api::GroupDescription>),
    List(Vec<classic::GroupOverview>, ResponseSlot<Vec<api::GroupSummary>>),
    Export(GroupName, ResponseSlot<api::GroupState>),
    Lock(ResponseSlot<api::PartitionsLocked>),
    /// Carries the newest expired grant.
    CheckLocks(api::LockPartitions, u64, ResponseSlot<Option<api::PartitionsLocked>>),
    Read(api::ReadGroup, ResponseSlot<api::GroupRead>),
    CommitClassic(classic::Responder<api::Committed>),
    /// The commit of a member that the machine has, with the error for the case that it has lost a partition meanwhile.
    CommitKafka(classic::GroupError, classic::Responder<api::Committed>),
    KafkaHeartbeat(Box<PendingKafkaHeartbeat>),
    DescribeKafka(GroupName, ResponseSlot<Option<kafka::GroupDescription>>),
    LeaveClassic(Vec<Result<(), classic::GroupError>>, ResponseSlot<Vec<Result<(), classic::GroupError>>>),
    Offsets(GroupName, ResponseSlot<GroupOffsets>),
    /// A read beyond the end of the log of offsets, which is out of range if this replica still leads.
    BeyondOffsetsLog(ResponseSlot<offsets_log::Page>),
    Transaction(transactions::Pending),
    DescribeClassic(GroupName, Option<classic::GroupDescription>, ResponseSlot<Option<classic::GroupDescription>>),
    Overview(Vec<classic::GroupOverview>, ResponseSlot<Vec<classic::GroupOverview>>),
    /// This leader's proposal to update the coordinator's list of topics; proposed again if it is not applied.
    TopicUpdate,
    /// This leader's proposal to store or remove a group's roster.
    Roster(GroupName),
    /// A proposal for which no request waits, such as a member's expiry. Its outcome is ignored; timers propose it
    /// again if needed.
    Internal,
}
