//! The node's counters, for the console's charts.

use crate::Broker;
use highwater_protocol::{api::Statistics, construct};

impl Broker {
    pub(super) fn read_statistics(&self) -> Statistics {
        let metrics = self.metrics();
        construct!(Statistics {
            produce_records: metrics.produce_records.get(),
            produce_bytes: metrics.produce_bytes.get(),
            fetch_bytes: metrics.fetch_bytes.get(),
            lag_records: metrics.group_lag_records.sum(),
            produce_latencies: metrics.produce_seconds.counts(),
        })
    }
}
