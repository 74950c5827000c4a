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
const CLOCK_SKEW_SECONDS_MAX: u64 = 1_000;
const _: () = assert!(
    2 * (CLOCK_SKEW_SECONDS_MAX + 600) * 1_000 < TIMESTAMP_AFTER_MS_DEFAULT,
    "the maximum clock skew must be below the default message.timestamp.after.max.ms"
);

/// Estimated bytes per record in a fetch response, with the batch header: most records are alone in their batch.
const ESTIMATED_RECORD_BYTES: u64 = 200;
/// Bytes that QUIC delivers per round trip in a simulation. Simulated datagrams overtake each other, which QUIC takes
/// for loss, so its congestion window stays small.
const QUIC_WINDOW_BYTES: u64 = 12_000;
/// Number of polls needed to empty a busy reader's prefetch buffer.
const POLLS_TO_DRAIN_PREFETCH_BUFFER: u64 = 10;
/// Number of times that one partition may fill a busy reader's prefetch buffer before another is served: two fetches
/// are in flight.
const PREFETCH_FILLS_PER_PARTITION_MAX: u64 = 2;

/// Settings of the perturbations. All zero: no time passes while code runs, and all links are equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Perturbations {
    /// Each reading of the monotonic clock advances it by up to this many microseconds.
    #[serde(rename = "look_us")]
    pub clock_read_us: u64,
    /// Each task poll of a node or client is delayed with a chance of 1 in this number; 0: never.
    #[serde(rename = "late_one_in")]
    pub poll_delay_one_in: u64,
    /// Maximum delay of a task poll that `poll_delay_one_in` selects, in milliseconds.
    #[serde(rename = "late_ms")]
    pub poll_delay_ms: u64,
    /// Frames: maximum delay between the two ends noticing a broken connection between nodes, milliseconds.
    #[serde(rename = "apart_ms")]
    pub detection_skew_ms: u64,
    /// Maximum extra latency between a client and a node, milliseconds.
    #[serde(rename = "far_ms")]
    pub extra_latency_ms: u64,
    /// Frames: the bandwidth to which a third of the clients are limited, in bytes per second; 0: no limit.
    #[serde(rename = "slow_line")]
    pub slow_link_bandwidth: u64,
    /// Wall clocks of nodes and clients are wrong by up to so many seconds.
    #[serde(rename = "clocks_s")]
    pub clock_skew_s: u64,
    /// Client calls are cancelled midway with a chance of 1 in this number; 0: never. If set, half of the node starts
    /// also have their `Node::run` future dropped during shutdown.
    #[serde(rename = "dropped_one_in")]
    pub cancel_one_in: u64,
    /// Maximum time that a busy reader, which has a small buffer, spends on a poll's records, milliseconds.
    pub busy_ms: u64,
}

impl Perturbations {
    /// Draws the settings from the seed.
    pub fn from_seed(seed: u64) -> Self {
        let mut bits = digest([b"uneven", &seed.to_be_bytes()[..]]);
        let mut one_of = |choices: &[u64]| {
            let count = choices.len() as u64;
            let drawn = choices[usize::try_from(bits % count).unwrap_or(0)];
            bits /= count;
            drawn
        };

        Self {
            clock_read_us: one_of(&[5, 40, 200]),
            poll_delay_one_in: one_of(&[100, 1_000, 10_000]),
            poll_delay_ms: one_of(&[3, 20, 120]),
            detection_skew_ms: one_of(&[0, 100, 1_000]),
            extra_latency_ms: one_of(&[0, 10, 60]),
            slow_link_bandwidth: one_of(&[0, 300_000, 1_000_000]),
            clock_skew_s: one_of(&[0, 2, CLOCK_SKEW_SECONDS_MAX]),
            cancel_one_in: one_of(&[0, 5, 50]),
            busy_ms: one_of(&[0, 100, 400]),
        }
    }

    /// Whether all perturbations are off.
    pub fn is_disabled(&self) -> bool {
        *self == Self::default()
    }

    /// Makes each reading of the monotonic clock on this thread advance time by up to the options' `clock_read_us`.
    pub(super) fn configure_clock(options: &Options) {
        let max = Duration::from_micros(options.schedule.perturbations.clock_read_us);
        clock::advance_on_read((!max.is_zero()).then_some((options.seed, max)));
    }
}

impl World {
    pub(super) fn perturbations(&self) -> &Perturbations {
        &self.options.schedule.perturbations
    }

    /// Derives a pseudo-random number less than `limit` from the run's seed, `label` and `id`; equal arguments give the
    /// same number.
    fn derive_random(&self, label: &str, id: u64, limit: u64) -> u64 {
        let parts = [label.as_bytes(), &self.options.seed.to_be_bytes(), &id.to_be_bytes()];
        digest(parts) % limit.max(1)
    }

    /// Returns the latency and bandwidth of a client's link to the nodes.
    pub(super) fn client_link(&self, process: u32, delay: Duration) -> Line {
        let Perturbations { extra_latency_ms, slow_link_bandwidth, .. } = *self.perturbations();
        let is_slow = self.derive_random("line", process.into(), 3) == 0;
        let latency_to = |node: u32| {
            let pair = u64::from(process) << 32 | u64::from(node);
            (node, Duration::from_millis(self.derive_random("far", pair, extra_latency_ms + 1)))
        };
        let extra_delays =
            if extra_latency_ms > 0 { self.possible_node_ids().map(latency_to).collect() } else { Default::default() };
        Line { delay, farther: extra_delays, rate: NonZeroU64::new(slow_link_bandwidth).filter(|_| is_slow) }
    }

    /// Returns the milliseconds by which a reader that starts now may exceed the checker's usual limit for a delivery.
    /// On a slow link a response's first record arrives only with its last, and a busy reader works through one
    /// partition after the other.
    pub(super) fn read_delay_allowance_ms(&self, process: u32, busy: bool) -> u64 {
        let rate = match self.options.full_mode {
            true => (QUIC_WINDOW_BYTES * 1_000).checked_div(2 * self.perturbations().extra_latency_ms),
            false => self.client_link(process, Duration::ZERO).rate.map(u64::from),
        };
        let transfer_ms = rate.map_or(0, |rate| self.coverage.borrow().acked * ESTIMATED_RECORD_BYTES * 1_000 / rate);
        // A busy reader spends half of `busy_ms` per poll on average.
        transfer_ms
            + if busy {
                PREFETCH_FILLS_PER_PARTITION_MAX * POLLS_TO_DRAIN_PREFETCH_BUFFER * self.perturbations().busy_ms / 2
            } else {
                0
            }
    }

    /// Returns the error of a node's or client's wall clock, in milliseconds.
    pub(super) fn clock_skew_ms(&self, id: u32) -> i64 {
        let max = self.perturbations().clock_skew_s * 1_000;
        i64::try_from(self.derive_random("clock", id.into(), 2 * max + 1)).unwrap_or(0)
            - i64::try_from(max).unwrap_or(0)
    }

    /// Enables random scheduling delays for `tasks`, if `poll_delay_one_in` is set.
    pub(super) fn enable_poll_delays(&self, tasks: &TaskSet) {
        let Perturbations { poll_delay_one_in, poll_delay_ms, .. } = *self.perturbations();
        if poll_delay_one_in > 0 {
            tasks.set_poll_delays(self.env.random_u64(), poll_delay_one_in, Duration::from_millis(poll_delay_ms));
        }
    }

    /// Whether this incarnation of a node has its `Node::run` future dropped during shutdown.
    pub(super) fn should_cancel_node_run(&self, incarnation: u64) -> bool {
        self.perturbations().cancel_one_in > 0 && self.derive_random("give up", incarnation, 2) == 0
    }

    /// Returns the maximum extra latency of a client, in milliseconds.
    pub(super) fn extra_latency_max_ms(&self) -> u32 {
        u32::try_from(self.perturbations().extra_latency_ms).unwrap_or(u32::MAX)
    }

    /// Runs a client's call, and now and then cancels it midway and returns `None`.
    pub(super) async fn maybe_cancel<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let one_in = self.perturbations().cancel_one_in;
        if one_in == 0 || self.env.random_below(one_in) > 0 {
            return Some(call.await);
        }
        let cancel_after = Duration::from_millis(self.env.random_below(50));
        tokio::time::timeout(cancel_after, call).await.ok()
    }

    /// Sleeps for a random time below `busy_ms`, as a busy reader's processing of a poll.
    pub(super) async fn simulate_processing(&self) {
        let max = self.perturbations().busy_ms;
        if max > 0 {
            tokio::time::sleep(Duration::from_millis(self.env.random_below(max))).await;
        }
    }
}
