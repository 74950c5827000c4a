//! Tests of followers that are far behind: they catch up at a limited rate, without disturbing the group.

use super::world::{World, simulate};
use crate::log;
use tokio::time::Instant;

const MISSED_ENTRIES: u64 = 5_000;

#[test]
fn lagging_follower_catches_up_at_a_limited_rate_without_stalling_commits() {
    simulate(60, async {
        let log_options = log::Options {
            wal_file_bytes: 64 << 10,
            segment_bytes: 64 << 10,
            cache_bytes: 64 << 10,
            ..log::Options::default()
        };
        let mut world = World::start_with_log_options(60, 3, log_options).await;
        world.host_options.catch_up_bytes_per_s = 100 << 10;
        world.restart_all().await;
        let leader = world.wait_for_leader().await;
        let follower = world.live_nodes().map(|(id, _)| id).find(|id| *id != leader).unwrap();
        let catch_up_bytes = |world: &World| world.node(leader).host.as_ref().unwrap().catch_up_bytes_sent();

        // The first entry was written before the restart, so it is not in memory.
        world.sleep_ms(1_000).await;
        let initial_bytes = catch_up_bytes(&world);
        world.propose(leader, 0..100);
        world.wait_all_applied(100).await;
        assert_eq!(catch_up_bytes(&world), initial_bytes, "an up-to-date follower must be served from memory");

        world.crash(follower);
        let mut next = 100;
        while next < MISSED_ENTRIES {
            world.propose(leader, next..next + 200);
            next += 200;
            world.wait_all_applied(next).await;
        }

        let bytes_before = catch_up_bytes(&world);
        let started = Instant::now();
        world.restart(follower).await;
        while world.node(follower).owner.applied_count() < next {
            assert!(
                started.elapsed().as_secs() < 60,
                "applied {} of {next}",
                world.node(follower).owner.applied_count()
            );
            world.propose(leader, next..next + 1);
            next += 1;
            world.sleep_ms(50).await;
            assert_eq!(world.node(leader).owner.applied_count(), next, "commits must continue during catch-up");
        }

        let elapsed = started.elapsed();
        let bytes = catch_up_bytes(&world) - bytes_before;
        // Entries still in memory (a thousand) do not count.
        assert!(bytes > (MISSED_ENTRIES - 1_500) * 64, "{bytes} bytes over the bulk connection");
        // The first requests, of up to a mebibyte, go at once; then the rate limit applies.
        assert!(elapsed.as_secs() >= 2, "{elapsed:?}");

        world.propose(leader, next..next + 100);
        world.wait_all_applied(next + 100).await;
        world.assert_converged();
    });
}

#[test]
fn follower_keeps_unapplied_entries_on_disk_not_in_memory() {
    simulate(61, async {
        const CACHE_BYTES: usize = 64 << 10;
        let log_options = log::Options {
            wal_file_bytes: 64 << 10,
            segment_bytes: 64 << 10,
            cache_bytes: CACHE_BYTES,
            ..log::Options::default()
        };
        let world = World::start_with_log_options(61, 3, log_options).await;
        let leader = world.wait_for_leader().await;
        let follower = world.live_nodes().map(|(id, _)| id).find(|id| *id != leader).unwrap();
        world.propose(leader, 0..100);
        world.wait_all_applied(100).await;

        let stalled = world.node(follower);
        stalled.owner.pause_apply();
        let mut next = 100;
        while next < MISSED_ENTRIES {
            // Few, large batches: only so many commits may wait for the state machine before the follower stops taking
            // appends.
            world.propose(leader, next..next + 500);
            next += 500;
            let started = Instant::now();
            while world.node(leader).owner.applied_count() < next {
                assert!(started.elapsed().as_secs() < 5, "commits must continue while a follower is stalled");
                world.sleep_ms(5).await;
            }
        }

        world.sleep_ms(1_000).await;
        let last = stalled.group().log().last().unwrap().index;
        assert!(
            last >= next && stalled.owner.applied_count() == 100,
            "expected all appended, none applied: {last} of {next}"
        );
        let stats = stalled.directory.as_ref().unwrap().stats();
        // Outside the cache, only the file positions of unapplied entries are kept in memory.
        let unapplied_bytes = (next - 100) * 64;
        eprintln!("{unapplied_bytes} bytes are not applied: {stats:?}");
        assert!(unapplied_bytes > 4 * CACHE_BYTES as u64 && stats.cached_bytes <= CACHE_BYTES, "{stats:?}");
        assert!(stats.wal_bytes < 4 * unapplied_bytes, "rewritten WAL entries must not accumulate: {stats:?}");

        stalled.owner.resume_apply();
        world.wait_all_applied(next).await;
        world.assert_converged();
        world.sleep_ms(1_000).await;
        let stats = stalled.directory.as_ref().unwrap().stats();
        assert!(stats.wal_bytes <= 6 * (64 << 10), "applied entries must be removed from the WAL: {stats:?}");
    });
}

/// The channels between openraft's core and its state machine are bounded: neither may wait for the other to free
/// capacity.
#[test]
fn leader_with_slow_state_machine_does_not_deadlock_during_catch_up() {
    simulate(65, async {
        let log_options = log::Options {
            wal_file_bytes: 64 << 10,
            segment_bytes: 64 << 10,
            cache_bytes: 16 << 10,
            ..log::Options::default()
        };
        // One entry per append, to produce many responses.
        let mut world = World::start_with_options(65, 3, log_options, |options| options.append_bytes = 1).await;
        let leader = world.wait_for_leader().await;
        let follower = world.live_nodes().map(|(id, _)| id).find(|id| *id != leader).unwrap();

        world.crash(follower);
        let mut next = 0;
        while next < MISSED_ENTRIES {
            world.propose(leader, next..next + 200);
            next += 200;
            world.wait_all_applied(next).await;
        }

        world.restart(follower).await;
        while world.node(follower).owner.applied_count() < 200 {
            world.sleep_ms(1).await;
        }

        let owner = &world.node(leader).owner;
        owner.pause_apply();
        for _ in 0..100 {
            world.propose(leader, next..next + 1);
            next += 1;
            world.sleep_ms(2).await;
        }
        world.sleep_ms(2_000).await;

        owner.resume_apply();
        world.propose(leader, next..next + 1);
        world.wait_all_applied(next + 1).await;
        world.assert_converged();
    });
}

#[test]
fn leader_keeps_leadership_despite_disk_read_errors_while_a_follower_catches_up() {
    simulate(66, async {
        let log_options = log::Options {
            wal_file_bytes: 64 << 10,
            segment_bytes: 64 << 10,
            cache_bytes: 16 << 10,
            ..log::Options::default()
        };
        let mut world = World::start_with_log_options(66, 3, log_options).await;
        let leader = world.wait_for_leader().await;
        let follower = world.live_nodes().map(|(id, _)| id).find(|id| *id != leader).unwrap();

        world.crash(follower);
        for next in (0..MISSED_ENTRIES).step_by(200) {
            world.propose(leader, next..next + 200);
            world.wait_all_applied(next + 200).await;
        }
        world.sleep_ms(1_000).await;

        world.restart(follower).await;
        let disk = &world.node(leader).disk;
        while world.node(follower).owner.applied_count() < MISSED_ENTRIES {
            if disk.failures().reads < 3 {
                disk.fail_next_read();
            }
            world.sleep_ms(1).await;
        }

        world.assert_converged();
        assert_eq!(disk.failures().reads, 3);
        assert_eq!(world.leaders(), [leader]);
    });
}
