//! Tests of the append stream to a follower: pipelined, bounded, restarted after an error.

use super::world::{World, sim};
use crate::{
    NodeId, log,
    testing::network::Timing,
    transport::{Lane, rpc::APPEND},
};
use std::time::Duration;
use tokio::time::Instant;

fn small() -> log::Options {
    log::Options { wal_file_bytes: 64 << 10, segment_bytes: 16 << 10, ..log::Options::default() }
}

/// Proposes 50 entries, 2 ms apart, over a network with 20 ms of delay and with at most `window` appends in flight.
/// Returns the longest time from proposing an entry to applying it, and the time until all are applied.
async fn spaced(window: usize) -> (Duration, Duration) {
    const ENTRIES: u64 = 50;
    let world = World::start_tuned(57, 3, small(), |options| options.append_window = window).await;
    let leader = world.leader().await;
    world.hub.set_timing(Timing { delay: Duration::from_millis(20), jitter: Duration::ZERO, ..Timing::default() });
    world.pass(1_000).await;

    let began = Instant::now();
    let mut proposed = Vec::new();
    let mut longest = Duration::ZERO;
    let owner = &world.node(leader).owner;
    for ms in 0.. {
        if ms % 2 == 0 && ms / 2 < ENTRIES {
            world.propose(leader, ms / 2..ms / 2 + 1);
            proposed.push(Instant::now());
        }

        let applied = usize::try_from(owner.count()).unwrap();
        proposed.iter().skip(applied).for_each(|at| longest = longest.max(at.elapsed()));
        if owner.count() == ENTRIES {
            break;
        }
        assert!(ms < 5_000, "{applied} of {ENTRIES} applied");
        world.pass(1).await;
    }

    (longest, began.elapsed())
}

#[test]
fn entries_do_not_wait_for_the_answers_to_those_before_them() {
    const ROUND: Duration = Duration::from_millis(40);
    let (longest, all) = sim(57, spaced(64));
    let (alone, all_alone) = sim(57, spaced(1));
    eprintln!("window 64: max latency {longest:?}, total {all:?}");
    eprintln!("window 1: max latency {alone:?}, total {all_alone:?}");

    // One round trip and two flushes.
    assert!(longest < ROUND * 3 / 2, "{longest:?}");
    assert!(all < 4 * ROUND, "50 entries in {all:?}");
    // With a window of one, each append waits for the response to the previous one.
    assert!(alone > ROUND * 3 / 2, "{alone:?}");
}

/// Measures the appends to a paused follower while the other two replicas commit 300 entries. Returns their number,
/// their total bytes, and the bytes of the largest.
async fn unanswered(window: usize, bytes: usize) -> (u64, usize, usize) {
    let world = World::start_tuned(58, 3, small(), |options| {
        (options.append_window, options.append_window_bytes) = (window, bytes);
        // A follower that is not suspected is sent as much as fits the window.
        options.timing.suspicion = Duration::from_secs(60);
    })
    .await;
    let leader = world.leader().await;
    let follower = if leader == 1 { 2 } else { 1 };
    world.propose(leader, 0..10);
    world.all_applied(10).await;
    world.pass(100).await;

    let before = world.sent.count(leader, follower, APPEND);
    world.node(follower).tasks.pause();
    for number in 10..310 {
        world.propose(leader, number..number + 1);
        world.pass(3).await;
    }
    let third = 6 - leader - follower;
    world.applied(third, 310).await;
    let after = world.sent.count(leader, follower, APPEND);
    assert_eq!(after.streams, before.streams, "the append stream must not restart");

    world.node(follower).tasks.resume();
    world.all_applied(310).await;
    world.check_equal();
    (after.streamed - before.streamed, after.bytes - before.bytes, after.largest)
}

#[test]
fn what_is_under_way_to_a_follower_that_does_not_answer_is_bounded() {
    let (messages, ..) = sim(58, unanswered(8, 1 << 20));
    assert_eq!(messages, 8, "the window must limit the number of requests");

    let (messages, bytes, largest) = sim(58, unanswered(1_000, 4 << 10));
    eprintln!("{messages} messages, {bytes} bytes, largest message {largest} bytes");
    assert!(
        messages > 8 && bytes < 3 * (4 << 10) + largest,
        "byte limit not enforced: {messages} messages, {bytes} bytes"
    );
}

#[test]
fn an_error_ends_a_stream_and_the_next_one_goes_on_from_what_arrived() {
    sim(59, async {
        let world = World::start(59, 3).await;
        let leader = world.leader().await;
        let follower = if leader == 1 { 2 } else { 1 };
        world.propose(leader, 0..10);
        world.all_applied(10).await;

        let before = world.sent.count(leader, follower, APPEND).streams;
        for number in 10..100 {
            world.propose(leader, number..number + 1);
            if number == 50 {
                world.hub.break_connection(NodeId(leader), NodeId(follower), Lane::Data);
            }
            world.pass(1).await;
        }
        world.all_applied(100).await;
        world.check_equal();

        let streams = world.sent.count(leader, follower, APPEND).streams;
        assert!(streams.len() > before.len() && streams.starts_with(&before), "{before:?}, {streams:?}");
        assert!(streams.is_sorted(), "an append was sent on a closed stream: {streams:?}");
        assert_eq!(world.node(leader).owner.refused(), 0);
    });
}

/// In production, other groups fill the connection's send queue; this test gets a full queue by making its limit small.
#[test]
fn a_connection_without_room_is_waited_for_and_ends_no_stream() {
    sim(64, async {
        let world = World::start(64, 3).await;
        let leader = world.leader().await;
        let follower = if leader == 1 { 2 } else { 1 };
        world.propose(leader, 0..10);
        world.all_applied(10).await;

        let before = world.sent.count(leader, follower, APPEND).streams;
        let narrow = Timing { delay: Duration::from_millis(10), waiting_max: 2 << 10, ..Timing::default() };
        world.hub.set_timing(narrow);
        for number in 10..500 {
            world.propose(leader, number..number + 1);
            world.pass(1).await;
        }

        world.all_applied(500).await;
        world.check_equal();
        assert_eq!(world.sent.count(leader, follower, APPEND).streams, before);
    });
}
