//! Clusters that grow and shrink: voters of the controller and the coordinators, draining, removal, and life without
//! the seeds.

use super::{
    groups::{Dialer, alpha_topic, connect, readers_group, register_nodes},
    reassignments::{execute, ids, wait_until},
    *,
};
use highwater_broker::controller::machine::{AdminState, Reassign, SetAdminState};
use highwater_client::{ChangeOutcome, ClusterChange, Record};
use highwater_raft::GroupId;
use std::{cell::Cell, collections::BTreeSet};

/// Creates `nodes` stopped nodes, of which the first `seeds` are the seeds.
fn cluster(nodes: u16, seeds: usize, seed: u64) -> World {
    World::stopped(nodes, seed, |config| {
        config.cluster.seeds.truncate(seeds);
        config.cluster.home_groups = 2;
    })
}

async fn start_nodes(world: &mut World, nodes: &[usize]) {
    for node in nodes {
        world.start(node - 1).await;
    }
    for node in nodes {
        within_secs(30, world.node(node - 1).serving()).await;
    }
}

fn set_seeds(world: &mut World, node: usize, seeds: &[u32]) {
    let all = Config::local(1, 9).cluster.seeds;
    world.servers[node - 1].config.cluster.seeds = all.into_iter().filter(|seed| seeds.contains(&seed.id.0)).collect();
}

async fn set_state(world: &World, node: u32, state: AdminState) {
    execute(world, Command::SetAdminState(SetAdminState { node: NodeId(node), state, plan: Reassign::default() }))
        .await;
}

/// Waits until the controller and all coordinators have exactly these voters.
async fn wait_for_voters(world: &World, voters: &[u32]) {
    let has_voters = || {
        let metadata = world.running_nodes().last().unwrap().controller().metadata();
        metadata.groups.range(..GroupId(highwater_protocol::limits::PARTITION_GROUP_MIN)).all(|(_, placement)| {
            let mut nodes = placement.nodes();
            nodes.sort();
            placement.reassignment.is_none() && placement.voter_count() == voters.len() && nodes == ids(voters)
        })
    };
    wait_until(&format!("the voters are {voters:?}"), has_voters).await;
}

async fn assert_stops_as_removed(world: &mut World, node: usize) {
    let error = within_secs(60, world.node(node - 1).run()).await.unwrap_err().to_string();
    assert!(error.contains(&format!("node {node} was removed from the cluster")), "{error}");
    world.crash(node - 1);
}

#[tokio::test(start_paused = true)]
async fn cluster_that_grew_from_one_seed_survives_the_loss_of_that_seed() {
    run_local(async {
        let mut world = cluster(3, 1, 1);
        start_nodes(&mut world, &[1, 2]).await;
        tokio::time::sleep(secs(5)).await;
        wait_for_voters(&world, &[1]).await;

        start_nodes(&mut world, &[3]).await;
        wait_for_voters(&world, &[1, 2, 3]).await;
        (0..3).for_each(|n| world.crash(n));
        start_nodes(&mut world, &[2, 3]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn voters_grow_to_the_configured_five_and_do_not_shrink_with_the_setting() {
    run_local(async {
        let mut world = cluster(5, 1, 2);
        world.servers.iter_mut().for_each(|server| server.config.cluster.voters = 5);
        start_nodes(&mut world, &[1, 2, 3, 4, 5]).await;
        wait_for_voters(&world, &[1, 2, 3, 4, 5]).await;

        (0..5).for_each(|n| world.crash(n));
        world.servers.iter_mut().for_each(|server| server.config.cluster.voters = 3);
        start_nodes(&mut world, &[1, 2, 3, 4, 5]).await;
        tokio::time::sleep(secs(5)).await;
        wait_for_voters(&world, &[1, 2, 3, 4, 5]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn removed_voter_stays_while_its_only_replacement_is_down() {
    run_local(async {
        let mut world = cluster(4, 3, 1);
        start_nodes(&mut world, &[1, 2, 3, 4]).await;
        wait_for_voters(&world, &[1, 2, 3]).await;
        world.crash(3);
        tokio::time::sleep(secs(2)).await;

        set_state(&world, 1, AdminState::Removing).await;
        tokio::time::sleep(secs(10)).await;
        assert!(world.node(1).controller().metadata().groups.values().all(|placement| placement.voter_count() == 3));

        start_nodes(&mut world, &[4]).await;
        wait_for_voters(&world, &[2, 3, 4]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn voters_spread_to_a_new_rack() {
    run_local(async {
        let mut world = cluster(4, 3, 3);
        for (server, rack) in world.servers.iter_mut().zip(["a", "b", "b", "c"]) {
            server.config.node.rack = rack.into();
        }
        start_nodes(&mut world, &[1, 2, 3, 4]).await;

        let is_spread = || {
            let metadata = world.node(0).controller().metadata();
            metadata.groups.values().all(|placement| {
                let racks = placement.nodes().into_iter().map(|node| &metadata.nodes[&node].rack);
                placement.reassignment.is_none() && racks.flatten().collect::<BTreeSet<_>>().len() == 3
            })
        };
        wait_until("each rack has a voter", is_spread).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn drained_node_leads_nothing_until_the_drain_is_undone() {
    run_local(async {
        let mut world = cluster(3, 3, 4);
        start_nodes(&mut world, &[1, 2, 3]).await;
        world.create_topic("alpha", 3, 3).await;
        let led = || world.node(1).controller().leaders().led_by(NodeId(1)).len();

        set_state(&world, 1, AdminState::Draining).await;
        wait_until("node 1 leads nothing", || led() == 0).await;
        tokio::time::sleep(secs(15)).await;
        assert_eq!(led(), 0);

        set_state(&world, 1, AdminState::Active).await;
        wait_until("node 1 leads again", || led() >= 2).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn dead_node_that_never_reported_its_release_is_removed_and_cannot_return() {
    run_local(async {
        let mut world = cluster(4, 3, 5);
        start_nodes(&mut world, &[1, 2, 3, 4]).await;
        (0..4).for_each(|n| world.crash(n));
        start_nodes(&mut world, &[2, 3, 4]).await;

        set_state(&world, 1, AdminState::Removing).await;
        wait_for_voters(&world, &[2, 3, 4]).await;
        let has_forgotten = |node: &Node| !node.0.manager.liveness_snapshot().contains_key(&NodeId(1));
        wait_until("no node dials node 1", || world.running_nodes().all(has_forgotten)).await;

        world.start(0).await;
        assert_stops_as_removed(&mut world, 1).await;
        world.wipe(0);
        world.start(0).await;
        assert_stops_as_removed(&mut world, 1).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn removal_moves_the_partitions_that_its_plan_has_missed() {
    run_local(async {
        let mut world = cluster(4, 3, 15);
        start_nodes(&mut world, &[1, 2, 3, 4]).await;
        world.create_topic("alpha", 4, 3).await;

        // The plan is empty, as if the topic had been created after it was made.
        set_state(&world, 4, AdminState::Removing).await;
        let metadata = || world.node(0).controller().metadata();
        assert!(metadata().groups.values().any(|placement| placement.target_nodes().contains(&NodeId(4))));
        wait_until("node 4 is removed", || metadata().removed_nodes.contains(&NodeId(4))).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn nodes_restart_and_join_after_the_only_seed_was_removed() {
    run_local(async {
        let mut world = cluster(5, 1, 6);
        start_nodes(&mut world, &[1, 2, 3, 4]).await;
        // The command has no plan for these partitions, so the controller's leader makes one.
        world.create_topic("alpha", 4, 1).await;
        set_state(&world, 1, AdminState::Removing).await;
        assert_stops_as_removed(&mut world, 1).await;
        wait_for_voters(&world, &[2, 3, 4]).await;

        // Members need no change of their config, even after a wipe.
        (1..4).for_each(|n| world.crash(n));
        start_nodes(&mut world, &[2, 3, 4]).await;
        world.wipe(2);
        start_nodes(&mut world, &[3]).await;
        wait_for_voters(&world, &[2, 3, 4]).await;

        let leader = world.node(1).controller().leader().unwrap();
        set_seeds(&mut world, 5, &[if leader == NodeId(2) { 4 } else { 2 }]);
        start_nodes(&mut world, &[5]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wiped_sole_seed_stays_apart_from_its_former_cluster_until_it_is_given_other_seeds() {
    run_local(async {
        let mut world = cluster(3, 1, 7);
        start_nodes(&mut world, &[1, 2, 3]).await;
        wait_for_voters(&world, &[1, 2, 3]).await;
        let cluster_id = world.node(1).controller().metadata().cluster_id;

        world.wipe(0);
        start_nodes(&mut world, &[1]).await;
        tokio::time::sleep(secs(5)).await;
        assert_eq!(world.node(0).controller().metadata().nodes.len(), 1);
        assert_eq!(world.node(1).0.peer_client.live_peers(), ids(&[3]));

        world.wipe(0);
        set_seeds(&mut world, 1, &[1, 2, 3]);
        start_nodes(&mut world, &[1]).await;
        assert_eq!(world.node(0).controller().metadata().cluster_id, cluster_id);
        wait_for_voters(&world, &[1, 2, 3]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn clients_see_no_error_loss_or_duplicate_while_one_node_becomes_five_and_the_first_two_leave() {
    run_local(async {
        let mut world = cluster(5, 1, 8);
        start_nodes(&mut world, &[1]).await;
        world.create_topic("alpha", 4, 1).await;
        register_nodes(&world);
        let dialer = Dialer::default();
        let client = connect(&dialer, 1).await;
        let total = Cell::new(None);
        let is_changing = Cell::new(true);

        let produce = async {
            let producer = client.producer().build();
            let mut sent = 0;
            while is_changing.get() {
                producer.send(Record::new(alpha_topic(), sent.to_string())).await.unwrap().await.unwrap();
                sent += 1_usize;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            total.set(Some(sent));
        };

        let consume = async {
            let consumer = client.consumer().start(Position::Earliest).subscribe(readers_group(), [alpha_topic()]);
            let mut consumer = consumer.await.unwrap();
            let mut received = BTreeSet::new();
            while total.get() != Some(received.len()) {
                for record in consumer.poll(Duration::from_millis(200)).await.unwrap().iter() {
                    assert!(received.insert(record.value.clone()), "duplicate at offset {}", record.offset);
                }
                consumer.commit().await.unwrap();
            }
        };

        let change = async {
            tokio::time::sleep(secs(1)).await;
            start_nodes(&mut world, &[2, 3, 4, 5]).await;
            register_nodes(&world);
            tokio::time::sleep(secs(1)).await;

            let replicate = ClusterChange::ReplicationFactor { topic: alpha_topic(), replicas: 3 };
            for change in [replicate, ClusterChange::Rebalance] {
                assert_eq!(client.admin().change_cluster(change).await.unwrap(), ChangeOutcome::Done);
            }
            for node in 1..=2 {
                let outcome = client.admin().change_cluster(ClusterChange::Remove(NodeId(node))).await;
                assert_eq!(outcome.unwrap(), ChangeOutcome::Done);
                assert_stops_as_removed(&mut world, node as usize).await;
                register_nodes(&world);
                dialer.disconnect(node);
            }

            wait_for_voters(&world, &[3, 4, 5]).await;
            tokio::time::sleep(secs(1)).await;
            is_changing.set(false);
        };

        within_secs(180, async { tokio::join!(produce, consume, change) }).await;
        world.servers.clear();
        register_nodes(&world);
    })
    .await;
}
