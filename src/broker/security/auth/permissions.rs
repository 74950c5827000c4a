//! The classes of requests that a listener accepts or rejects as a whole, whatever its clients' ACLs.

use highwater_protocol::api::Kind;

/// A permission that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// To see the cluster, its topics, offsets and consumer groups.
    Describe,
    /// To consume records, alone, in a consumer group or from a work queue.
    Read,
    /// To produce records.
    Write,
    /// To change shared state: topics, the offsets of entire consumer groups, leaderships, nodes, placement.
    Manage,
}

impl Permission {
    /// Returns the permission that a request of this kind requires; `None` for the handshake, and for responses, which
    /// are rejected as requests.
    pub const fn required_for(kind: Kind) -> Option<Self> {
        use Kind as K;
        match kind {
            K::Metadata | K::ClusterStatus | K::ListOffsets => Some(Self::Describe),
            K::DescribeHealth | K::SafeToStop | K::ListMoves => Some(Self::Describe),
            K::ReadClocks | K::ReadStatistics => Some(Self::Describe),
            K::DescribeStorage => Some(Self::Describe),
            K::StartScrub | K::SetThrottle | K::FinalizeUpgrade => Some(Self::Manage),
            K::StorageReport | K::UpgradeStatus | K::Clocks | K::Statistics => None,
            K::ListClients => Some(Self::Describe),
            K::ReadActivity | K::ReadTopicSizes | K::InspectTopic => Some(Self::Describe),
            K::CloseConnections => Some(Self::Manage),
            K::ClientList | K::Activity | K::TopicSizes | K::TopicInspection | K::ConnectionsClosed => None,
            K::LogIn | K::LoginChallenge | K::LoggedIn | K::RefreshToken => None,
            K::DescribeSecurity | K::ListUsers | K::ListAcls | K::ListQuotas | K::ExplainAccess => Some(Self::Describe),
            K::TraceAccess | K::ListStorageQuotas => Some(Self::Describe),
            K::AccessTrace | K::StorageQuotaList => None,
            K::AlterMirror | K::MirrorOffsets | K::RestoreCluster => Some(Self::Manage),
            K::DescribeMirrors | K::ReadMirrorSource | K::DescribeArchive => Some(Self::Describe),
            K::CompareMirror => Some(Self::Read),
            K::MirrorPlan | K::MirrorList | K::MirrorSource | K::MirrorComparison => None,
            K::ArchiveDescription | K::ClusterRestore => None,
            K::PatchTopic => Some(Self::Manage),
            K::AlterSecurity => Some(Self::Manage),
            K::SecurityDescription | K::UserList | K::AclList | K::QuotaList | K::AccessExplanation => None,
            K::OpenReplyDestination | K::ReceiveReplies | K::CloseReplyDestination => Some(Self::Read),
            K::SendReply => Some(Self::Write),
            K::ReplyDestinationOpened | K::ReceivedReplies => None,
            K::FindGroup | K::ListGroups | K::DescribeGroup | K::DescribeQueue => Some(Self::Describe),
            K::Fetch | K::Subscribe | K::Grant | K::Unsubscribe | K::Acquire | K::Settle | K::Renew => Some(Self::Read),
            K::Join | K::Heartbeat | K::Leave | K::Commit | K::Start => Some(Self::Read),
            K::Produce | K::InitProducer => Some(Self::Write),
            K::CreateTopic | K::AlterTopic | K::DeleteTopic | K::DeleteRecords | K::PurgeQueue => Some(Self::Manage),
            K::ResetGroup | K::DeleteGroup | K::DeleteOffsets | K::TransferLeader => Some(Self::Manage),
            K::PlanChange | K::ApplyChange | K::AlterMoves => Some(Self::Manage),
            K::RestoreRecords | K::RestoreQueue | K::RestoreOffsets | K::ValidateTopic => Some(Self::Manage),
            K::RecordsRestored => None,
            K::RegisterMember | K::CommitUnfenced | K::LockPartitions | K::UnlockPartitions => Some(Self::Read),
            K::ReadGroup => Some(Self::Describe),
            K::ConfigureGroup => Some(Self::Manage),
            K::GroupRead | K::PartitionsLocked => None,
            K::PlanRepair | K::Repair => Some(Self::Manage),
            K::InitTransactions | K::EnlistPartitions | K::CommitInTransaction | K::EndTransaction => Some(Self::Write),
            K::SettleInTransaction => Some(Self::Read),
            K::ListTransactions | K::FindBlockingTransaction => Some(Self::Describe),
            K::TransactionEnded | K::TransactionList | K::BlockingTransaction => None,
            K::RepairPlan => None,
            K::Hello | K::Welcome | K::Refused | K::Done | K::MetadataAnswer | K::ClusterStatusAnswer => None,
            K::Produced | K::ProducerReady | K::Fetched | K::Delivery | K::ListedOffsets | K::TopicCreated => None,
            K::GroupFound | K::Joined | K::HeartbeatAnswer | K::Committed | K::Started | K::GroupList => None,
            K::GroupDescription | K::Acquired | K::Settled | K::QueueDescription | K::Purged => None,
            K::HealthReport | K::StopVerdict | K::ChangePlan | K::ChangeAccepted | K::MoveList => None,
        }
    }
}
