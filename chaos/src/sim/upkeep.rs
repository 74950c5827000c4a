//! What one leader change costs a cluster, in counts that do not depend on the machine.
//!
//! Periodic work falls into some of the measured windows. So each count is the least of many windows with a change,
//! less the least of as many without one.

use super::{
    Options,
    net::Net,
    nodes::{SIMULATION_START_UNIX_MS, node_config},
};
use highwater::{NewTopic, TopicName, node::Node, testing::Server};
use highwater_protocol::types::TopicPartition;
use highwater_raft::{
    GroupId,
    env::{Env, PollCounts, TaskSet},
    testing::disk::SimLimits,
};
use std::{rc::Rc, time::Duration};
use tokio::{task::LocalSet, time::sleep};

const SEED: u64 = 1;
const PARTITIONS_PER_TOPIC: u32 = 20;
/// The time in which all nodes must have learnt of a new leader.
const WINDOW: Duration = Duration::from_millis(150);
/// The pause after a window, in which the leadership returns. It shifts the windows against all periodic work.
const PAUSE: Duration = Duration::from_millis(1_013);

async fn start_node(options: &Options, net: &Net, id: u32) -> Server {
    let Net::Frames(hub) = net else { unreachable!("the cluster runs in frames mode") };
    let tasks = TaskSet::default();
    let env = Env::simulated(SEED + u64::from(id), SIMULATION_START_UNIX_MS, tasks.clone());
    let config = node_config(options, net, id, &[1, 2, 3]);
    let mut server = Server::new(config, env.clone(), SimLimits::default(), Some(hub.clone()));
    let builder = server.boot(env, tasks.clone());
    let node = tasks.tag(builder.start()).await.expect("the node should start");
    server.serve(node).serving().await;
    server
}

/// Creates the topics, and returns the first partition.
async fn create_topics(node: &Node, partitions: u32) -> (TopicPartition, GroupId) {
    let name = |index: u32| format!("topic-{index}").parse::<TopicName>().expect("the name should be valid");
    let client = node.client();
    for index in 0..partitions.div_ceil(PARTITIONS_PER_TOPIC) {
        let topic = NewTopic::new(name(index)).partitions(PARTITIONS_PER_TOPIC);
        client.admin().create_topic(topic).await.expect("the topic should be created");
    }
    sleep(Duration::from_secs(20)).await;

    let metadata = node.controller().metadata();
    let topic = metadata.topics.get(&name(0)).expect("the topic should exist");
    (TopicPartition { topic: topic.id, partition: 0 }, topic.partitions[0])
}

/// Transfers a partition's leadership to another replica.
async fn change_leader(nodes: &[Rc<Node>], partition: TopicPartition, group: GroupId) {
    let controller = nodes[0].controller();
    let leader = controller.leaders().get(group).and_then(|leader| leader.node);
    let leader = nodes.iter().find(|node| Some(node.id()) == leader).expect("the partition should have a leader");
    let metadata = controller.metadata();
    let target = metadata.groups[&group].replicas.iter().find(|replica| replica.node != leader.id());
    let target = target.expect("the partition should have a follower").id;
    let handle = leader.partitions().find(partition).expect("the leader should host the partition");
    handle.transfer_leadership(target).await.expect("the transfer should succeed");
}

/// Returns the named costs of one leader change for all nodes together, from this many samples.
///
/// # Panics
/// If the cluster does not start, or a node learns of a new leader late.
pub fn leader_change_cost(node_count: u32, partitions: u32, samples: u32) -> [(&'static str, u64); 4] {
    crate::observe::install();
    let mut options = Options { nodes: node_count, full_mode: false, ..Options::new(SEED) };
    std::sync::Arc::make_mut(&mut options.schedule).scrub_ms = None;
    let runtime = super::seeded_runtime(SEED).expect("the runtime should be built");
    let tasks = LocalSet::new();

    let (_net, servers) = tasks.block_on(&runtime, async {
        let net = Net::new(&options, SEED);
        let mut servers = futures_util::future::join_all((1..=3).map(|id| start_node(&options, &net, id))).await;
        servers.extend(futures_util::future::join_all((4..=node_count).map(|id| start_node(&options, &net, id))).await);
        sleep(Duration::from_secs(5)).await;
        (net, servers)
    });
    let nodes: Vec<_> = servers.iter().filter_map(|server| server.node.clone()).collect();
    let (partition, group) = tasks.block_on(&runtime, create_topics(&nodes[0], partitions));

    // Returns the allocations, their bytes, the polls, and then the Raft groups that each node has visited.
    let measure_window = |has_change: bool| {
        let epoch_at = |node: &Node| node.controller().leaders().get(group).map(|leader| leader.epoch);
        let visits = || nodes.iter().map(|node| node.controller().leaders().visits()).collect::<Vec<_>>();
        let epoch = epoch_at(&nodes[0]);
        let visits_before = visits();
        PollCounts::take();
        let allocations = allocation_counter::measure(|| {
            tasks.block_on(&runtime, async {
                let end = sleep(WINDOW);
                if has_change {
                    change_leader(&nodes, partition, group).await;
                }
                end.await;
            });
        });
        let polls = PollCounts::take();

        let mut counts = vec![allocations.count_total, allocations.bytes_total, polls.by_runtime + polls.in_groups];
        counts.extend(visits().into_iter().zip(visits_before).map(|(after, before)| after - before));
        assert!(!has_change || nodes.iter().all(|node| epoch_at(node) > epoch), "a node has missed the new leader");
        tasks.block_on(&runtime, async { sleep(PAUSE).await });
        counts
    };
    let least_counts = |has_change: bool| {
        let least = |a: Vec<u64>, b: Vec<u64>| -> Vec<u64> { a.into_iter().zip(b).map(|(a, b)| a.min(b)).collect() };
        (0..samples).map(|_| measure_window(has_change)).reduce(least).expect("there should be a sample")
    };

    let idle = least_counts(false);
    let costs: Vec<_> = least_counts(true).into_iter().zip(idle).map(|(all, idle)| all.saturating_sub(idle)).collect();
    [
        ("allocations", costs[0]),
        ("allocated bytes", costs[1]),
        ("task polls", costs[2]),
        ("Raft groups visited", costs[3..].iter().sum()),
    ]
}
