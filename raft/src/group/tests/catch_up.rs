//! Tests of followers that are far behind: they catch up at a limited rate, without disturbing the group.

use super::world::{World, sim};
use crate::log;
use tokio::time::Instant;

const MISSED: u64 = 5_000;

#[test]
fn who_is_far_behind_catches_up_over_the_bulk_connection_and_disturbs_nobody() {
    sim(60, async {
        let small = log::Options {
            wal_file_bytes: 64 << 10,
            segment_bytes: 64 << 10,
            cache_bytes: 64 << 10,
            ..log::Options::default()
        };
        let mut world = World::start_with(60, 3, small).await;
        world.host_options.catch_up_bytes_per_s = 100 << 10;
        world.restart_all().await;
        let leader = world.leader().await;
        let follower = world.living().map(|(id, _)| id).find(|id| *id != leader).unwrap();
        let sent = |world: &World| world.node(leader).host.as_ref().unwrap().caught_up_bytes();

        // The first entry was written before the restart, so it is not in memory.
        world.pass(1_000).await;
        let first = sent(&world);
        world.propose(leader, 0..100);
        world.all_applied(100).await;
        assert_eq!(sent(&world), first, "an up-to-date follower must be served from memory");

        world.crash(follower);
        let mut next = 100;
        while next < MISSED {
            world.propose(leader, next..next + 200);
            next += 200;
            world.all_applied(next).await;
        }

        let before = sent(&world);
        let began = Instant::now();
        world.restart(follower).await;
        while world.node(follower).owner.count() < next {
            assert!(began.elapsed().as_secs() < 60, "applied {} of {next}", world.node(follower).owner.count());
            world.propose(leader, next..next + 1);
            next += 1;
            world.pass(50).await;
            assert_eq!(world.node(leader).owner.count(), next, "commits must continue during catch-up");
        }

        let elapsed = began.elapsed();
        let bytes = sent(&world) - before;
        // Entries still in memory (a thousand) do not count.
        assert!(bytes > (MISSED - 1_500) * 64, "{bytes} bytes over the bulk connection");
        // The first requests, of up to a mebibyte, go at once; then the rate limit applies.
        assert!(elapsed.as_secs() >= 2, "{elapsed:?}");

        world.propose(leader, next..next + 100);
        world.all_applied(next + 100).await;
        world.check_equal();
    });
}

#[test]
fn what_a_follower_has_not_applied_is_on_its_disk_and_not_in_its_memory() {
    sim(61, async {
        const CACHE: usize = 64 << 10;
        let small = log::Options {
            wal_file_bytes: 64 << 10,
            segment_bytes: 64 << 10,
            cache_bytes: CACHE,
            ..log::Options::default()
        };
        let world = World::start_with(61, 3, small).await;
        let leader = world.leader().await;
        let follower = world.living().map(|(id, _)| id).find(|id| *id != leader).unwrap();
        world.propose(leader, 0..100);
        world.all_applied(100).await;

        let still = world.node(follower);
        still.owner.hold();
        let mut next = 100;
        while next < MISSED {
            // Few, large batches: only so many commits may wait for the state machine before the follower stops taking
            // appends.
            world.propose(leader, next..next + 500);
            next += 500;
            let began = Instant::now();
            while world.node(leader).owner.count() < next {
                assert!(began.elapsed().as_secs() < 5, "commits must continue while a follower is stalled");
                world.pass(5).await;
            }
        }

        world.pass(1_000).await;
        let last = still.group().log().last().unwrap().index;
        assert!(last >= next && still.owner.count() == 100, "expected all appended, none applied: {last} of {next}");
        let stats = still.directory.as_ref().unwrap().stats();
        // Outside the cache, only the file positions of unapplied entries are kept in memory.
        let unapplied = (next - 100) * 64;
        eprintln!("{unapplied} bytes are not applied: {stats:?}");
        assert!(unapplied > 4 * CACHE as u64 && stats.cached_bytes <= CACHE, "{stats:?}");
        assert!(stats.wal_bytes < 4 * unapplied, "rewritten WAL entries must not accumulate: {stats:?}");

        still.owner.release();
        world.all_applied(next).await;
        world.check_equal();
        world.pass(1_000).await;
        let stats = still.directory.as_ref().unwrap().stats();
        assert!(stats.wal_bytes <= 6 * (64 << 10), "applied entries must be removed from the WAL: {stats:?}");
    });
}

/// The channels between openraft's core and its state machine are bounded: neither may wait for the other to free
/// capacity.
#[test]
fn a_leader_whose_machine_is_slow_while_a_follower_catches_up_goes_on() {
    sim(65, async {
        let small = log::Options {
            wal_file_bytes: 64 << 10,
            segment_bytes: 64 << 10,
            cache_bytes: 16 << 10,
            ..log::Options::default()
        };
        // One entry per append, to produce many responses.
        let mut world = World::start_tuned(65, 3, small, |options| options.append_bytes = 1).await;
        let leader = world.leader().await;
        let follower = world.living().map(|(id, _)| id).find(|id| *id != leader).unwrap();

        world.crash(follower);
        let mut next = 0;
        while next < MISSED {
            world.propose(leader, next..next + 200);
            next += 200;
            world.all_applied(next).await;
        }

        world.restart(follower).await;
        while world.node(follower).owner.count() < 200 {
            world.pass(1).await;
        }

        let owner = &world.node(leader).owner;
        owner.hold();
        for _ in 0..100 {
            world.propose(leader, next..next + 1);
            next += 1;
            world.pass(2).await;
        }
        world.pass(2_000).await;

        owner.release();
        world.propose(leader, next..next + 1);
        world.all_applied(next + 1).await;
        world.check_equal();
    });
}

#[test]
fn reads_for_a_follower_that_fail_do_not_end_the_leader() {
    sim(66, async {
        let small = log::Options {
            wal_file_bytes: 64 << 10,
            segment_bytes: 64 << 10,
            cache_bytes: 16 << 10,
            ..log::Options::default()
        };
        let mut world = World::start_with(66, 3, small).await;
        let leader = world.leader().await;
        let follower = world.living().map(|(id, _)| id).find(|id| *id != leader).unwrap();

        world.crash(follower);
        for next in (0..MISSED).step_by(200) {
            world.propose(leader, next..next + 200);
            world.all_applied(next + 200).await;
        }
        world.pass(1_000).await;

        world.restart(follower).await;
        let disk = &world.node(leader).disk;
        while world.node(follower).owner.count() < MISSED {
            if disk.failures().reads < 3 {
                disk.fail_next_read();
            }
            world.pass(1).await;
        }

        world.check_equal();
        assert_eq!(disk.failures().reads, 3);
        assert_eq!(world.leading(), [leader]);
    });
}
