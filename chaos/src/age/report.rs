//! The figures of each generation, and the decision whether they grow.
//!
//! The first quarter of the generations fills the caches and is ignored. The second quarter is *early*, and the last is
//! *late*. Most figures rise and fall as files fill up and are deleted, so a figure *grows* if its late median exceeds
//! its early maximum, by more than a small tolerance.

use serde::Serialize;
use std::fmt;

/// The fewest generations that can be compared.
pub(super) const GENERATIONS_MIN: u32 = 12;

/// What the nodes store.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Storage {
    pub(super) files: u64,
    pub(super) bytes: u64,
    /// The size of each replica's newest checkpoint, in total.
    pub(super) checkpoint_bytes: u64,
}

/// What the nodes have done in some period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
    pub(super) syncs: u64,
    /// Messages between nodes.
    pub(super) messages: u64,
    pub(super) allocations: u64,
}

impl Work {
    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            read_bytes: self.read_bytes - earlier.read_bytes,
            written_bytes: self.written_bytes - earlier.written_bytes,
            syncs: self.syncs - earlier.syncs,
            messages: self.messages - earlier.messages,
            allocations: self.allocations - earlier.allocations,
        }
    }
}

/// The figures of one generation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    /// The heap of the nodes and of their clients.
    pub(super) memory_bytes: u64,
    /// The number of allocations in that heap. Small leaks show here first.
    pub(super) heap_objects: u64,
    pub(super) storage: Storage,
    pub(super) work: Work,
    pub(super) idle_work: Work,
}

/// The limit of a figure's late median.
#[derive(Clone, Copy)]
enum Limit {
    /// The early maximum, and this many thousandths of it.
    Early(u64),
    /// The early maximum, and this much. Most memory is allocated with the replicas, so a share of it would be too much.
    EarlyPlus(u64),
    Zero,
}

/// A figure's name, its value in a generation, and its limit.
type Metric = (&'static str, fn(&Sample) -> u64, Limit);

/// Checkpoints have a larger tolerance because their offsets and counters gain digits.
const METRICS: &[Metric] = &[
    ("memory_bytes", |it| it.memory_bytes, Limit::EarlyPlus(64 << 10)),
    ("heap_objects", |it| it.heap_objects, Limit::EarlyPlus(100)),
    ("files", |it| it.storage.files, Limit::Early(10)),
    ("disk_bytes", |it| it.storage.bytes, Limit::Early(10)),
    ("checkpoint_bytes", |it| it.storage.checkpoint_bytes, Limit::Early(30)),
    ("idle_read_bytes", |it| it.idle_work.read_bytes, Limit::Zero),
    ("idle_allocations", |it| it.idle_work.allocations, Limit::Early(10)),
    ("read_bytes", |it| it.work.read_bytes, Limit::Early(10)),
    ("written_bytes", |it| it.work.written_bytes, Limit::Early(10)),
    ("syncs", |it| it.work.syncs, Limit::Early(10)),
    ("messages", |it| it.work.messages, Limit::Early(10)),
    ("allocations", |it| it.work.allocations, Limit::Early(10)),
];

/// The result of the ageing test.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) passed: bool,
    generations: usize,
    metrics: Vec<Trend>,
}

#[derive(Debug, Serialize)]
struct Trend {
    name: &'static str,
    early_median: u64,
    late_median: u64,
    limit: u64,
    grows: bool,
    /// The value in each generation.
    values: Vec<u64>,
}

impl Trend {
    fn new(&(name, value, limit): &Metric, samples: &[Sample]) -> Self {
        let values: Vec<_> = samples.iter().map(value).collect();
        let quarter = values.len() / 4;
        let early = sorted(&values[quarter..2 * quarter]);
        let late = sorted(&values[values.len() - quarter..]);

        let limit = match limit {
            Limit::Early(thousandths) => early[quarter - 1] + early[quarter - 1] * thousandths / 1_000,
            Limit::EarlyPlus(tolerance) => early[quarter - 1] + tolerance,
            Limit::Zero => 0,
        };
        let late_median = late[quarter / 2];
        Self { name, early_median: early[quarter / 2], late_median, limit, grows: late_median > limit, values }
    }
}

fn sorted(values: &[u64]) -> Vec<u64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted
}

impl Report {
    /// Compares at least [`GENERATIONS_MIN`] generations.
    pub(super) fn new(samples: &[Sample]) -> Self {
        let metrics: Vec<_> = METRICS.iter().map(|metric| Trend::new(metric, samples)).collect();
        Self { passed: !metrics.iter().any(|trend| trend.grows), generations: samples.len(), metrics }
    }

    /// Returns the names of the figures that grow.
    pub(super) fn grown(&self) -> impl Iterator<Item = &'static str> {
        self.metrics.iter().filter(|trend| trend.grows).map(|trend| trend.name)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let generations = self.generations;
        let quarter = generations / 4;
        let early = format!("{}-{}", quarter + 1, 2 * quarter);
        let late = format!("{}-{generations}", generations - quarter + 1);
        writeln!(f, "{:<21} {early:>12} {late:>12} {:>12}", "MEDIAN OF GENERATIONS", "LIMIT")?;
        for Trend { name, early_median, late_median, limit, grows, .. } in &self.metrics {
            let verdict = if *grows { "GROWS" } else { "ok" };
            writeln!(f, "{name:<21} {early_median:>12} {late_median:>12} {limit:>12}  {verdict}")?;
        }

        if self.passed {
            return write!(f, "nothing has grown in {generations} generations");
        }
        let grown = self.grown().collect::<Vec<_>>().join(", ");
        write!(f, "above the limit: {grown}; find the cause with `--only WORKLOAD` and `-o json`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grown(sample: impl Fn(u64) -> Sample) -> Vec<&'static str> {
        Report::new(&(0..100).map(sample).collect::<Vec<_>>()).grown().collect()
    }

    fn memory_grows(memory_bytes: impl Fn(u64) -> u64) -> bool {
        grown(|generation| Sample { memory_bytes: memory_bytes(generation), ..Sample::default() }) == ["memory_bytes"]
    }

    #[test]
    fn steady_rise_is_growth_also_under_a_sawtooth() {
        assert!(memory_grows(|generation| 10_000_000 + 2_000 * generation));
        assert!(memory_grows(|generation| 10_000_000 + 5_000 * generation + generation % 7 * 30_000));
    }

    #[test]
    fn filling_cache_sawtooth_and_single_peak_are_no_growth() {
        assert!(!memory_grows(|generation| 100_000 * generation.min(30)));
        assert!(!memory_grows(|generation| 100_000 * (generation % 23)));
        assert!(!memory_grows(|generation| if generation == 99 { 9_000 } else { 1_000 }));
    }

    #[test]
    fn idle_reads_fail_even_if_they_are_constant() {
        let idle_work = Work { read_bytes: 1, ..Work::default() };
        assert_eq!(grown(|_| Sample { idle_work, ..Sample::default() }), ["idle_read_bytes"]);
    }
}
