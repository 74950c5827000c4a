//! Tests of the planner: scenarios, properties of random clusters, and the cost of planning.

use super::*;
use crate::controller::{
    machine::{Node, Reassignment, Replica, Settings},
    placement::{node_loads, place},
};
use highwater_protocol::{advice::Advice, clock, types::TopicPartition};
use highwater_raft::ReplicaId;
use std::{cell::Cell, collections::BTreeSet};

mod properties;

const GIB: u64 = 1 << 30;

thread_local! {
    /// The number of times that a pass has examined a partition.
    static VISITS: Cell<usize> = const { Cell::new(0) };
}

pub(super) fn count_visits(partitions: usize) {
    VISITS.set(VISITS.get() + partitions);
}

/// A model of a cluster, in which moves finish at once.
#[derive(Clone, Debug, Default)]
struct Cluster {
    metadata: Metadata,
    facts: Facts,
}

fn ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

fn name(topic: &str) -> TopicName {
    topic.parse().unwrap()
}

fn placement(purpose: GroupPurpose, nodes: &[NodeId]) -> Placement {
    Placement::new(purpose, &nodes.iter().map(|node| (ReplicaId(node.0.into()), *node)).collect::<Vec<_>>())
}

impl Cluster {
    fn with_nodes(count: usize) -> Self {
        let mut cluster = Self::default();
        (0..count).for_each(|_| cluster.add_node(None, 1_000 * GIB));
        cluster
    }

    fn add_node(&mut self, rack: Option<&str>, free_bytes: u64) {
        let id = NodeId(u32::try_from(self.metadata.nodes.len()).unwrap() + 1);
        self.metadata.nodes.insert(id, Node { rack: rack.map(str::to_owned), ..Node::default() });
        self.facts.nodes.insert(id, NodeFacts { is_alive: true, free_bytes: Some(free_bytes), ..NodeFacts::default() });
    }

    fn node(&mut self, id: u32) -> &mut NodeFacts {
        self.facts.nodes.get_mut(&NodeId(id)).unwrap()
    }

    fn set_state(&mut self, id: u32, state: AdminState) {
        self.metadata.nodes.get_mut(&NodeId(id)).unwrap().state = state;
    }

    /// Creates a topic as the controller would.
    fn create(&mut self, topic: &str, partitions: u32, replicas: u32, bytes: u64) -> Vec<GroupId> {
        let avoid = nodes_to_avoid(&self.metadata, &self.facts, replicas);
        let mut loads = node_loads(&self.metadata);
        loads.iter_mut().for_each(|(node, load)| load.avoid = avoid.contains(node));
        let placed = place(&loads, partitions, replicas).unwrap();
        self.create_on(topic, &placed, bytes)
    }

    fn create_on(&mut self, topic: &str, placed: &[Vec<NodeId>], bytes: u64) -> Vec<GroupId> {
        let id = TopicId((self.metadata.topics.len() as u128).to_be_bytes());
        let mut partitions = Vec::new();
        for (partition, nodes) in (0..).zip(placed) {
            let group = GroupId(limits::PARTITION_GROUP_MIN + self.metadata.groups.len() as u64);
            let purpose = GroupPurpose::Partition(TopicPartition { topic: id, partition });
            self.metadata.groups.insert(group, placement(purpose, &[]));
            self.relocate(group, nodes, bytes);
            partitions.push(group);
        }

        let replication_factor = u32::try_from(placed[0].len()).unwrap();
        let record = Topic {
            id,
            creator: None,
            replication_factor,
            settings: Settings::default(),
            partitions: partitions.clone(),
        };
        self.metadata.topics.insert(name(topic), record);
        partitions
    }

    fn relocate(&mut self, group: GroupId, nodes: &[NodeId], bytes: u64) {
        let before = self.metadata.groups[&group].clone();
        for node in before.nodes() {
            self.facts.replica_bytes.remove(&(group, node));
            *self.node(node.0).free_bytes.as_mut().unwrap() += bytes;
        }
        for node in nodes {
            self.facts.replica_bytes.insert((group, *node), bytes);
            let free = self.node(node.0).free_bytes.as_mut().unwrap();
            *free = free.checked_sub(bytes).expect("a node got more than it has room for");
        }
        self.metadata.groups.insert(group, placement(before.purpose, nodes));
    }

    /// Starts a move, whose learners have copied `copied` bytes each.
    fn start_move(&mut self, group: GroupId, target: &[NodeId], copied: u64) {
        let placement = self.metadata.groups.get_mut(&group).unwrap();
        let original = placement.nodes();
        for node in target.iter().filter(|node| !original.contains(node)) {
            placement.replicas.push(Replica::new(ReplicaId(node.0.into()), *node, ReplicaState::Learner));
            self.facts.replica_bytes.insert((group, *node), copied);
        }
        let reassignment = Reassignment { original, target: target.to_vec(), ..Reassignment::default() };
        placement.reassignment = Some(Box::new(reassignment));
    }

    fn planner(&self) -> Planner<'_> {
        Planner::new(&self.metadata, &self.facts)
    }

    fn apply(&mut self, plan: &Plan) {
        for planned in &plan.moves {
            self.relocate(planned.group, &planned.to, self.facts.bytes_of(planned.group));
        }
    }

    fn rebalance(&mut self) -> Plan {
        let plan = self.planner().rebalance();
        self.apply(&plan);
        plan
    }

    fn counts(&self, count: fn(&NodeLoad) -> u32) -> Vec<u32> {
        node_loads(&self.metadata).values().map(count).collect()
    }

    fn move_refusal(&self, group: GroupId, nodes: &[u32]) -> String {
        explain(&self.planner().add_move(group, &ids(nodes)).unwrap_err())
    }
}

fn explain(refusal: &Refusal) -> String {
    format!("{refusal}; {}", refusal.advice())
}

fn copies(plan: &Plan) -> usize {
    plan.moves.iter().map(|planned| planned.to.iter().filter(|node| !planned.from.contains(node)).count()).sum()
}

#[test]
fn rebalance_gives_new_nodes_their_share_of_each_topic_with_the_fewest_copies() {
    let mut cluster = Cluster::with_nodes(3);
    let topics = ["orders", "clicks"].map(|topic| cluster.create(topic, 10, 3, GIB));
    (0..2).for_each(|_| cluster.add_node(None, 1_000 * GIB));

    let plan = cluster.rebalance();
    assert_eq!(cluster.counts(|load| load.replicas), [12; 5]);
    assert_eq!(cluster.counts(|load| load.leaders), [4; 5]);
    assert_eq!(copies(&plan), 24);
    assert_eq!(plan.moves.iter().map(|planned| planned.bytes).sum::<u64>(), 24 * GIB);
    for (groups, node) in topics.iter().flat_map(|groups| (1..=5).map(move |node| (groups, NodeId(node)))) {
        assert_eq!(groups.iter().filter(|group| cluster.metadata.groups[*group].nodes().contains(&node)).count(), 6);
    }
    assert_eq!(cluster.rebalance(), Plan::default());
}

#[test]
fn rebalance_of_preferred_leaders_copies_nothing() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.create_on("orders", &vec![ids(&[1, 2, 3]); 6], GIB);

    let plan = cluster.rebalance();
    assert_eq!((plan.moves.len(), copies(&plan)), (4, 0));
    assert_eq!(cluster.counts(|load| load.leaders), [2, 2, 2]);
}

#[test]
fn rebalance_exchanges_large_replicas_for_small_ones_when_a_node_is_overfull() {
    let mut cluster = Cluster::with_nodes(2);
    for topic in ["a", "b", "c", "d"] {
        cluster.create_on(topic, &[ids(&[1])], 200 * GIB);
        cluster.create_on(&format!("small-{topic}"), &[ids(&[2])], 0);
    }

    cluster.rebalance();
    assert_eq!([1, 2].map(|node| cluster.node(node).free_bytes), [Some(600 * GIB); 2]);
    assert_eq!(cluster.counts(|load| load.replicas), [4, 4]);
}

#[test]
fn rebalance_counts_a_running_move_at_its_target() {
    let mut cluster = Cluster::with_nodes(2);
    let groups = cluster.create_on("orders", &vec![ids(&[1]); 2], GIB);
    cluster.start_move(groups[1], &ids(&[2]), GIB / 4);

    assert_eq!(cluster.planner().rebalance(), Plan::default());
    let progress = cluster.facts.progress(groups[1], &cluster.metadata.groups[&groups[1]]);
    assert_eq!(progress, Progress { copied: GIB / 4, total: GIB });
}

#[test]
fn rebalance_warns_of_what_it_cannot_fix() {
    let mut cluster = Cluster::default();
    ["a", "a", "b", "b"].into_iter().for_each(|rack| cluster.add_node(Some(rack), GIB));
    cluster.create_on("orders", &[ids(&[1, 2, 3])], 0);
    cluster.create_on("logs", &vec![ids(&[4]); 2], 0);
    cluster.node(4).is_alive = false;

    let warnings = [
        "partitions without a quorum cannot move: logs/0 and 1 more",
        "the loss of one rack would stop orders/0; add nodes in another rack",
        "some nodes get no replicas: node 4 is unreachable",
    ];
    assert_eq!(cluster.planner().rebalance().warnings, warnings);
}

#[test]
fn replication_factor_grows_into_other_racks_and_shrinks_off_dead_nodes() {
    let mut cluster = Cluster::default();
    ["a", "a", "b", "b", "c"].into_iter().for_each(|rack| cluster.add_node(Some(rack), 10 * GIB));
    cluster.create_on("orders", &[ids(&[1])], GIB);

    let plan = cluster.planner().set_replication_factor(&name("orders"), 3).unwrap();
    assert_eq!((&plan.moves[0].to, plan.moves[0].bytes), (&ids(&[1, 3, 5]), 2 * GIB));
    cluster.apply(&plan);

    cluster.node(1).is_alive = false;
    let plan = cluster.planner().set_replication_factor(&name("orders"), 2).unwrap();
    assert_eq!((&plan.moves[0].to, plan.moves[0].bytes), (&ids(&[3, 5]), 0));
    assert_eq!(plan.warnings, ["with 2 replicas, writes to orders need both, so no node may fail"]);
}

#[test]
fn unsafe_removal_or_replication_factor_is_refused_with_the_reason_and_the_next_step() {
    let mut cluster = Cluster::with_nodes(1);
    let removal = |cluster: &Cluster, node| explain(&cluster.planner().remove_node(NodeId(node)).unwrap_err());
    assert_eq!(removal(&cluster, 1), "node 1 is the last node of the cluster; add another node first");
    assert!(removal(&cluster, 9).starts_with("node 9 is not a member"));

    (0..2).for_each(|_| cluster.add_node(None, 10 * GIB));
    cluster.create("orders", 2, 3, GIB);
    assert_eq!(
        removal(&cluster, 1),
        "topic orders needs 3 nodes for its replicas, but the cluster would have 2; add a node first, or run \
         `highwater topic alter orders --replication-factor 2`"
    );

    cluster.add_node(None, GIB + GIB / 2);
    assert_eq!(
        removal(&cluster, 1),
        "no node can take a replica of orders/1: node 4 has room for 512 MiB of the 1024 MiB needed; add a node, or \
         free disk space on node 4"
    );

    let settings = &mut cluster.metadata.topics.get_mut(&name("orders")).unwrap().settings;
    settings.set("kafka.min.insync.replicas", Some("2")).unwrap();
    let resize = |replicas| explain(&cluster.planner().set_replication_factor(&name("orders"), replicas).unwrap_err());
    assert!(resize(0).starts_with("a partition cannot have 0 replicas"));
    assert!(resize(5).starts_with("topic orders needs 5 nodes"));
    assert!(resize(1).ends_with("acknowledged by 1; keep at least 3 replicas, or lower min.insync.replicas first"));

    [1, 2].into_iter().for_each(|node| cluster.node(node).is_alive = false);
    assert!(removal(&cluster, 1).starts_with("orders/0 has no quorum"));
}

#[test]
fn explicit_move_is_refused_if_its_target_is_unfit() {
    let mut cluster = Cluster::with_nodes(9);
    let group = cluster.create_on("orders", &[ids(&[1, 2, 3])], GIB)[0];
    cluster.create_on("logs", &[ids(&[8])], 0);
    cluster.node(3).is_alive = false;
    cluster.node(4).is_alive = false;
    cluster.set_state(5, AdminState::Draining);
    cluster.set_state(6, AdminState::Removing);
    cluster.node(7).is_full = true;
    cluster.node(8).replica_capacity = Some(1);

    for (nodes, reason) in [
        (&[1, 2, 4][..], "to node 4: it is unreachable; choose another node, or start node 4"),
        (&[1, 2, 5], "it is draining; choose another node, or run `highwater cluster drain 5 --undo`"),
        (&[1, 2, 6], "it is being removed"),
        (&[1, 2, 7], "it has a full disk"),
        (&[1, 2, 8], "it is at its limit of 1 partition replicas"),
        (&[1, 2, 10], "it is not a member of the cluster"),
        (&[1, 2, 2], "node 2 is listed twice for orders/0"),
        (&[1, 3], "would have no quorum after the move, because node 3 is unreachable"),
        (&[], "cannot have 0 replicas"),
    ] {
        let refusal = cluster.move_refusal(group, nodes);
        assert!(refusal.contains(reason), "{refusal}");
    }
    assert!(cluster.move_refusal(GroupId(0), &[1]).contains("is not a partition"));
    assert_eq!(cluster.planner().add_move(group, &ids(&[9, 2, 3])), Ok(()), "one dead node of three may stay");
}

#[test]
fn running_and_earlier_moves_take_up_the_room_of_their_targets() {
    let mut cluster = Cluster::with_nodes(1);
    cluster.add_node(None, 2 * GIB);
    let groups = cluster.create_on("orders", &vec![ids(&[1]); 3], GIB);
    cluster.start_move(groups[0], &ids(&[2]), GIB / 2);

    let mut planner = cluster.planner();
    assert_eq!(planner.add_move(groups[1], &ids(&[2])), Ok(()));
    let refusal = planner.add_move(groups[2], &ids(&[2])).unwrap_err();
    assert!(matches!(refusal, Refusal::UnfitTarget { obstacle: Obstacle::NoRoom { free, .. }, .. } if free == GIB / 2));
    assert_eq!(planner.finish().moves.len(), 1);
}

#[test]
fn new_topic_avoids_nodes_that_are_draining_or_short_of_space_while_others_suffice() {
    let mut cluster = Cluster::with_nodes(6);
    cluster.node(1).free_bytes = Some(100 * GIB);
    cluster.set_state(2, AdminState::Draining);
    cluster.set_state(3, AdminState::Removing);

    let mut nodes_of = |topic, replicas| {
        let groups = cluster.create(topic, 6, replicas, 0);
        let nodes = groups.iter().flat_map(|group| cluster.metadata.groups[group].nodes());
        nodes.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>()
    };
    assert_eq!(nodes_of("three", 3), ids(&[4, 5, 6]));
    assert_eq!(nodes_of("four", 4), ids(&[1, 4, 5, 6]));
    assert_eq!(nodes_of("five", 5), ids(&[1, 2, 4, 5, 6]));
}

#[test]
fn new_topic_uses_a_node_that_is_short_of_space_if_it_is_alone_in_its_rack() {
    let mut cluster = Cluster::default();
    for (rack, free) in [("a", 1), ("b", 1), ("b", 100), ("c", 100), ("c", 100)] {
        cluster.add_node(Some(rack), free * GIB);
    }
    assert_eq!(nodes_to_avoid(&cluster.metadata, &cluster.facts, 3), BTreeSet::from([NodeId(2)]));
}

#[test]
fn voters_are_added_from_other_racks_and_dropped_from_dead_nodes() {
    let mut cluster = Cluster::default();
    ["a", "a", "b", "b", "c", "c"].into_iter().for_each(|rack| cluster.add_node(Some(rack), GIB));
    cluster.node(3).is_alive = false;
    cluster.set_state(5, AdminState::Draining);

    let choose = |keep: &[u32], count| choose_nodes(&cluster.metadata, &cluster.facts, &ids(keep), count);
    assert_eq!(choose(&[1], 3), ids(&[1, 4, 6]));
    assert_eq!(choose(&[1], 5), ids(&[1, 4, 6, 2]));
    assert_eq!(choose(&[3, 2, 1], 3), ids(&[3, 2, 1]));
    assert_eq!(choose(&[1, 2, 3, 4, 6], 3), ids(&[1, 4, 6]));
}

#[test]
fn throttle_of_a_move_is_its_own_else_that_of_the_nodes_else_the_default() {
    let mut cluster = Cluster::with_nodes(2);
    let group = cluster.create_on("orders", &[ids(&[1])], 0)[0];
    cluster.start_move(group, &ids(&[2]), 0);
    let metadata = &mut cluster.metadata;
    let throttle = |metadata: &Metadata| throttle_of(metadata, &metadata.groups[&group], NodeId(1), NodeId(2));

    assert_eq!(throttle(metadata), limits::MOVE_BYTES_PER_S_DEFAULT);
    metadata.nodes.get_mut(&NodeId(1)).unwrap().send_rate = Some(700);
    metadata.nodes.get_mut(&NodeId(2)).unwrap().receive_rate = Some(500);
    assert_eq!(throttle(metadata), 500);
    metadata.groups.get_mut(&group).unwrap().reassignment.as_mut().unwrap().throttle = Some(0);
    assert_eq!(throttle(metadata), 0);
}

/// Nine nodes in three racks with topics of 50 partitions, and three new nodes.
fn grown_cluster(partitions: usize) -> Cluster {
    let mut cluster = Cluster::default();
    let racks = || ["a", "b", "c"].into_iter().cycle();
    racks().take(9).for_each(|rack| cluster.add_node(Some(rack), 100_000 * GIB));
    for topic in 0..partitions / 50 {
        cluster.create(&format!("topic-{topic}"), 50, 3, GIB);
    }
    racks().take(3).for_each(|rack| cluster.add_node(Some(rack), 100_000 * GIB));
    cluster
}

#[test]
fn planning_for_ten_times_the_partitions_takes_at_most_ten_times_the_steps() {
    let visits = [1_000, 10_000].map(|partitions| {
        VISITS.set(0);
        let plan = grown_cluster(partitions).planner().rebalance();
        assert_eq!(copies(&plan), partitions * 3 / 4, "the new nodes get their share, and nothing else moves");
        VISITS.get()
    });
    assert!(visits[1] <= 10 * visits[0], "{visits:?}");
}

#[test]
#[ignore = "a benchmark: it only prints times"]
fn benchmark_of_planning() {
    let clusters = [1_000, 10_000].map(grown_cluster);
    for case in ["rebalance", "remove"] {
        let mut fastest_ms = [f64::INFINITY; 2];
        for size in [0, 1].repeat(9) {
            let started = clock::now();
            let planner = clusters[size].planner();
            let plan = if case == "remove" { planner.remove_node(NodeId(1)).unwrap() } else { planner.rebalance() };
            std::hint::black_box(plan);
            fastest_ms[size] = fastest_ms[size].min(started.elapsed().as_secs_f64() * 1e3);
        }
        let [small, large] = fastest_ms;
        eprintln!("{case}: {small:.1} ms for 1,000 partitions, {large:.1} ms for 10,000, ratio {:.1}", large / small);
    }
}
