//! The *summary* of the WAL: all that its records up to one position add up to, except for the content of entries. It is
//! stored outside the WAL, so that a start knows what damage before that position has cost.
//!
//! ```text
//!  magic u32 | version u32 | len u32 | body | crc u32, seeded by the directory's id
//!  body   sequence u64 | end u64 | seals from u64 | is final u8 | state table | per group: applied entry, outline
//! ```
//! * **Invariant:** a summary describes only synced frames. So any summary that verifies is true, however old it is,
//!   and no write waits for one.

use super::{
    frame::CrcSeed,
    io::{is_damage, is_out_of_space, read_small_file},
    outline::Outline,
    record::{FieldReader, StateTable, put_count, put_id, put_option, put_table, read_table},
    wal_files::WAL_DIR,
};
use crate::{DirectoryId, GroupId, disk::Disk};
use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use std::{
    io,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

/// The group through which the owner repairs the others, and which therefore cannot wait for a repair itself.
pub(super) const ROOT_GROUP: GroupId = GroupId(0);
const MAGIC: u32 = 0x5357_5748;
const VERSION: u32 = 1;
/// Bytes before the body.
const HEADER_BYTES: usize = 12;
/// Bytes that are reserved for each group, which is more than most need.
const BYTES_PER_GROUP: usize = 192;
/// The files with summaries. One is overwritten in place until it is synced, and then the other, so a power loss leaves
/// one intact.
pub(super) const PATHS: [&str; 2] = ["wal/summary-0", "wal/summary-1"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Durability {
    Unsynced,
    Synced,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    /// The WAL file, and the byte position in it, up to which the summary reaches.
    pub(super) sequence: u64,
    pub(super) end: u64,
    /// The position from which the frames up to `end` are only seals.
    pub(super) seals_from: u64,
    /// Whether the directory was closed, so that the file has no later frames.
    pub(super) is_final: bool,
    pub(super) table: StateTable,
}

impl Summary {
    /// Returns the first location (WAL file, byte position) of which the summary knows nothing.
    pub(super) fn limit(&self) -> (u64, u64) {
        (self.sequence, if self.is_final { u64::MAX } else { self.end })
    }

    pub(super) fn encode(&self, id: DirectoryId) -> Bytes {
        let mut out = BytesMut::with_capacity(BYTES_PER_GROUP * self.table.groups.len());
        out.put_u32_le(MAGIC);
        out.put_u32_le(VERSION);
        // The length is filled in below.
        out.put_u32_le(0);

        out.put_u64_le(self.sequence);
        out.put_u64_le(self.end);
        out.put_u64_le(self.seals_from);
        out.put_u8(self.is_final.into());
        put_table(&mut out, &self.table);
        for hard_state in self.table.groups.values() {
            let Outline { terms, end, applied_offset } = &hard_state.outline;
            put_option(&mut out, hard_state.applied.as_ref(), |out, applied| put_id(out, *applied));
            put_count(&mut out, terms.len());
            terms.iter().for_each(|first| put_id(&mut out, *first));
            out.put_u64_le(*end);
            put_option(&mut out, applied_offset.as_ref(), |out, (index, offset)| {
                out.put_u64_le(*index);
                out.put_u64_le(*offset);
            });
        }

        let len = u32::try_from(out.len() - HEADER_BYTES).expect("a summary's length fits in u32");
        out[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&len.to_le_bytes());
        let crc = CrcSeed::new(id, 0).crc(&out[HEADER_BYTES..]);
        out.put_u32_le(crc);
        out.freeze()
    }

    pub(super) fn decode(id: DirectoryId, bytes: &Bytes) -> Option<Self> {
        let mut file = FieldReader(bytes.clone());
        let is_supported = file.u32()? == MAGIC && file.u32()? == VERSION;
        let mut body = FieldReader(file.bytes()?);
        if !is_supported || file.u32()? != CrcSeed::new(id, 0).crc(&body.0) {
            return None;
        }

        let mut summary = Self {
            sequence: body.u64()?,
            end: body.u64()?,
            seals_from: body.u64()?,
            is_final: body.u8()? != 0,
            table: read_table(&mut body)?,
        };
        for hard_state in summary.table.groups.values_mut() {
            hard_state.applied = body.option(FieldReader::id)?;
            hard_state.outline = Outline {
                terms: (0..body.u32()?).map(|_| body.id()).collect::<Option<_>>()?,
                end: body.u64()?,
                applied_offset: body.option(|body| Some((body.u64()?, body.u64()?)))?,
            };
        }
        Some(summary)
    }

    /// Reads the newest summary that verifies. Returns it with the index in [`PATHS`] of the other file.
    pub(super) async fn read(disk: &dyn Disk, id: DirectoryId) -> io::Result<Option<(Self, usize)>> {
        let mut found = Vec::new();
        for (slot, path) in PATHS.into_iter().enumerate() {
            match read_small_file(disk, path, false, |bytes| Self::decode(id, bytes)).await {
                // A write to a part of a bad sector would fail.
                Err(error) if is_damage(&error) => disk.remove(path).await?,
                other => found.extend(other?.map(|summary| (summary, 1 - slot))),
            }
        }
        Ok(found.into_iter().max_by_key(|(summary, _)| summary.limit()))
    }
}

/// The state of the files with summaries.
#[derive(Default)]
pub(super) struct SummaryFiles {
    /// The newest encoded summary, while the recycler has yet to write it.
    unsaved: Mutex<Option<(Bytes, Durability)>>,
    /// The index in [`PATHS`] of the file that is written next.
    pub(super) slot: AtomicUsize,
    has_durable_name: [AtomicBool; 2],
}

impl SummaryFiles {
    /// Sets the summary that is written next. Returns whether it replaces one that was waiting.
    pub(super) fn replace_unsaved(&self, summary: Bytes, durability: Durability) -> bool {
        let mut unsaved = self.unsaved.lock();
        let waiting = unsaved.take().map(|(_, durability)| durability);
        *unsaved = Some((summary, durability.max(waiting.unwrap_or(durability))));
        waiting.is_some()
    }

    /// Writes the waiting summary, unless the disk is full.
    pub(super) async fn save(&self, disk: &dyn Disk, durability_max: Durability) -> io::Result<()> {
        let Some((summary, durability)) = self.unsaved.lock().take() else { return Ok(()) };
        let slot = self.slot.load(Relaxed);
        let write = async {
            let file = disk.open(PATHS[slot], true).await?;
            file.write_at(0, &[summary]).await?;
            if durability.min(durability_max) == Durability::Synced {
                file.sync().await?;
                if !self.has_durable_name[slot].swap(true, Relaxed) {
                    disk.sync_directory(WAL_DIR).await?;
                }
                self.slot.store(1 - slot, Relaxed);
            }
            Ok(())
        };
        write.await.or_else(|error| if is_out_of_space(&error) { Ok(()) } else { Err(error) })
    }
}
