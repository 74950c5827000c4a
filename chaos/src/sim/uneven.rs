//! Perturbations of a simulated world: time passes while code runs, tasks start late, clocks are skewed, and some
//! clients are farther away, have a slow link, or cancel calls midway.
//!
//! Settings marked "Frames" apply only when the simulated network passes whole messages in memory, not when it runs
//! QUIC. A busy reader is a consumer that has a small prefetch buffer and takes time to process each poll's records.

use super::{Options, link::Line, world::World};
use highwater::limits::TIMESTAMP_AFTER_MS_DEFAULT;
use highwater_raft::{clock, env::TaskSet, observe::digest};
use serde::{Deserialize, Serialize};
use std::{num::NonZeroU64, time::Duration};

/// Maximum error of a wall clock in seconds. Two clocks stay within an hour of each other even if each jumps by ten
/// minutes: leaders reject records from further ahead, and a producer whose records are all rejected tests nothing
/// else.
const WRONG_S_MAX: u64 = 1_000;
const _: () = assert!(2 * (WRONG_S_MAX + 600) * 1_000 < TIMESTAMP_AFTER_MS_DEFAULT, "clocks too far apart");

/// Estimated bytes per record in a fetch response, with the batch header: most records are alone in their batch.
const RECORD_BYTES: u64 = 200;
/// Bytes that QUIC delivers per round trip in a simulation. Simulated datagrams overtake each other, which QUIC takes
/// for loss, so its congestion window stays small.
const QUIC_WINDOW: u64 = 12_000;
/// Number of polls needed to empty a busy reader's prefetch buffer.
const POLLS: u64 = 10;
/// Number of times that one partition may fill a busy reader's prefetch buffer before another is served: two fetches
/// are in flight.
const TURNS: u64 = 2;

/// Settings of the perturbations. All zero: no time passes while code runs, and all links are equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Uneven {
    /// Each reading of the monotonic clock advances it by up to this many microseconds.
    pub look_us: u64,
    /// Each task poll of a node or client is delayed with a chance of 1 in this number; 0: never.
    pub late_one_in: u64,
    /// Maximum delay of a task poll that `poll_delay_one_in` selects, in milliseconds.
    pub late_ms: u64,
    /// Frames: maximum delay between the two ends noticing a broken connection between nodes, milliseconds.
    pub apart_ms: u64,
    /// Maximum extra latency between a client and a node, milliseconds.
    pub far_ms: u64,
    /// Frames: the bandwidth to which a third of the clients are limited, in bytes per second; 0: no limit.
    pub slow_line: u64,
    /// Wall clocks of nodes and clients are wrong by up to so many seconds.
    pub clocks_s: u64,
    /// Client calls are cancelled midway with a chance of 1 in this number; 0: never. If set, half of the node starts
    /// also have their `Node::run` future dropped during shutdown.
    pub dropped_one_in: u64,
    /// Maximum time that a busy reader, which has a small buffer, spends on a poll's records, milliseconds.
    pub busy_ms: u64,
}

impl Uneven {
    /// Draws the settings from the seed.
    pub fn drawn(seed: u64) -> Self {
        let mut bits = digest([b"uneven", &seed.to_be_bytes()[..]]);
        let mut one_of = |of: &[u64]| {
            let many = of.len() as u64;
            let drawn = of[usize::try_from(bits % many).unwrap_or(0)];
            bits /= many;
            drawn
        };

        Self {
            look_us: one_of(&[5, 40, 200]),
            late_one_in: one_of(&[100, 1_000, 10_000]),
            late_ms: one_of(&[3, 20, 120]),
            apart_ms: one_of(&[0, 100, 1_000]),
            far_ms: one_of(&[0, 10, 60]),
            slow_line: one_of(&[0, 300_000, 1_000_000]),
            clocks_s: one_of(&[0, 2, WRONG_S_MAX]),
            dropped_one_in: one_of(&[0, 5, 50]),
            busy_ms: one_of(&[0, 100, 400]),
        }
    }

    /// Whether all perturbations are off.
    pub fn is_even(&self) -> bool {
        *self == Self::default()
    }

    /// Makes each reading of the monotonic clock on this thread advance time by up to the options' `clock_read_us`.
    pub(super) fn begin(options: &Options) {
        let most = Duration::from_micros(options.storm.uneven.look_us);
        clock::let_time_pass((!most.is_zero()).then_some((options.seed, most)));
    }
}

impl World {
    pub(super) fn uneven(&self) -> &Uneven {
        &self.options.storm.uneven
    }

    /// Derives a pseudo-random number less than `limit` from the run's seed, `label` and `id`; equal arguments give the
    /// same number.
    fn fixed(&self, what: &str, of: u64, below: u64) -> u64 {
        let parts = [what.as_bytes(), &self.options.seed.to_be_bytes(), &of.to_be_bytes()];
        digest(parts) % below.max(1)
    }

    /// Returns the latency and bandwidth of a client's link to the nodes.
    pub(super) fn line_of(&self, process: u32, delay: Duration) -> Line {
        let Uneven { far_ms, slow_line, .. } = *self.uneven();
        let is_slow = self.fixed("line", process.into(), 3) == 0;
        let far = |node: u32| {
            let pair = u64::from(process) << 32 | u64::from(node);
            (node, Duration::from_millis(self.fixed("far", pair, far_ms + 1)))
        };
        let farther = if far_ms > 0 { self.everybody().map(far).collect() } else { Default::default() };
        Line { delay, farther, rate: NonZeroU64::new(slow_line).filter(|_| is_slow) }
    }

    /// Returns the milliseconds by which a reader that starts now may exceed the checker's usual limit for a delivery.
    /// On a slow link a response's first record arrives only with its last, and a busy reader works through one
    /// partition after the other.
    pub(super) fn reads_late_by(&self, process: u32, busy: bool) -> u64 {
        let rate = match self.options.full {
            true => (QUIC_WINDOW * 1_000).checked_div(2 * self.uneven().far_ms),
            false => self.line_of(process, Duration::ZERO).rate.map(u64::from),
        };
        let line = rate.map_or(0, |rate| self.sums.borrow().acked * RECORD_BYTES * 1_000 / rate);
        // A busy reader spends half of `busy_ms` per poll on average.
        line + if busy { TURNS * POLLS * self.uneven().busy_ms / 2 } else { 0 }
    }

    /// Returns the error of a node's or client's wall clock, in milliseconds.
    pub(super) fn wrong_by(&self, whose: u32) -> i64 {
        let most = self.uneven().clocks_s * 1_000;
        i64::try_from(self.fixed("clock", whose.into(), 2 * most + 1)).unwrap_or(0) - i64::try_from(most).unwrap_or(0)
    }

    /// Enables random scheduling delays for `tasks`, if `poll_delay_one_in` is set.
    pub(super) fn let_be_late(&self, tasks: &TaskSet) {
        let Uneven { late_one_in, late_ms, .. } = *self.uneven();
        if late_one_in > 0 {
            tasks.be_late(self.env.random_u64(), late_one_in, Duration::from_millis(late_ms));
        }
    }

    /// Whether this incarnation of a node has its `Node::run` future dropped during shutdown.
    pub(super) fn gives_up(&self, life: u64) -> bool {
        self.uneven().dropped_one_in > 0 && self.fixed("give up", life, 2) == 0
    }

    /// Returns the maximum extra latency of a client, in milliseconds.
    pub(super) fn farthest(&self) -> u32 {
        u32::try_from(self.uneven().far_ms).unwrap_or(u32::MAX)
    }

    /// Runs a client's call, and now and then cancels it midway and returns `None`.
    pub(super) async fn maybe<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let one_in = self.uneven().dropped_one_in;
        if one_in == 0 || self.env.random_below(one_in) > 0 {
            return Some(call.await);
        }
        let patience = Duration::from_millis(self.env.random_below(50));
        tokio::time::timeout(patience, call).await.ok()
    }

    /// Sleeps for a random time below `busy_ms`, as a busy reader's processing of a poll.
    pub(super) async fn be_busy(&self) {
        let most = self.uneven().busy_ms;
        if most > 0 {
            tokio::time::sleep(Duration::from_millis(self.env.random_below(most))).await;
        }
    }
}
