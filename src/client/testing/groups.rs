//! Consumer groups of the fake cluster in the client's tests. The test decides their assignments.

use highwater_protocol::{
    api::{
        AssignedPartition, Code, Commit, Committed, Heartbeat, HeartbeatAnswer, Join, Joined, OwnedPartition, Refused,
        Start, StartOffset, Started,
    },
    types::{DELIVERED_UNKNOWN, Generation, MemberId, Position, TopicName, TopicPartition},
};
use std::collections::BTreeMap;

/// The partitions assigned to each member.
pub(crate) type Assignments = BTreeMap<MemberId, Vec<(TopicName, TopicPartition)>>;

/// State of a consumer group.
#[derive(Default)]
pub(crate) struct ConsumerGroup {
    pub(crate) generation: u64,
    pub(crate) members: Vec<MemberId>,
    pub(crate) target_assignments: Assignments,
    pub(crate) owners: BTreeMap<TopicPartition, MemberId>,
    granted_generations: BTreeMap<TopicPartition, Generation>,
    last_commit_numbers: BTreeMap<MemberId, u64>,
    /// Whether the coordinator ignores the start offsets that members propose in `Start` requests, and so confirms
    /// none.
    pub(crate) ignores_start_offsets: bool,
    pub(crate) committed: BTreeMap<TopicPartition, u64>,
    pub(crate) delivered: BTreeMap<TopicPartition, u64>,
    pub(crate) start_position: Option<Position>,
    /// Default session timeout of the coordinator in milliseconds, for members that set none; absent: 10 s.
    pub(crate) session_ms: Option<u32>,
    /// Text log of the consumer group's events, which tests assert on.
    pub(crate) events: Vec<String>,
}

impl ConsumerGroup {
    pub(crate) fn assign(&mut self, assignments: Assignments) {
        self.generation += 1;
        self.target_assignments = assignments;
    }

    /// Returns a name such as `member-1` from the member's index in `members`, since its real id is random.
    fn member_alias(&self, member: &MemberId) -> String {
        let index = self.members.iter().position(|m| m == member);
        index.map_or_else(|| "unknown member".into(), |index| format!("member-{}", index + 1))
    }

    pub(super) fn join(&mut self, join: Join) -> Joined {
        let member_id = join.member.expect("the client should supply its member id");
        if !self.members.contains(&member_id) {
            self.members.push(member_id.clone());
        }
        let session_ms =
            if join.session_timeout_ms == 0 { self.session_ms.unwrap_or(10_000) } else { join.session_timeout_ms };
        let start = *self.start_position.get_or_insert(join.start.unwrap_or(Position::Latest));
        self.events.push(format!("{} joins", self.member_alias(&member_id)));
        self.generation += 1;
        Joined { member: member_id, session_timeout_ms: session_ms, created: false, start }
    }

    /// Handles a heartbeat; returns a response if the member's generation is not the current one. `is_new_request` is
    /// false when a parked heartbeat is only checked again.
    pub(super) fn heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        is_new_request: bool,
    ) -> Result<Option<HeartbeatAnswer>, Refused> {
        let member = &heartbeat.member;
        if !self.members.contains(member) {
            return Err(Refused::new(Code::UnknownMember, "unknown member"));
        }

        if is_new_request {
            for OwnedPartition { topic, partition, delivered_offset: delivered } in &heartbeat.owned {
                if *delivered > 0 {
                    self.delivered.insert(TopicPartition { topic: *topic, partition: *partition }, *delivered);
                }
            }

            if heartbeat.generation.0 == self.generation {
                let owns = |topic_partition: &TopicPartition| {
                    heartbeat
                        .owned
                        .iter()
                        .any(|o| (o.topic, o.partition) == (topic_partition.topic, topic_partition.partition))
                };
                let target = self.target_assignments.get(member).cloned().unwrap_or_default();
                let released: Vec<_> = self
                    .owners
                    .iter()
                    .filter(|(topic_partition, owner)| *owner == member && !owns(topic_partition))
                    .map(|(topic_partition, _)| *topic_partition)
                    .collect();
                for topic_partition in
                    released.into_iter().filter(|topic_partition| !target.iter().any(|(_, t)| t == topic_partition))
                {
                    let alias = self.member_alias(member);
                    self.events.push(format!(
                        "{alias} released {} at {:?}",
                        topic_partition.partition,
                        self.committed.get(&topic_partition)
                    ));
                    self.owners.remove(&topic_partition);
                    self.generation += 1;
                }
            }
        }

        if heartbeat.generation.0 == self.generation {
            return Ok(None);
        }

        let mut assigned = Vec::new();
        for (name, topic_partition) in self.target_assignments.get(member).cloned().unwrap_or_default() {
            let owner = self.owners.entry(topic_partition).or_insert_with(|| {
                self.granted_generations.insert(topic_partition, Generation(self.generation));
                member.clone()
            });
            if owner == member {
                assigned.push(AssignedPartition {
                    topic: topic_partition.topic,
                    name,
                    partition: topic_partition.partition,
                    committed: self.committed.get(&topic_partition).copied(),
                    delivered_offset: self.delivered.get(&topic_partition).copied().unwrap_or(0),
                    attempts: 1,
                    assigned_generation: self.granted_generations[&topic_partition],
                });
            }
        }
        Ok(Some(HeartbeatAnswer { generation: Generation(self.generation), assigned }))
    }

    /// Sets start offsets in partitions without a committed offset, as a coordinator does.
    pub(super) fn set_start_offsets(&mut self, start: &Start) -> Started {
        let mut offsets = Vec::new();
        for proposed in start.offsets.iter().filter(|_| !self.ignores_start_offsets) {
            let topic_partition = TopicPartition { topic: proposed.topic, partition: proposed.partition };
            if self.owners.get(&topic_partition) == Some(&start.member) {
                let offset = *self.committed.entry(topic_partition).or_insert(proposed.offset);
                offsets.push(StartOffset { offset, ..*proposed });
            }
        }
        if !self.ignores_start_offsets {
            self.events.push(format!("{} starts {} partitions", self.member_alias(&start.member), offsets.len()));
        }
        Started { offsets }
    }

    pub(super) fn commit(&mut self, commit: &Commit) -> Committed {
        let mut rejections = Vec::new();
        if let Some(member) = &commit.member {
            let last = self.last_commit_numbers.entry(member.clone()).or_default();
            assert!(commit.sequence >= *last, "{member} sent commit {} after commit {last}", commit.sequence);
            *last = commit.sequence;
        }

        for (i, offset) in commit.offsets.iter().enumerate() {
            let topic_partition = TopicPartition { topic: offset.topic, partition: offset.partition };
            if commit.member.is_some() && self.owners.get(&topic_partition) != commit.member.as_ref() {
                rejections.push((
                    u32::try_from(i).unwrap(),
                    Refused::new(Code::StaleGeneration, "partition is not assigned to the member"),
                ));
                continue;
            }
            self.committed.insert(topic_partition, offset.offset);
        }
        Committed { errors: rejections }
    }

    pub(super) fn leave(&mut self, member: &MemberId) {
        self.events.push(format!("{} leaves", self.member_alias(member)));
        self.members.retain(|m| m != member);
        self.owners.retain(|_, owner| owner != member);
        self.generation += 1;
    }

    pub(crate) fn expire(&mut self, member: &MemberId) {
        let owned = self
            .owners
            .iter()
            .filter(|(_, owner)| *owner == member)
            .map(|(topic_partition, _)| (*topic_partition, DELIVERED_UNKNOWN));
        self.delivered.extend(owned.collect::<Vec<_>>());
        self.events.push(format!("{} expires", self.member_alias(member)));
        self.leave(member);
    }
}
