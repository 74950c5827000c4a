//! Checkpoint files of a group: `restart` (the newest state) and `<first index of a segment>.base` (the state before
//! that segment).
//!
//! ```text
//!  magic u32 | version u16 | 0 ×2 | group u64 | replica u64 | checkpoint | crc u32
//! ```
//! A file is written under another name, synced and renamed, so it is replaced atomically. A `restart` that fits into
//! one sector and keeps its length is overwritten in place instead.

use super::{
    Checkpoint, Group, LogId,
    entry::ReplicaKey,
    frame::crc_matches,
    io::{corruption_error, is_damage, read_small_file, write_atomically},
    reader::ReadPurpose,
    record::{FieldReader, put_checkpoint, read_checkpoint},
    segment::{Segment, replica_dir},
};
use crate::disk::Disk;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::io;

const MAGIC: u32 = 0x4843_5748;
pub(super) const VERSION: u16 = 1;

pub(super) fn restart_checkpoint_path(owner: ReplicaKey) -> String {
    format!("{}/restart", replica_dir(owner))
}

pub(super) fn encode(owner: ReplicaKey, checkpoint: &Checkpoint) -> Bytes {
    let mut out = BytesMut::with_capacity(checkpoint.machine.len() + checkpoint.membership.len() + 80);
    out.put_u32_le(MAGIC);
    out.put_u16_le(VERSION);
    out.put_u16_le(0);
    out.put_u64_le(owner.group.0);
    out.put_u64_le(owner.replica.0);
    put_checkpoint(&mut out, checkpoint);
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.freeze()
}

pub(super) fn decode(owner: ReplicaKey, bytes: &Bytes) -> Option<Checkpoint> {
    let body_len = bytes.len().checked_sub(4)?;
    if !crc_matches((&bytes[body_len..]).get_u32_le(), crc32c::crc32c(&bytes[..body_len])) {
        return None;
    }
    let mut reader = FieldReader(bytes.slice(..body_len));
    let is_supported = reader.u32()? == MAGIC && reader.u32()? == u32::from(VERSION);
    let is_same_owner = reader.u64()? == owner.group.0 && reader.u64()? == owner.replica.0;
    let checkpoint = read_checkpoint(&mut reader)?;
    (is_supported && is_same_owner && reader.0.is_empty()).then_some(checkpoint)
}

pub(super) async fn write(disk: &dyn Disk, owner: ReplicaKey, path: &str, checkpoint: &Checkpoint) -> io::Result<()> {
    write_atomically(disk, &replica_dir(owner), path, encode(owner, checkpoint)).await
}

/// Reads and verifies the checkpoint file at `path`; `None` when there is no such file.
pub(super) async fn read(disk: &dyn Disk, owner: ReplicaKey, path: &str) -> io::Result<Option<Checkpoint>> {
    read_small_file(disk, path, false, |bytes| decode(owner, bytes)).await
}

impl Group {
    /// Returns the newest intact checkpoint, from which a start resumes applying; `None` if it starts with the first
    /// entry.
    pub async fn newest_checkpoint(&self) -> io::Result<Option<Checkpoint>> {
        let mut below = u64::MAX;
        loop {
            let (restart, newer) = {
                let state = self.shared.state();
                let restart = state.restart_checkpoint.clone();
                let newest = state.segments[..state.segments.partition_point(|it| it.first < below)].last();
                let newer = newest.filter(|it| it.base > restart.as_ref().map(|restart| restart.last)).copied();
                (restart, newer)
            };
            let Some(segment) = newer else {
                return match restart.as_ref().map(|restart| restart.last) < self.purged() && self.has_damaged_base() {
                    true => Err(corruption_error("no checkpoint of the retained entries is intact")),
                    false => Ok(restart),
                };
            };
            if let Some(base) = self.read_base(segment).await? {
                return Ok(Some(base));
            }
            below = segment.first;
        }
    }

    /// Reads the checkpoint at the start of the first retained segment. A follower that lags behind the log start is
    /// initialised from that checkpoint. Returns `None` if there is none, or if it is
    /// [damaged](Self::has_damaged_base).
    pub async fn base_checkpoint(&self) -> io::Result<Option<Checkpoint>> {
        let mut failed = None;
        loop {
            let segment = {
                let state = self.shared.state();
                if let Some(installed) = state.installed.clone() {
                    return Ok(Some(installed));
                }
                state.first_retained_segment().filter(|it| it.first > 0 && Some(it.first) != failed).copied()
            };
            let Some(segment) = segment else { return Ok(None) };
            // The file may be gone with its segment, or an earlier segment may take the place of this one.
            if let Some(base) = self.read_base(segment).await? {
                return Ok(Some(base));
            }
            failed = Some(segment.first);
        }
    }

    /// Reads the first intact checkpoint between two segments that includes the entry `index`.
    pub async fn checkpoint_after(&self, mut index: u64) -> io::Result<Option<Checkpoint>> {
        loop {
            let segment = {
                let state = self.shared.state();
                state.segments.get(state.segments.partition_point(|it| it.first <= index)).copied()
            };
            let Some(segment) = segment else { return Ok(None) };
            if let Some(base) = self.read_base(segment).await? {
                return Ok(Some(base));
            }
            index = segment.first;
        }
    }

    /// Whether a damaged entry comes after the newest checkpoint, so that the state machine cannot start without it.
    pub fn has_damage_after_checkpoint(&self) -> bool {
        let newest = {
            let state = self.shared.state();
            let base = state.segments.iter().rfind(|segment| !state.damaged_bases.contains_key(&segment.first));
            base.and_then(|segment| segment.base).max(state.restart_checkpoint.as_ref().map(|restart| restart.last))
        };
        self.damaged().last().is_some_and(|(_, end)| *end > newest.map_or(0, |last| last.index + 1))
    }

    /// Whether the checkpoint at the start of the first retained segment is known to be damaged.
    pub fn has_damaged_base(&self) -> bool {
        self.shared.state().damaged_first_base().is_some()
    }

    /// Returns the last entry of each checkpoint between two segments that is known to be damaged.
    pub fn damaged_checkpoints(&self) -> Vec<LogId> {
        let state = self.shared.state();
        state.damaged_bases.keys().filter_map(|first| state.segment_at(*first)?.base).collect()
    }

    /// Reads a segment's base checkpoint. Returns `None`, and records the damage, if it is missing or does not verify.
    async fn read_base(&self, segment: Segment) -> io::Result<Option<Checkpoint>> {
        if let Some(restart) = self.restart_checkpoint().filter(|restart| Some(restart.last) == segment.base) {
            return Ok(Some(restart));
        }
        let (context, owner) = (self.core.context.clone(), self.shared.owner);
        let work = move || async move { read(&*context.disk, owner, &segment.base_path(owner)).await };
        let reason = match self.core.readers.run(ReadPurpose::Replication, work).await? {
            Ok(Some(base)) => return Ok(Some(base)),
            Ok(None) => format!("{} is missing", segment.base_path(owner)),
            Err(error) if is_damage(&error) => error.to_string(),
            Err(error) => return Err(error),
        };
        self.core.context.record_damaged_base(&self.shared, segment.first, reason);
        Ok(None)
    }
}
