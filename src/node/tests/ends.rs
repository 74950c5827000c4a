//! Failures of a node's tasks: the node recovers by itself or stops with the reason, and no request waits for a task
//! that is gone.

use super::{
    metrics::{link, send},
    *,
};
use crate::{
    api,
    runtime::testing::{kill, task_counts},
};

/// Checks that the node works: a new topic gets a leader that stores and serves a record, and consumer groups and
/// connections are served.
async fn works(world: &World, name: &str) {
    let partition = TopicPartition { topic: world.topic(name, 1, 1).await, partition: 0 };
    produce_surely(world, partition, "x").await;
    let (_, handle) = world.leader(partition).await;
    assert_eq!(values(&read(&handle, 0).await), ["x"]);
    groups::join(world.node(0)).await;
    drop(link(world.node(0)).await);
}

#[tokio::test(start_paused = true)]
async fn whatever_part_of_a_node_fails_it_goes_on_or_ends_with_the_reason() {
    local(async {
        let mut parts: Vec<&'static str> = Vec::new();
        let mut next = 0;
        loop {
            let mut world = World::new(1, 97).await;
            works(&world, "alpha").await;

            let topic = world.node(0).controller().metadata().topics.values().next().unwrap().id;
            let mut reader = link(world.node(0)).await;
            let want = api::FetchPartition { topic, partition: 0, offset: 1, bytes_max: 0, from_follower: false };
            let fetch = api::Fetch { wait_ms_max: 100_000, partitions: vec![want], ..api::Fetch::default() };
            send(&mut reader, fetch, None).await;
            tokio::time::sleep(secs(1)).await;

            let begun = task_counts();
            if parts.is_empty() {
                parts = begun.iter().filter(|(_, (_, living))| *living > 0).map(|(part, _)| *part).collect();
                assert!(parts.len() > 10, "{parts:?}");
            }
            let Some(part) = parts.get(next) else { return };
            next += 1;

            kill(part);
            let ended = tokio::select! {
                biased;
                ended = world.node(0).run() => Some(ended.unwrap_err().to_string()),
                () = async { works(&world, "beta").await; tokio::time::sleep(secs(1)).await } => None,
            };
            eprintln!("{part}: {ended:?}");

            match &ended {
                Some(why) => assert!(why.contains(part), "{part}: {why}"),
                None => assert!(task_counts()[part].0 > begun[part].0, "{part} must be restarted"),
            }
            if part.contains("Session") || part.contains("LeaderActor<highwater::partition") || ended.is_some() {
                // The waiting fetch gets a response, or its connection closes.
                let _ = within(10, reader.link.receiver.receive()).await;
            }
            world.crash(0);
        }
    })
    .await;
}
