//! Assertions on each applied command. They take constant time, and hold for any command after any checkpoint that can
//! be restored.

use super::{PartitionMachine, Reply};
use crate::queue::machine::LogPosition;

impl PartitionMachine {
    /// Asserts the invariants after the command that led from `before` to this state.
    pub(super) fn assert_invariants(&self, before: LogPosition, reply: &Reply) {
        debug_assert!(self.log_start <= self.next_offset, "the log start is past the next offset");
        debug_assert!(i64::try_from(self.next_offset).is_ok(), "offsets must fit into a batch's header");
        debug_assert!(before.log_start <= self.log_start, "the log start went back");
        debug_assert!(before.next_offset <= self.next_offset, "the next offset went back");
        debug_assert!(before.timestamp_ms <= self.timestamp_ms, "the time went back");

        debug_assert!(self.archive.local_start() <= self.next_offset, "the local start is past the next offset");

        let epochs = self.epochs.entries();
        debug_assert!(
            epochs.first().is_none_or(|first| first.1 >= self.log_start)
                && epochs.last().is_none_or(|last| last.1 < self.next_offset),
            "a leader epoch starts outside the log"
        );

        if let Reply::Produced { base_offset, records, duplicate: false, .. } = *reply {
            debug_assert!(before.next_offset <= base_offset, "an offset was assigned twice");
            debug_assert_eq!(base_offset + u64::from(records), self.next_offset, "a batch takes the last offsets");
        }
    }
}
