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
        copies: u32,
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
        told: bool,
    },
    /// A repeated or delayed report of a group's earlier voters.
    OldReport {
        which: usize,
    },
    Block,
    Garbage {
        kind: u8,
        body: Vec<u8>,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let group = 0usize..40;
    let replica = 0usize..5;
    prop_oneof![
        2 => (1u32..6, 0u64..3).prop_map(|(node, directory)| Step::Register { node, directory }),
        3 => (0u8..4, 0u32..4, 0u32..5)
            .prop_map(|(name, partitions, copies)| Step::Create { name, partitions, copies }),
        1 => (0u8..4, 0u32..6).prop_map(|(name, partitions)| Step::Alter { name, partitions }),
        1 => (0u8..4).prop_map(|name| Step::Delete { name }),
        2 => (group.clone(), replica.clone()).prop_map(|(group, replica)| Step::Faulty { group, replica }),
        6 => (group.clone(), replica).prop_map(|(group, replica)| Step::CaughtUp { group, replica }),
        8 => (group, prop::bool::weighted(0.7)).prop_map(|(group, told)| Step::Swap { group, told }),
        1 => (0usize..9).prop_map(|which| Step::OldReport { which }),
        1 => Just(Step::Block),
        1 => (any::<u8>(), prop::collection::vec(any::<u8>(), 0..40))
            .prop_map(|(kind, body)| Step::Garbage { kind, body }),
    ]
}

#[derive(Default)]
struct World {
    machine: ControllerMachine,
    log: Vec<RawCommand>,
    /// Each group's voters according to Raft.
    voters: BTreeMap<GroupId, BTreeSet<ReplicaId>>,
    reports: Vec<Swapped>,
    /// Every replica that ever existed, with its group and node.
    seen: BTreeMap<ReplicaId, (GroupId, NodeId)>,
    /// The number of topic creations so far, from which topic ids are derived.
    topics: u8,
    blocks: BTreeSet<i64>,
}

impl World {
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
            self.voters.entry(*group).or_insert_with(|| placement.founders.keys().copied().collect());
            let mut alive = BTreeSet::new();
            for replica in &placement.replicas {
                let first = *self.seen.entry(replica.id).or_insert((*group, replica.node));
                assert_eq!(first, (*group, replica.node), "replica ids are never reused");
                let new = before.groups.get(group).is_none_or(|g| g.replica(replica.id).is_none());
                assert!(!new || self.seen.keys().next_back() >= Some(&replica.id));
                if replica.state != ReplicaState::Dying {
                    assert!(alive.insert(replica.node), "two replicas of {group} on node {}", replica.node);
                }
            }

            for replica in before.groups.get(group).into_iter().flat_map(|g| &g.replicas) {
                let now = placement.replica(replica.id).map(|r| r.state);
                let dead = replica.state == ReplicaState::Dying;
                let is_back = || {
                    let directory = after.nodes.get(&replica.node).and_then(|node| node.directory);
                    now == Some(ReplicaState::Voter) && replica.left_in.is_some() && replica.left_in == directory
                };
                let stays = matches!(now, None | Some(ReplicaState::Dying));
                assert!(!dead || stays || is_back(), "a faulty replica stays faulty unless its directory returns");
            }
        }

        reply
    }

    fn group(&self, which: usize) -> Option<(GroupId, Placement)> {
        let metadata = self.machine.metadata();
        let of = which % metadata.groups.len().max(1);
        metadata.groups.iter().nth(of).map(|(id, placement)| (*id, placement.clone()))
    }

    /// Sets a group's desired voters as its leader would, and reports them if `reported`. Returns `false` if the group
    /// has no quorum.
    fn swap(&mut self, group: GroupId, placement: &Placement, told: bool) -> bool {
        let actual = self.voters[&group].clone();
        let votes = |id: &&ReplicaId| {
            placement.replica(**id).is_some_and(|r| matches!(r.state, ReplicaState::Voter | ReplicaState::Ready))
        };
        let sound = actual.iter().filter(votes).count();
        if sound * 2 <= actual.len() {
            return false;
        }

        let wanted = placement.voters_wanted(&actual);
        assert_eq!(wanted.len(), placement.founders.len(), "the number of voters never changes");
        assert!(wanted.iter().filter(votes).count() * 2 > wanted.len(), "a membership change never loses the quorum");

        self.voters.insert(group, wanted.clone());
        self.reports.push(Swapped { group, voters: wanted.clone() });
        if told {
            self.apply(Command::Swapped(Swapped { group, voters: wanted }));
        }
        true
    }

    fn step(&mut self, step: &Step) {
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
                assert_eq!(self.seen[&controller], (GroupId(0), node));
                let placement = &self.machine.metadata().groups[&GroupId(0)];
                assert_ne!(
                    placement.replica(controller).unwrap().state,
                    ReplicaState::Dying,
                    "a node is never assigned a faulty replica"
                );
            }
            Step::Create { name: which, partitions, copies } => {
                self.topics += 1;
                let id = TopicId([self.topics; 16]);
                self.apply(Command::CreateTopic(CreateTopic {
                    name: name(which),
                    id,
                    partitions: *partitions,
                    replication_factor: *copies,
                    settings: Vec::new(),
                    avoid: BTreeSet::from([NodeId(1)]),
                }));
            }
            Step::Alter { name: which, partitions } => {
                let partitions = *partitions;
                let settings = Vec::new();
                let avoid = BTreeSet::new();
                self.apply(Command::AlterTopic(AlterTopic { name: name(which), settings, partitions, avoid }));
            }
            Step::Delete { name: which } => {
                self.apply(Command::DeleteTopic(DeleteTopic { name: name(which), id: None }));
            }
            Step::Faulty { group, replica } => {
                if let Some((group, placement)) = self.group(*group) {
                    let replica = placement.replicas[replica % placement.replicas.len()].id;
                    self.apply(Command::ReplicaFaulty(ReplicaFaulty { group, replica }));
                }
            }
            Step::CaughtUp { group, replica } => {
                if let Some((group, placement)) = self.group(*group) {
                    let replica = placement.replicas[replica % placement.replicas.len()].id;
                    self.apply(Command::ReplicaCaughtUp(ReplicaCaughtUp { group, replica }));
                }
            }
            Step::Swap { group, told } => {
                if let Some((group, placement)) = self.group(*group) {
                    self.swap(group, &placement, *told);
                }
            }
            Step::OldReport { which } => {
                if let Some(report) = self.reports.get(which % self.reports.len().max(1)).cloned() {
                    self.apply(Command::Swapped(report));
                }
            }
            Step::Block => match self.apply(Command::TakeProducerBlock(TakeProducerBlock { node: NodeId(1) })) {
                Reply::ProducerBlock { first, .. } => assert!(first.0 >= 0 && self.blocks.insert(first.0)),
                other => panic!("{other:?}"),
            },
            Step::Garbage { kind, body } => {
                self.apply_raw(RawCommand { kind: *kind, body: body.clone().into() });
            }
        }
    }

    /// Acts as each Raft group's leader: reports learners as caught up and makes them voters. Asserts that this
    /// restores every group with a quorum.
    fn heal(&mut self) {
        let groups: Vec<_> = self.machine.metadata().groups.keys().copied().collect();
        for group in groups {
            let mut quorum = true;
            // Two rounds: a report may show that a majority is not lost after all, and the replacements for its lost
            // replicas start only then.
            for _ in 0..2 {
                let placement = self.machine.metadata().groups[&group].clone();
                for replica in placement.replicas.iter().filter(|r| r.state == ReplicaState::Learner) {
                    self.apply(Command::ReplicaCaughtUp(ReplicaCaughtUp { group, replica: replica.id }));
                }
                let placement = self.machine.metadata().groups[&group].clone();
                quorum &= self.swap(group, &placement, true);
            }

            let healed = self.machine.metadata().groups[&group].clone();
            let whole = healed.replicas.iter().all(|r| matches!(r.state, ReplicaState::Voter | ReplicaState::Observer));
            assert!(whole || !quorum, "{healed:?}");
            let voters: BTreeSet<_> =
                healed.replicas.iter().filter(|r| r.state == ReplicaState::Voter).map(|r| r.id).collect();
            assert!(!quorum || voters == self.voters[&group]);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn what_is_lost_is_replaced_and_quorums_stay(
        steps in prop::collection::vec(step(), 1..80),
        cut in 0usize..80,
    ) {
        let mut world = World::default();
        world.apply(bootstrap(&[1, 2, 3], 2));
        for step in &steps {
            world.step(step);
        }
        world.heal();

        let mut late = ControllerMachine::default();
        for (i, raw) in world.log.iter().enumerate() {
            late.apply(AT, raw, &mut Vec::new());
            if i == cut {
                late = restored(&late);
            }
        }

        prop_assert_eq!(late.checkpoint(), world.machine.checkpoint());
        restored(&world.machine);
    }

    #[test]
    fn any_bytes_restore_or_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
        let mut machine = ControllerMachine::default();
        for first in [None, Some(CHECKPOINT_VERSION)] {
            let bytes: Bytes = first.into_iter().chain(bytes.iter().copied()).collect::<Vec<_>>().into();
            let _ = machine.restore(&bytes);
        }
    }
}
