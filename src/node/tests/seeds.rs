//! Tests of the cluster bootstrap, which needs all seeds (the founding nodes that the config lists) to have the same
//! `[cluster]` section.

use super::*;
use highwater_raft::BootId;

#[tokio::test(start_paused = true)]
async fn cluster_bootstrap_waits_for_all_seed_nodes() {
    run_local(async {
        let mut world = World::stopped(3, 47, |_| ());
        world.start(0).await;
        world.start(1).await;
        let serving = tokio::time::timeout(secs(300), world.node(0).serving()).await;
        assert!(serving.is_err(), "two of three seeds must not create a cluster");
        for n in 0..2 {
            assert_eq!(world.node(n).controller().metadata().cluster_id, None);
        }

        world.start(2).await;
        for n in 0..3 {
            within_secs(30, world.node(n).serving()).await;
        }
        let ids: Vec<_> = world.running_nodes().map(|node| node.controller().metadata().cluster_id).collect();
        assert!(ids[0].is_some() && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn seed_nodes_stop_with_error_when_their_cluster_settings_differ() {
    run_local(async {
        let mut world = World::stopped(3, 53, |_| ());
        world.servers[2].config.cluster.home_groups = 4;
        for n in 0..3 {
            world.start(n).await;
        }

        // A node keeps responding to its peers until its program has seen the failure.
        tokio::time::sleep(secs(5)).await;
        let result = within_secs(30, world.node(2).run()).await;
        assert!(
            matches!(result, Err(NodeError::OtherConfig { node: NodeId(1 | 2), sections: "[cluster]" })),
            "{result:?}"
        );
        for n in 0..2 {
            let result = within_secs(30, world.node(n).run()).await;
            assert!(
                matches!(result, Err(NodeError::OtherConfig { node: NodeId(3), .. })),
                "node {}: {result:?}",
                n + 1
            );
            assert_eq!(world.node(n).controller().metadata().cluster_id, None);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_refuses_to_start_with_data_directory_of_another_node_and_names_that_node() {
    run_local(async {
        let mut world = World::new(3, 61).await;
        for n in 0..3 {
            world.node(n).stop().await.unwrap();
        }

        let disk = world.servers[1].disk.restart_losing_unsynced(world.servers[0].env.clone());
        let config = world.servers[0].config.clone();
        world.servers.clear();
        let env = Env::simulated(9, EPOCH_MS, TaskSet::default());
        let boot = BootId(9);
        let network = world.hub.join(config.node.id.into(), boot, &env);
        let started = Node::builder(config).env(env).boot(boot).disk(disk).network(network).start().await;

        let message = started.err().unwrap().to_string();
        let expected = "the data directory belongs to node 2, but the config has node id 1; set node.data_dir";
        assert!(message.contains(expected), "{message}");
    })
    .await;
}
