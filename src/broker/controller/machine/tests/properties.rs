//! Property tests over any order of lost replicas, late reports and topic changes: ids are unique, quorums never
//! shrink, and every Raft group with a quorum recovers.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
enum Step {
    Register {
        node: u32,
        directory: u64,
    },
    Create {
        name: u8,
        partitions: u32,
        replication_factor: u32,
    },
    Alter {
        name: u8,
        partitions: u32,
    },
    Delete {
        name: u8,
    },
    Faulty {
        group: usize,
        replica: usize,
    },
    CaughtUp {
        group: usize,
        replica: usize,
    },
    /// The group's leader sets the desired voters, and reports them to the controller only if `reported`.
    Swap {
        group: usize,
        reported: bool,
    },
    /// A repeated or delayed report of a group's earlier voters.
    StaleReport {
        index: usize,
    },
    AllocateProducerIds,
    Garbage {
        kind: u8,
        body: Vec<u8>,
    },
}

fn any_step() -> impl Strategy<Value = Step> {
    let group = 0usize..40;
    let replica = 0usize..5;
    prop_oneof![
        2 => (1u32..6, 0u64..3).prop_map(|(node, directory)| Step::Register { node, directory }),
        3 => (0u8..4, 0u32..4, 0u32..5)
            .prop_map(|(name, partitions, replication_factor)| Step::Create { name, partitions, replication_factor }),
        1 => (0u8..4, 0u32..6).prop_map(|(name, partitions)| Step::Alter { name, partitions }),
        1 => (0u8..4).prop_map(|name| Step::Delete { name }),
        2 => (group.clone(), replica.clone()).prop_map(|(group, replica)| Step::Faulty { group, replica }),
        6 => (group.clone(), replica).prop_map(|(group, replica)| Step::CaughtUp { group, replica }),
        8 => (group, prop::bool::weighted(0.7)).prop_map(|(group, reported)| Step::Swap { group, reported }),
        1 => (0usize..9).prop_map(|index| Step::StaleReport { index }),
        1 => Just(Step::AllocateProducerIds),
        1 => (any::<u8>(), prop::collection::vec(any::<u8>(), 0..40))
            .prop_map(|(kind, body)| Step::Garbage { kind, body }),
    ]
}

#[derive(Default)]
struct Model {
    machine: ControllerMachine,
    log: Vec<RawCommand>,
    /// Each group's voters according to Raft.
    voters: BTreeMap<GroupId, BTreeSet<ReplicaId>>,
    reports: Vec<VotersChanged>,
    /// Every replica that ever existed, with its group and node.
    all_replicas: BTreeMap<ReplicaId, (GroupId, NodeId)>,
    /// The number of topic creations so far, from which topic ids are derived.
    topics_created: u8,
    producer_id_blocks: BTreeSet<i64>,
}

impl Model {
    fn apply(&mut self, command: Command) -> Reply {
        self.apply_raw(command.encode())
    }

    fn apply_raw(&mut self, raw: RawCommand) -> Reply {
        let before = self.machine.metadata();
        let reply = self.machine.apply(AT, &raw, &mut Vec::new());
        let after = self.machine.metadata();
        assert_eq!(before.version == after.version, before == after, "version and metadata change together");
        assert!(before.version <= after.version);
        self.log.push(raw);

        for (group, placement) in &after.groups {
            self.voters.entry(*group).or_insert_with(|| placement.initial_voters.keys().copied().collect());
            let mut alive = BTreeSet::new();
            for replica in &placement.replicas {
                let first = *self.all_replicas.entry(replica.id).or_insert((*group, replica.node));
                assert_eq!(first, (*group, replica.node), "replica ids are never reused");
                let new = before.groups.get(group).is_none_or(|g| g.replica(replica.id).is_none());
                assert!(!new || self.all_replicas.keys().next_back() >= Some(&replica.id));
                if replica.state != ReplicaState::Faulty {
                    assert!(alive.insert(replica.node), "two replicas of {group} on node {}", replica.node);
                }
            }

            for replica in before.groups.get(group).into_iter().flat_map(|g| &g.replicas) {
                let state_after = placement.replica(replica.id).map(|r| r.state);
                let was_faulty = replica.state == ReplicaState::Faulty;
                let is_restored = || {
                    let directory = after.nodes.get(&replica.node).and_then(|node| node.directory);
                    state_after == Some(ReplicaState::Voter)
                        && replica.previous_directory.is_some()
                        && replica.previous_directory == directory
                };
                let stays_lost = matches!(state_after, None | Some(ReplicaState::Faulty));
                assert!(
                    !was_faulty || stays_lost || is_restored(),
                    "a faulty replica stays faulty unless its directory returns"
                );
            }
        }

        reply
    }

    fn pick_group(&self, index: usize) -> Option<(GroupId, Placement)> {
        let metadata = self.machine.metadata();
        let position = index % metadata.groups.len().max(1);
        metadata.groups.iter().nth(position).map(|(id, placement)| (*id, placement.clone()))
    }

    /// Sets a group's desired voters as its leader would, and reports them if `reported`. Returns `false` if the group
    /// has no quorum.
    fn swap_voters(&mut self, group: GroupId, placement: &Placement, reported: bool) -> bool {
        let actual = self.voters[&group].clone();
        let is_intact = |id: &&ReplicaId| {
            placement.replica(**id).is_some_and(|r| matches!(r.state, ReplicaState::Voter | ReplicaState::CaughtUp))
        };
        let intact = actual.iter().filter(is_intact).count();
        if intact * 2 <= actual.len() {
            return false;
        }

        let desired = placement.desired_voters(&actual);
        assert_eq!(desired.len(), placement.initial_voters.len(), "the number of voters never changes");
        assert!(
            desired.iter().filter(is_intact).count() * 2 > desired.len(),
            "a membership change never loses the quorum"
        );

        self.voters.insert(group, desired.clone());
        self.reports.push(VotersChanged { group, voters: desired.clone() });
        if reported {
            self.apply(Command::VotersChanged(VotersChanged { group, voters: desired }));
        }
        true
    }

    fn run_step(&mut self, step: &Step) {
        let name = |name: &u8| -> TopicName { format!("topic-{name}").parse().unwrap() };
        match step {
            Step::Register { node, directory } => {
                let node = NodeId(*node);
                let directory = DirectoryId(*directory);
                let reply = self.apply(Command::RegisterNode(RegisterNode {
                    node,
                    directory,
                    addresses: Addresses::default(),
                }));

                let Reply::Registered { controller, .. } = reply else { panic!("{reply:?}") };
                assert_eq!(self.all_replicas[&controller], (GroupId(0), node));
                let placement = &self.machine.metadata().groups[&GroupId(0)];
                assert_ne!(
                    placement.replica(controller).unwrap().state,
                    ReplicaState::Faulty,
                    "a node is never assigned a faulty replica"
                );
            }
            Step::Create { name: index, partitions, replication_factor } => {
                self.topics_created += 1;
                let id = TopicId([self.topics_created; 16]);
                self.apply(Command::CreateTopic(CreateTopic {
                    name: name(index),
                    id,
                    partitions: *partitions,
                    replication_factor: *replication_factor,
                    settings: Vec::new(),
                    avoid: BTreeSet::from([NodeId(1)]),
                    creator: None,
                }));
            }
            Step::Alter { name: index, partitions } => {
                let partitions = *partitions;
                let settings = Vec::new();
                let avoid = BTreeSet::new();
                self.apply(Command::AlterTopic(AlterTopic { name: name(index), settings, partitions, avoid }));
            }
            Step::Delete { name: index } => {
                self.apply(Command::DeleteTopic(DeleteTopic { name: name(index), id: None }));
            }
            Step::Faulty { group, replica } => {
                if let Some((group, placement)) = self.pick_group(*group) {
                    let replica = placement.replicas[replica % placement.replicas.len()].id;
                    self.apply(Command::ReplicaFaulty(ReplicaFaulty { group, replica }));
                }
            }
            Step::CaughtUp { group, replica } => {
                if let Some((group, placement)) = self.pick_group(*group) {
                    let replica = placement.replicas[replica % placement.replicas.len()].id;
                    self.apply(Command::ReplicaCaughtUp(ReplicaCaughtUp { group, replica }));
                }
            }
            Step::Swap { group, reported } => {
                if let Some((group, placement)) = self.pick_group(*group) {
                    self.swap_voters(group, &placement, *reported);
                }
            }
            Step::StaleReport { index } => {
                if let Some(report) = self.reports.get(index % self.reports.len().max(1)).cloned() {
                    self.apply(Command::VotersChanged(report));
                }
            }
            Step::AllocateProducerIds => match self
                .apply(Command::AllocateProducerIds(AllocateProducerIds { node: NodeId(1) }))
            {
                Reply::ProducerBlock { first, .. } => assert!(first.0 >= 0 && self.producer_id_blocks.insert(first.0)),
                other => panic!("{other:?}"),
            },
            Step::Garbage { kind, body } => {
                self.apply_raw(RawCommand { kind: *kind, body: body.clone().into() });
            }
        }
    }

    /// Acts as each Raft group's leader: reports learners as caught up and makes them voters. Asserts that this
    /// restores every group with a quorum.
    fn recover_all(&mut self) {
        let groups: Vec<_> = self.machine.metadata().groups.keys().copied().collect();
        for group in groups {
            let mut has_quorum = true;
            // Two rounds: a report may show that a majority is not lost after all, and the replacements for its lost
            // replicas start only then.
            for _ in 0..2 {
                let placement = self.machine.metadata().groups[&group].clone();
                for replica in placement.replicas.iter().filter(|r| r.state == ReplicaState::Learner) {
                    self.apply(Command::ReplicaCaughtUp(ReplicaCaughtUp { group, replica: replica.id }));
                }
                let placement = self.machine.metadata().groups[&group].clone();
                has_quorum &= self.swap_voters(group, &placement, true);
            }

            let healed = self.machine.metadata().groups[&group].clone();
            let is_recovered =
                healed.replicas.iter().all(|r| matches!(r.state, ReplicaState::Voter | ReplicaState::Observer));
            assert!(is_recovered || !has_quorum, "{healed:?}");
            let voters: BTreeSet<_> =
                healed.replicas.iter().filter(|r| r.state == ReplicaState::Voter).map(|r| r.id).collect();
            assert!(!has_quorum || voters == self.voters[&group]);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn controller_replaces_lost_replicas_without_losing_quorum(
        steps in prop::collection::vec(any_step(), 1..80),
        checkpoint_at in 0usize..80,
    ) {
        let mut model = Model::default();
        model.apply(bootstrap(&[1, 2, 3], 2));
        for step in &steps {
            model.run_step(step);
        }
        model.recover_all();

        let mut replayed = ControllerMachine::default();
        for (i, raw) in model.log.iter().enumerate() {
            replayed.apply(AT, raw, &mut Vec::new());
            if i == checkpoint_at {
                replayed = round_trip_checkpoint(&replayed);
            }
        }

        prop_assert_eq!(replayed.checkpoint(), model.machine.checkpoint());
        round_trip_checkpoint(&model.machine);
    }

    #[test]
    fn controller_does_not_panic_when_restoring_arbitrary_bytes_as_checkpoint(
        bytes in prop::collection::vec(any::<u8>(), 0..120),
    ) {
        let mut machine = ControllerMachine::default();
        for first in [None, Some(CHECKPOINT_VERSION)] {
            let bytes: Bytes = first.into_iter().chain(bytes.iter().copied()).collect::<Vec<_>>().into();
            let _ = machine.restore(&bytes);
        }
    }
}
