//! Collects the message and advice of every public error in one snapshot for review:
//! `tests/contracts/snapshots/contracts__advice__texts.snap`.

use highwater::{
    advice::Advice,
    api::{Code, Kind, Refused},
    auth::AdmissionError,
    batch::{BatchError, BuildError, Compression, RecordsError},
    client::{
        self, AdminError, ConnectError, ConsumeError, LookupError, RequestError, SendError, producer::FlushError,
    },
    config::{Problem, Problems},
    controller::{ExecuteError, machine::SettingError},
    gateway::ListenError,
    node::NodeError,
    partition::{self, FetchError, Unavailable},
    runtime::{ArbitersError, PeerClientError, PoolFull},
    tls::TlsError,
    types::{Generation, GroupName, MemberId, NameError, NodeId, ProducerId, TopicId, TopicName, TopicPartition},
    wire::{FrameError, StreamClosed, quic::CERTIFICATE_REQUIRED_MESSAGE},
};
use highwater_raft::{
    self as raft, GroupId, ReplicaId, group, log, machine,
    transport::{self, Lane, quic, rpc, tls},
};
use std::{fmt, fmt::Write as _, io, time::Duration};

#[test]
fn texts() {
    let mut out = String::new();

    write_section(&mut out, "raft: open a log", log_open_errors());
    write_section(&mut out, "raft: create a log", log_create_errors());
    write_section(&mut out, "raft: read a log", log_read_errors());
    write_section(&mut out, "raft: open a Raft group", raft_group_open_errors());
    write_section(&mut out, "raft: barrier", barrier_errors());
    write_section(&mut out, "raft: change members", membership_change_errors());
    write_section(&mut out, "raft: transfer", leader_transfer_errors());
    write_section(&mut out, "raft: request", raft_request_errors());
    write_section(
        &mut out,
        "raft: machines",
        [machine::Damaged { what: "partition checkpoint", why: "unexpected end of input".into() }],
    );
    write_section(&mut out, "raft: send", transport_send_errors());
    write_section(&mut out, "raft: call", rpc_errors());
    write_section(&mut out, "raft: trust", peer_certificate_errors());
    write_section(&mut out, "raft: identity", identity_errors());
    write_section(&mut out, "raft: start a network", transport_start_errors());

    write_section(&mut out, "names", name_errors());
    let filters = ["region == 'eu'", "region = \"eu\"", "x-region = 'eu'", "region IN ('eu'"];
    write_section(&mut out, "filters", filters.map(|text| text.parse::<highwater::Filter>().unwrap_err()));
    write_section(&mut out, "batches", batch_errors());
    write_section(&mut out, "records", records_errors());
    write_section(&mut out, "building batches", batch_build_errors());
    write_section(&mut out, "certificates", tls_errors());
    write_section(&mut out, "frames", frame_errors());
    write_section(&mut out, "connections", [StreamClosed("reset by peer".into())]);
    write_section(
        &mut out,
        "config",
        [Problems(vec![config_problem(Some(3), "unknown key nodes"), config_problem(None, "cannot be read")])],
    );
    write_section(&mut out, "pools", [PoolFull { pool: "produce", requested: 70_000, used: 60_000, limit: 100_000 }]);
    write_section(&mut out, "arbiters", [ArbitersError::Stopped { arbiter: 2 }]);
    write_section(&mut out, "between nodes", peer_client_errors());
    write_section(&mut out, "settings", setting_errors());
    write_section(&mut out, "listeners", listen_errors());

    write_section(&mut out, "partition: produce", partition_produce_errors());
    write_section(&mut out, "partition: fetch", partition_fetch_errors());
    write_section(&mut out, "partition: lead", partition_unavailable_errors());
    write_section(&mut out, "partition: rejections", partition_rejections());
    write_section(&mut out, "controller", controller_errors());
    write_section(&mut out, "controller: rejections", controller_rejections());
    write_section(&mut out, "consumer group: rejections", consumer_group_rejections());
    write_section(&mut out, "node", node_errors());

    write_section(&mut out, "client: connect", client_connect_errors());
    write_section(&mut out, "client: request", client_request_errors());
    write_section(&mut out, "client: topics", client_lookup_errors());
    write_section(&mut out, "client: send", client_send_errors());
    write_section(&mut out, "client: produce", client_produce_errors());
    write_section(&mut out, "client: flush", [FlushError { failures: 3, first: client::ProduceError::Closed }]);
    write_section(&mut out, "client: consume", client_consume_errors());
    write_section(&mut out, "client: admin", client_admin_errors());
    write_section(&mut out, "client: worker", client_worker_errors());
    write_section(&mut out, "client: replay", client_replay_errors());
    write_section(&mut out, "client: backup", client_backup_errors());
    write_section(&mut out, "embed: publish", publish_errors());

    insta::assert_snapshot!(out);
}

fn write_section<E: Advice + fmt::Display + fmt::Debug>(
    out: &mut String,
    title: &str,
    errors: impl IntoIterator<Item = E>,
) {
    writeln!(out, "== {title}").unwrap();
    for error in errors {
        let text = error.to_string();
        let advice = error.advice();
        assert!(!text.is_empty() && !advice.is_empty(), "{error:?}");
        assert!(
            !text.ends_with('.') && !advice.ends_with('.'),
            "must not end with a period: {error:?}: {text}: {advice}"
        );
        writeln!(out, "{text}\n    {:?}: {advice}", error.reaction()).unwrap();
    }
}

fn topic() -> TopicName {
    "orders".parse().unwrap()
}

fn not_leader_error() -> Refused {
    Refused::new(Code::NotLeader, "node 2 is the leader")
}

fn io_error() -> io::Error {
    io::Error::other("Input/output error")
}

fn log_open_errors() -> Vec<log::OpenError> {
    use log::OpenError;
    vec![
        OpenError::Io(io_error()),
        OpenError::Damaged { file: "directory".into(), why: "checksum mismatch".into() },
        OpenError::Version { file: "wal/7".into(), found: 9, known: 1 },
    ]
}

fn log_create_errors() -> Vec<log::CreateError> {
    use log::CreateError;
    let group = GroupId(1_024);
    vec![
        CreateError::Exists { group, existing: ReplicaId(65_536), wanted: ReplicaId(65_537) },
        CreateError::Dead { group, replica: ReplicaId(65_536) },
        CreateError::Io(io_error()),
    ]
}

fn log_read_errors() -> Vec<log::ReadError> {
    use log::ReadError;
    vec![ReadError::BelowStart { start: 300 }, ReadError::Damaged { first: 7, end: 90 }, ReadError::Io(io_error())]
}

fn raft_group_open_errors() -> Vec<group::OpenError> {
    use group::OpenError;
    let group = GroupId(1_024);
    let replica = ReplicaId(65_536);
    vec![
        OpenError::AlreadyOpen { group, replica },
        OpenError::Log { group, source: log::CreateError::Dead { group, replica } },
        OpenError::Start { group, why: "partition checkpoint: unexpected end of input".into() },
    ]
}

/// Returns a leader hint.
fn leader_hint() -> Option<(ReplicaId, raft::NodeId)> {
    Some((ReplicaId(65_536), raft::NodeId(2)))
}

fn stop_reason() -> String {
    "replica has stopped".into()
}

fn barrier_errors() -> Vec<group::BarrierError> {
    use group::BarrierError;
    vec![
        BarrierError::NotLeader { hint: leader_hint() },
        BarrierError::NotLeader { hint: None },
        BarrierError::NoQuorum { after: Duration::from_millis(900) },
        BarrierError::Gone { why: stop_reason() },
    ]
}

fn membership_change_errors() -> Vec<group::ChangeError> {
    use group::ChangeError;
    vec![
        ChangeError::NotLeader { hint: leader_hint() },
        ChangeError::InProgress,
        ChangeError::Impossible { why: "Learner 65537 not found".into() },
        ChangeError::TimedOut { after: Duration::from_secs(10) },
        ChangeError::Gone { why: stop_reason() },
    ]
}

fn leader_transfer_errors() -> Vec<group::TransferError> {
    use group::TransferError;
    let to = ReplicaId(65_537);
    vec![
        TransferError::NotLeader { hint: leader_hint() },
        TransferError::NotVoter { to },
        TransferError::NotReady { to, why: "node 3 is suspected".into() },
        TransferError::TimedOut { to, after: Duration::from_secs(1) },
        TransferError::Gone { why: stop_reason() },
    ]
}

fn raft_request_errors() -> Vec<group::RequestError> {
    let node = raft::NodeId(2);
    vec![
        group::RequestError::Unreachable { node },
        group::RequestError::TimedOut { node, after: Duration::from_secs(5) },
        group::RequestError::Lost { node, why: "node 2 dropped the request".into() },
    ]
}

fn transport_send_errors() -> Vec<transport::SendError> {
    use transport::SendError;
    let node = raft::NodeId(2);
    vec![
        SendError::UnknownPeer { node },
        SendError::NotConnected { node },
        SendError::Full { node, waiting: 8_000_000, limit: 8_388_608 },
        SendError::TooLarge { node, bytes: 20_000_000, limit: 16_777_216 },
    ]
}

fn rpc_errors() -> Vec<rpc::CallError> {
    use rpc::CallError;
    let node = raft::NodeId(2);
    vec![
        CallError::NotSent(transport::SendError::NotConnected { node }),
        CallError::Down { node, lane: Lane::Data },
        CallError::TimedOut { node, after: Duration::from_secs(5) },
        CallError::Dropped { node },
        CallError::NotServed { node, service: 9 },
    ]
}

fn peer_certificate_errors() -> Vec<tls::NotTrusted> {
    use tls::NotTrusted;
    let subject = || "node 2".to_owned();
    vec![
        NotTrusted::OtherCa { whose: subject() },
        NotTrusted::Expired { whose: subject(), seconds_ago: 90 },
        NotTrusted::NotYetValid { whose: subject(), seconds_ahead: 90 },
        NotTrusted::OtherCluster { expected: "orders".into(), actual: "billing".into() },
        NotTrusted::OtherNode { expected: raft::NodeId(2), actual: raft::NodeId(3) },
        NotTrusted::NoNode,
        NotTrusted::Other { whose: subject(), why: "invalid peer certificate: Revoked".into() },
    ]
}

fn identity_errors() -> Vec<tls::IdentityError> {
    use tls::IdentityError;
    vec![
        IdentityError::ClusterName { name: "Köln".into() },
        IdentityError::Pem { what: "private key", why: "no items found".into() },
        IdentityError::Key(rustls::Error::General("keys may not be consistent".into())),
        IdentityError::Own(tls::NotTrusted::Expired { whose: "node 1".into(), seconds_ago: 90 }),
        IdentityError::Tls("no usable cipher suite".into()),
    ]
}

fn transport_start_errors() -> Vec<quic::StartError> {
    use quic::StartError;
    vec![
        StartError::Identity(tls::IdentityError::Pem { what: "private key", why: "no items found".into() }),
        StartError::Bind { address: ([127, 0, 0, 1], 7421).into(), error: io::ErrorKind::AddrInUse.into() },
        StartError::Mtu { mtu: 1_000, why: "QUIC requires at least 1200" },
        StartError::Tls("no initial cipher suite found".into()),
        StartError::Thread(io_error()),
    ]
}

fn name_errors() -> Vec<NameError> {
    let kind = "topic";
    vec![
        NameError::Empty { what: kind },
        NameError::TooLong { what: kind, len: 300 },
        NameError::Character { what: kind, found: '/' },
        NameError::Reserved { what: kind, name: "..".into() },
    ]
}

fn batch_errors() -> Vec<BatchError> {
    vec![
        BatchError::Truncated { needed: 100, actual: 61 },
        BatchError::Trailing { extra: 3 },
        BatchError::Length { length: -1 },
        BatchError::TooLarge { bytes: 2_000_000, bytes_max: 1_048_576 },
        BatchError::Magic { actual: 1 },
        BatchError::Checksum { expected: 0x1234_5678, actual: 0xabcd },
        BatchError::Count { count: 3, last_offset_delta: 5 },
        BatchError::Records { count: 2_147_483_647, most: 1 },
        BatchError::Codec { id: 6 },
        BatchError::Attributes { attributes: 0x20 },
        BatchError::Producer { id: 5, epoch: -1, sequence: -1 },
    ]
}

fn records_errors() -> Vec<RecordsError> {
    vec![
        RecordsError::Compressed { codec: Compression::Zstd, why: "unknown frame".into() },
        RecordsError::TooLarge { bytes_max: 16_777_216 },
        RecordsError::Malformed { index: 2, position: 77, what: "invalid key length" },
        RecordsError::Trailing { extra: 9 },
    ]
}

fn batch_build_errors() -> Vec<BuildError> {
    vec![
        BuildError::Empty,
        BuildError::TooLarge { bytes: 2_000_000, bytes_max: 1_048_576 },
        BuildError::RecordsTooLarge { bytes: 20_000_000, bytes_max: 16_777_216 },
        BuildError::Headers { count: 2_000, count_max: 1_024 },
    ]
}

fn tls_errors() -> Vec<TlsError> {
    vec![
        TlsError::Read { file: "certs/ca.pem".into(), why: "No such file or directory".into() },
        TlsError::Write { file: "certs/ca.pem".into(), why: "Permission denied".into() },
        TlsError::Pem { file: "certs/ca.pem".into(), what: "certificate", why: "no items found".into() },
        TlsError::Refused { why: "keys may not be consistent".into() },
        TlsError::AuthorityExists { file: "certs/ca.pem".into() },
        TlsError::OtherAuthority { file: "certs/ca.pem".into(), cluster: "orders".into() },
        TlsError::Name { what: "cluster", name: "Köln".into() },
        TlsError::Host { host: "a b".into() },
    ]
}

fn frame_errors() -> Vec<FrameError> {
    vec![
        FrameError::Version { found: 9 },
        FrameError::UnknownKind { found: 200 },
        FrameError::TooLong { part: "message", len: u32::MAX, max: 1_048_576 },
        FrameError::Truncated { found: 3, expected: 16 },
        FrameError::InvalidMessage { kind: Kind::Hello, reason: "invalid type".into() },
    ]
}

fn peer_client_errors() -> Vec<PeerClientError> {
    vec![
        PeerClientError::Unreachable { node: NodeId(2) },
        PeerClientError::NoResponse { node: NodeId(2), reason: "connection lost".into() },
    ]
}

fn setting_errors() -> Vec<SettingError> {
    vec![
        SettingError::Unknown { name: "retention.mss".into(), nearest: Some("retention.ms") },
        SettingError::InvalidValue { name: "retention.ms", value: "soon".into(), expected: "milliseconds".into() },
    ]
}

fn listen_errors() -> Vec<ListenError> {
    let bind = ([0, 0, 0, 0], 7420).into();
    vec![
        ListenError::Admission(AdmissionError::OpenToNetwork { bind }),
        ListenError::Tls(TlsError::Host { host: "a b".into() }),
        ListenError::Bind { bind, reason: "Address already in use".into() },
    ]
}

fn partition_produce_errors() -> Vec<partition::ProduceError> {
    use partition::{ProduceError, machine::CommandRejection};
    vec![
        ProduceError::NotLeader { leader: Some(NodeId(2)), epoch: 7 },
        ProduceError::Rejected(CommandRejection::OutOfOrder { producer: ProducerId(77), expected: 5, found: 9 }),
        ProduceError::Rejected(CommandRejection::Fenced { producer: ProducerId(77), current: 3, found: 2 }),
        ProduceError::Rejected(CommandRejection::UnknownProducer { producer: ProducerId(77), found: 4 }),
        ProduceError::Rejected(CommandRejection::BadBatch(BatchError::Codec { id: 6 })),
        ProduceError::NoQuorum,
        ProduceError::DiskFull,
        ProduceError::OutcomeUnknown { leader: None, epoch: 7 },
        ProduceError::Gone,
    ]
}

fn partition_unavailable_errors() -> Vec<Unavailable> {
    vec![Unavailable::NotLeader { leader: Some(NodeId(2)), epoch: 7 }, Unavailable::NoQuorum, Unavailable::Gone]
}

fn partition_rejections() -> Vec<partition::machine::CommandRejection> {
    use partition::machine::CommandRejection;
    vec![
        CommandRejection::OutOfOrder { producer: ProducerId(77), expected: 5, found: 9 },
        CommandRejection::Fenced { producer: ProducerId(77), current: 3, found: 2 },
        CommandRejection::UnknownProducer { producer: ProducerId(77), found: 4 },
        CommandRejection::NotEnlisted { producer: ProducerId(77) },
        CommandRejection::TransactionOpen { producer: ProducerId(77) },
        CommandRejection::ReadOnly,
        CommandRejection::BadBatch(BatchError::Codec { id: 6 }),
        CommandRejection::OffsetOverflow { next_offset: u64::MAX >> 1, records: 3 },
        CommandRejection::TrimBeyondEnd { offset: 300, next_offset: 200 },
        CommandRejection::UnknownQueue { queue: 96 },
        CommandRejection::TooManyQueues { queues: 64 },
        CommandRejection::Malformed { kind: 2, reason: "invalid type".into() },
        CommandRejection::UnknownCommand { kind: 200 },
    ]
}

fn controller_rejections() -> Vec<highwater::controller::machine::Rejection> {
    use highwater::controller::machine::{AdminState, Rejection};
    let name = topic;
    let group = || -> GroupName { "billing".parse().unwrap() };
    vec![
        Rejection::NotBootstrapped,
        Rejection::AlreadyBootstrapped { cluster_id: 77 },
        Rejection::InvalidBootstrap { reason: "expected 1 to 16 consumer group coordinators" },
        Rejection::InvalidNodeId { node: NodeId(0) },
        Rejection::UnknownNode { node: NodeId(4) },
        Rejection::NodeRemoved { node: NodeId(4) },
        Rejection::DirectoryFenced,
        Rejection::NodeNotActive { node: NodeId(4), state: AdminState::Draining },
        Rejection::LastNode { node: NodeId(1) },
        Rejection::InvalidMirrorChange { reason: "mirror dr does not exist".into() },
        Rejection::InvalidReassignment {
            group: highwater_raft::GroupId(1_024),
            reason: "its nodes have changed since the plan was made",
        },
        Rejection::ClusterChangeUnsupported { node: NodeId(2) },
        Rejection::TopicExists { name: name() },
        Rejection::TopicIdExists { id: TopicId([1; 16]) },
        Rejection::TopicDeleted { name: "orders".parse().unwrap() },
        Rejection::NameTaken { name: name() },
        Rejection::NameTooLongForSchedule,
        Rejection::DeletionChanged,
        Rejection::UnknownTopic { name: name() },
        Rejection::TooFewNodes { replication_factor: 3, nodes: 1 },
        Rejection::ReplicationFactorTooHigh { replication_factor: 9 },
        Rejection::TooManyPartitions { partitions: 2_000 },
        Rejection::PartitionCountDecrease { name: name(), partitions: 12, requested: 3 },
        Rejection::NodeReplicaLimit { node: NodeId(2) },
        Rejection::InsufficientMemory { node: NodeId(2), replica_capacity: 300 },
        Rejection::UnsupportedByNode { node: NodeId(2), setting: "message.timestamp.after.max.ms" },
        Rejection::DirectoryMismatch { owner: NodeId(2), node: NodeId(1) },
        Rejection::InvalidSetting(SettingError::Unknown {
            name: "retention.mss".into(),
            nearest: Some("retention.ms"),
        }),
        Rejection::InvalidFilter { group: group(), error: "region = ".parse::<highwater::Filter>().unwrap_err() },
        Rejection::QueueSettingsTooLarge { scope: "topic", bytes: 900_000, bytes_max: 786_432 },
        Rejection::DeadLetterCycle { cycle: vec![(name(), group()), ("failed".parse().unwrap(), group())] },
        Rejection::InvalidScheduleOption {
            group: "schedule".parse().unwrap(),
            option: "ttl",
            consequence: "records would expire before they are due",
        },
        Rejection::PartitionsOfOrderedQueue {
            name: name(),
            queue_topic: name(),
            group: group(),
            mode: highwater::types::QueueMode::Keyed,
        },
        Rejection::UnknownRaftGroup { group: GroupId(1_024) },
        Rejection::UnknownReplica { group: GroupId(1_024), replica: ReplicaId(65_536) },
        Rejection::ProducerIdsExhausted,
        Rejection::InvalidSecurityChange { reason: "resource name must not be empty".into() },
        Rejection::SecurityLimit { what: "ACLs", limit: 50_000 },
        Rejection::Malformed { kind: 3, reason: "invalid type".into() },
        Rejection::UnknownCommand { kind: 200 },
    ]
}

fn consumer_group_rejections() -> Vec<highwater::consumer_group::machine::Rejection> {
    use highwater::consumer_group::machine::Rejection;
    let group = || -> GroupName { "billing".parse().unwrap() };
    let member = || -> MemberId { "billing-1".parse().unwrap() };
    let partition = TopicPartition { topic: TopicId([1; 16]), partition: 3 };
    vec![
        Rejection::UnknownGroup { group: group() },
        Rejection::UnknownMember { group: group(), member: member() },
        Rejection::StaleGeneration { partition, assigned_generation: Generation(9), generation: Generation(7) },
        Rejection::NotOwner { partition, owner: Some(member()) },
        Rejection::OutOfOrderCommit { sequence: 4, last_sequence: 6 },
        Rejection::UnknownPartition { partition },
        Rejection::NotEmpty { group: group(), members: 2 },
        Rejection::LeasesUnsupported { group: group() },
        Rejection::HasNativeMembers { group: group() },
        Rejection::HasSelfAssigningMembers { group: group() },
        Rejection::WrongGroupType { group: group(), found: "share" },
        Rejection::TooManyMembers { group: group() },
        Rejection::TooManyGroups { groups: 10_000 },
        Rejection::TooManyTopics { topics: 5_000 },
        Rejection::MetadataTooLong { bytes: 9_000 },
        Rejection::InvalidOffset { offset: u64::MAX },
        Rejection::Malformed { kind: 3, reason: "invalid type".into() },
        Rejection::UnknownCommand { kind: 200 },
    ]
}

fn config_problem(line: Option<usize>, message: &str) -> Problem {
    Problem { file: "node-1.toml".into(), line, message: message.into() }
}

fn controller_errors() -> Vec<ExecuteError> {
    vec![
        ExecuteError::Rejected(Refused::new(
            Code::TopicExists,
            "topic orders already exists; choose another name, or alter the topic",
        )),
        ExecuteError::NotLeader { leader: Some(NodeId(2)) },
        ExecuteError::NoQuorum,
        ExecuteError::TimedOut,
    ]
}

fn node_errors() -> Vec<NodeError> {
    vec![
        NodeError::Directory("creating /data: permission denied".into()),
        NodeError::Log(log::OpenError::Version { file: "wal/7".into(), found: 9, known: 1 }),
        NodeError::Replica(group::OpenError::Start { group: GroupId(7), why: "the disk is slow".into() }),
        NodeError::Network(quic::StartError::Mtu { mtu: 9_000, why: "larger packets are silently dropped" }),
        NodeError::Storage(io::Error::other("writing wal/7: no space left on device")),
        NodeError::Identity("the certificate is for node 2, expected node 1".into()),
        NodeError::Listen { what: "listener 127.0.0.1:7420".into(), why: "address in use".into() },
        NodeError::OtherConfig { node: NodeId(2), sections: "[raft]" },
        NodeError::OtherCluster { stored: 1, found: 2 },
        NodeError::Refused { why: "invalid node id 0: expected 1 to 65535".into() },
        NodeError::Threads("arbiter 0 has stopped".into()),
    ]
}

fn partition_fetch_errors() -> Vec<FetchError> {
    vec![
        FetchError::OutOfRange { offset: 3, log_start: 100 },
        FetchError::AboveHighWatermark { offset: 300, high_watermark: 200 },
        FetchError::NotLeader { leader: None, epoch: 7 },
        FetchError::NotReady { epoch: 7 },
        FetchError::Corrupt { offset: 42, reason: "checksum mismatch".into() },
        FetchError::Io { reason: "Input/output error".into() },
    ]
}

fn client_connect_errors() -> Vec<ConnectError> {
    vec![
        ConnectError::NoBootstrap,
        ConnectError::Unreachable { attempts: vec![("localhost:7420".into(), "timed out".into())] },
        ConnectError::Unreachable { attempts: vec![("localhost:7420".into(), CERTIFICATE_REQUIRED_MESSAGE.into())] },
        ConnectError::Setup { why: "no certificate".into() },
    ]
}

fn client_request_errors() -> Vec<RequestError> {
    let node = || "node 2".to_owned();
    vec![
        RequestError::Refused { refused: not_leader_error() },
        RequestError::Unreachable { node: node(), why: "connection lost".into() },
        RequestError::TimedOut { node: node(), waited: Duration::from_secs(5) },
        RequestError::Unexpected { node: node(), asked: "Fetch", found: "Produced".into() },
        RequestError::Closed,
    ]
}

fn client_lookup_errors() -> Vec<LookupError> {
    vec![
        LookupError::UnknownTopic { topic: topic() },
        LookupError::Unreachable { topic: topic(), why: "no node responded".into() },
    ]
}

fn client_send_errors() -> Vec<SendError> {
    vec![
        SendError::Lookup(LookupError::UnknownTopic { topic: topic() }),
        SendError::UnknownPartition { topic: topic(), partition: 12, partitions: 12 },
        SendError::Record(BuildError::Headers { count: 2_000, count_max: 1_024 }),
        SendError::TooLarge { bytes: 9_000_000, buffer_bytes: 1_000_000 },
        SendError::Closed,
    ]
}

fn client_produce_errors() -> Vec<client::ProduceError> {
    use client::ProduceError;
    let timed_out = |maybe_appended| ProduceError::TimedOut {
        topic: topic(),
        partition: 3,
        waited: Duration::from_secs(30),
        sends: 4,
        last: "node 2 is unreachable".into(),
        maybe_appended,
    };
    let too_large = |maybe_appended| ProduceError::Refused {
        topic: topic(),
        partition: 3,
        refused: Refused::new(Code::BatchTooLarge, "batch is too large: 2000000 bytes, the limit is 1048576"),
        maybe_appended,
    };
    let offline = |maybe_appended| ProduceError::Offline {
        topic: topic(),
        partition: 3,
        refused: Refused::offline(&[NodeId(2), NodeId(3)], 3),
        maybe_appended,
    };

    vec![
        too_large(true),
        too_large(false),
        timed_out(true),
        timed_out(false),
        ProduceError::OutcomeUnknown { topic: topic(), partition: 3, last: "no response".into() },
        offline(true),
        offline(false),
        ProduceError::Batch(BuildError::Empty),
        ProduceError::Closed,
    ]
}

fn client_admin_errors() -> Vec<AdminError> {
    let topic = || "orders".to_owned();
    vec![
        AdminError::Lookup(LookupError::UnknownTopic { topic: self::topic() }),
        AdminError::Request(RequestError::Refused {
            refused: Refused::new(Code::TopicExists, "topic orders already exists"),
        }),
        AdminError::NoLeader { topic: topic(), partition: 3, why: "node 2 is unreachable: it was shut down".into() },
        AdminError::Partition { topic: topic(), partition: 3, refused: Refused::offline(&[NodeId(2), NodeId(3)], 3) },
    ]
}

fn client_worker_errors() -> Vec<client::WorkError> {
    use client::WorkError;
    let group = || "workers".parse().unwrap();
    vec![
        WorkError::Lookup(LookupError::UnknownTopic { topic: topic() }),
        WorkError::Request(RequestError::Closed),
        WorkError::Consume(ConsumeError::Closed),
        WorkError::NoQueue { group: group(), topic: None },
        WorkError::NoQueue { group: group(), topic: Some(topic()) },
        WorkError::Refused { topic: topic(), partition: 3, refused: not_leader_error() },
        WorkError::Lost { topic: topic(), partition: 3, offset: 4711 },
        WorkError::Closed,
    ]
}

fn client_replay_errors() -> Vec<client::ReplayError> {
    use client::ReplayError;
    vec![
        ReplayError::NoQueue { topic: topic(), group: "workers".parse().unwrap() },
        ReplayError::Lookup(LookupError::UnknownTopic { topic: topic() }),
        ReplayError::Send(SendError::Closed),
        ReplayError::Produce(client::ProduceError::Closed),
        ReplayError::Purge(AdminError::Request(RequestError::Closed)),
    ]
}

fn publish_errors() -> Vec<highwater::embed::PublishError> {
    use highwater::embed::PublishError;
    vec![
        PublishError::Full { bytes_max: 8 << 20 },
        PublishError::Send(SendError::Closed),
        PublishError::Produce(client::ProduceError::Closed),
        PublishError::Ended,
    ]
}

fn client_consume_errors() -> Vec<ConsumeError> {
    let partition = 3;
    vec![
        ConsumeError::Lookup(LookupError::UnknownTopic { topic: topic() }),
        ConsumeError::UnknownPartition { topic: topic(), partition },
        ConsumeError::OutOfRange { topic: topic(), partition, offset: 3, nearest: 100 },
        ConsumeError::OutOfRange { topic: topic(), partition, offset: 300, nearest: 100 },
        ConsumeError::Damaged { topic: topic(), partition, offset: 42, why: "record 2 is malformed".into() },
        ConsumeError::Refused { topic: topic(), partition, refused: not_leader_error() },
        ConsumeError::Refused {
            topic: topic(),
            partition,
            refused: Refused::new(Code::Internal, "the log is corrupt at offset 42"),
        },
        ConsumeError::Group { group: "billing".parse().unwrap(), refused: not_leader_error() },
        ConsumeError::Request(RequestError::Closed),
        ConsumeError::NotAssigned { topic: topic(), partition },
        ConsumeError::NoGroup,
        ConsumeError::Closed,
    ]
}

fn client_backup_errors() -> Vec<client::BackupError> {
    use client::BackupError;
    let path = |file: &str| std::path::Path::new("backups/orders").join(file);
    vec![
        BackupError::Io { path: path("SHA256SUMS"), error: io::ErrorKind::PermissionDenied.into() },
        BackupError::NotEmpty { path: "backups".into() },
        BackupError::Incomplete { path: path("manifest.json") },
        BackupError::Damaged { path: path("topic0-partition3.batches"), problem: "is missing".into() },
        BackupError::UnsupportedVersion { path: path("manifest.json"), version: 2 },
        BackupError::UnknownKey { path: path("manifest.json"), key_id: 7 },
        BackupError::Schedule { topic: "orders.later".parse().unwrap(), destination: topic() },
        BackupError::ScheduleOvertaken { topic: "orders.later".parse().unwrap(), partition: 3 },
        BackupError::TopicExists { topic: topic() },
        BackupError::Restoring { topic: topic(), backup: "5f3a9c0e7b1d2468".into() },
        BackupError::TooFewNodes { topic: topic(), replication_factor: 3, nodes: 1 },
        BackupError::Name("o".repeat(300).parse::<TopicName>().unwrap_err()),
        BackupError::Cluster(AdminError::Request(RequestError::Closed)),
    ]
}
