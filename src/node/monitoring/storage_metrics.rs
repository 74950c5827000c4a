//! Samples the bytes that this node stores for each topic, for metrics. The size of a segment may have to be read from
//! the disk, so a scrape does not wait for it.

use crate::{startup::Startup, sweep};
use highwater_broker::metrics::label_largest;
use highwater_protocol::types::TopicId;
use std::{collections::BTreeMap, time::Duration};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Samples the topics' sizes for as long as the node runs.
pub(crate) async fn run(Startup { partitions, controller, manager, env, config, .. }: Startup) {
    let metrics = manager.metrics();
    let data_dir = (!env.is_simulated()).then_some(config.node.data_dir);
    let pause = || sweep::pause_after(partitions.all().len(), SAMPLE_INTERVAL);
    let round = async || {
        let hosted: Vec<_> = partitions.all().keys().copied().collect();
        let mut sizes = BTreeMap::<TopicId, u64>::new();
        for handle in hosted.into_iter().filter_map(|partition| partitions.find(partition)) {
            let bytes = handle.bytes_on_disk().await;
            *sizes.entry(handle.partition().topic).or_default() += bytes;
            tokio::task::coop::consume_budget().await;
        }

        let metadata = controller.metadata();
        let named = sizes.iter().filter_map(|(topic, bytes)| Some((metadata.name_of(*topic)?.to_string(), *bytes)));
        metrics.topic_stored_bytes.replace(label_largest(named.collect()));
        drop(metadata);
        metrics.activity.publish_storage(sizes, data_dir.as_deref());
    };
    controller.background().periodic_from_now("measure topic sizes", pause, round).await;
}
