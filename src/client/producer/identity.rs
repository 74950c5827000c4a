//! The producer id that a producer's partitions share.
//!
//! **Invariant:** no partition gets two windows with the same id, since each begins at sequence 0, which the partition
//! would take for a duplicate. A topic may return with this producer's batches: undeleted, or as a mirror's copy.

use super::window::ProducerIdentity;
use highwater_protocol::types::TopicName;
use std::{collections::BTreeSet, sync::Arc};
use tokio::sync::OnceCell;

/// The number of topics after which further ones get a new id, so that the earlier names can be forgotten.
const TOPICS_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct SharedIdentity {
    /// The id, which is requested when it is first needed.
    identity: Arc<OnceCell<ProducerIdentity>>,
    /// The topics for which it has been used.
    topics: BTreeSet<TopicName>,
}

impl SharedIdentity {
    /// Returns the identity for a new window, given whether it is the only one of its topic's id.
    pub(super) fn for_window(&mut self, topic: &TopicName, is_first: bool) -> Arc<OnceCell<ProducerIdentity>> {
        if is_first && (self.topics.contains(topic) || self.topics.len() >= TOPICS_MAX) {
            *self = Self::default();
        }
        self.topics.insert(topic.clone());
        self.identity.clone()
    }
}
