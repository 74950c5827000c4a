//! Metrics of work queues. A node reports the partitions that it leads, so a queue's figures are the sums, or for
//! times the maxima, over all nodes.

use super::{OTHER_TOPICS_LABEL, SampledGauges};
use highwater_protocol::limits;
use prometheus_client::{encoding::EncodeLabelSet, registry::Registry};
use std::cmp::Reverse;

/// Metric labels that name a work queue and its topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
pub struct QueueLabels {
    /// The topic's name.
    pub topic: String,
    /// The queue's name.
    pub queue: String,
}

/// The figures of a queue in some of its partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueSample {
    /// Records that wait only for a worker, or for an earlier record of their key.
    pub ready: u64,
    /// Records that workers hold.
    pub leased: u64,
    /// Records that wait for their retry or their due time.
    pub delayed: u64,
    /// Records that wait to be copied to the dead-letter topic.
    pub pending_dead_letters: u64,
    /// Dead letters that have been neither replayed nor purged.
    pub dead: u64,
    /// Records that have been dead-lettered since the queue was created.
    pub dead_lettered: u64,
    /// Unconsumed records that retention has removed because the queue does not hold it back.
    pub removed_by_retention: u64,
    /// Age of the oldest unsettled record, in milliseconds.
    pub oldest_age_ms: u64,
    /// Time by which the most overdue scheduled record has missed its due time, in milliseconds.
    pub lateness_ms: u64,
    /// Partitions in which delivery or forwarding is paused.
    pub paused_partitions: u64,
}

impl QueueSample {
    /// Adds the figures of other partitions.
    pub fn merge(&mut self, other: Self) {
        self.ready += other.ready;
        self.leased += other.leased;
        self.delayed += other.delayed;
        self.pending_dead_letters += other.pending_dead_letters;
        self.dead += other.dead;
        self.dead_lettered += other.dead_lettered;
        self.removed_by_retention += other.removed_by_retention;
        self.oldest_age_ms = self.oldest_age_ms.max(other.oldest_age_ms);
        self.lateness_ms = self.lateness_ms.max(other.lateness_ms);
        self.paused_partitions += other.paused_partitions;
    }

    /// Orders the queues by how much they need a label of their own.
    fn urgency(&self) -> (bool, u64) {
        (self.paused_partitions > 0, self.ready + self.leased + self.delayed + self.pending_dead_letters + self.dead)
    }
}

/// A metric's name, its help text, and its value in a sample.
type Definition = (&'static str, &'static str, fn(&QueueSample) -> u64);

const DEFINITIONS: [Definition; 10] = [
    ("queue_ready_records", "Records that wait for a worker, or for an earlier record of their key", |it| it.ready),
    ("queue_leased_records", "Records that workers hold", |it| it.leased),
    ("queue_delayed_records", "Records that wait for their retry or their due time", |it| it.delayed),
    ("queue_pending_dead_letters", "Records that wait to be copied to the dead-letter topic", |it| {
        it.pending_dead_letters
    }),
    ("queue_dead_records", "Dead letters that have been neither replayed nor purged", |it| it.dead),
    ("queue_dead_lettered_records", "Records dead-lettered since the queue was created", |it| it.dead_lettered),
    (
        "queue_removed_by_retention_records",
        "Unconsumed records that retention removed from a queue with hold=off",
        |it| it.removed_by_retention,
    ),
    ("queue_oldest_record_age_seconds", "Age of the oldest record in the queue", |it| it.oldest_age_ms / 1_000),
    ("queue_schedule_lateness_seconds", "Time by which the most overdue scheduled record is late", |it| {
        it.lateness_ms / 1_000
    }),
    ("queue_paused_partitions", "Partitions in which delivery or forwarding is paused", |it| it.paused_partitions),
];

/// The metric families of work queues, one for each figure of a [`QueueSample`].
#[derive(Debug, Default)]
pub struct QueueMetrics {
    families: [SampledGauges<QueueLabels>; DEFINITIONS.len()],
}

impl QueueMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        for ((name, help, _), family) in DEFINITIONS.into_iter().zip(&self.families) {
            registry.register(name, help, family.clone());
        }
    }

    /// Replaces all series. Paused queues and those with the most records get labels of their own, up to
    /// [`limits::METRIC_LABEL_VALUES_MAX`]; the others are merged into one series.
    pub fn publish(&self, mut samples: Vec<(QueueLabels, QueueSample)>) {
        if samples.len() > limits::METRIC_LABEL_VALUES_MAX {
            samples.sort_unstable_by(|(a, a_sample), (b, b_sample)| {
                (Reverse(a_sample.urgency()), a).cmp(&(Reverse(b_sample.urgency()), b))
            });
            let mut others = QueueSample::default();
            samples.drain(limits::METRIC_LABEL_VALUES_MAX..).for_each(|(_, sample)| others.merge(sample));
            samples.push((QueueLabels { topic: OTHER_TOPICS_LABEL.into(), queue: OTHER_TOPICS_LABEL.into() }, others));
        }

        for ((_, _, value), family) in DEFINITIONS.into_iter().zip(&self.families) {
            family.replace(samples.iter().map(|(labels, sample)| (labels.clone(), value(sample))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;
    use highwater_protocol::types::NodeId;

    #[test]
    fn queues_beyond_the_label_limit_share_one_series_and_removed_queues_have_none() {
        let metrics = Metrics::new(NodeId(1));
        let sample = |n: u64| {
            let labels = QueueLabels { topic: "t".into(), queue: format!("q{n}") };
            (labels, QueueSample { ready: n, paused_partitions: u64::from(n == 1), ..QueueSample::default() })
        };
        metrics.queue.publish((0..1_000).map(sample).collect());

        let text = metrics.encode();
        let ready: Vec<_> = text.lines().filter(|line| line.starts_with("highwater_queue_ready_records{")).collect();
        assert_eq!(ready.len(), limits::METRIC_LABEL_VALUES_MAX + 1);
        let total: u64 = ready.iter().map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum();
        assert_eq!(total, (0..1_000).sum::<u64>());
        assert!(text.contains("\"q999\"") && text.contains("\"q1\"") && !text.contains("\"q2\""));

        metrics.queue.publish(Vec::new());
        assert!(!metrics.encode().contains("highwater_queue_"));
    }
}
