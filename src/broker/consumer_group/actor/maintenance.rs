//! The proposals that a leader makes on its own: deleting idle groups, forgetting idle producers, and following
//! the cluster's topics.

use super::{CoordinatorLogic, LeaderState, PendingRequest};
use crate::{
    consumer_group::machine::{self, Command, CoordinatorMachine, TransactionCommand},
    replica::Outbox,
};
use highwater_protocol::{
    api::{Code, ReadGroup, Refused},
    limits,
};

impl CoordinatorLogic {
    /// Proposes to delete groups unused for `retention_ms`. Records a use now for groups that have no recorded use.
    /// Kafka members may write no entries for long, so their group's use is recorded again after half of that time.
    pub(super) fn delete_idle_groups(
        term: &mut LeaderState,
        machine: &CoordinatorMachine,
        now_ms: u64,
        retention_ms: u64,
        outbox: &mut Outbox<Self>,
    ) {
        let renew_before_ms = now_ms.saturating_sub(retention_ms / 2);
        let recently_updated = std::mem::take(&mut term.recently_updated_groups);
        for (group, state) in machine.groups().iter().filter(|(group, _)| !recently_updated.contains(*group)) {
            // Kafka members may have no stored roster; the next leader then judges the group by its last time of use in
            // the log.
            let has_kafka_members = term.classic.member_count(group) > 0;
            let before_ms = now_ms.saturating_sub(retention_ms.max(state.kafka_options().retention_ms));
            let command = match state.idle_since_ms() {
                Some(idle_since_ms) if idle_since_ms == 0 || (has_kafka_members && idle_since_ms < renew_before_ms) => {
                    Command::Reset(machine::Reset { group: group.clone(), offsets: Vec::new() })
                }
                Some(idle_since_ms) if !has_kafka_members && idle_since_ms < before_ms => {
                    tracing::info!(%group, idle_since_ms, "deleting idle consumer group: no members or commits");
                    Command::Delete(machine::Delete { group: group.clone() })
                }
                _ => continue,
            };
            outbox.propose(command.encode(), PendingRequest::Internal);
        }
    }

    pub(super) fn forget_producers(&self, machine: &CoordinatorMachine, before_ms: u64, outbox: &mut Outbox<Self>) {
        if self.view.feature_level() >= limits::FORGET_PRODUCERS_SINCE && machine.has_idle_producers(before_ms) {
            outbox.propose(TransactionCommand::ForgetProducers(before_ms).encode(), PendingRequest::Internal);
        }
    }

    /// Fails a read of a group's offsets while the machine lacks those of an undeleted topic. A consumer with none
    /// would reset its position.
    pub(super) fn check_offsets_restored(
        &self,
        machine: &CoordinatorMachine,
        read: &PendingRequest,
    ) -> Result<(), Refused> {
        use PendingRequest::{Describe, Export, Offsets, Read};
        let (Offsets(group, _) | Describe(group, ..) | Export(group, _) | Read(ReadGroup { group, .. }, _)) = read
        else {
            return Ok(());
        };
        let mut retained = machine.group(group).into_iter().flat_map(machine::Group::retained_partitions);
        let is_behind = machine.topics_version() < self.view.metadata_version();
        if is_behind && retained.any(|partition| self.view.has_topic(partition.topic)) {
            return Err(Refused::new(
                Code::NotReady,
                "the offsets of an undeleted topic are being restored; try again",
            ));
        }
        Ok(())
    }

    /// Proposes the differences between the cluster's topics and the machine's. The first update is proposed even if
    /// there are no topics: otherwise the machine would take the first topic for one that predates its groups, and they
    /// would skip that topic's first records.
    pub(super) fn propose_topic_changes(
        &self,
        term: &mut LeaderState,
        machine: &CoordinatorMachine,
        outbox: &mut Outbox<Self>,
    ) {
        let known_version = machine.topics_version().max(term.proposed_topics_version);
        if self.view.metadata_version() <= known_version {
            return;
        }

        // An update in flight may delete a topic that has been undeleted since, so its topics are stated again.
        term.proposed_topics.retain(|_, version| *version > machine.topics_version());
        let (version, topics) = self.view.topics();
        let updated: Vec<_> = topics
            .iter()
            .filter(|(id, info)| machine.topics().get(id) != Some(info) || term.proposed_topics.contains_key(id))
            .map(|(id, topic_info)| (*id, topic_info.clone()))
            .collect();
        let in_flight = term.proposed_topics.keys().filter(|id| !machine.topics().contains_key(id));
        let known = machine.topics().keys().chain(in_flight);
        let deleted: Vec<_> = known.filter(|id| !topics.contains_key(id)).copied().collect();
        let retained = deleted.iter().copied().chain(machine.retained_topics());
        let purged: Vec<_> = retained.filter(|id| self.view.is_purged(*id)).collect();

        if updated.is_empty() && deleted.is_empty() && purged.is_empty() && machine.topics_version() > 0 {
            return;
        }

        term.proposed_topics_version = version;
        term.proposed_topics.extend(updated.iter().map(|(id, _)| id).chain(&deleted).map(|id| (*id, version)));
        let purged = (self.view.feature_level() >= limits::UNDELETE_SINCE).then_some(purged);
        let command = machine::TopicsChanged { version, updated, deleted, purged };
        outbox.propose(Command::TopicsChanged(command).encode(), PendingRequest::TopicUpdate);
    }
}
