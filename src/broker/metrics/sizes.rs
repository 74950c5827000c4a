//! Series of sizes by topic, within the limit on label values.

use super::{OTHER_TOPICS_LABEL, TopicLabel};
use highwater_protocol::limits;
use std::cmp::Reverse;

/// Gives the largest topics labels of their own, and adds up the rest.
pub fn label_largest(mut sizes: Vec<(String, u64)>) -> impl Iterator<Item = (TopicLabel, u64)> {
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
