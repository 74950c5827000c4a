//! Checks that the controller's leader makes before it proposes a command. They cannot be made when the command is
//! applied: replicas of another release would accept the command, and all replicas must reach the same state.
//!
//! The *feature level* is a number that says which commands and settings the cluster may use; each release knows them
//! up to some level.

use super::{Command, ControllerMachine, Metadata, RaiseLevel, Refusal, RegisterNode, settings::later};
use crate::{controller::placement::loads, types::NodeId};
use highwater_raft::machine::Command as RawCommand;
use std::collections::{BTreeMap, BTreeSet};

impl ControllerMachine {
    /// Returns the command that raises the feature level for `raw`, if `raw` needs one. If `raw` passes
    /// [`precheck`](Self::precheck), the leader proposes the returned command first.
    pub fn raise_for(raw: &RawCommand) -> Option<RawCommand> {
        let (_, level) = needs(&Command::decode(raw)?.ok()?)?;
        Some(Command::RaiseLevel(RaiseLevel { level }).encode())
    }

    /// Rejects a command with a setting that some node's release does not know: that node would reject the command
    /// while the others apply it.
    fn older_node(&self, command: &Command, level: impl Fn(NodeId) -> u32) -> Option<Refusal> {
        let (setting, since) = needs(command).filter(|(_, since)| *since > self.feature_level)?;
        let node = *self.metadata.nodes.keys().find(|node| level(**node) < since)?;
        Some(Refusal::OlderNode { node, setting })
    }

    /// Returns the reason not to propose a command, if any. `capacity_of` gives the number of replicas that a node has
    /// memory for, if known; `level_of` gives the feature level of a node's release.
    pub fn objection(
        &self,
        raw: &RawCommand,
        room: impl Fn(NodeId) -> Option<u32>,
        level: impl Fn(NodeId) -> u32,
    ) -> Option<Refusal> {
        let command = Command::decode(raw)?.ok()?;
        if let Some(refusal) = self.older_node(&command, level) {
            return Some(refusal);
        }

        match command {
            Command::RegisterNode(RegisterNode { node, directory, .. }) => {
                let mut nodes = self.metadata.nodes.iter();
                let owner = nodes.find(|(id, known)| **id != node && known.directory == Some(directory))?;
                Some(Refusal::OtherNodesDirectory { owner: *owner.0, node })
            }
            Command::CreateTopic(_) | Command::AlterTopic(_) => {
                let mut tried = Self { feature_level: u32::MAX, ..self.clone() };
                // A command that the machine rejects passes this check: the machine's own error is more precise.
                tried.step(raw).ok()?;
                let before = hosted(&self.metadata);
                let after = hosted(&tried.metadata);
                let too_many = |(node, replicas): (NodeId, u32)| {
                    let capacity =
                        room(node).filter(|limit| replicas > *limit && before.get(&node) != Some(&replicas))?;
                    Some(Refusal::NoMemory { node, room: capacity })
                };
                after.into_iter().find_map(too_many)
            }
            _ => None,
        }
    }
}

/// Returns the name and feature level of the command's setting that needs the highest level; `None` if all releases
/// know its settings.
fn needs(command: &Command) -> Option<(&'static str, u32)> {
    let names: Vec<&String> = match command {
        Command::CreateTopic(create) => create.settings.iter().map(|(name, _)| name).collect(),
        Command::AlterTopic(alter) => alter.settings.iter().map(|(name, _)| name).collect(),
        _ => return None,
    };
    names.into_iter().filter_map(|name| later(name)).max_by_key(|(_, since)| *since)
}

fn hosted(metadata: &Metadata) -> BTreeMap<NodeId, u32> {
    loads(metadata, &BTreeSet::new()).into_iter().map(|(node, load)| (node, load.replicas)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        controller::machine::{Addresses, AlterTopic, CreateTopic, Reply, tests::bootstrap},
        limits,
        types::TopicId,
    };
    use highwater_raft::{
        DirectoryId,
        machine::{At, Machine as _},
    };

    fn machine() -> ControllerMachine {
        let mut machine = ControllerMachine::default();
        let at = At { index: 1, term: 1, stamp_ms: 0 };
        machine.apply(at, &bootstrap(&[1, 2, 3], 2).encode(), &mut Vec::new());
        for node in 1..=3 {
            machine.apply(at, &register(node, u64::from(node)), &mut Vec::new());
        }
        machine
    }

    fn new(_: NodeId) -> u32 {
        limits::FEATURE_LEVEL
    }

    fn register(node: u32, directory: u64) -> RawCommand {
        let node = NodeId(node);
        let directory = DirectoryId(directory);
        Command::RegisterNode(RegisterNode { node, directory, addresses: Addresses::default() }).encode()
    }

    #[test]
    fn a_node_with_memory_for_ten_replicas_takes_no_eleventh() {
        let create = |partitions, replication_factor| {
            let name = "clicks".parse().unwrap();
            let id = TopicId([9; 16]);
            let settings = Vec::new();
            let avoid = BTreeSet::new();
            Command::CreateTopic(CreateTopic { name, id, partitions, replication_factor, settings, avoid }).encode()
        };
        let room = |node| (node == NodeId(2)).then_some(10);
        let machine = machine();

        // Each node already hosts two replicas, those of the two consumer group coordinators.
        assert_eq!(machine.objection(&create(8, 3), room, new), None);
        assert_eq!(machine.objection(&create(9, 3), room, new), Some(Refusal::NoMemory { node: NodeId(2), room: 10 }));
        assert_eq!(machine.objection(&create(9, 3), |_| None, new), None);
        assert_eq!(machine.objection(&create(9, 1), room, new), None, "node 2 gets only three new replicas");
    }

    #[test]
    fn a_directory_belongs_to_one_node() {
        let machine = machine();
        let refused = Refusal::OtherNodesDirectory { owner: NodeId(2), node: NodeId(4) };
        assert_eq!(machine.objection(&register(4, 2), |_| None, new), Some(refused));
        assert_eq!(machine.objection(&register(4, 9), |_| None, new), None);
        assert_eq!(machine.objection(&register(2, 2), |_| None, new), None);
    }

    /// Replicas that run Highwater's first release reject a command with a setting that they do not know, whichever
    /// leader proposes it.
    #[test]
    fn a_setting_that_is_new_waits_until_all_nodes_know_it() {
        let setting = "message.timestamp.after.max.ms";
        let create = |settings: &[(&str, &str)]| {
            let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            let name = "clicks".parse().unwrap();
            let id = TopicId([9; 16]);
            let avoid = BTreeSet::new();
            Command::CreateTopic(CreateTopic { name, id, partitions: 1, replication_factor: 3, settings, avoid })
                .encode()
        };
        let alter = |value: Option<&str>| {
            let settings = vec![(setting.to_owned(), value.map(str::to_owned))];
            let name = "clicks".parse().unwrap();
            let avoid = BTreeSet::new();
            Command::AlterTopic(AlterTopic { name, settings, partitions: 0, avoid }).encode()
        };

        let mut machine = machine();
        let at = At { index: 9, term: 1, stamp_ms: 0 };
        let with = create(&[(setting, "5")]);
        let older = |node: NodeId| u32::from(node != NodeId(2));
        let refused = Some(Refusal::OlderNode { node: NodeId(2), setting });
        assert_eq!(machine.objection(&with, |_| None, older), refused);
        assert_eq!(machine.objection(&alter(None), |_| None, older), refused);
        assert_eq!(machine.objection(&create(&[("retention.ms", "5")]), |_| None, older), None);
        assert_eq!(machine.objection(&with, |_| None, new), None);

        // A leader of the first release proposes the command without raising the level: all replicas reject it.
        assert!(matches!(machine.apply(at, &with, &mut Vec::new()), Reply::Refused(Refusal::BadSetting(_))));
        assert!(machine.metadata().topics.is_empty());

        machine.apply(at, &ControllerMachine::raise_for(&with).unwrap(), &mut Vec::new());
        machine.restore(&machine.checkpoint()).unwrap();
        assert_eq!(machine.feature_level(), 1);
        assert_eq!(machine.objection(&with, |_| None, older), None, "once raised, node levels no longer matter");

        machine.apply(at, &with, &mut Vec::new());
        let ahead = |machine: &ControllerMachine| {
            machine.metadata().topics.values().next().unwrap().settings.timestamp_after_max_ms()
        };
        assert_eq!(ahead(&machine), Some(5));
        machine.apply(at, &alter(Some("unlimited")), &mut Vec::new());
        assert_eq!(ahead(&machine), None);
        machine.apply(at, &alter(None), &mut Vec::new());
        assert_eq!(ahead(&machine), Some(limits::TIMESTAMP_AFTER_MS_DEFAULT));
    }
}
