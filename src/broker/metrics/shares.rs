//! Gauges whose values are sums over several actors.

use prometheus_client::metrics::gauge::Gauge;

/// One actor's contribution to some gauges of the node; it is subtracted on drop.
pub(crate) struct GaugeShares<const N: usize>([(Gauge, i64); N]);

impl<const N: usize> GaugeShares<N> {
    pub(crate) fn new(gauges: [&Gauge; N]) -> Self {
        Self(gauges.map(|gauge| (gauge.clone(), 0)))
    }

    /// Replaces the contributions, in the order of the gauges.
    pub(crate) fn set(&mut self, counts: [usize; N]) {
        for ((gauge, reported), count) in self.0.iter_mut().zip(counts) {
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            gauge.inc_by(count - std::mem::replace(reported, count));
        }
    }
}

impl<const N: usize> Drop for GaugeShares<N> {
    fn drop(&mut self) {
        self.set([0; N]);
    }
}
