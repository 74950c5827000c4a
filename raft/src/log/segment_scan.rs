//! A pass over a whole segment that continues after damage, and so finds the exact entries and offsets that it has cost.

use super::{
    Damage,
    context::DirectoryContext,
    entry::ReplicaKey,
    frame::crc_matches,
    io::{corruption_error, is_damage},
    segment::{PayloadRef, SegmentRange, StoredEntry},
    segment_cursor::{ReadMode, SegmentCursor},
    shared_reader, wal_files,
};
use crate::disk::File;
use bytes::Bytes;
use highwater_util::StorageBug;
use std::{io, sync::Arc};

/// The next part of a segment. The parts cover its entries without gaps.
pub(super) enum Scanned {
    /// An entry that verifies. If it has a reference, it has its payload only if the scan follows references.
    Intact(StoredEntry),
    Damaged(Damage),
}

pub(super) struct SegmentScan<'a> {
    context: &'a DirectoryContext,
    range: SegmentRange,
    mode: ReadMode,
    follows_references: bool,
    /// `None` if the file cannot be opened.
    cursor: Option<SegmentCursor>,
    /// Index and offset at which the next part begins.
    next: (u64, u64),
    /// The entry that ends the damaged range which was returned last.
    pending: Option<StoredEntry>,
    /// The first problem since the last intact entry.
    problem: Option<String>,
    /// The shared file that was read last, with its sequence.
    shared_file: Option<(u64, Arc<dyn File>)>,
    /// The references that were met, also those whose payload is damaged, each with the index of its entry.
    pub(super) references: Vec<(u64, PayloadRef)>,
}

impl<'a> SegmentScan<'a> {
    pub(super) async fn open(
        context: &'a DirectoryContext,
        owner: ReplicaKey,
        range: SegmentRange,
        mode: ReadMode,
        follows_references: bool,
    ) -> io::Result<Self> {
        let segment = (&range.segment, range.is_open);
        let (cursor, problem) = match SegmentCursor::open(&*context.disk, owner, segment, 0, mode.clone()).await {
            Err(error) if is_damage(&error) => (None, Some(error.to_string())),
            other => (Some(other?), None),
        };
        Ok(Self {
            context,
            range,
            mode,
            follows_references,
            cursor,
            next: (range.segment.first, range.segment.offset),
            pending: None,
            problem,
            shared_file: None,
            references: Vec::new(),
        })
    }

    /// Whether the file exists and its header is damaged.
    pub(super) async fn has_damaged_header(&self) -> io::Result<bool> {
        let Some(cursor) = &self.cursor else { return Ok(false) };
        Ok(!cursor.has_valid_header(&self.range.segment).await?)
    }

    pub(super) async fn next(&mut self) -> io::Result<Option<Scanned>> {
        let (index, offset) = self.next;
        if index >= self.range.end {
            return Ok(None);
        }
        let stored = match self.pending.take() {
            Some(stored) => Some(stored),
            None => self.next_intact_entry().await?,
        };

        let problem = self.problem.take();
        match stored {
            Some(stored) if stored.applied.entry.index == index => {
                self.next = (index + 1, stored.applied.stamp.offset_end);
                return Ok(Some(Scanned::Intact(stored)));
            }
            Some(stored) => {
                self.next = (stored.applied.entry.index, stored.applied.stamp.offset);
                self.pending = Some(stored);
            }
            None => self.next = (self.range.end, self.range.end_offset),
        }
        let reason = problem.unwrap_or_else(|| "the entries are missing from their segment".into());
        Ok(Some(Scanned::Damaged(Damage::new(index..self.next.0, Some(offset..self.next.1), reason))))
    }

    async fn next_intact_entry(&mut self) -> io::Result<Option<StoredEntry>> {
        let wanted = self.next.0..self.range.end;
        loop {
            let Some(cursor) = &mut self.cursor else { return Ok(None) };
            let mut stored = match cursor.next().await {
                Ok(Some(stored)) if stored.applied.entry.index < wanted.start => continue,
                Ok(Some(stored)) if stored.applied.entry.index < wanted.end => stored,
                Ok(_) => return Ok(None),
                Err(error) if is_damage(&error) => {
                    cursor.skip_damage(wanted.clone()).await?;
                    self.problem.get_or_insert_with(|| error.to_string());
                    continue;
                }
                Err(error) => return Err(error),
            };

            let Some(reference) = stored.reference else { return Ok(Some(stored)) };
            self.references.push((stored.applied.entry.index, reference));
            if !self.follows_references {
                return Ok(Some(stored));
            }
            match self.read_payload(reference).await {
                Err(error) if is_damage(&error) => drop(self.problem.get_or_insert_with(|| error.to_string())),
                payload => {
                    stored.applied.entry.payload = payload?.into();
                    return Ok(Some(stored));
                }
            }
        }
    }

    async fn read_payload(&mut self, reference: PayloadRef) -> io::Result<Bytes> {
        let PayloadRef { file: sequence, position, len, crc } = reference;
        let file = match self.shared_file.take().filter(|(open, _)| *open == sequence) {
            Some((_, file)) => file,
            None => shared_reader::open(self.context, sequence).await?,
        };
        self.shared_file = Some((sequence, file.clone()));

        let (payload, read_error) = self.mode.read(&*file, position, len as usize).await?;
        let is_trusted = StorageBug::RepairUnverified.is_injected() && matches!(self.mode, ReadMode::Medium(None));
        if payload.len() == len as usize && (is_trusted || crc_matches(crc32c::crc32c(&payload), crc)) {
            return Ok(payload);
        }
        let path = wal_files::shared_path(sequence);
        let mismatch = || format!("{path}: payload at byte {position} has a checksum mismatch");
        Err(corruption_error(read_error.unwrap_or_else(mismatch)))
    }
}
