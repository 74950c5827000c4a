//! The recent rates of topics and work queues.

use super::{inputs, views};

inputs! {
    /// Selects samples of a topic.
    struct TopicHistoryQuery {
        /// The topic's name.
        topic: String,
        /// Returns only samples after this time.
        after_ms: Option<u64>,
    }

    /// Selects samples of a work queue.
    struct QueueHistoryQuery {
        /// The topic's name.
        topic: String,
        /// The queue's name.
        queue: String,
        /// Returns only samples after this time.
        after_ms: Option<u64>,
    }
}

views! {
    /// The traffic of up to 15 minutes.
    struct TrafficHistory {
        /// The time between samples.
        interval_ms: u64,
        /// The samples, oldest first.
        samples: Vec<TrafficSample>,
    }

    /// The traffic of one or more topics. The rates are null while a node does not report, or a leader changes.
    struct TrafficSample {
        /// The time of the sample.
        time_ms: u64,
        /// Records acknowledged per second.
        produce_records_per_s: Option<f64>,
        /// Bytes acknowledged per second.
        produce_bytes_per_s: Option<f64>,
        /// Bytes sent to consumers and workers per second.
        fetch_bytes_per_s: Option<f64>,
    }

    /// The traffic and the backlog of a work queue, for up to 15 minutes.
    struct QueueHistory {
        /// The time between samples.
        interval_ms: u64,
        /// The samples, oldest first.
        samples: Vec<QueueSample>,
    }

    /// The traffic and the backlog of a work queue. The figures are null while a node does not report, or a leader
    /// changes.
    struct QueueSample {
        /// The time of the sample.
        time_ms: u64,
        /// Records that the queue's topic has acknowledged per second, including those that the queue's filter skips.
        produce_records_per_s: Option<f64>,
        /// Records that workers have accepted per second.
        accepted_per_s: Option<f64>,
        /// Records dead-lettered per second.
        dead_lettered_per_s: Option<f64>,
        /// Records that have not left the queue.
        unsettled: Option<f64>,
    }
}
