//! The reference table of a segment: the [lists](super::references) of what it uses of shared files.
//!
//! ```text
//!  <first index>.refs, 16 hex digits, in groups/<group>-<replica>/
//!  magic u32 | version u16 | 0 ×2 | ( first index u64 | WAL file u64 | payload bytes u64 )… | crc u32 (seeded by the path)
//! ```
//! In a data directory of version 3, every segment has a table, even an empty one. So a start notices a table that is
//! lost, and builds it again from the segment before anything is freed.

use super::{
    context::DirectoryContext,
    entry::ReplicaKey,
    identity,
    io::{is_damage, is_out_of_space, read_small_file},
    record::FieldReader,
    references::{LIST_BYTES_UPPER_BOUND, ReferenceList},
    segment::{self, PayloadRef, Segment, SegmentRange},
    segment_cursor::ReadMode,
    segment_scan::SegmentScan,
    staging::StagedWrites,
};
use bytes::{BufMut, Bytes, BytesMut};
use std::{io, sync::atomic::Ordering::Relaxed};

const MAGIC: u32 = 0x4652_5748;
pub(super) const VERSION: u16 = 2;
/// Number of tables that the upgrade of a directory makes durable at once.
const TABLES_PER_COMMIT: usize = 256;

fn crc(path: &str, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(path.as_bytes()), bytes)
}

pub(super) fn encode(path: &str, lists: &[ReferenceList]) -> Bytes {
    let mut out = BytesMut::with_capacity(12 + 24 * lists.len());
    out.put_u32_le(MAGIC);
    out.put_u32_le(VERSION.into());
    for list in lists {
        [list.first, list.file, list.bytes].into_iter().for_each(|field| out.put_u64_le(field));
    }
    let crc = crc(path, &out);
    out.put_u32_le(crc);
    out.freeze()
}

/// Decodes a table; `None` when it is damaged or belongs to another path.
pub(super) fn decode(owner: ReplicaKey, path: &str, bytes: &Bytes) -> Option<Vec<ReferenceList>> {
    let (body, stored_crc) = bytes.split_last_chunk()?;
    let mut reader = FieldReader(bytes.slice(..body.len()));
    if u32::from_le_bytes(*stored_crc) != crc(path, body) || reader.u32()? != MAGIC || reader.u32()? != VERSION.into() {
        return None;
    }

    let mut lists = Vec::new();
    while !reader.0.is_empty() {
        let (first, file) = (reader.u64()?, reader.u64()?);
        lists.push(ReferenceList {
            owner,
            first,
            file,
            bytes: reader.u64().filter(|it| *it < LIST_BYTES_UPPER_BOUND)?,
        });
    }
    Some(lists)
}

/// Whether `name` is that of a table.
pub(super) fn is_table_name(name: &str) -> bool {
    segment::parse_first_index(name).is_some() && name.get(16..) == Some(".refs")
}

/// Reads a segment's table. The inner error says why it is unusable.
pub(super) async fn read(
    context: &DirectoryContext,
    owner: ReplicaKey,
    segment: &Segment,
    is_direct: bool,
) -> io::Result<Result<Vec<ReferenceList>, String>> {
    let path = segment.table_path(owner);
    match read_small_file(&*context.disk, &path, is_direct, |bytes| decode(owner, &path, bytes)).await {
        Err(error) if is_damage(&error) => Ok(Err(error.to_string())),
        other => Ok(other?.ok_or_else(|| format!("{path} is missing"))),
    }
}

/// Returns the lists for ascending references, each given with the index of its entry.
pub(super) fn lists_of(owner: ReplicaKey, references: &[(u64, PayloadRef)]) -> Vec<ReferenceList> {
    let list = |run: &[(u64, PayloadRef)]| {
        let bytes = run.iter().map(|(_, reference)| u64::from(reference.len)).sum();
        ReferenceList { owner, first: run[0].0, file: run[0].1.file, bytes }
    };
    references.chunk_by(|a, b| a.1.file == b.1.file).map(list).collect()
}

/// Stages the table of a segment with the lists in memory, and with one more if a write is about to add it.
pub(super) async fn stage(
    context: &DirectoryContext,
    owner: ReplicaKey,
    range: &SegmentRange,
    added: Option<ReferenceList>,
    staged: &mut StagedWrites,
) -> io::Result<()> {
    let mut lists = context.references.lists_of(owner, range.entries());
    lists.extend(added);
    let path = range.segment.table_path(owner);
    let bytes = encode(&path, &lists);
    // A start ignores the table of a segment without entries, so the first needs no temporary file.
    match range.entries().is_empty() {
        true => staged.create(context, &path, bytes).await,
        false => staged.replace(context, path, bytes).await,
    }
}

/// Adds a segment's lists to the index at a start. Writes the table again if it is damaged, or if it has lists of writes
/// that the WAL has not recorded.
pub(super) async fn load(context: &DirectoryContext, owner: ReplicaKey, range: &SegmentRange) -> io::Result<()> {
    let (lists, is_current) = match read(context, owner, &range.segment, false).await? {
        Ok(mut lists) => {
            let count = lists.len();
            lists.retain(|list| range.entries().contains(&list.first));
            let is_current = lists.len() == count;
            (lists, is_current)
        }
        Err(reason) => {
            context.report_replaced_file(&reason);
            let mut scan = SegmentScan::open(context, owner, *range, ReadMode::Medium(None), false).await?;
            while scan.next().await?.is_some() {}
            (lists_of(owner, &scan.references), false)
        }
    };
    lists.into_iter().for_each(|list| context.references.add(list));
    if is_current {
        return Ok(());
    }

    let write = async {
        let mut staged = StagedWrites::default();
        context.disk.create_directory(&segment::replica_dir(owner)).await?;
        stage(context, owner, range, None, &mut staged).await?;
        staged.commit(context).await
    };
    write.await.or_else(|error| if is_out_of_space(&error) { Ok(()) } else { Err(error) })
}

impl DirectoryContext {
    pub(super) fn has_reference_tables(&self) -> bool {
        self.format_version.load(Relaxed) >= identity::VERSION_WITH_REFERENCE_TABLES
    }

    /// Gives every segment a table, and then makes older releases reject the directory. Must precede the first
    /// reference. Only the recycler calls this.
    pub(super) async fn upgrade_format(&self) -> io::Result<()> {
        if self.has_reference_tables() {
            return Ok(());
        }
        let mut segments = Vec::new();
        let mut upgraded = std::collections::BTreeSet::new();
        let groups: Vec<_> = self.groups().values().cloned().collect();
        for shared in groups {
            let state = shared.state();
            let ranges = (0..state.segments.len()).map(|position| state.segment_range(position));
            segments.extend(ranges.filter(|range| !range.entries().is_empty()).map(|range| (shared.owner, range)));
            upgraded.insert(shared.owner);
        }
        for segments in segments.chunks(TABLES_PER_COMMIT) {
            let mut staged = StagedWrites::default();
            for (owner, range) in segments {
                self.disk.create_directory(&segment::replica_dir(*owner)).await?;
                stage(self, *owner, range, None, &mut staged).await?;
            }
            staged.commit(self).await?;
        }

        identity::store(&*self.disk, self.id, identity::VERSION_WITH_REFERENCE_TABLES).await?;
        self.format_version.store(identity::VERSION_WITH_REFERENCE_TABLES, Relaxed);
        for list in self.references.all_lists().into_iter().filter(|list| upgraded.contains(&list.owner)) {
            self.disk.remove(&list.path()).await?;
        }
        Ok(())
    }
}
