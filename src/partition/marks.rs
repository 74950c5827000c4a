//! A partition's watermarks (log start, high watermark, epoch, role) as atomics: one writer (its actor), any number of
//! readers.

use crate::{limits, types::NodeId};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// A replica's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The replica is the leader of the epoch in `Watermarks::epoch`.
    Leader,
    /// The replica follows, or knows of no leader.
    Follower,
    /// The replica has failed, was removed, or has not opened its log yet: nothing is served.
    Gone,
}

/// A partition's watermarks as read at one moment. `log_start ≤ high_watermark` always holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marks {
    /// The log start: the first offset that is retained.
    pub log_start: u64,
    /// The high watermark: the offset after the last readable record.
    pub high_watermark: u64,
    /// The total bytes of the batches below the high watermark that this replica has applied since it started.
    pub bytes_at_hw: u64,
    /// The leader's epoch: Raft's term.
    pub epoch: u64,
    /// This replica's role.
    pub role: Role,
    /// Whether the replica serves readers. A leader does once the first entry of its epoch is applied, and while it
    /// can reach a majority. A follower does once its log is open and, if it failed earlier in this process, it has
    /// regained the offsets that it served then.
    pub ready: bool,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
}

/// The watermarks, stored as atomics.
///
/// The high watermark is stored before the log start and read after it, so that a reader never sees the two out of
/// order. Epoch and role share one atomic: a fetch that saw the new epoch with the old role would wait at a replica
/// that no longer leads, and would miss the wake-up for that change.
#[derive(Default)]
pub(super) struct MarkCells {
    log_start: AtomicU64,
    high_watermark: AtomicU64,
    bytes_at_hw: AtomicU64,
    /// The leader's node id; 0 for none.
    leader: AtomicU32,
    /// Readiness (bit 0), role (bits 1–2) and epoch (the higher bits) in one atomic; 0 until first written.
    standing: AtomicU64,
}

/// The number of low bits in `epoch_and_role` that hold role and readiness, below the epoch.
const STANDING_BITS: u32 = 3;

const _: () = assert!(limits::TERM_MAX < u64::MAX >> STANDING_BITS);

impl MarkCells {
    pub(super) fn read(&self) -> Marks {
        let standing = self.standing.load(Ordering::Acquire);
        let leader = self.leader.load(Ordering::Acquire);
        let log_start = self.log_start.load(Ordering::Acquire);
        // Bytes first: the byte count may then lag the watermark, which wakes a session too early rather than too late.
        let bytes_at_hw = self.bytes_at_hw.load(Ordering::Acquire);
        let high_watermark = self.high_watermark.load(Ordering::Acquire);

        Marks {
            log_start,
            high_watermark,
            bytes_at_hw,
            epoch: standing >> STANDING_BITS,
            role: match (standing >> 1) & 3 {
                1 => Role::Leader,
                2 => Role::Follower,
                _ => Role::Gone,
            },
            ready: standing & 1 == 1,
            leader: (leader != 0).then_some(NodeId(leader)),
        }
    }

    pub(super) fn write(&self, marks: &Marks) {
        assert!(marks.log_start <= marks.high_watermark, "log start is above the high watermark: {marks:?}");
        let before = self.high_watermark.load(Ordering::Relaxed);
        assert!(before <= marks.high_watermark, "high watermark decreased from {before} to {}", marks.high_watermark);

        self.high_watermark.store(marks.high_watermark, Ordering::Release);
        self.bytes_at_hw.store(marks.bytes_at_hw, Ordering::Release);
        self.log_start.store(marks.log_start, Ordering::Release);
        self.leader.store(marks.leader.map_or(0, |node| node.0), Ordering::Release);

        let role = match marks.role {
            Role::Leader => 1,
            Role::Follower => 2,
            Role::Gone => 3,
        };
        let standing = (marks.epoch << STANDING_BITS) | (role << 1) | u64::from(marks.ready);
        self.standing.store(standing, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARKS: Marks = Marks {
        log_start: 1,
        high_watermark: 3,
        bytes_at_hw: 70,
        epoch: 0,
        role: Role::Gone,
        ready: false,
        leader: None,
    };

    #[test]
    fn what_is_written_is_read() {
        let cells = MarkCells::default();
        assert_eq!(cells.read().role, Role::Gone, "nothing is served before the first write");
        for role in [Role::Leader, Role::Follower, Role::Gone] {
            for (epoch, ready) in [(0, true), (7, false), (limits::TERM_MAX, true)] {
                let marks = Marks { epoch, role, ready, leader: Some(NodeId(2)), ..MARKS };
                cells.write(&marks);
                assert_eq!(cells.read(), marks);
            }
        }
    }

    /// The replica leads in odd epochs and follows in even ones; a concurrent reader must never see another
    /// combination.
    #[test]
    fn an_epoch_is_never_seen_with_the_role_of_another() {
        const EPOCHS: u64 = 300_000;
        let cells = MarkCells::default();
        let at = |epoch: u64| {
            let role = if epoch % 2 == 1 { Role::Leader } else { Role::Follower };
            Marks { epoch, role, ready: true, ..MARKS }
        };
        cells.write(&at(1));

        std::thread::scope(|scope| {
            scope.spawn(|| (1..=EPOCHS).for_each(|epoch| cells.write(&at(epoch))));
            loop {
                let seen = cells.read();
                assert_eq!(seen.role, at(seen.epoch).role, "in epoch {}", seen.epoch);
                if seen.epoch == EPOCHS {
                    break;
                }
            }
        });
    }
}
