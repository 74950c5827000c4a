//! Failures of a node's tasks: the node recovers by itself or stops with the reason, and no request waits for a task
//! that is gone.

use super::{
    metrics::{connect_raw, send},
    *,
};
use highwater_broker::runtime::testing::{kill, task_counts};
use highwater_protocol::api;

/// Checks that the node works: a new topic gets a leader that stores and serves a record, and consumer groups and
/// connections are served.
async fn assert_node_works(world: &World, name: &str) {
    let partition = TopicPartition { topic: world.create_topic(name, 1, 1).await, partition: 0 };
    produce_with_retry(world, partition, "x").await;
    let (_, handle) = world.wait_for_leader(partition).await;
    assert_eq!(values(&read(&handle, 0).await), ["x"]);
    groups::join_group(world.node(0)).await;
    drop(connect_raw(world.node(0)).await);
}

#[tokio::test(start_paused = true)]
async fn node_either_restarts_a_panicked_task_or_stops_with_an_error_naming_it() {
    run_local(async {
        let mut tasks: Vec<&'static str> = Vec::new();
        let mut next = 0;
        loop {
            let mut world = World::new(1, 97).await;
            assert_node_works(&world, "alpha").await;

            let topic = world.node(0).controller().metadata().topics.values().next().unwrap().id;
            let mut reader = connect_raw(world.node(0)).await;
            let fetch_partition =
                api::FetchPartition { topic, partition: 0, offset: 1, bytes_max: 0, from_follower: false };
            let fetch = api::Fetch { wait_ms_max: 100_000, partitions: vec![fetch_partition], ..api::Fetch::default() };
            send(&mut reader, fetch, None).await;
            tokio::time::sleep(secs(1)).await;

            let begun = task_counts();
            if tasks.is_empty() {
                tasks = begun.iter().filter(|(_, (_, running))| *running > 0).map(|(task, _)| *task).collect();
                assert!(tasks.len() > 10, "{tasks:?}");
            }
            let Some(task) = tasks.get(next) else { return };
            next += 1;

            kill(task);
            let failure = tokio::select! {
                biased;
                failure = world.node(0).run() => Some(failure.unwrap_err().to_string()),
                () = async { assert_node_works(&world, "beta").await; tokio::time::sleep(secs(1)).await } => None,
            };
            eprintln!("{task}: {failure:?}");

            match &failure {
                Some(reason) => assert!(reason.contains(task), "{task}: {reason}"),
                None => assert!(task_counts()[task].0 > begun[task].0, "{task} must be restarted"),
            }
            if task.contains("Session") || task.contains("LeaderActor<highwater_broker::partition") || failure.is_some()
            {
                // The waiting fetch gets a response, or its connection closes.
                let _ = within_secs(10, reader.stream.receiver.receive()).await;
            }
            world.crash(0);
        }
    })
    .await;
}
