//! A test of what a log entry costs three nodes and a client, in counts that do not depend on the machine.

use super::{
    Options,
    net::Net,
    nodes::{SIMULATION_START_UNIX_MS, node_config},
};
use highwater::{NewTopic, Record, TopicName, testing::Server};
use highwater_raft::{
    env::{Env, PollCounts, TaskSet},
    testing::disk::SimLimits,
};
use std::{sync::Arc, time::Duration};
use tokio::task::LocalSet;

const SEED: u64 = 1;
const ENTRIES: u32 = 300;

/// The limits per entry. Lower one when its count falls.
const LIMITS: [(&str, f64); 4] =
    [("allocations", 400.0), ("polls by the runtime", 116.0), ("polls within task groups", 49.0), ("datagrams", 15.8)];

async fn start_cluster(options: &Options, net: &Net) -> Vec<Server> {
    let nodes = [1, 2, 3].map(async |id| {
        let tasks = TaskSet::default();
        let env = Env::simulated(SEED + u64::from(id), SIMULATION_START_UNIX_MS, tasks.clone());
        let mut server =
            Server::new(node_config(options, net, id, &[1, 2, 3]), env.clone(), SimLimits::default(), None);
        let builder = server.boot(env.clone(), tasks.clone()).certificates(net.attach(id, &env).unwrap());
        let node = tasks.tag(builder.start()).await.unwrap();
        server.serve(node).ready().await.unwrap();
        server
    });
    futures_util::future::join_all(nodes).await
}

/// Sends one record at a time, so that each is an entry. The nodes use QUIC and TLS.
#[test]
fn cost_of_an_entry_does_not_rise() {
    crate::observe::install();
    let mut options = Options { nodes: 3, full_mode: true, ..Options::new(SEED) };
    let schedule = Arc::make_mut(&mut options.schedule);
    (schedule.wal_file_bytes, schedule.segment_bytes, schedule.scrub_ms) = (4 << 20, 4 << 20, None);
    let runtime = super::seeded_runtime(SEED).unwrap();
    let tasks = LocalSet::new();

    let topic: TopicName = "cost".parse().unwrap();
    let (net, _servers, client) = tasks.block_on(&runtime, async {
        let net = Net::new(&options, SEED);
        let servers = start_cluster(&options, &net).await;
        let client = servers[0].node.as_ref().unwrap().client();
        client.admin().create_topic(NewTopic::new(topic.clone()).partitions(1)).await.unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
        (net, servers, client)
    });
    let send = async || {
        for _ in 0..ENTRIES {
            client.publish(Record::new(topic.clone(), vec![0; 1 << 10])).await.unwrap();
        }
    };
    tasks.block_on(&runtime, send());

    PollCounts::take();
    let datagrams_before = net.datagrams_delivered();
    let allocations = allocation_counter::measure(|| tasks.block_on(&runtime, send())).count_total;
    let polls = PollCounts::take();
    let counts = [allocations, polls.by_runtime, polls.in_groups, net.datagrams_delivered() - datagrams_before];

    let mut exceeded = Vec::new();
    for ((name, limit), count) in LIMITS.into_iter().zip(counts) {
        let cost = f64::from(u32::try_from(count).unwrap()) / f64::from(ENTRIES);
        println!("{name:>26} {cost:6.1} per entry, at most {limit}");
        exceeded.extend((cost > limit).then_some(name));
    }
    assert!(exceeded.is_empty(), "an entry costs more {}", exceeded.join(", "));
}
