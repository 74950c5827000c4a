//! Conversions between the types of the native protocol and those of the coordinator's state machine.

use super::{
    actor::Request,
    classic,
    handle::{Committed, CommittedOffset},
    machine::{self, CommitOffset, CoordinatorMachine, Group, Refusal, Reply},
};
use crate::{
    advice::Advice,
    api::{self, Code, Refused},
    limits,
    types::{GroupName, MemberId, TopicPartition},
};

pub(super) fn not_coordinator() -> Refused {
    Refused::new(
        Code::NotCoordinator,
        "this node is not the consumer group's coordinator; look up the coordinator again",
    )
}

pub(super) fn unknown_member(group: &GroupName, member: &MemberId) -> Refused {
    refused(&Refusal::UnknownMember { group: group.clone(), member: member.clone() })
}

/// Returns the group's name if the request would create a group with a reserved name; such groups that exist keep
/// working. The check is made before proposing and not in apply, because replicas of different releases must apply an
/// entry alike.
pub(super) fn makes_reserved(machine: &CoordinatorMachine, request: &Request) -> Option<String> {
    let group = match request {
        Request::Join(api::Join { group, .. }, _)
        | Request::Start(api::Start { group, .. }, _)
        | Request::Commit(api::Commit { group, .. }, _)
        | Request::Reset(api::ResetGroup { group, .. }, _)
        | Request::Classic(classic::Request::Join(classic::Join { group, .. }, _))
        | Request::Classic(classic::Request::Commit(classic::Who { group, .. }, ..)) => group,
        _ => return None,
    };
    let is_new = || machine.group(group).is_none();
    (group.as_str().starts_with(limits::RESERVED_PREFIX) && is_new()).then(|| group.to_string())
}

/// Fails a request with `error`, without carrying it out.
pub(super) fn refuse(request: Request, why: &Refused) {
    match request {
        Request::Join(_, slot) => slot.answer(Err(why.clone())),
        Request::Heartbeat(_, slot) => slot.answer(Err(why.clone())),
        Request::Leave(_, slot) => slot.answer(Err(why.clone())),
        Request::Start(_, slot) => slot.answer(Err(why.clone())),
        Request::Commit(_, slot) => slot.answer(Err(why.clone())),
        Request::Describe(_, slot) => slot.answer(Err(why.clone())),
        Request::List(slot) => slot.answer(Err(why.clone())),
        Request::Positions(slot) => slot.answer(Err(why.clone())),
        Request::Reset(_, slot) => slot.answer(Err(why.clone())),
        Request::Delete(_, slot) => slot.answer(Err(why.clone())),
        Request::DeleteOffsets(_, slot) => slot.answer(Err(why.clone())),
        Request::Classic(request) => request.refuse(why),
        Request::Authenticated(_, request) => refuse(*request, why),
        Request::TopicsChanged | Request::ForgetIdle { .. } => {}
    }
}

pub(super) fn join(join: api::Join) -> machine::Join {
    machine::Join {
        group: join.group,
        member: join.member,
        topics: join.topics,
        session_ms: join.session_ms,
        kind: match join.kind {
            api::GroupKind::Offset => machine::Kind::Offset,
            api::GroupKind::Lease => machine::Kind::Lease,
        },
        start: join.start,
    }
}

pub(super) fn offset(offset: api::CommitOffset) -> CommitOffset {
    CommitOffset {
        partition: TopicPartition { topic: offset.topic, partition: offset.partition },
        offset: offset.offset,
        leader_epoch: offset.leader_epoch,
        metadata: offset.metadata,
    }
}

pub(super) fn commit(commit: api::Commit) -> machine::Commit {
    let offsets = commit.offsets.into_iter().map(offset).collect();
    machine::Commit { group: commit.group, member: commit.member, generation: commit.generation, n: commit.n, offsets }
}

pub(super) fn start(start: api::Start) -> machine::Start {
    let offset = |at: api::StartOffset| (TopicPartition { topic: at.topic, partition: at.partition }, at.offset);
    let offsets = start.offsets.into_iter().map(offset).collect();
    machine::Start { group: start.group, member: start.member, generation: start.generation, offsets }
}

pub(super) fn started(reply: Option<Reply>) -> Result<api::Started, Refused> {
    let offset =
        |(at, offset): (TopicPartition, u64)| api::StartOffset { topic: at.topic, partition: at.partition, offset };
    match reply {
        Some(Reply::Started { offsets }) => Ok(api::Started { offsets: offsets.into_iter().map(offset).collect() }),
        other => Err(Refused::new(Code::Internal, format!("unexpected reply to a Start command: {other:?}"))),
    }
}

pub(super) fn joined(reply: Option<Reply>) -> Result<api::Joined, Refused> {
    match reply {
        Some(Reply::Joined { member, session_ms, created, start, .. }) => {
            Ok(api::Joined { member, session_ms, created, start })
        }
        other => Err(Refused::new(Code::Internal, format!("unexpected reply to a Join command: {other:?}"))),
    }
}

pub(super) fn committed(reply: Option<Reply>) -> api::Committed {
    match reply {
        Some(Reply::Committed { refused: list }) => {
            api::Committed { refused: list.iter().map(|(place, refusal)| (*place, refused(refusal))).collect() }
        }
        _ => api::Committed::default(),
    }
}

pub(super) fn assignment(
    machine: &CoordinatorMachine,
    group: &Group,
    member: &MemberId,
) -> Option<api::HeartbeatAnswer> {
    let assigned = group.assigned(member)?;
    let assigned = assigned.into_iter().filter_map(|assigned| {
        Some(api::AssignedPartition {
            topic: assigned.partition.topic,
            name: machine.topics().get(&assigned.partition.topic)?.name.clone(),
            partition: assigned.partition.partition,
            committed: assigned.committed,
            delivered: assigned.delivered,
            attempts: assigned.attempts,
            granted: assigned.granted,
        })
    });
    Some(api::HeartbeatAnswer { generation: group.generation(), assigned: assigned.collect() })
}

pub(super) fn description(
    machine: &CoordinatorMachine,
    name: &GroupName,
    classic: Option<&classic::Description>,
) -> Result<api::GroupDescription, Refused> {
    let members = classic.map(members_of).unwrap_or_default();
    let Some(group) = machine.group(name) else {
        // A group of Kafka members may be missing from the machine until its first commit.
        let kind = api::GroupKind::Offset;
        let start = crate::types::Position::Latest;
        let generation = crate::types::Generation::default();
        let found = api::GroupDescription { kind, start, generation, members, partitions: Vec::new() };
        let unknown = || refused(&Refusal::UnknownGroup { group: name.clone() });
        return classic.map(|_| found).ok_or_else(unknown);
    };

    let partition = |partition: TopicPartition| api::GroupPartition {
        topic: partition.topic,
        name: machine.topics().get(&partition.topic).map(|facts| facts.name.to_string()).unwrap_or_default(),
        partition: partition.partition,
        committed: group.committed(partition).map(|committed| committed.offset),
        member: group.owner(partition).cloned(),
    };
    Ok(api::GroupDescription {
        kind: kind(group),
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
pub(super) fn committed_by(machine: &CoordinatorMachine, name: &GroupName) -> Vec<CommittedOffset> {
    let Some(group) = machine.group(name) else { return Vec::new() };
    let committed = |at: TopicPartition| {
        let machine::Committed { offset, leader_epoch, metadata } = group.committed(at)?.clone();
        Some(CommittedOffset { at, offset, leader_epoch, metadata })
    };
    group.partitions().into_iter().filter_map(committed).collect()
}

/// Describes, for Kafka clients, a group that has no Kafka members.
pub(super) fn as_classic(machine: &CoordinatorMachine, name: &GroupName) -> Option<classic::Description> {
    let group = machine.group(name)?;
    let member = |id: &MemberId| classic::Member { id: id.to_string(), ..classic::Member::default() };
    let members: Vec<_> = group.members().keys().map(member).collect();
    let state = if members.is_empty() { "Empty" } else { "Stable" };
    Some(classic::Description { state, kind: "consumer".into(), protocol: String::new(), members })
}

/// Lists a group's Kafka members for native clients: characters not allowed in a member id become `_`, and no topics
/// are given.
pub(super) fn members_of(description: &classic::Description) -> Vec<(MemberId, Vec<crate::types::TopicName>)> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let id = |member: &classic::Member| member.id.replace(|c| !is_allowed(c), "_").parse().ok();
    description.members.iter().filter_map(|member| Some((id(member)?, Vec::new()))).collect()
}

/// Lists all groups for Kafka clients; `overviews` holds those that have Kafka members.
pub(super) fn overview(machine: &CoordinatorMachine, mut known: Vec<classic::Overview>) -> Vec<classic::Overview> {
    let has_members: std::collections::BTreeSet<_> = known.iter().map(|one| one.group.clone()).collect();
    let others = machine.groups().iter().filter(|(name, _)| !has_members.contains(*name));
    known.extend(others.map(|(name, group)| {
        let members = group.members().len();
        let state = if members == 0 { "Empty" } else { "Stable" };
        classic::Overview { group: name.clone(), state, kind: "consumer".into(), members }
    }));
    known
}

pub(super) fn summaries(machine: &CoordinatorMachine, classic: Vec<classic::Overview>) -> Vec<api::GroupSummary> {
    let mut classic: std::collections::BTreeMap<_, _> =
        classic.into_iter().map(|one| (one.group, one.members)).collect();
    let count = |members: usize| u32::try_from(members).expect("member count is limited per consumer group");
    let summary = |(name, group): (&GroupName, &Group)| api::GroupSummary {
        group: name.clone(),
        kind: kind(group),
        members: count(group.members().len() + classic.remove(name).unwrap_or(0)),
        generation: group.generation(),
    };

    let mut all: Vec<_> = machine.groups().iter().map(summary).collect();

    // The remaining groups have Kafka members but are not in the machine yet.
    all.extend(classic.into_iter().map(|(group, members)| api::GroupSummary {
        group,
        kind: api::GroupKind::Offset,
        members: count(members),
        generation: Default::default(),
    }));
    all
}

pub(super) fn positions(machine: &CoordinatorMachine) -> Vec<Committed> {
    let of_group = |(name, group): (&GroupName, &Group)| {
        let committed =
            |at: TopicPartition| Some(Committed { group: name.clone(), at, offset: group.committed(at)?.offset });
        group.partitions().into_iter().filter_map(committed).collect::<Vec<_>>()
    };
    machine.groups().iter().flat_map(of_group).collect()
}

fn kind(group: &Group) -> api::GroupKind {
    match group.spec().kind {
        machine::Kind::Offset => api::GroupKind::Offset,
        machine::Kind::Lease => api::GroupKind::Lease,
    }
}

pub(super) fn refused(refusal: &Refusal) -> Refused {
    let code = match refusal {
        Refusal::UnknownGroup { .. } => Code::UnknownGroup,
        Refusal::UnknownMember { .. } => Code::UnknownMember,
        Refusal::StaleGeneration { .. } | Refusal::NotOwner { .. } | Refusal::OldCommit { .. } => Code::StaleGeneration,
        Refusal::UnknownPartition { .. } => Code::UnknownPartition,
        Refusal::NotEmpty { .. } => Code::GroupNotEmpty,
        Refusal::LeasesUnsupported { .. } => Code::Unsupported,
        Refusal::TooManyMembers { .. } | Refusal::TooManyGroups { .. } | Refusal::TooManyTopics { .. } => {
            Code::BadSetting
        }
        Refusal::MetadataTooLong { .. }
        | Refusal::BadOffset { .. }
        | Refusal::Malformed { .. }
        | Refusal::UnknownCommand { .. } => Code::BadRequest,
    };
    Refused::new(code, format!("{refusal}; {}", refusal.advice()))
}
