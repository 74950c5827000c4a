//! Tests of a disk that was restored from an older copy: entries committed with its help are never dropped silently.

use super::world::{GROUP, World, simulate};

#[test]
fn replica_stops_with_an_error_when_leader_would_truncate_its_applied_entries() {
    for seed in 300..304 {
        simulate(seed, async move {
            let mut world = World::start(seed, 3).await;
            let leader = world.wait_for_leader().await;
            world.propose(leader, 0..10);
            world.wait_all_applied(10).await;
            let backup = world.node(2).disk.snapshot();

            world.crash(3);
            let leader = world.wait_for_leader().await;
            world.propose(leader, 10..110);
            world.wait_all_applied(110).await;
            world.sleep_ms(2_000).await;

            world.crash(1);
            world.crash(2);
            // Node 2 has lost entries 10..110 and node 3 never had them; together they are a majority.
            world.restart_from(2, &backup).await;
            world.restart(3).await;
            let leader = world.wait_for_leader().await;
            world.propose(leader, 200..205);
            world.wait_all_applied(15).await;

            world.restart(1).await;
            world.sleep_ms(5_000).await;
            let failure = world.node(1).owner.failure();
            assert!(failure.as_ref().is_some_and(|reason| reason.contains("lost acknowledged records")), "{failure:?}");
            let log = world.node(1).directory.as_ref().unwrap().group(GROUP).unwrap();
            assert!(log.last().unwrap().index >= 110, "the log must be preserved: {:?}", log.last());
            assert_eq!(world.node(leader).owner.failure(), None, "the leader must not fail");
        });
    }
}
