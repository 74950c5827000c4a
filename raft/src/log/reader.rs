//! Reader threads for cold reads (entries that are not cached), so that no caller blocks its own thread on a disk.

use super::{
    Entry, LogId,
    context::{DirectoryContext, PanicGuard},
    entry::{ENTRY_HEADER_LEN, EntryHeader, ReplicaKey},
    io::{closed_error, corruption_error},
    state::{EntryLocation, SharedGroupState},
};
use crate::env::LocalFuture;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};
use tokio::sync::{mpsc, oneshot};

/// Number of reader threads that serve consumers, per data directory. Raft's reads have one more thread of their own.
const CONSUMER_READER_THREADS: usize = 2;
/// Largest read from a WAL file in bytes, unless a single entry is larger.
const WAL_READ_BYTES_MAX: u64 = 1 << 20;

type ReadTask = Box<dyn FnOnce() -> BoxFuture<'static, ()> + Send>;

/// Purpose of a read, which selects the thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadPurpose {
    /// Reads by Raft, kept apart so that a replica that catches up or applies does not wait for consumers of old
    /// records.
    Replication,
    Fetch,
}

/// Pool of reader threads, which exit when it is dropped.
pub(super) struct ReaderPool {
    threads: Vec<mpsc::UnboundedSender<ReadTask>>,
    next_thread: AtomicUsize,
}

impl ReaderPool {
    pub(super) fn start(context: &Arc<DirectoryContext>) -> io::Result<Self> {
        let mut threads = Vec::new();
        for i in 0..=CONSUMER_READER_THREADS {
            let (tx, mut rx) = mpsc::unbounded_channel::<ReadTask>();
            let panic_guard = PanicGuard(context.clone());
            context.env.spawn_thread(&format!("log-reader-{i}"), move || -> LocalFuture {
                Box::pin(async move {
                    let _panic_guard = panic_guard;
                    while let Some(work) = rx.recv().await {
                        work().await;
                    }
                })
            })?;
            threads.push(tx);
        }
        Ok(Self { threads, next_thread: AtomicUsize::new(0) })
    }

    /// Runs `work` on a reader thread and returns its result. Thread 0 serves Raft; the other threads serve consumers
    /// in turn.
    pub(super) async fn run<T, F>(
        &self,
        purpose: ReadPurpose,
        work: impl FnOnce() -> F + Send + 'static,
    ) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (tx, rx) = oneshot::channel();
        let thread = match purpose {
            ReadPurpose::Replication => 0,
            ReadPurpose::Fetch => 1 + self.next_thread.fetch_add(1, Relaxed) % CONSUMER_READER_THREADS,
        };
        let work: ReadTask = Box::new(move || Box::pin(async move { drop(tx.send(work().await)) }));
        self.threads[thread].send(work).map_err(|_| closed_error())?;
        rx.await.map_err(|_| closed_error())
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
            && wal_entry.position >= end
            && next_end - first.position <= WAL_READ_BYTES_MAX;
        if !fits_in_read {
            break;
        }
        count += 1;
        end = next_end;
    }
    (count, end - first.position)
}

/// Reads entries from WAL files. The error `NotFound` says that a file was recycled meanwhile: look up the locations
/// again.
pub(super) async fn read_wal(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    wal_entries: &[WalEntryRef],
) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::with_capacity(wal_entries.len());
    let mut rest = wal_entries;
    while let Some(first) = rest.first().copied() {
        let (count, len) = next_read_span(rest);
        let file = context
            .files
            .file(first.file)
            .ok_or_else(|| relocated_or_corrupt_error(shared, &first, "was not found: the file is gone"))?;
        let len = usize::try_from(len).map_err(io::Error::other)?;

        let mut decoded = decode_entries(&file.read_at(first.position, len).await?, shared.owner, &rest[..count]);
        if decoded.iter().any(Option::is_none) {
            // The page cache may hold wrong bytes: read again from the disk itself.
            file.forget().await?;
            decoded = decode_entries(&file.read_at(first.position, len).await?, shared.owner, &rest[..count]);
        }

        for (entry, wal_entry) in decoded.into_iter().zip(rest) {
            entries.push(entry.ok_or_else(|| relocated_or_corrupt_error(shared, wal_entry, "is corrupt"))?);
        }
        rest = &rest[count..];
    }
    Ok(entries)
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

/// Returns the error for an entry that does not verify or whose file is gone: `NotFound` if the entry has moved
/// meanwhile, else damage. So a caller retries only with a new location, and never for ever.
fn relocated_or_corrupt_error(shared: &SharedGroupState, wal_entry: &WalEntryRef, problem: &str) -> io::Error {
    let LogId { term, index } = wal_entry.header.id;
    let state = shared.state();
    let location = EntryLocation::Wal { file: wal_entry.file, position: wal_entry.position };
    let is_unmoved = state.slot(index).is_some_and(|slot| slot.header == wal_entry.header && slot.location == location);
    // No file is kept for a replica that was removed.
    if is_unmoved && !state.removed {
        corruption_error(format!(
            "entry {term}.{index} of Raft group {} in WAL file {:016x} {problem}",
            shared.owner.group, wal_entry.file
        ))
    } else {
        io::ErrorKind::NotFound.into()
    }
}
