//! Checks that the controller's leader makes before it proposes a command. They cannot be made when the command is
//! applied: replicas of another release would accept the command, and all replicas must reach the same state.
//!
//! The *feature level* is a number that says which commands and settings the cluster may use; each release knows them
//! up to some level.

use super::{
    CLUSTER_COMMANDS, Command, ControllerMachine, GracePeriod, Metadata, RaiseFeatureLevel, RegisterNode, Rejection,
    Reply, Topic,
    settings::{feature_gate, value_feature_gate},
};
use crate::controller::{placement::node_loads, queue_checks::TopicChange};
use highwater_protocol::{
    limits,
    types::{NodeId, TopicId, TopicName},
};
use highwater_raft::machine::Command as RawCommand;
use std::sync::Arc;

/// Describes the queues that need [`limits::QUEUE_UPGRADE_SINCE`] for their number.
const ADDITIONAL_QUEUE: &str = "queue.GROUP for more than 32 queues per topic";
/// Describes the topics that need [`limits::MANY_REPLICAS_SINCE`].
const MANY_REPLICAS: &str = "partitions for more than 4,000 replicas per node";

impl ControllerMachine {
    /// Returns the command that raises the feature level for `raw`, if any. If `raw` passes
    /// [`precheck`](Self::precheck), the leader proposes the returned command first.
    pub fn feature_level_command_for(&self, raw: &RawCommand) -> Option<RawCommand> {
        if CLUSTER_COMMANDS.contains(&raw.kind) {
            return self.raise_to(limits::REASSIGNMENTS_SINCE);
        }

        let command = Command::decode(raw)?.ok()?;
        if self.feature_level < limits::MANY_REPLICAS_SINCE && self.needs_many_replicas(&command) {
            return self.raise_to(limits::MANY_REPLICAS_SINCE);
        }

        let settings = settings_of(&command);
        let many_queues = || {
            let (name, after) = self.try_topic_command(&command)?;
            feature_level_for_queue_count(after.metadata.topics.get(name)?)
        };
        let (_, mut level) = required_feature_level(&settings)?;
        if self.feature_level < limits::QUEUE_UPGRADE_SINCE && many_queues().is_some() {
            level = level.max(limits::QUEUE_UPGRADE_SINCE);
        }
        self.raise_to(level)
    }

    /// Whether a command would place more replicas on a node than earlier releases allow.
    fn needs_many_replicas(&self, command: &Command) -> bool {
        let is_near_limit =
            self.replicas_on_fullest_node() + limits::PARTITIONS_PER_TOPIC_MAX > limits::LOADED_REPLICAS_MAX;
        is_near_limit
            && self
                .try_topic_command(command)
                .is_some_and(|(_, after)| after.replicas_on_fullest_node() > limits::LOADED_REPLICAS_MAX)
    }

    /// Applies a command that creates or alters a topic to a scratch copy; `None` for other or rejected commands.
    fn try_topic_command<'a>(&self, command: &'a Command) -> Option<(&'a TopicName, Self)> {
        let name = match command {
            Command::CreateTopic(create) => &create.name,
            Command::AlterTopic(alter) => &alter.name,
            _ => return None,
        };
        let mut after = self.scratch_copy(name);
        after.execute(command.clone()).ok()?;
        Some((name, after))
    }

    fn replicas_on_fullest_node(&self) -> u32 {
        self.loads.values().map(|load| load.replicas).max().unwrap_or(0)
    }

    fn raise_to(&self, level: u32) -> Option<RawCommand> {
        (level > self.feature_level).then(|| Command::RaiseFeatureLevel(RaiseFeatureLevel { level }).encode())
    }

    fn node_below(&self, level: u32, level_of: impl Fn(NodeId) -> u32) -> Option<NodeId> {
        self.metadata.nodes.keys().copied().find(|node| level_of(*node) < level)
    }

    /// Rejects a setting that some node's release does not know: that node would reject the command while the others
    /// apply it.
    fn check_feature_level(
        &self,
        required: Option<(&'static str, u32)>,
        level_of: impl Fn(NodeId) -> u32,
    ) -> Option<Rejection> {
        let (setting, level) = required.filter(|(_, level)| *level > self.feature_level)?;
        Some(Rejection::UnsupportedByNode { node: self.node_below(level, level_of)?, setting })
    }

    /// Rejects a command that changes the cluster's shape unless all nodes know it. For a removal, nodes that are down
    /// do not count: a dead node never reports, and could otherwise never be removed.
    pub fn precheck_cluster_change(
        &self,
        raw: &RawCommand,
        level_of: impl Fn(NodeId) -> u32,
        is_down: impl Fn(NodeId) -> bool,
    ) -> Option<Rejection> {
        if !CLUSTER_COMMANDS.contains(&raw.kind) || self.feature_level >= limits::REASSIGNMENTS_SINCE {
            return None;
        }

        let is_removal = Command::decode(raw)?.is_ok_and(|command| command.is_removal());
        let level_of = |node| if is_removal && is_down(node) { u32::MAX } else { level_of(node) };
        Some(Rejection::ClusterChangeUnsupported { node: self.node_below(limits::REASSIGNMENTS_SINCE, level_of)? })
    }

    /// Returns the reason not to propose a command, if any. `capacity_of` gives the number of replicas that a node has
    /// memory for, if known; `level_of` gives the feature level of a node's release.
    pub fn precheck(
        &self,
        raw: &RawCommand,
        capacity_of: impl Fn(NodeId) -> Option<u32>,
        level_of: impl Fn(NodeId) -> u32,
    ) -> Option<Rejection> {
        let command = Command::decode(raw)?.ok()?;
        let name = match &command {
            Command::RegisterNode(RegisterNode { node, directory, .. }) => {
                let mut nodes = self.metadata.nodes.iter();
                let owner = nodes.find(|(id, known)| *id != node && known.directory == Some(*directory))?;
                return Some(Rejection::DirectoryMismatch { owner: *owner.0, node: *node });
            }
            Command::GracePeriod(GracePeriod::Undelete { id, name, .. }) => {
                return self.check_undeletion(*id, name, &command, capacity_of).err();
            }
            Command::CreateTopic(create) => &create.name,
            Command::AlterTopic(alter) => &alter.name,
            _ => return None,
        };
        let settings = settings_of(&command);
        if let Some(rejection) = self.check_feature_level(required_feature_level(&settings), &level_of) {
            return Some(rejection);
        }

        // A command that the machine rejects passes the other checks: the machine's own error is more precise.
        let mut after = self.scratch_copy(name);
        if let Err(rejection) = after.execute(command.clone()) {
            // But it must not finalize an upgrade.
            return self.feature_level_command_for(raw).and(Some(rejection));
        }

        let many_replicas = (after.replicas_on_fullest_node() > limits::LOADED_REPLICAS_MAX)
            .then_some((MANY_REPLICAS, limits::MANY_REPLICAS_SINCE));
        let many_queues = after.metadata.topics.get(name).and_then(feature_level_for_queue_count);
        self.check_feature_level(many_replicas.or(many_queues), level_of)
            .or_else(|| self.check_topic_change(&after, name, &command, capacity_of).err())
    }

    /// Returns the reply that a command which creates or alters the topic `name` would get, without changing anything.
    /// Feature levels are not checked.
    pub(crate) fn dry_run(
        metadata: Arc<Metadata>,
        name: &TopicName,
        command: &Command,
        capacity_of: impl Fn(NodeId) -> Option<u32>,
    ) -> Result<Reply, Rejection> {
        let before = Self { loads: node_loads(&metadata), metadata, ..Self::default() };
        let mut after = before.scratch_copy(name);
        let reply = after.execute(command.clone())?;
        before.check_topic_change(&after, name, command, capacity_of)?;
        Ok(reply)
    }

    /// Returns a machine on which a command for one topic can be tried. It has no other topic, so making it costs the
    /// same however many there are.
    fn scratch_copy(&self, name: &TopicName) -> Self {
        let metadata = Metadata {
            version: self.metadata.version,
            cluster_id: self.metadata.cluster_id,
            nodes: self.metadata.nodes.clone(),
            topics: self.metadata.topics.get(name).map(|topic| (name.clone(), topic.clone())).into_iter().collect(),
            ..Metadata::default()
        };
        Self { metadata: Arc::new(metadata), loads: self.loads.clone(), feature_level: u32::MAX, ..*self }
    }

    /// Checks the effect of a command on the topic `name` and on the nodes; `after` has the command applied.
    fn check_topic_change(
        &self,
        after: &Self,
        name: &TopicName,
        command: &Command,
        capacity_of: impl Fn(NodeId) -> Option<u32>,
    ) -> Result<(), Rejection> {
        if let Some(topic) = after.metadata.topics.get(name) {
            let settings = settings_of(command).into_iter().filter_map(|(name, value)| value.and(Some(name))).collect();
            TopicChange { name, settings, before: &self.metadata, after: topic }.check()?;
            self.metadata.check_partition_quotas(name, topic)?;
        }
        self.check_capacity(after, capacity_of)
    }

    /// Checks that a deleted topic and its schedules could be created now.
    fn check_undeletion(
        &self,
        id: TopicId,
        name: &TopicName,
        command: &Command,
        capacity_of: impl Fn(NodeId) -> Option<u32>,
    ) -> Result<(), Rejection> {
        let mut after = self.clone();
        after.execute(command.clone())?;
        let Some(deletion) = self.metadata.deleted.get(id) else { return Ok(()) };

        let mut before = Metadata::clone(&self.metadata);
        for (name, topic) in deletion.renamed(name)? {
            let settings = topic.settings.iter().map(|(name, _)| name).collect();
            TopicChange { name: &name, settings, before: &before, after: &topic }.check()?;
            before.check_partition_quotas(&name, &topic)?;
            before.topics.insert(name, topic);
        }
        self.check_capacity(&after, capacity_of)
    }

    fn check_capacity(&self, after: &Self, capacity_of: impl Fn(NodeId) -> Option<u32>) -> Result<(), Rejection> {
        for (node, load) in after.loads.iter().filter(|(node, load)| self.loads.get(*node) != Some(*load)) {
            if let Some(replica_capacity) = capacity_of(*node).filter(|capacity| load.replicas > *capacity) {
                return Err(Rejection::InsufficientMemory { node: *node, replica_capacity });
            }
        }
        Ok(())
    }
}

/// Returns the topic settings that a command sets, and those that it resets (`None`).
fn settings_of(command: &Command) -> Vec<(&str, Option<&str>)> {
    match command {
        Command::CreateTopic(it) => it.settings.iter().map(|(name, value)| (&**name, Some(&**value))).collect(),
        Command::AlterTopic(it) => it.settings.iter().map(|(name, value)| (&**name, value.as_deref())).collect(),
        _ => Vec::new(),
    }
}

/// Returns the name and feature level of the setting that needs the highest level; `None` if all releases know these
/// settings.
fn required_feature_level(settings: &[(&str, Option<&str>)]) -> Option<(&'static str, u32)> {
    let gates =
        settings.iter().filter_map(|(name, value)| value_feature_gate(name, *value).or_else(|| feature_gate(name)));
    gates.max_by_key(|(_, level)| *level)
}

fn feature_level_for_queue_count(topic: &Topic) -> Option<(&'static str, u32)> {
    let count = topic.settings.queue_count();
    (count > limits::QUEUES_PER_TOPIC_BEFORE_UPGRADE_MAX).then_some((ADDITIONAL_QUEUE, limits::QUEUE_UPGRADE_SINCE))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::machine::{Addresses, AlterTopic, CreateTopic, tests::bootstrap};
    use highwater_raft::{
        DirectoryId,
        machine::{EntryContext, Machine as _},
    };
    use std::collections::BTreeSet;

    fn machine() -> ControllerMachine {
        let mut machine = ControllerMachine::default();
        let at = EntryContext { index: 1, term: 1, stamp_ms: 0 };
        machine.apply(at, &bootstrap(&[1, 2, 3], 2).encode(), &mut Vec::new());
        for node in 1..=3 {
            machine.apply(at, &register(node, u64::from(node)), &mut Vec::new());
        }
        machine
    }

    fn current_level(_: NodeId) -> u32 {
        limits::FEATURE_LEVEL
    }

    fn register(node: u32, directory: u64) -> RawCommand {
        let node = NodeId(node);
        let directory = DirectoryId(directory);
        Command::RegisterNode(RegisterNode { node, directory, addresses: Addresses::default() }).encode()
    }

    #[test]
    fn controller_rejects_topic_whose_replicas_would_not_fit_in_the_memory_of_a_node() {
        let create = |partitions, replication_factor| {
            let name = "clicks".parse().unwrap();
            let id = TopicId([9; 16]);
            let settings = Vec::new();
            let avoid = BTreeSet::new();
            Command::CreateTopic(CreateTopic {
                name,
                id,
                partitions,
                replication_factor,
                settings,
                avoid,
                creator: None,
            })
            .encode()
        };
        let capacity_of = |node| (node == NodeId(2)).then_some(10);
        let machine = machine();

        // Each node already hosts two replicas, those of the two consumer group coordinators.
        assert_eq!(machine.precheck(&create(8, 3), capacity_of, current_level), None);
        assert_eq!(
            machine.precheck(&create(9, 3), capacity_of, current_level),
            Some(Rejection::InsufficientMemory { node: NodeId(2), replica_capacity: 10 })
        );
        assert_eq!(machine.precheck(&create(9, 3), |_| None, current_level), None);
        assert_eq!(
            machine.precheck(&create(9, 1), capacity_of, current_level),
            None,
            "node 2 gets only three new replicas"
        );
    }

    #[test]
    fn controller_raises_the_feature_level_for_more_replicas_than_earlier_releases_allow() {
        let create = |n: u8| {
            Command::CreateTopic(CreateTopic {
                name: format!("topic-{n}").parse().unwrap(),
                id: TopicId([n; 16]),
                partitions: 1_000,
                replication_factor: 3,
                settings: Vec::new(),
                avoid: BTreeSet::new(),
                creator: None,
            })
        };
        let mut machine = machine();
        for n in 1..=3 {
            assert_eq!(machine.feature_level_command_for(&create(n).encode()), None);
            machine.execute(create(n)).unwrap();
        }

        let rejection = machine.precheck(&create(4).encode(), |_| None, |_| 2);
        assert_eq!(rejection, Some(Rejection::UnsupportedByNode { node: NodeId(1), setting: MANY_REPLICAS }));
        assert!(matches!(machine.execute(create(4)), Err(Rejection::NodeReplicaLimit { .. })));

        assert_eq!(machine.precheck(&create(4).encode(), |_| None, current_level), None);
        let raise = machine.feature_level_command_for(&create(4).encode()).unwrap();
        machine.execute(Command::decode(&raise).unwrap().unwrap()).unwrap();
        machine.execute(create(4)).unwrap();
    }

    #[test]
    fn controller_rejects_node_that_registers_with_the_data_directory_of_another_node() {
        let machine = machine();
        let rejection = Rejection::DirectoryMismatch { owner: NodeId(2), node: NodeId(4) };
        assert_eq!(machine.precheck(&register(4, 2), |_| None, current_level), Some(rejection));
        assert_eq!(machine.precheck(&register(4, 9), |_| None, current_level), None);
        assert_eq!(machine.precheck(&register(2, 2), |_| None, current_level), None);
    }

    #[test]
    fn values_that_older_releases_reject_are_applied_only_at_feature_level_3() {
        for (name, value) in [
            ("retention.ms", "0"),
            ("retention.bytes", "00"),
            ("retention.hold.bytes", "0"),
            ("message.timestamp.after.max.ms", "+0"),
            ("max.batch.bytes", "1048577"),
        ] {
            let create = Command::CreateTopic(CreateTopic {
                name: "clicks".parse().unwrap(),
                id: TopicId([9; 16]),
                partitions: 1,
                replication_factor: 3,
                settings: vec![(name.into(), value.into())],
                avoid: BTreeSet::new(),
                creator: None,
            })
            .encode();
            let mut machine = ControllerMachine { feature_level: 2, ..machine() };

            let rejection = machine.precheck(&create, |_| None, |_| 2);
            assert!(matches!(rejection, Some(Rejection::UnsupportedByNode { .. })), "{name}");
            assert!(matches!(machine.apply_command(&create), Err(Rejection::InvalidSetting(_))), "{name}");

            assert_eq!(machine.precheck(&create, |_| None, current_level), None);
            machine.apply_command(&machine.feature_level_command_for(&create).unwrap()).unwrap();
            assert!(matches!(machine.apply_command(&create), Ok(Reply::TopicCreated { .. })), "{name}");
        }
    }

    /// Replicas that run Highwater's first release reject a command with a setting that they do not know, whichever
    /// leader proposes it.
    #[test]
    fn newly_introduced_topic_setting_is_rejected_until_all_nodes_support_it() {
        let setting = "message.timestamp.after.max.ms";
        let create = |settings: &[(&str, &str)]| {
            let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            let name = "clicks".parse().unwrap();
            let id = TopicId([9; 16]);
            let avoid = BTreeSet::new();
            Command::CreateTopic(CreateTopic {
                name,
                id,
                partitions: 1,
                replication_factor: 3,
                settings,
                avoid,
                creator: None,
            })
            .encode()
        };
        let alter = |value: Option<&str>| {
            let settings = vec![(setting.to_owned(), value.map(str::to_owned))];
            let name = "clicks".parse().unwrap();
            let avoid = BTreeSet::new();
            Command::AlterTopic(AlterTopic { name, settings, partitions: 0, avoid }).encode()
        };

        let mut machine = machine();
        let at = EntryContext { index: 9, term: 1, stamp_ms: 0 };
        let with_setting = create(&[(setting, "5")]);
        let one_outdated = |node: NodeId| u32::from(node != NodeId(2));
        let rejection = Some(Rejection::UnsupportedByNode { node: NodeId(2), setting });
        assert_eq!(machine.precheck(&with_setting, |_| None, one_outdated), rejection);
        assert_eq!(machine.precheck(&alter(None), |_| None, one_outdated), rejection);
        assert_eq!(machine.precheck(&create(&[("retention.ms", "5")]), |_| None, one_outdated), None);
        assert_eq!(machine.precheck(&with_setting, |_| None, current_level), None);

        // A leader of the first release proposes the command without raising the level: all replicas reject it.
        assert!(matches!(
            machine.apply(at, &with_setting, &mut Vec::new()),
            Reply::Rejected(Rejection::InvalidSetting(_))
        ));
        assert!(machine.metadata().topics.is_empty());

        let raise = machine.feature_level_command_for(&with_setting).unwrap();
        machine.apply(at, &raise, &mut Vec::new());
        machine.restore(&machine.checkpoint()).unwrap();
        assert_eq!(machine.feature_level(), 1);
        assert_eq!(
            machine.precheck(&with_setting, |_| None, one_outdated),
            None,
            "once raised, node levels no longer matter"
        );

        machine.apply(at, &with_setting, &mut Vec::new());
        let timestamp_limit = |machine: &ControllerMachine| {
            machine.metadata().topics.values().next().unwrap().settings.timestamp_after_max_ms()
        };
        assert_eq!(timestamp_limit(&machine), Some(5));
        machine.apply(at, &alter(Some("unlimited")), &mut Vec::new());
        assert_eq!(timestamp_limit(&machine), None);
        machine.apply(at, &alter(None), &mut Vec::new());
        assert_eq!(timestamp_limit(&machine), Some(limits::TIMESTAMP_AFTER_MS_DEFAULT));
    }
}
