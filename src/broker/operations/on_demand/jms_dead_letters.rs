//! The topics that JMS queues and subscriptions name in their option `dead`. Each new queue is looked up here.

use crate::controller::machine::Metadata;
use highwater_protocol::types::{QueueProtocol, TopicName};
use std::{collections::BTreeMap, sync::Arc};

/// An index of the metadata, which examines only the topics that have changed since its last use.
#[derive(Default)]
pub(crate) struct JmsDeadLetterTopics {
    metadata: Arc<Metadata>,
    /// The number of queues that name each topic; never 0.
    queue_counts: BTreeMap<TopicName, usize>,
}

impl JmsDeadLetterTopics {
    pub(super) fn contains(&mut self, metadata: Arc<Metadata>, name: &TopicName) -> bool {
        let earlier = std::mem::replace(&mut self.metadata, metadata);
        for source in self.metadata.topics_changed_since(&earlier) {
            for target in targets_of(&self.metadata, &source) {
                *self.queue_counts.entry(target.clone()).or_default() += 1;
            }
            for target in targets_of(&earlier, &source) {
                if let Some(count @ 2..) = self.queue_counts.remove(target) {
                    self.queue_counts.insert(target.clone(), count - 1);
                }
            }
        }
        self.queue_counts.contains_key(name)
    }
}

fn targets_of<'a>(metadata: &'a Metadata, source: &'a TopicName) -> impl Iterator<Item = &'a TopicName> {
    let queues = metadata.topics.get(source).into_iter().flat_map(|topic| topic.settings.queue_configs());
    let jms_queues = queues.filter(move |(group, config)| config.protocol(source, group) == QueueProtocol::Jms);
    jms_queues.filter_map(|(_, config)| config.spec.dead_letter.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::machine::Topic;
    use highwater_protocol::types::{JMS_QUEUE, TopicId};
    use proptest::prelude::*;

    fn name(prefix: &str, number: u8) -> TopicName {
        format!("{prefix}-{number}").parse().unwrap()
    }

    /// Returns a topic with one queue, whose dead letters go to `target`.
    fn source(is_jms: bool, target: &TopicName) -> Topic {
        let group = if is_jms { JMS_QUEUE.to_string() } else { "workers".into() };
        let settings = BTreeMap::from([(format!("queue.{group}"), format!("dead={target}"))]);
        let settings = rmp_serde::from_slice(&rmp_serde::to_vec(&settings).unwrap()).unwrap();
        Topic { id: TopicId::from_random([1; 16]), replication_factor: 1, settings, partitions: vec![], creator: None }
    }

    proptest! {
        #[test]
        fn index_follows_added_changed_and_removed_queues(
            steps in prop::collection::vec((0..4_u8, any::<Option<bool>>(), 0..3_u8, any::<bool>()), 0..40),
        ) {
            let (mut index, mut metadata) = (JmsDeadLetterTopics::default(), Metadata::default());
            let mut expected = BTreeMap::new();
            for (number, is_jms, target, is_queried) in steps {
                match is_jms {
                    Some(is_jms) => metadata.topics.insert(name("jobs", number), source(is_jms, &name("dead", target))),
                    None => metadata.topics.remove(&name("jobs", number)),
                };
                expected.insert(number, (is_jms == Some(true)).then_some(target));

                for target in (0..3).filter(|_| is_queried) {
                    let is_named = expected.values().any(|named| *named == Some(target));
                    prop_assert_eq!(index.contains(Arc::new(metadata.clone()), &name("dead", target)), is_named);
                }
            }
        }
    }
}
