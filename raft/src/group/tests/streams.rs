//! Tests of the append stream to a follower: pipelined, bounded, restarted after an error.

use super::world::{World, simulate};
use crate::{
    NodeId, log,
    testing::network::Timing,
    transport::{Lane, rpc::APPEND},
};
use std::time::Duration;
use tokio::time::Instant;

fn small_log_options() -> log::Options {
    log::Options { wal_file_bytes: 64 << 10, segment_bytes: 16 << 10, ..log::Options::default() }
}

/// Proposes 50 entries, 2 ms apart, over a network with 20 ms of delay and with at most `window` appends in flight.
/// Returns the longest time from proposing an entry to applying it, and the time until all are applied.
async fn measure_commit_latency(window: usize) -> (Duration, Duration) {
    const ENTRIES: u64 = 50;
    let world = World::start_with_options(57, 3, small_log_options(), |options| options.append_window = window).await;
    let leader = world.wait_for_leader().await;
    world.hub.set_timing(Timing { delay: Duration::from_millis(20), jitter: Duration::ZERO, ..Timing::default() });
    world.sleep_ms(1_000).await;

    let started = Instant::now();
    let mut proposed = Vec::new();
    let mut longest = Duration::ZERO;
    let owner = &world.node(leader).owner;
    for ms in 0.. {
        if ms % 2 == 0 && ms / 2 < ENTRIES {
            world.propose(leader, ms / 2..ms / 2 + 1);
            proposed.push(Instant::now());
        }

        let applied = usize::try_from(owner.applied_count()).unwrap();
        proposed.iter().skip(applied).for_each(|proposed_at| longest = longest.max(proposed_at.elapsed()));
        if owner.applied_count() == ENTRIES {
            break;
        }
        assert!(ms < 5_000, "{applied} of {ENTRIES} applied");
        world.sleep_ms(1).await;
    }

    (longest, started.elapsed())
}

#[test]
fn leader_sends_next_append_request_without_waiting_for_previous_response() {
    const ROUND_TRIP: Duration = Duration::from_millis(40);
    let (pipelined_max, pipelined_total) = simulate(57, measure_commit_latency(64));
    let (serial_max, serial_total) = simulate(57, measure_commit_latency(1));
    eprintln!("window 64: max latency {pipelined_max:?}, total {pipelined_total:?}");
    eprintln!("window 1: max latency {serial_max:?}, total {serial_total:?}");

    // One round trip and two flushes.
    assert!(pipelined_max < ROUND_TRIP * 3 / 2, "{pipelined_max:?}");
    assert!(pipelined_total < 4 * ROUND_TRIP, "50 entries in {pipelined_total:?}");
    // With a window of one, each append waits for the response to the previous one.
    assert!(serial_max > ROUND_TRIP * 3 / 2, "{serial_max:?}");
}

/// Measures the appends to a paused follower while the other two replicas commit 300 entries. Returns their number,
/// their total bytes, and the bytes of the largest.
async fn measure_in_flight_appends(window: usize, window_bytes: usize) -> (u64, usize, usize) {
    let world = World::start_with_options(58, 3, small_log_options(), |options| {
        (options.append_window, options.append_window_bytes) = (window, window_bytes);
        // A follower that is not suspected is sent as much as fits the window.
        options.timing.suspicion = Duration::from_secs(60);
    })
    .await;
    let leader = world.wait_for_leader().await;
    let follower = if leader == 1 { 2 } else { 1 };
    world.propose(leader, 0..10);
    world.wait_all_applied(10).await;
    world.sleep_ms(100).await;

    let before = world.request_counts.stats(leader, follower, APPEND);
    world.node(follower).tasks.pause();
    for number in 10..310 {
        world.propose(leader, number..number + 1);
        world.sleep_ms(3).await;
    }
    let third = 6 - leader - follower;
    world.wait_applied(third, 310).await;
    let after = world.request_counts.stats(leader, follower, APPEND);
    assert_eq!(after.stream_ids, before.stream_ids, "the append stream must not restart");

    world.node(follower).tasks.resume();
    world.wait_all_applied(310).await;
    world.assert_converged();
    (after.pipelined_appends - before.pipelined_appends, after.bytes - before.bytes, after.largest_bytes)
}

#[test]
fn in_flight_appends_to_unresponsive_follower_are_bounded() {
    let (messages, ..) = simulate(58, measure_in_flight_appends(8, 1 << 20));
    assert_eq!(messages, 8, "the window must limit the number of requests");

    let (messages, bytes, largest) = simulate(58, measure_in_flight_appends(1_000, 4 << 10));
    eprintln!("{messages} messages, {bytes} bytes, largest message {largest} bytes");
    assert!(
        messages > 8 && bytes < 3 * (4 << 10) + largest,
        "byte limit not enforced: {messages} messages, {bytes} bytes"
    );
}

#[test]
fn leader_opens_new_replication_stream_to_follower_after_connection_error() {
    simulate(59, async {
        let world = World::start(59, 3).await;
        let leader = world.wait_for_leader().await;
        let follower = if leader == 1 { 2 } else { 1 };
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        let before = world.request_counts.stats(leader, follower, APPEND).stream_ids;
        for number in 10..100 {
            world.propose(leader, number..number + 1);
            if number == 50 {
                world.hub.break_connection(NodeId(leader), NodeId(follower), Lane::Data);
            }
            world.sleep_ms(1).await;
        }
        world.wait_all_applied(100).await;
        world.assert_converged();

        let streams = world.request_counts.stats(leader, follower, APPEND).stream_ids;
        assert!(streams.len() > before.len() && streams.starts_with(&before), "{before:?}, {streams:?}");
        assert!(streams.is_sorted(), "an append was sent on a closed stream: {streams:?}");
        assert_eq!(world.node(leader).owner.rejection_count(), 0);
    });
}

/// In production, other groups fill the connection's send queue; this test gets a full queue by making its limit small.
#[test]
fn leader_keeps_its_replication_stream_open_when_the_send_queue_is_full() {
    simulate(64, async {
        let world = World::start(64, 3).await;
        let leader = world.wait_for_leader().await;
        let follower = if leader == 1 { 2 } else { 1 };
        world.propose(leader, 0..10);
        world.wait_all_applied(10).await;

        let before = world.request_counts.stats(leader, follower, APPEND).stream_ids;
        let small_queue = Timing { delay: Duration::from_millis(10), waiting_max: 2 << 10, ..Timing::default() };
        world.hub.set_timing(small_queue);
        for number in 10..500 {
            world.propose(leader, number..number + 1);
            world.sleep_ms(1).await;
        }

        world.wait_all_applied(500).await;
        world.assert_converged();
        assert_eq!(world.request_counts.stats(leader, follower, APPEND).stream_ids, before);
    });
}

#[test]
fn lazy_followers_get_commits_with_the_next_entry_until_they_are_read() {
    simulate(41, async {
        let world = World::start(41, 3).await;
        let leader = world.wait_for_leader().await;
        let follower = leader % 3 + 1;
        world.live_nodes().for_each(|(_, node)| node.group().allow_lazy_commits());
        let paced = async |numbers: std::ops::Range<u64>| {
            let before = world.request_counts.stats(leader, follower, APPEND).messages;
            for number in numbers.clone() {
                world.propose(leader, number..number + 1);
                world.sleep_ms(30).await;
            }
            let applied = world.node(follower).owner.applied_count();
            (world.request_counts.stats(leader, follower, APPEND).messages - before, numbers.end - applied)
        };

        let (messages, _) = paced(0..100).await;
        assert!(messages <= 110, "{messages} messages for 100 entries");
        world.sleep_ms(450).await;
        assert_eq!(world.node(follower).owner.applied_count(), 100, "the last commit must arrive without an entry");

        world.node(follower).group().record_follower_read();
        let (messages, unapplied) = paced(100..200).await;
        assert!(messages >= 190 && unapplied == 0, "{messages} messages, {unapplied} entries unapplied");
        world.sleep_ms(60_000).await;
        assert!(paced(200..300).await.0 <= 110);
    });
}
