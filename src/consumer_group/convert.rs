//! Conversions between the types of the native protocol and those of the coordinator's state machine.

use super::{
    actor::Request,
    classic,
    handle::{CommittedOffset, GroupOffset},
    machine::{self, CommitOffset, CoordinatorMachine, Group, Rejection, Reply},
};
use crate::{
    advice::Advice,
    api::{self, Code, Refused},
    limits,
    types::{GroupName, MemberId, TopicPartition},
};

pub(super) fn not_coordinator_error() -> Refused {
    Refused::new(
        Code::NotCoordinator,
        "this node is not the consumer group's coordinator; look up the coordinator again",
    )
}

pub(super) fn unknown_member_error(group: &GroupName, member: &MemberId) -> Refused {
    to_api_error(&Rejection::UnknownMember { group: group.clone(), member: member.clone() })
}

/// Returns the group's name if the request would create a group with a reserved name; such groups that exist keep
/// working. The check is made before proposing and not in apply, because replicas of different releases must apply an
/// entry alike.
pub(super) fn reserved_name_of_new_group(machine: &CoordinatorMachine, request: &Request) -> Option<String> {
    let group = match request {
        Request::Join(api::Join { group, .. }, _)
        | Request::Start(api::Start { group, .. }, _)
        | Request::Commit(api::Commit { group, .. }, _)
        | Request::Reset(api::ResetGroup { group, .. }, _)
        | Request::Classic(classic::Request::Join(classic::JoinRequest { group, .. }, _))
        | Request::Classic(classic::Request::Commit(classic::MemberIdentity { group, .. }, ..)) => group,
        _ => return None,
    };
    let is_new = || machine.group(group).is_none();
    (group.as_str().starts_with(limits::RESERVED_PREFIX) && is_new()).then(|| group.to_string())
}

/// Fails a request with `error`, without carrying it out.
pub(super) fn reject(request: Request, error: &Refused) {
    match request {
        Request::Join(_, slot) => slot.respond(Err(error.clone())),
        Request::Heartbeat(_, slot) => slot.respond(Err(error.clone())),
        Request::Leave(_, slot) => slot.respond(Err(error.clone())),
        Request::Start(_, slot) => slot.respond(Err(error.clone())),
        Request::Commit(_, slot) => slot.respond(Err(error.clone())),
        Request::Describe(_, slot) => slot.respond(Err(error.clone())),
        Request::List(slot) => slot.respond(Err(error.clone())),
        Request::AllOffsets(slot) => slot.respond(Err(error.clone())),
        Request::Reset(_, slot) => slot.respond(Err(error.clone())),
        Request::Delete(_, slot) => slot.respond(Err(error.clone())),
        Request::DeleteOffsets(_, slot) => slot.respond(Err(error.clone())),
        Request::Classic(request) => request.reject(error),
        Request::Authenticated(_, request) => reject(*request, error),
        Request::TopicsChanged | Request::DeleteIdleGroups { .. } => {}
    }
}

pub(super) fn to_join_command(join: api::Join) -> machine::Join {
    machine::Join {
        group: join.group,
        member: join.member,
        topics: join.topics,
        session_timeout_ms: join.session_timeout_ms,
        kind: match join.kind {
            api::GroupKind::Offset => machine::Kind::Offset,
            api::GroupKind::Lease => machine::Kind::Lease,
        },
        start: join.start,
    }
}

pub(super) fn to_commit_offset(offset: api::CommitOffset) -> CommitOffset {
    CommitOffset {
        partition: TopicPartition { topic: offset.topic, partition: offset.partition },
        offset: offset.offset,
        leader_epoch: offset.leader_epoch,
        metadata: offset.metadata,
    }
}

pub(super) fn to_commit_command(commit: api::Commit) -> machine::Commit {
    let offsets = commit.offsets.into_iter().map(to_commit_offset).collect();
    machine::Commit {
        group: commit.group,
        member: commit.member,
        generation: commit.generation,
        sequence: commit.sequence,
        offsets,
    }
}

pub(super) fn to_start_offsets_command(start: api::Start) -> machine::Start {
    let offset = |start_offset: api::StartOffset| {
        (TopicPartition { topic: start_offset.topic, partition: start_offset.partition }, start_offset.offset)
    };
    let offsets = start.offsets.into_iter().map(offset).collect();
    machine::Start { group: start.group, member: start.member, generation: start.generation, offsets }
}

pub(super) fn to_start_offsets_response(reply: Option<Reply>) -> Result<api::Started, Refused> {
    let offset = |(partition, offset): (TopicPartition, u64)| api::StartOffset {
        topic: partition.topic,
        partition: partition.partition,
        offset,
    };
    match reply {
        Some(Reply::Started { offsets }) => Ok(api::Started { offsets: offsets.into_iter().map(offset).collect() }),
        other => Err(Refused::new(Code::Internal, format!("unexpected reply to a Start command: {other:?}"))),
    }
}

pub(super) fn to_join_response(reply: Option<Reply>) -> Result<api::Joined, Refused> {
    match reply {
        Some(Reply::Joined { member, session_timeout_ms: session_ms, created, start, .. }) => {
            Ok(api::Joined { member, session_timeout_ms: session_ms, created, start })
        }
        other => Err(Refused::new(Code::Internal, format!("unexpected reply to a Join command: {other:?}"))),
    }
}

pub(super) fn to_commit_response(reply: Option<Reply>) -> api::Committed {
    match reply {
        Some(Reply::Committed { rejected: rejections }) => api::Committed {
            errors: rejections.iter().map(|(index, rejection)| (*index, to_api_error(rejection))).collect(),
        },
        _ => api::Committed::default(),
    }
}

pub(super) fn to_heartbeat_response(
    machine: &CoordinatorMachine,
    group: &Group,
    member: &MemberId,
) -> Option<api::HeartbeatAnswer> {
    let assigned = group.assigned_partitions(member)?;
    let assigned = assigned.into_iter().filter_map(|assigned| {
        Some(api::AssignedPartition {
            topic: assigned.partition.topic,
            name: machine.topics().get(&assigned.partition.topic)?.name.clone(),
            partition: assigned.partition.partition,
            committed: assigned.committed,
            delivered_offset: assigned.delivered,
            attempts: assigned.attempts,
            assigned_generation: assigned.assigned_generation,
        })
    });
    Some(api::HeartbeatAnswer { generation: group.generation(), assigned: assigned.collect() })
}

pub(super) fn describe_group(
    machine: &CoordinatorMachine,
    name: &GroupName,
    classic: Option<&classic::GroupDescription>,
) -> Result<api::GroupDescription, Refused> {
    let members = classic.map(to_native_members).unwrap_or_default();
    let Some(group) = machine.group(name) else {
        // A group of Kafka members may be missing from the machine until its first commit.
        let kind = api::GroupKind::Offset;
        let start = crate::types::Position::Latest;
        let generation = crate::types::Generation::default();
        let description = api::GroupDescription { kind, start, generation, members, partitions: Vec::new() };
        let unknown = || to_api_error(&Rejection::UnknownGroup { group: name.clone() });
        return classic.map(|_| description).ok_or_else(unknown);
    };

    let partition = |partition: TopicPartition| api::GroupPartition {
        topic: partition.topic,
        name: machine.topics().get(&partition.topic).map(|info| info.name.to_string()).unwrap_or_default(),
        partition: partition.partition,
        committed: group.committed(partition).map(|committed| committed.offset),
        member: group.owner(partition).cloned(),
    };
    Ok(api::GroupDescription {
        kind: group_kind(group),
        start: group.spec().start,
        generation: group.generation(),
        members: group
            .members()
            .iter()
            .map(|(id, member)| (id.clone(), member.topics.iter().cloned().collect()))
            .chain(members)
            .collect(),
        partitions: group.partitions().into_iter().map(partition).collect(),
    })
}

/// Returns all committed offsets of a group.
pub(super) fn committed_offsets(machine: &CoordinatorMachine, name: &GroupName) -> Vec<CommittedOffset> {
    let Some(group) = machine.group(name) else { return Vec::new() };
    let committed = |partition: TopicPartition| {
        let machine::OffsetAndMetadata { offset, leader_epoch, metadata } = group.committed(partition)?.clone();
        Some(CommittedOffset { partition, offset, leader_epoch, metadata })
    };
    group.partitions().into_iter().filter_map(committed).collect()
}

/// Describes, for Kafka clients, a group that has no Kafka members.
pub(super) fn describe_as_classic(machine: &CoordinatorMachine, name: &GroupName) -> Option<classic::GroupDescription> {
    let group = machine.group(name)?;
    let member =
        |id: &MemberId| classic::MemberDescription { id: id.to_string(), ..classic::MemberDescription::default() };
    let members: Vec<_> = group.members().keys().map(member).collect();
    let state = if members.is_empty() { "Empty" } else { "Stable" };
    Some(classic::GroupDescription { state, protocol_type: "consumer".into(), protocol: String::new(), members })
}

/// Lists a group's Kafka members for native clients: characters not allowed in a member id become `_`, and no topics
/// are given.
pub(super) fn to_native_members(
    description: &classic::GroupDescription,
) -> Vec<(MemberId, Vec<crate::types::TopicName>)> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let id = |member: &classic::MemberDescription| member.id.replace(|c| !is_allowed(c), "_").parse().ok();
    description.members.iter().filter_map(|member| Some((id(member)?, Vec::new()))).collect()
}

/// Lists all groups for Kafka clients; `overviews` holds those that have Kafka members.
pub(super) fn group_overviews(
    machine: &CoordinatorMachine,
    mut overviews: Vec<classic::GroupOverview>,
) -> Vec<classic::GroupOverview> {
    let has_members: std::collections::BTreeSet<_> = overviews.iter().map(|overview| overview.group.clone()).collect();
    let others = machine.groups().iter().filter(|(name, _)| !has_members.contains(*name));
    overviews.extend(others.map(|(name, group)| {
        let members = group.members().len();
        let state = if members == 0 { "Empty" } else { "Stable" };
        classic::GroupOverview { group: name.clone(), state, protocol_type: "consumer".into(), member_count: members }
    }));
    overviews
}

pub(super) fn group_summaries(
    machine: &CoordinatorMachine,
    classic: Vec<classic::GroupOverview>,
) -> Vec<api::GroupSummary> {
    let mut classic: std::collections::BTreeMap<_, _> =
        classic.into_iter().map(|overview| (overview.group, overview.member_count)).collect();
    let to_u32 = |members: usize| u32::try_from(members).expect("member count is limited per consumer group");
    let summary = |(name, group): (&GroupName, &Group)| api::GroupSummary {
        group: name.clone(),
        kind: group_kind(group),
        members: to_u32(group.members().len() + classic.remove(name).unwrap_or(0)),
        generation: group.generation(),
    };

    let mut summaries: Vec<_> = machine.groups().iter().map(summary).collect();

    // The remaining groups have Kafka members but are not in the machine yet.
    summaries.extend(classic.into_iter().map(|(group, members)| api::GroupSummary {
        group,
        kind: api::GroupKind::Offset,
        members: to_u32(members),
        generation: Default::default(),
    }));
    summaries
}

pub(super) fn all_committed_offsets(machine: &CoordinatorMachine) -> Vec<GroupOffset> {
    let offsets_of_group = |(name, group): (&GroupName, &Group)| {
        let committed = |partition: TopicPartition| {
            Some(GroupOffset { group: name.clone(), partition, offset: group.committed(partition)?.offset })
        };
        group.partitions().into_iter().filter_map(committed).collect::<Vec<_>>()
    };
    machine.groups().iter().flat_map(offsets_of_group).collect()
}

fn group_kind(group: &Group) -> api::GroupKind {
    match group.spec().kind {
        machine::Kind::Offset => api::GroupKind::Offset,
        machine::Kind::Lease => api::GroupKind::Lease,
    }
}

pub(super) fn to_api_error(rejection: &Rejection) -> Refused {
    let code = match rejection {
        Rejection::UnknownGroup { .. } => Code::UnknownGroup,
        Rejection::UnknownMember { .. } => Code::UnknownMember,
        Rejection::StaleGeneration { .. } | Rejection::NotOwner { .. } | Rejection::OutOfOrderCommit { .. } => {
            Code::StaleGeneration
        }
        Rejection::UnknownPartition { .. } => Code::UnknownPartition,
        Rejection::NotEmpty { .. } => Code::GroupNotEmpty,
        Rejection::LeasesUnsupported { .. } => Code::Unsupported,
        Rejection::TooManyMembers { .. } | Rejection::TooManyGroups { .. } | Rejection::TooManyTopics { .. } => {
            Code::BadSetting
        }
        Rejection::MetadataTooLong { .. }
        | Rejection::InvalidOffset { .. }
        | Rejection::Malformed { .. }
        | Rejection::UnknownCommand { .. } => Code::BadRequest,
    };
    Refused::new(code, format!("{rejection}; {}", rejection.advice()))
}
