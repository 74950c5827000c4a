//! Samples the bytes that this node stores for each topic, for metrics. The size of a segment may have to be read from
//! the disk, so a scrape does not wait for it.

use crate::sweep;
use highwater_broker::{
    controller::Controller,
    metrics::{Metrics, OTHER_TOPICS_LABEL, TopicLabel},
    partition::Partitions,
};
use highwater_protocol::{limits, types::TopicId};
use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Samples the topics' sizes for as long as the node runs.
pub(crate) async fn run(partitions: Partitions, controller: Controller, metrics: Metrics) {
    loop {
        let hosted: Vec<_> = partitions.all().keys().copied().collect();
        let pause = sweep::pause_after(hosted.len(), SAMPLE_INTERVAL);
        let mut sizes = BTreeMap::<TopicId, u64>::new();
        for handle in hosted.into_iter().filter_map(|partition| partitions.find(partition)) {
            let bytes = handle.bytes_on_disk().await;
            *sizes.entry(handle.partition().topic).or_default() += bytes;
            tokio::task::coop::consume_budget().await;
        }

        let metadata = controller.metadata();
        let named = sizes.into_iter().filter_map(|(topic, bytes)| Some((metadata.name_of(topic)?.to_string(), bytes)));
        metrics.topic_stored_bytes.replace(label_largest(named.collect()));
        drop(metadata);

        tokio::time::sleep(pause).await;
    }
}

/// Gives the largest topics labels of their own, and adds up the rest.
fn label_largest(mut sizes: Vec<(String, u64)>) -> impl Iterator<Item = (TopicLabel, u64)> {
    if sizes.len() > limits::METRIC_LABEL_VALUES_MAX {
        sizes.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let others = sizes.drain(limits::METRIC_LABEL_VALUES_MAX..).map(|(_, bytes)| bytes).sum();
        sizes.push((OTHER_TOPICS_LABEL.to_owned(), others));
    }
    sizes.into_iter().map(|(topic, bytes)| (TopicLabel { topic }, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_topics_beyond_the_label_limit_share_one_series() {
        let count = limits::METRIC_LABEL_VALUES_MAX as u64 + 3;
        let series: Vec<_> = label_largest((1..=count).map(|n| (format!("t{n}"), n)).collect()).collect();
        assert_eq!(series.len(), limits::METRIC_LABEL_VALUES_MAX + 1);
        assert_eq!(series.last(), Some(&(TopicLabel { topic: OTHER_TOPICS_LABEL.into() }, 1 + 2 + 3)));
    }
}
