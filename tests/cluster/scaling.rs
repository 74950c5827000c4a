//! A cluster grows from one node to five, and then loses its first two nodes for good, under load.

mod load;

use crate::support::{Cluster, format_seconds, read_to_offsets, run_exclusively, runtime, wait_until_async};
use highwater::{Client, NewQueue, NewTopic, Record};
use load::{BILLING, DEAD_LETTERS, Load, ORDERS, PARTITIONS, SHIPPING, Seen};
use std::{collections::BTreeMap, time::Instant};

/// Runs a command through node 3, which stays in the cluster.
fn run_on_node_3(cluster: &Cluster, command: &str) -> String {
    let started = Instant::now();
    let args: Vec<_> = ["--cluster", "node-3.toml"].into_iter().chain(command.split(' ')).collect();
    let output = cluster.run(&args);
    eprintln!("highwater {command}: {}", format_seconds(started.elapsed()));
    output
}

/// Checks that the topic holds exactly the records of `sent` and one more in each partition, which this appends.
async fn assert_stored(client: &Client, sent: &Seen) {
    let producer = client.producer().build();
    let mut ends = BTreeMap::new();
    for partition in 0..PARTITIONS {
        let value = load::value("last", partition.into());
        sent.add(value.as_bytes());
        let receipt = producer.send(Record::new(ORDERS, value).partition(partition)).await.unwrap();
        ends.insert(partition, receipt.await.unwrap().offset.unwrap() + 1);
    }
    producer.close().await.unwrap();

    let stored = Seen::default();
    read_to_offsets(client, &ORDERS, &ends, |record| _ = stored.add(&record.value.unwrap())).await;
    stored.assert_equals(sent, "the log");
}

#[test]
fn clients_notice_nothing_while_a_cluster_grows_from_one_node_and_loses_its_first_nodes() {
    let _exclusive = run_exclusively();
    let runtime = runtime();
    let mut cluster = Cluster::start_one_node("");

    // All clients know only node 1.
    let client = runtime.block_on(cluster.client());
    let mut load = runtime.block_on(async {
        client.admin().create_topic(NewTopic::new(ORDERS).partitions(PARTITIONS)).await.unwrap();
        client.admin().create_topic(NewTopic::new(DEAD_LETTERS)).await.unwrap();
        client.admin().ensure_queue(NewQueue::new(SHIPPING, [ORDERS])).await.unwrap();
        Load::start(&client, &cluster.node(1).kafka().to_string(), cluster.dir.path()).await
    });
    runtime.block_on(load.wait_for_consumers());

    cluster.add_nodes(4);
    for topic in [ORDERS, DEAD_LETTERS] {
        run_on_node_3(&cluster, &format!("topic alter {topic} --replication-factor 3"));
    }
    run_on_node_3(&cluster, "cluster rebalance");
    runtime.block_on(load.wait_for_consumers());

    for node in [1, 2] {
        run_on_node_3(&cluster, &format!("cluster remove {node}"));
        cluster.kill(node);
        runtime.block_on(load.wait_for_consumers());
    }
    let sent = runtime.block_on(load.finish());
    eprintln!("{} records", sent.count());

    // The only seed is gone, and so is the client's only bootstrap address.
    cluster.kill_all();
    (3..=5).for_each(|node| cluster.start(node));
    cluster.wait_until_ready();
    cluster.kill(4);
    runtime.block_on(async {
        let committed =
            wait_until_async("offsets", || async { client.admin().committed(&BILLING, &ORDERS).await.ok() });
        assert_eq!(committed.await.values().sum::<u64>(), sent.count() as u64);
        assert_stored(&client, &sent).await;
        assert!(client.nodes().await.unwrap().keys().map(|node| node.0).eq(3..=5));
    });
    run_on_node_3(&cluster, "topic create refunds --replication-factor 2");
}
