//! The durable log of one data directory: a shared write-ahead log, and segments of applied entries per group.
//! The module knows nothing of Raft: a *group* is a numbered sequence of entries with a vote beside it.
//!
//! ```text
//!  append ─▶ slots (readable at once) ─▶ queue ─▶ WAL thread: one frame, one write, one fdatasync ─▶ Done
//!                                                   │ file full
//!                                                   ▼
//!  recycler thread: applied entries ─▶ segments (synced) ─▶ restart checkpoint ─▶ rest carried forward ─▶ recycle
//! ```
//! Large payloads are not copied: the segment refers to them, and their WAL file is kept as a *shared file*.
//!
//! * **Invariant:** a `Done` fires with `Ok` only after `fdatasync` of the frame that holds its record and of all
//!   before it.
//! * **Invariant:** flush n+1 is not issued before flush n is synced; so a frame followed by another frame was
//!   synced.
//! * **Invariant:** no page of a synced frame is written again (frames start on 4 KiB boundaries).
//! * **Invariant:** an entry is in the WAL or in a synced segment, never in neither; segments hold applied entries
//!   only.
//! * **Invariant:** bytes that do not verify are never returned, and never skipped without a [`Damage`].
//! * **Invariant:** recovery writes to no old file, and what it could not prove flushed is in a new, synced file before
//!   it becomes visible.
//!
//! A *frame* is the data of one flush in the write-ahead log (WAL). A flush is *sealed*, that is proven synced, by the
//! next frame; after 50 ms of idleness an empty frame is written for that. A bit that flips in an unsealed flush cannot
//! be distinguished from a torn write: the flush is discarded. The group's *owner* (the replica code that uses its log)
//! decides when to trim, what an entry means and who is leader.

mod applied;
mod cache;
mod checkpoint;
mod context;
mod core;
mod correction;
mod damage;
mod damage_tracking;
mod directory;
mod drain;
mod entry;
mod error;
mod frame;
mod frame_writer;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod gauges;
mod group;
mod identity;
mod index;
mod index_cache;
mod index_files;
mod io;
mod jobs;
mod load;
mod open;
mod outline;
mod pool;
mod purge;
mod quarantine;
mod reader;
mod record;
mod recovery;
mod reference_table;
mod references;
mod repair;
mod replay;
mod rescue;
mod retention;
mod salvage;
mod scan;
mod scrub;
mod segment;
mod segment_cursor;
mod segment_reader;
mod segment_scan;
mod segment_writer;
mod set_aside;
mod shared_reader;
mod sharing;
mod space;
mod staging;
mod state;
mod summary;
mod summary_schedule;
mod verify;
mod wal;
mod wal_files;
mod wal_recycler;
mod wal_rotation;

#[cfg(test)]
mod tests;

pub(crate) use self::core::WalWaker;
pub use context::{Options, StorageStats};
pub use damage::{Damage, PeerCopies};
pub use directory::{Directory, Health};
pub use error::{CreateError, OpenError, ReadError};
pub(crate) use gauges::SLOW_SYNC;
pub use gauges::Stats;
pub use group::Group;
pub use identity::DIRECTORY_VERSION;
pub use scrub::ScrubPosition;
pub use segment_cursor::Pacer;
pub use set_aside::{SetAsideEntry, read_set_aside};

use crate::Payload;
use bytes::Bytes;

/// Entry of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Position in the group's log, without gaps.
    pub index: u64,
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// Kind of entry, numbered by the owner (blank, membership, command).
    pub kind: u8,
    /// Content, which the log does not interpret.
    pub payload: Payload,
}

impl Entry {
    /// Payload of the placeholder for an entry whose content is lost, and that an operator has given up.
    pub const LOST_PAYLOAD: &[u8] = b"\xff\xff\xff\xfflost entry";

    /// Whether the entry is such a placeholder. It cannot be applied, but keeps the offsets of the lost records.
    pub fn is_lost(&self) -> bool {
        self.payload.len() == Self::LOST_PAYLOAD.len() && self.payload.contiguous() == Self::LOST_PAYLOAD
    }

    /// Whether the entry is such a placeholder, or a proposal in the place of a lost one.
    fn replaces_lost_entry(&self) -> bool {
        use crate::machine::{EnvelopeHeader, decode};
        self.is_lost() || decode(&self.payload).is_ok_and(|(header, _)| header.n == EnvelopeHeader::AFTER_LOSS)
    }
}

/// Id of an entry, ordered by term, then index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct LogId {
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// Position in the group's log.
    pub index: u64,
}

/// Callback of a write: called once, on the WAL thread, in order of submission per group, after `fdatasync` or
/// with the error that stops the node.
pub type Done = Box<dyn FnOnce(std::io::Result<()>) + Send>;

/// Callback with which the log asks a group's owner for a restart checkpoint: the state from which the next start
/// resumes applying.
pub type Checkpointer = Box<dyn Fn(tokio::sync::oneshot::Sender<Checkpoint>) + Send + Sync>;

/// Offsets and time that the apply loop gives an applied entry; the log keeps them beside it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Stamp {
    /// Index of the entry.
    pub index: u64,
    /// First offset of the entry's records; an entry without records has `offset == offset_end`.
    pub offset: u64,
    /// Offset after the last record (exclusive end).
    pub offset_end: u64,
    /// Highest record timestamp in milliseconds; -1 when there is none.
    pub max_timestamp: i64,
    /// Small opaque data from the owner, such as the positions of records in the payload. [`Group::read_applied`]
    /// returns it with the entry.
    pub note: Bytes,
}

/// Applied entry together with the offsets and time that apply gave it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The entry, unchanged since it was appended.
    pub entry: Entry,
    /// Offsets and time that apply gave the entry.
    pub stamp: Stamp,
}

/// Snapshot of a group's state machine after a given entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Last entry that was applied to the state.
    pub last: LogId,
    /// Next record offset after the entry `last`.
    pub offset: u64,
    /// Raft membership in force at the entry `last`, in the owner's encoding.
    pub membership: Bytes,
    /// State of the machine, in the owner's encoding.
    pub machine: Bytes,
}
