//! Keeps what a repair discards, until the owner purges it.
//!
//! | file in `set-aside/` | content |
//! |---|---|
//! | `<group>-<replica>` | The entries of a discarded replica that were only in the WAL, laid out like a segment |
//! | `wal-*`, `groups-*` | A copy of a file with damaged entries, from before they were dropped |
//!
//! **Invariant:** while a replica has such a file, its directory and the payloads that it refers to are not deleted. So
//! its segments need no copy.

use super::{
    Applied, Directory, Entry, Group, ReadError, Stamp,
    context::DirectoryContext,
    entry::ReplicaKey,
    io::{GROUPS_DIR, TEMPORARY_SUFFIX, is_damage, open_stored, read_medium, replace_with_temporary},
    jobs::RecyclerJob,
    reader::ReadPurpose,
    segment::{self, Segment, StoredEntry},
    segment_cursor::{ReadMode, SegmentCursor},
    state::EntryLocation,
    wal_files,
};
use crate::{
    GroupId,
    disk::{Disk, File},
};
use bytes::Bytes;
use std::{collections::BTreeSet, io, ops::Range, sync::Arc};

const SET_ASIDE_DIR: &str = "set-aside";
/// Bytes that are copied at once.
const CHUNK_BYTES: usize = 1 << 20;
/// The note that marks an entry which its replica had not applied.
const UNAPPLIED_NOTE: &[u8] = b"unapplied";

fn path_of(owner: ReplicaKey) -> String {
    segment::replica_dir(owner).replacen(GROUPS_DIR, SET_ASIDE_DIR, 1)
}

fn parse_owner(name: &str) -> Option<ReplicaKey> {
    segment::parse_replica_dir(&format!("{GROUPS_DIR}/{name}"))
}

async fn open_if_present(disk: &dyn Disk, path: &str) -> io::Result<Option<Arc<dyn File>>> {
    match disk.open(path, false).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

impl DirectoryContext {
    pub(super) async fn set_aside_wal_file(&self, sequence: u64) {
        let file = wal_files::path(sequence);
        match self.set_aside_file(&file).await {
            Ok(()) => tracing::info!(file, "set aside what is left of a WAL file"),
            Err(error) => tracing::warn!(file, %error, "failed to set aside a WAL file"),
        }
    }

    /// Copies a file, with zeros for unreadable blocks.
    async fn set_aside_file(&self, path: &str) -> io::Result<()> {
        let copy_path = format!("{SET_ASIDE_DIR}/{}", path.replace('/', "-"));
        let Some(source) = open_if_present(&*self.disk, path).await? else { return Ok(()) };
        let Some(mut copy) = NewFile::create(self, &copy_path).await? else { return Ok(()) };
        for position in (0..source.len().await?).step_by(CHUNK_BYTES) {
            copy.append(read_medium(&*source, position, CHUNK_BYTES).await?.bytes).await?;
        }
        copy.finish().await
    }

    pub(super) async fn is_set_aside(&self, owner: ReplicaKey) -> io::Result<bool> {
        Ok(open_if_present(&*self.disk, &path_of(owner)).await?.is_some())
    }
}

/// A file in `set-aside/` that is being written.
struct NewFile<'a> {
    context: &'a DirectoryContext,
    path: &'a str,
    file: Arc<dyn File>,
    len: u64,
}

impl<'a> NewFile<'a> {
    /// Returns `None` if an earlier attempt has finished the file.
    async fn create(context: &'a DirectoryContext, path: &'a str) -> io::Result<Option<Self>> {
        if open_if_present(&*context.disk, path).await?.is_some() {
            return Ok(None);
        }
        context.disk.create_directory(SET_ASIDE_DIR).await?;
        context.disk.sync_directory("").await?;
        let file = context.disk.open(&format!("{path}{TEMPORARY_SUFFIX}"), true).await?;
        file.set_len(0).await?;
        Ok(Some(Self { context, path, file, len: 0 }))
    }

    async fn append(&mut self, bytes: Bytes) -> io::Result<()> {
        let len = bytes.len() as u64;
        self.context.check_room_for_segment(len)?;
        self.file.write_at(self.len, &[bytes]).await?;
        self.len += len;
        Ok(())
    }

    async fn finish(self) -> io::Result<()> {
        self.file.sync().await?;
        replace_with_temporary(&*self.context.disk, SET_ASIDE_DIR, self.path).await
    }
}

impl Directory {
    /// Makes the entries of a group's replica outlast its removal. Durable on return. Returns the path for
    /// [`read_set_aside`], if there is a replica.
    pub async fn set_aside(&self, group: GroupId) -> io::Result<Option<String>> {
        let log = self.loaded_group(group);
        let faulty = self.inner.faulty.lock().get(&group).map(|(replica, _)| *replica);
        let Some(replica) = log.as_ref().map(Group::replica).or(faulty) else { return Ok(None) };
        let owner = ReplicaKey { group, replica };

        let context = self.inner.core.context.clone();
        let work = move || async move {
            let path = path_of(owner);
            if let Some(mut file) = NewFile::create(&context, &path).await? {
                file.append(segment::encode_header(owner, &Segment::starting_after(None, 0))).await?;
                if let Some(log) = log {
                    log.copy_wal_entries(&mut file).await?;
                }
                file.finish().await?;
            }
            Ok(Some(path))
        };
        // The work waits for the reader thread of replication, so it needs another one.
        self.inner.core.readers.run(ReadPurpose::Fetch, work).await?
    }

    /// Whether anything is set aside, also by the start of this directory.
    pub async fn has_set_aside(&self) -> io::Result<bool> {
        let context = self.inner.core.context.clone();
        let work = move || async move { Ok(!context.disk.list(SET_ASIDE_DIR).await?.is_empty()) };
        self.inner.core.readers.run(ReadPurpose::Fetch, work).await?
    }

    /// Deletes everything that is set aside.
    pub async fn purge_set_aside(&self) -> io::Result<()> {
        let in_use: Vec<_> =
            self.groups().into_iter().map(|(group, replica, _)| ReplicaKey { group, replica }).collect();
        let context = self.inner.core.context.clone();
        let work = move || async move {
            let names = context.disk.list(SET_ASIDE_DIR).await?;
            context.disk.remove(SET_ASIDE_DIR).await?;
            context.disk.sync_directory("").await?;
            // A crash may have prevented a replica's removal.
            for owner in names.iter().filter_map(|name| parse_owner(name)).filter(|owner| !in_use.contains(owner)) {
                context.submit_job(RecyclerJob::DeleteReplicaFiles(owner));
            }
            Ok(())
        };
        self.inner.core.readers.run(ReadPurpose::Fetch, work).await?
    }
}

impl Group {
    /// Appends the intact entries that are in no segment.
    async fn copy_wal_entries(&self, file: &mut NewFile<'_>) -> io::Result<()> {
        let first = self.shared.state().unmoved_slots().next().map(|slot| slot.header.id.index);
        let Some((mut next, last)) = first.zip(self.last()) else { return Ok(()) };
        while next <= last.index {
            let entries = match self.read_local(next, last.index + 1, CHUNK_BYTES).await {
                Err(ReadError::Damaged { .. }) => Vec::new(),
                other => other?,
            };
            next += entries.len().max(1) as u64;

            let mut parts = Vec::new();
            for entry in entries {
                let stamp = self.shared.state().slot(entry.index).and_then(|slot| slot.stamp.clone());
                let stamp = stamp.unwrap_or(Stamp { note: Bytes::from_static(UNAPPLIED_NOTE), ..Stamp::default() });
                segment::encode_entry(self.shared.owner, &Applied { entry, stamp }, &mut parts);
            }
            file.append(parts.concat().into()).await?;
        }
        Ok(())
    }

    /// Copies the files that hold these damaged entries. Durable on return.
    pub async fn set_aside_damage(&self, entries: Range<u64>) -> io::Result<()> {
        let paths = self.files_with(&entries);
        let context = self.core.context.clone();
        let work = move || async move {
            for path in paths {
                context.set_aside_file(&path).await?;
            }
            Ok(())
        };
        self.core.readers.run(ReadPurpose::Fetch, work).await?
    }

    /// Returns the paths under which these entries and their payloads may be stored.
    fn files_with(&self, entries: &Range<u64>) -> BTreeSet<String> {
        let owner = self.shared.owner;
        let state = self.shared.state();
        let mut paths = BTreeSet::new();
        let mut sequences = BTreeSet::new();
        for range in (0..state.segments.len()).map(|position| state.segment_range(position)) {
            if range.segment.first < entries.end && entries.start < range.end {
                paths.insert(range.segment.path(owner));
                let lists = self.core.context.references.lists_of(owner, range.segment.first..entries.end);
                let first = lists.iter().map(|list| list.first).rfind(|first| *first <= entries.start);
                sequences.extend(lists.iter().filter(|list| Some(list.first) >= first).map(|list| list.file));
            }
        }
        for slot in state.unmoved_slots().filter(|slot| entries.contains(&slot.header.id.index)) {
            if let EntryLocation::Wal { file, .. } = slot.location {
                sequences.insert(file);
            }
        }
        paths.extend(sequences.into_iter().flat_map(|file| [wal_files::path(file), wal_files::shared_path(file)]));
        paths
    }
}

/// What [`read_set_aside`] finds.
#[derive(Debug)]
pub enum SetAsideEntry {
    /// An entry with its offsets.
    Applied(Applied),
    /// An entry that the replica had not applied since its last start. It may not be committed.
    Unapplied(Entry),
    /// Entries that cannot be read, with the reason.
    Damaged(String),
}

/// Visits the entries of the replica whose file in `set-aside/` has this name, in order. Changes nothing.
pub async fn read_set_aside(
    disk: &dyn Disk,
    name: &str,
    visit: &mut (dyn FnMut(SetAsideEntry) -> io::Result<()> + Send),
) -> io::Result<()> {
    let owner = parse_owner(name).ok_or_else(|| io::Error::other("the file is not that of a discarded replica"))?;
    let names = disk.list(&segment::replica_dir(owner)).await?;
    let segments = names.iter().filter_map(|name| Segment::parse(name)).map(|segment| segment.path(owner));
    let paths: Vec<_> = segments.chain([path_of(owner)]).collect();

    let mut next = None;
    for path in paths {
        let mut cursor = SegmentCursor::open_path(disk, owner, (path, None), 0, ReadMode::Medium(None)).await?;
        while let Some(read) = cursor.next().await.transpose() {
            match read {
                Ok(stored) if Some(stored.applied.entry.index) < next => {}
                Ok(stored) => {
                    let index = stored.applied.entry.index;
                    if let Some(first) = next.replace(index + 1).filter(|expected| *expected < index) {
                        visit(SetAsideEntry::Damaged(format!("entries {first} to {} are missing", index - 1)))?;
                    }
                    let entry = with_payload(disk, stored).await;
                    visit(entry.unwrap_or_else(|error| SetAsideEntry::Damaged(format!("entry {index}: {error}"))))?;
                }
                Err(error) if is_damage(&error) => {
                    visit(SetAsideEntry::Damaged(error.to_string()))?;
                    cursor.skip_damage(next.unwrap_or(0)..u64::MAX).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

async fn with_payload(disk: &dyn Disk, stored: StoredEntry) -> io::Result<SetAsideEntry> {
    let StoredEntry { mut applied, reference, position: _ } = stored;
    if let Some(reference) = reference {
        let file = match open_if_present(disk, &wal_files::path(reference.file)).await? {
            Some(file) => file,
            None => open_stored(disk, &wal_files::shared_path(reference.file)).await?,
        };
        let payload = file.read_at(reference.position, reference.len as usize).await?;
        if crc32c::crc32c(&payload) != reference.crc {
            return Err(io::Error::other("its shared payload has a checksum mismatch"));
        }
        applied.entry.payload = payload.into();
    }
    Ok(match applied.stamp.note == UNAPPLIED_NOTE {
        true => SetAsideEntry::Unapplied(applied.entry),
        false => SetAsideEntry::Applied(applied),
    })
}
