//! A partition's watermarks (log start, high watermark, epoch, role) as atomics: one writer (its actor), any number of
//! readers.

use highwater_protocol::{limits, types::NodeId};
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

/// A partition's watermarks as read at one moment. `log_start ≤ last_stable ≤ high_watermark` always holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watermarks {
    /// The log start: the first offset that is retained.
    pub log_start: u64,
    /// The high watermark: the offset after the last readable record.
    pub high_watermark: u64,
    /// The last stable offset: every transaction with a record below it has ended.
    pub last_stable: u64,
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
pub(super) struct AtomicWatermarks {
    log_start: AtomicU64,
    high_watermark: AtomicU64,
    /// Stored before the high watermark and read after it, so that it is never older.
    last_stable: AtomicU64,
    bytes_at_hw: AtomicU64,
    /// The leader's node id; 0 for none.
    leader: AtomicU32,
    /// Readiness (bit 0), role (bits 1–2) and epoch (the higher bits) in one atomic; 0 until first written.
    epoch_and_role: AtomicU64,
}

/// The number of low bits in `epoch_and_role` that hold role and readiness, below the epoch.
const ROLE_BITS: u32 = 3;

const _: () = assert!(limits::TERM_MAX < u64::MAX >> ROLE_BITS);

impl AtomicWatermarks {
    pub(super) fn read(&self) -> Watermarks {
        let epoch_and_role = self.epoch_and_role.load(Ordering::Acquire);
        let leader = self.leader.load(Ordering::Acquire);
        let log_start = self.log_start.load(Ordering::Acquire);
        // Bytes first: the byte count may then lag the watermark, which wakes a session too early rather than too late.
        let bytes_at_hw = self.bytes_at_hw.load(Ordering::Acquire);
        let high_watermark = self.high_watermark.load(Ordering::Acquire);
        let last_stable = self.last_stable.load(Ordering::Acquire).max(log_start).min(high_watermark);

        Watermarks {
            log_start,
            high_watermark,
            last_stable,
            bytes_at_hw,
            epoch: epoch_and_role >> ROLE_BITS,
            role: match (epoch_and_role >> 1) & 3 {
                1 => Role::Leader,
                2 => Role::Follower,
                _ => Role::Gone,
            },
            ready: epoch_and_role & 1 == 1,
            leader: (leader != 0).then_some(NodeId(leader)),
        }
    }

    pub(super) fn write(&self, watermarks: &Watermarks) {
        assert!(
            watermarks.log_start <= watermarks.high_watermark,
            "log start is above the high watermark: {watermarks:?}"
        );
        let before = self.high_watermark.load(Ordering::Relaxed);
        assert!(
            before <= watermarks.high_watermark,
            "high watermark decreased from {before} to {}",
            watermarks.high_watermark
        );

        self.last_stable.store(watermarks.last_stable, Ordering::Release);
        self.high_watermark.store(watermarks.high_watermark, Ordering::Release);
        self.bytes_at_hw.store(watermarks.bytes_at_hw, Ordering::Release);
        self.log_start.store(watermarks.log_start, Ordering::Release);
        self.leader.store(watermarks.leader.map_or(0, |node| node.0), Ordering::Release);

        let role = match watermarks.role {
            Role::Leader => 1,
            Role::Follower => 2,
            Role::Gone => 3,
        };
        let epoch_and_role = (watermarks.epoch << ROLE_BITS) | (role << 1) | u64::from(watermarks.ready);
        self.epoch_and_role.store(epoch_and_role, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WATERMARKS: Watermarks = Watermarks {
        log_start: 1,
        high_watermark: 3,
        last_stable: 2,
        bytes_at_hw: 70,
        epoch: 0,
        role: Role::Gone,
        ready: false,
        leader: None,
    };

    #[test]
    fn atomic_partition_watermarks_are_read_back_as_written() {
        let shared = AtomicWatermarks::default();
        assert_eq!(shared.read().role, Role::Gone, "nothing is served before the first write");
        for role in [Role::Leader, Role::Follower, Role::Gone] {
            for (epoch, ready) in [(0, true), (7, false), (limits::TERM_MAX, true)] {
                let watermarks = Watermarks { epoch, role, ready, leader: Some(NodeId(2)), ..WATERMARKS };
                shared.write(&watermarks);
                assert_eq!(shared.read(), watermarks);
            }
        }
    }

    /// The replica leads in odd epochs and follows in even ones; a concurrent reader must never see another
    /// combination.
    #[test]
    fn partition_leader_epoch_and_role_are_read_consistently_during_concurrent_updates() {
        const EPOCHS: u64 = 300_000;
        let shared = AtomicWatermarks::default();
        let watermarks_at = |epoch: u64| {
            let role = if epoch % 2 == 1 { Role::Leader } else { Role::Follower };
            Watermarks { epoch, role, ready: true, ..WATERMARKS }
        };
        shared.write(&watermarks_at(1));

        std::thread::scope(|scope| {
            scope.spawn(|| (1..=EPOCHS).for_each(|epoch| shared.write(&watermarks_at(epoch))));
            loop {
                let seen = shared.read();
                assert_eq!(seen.role, watermarks_at(seen.epoch).role, "in epoch {}", seen.epoch);
                if seen.epoch == EPOCHS {
                    break;
                }
            }
        });
    }
}
