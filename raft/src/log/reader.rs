//! Reader threads for cold reads (entries that are not cached), so that no caller blocks its own thread on a disk.

use super::{
    Damage, Entry,
    context::{DirectoryContext, PanicGuard},
    entry::{ENTRY_HEADER_LEN, EntryHeader, ReplicaKey},
    io::read_medium,
    pool::ThreadPool,
    state::{EntryLocation, EntrySlot, SharedGroupState},
    wal_files,
};
use bytes::Bytes;
use std::{io, sync::Arc};

/// Number of threads that read for consumers from the start. More are added while all of them are busy.
const FETCH_THREADS_MIN: usize = 2;
/// Limit of those threads for each core. They mostly wait for the disk.
const FETCH_THREADS_PER_CORE: usize = 4;
const FETCH_THREADS_MAX: usize = 128;
/// Largest read from a WAL file in bytes, unless a single entry is larger.
const WAL_READ_BYTES_MAX: u64 = 1 << 20;
/// Largest distance between two entries that one read from a WAL file fetches together.
const WAL_READ_GAP_BYTES_MAX: u64 = 8 << 10;
/// Maximum number of attempts of a read. A read looks up its entries again when their WAL file was recycled meanwhile.
pub(super) const READ_ATTEMPTS_MAX: usize = 8;

/// Purpose of a read, which selects the thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadPurpose {
    /// Reads by Raft, kept apart so that a replica that catches up or applies does not wait for consumers of old
    /// records.
    Replication,
    Fetch,
    /// Reads by the scrubber, which pauses between them.
    Scrub,
}

/// The reader threads for each purpose.
pub(super) struct ReaderPool {
    context: Arc<DirectoryContext>,
    replication: ThreadPool,
    fetch: ThreadPool,
    scrub: ThreadPool,
}

impl ReaderPool {
    pub(super) fn start(context: &Arc<DirectoryContext>) -> io::Result<Self> {
        let fetch_threads_max = match context.env.is_simulated() {
            true => FETCH_THREADS_MIN,
            false => std::thread::available_parallelism().map_or(1, usize::from) * FETCH_THREADS_PER_CORE,
        };
        let pool = |min, max| ThreadPool::new(&context.env, "log-reader", max).with_threads(min);
        Ok(Self {
            context: context.clone(),
            replication: pool(1, 1)?,
            fetch: pool(FETCH_THREADS_MIN, fetch_threads_max.min(FETCH_THREADS_MAX))?,
            scrub: pool(1, 1)?,
        })
    }

    /// Runs `work` on a reader thread and returns its result. The work is queued at once, and is done even if the
    /// future is dropped.
    pub(super) fn run<T, F, W>(
        &self,
        purpose: ReadPurpose,
        work: W,
    ) -> impl Future<Output = io::Result<T>> + use<T, F, W>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
        W: FnOnce() -> F + Send + 'static,
    {
        let pool = match purpose {
            ReadPurpose::Replication => &self.replication,
            ReadPurpose::Fetch => &self.fetch,
            ReadPurpose::Scrub => &self.scrub,
        };
        let context = self.context.clone();
        pool.run(async move {
            let _panic_guard = PanicGuard(context);
            work().await
        })
    }
}

/// Location in a WAL file of an entry that is not cached.
#[derive(Clone, Copy, Debug)]
pub(super) struct WalEntryRef {
    pub(super) header: EntryHeader,
    pub(super) file: u64,
    pub(super) position: u64,
}

/// Returns how many leading entries lie close together in one file, so that one read fetches them, and that read's
/// length in bytes.
fn next_read_span(wal_entries: &[WalEntryRef]) -> (usize, u64) {
    let first = wal_entries[0];
    let mut count = 1;
    let mut end = first.position + first.header.size();
    for wal_entry in &wal_entries[1..] {
        let next_end = wal_entry.position + wal_entry.header.size();
        let fits_in_read = wal_entry.file == first.file
            && (end..=end + WAL_READ_GAP_BYTES_MAX).contains(&wal_entry.position)
            && next_end - first.position <= WAL_READ_BYTES_MAX;
        if !fits_in_read {
            break;
        }
        count += 1;
        end = next_end;
    }
    (count, end - first.position)
}

/// Reads entries from WAL files. Returns `None` if some do not verify: then they have either moved meanwhile, or their
/// slots are now marked as damaged. So a caller that plans its read again makes progress.
pub(super) async fn read_wal(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    wal_entries: &[WalEntryRef],
) -> io::Result<Option<Vec<Entry>>> {
    let mut entries = Vec::with_capacity(wal_entries.len());
    let mut problem = None;
    let mut rest = wal_entries;
    while let Some(first) = rest.first().copied() {
        let (count, len) = next_read_span(rest);
        let len = usize::try_from(len).map_err(io::Error::other)?;
        let mut decoded = vec![None; count];
        if let Some(file) = context.files.file(first.file) {
            let bytes = file.read_at(first.position, len).await.unwrap_or_default();
            decoded = decode_entries(&bytes, shared.owner, &rest[..count]);
            if decoded.contains(&None) {
                // The page cache may hold wrong bytes.
                let _ = file.forget().await;
                let read = read_medium(&*file, first.position, len).await?;
                decoded = decode_entries(&read.bytes, shared.owner, &rest[..count]);
                problem = problem.or(read.unreadable.map(|(error, _)| error.to_string()));
            }
        }
        entries.append(&mut decoded);
        rest = &rest[count..];
    }

    if entries.contains(&None) {
        let failed = wal_entries.iter().zip(&entries).filter(|(_, entry)| entry.is_none());
        mark_damaged(context, shared, failed.map(|(wal_entry, _)| wal_entry), problem);
    }
    Ok(entries.into_iter().collect())
}

/// Decodes `wal_entries` from `bytes`, which begin at the first entry's position; `None` for each entry that does
/// not verify.
fn decode_entries(bytes: &Bytes, owner: ReplicaKey, wal_entries: &[WalEntryRef]) -> Vec<Option<Entry>> {
    let entry = |wal_entry: &WalEntryRef| {
        let start = usize::try_from(wal_entry.position - wal_entries[0].position).ok()?;
        let end = start + ENTRY_HEADER_LEN + wal_entry.header.len as usize;
        let header = EntryHeader::parse(bytes.get(start..)?, owner)?;
        (header == wal_entry.header && end <= bytes.len())
            .then(|| header.to_entry(bytes.slice(start + ENTRY_HEADER_LEN..end).into()))?
    };
    wal_entries.iter().map(entry).collect()
}

/// Marks the slots of entries that do not verify, unless they have moved meanwhile.
fn mark_damaged<'a>(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    failed: impl Iterator<Item = &'a WalEntryRef>,
    read_error: Option<String>,
) {
    let mut found = Vec::new();
    let mut state = shared.state();
    // No file is kept for a replica that was removed.
    let is_removed = state.removed;
    for &WalEntryRef { header, file, position } in failed.filter(|_| !is_removed) {
        let index = header.id.index;
        let is_unmoved =
            |slot: &&mut EntrySlot| slot.header == header && slot.location == EntryLocation::Wal { file, position };
        let Some(slot) = state.slot_mut(index).filter(is_unmoved).filter(|slot| !slot.is_damaged) else { continue };
        slot.is_damaged = true;

        let offsets = slot.stamp.as_ref().map(|stamp| stamp.offset..stamp.offset_end);
        let mismatch = || format!("{}: entry at byte {position} has a checksum mismatch", wal_files::path(file));
        let reason = read_error.clone().unwrap_or_else(mismatch);
        state.wal_damage.get_or_insert_with(|| reason.clone());
        Damage::push(&mut found, Damage::new(index..index + 1, offsets, reason));
        context.replace_damaged_wal_file(file);
    }
    drop(state);
    found.iter().for_each(|damage| context.report_damage(shared, damage));
}
