//! Sample messages, for the tests of frames and of authorization.

#![allow(clippy::unwrap_used, reason = "the samples are valid")]

mod parts;

use crate::{
    api::*,
    types::{AckLevel, Generation, NodeId, Position, ProducerId, dedup, security},
};
pub(super) use parts::*;

/// Returns one message of each kind with every field of its first release set.
pub fn samples() -> Vec<Message> {
    let name = || "orders".parse::<crate::types::TopicName>().unwrap();
    let group = || "billing".parse::<crate::types::GroupName>().unwrap();
    let member = || "m-1".parse::<crate::types::MemberId>().unwrap();
    let owned = OwnedPartition { topic: TOPIC, partition: 1, delivered_offset: 80 };
    let assigned = AssignedPartition {
        topic: TOPIC,
        name: name(),
        partition: 1,
        committed: Some(77),
        delivered_offset: 80,
        attempts: 2,
        assigned_generation: Generation(4),
    };
    let start = StartOffset { topic: TOPIC, partition: 1, offset: 70 };
    let topic = TopicMetadata {
        name: name(),
        id: TOPIC,
        replication_factor: 3,
        settings: vec![("retention.ms".into(), "1000".into())],
        partitions: vec![PartitionMetadata {
            leader: Some(NodeId(1)),
            leader_epoch: 4,
            replicas: vec![NodeId(1), NodeId(2)],
            offline: true,
            damaged: Vec::new(),
        }],
    };
    let status =
        NodeStatus { node: NodeId(1), address: "host:7420".into(), alive: true, leaders: 4, replicas: 12, full: false };

    vec![
        not_leader_error().into(),
        Hello { version_min: 1, version_max: 2, client_name: "test".into() }.into(),
        Welcome { version: 1, node: NodeId(2), cluster_id: 1 << 60, batch_bytes_max: 1 << 20, ..Welcome::default() }
            .into(),
        Metadata { topics: Some(vec![name()]), wait_ms: 750, last_change_count: 12 }.into(),
        MetadataAnswer {
            version: 12,
            nodes: vec![NodeAddress { node: NodeId(1), address: "host:7420".into() }],
            topics: vec![topic],
            change_count: 40,
            is_isolated: false,
        }
        .into(),
        Produce { topic: TOPIC, partition: 3, ack: AckLevel::Leader, timeout_ms: 500 }.into(),
        Produced {
            base_offset: Some(900),
            leader_epoch: 4,
            level: AckLevel::Quorum,
            quorum: 2,
            voters: 3,
            duplicate: true,
            throttled_ms: 0,
        }
        .into(),
        Fetch {
            is_copy: false,
            sequence: 0,
            wait_ms_max: 500,
            bytes_min: 1,
            records_min: 2,
            bytes_max: 1 << 20,
            partitions: vec![fetch_partition()],
            filter: String::new(),
            isolation: IsolationLevel::Unspecified,
        }
        .into(),
        Fetched {
            append_times: Vec::new(),
            start_offsets: Vec::new(),
            throttled_ms: 0,
            partitions: vec![
                fetched_partition(),
                FetchedPartition { error: Some(not_leader_error()), bytes: 0, ..fetched_partition() },
            ],
        }
        .into(),
        ListOffsets { partitions: vec![OffsetQuery { topic: TOPIC, partition: 1, position: Position::Time(-5) }] }
            .into(),
        ListedOffsets {
            partitions: vec![OffsetResult { error: Some(not_leader_error()), offset: 7, leader_epoch: 4 }],
        }
        .into(),
        InitProducer {}.into(),
        ProducerReady { producer: ProducerId(1 << 50), epoch: 3 }.into(),
        Subscribe {
            partitions: vec![fetch_partition()],
            records: 100,
            bytes: 1 << 20,
            filter: String::new(),
            accepts_gaps: false,
        }
        .into(),
        Delivery { partition: fetched_partition(), records: 7, throttled_ms: 0 }.into(),
        Grant { records: 10, bytes: 1000 }.into(),
        Unsubscribe { partitions: vec![(TOPIC, 2)] }.into(),
        Done {}.into(),
        CreateTopic {
            name: name(),
            id: None,
            partitions: 12,
            replication_factor: 3,
            settings: vec![("retention.ms".into(), "1000".into())],
        }
        .into(),
        TopicCreated { id: TOPIC, partitions: 12, replication_factor: 3 }.into(),
        DeleteTopic { name: name(), id: None }.into(),
        AlterTopic { name: name(), settings: vec![("retention.ms".into(), None)], partitions: 24 }.into(),
        FindGroup { group: group() }.into(),
        GroupFound { node: Some(NodeId(2)), address: "host:7420".into() }.into(),
        Join {
            group: group(),
            member: Some(member()),
            topics: vec![name()],
            session_timeout_ms: 10_000,
            kind: GroupKind::Lease,
            start: Some(Position::Earliest),
        }
        .into(),
        Joined { member: member(), session_timeout_ms: 9000, created: true, start: Position::Offset(5) }.into(),
        Heartbeat { group: group(), member: member(), generation: Generation(4), owned: vec![owned], wait_ms: 3000 }
            .into(),
        HeartbeatAnswer { generation: Generation(5), assigned: vec![assigned] }.into(),
        Leave { group: group(), member: member() }.into(),
        Commit {
            group: group(),
            member: Some(member()),
            generation: Generation(5),
            sequence: 6,
            offsets: vec![commit_offset()],
        }
        .into(),
        Committed { errors: vec![(0, not_leader_error())] }.into(),
        ListGroups {}.into(),
        GroupList {
            groups: vec![GroupSummary {
                group: group(),
                kind: GroupKind::Offset,
                members: 2,
                generation: Generation(5),
            }],
            unavailable_coordinators: vec![3],
        }
        .into(),
        DescribeGroup { group: group() }.into(),
        GroupDescription {
            kind: GroupKind::Offset,
            start: Position::Latest,
            generation: Generation(5),
            members: vec![(member(), vec![name()])],
            partitions: vec![GroupPartition {
                topic: TOPIC,
                name: "orders".into(),
                partition: 1,
                committed: Some(77),
                member: Some(member()),
                lag_ms: None,
                metadata: String::new(),
            }],
            uncommitted_start: None,
            kafka_members: Vec::new(),
            clients: Vec::new(),
        }
        .into(),
        ResetGroup { group: group(), offsets: vec![commit_offset()] }.into(),
        DeleteGroup { group: group() }.into(),
        ClusterStatus {}.into(),
        ClusterStatusAnswer {
            name: "prod".into(),
            cluster_id: 1 << 60,
            controller: Some(NodeId(1)),
            nodes: vec![status],
            topics: 3,
            partitions: 36,
            leaderless: 1,
            offline: 2,
            replicas: vec![ReplicaStatus {
                group: 1_030,
                topic: Some(name()),
                partition: 6,
                node: NodeId(3),
                replica: 65_600,
                state: ReplicaState::Learner,
            }],
        }
        .into(),
        TransferLeader { topic: TOPIC, partition: 1, target: NodeId(2) }.into(),
        Start { group: group(), member: member(), generation: Generation(4), offsets: vec![start] }.into(),
        Started { offsets: vec![start] }.into(),
        Acquire {
            group: group(),
            partitions: vec![(TOPIC, 2)],
            records_max: 10,
            bytes_max: 1 << 20,
            wait_ms: 500,
            options: AcquireOptions::default(),
        }
        .into(),
        Acquired {
            throttled_ms: 0,
            partitions: vec![AcquiredPartition {
                is_ordered: false,
                topic: TOPIC,
                partition: 2,
                error: Some(not_leader_error()),
                lease_ms: 30_000,
                leases: vec![lease()],
                bytes: 70,
                supports_options: false,
                timeout_ms: 0,
                uncharged: Vec::new(),
                suspect: None,
            }],
        }
        .into(),
        Settle {
            group: group(),
            partitions: vec![SettlePartition {
                topic: TOPIC,
                partition: 2,
                verdicts: [
                    Verdict::Accept,
                    Verdict::Release { delay_ms: Some(500), reason: "exit code 1".into() },
                    Verdict::Reject { reason: "no JSON".into() },
                    Verdict::Return,
                ]
                .map(|verdict| (lease(), verdict))
                .into(),
            }],
        }
        .into(),
        Settled {
            partitions: vec![SettledPartition {
                error: Some(not_leader_error()),
                results: vec![SettleResult::Applied, SettleResult::AlreadySettled, SettleResult::LeaseLost],
            }],
        }
        .into(),
        Renew {
            group: group(),
            partitions: vec![RenewPartition {
                topic: TOPIC,
                partition: 2,
                leases: vec![lease()],
                running_alone: None,
                lease_ms: None,
            }],
        }
        .into(),
        DescribeQueue {
            group: group(),
            partitions: vec![(TOPIC, 2)],
            record_offset: Some(7),
            with_settled: true,
            filter: String::new(),
        }
        .into(),
        QueueDescription {
            partitions: vec![QueuePartition {
                refused: Some(not_leader_error()),
                start: 7,
                end: 900,
                unsettled: 800,
                leased: 3,
                failed: 2,
                dying: 1,
                attempts: 4,
                accepted: 90,
                dead: 4,
                expired: 3,
                purged: 2,
                blocked: None,
                stuck: "no leader".into(),
                record: Some(RecordState {
                    stage: Stage::Failed,
                    attempts: 4,
                    first_ms: 1_000,
                    last_ms: 5_000,
                    reason: "exit code 1".into(),
                    not_before_ms: 9_000,
                    behind: None,
                }),
                settled: vec![(9, 12)],
            }],
            details: Vec::new(),
        }
        .into(),
        PurgeQueue {
            group: group(),
            topic: TOPIC,
            partition: 2,
            ranges: vec![(5, 8)],
            keep_pending_dead_letters: true,
            is_commit: false,
        }
        .into(),
        Purged { records: 3 }.into(),
        ProduceWithIds {
            produce: Produce { topic: TOPIC, partition: 3, ack: AckLevel::Quorum, timeout_ms: 500 },
            ids: dedup::DedupIds(vec![dedup::DedupId::NONE, dedup::DedupId([7; 12])]),
        }
        .into(),
        AssignIds { topic: TOPIC, at: 0, partition: 3, ids: dedup::DedupIds(vec![dedup::DedupId([7; 12])]) }.into(),
        IdConflicts {
            conflicts: vec![
                (0, dedup::IdConflict::Stored(900)),
                (1, dedup::IdConflict::Assigned(2)),
                (2, dedup::IdConflict::Repeats(0)),
            ],
            stored: Produced::default(),
        }
        .into(),
        FindKey {
            topic: TOPIC,
            partition: 3,
            key: crate::types::mirror::Binary(b"order-7".into()),
            start: 5,
            end: 90,
            limit: 32,
        }
        .into(),
        KeyFound { offsets: vec![80, 12], remaining_end: Some(12) }.into(),
        DeleteRecords { topic: TOPIC, partition: 1, offset: 70 }.into(),
        DeleteOffsets { group: group(), partitions: vec![(TOPIC, 1)] }.into(),
        ListDeletedTopics {}.into(),
        DeletedTopicList {
            topics: vec![DeletedTopic {
                name: name(),
                id: TOPIC,
                partitions: 3,
                deleted_at_ms: Some(5),
                deadline_ms: Some(9),
            }],
            warnings: vec!["node 2 is low on disk space".into()],
            purged_early: vec![(name(), "node 2 was low on disk space".into())],
        }
        .into(),
        UndeleteTopic { name: name(), id: Some(TOPIC), new_name: name() }.into(),
        PurgeTopic { name: name(), id: Some(TOPIC), is_deleted: true }.into(),
        DescribeHealth { topic: "orders".parse().ok() }.into(),
        HealthReport {
            mirror_problems: Vec::new(),
            problems: Vec::new(),
            reporter: NodeId(1),
            nodes: vec![(NodeId(1), NodeState::Alive), (NodeId(2), NodeState::DiskStalled)],
            groups: vec![under_replicated_partition()],
            risks: Vec::new(),
            versions: Vec::new(),
            damage: Vec::new(),
            storage: Vec::new(),
            catch_up_throttle: None,
            upgrade: None,
        }
        .into(),
        SafeToStop { node: NodeId(3) }.into(),
        StopVerdict {
            reporter: NodeId(1),
            may_be_stale: false,
            blockers: vec![under_replicated_partition()],
            problems: Vec::new(),
            covers_links: false,
        }
        .into(),
        PlanChange {
            change: ClusterChange::Move(vec![PartitionTarget { topic: TOPIC, partition: 2, nodes: vec![NodeId(4)] }]),
            allow_partial: true,
        }
        .into(),
        change_plan().into(),
        ApplyChange { change: ClusterChange::Remove(NodeId(1)), ..change_plan().to_request(Some(1 << 20)) }.into(),
        ChangeAccepted { version: 13, moves: 1 }.into(),
        ListMoves { topic: "orders".parse().ok(), version_min: 13 }.into(),
        MoveList {
            version: 13,
            moves: vec![ReplicaMove {
                bytes_copied: 300,
                throttle: 1 << 20,
                waiting_for: Some("node 4 (unreachable)".into()),
                ..change_plan().moves.remove(0)
            }],
            nodes: vec![ClusterMember {
                node: NodeId(1),
                membership: Membership::Draining,
                rack: "a".into(),
                leaderships: 1,
                pinned_leaderships: vec![under_replicated_partition()],
            }],
        }
        .into(),
        AlterMoves { groups: Some(vec![1_024]), action: MoveAction::Throttle(1 << 20) }.into(),
        DescribeStorage {}.into(),
        StorageReport {
            archive_problems: Vec::new(),
            archive_key_ids: None,
            is_archive_only_delayed: false,
            restorable_ms: None,
            purges_early: false,
            node: NodeId(2),
            damaged_ranges: 2,
            lost_ranges: 1,
            damage_found: 5,
            damage_repaired: 3,
            reads_from_peers: 7,
            behind: vec![BackgroundTask::Wal, BackgroundTask::Scrub],
            is_low_on_inodes: true,
            rebuild: Some(TaskProgress { bytes_done: 100, bytes: 900, bytes_per_s: 50, seconds_left: Some(16) }),
            scrub: ScrubStatus { requested_rate: Some(0), passes: 4, completed_ms: Some(9), ..Default::default() },
        }
        .into(),
        StartScrub { rate: Some(1 << 20) }.into(),
        SetThrottle { rate: Some(1 << 20) }.into(),
        FinalizeUpgrade {}.into(),
        UpgradeStatus { feature_level: 3, feature_level_max: 4, oldest_release: "0.1.2".into() }.into(),
        PlanRepair {}.into(),
        RepairPlan {
            id: 0x5f3a_09c1,
            lost_objects: Vec::new(),
            groups: vec![GroupRepair {
                archived: None,
                group: 1_024,
                topic: "orders".parse().ok(),
                partition: 2,
                nodes: vec![NodeId(1), NodeId(2)],
                survivors: vec![Survivor {
                    node: NodeId(1),
                    voter: true,
                    term: 3,
                    last_index: 40,
                    end_offset: Some(90),
                }],
            }],
            lost_nodes: vec![NodeId(2)],
            orphans: vec![(NodeId(1), 1_030)],
            lost_records: Vec::new(),
        }
        .into(),
        Repair { plan: 0x5f3a_09c1, allow_empty: true }.into(),
        PurgeSetAside::default().into(),
        RestoreRecords { topic: TOPIC, partition: 2, log_start: 1 << 40 }.into(),
        RecordsRestored { high_watermark: 900 }.into(),
        RestoreQueue { group: group(), topic: TOPIC, partition: 2, settled: vec![(0, 5), (8, 9)] }.into(),
        RestoreOffsets { group: group(), start: Position::Earliest, offsets: vec![commit_offset()] }.into(),
        ValidateTopic { create: None, alter: Some(AlterTopic { name: name(), settings: Vec::new(), partitions: 6 }) }
            .into(),
        ReadClocks {}.into(),
        Clocks {
            now_ms: 1_700_000_000_000,
            offsets_ms: vec![(NodeId(1), Some(-3)), (NodeId(2), None)],
            paths: Vec::new(),
        }
        .into(),
        OpenReplyDestination {}.into(),
        ReplyDestinationOpened { address: REPLY_ADDRESS, id_seed: (1, 1 << 40) }.into(),
        ReceiveReplies { address: REPLY_ADDRESS, wait_ms: 1_000 }.into(),
        ReceivedReplies {}.into(),
        SendReply { address: REPLY_ADDRESS }.into(),
        CloseReplyDestination { address: REPLY_ADDRESS }.into(),
        AlterSecurity { changes: vec![security::SecurityChange::CreateAcl(acl())] }.into(),
        DescribeSecurity {}.into(),
        SecurityDescription { mode: security::SecurityMode::Audit, principal: acl().principal, is_superuser: true }
            .into(),
        ListUsers {}.into(),
        user_list().into(),
        ListAcls { filter: security::AclFilter { name: Some("shop.".into()), ..Default::default() } }.into(),
        AclList { acls: vec![acl()] }.into(),
        ListQuotas {}.into(),
        QuotaList {
            quotas: vec![security::Quota {
                entity: security::QuotaEntity { user: Some(security::EntityName::Default), client_id: None },
                kind: security::QuotaKind::Requests,
                limit: 100,
            }],
        }
        .into(),
        explain_access().into(),
        AccessExplanation { is_allowed: true, deciding: Some(acl()), ..Default::default() }.into(),
        TraceAccess { access: explain_access(), groups: vec!["shop-admins".parse().unwrap()] }.into(),
        AccessTrace {
            explanation: AccessExplanation::default(),
            steps: vec![AccessStep::new(
                acl().operation,
                (acl().resource_type, "shop.orders"),
                "why".into(),
                Some(acl()),
            )],
        }
        .into(),
        ListStorageQuotas {}.into(),
        StorageQuotaList {
            quotas: vec![StorageQuota::new(
                security::QuotaScope::TopicPrefix("shop.".into()),
                security::QuotaKind::Partitions,
                9,
            )],
        }
        .into(),
        PatchTopic { changes: AlterTopic { name: name(), settings: Vec::new(), partitions: 6 } }.into(),
        LogIn { mechanism: "PLAIN".into(), data: SecretText("\0ada\0pw".into()), client_name: "test".into() }.into(),
        LoginChallenge { data: SecretText("r=abc,s=AAAA,i=4096".into()) }.into(),
        LoggedIn { data: SecretText("v=AAAA".into()), lifetime_ms: Some(60_000) }.into(),
        RefreshToken { token: SecretText("a.b.c".into()) }.into(),
        ListClients { user: Some("shop".into()), client_id: None }.into(),
        ClientList {
            clients: vec![ClientUsage { user: "shop".into(), connections: 2, ..Default::default() }],
            omitted: 1,
        }
        .into(),
        ReadStatistics {}.into(),
        Statistics {
            produce_records: 1,
            produce_bytes: 2,
            fetch_bytes: 3,
            lag_records: 4,
            produce_latencies: vec![5, 6],
            ..Default::default()
        }
        .into(),
        ReadActivity {}.into(),
        Activity {
            interval_ms: 5_000,
            coverage: Coverage { cluster_nodes: 3, lag_coordinators: vec![1, 4], ..Default::default() },
            topics: vec![TopicActivity {
                topic: TOPIC,
                produce_records: 1,
                produce_bytes: 2,
                fetch_bytes: 3,
                is_partial: true,
            }],
            queues: vec![QueueActivity { queue: 9, accepted: 4, unsettled: 5, ..Default::default() }],
        }
        .into(),
        ReadTopicSizes {}.into(),
        TopicSizes { topics: vec![(TOPIC, 4_096)] }.into(),
        InspectTopic { topic: name() }.into(),
        TopicInspection {
            settings: vec![("retention.ms".into(), "1000".into())],
            readers: vec![TopicReader { group: group(), lag_records: Some(3), lag_ms: None }],
        }
        .into(),
        CloseConnections { user: Some("shop".into()), ..Default::default() }.into(),
        ConnectionsClosed { connections: 2 }.into(),
        RegisterMember {
            group: group(),
            member: member(),
            client: GroupClient { id: "host@1".into(), address: "10.0.0.7:4100".into(), details: "{}".into() },
            topics: vec![name()],
        }
        .into(),
        ReadGroup { group: group(), with_clients: true, partitions: vec![(TOPIC, 1), (TOPIC, 2)] }.into(),
        GroupRead { settings: "{}".into(), clients: vec!["host@1".into()], offsets: vec![Some(77), None] }.into(),
        ConfigureGroup { group: group(), settings: "{}".into() }.into(),
        CommitUnfenced { group: group(), offsets: vec![commit_offset()], is_reset: false }.into(),
        LockPartitions { group: group(), client: "host@1".into(), partitions: vec![(name(), 1)] }.into(),
        PartitionsLocked { is_locked: vec![true], grant: 9 }.into(),
        UnlockPartitions { group: group(), client: "host@1".into(), partitions: vec![(name(), 1)], grant: 9 }.into(),
        SettleInTransaction {
            producer: transactional_producer(),
            settle: Settle {
                group: group(),
                partitions: vec![SettlePartition {
                    topic: TOPIC,
                    partition: 2,
                    verdicts: vec![(Lease { first: 5, end: 6, id: 9, attempt: 1 }, Verdict::Accept)],
                }],
            },
        }
        .into(),
        AlterMirror { name: "dr".into(), change: MirrorChange::Create(MirrorConfig::new("kafka://a", ["*"])) }.into(),
        MirrorPlan { topics: vec![mirrored_topic()], blockers: Vec::new(), notes: vec!["no ACLs".into()] }.into(),
        DescribeMirrors {}.into(),
        MirrorList {
            version: 9,
            mirrors: vec![MirrorStatus { name: "dr".into(), topics: vec![mirrored_topic()], ..Default::default() }],
        }
        .into(),
        ReadMirrorSource { name: "dr".into(), security_version: Some(3), ..Default::default() }.into(),
        MirrorSource { cluster_id: 7, draining_for: Some(9), security_version: 3, ..Default::default() }.into(),
        CompareMirror {
            partitions: vec![MirrorPosition {
                topic: TOPIC,
                partition: 1,
                offset: 70,
                epoch: Some(2),
                ..Default::default()
            }],
        }
        .into(),
        MirrorComparison {
            partitions: vec![SourcePartition { end: 80, queues: Some(Binary(vec![0x90])), ..Default::default() }],
        }
        .into(),
        MirrorOffsets {
            group: group(),
            version: 9,
            takes_over: false,
            offsets: vec![commit_offset()],
            mode: OffsetCopyMode::Keep,
        }
        .into(),
        DescribeArchive { topic: name() }.into(),
        ArchiveDescription {
            is_tiered: true,
            partitions: vec![PartitionStorage {
                partition: 1,
                local_bytes: 900,
                archived_bytes: 1 << 30,
                objects: 32,
                local_start: 60,
                archived_end: Some(70),
            }],
        }
        .into(),
        RestoreCluster { step: ClusterRestoreStep::Restore(7) }.into(),
        ClusterRestore {
            omitted: Vec::new(),
            clusters: vec![ArchivedCluster {
                id: 7,
                name: Some("shop".into()),
                written_ms: Some(9),
                is_current: true,
                ..ArchivedCluster::default()
            }],
            is_done: true,
            partitions_done: 1,
            partitions_total: 2,
            groups: 3,
            partitions: vec![RecoveryPoint {
                topic: name(),
                partition: 1,
                log_start: 5,
                end: 70,
                appended_ms: Some(8),
                aborted_transactions: 0,
                topic_id: None,
                first_gap: None,
            }],
            notes: vec!["fewer replicas".into()],
        }
        .into(),
        ExportCluster { topics: Some(vec![name()]) }.into(),
        ExportedCluster { version: 9, feature_level: 5, state: cluster_state() }.into(),
        ExportGroup { group: group() }.into(),
        GroupState {
            name: group(),
            start: Some(Position::Earliest),
            offsets: vec![commit_offset()],
            config: Some(group_config()),
        }
        .into(),
        ImportGroup { group: group(), start: None, config: Some(group_config()), replaces: true }.into(),
        ImportPartition { topic: TOPIC, partition: 2, append_times: append_times() }.into(),
        InitTransactions { id: transactional_producer().id, timeout_ms: 60_000, current: Some((ProducerId(7), 2)) }
            .into(),
        EnlistPartitions { producer: transactional_producer(), partitions: vec![FIRST_PARTITION] }.into(),
        CommitInTransaction {
            producer: transactional_producer(),
            commit: Commit {
                group: group(),
                member: Some(member()),
                generation: Generation(3),
                sequence: 1,
                offsets: vec![commit_offset()],
            },
        }
        .into(),
        EndTransaction {
            producer: transactional_producer(),
            outcome: crate::types::TransactionOutcome::Commit,
            wait: true,
        }
        .into(),
        TransactionEnded { producer: ProducerId(7), epoch: 3, is_complete: true }.into(),
        ListTransactions { id: Some(transactional_producer().id), includes_idle: true }.into(),
        TransactionList {
            transactions: vec![TransactionDescription {
                id: transactional_producer().id,
                producer: ProducerId(7),
                epoch: 2,
                state: TransactionState::Open,
                timeout_ms: 60_000,
                started_ms: Some(1_000),
                partitions: vec![FIRST_PARTITION],
                groups: vec![group()],
            }],
            is_truncated: true,
        }
        .into(),
        FindBlockingTransaction { partition: FIRST_PARTITION }.into(),
        BlockingTransaction { first_offset: Some(5), id: Some(transactional_producer().id) }.into(),
    ]
}
