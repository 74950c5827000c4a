//! The producer id that a producer's partitions share.
//!
//! **Invariant:** no partition gets two windows with the same id, since each begins at sequence 0, which the partition
//! would take for a duplicate. A topic may return with this producer's batches: undeleted, or as a mirror's copy.

use super::window::ProducerIdentity;
use highwater_protocol::types::TopicName;
use std::{collections::BTreeSet, sync::Arc};
use tokio::sync::OnceCell;

#[derive(Default)]
pub(super) struct SharedIdentity {
    /// The id, which is requested when it is first needed.
    identity: Arc<OnceCell<ProducerIdentity>>,
    /// The topics for which it has been used.
    topics: BTreeSet<TopicName>,
}

impl SharedIdentity {
    /// Returns the identity for a new window, given whether it is the only one of its topic's id, and the number of
    /// other windows that the producer has.
    pub(super) fn for_window(
        &mut self,
        topic: &TopicName,
        is_first: bool,
        windows: usize,
    ) -> Arc<OnceCell<ProducerIdentity>> {
        // The names of deleted topics can only be forgotten together with the id.
        let is_mostly_deleted = self.topics.len() > 2 * windows;
        if is_first && (self.topics.contains(topic) || is_mostly_deleted) {
            *self = Self::default();
        }
        self.topics.insert(topic.clone());
        self.identity.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(number: usize) -> TopicName {
        format!("topic-{number}").parse().unwrap()
    }

    #[test]
    fn names_of_deleted_topics_are_forgotten_with_their_id() {
        let mut shared = SharedIdentity::default();
        let first = shared.for_window(&topic(0), true, 0);
        for number in 1..1_000 {
            shared.for_window(&topic(number), true, 3);
            assert!(shared.topics.len() <= 7, "{} names after {number} topics", shared.topics.len());
        }
        assert!(!Arc::ptr_eq(&first, &shared.for_window(&topic(0), true, 3)));
    }

    #[test]
    fn topics_that_remain_share_one_id() {
        let mut shared = SharedIdentity::default();
        let first = shared.for_window(&topic(0), true, 0);
        assert!((1..1_000).all(|number| Arc::ptr_eq(&first, &shared.for_window(&topic(number), true, number))));
    }
}
