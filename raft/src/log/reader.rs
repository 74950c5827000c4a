//! Reader threads for cold reads (entries that are not cached), so that no caller blocks its own thread on a disk.

use super::{
    Entry, LogId,
    common::{Common, Running},
    entry::{EntryHead, HEAD, Owner},
    io::{closed, damaged},
    state::{Place, Shared},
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
const READERS: usize = 2;
/// Largest read from a WAL file in bytes, unless a single entry is larger.
const RUN_BYTES: u64 = 1 << 20;

type Work = Box<dyn FnOnce() -> BoxFuture<'static, ()> + Send>;

/// Purpose of a read, which selects the thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum For {
    /// Reads by Raft, kept apart so that a replica that catches up or applies does not wait for consumers of old
    /// records.
    Replicas,
    Consumers,
}

/// Pool of reader threads, which exit when it is dropped.
pub(super) struct Readers {
    threads: Vec<mpsc::UnboundedSender<Work>>,
    next: AtomicUsize,
}

impl Readers {
    pub(super) fn start(common: &Arc<Common>) -> io::Result<Self> {
        let mut threads = Vec::new();
        for i in 0..=READERS {
            let (tx, mut rx) = mpsc::unbounded_channel::<Work>();
            let running = Running(common.clone());
            common.env.spawn_thread(&format!("log-reader-{i}"), move || -> LocalFuture {
                Box::pin(async move {
                    let _running = running;
                    while let Some(work) = rx.recv().await {
                        work().await;
                    }
                })
            })?;
            threads.push(tx);
        }
        Ok(Self { threads, next: AtomicUsize::new(0) })
    }

    /// Runs `work` on a reader thread and returns its result. Thread 0 serves Raft; the other threads serve consumers
    /// in turn.
    pub(super) async fn run<T, F>(&self, who: For, work: impl FnOnce() -> F + Send + 'static) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (tx, rx) = oneshot::channel();
        let thread = match who {
            For::Replicas => 0,
            For::Consumers => 1 + self.next.fetch_add(1, Relaxed) % READERS,
        };
        let work: Work = Box::new(move || Box::pin(async move { drop(tx.send(work().await)) }));
        self.threads[thread].send(work).map_err(|_| closed())?;
        rx.await.map_err(|_| closed())
    }
}

/// Location in a WAL file of an entry that is not cached.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cold {
    pub(super) head: EntryHead,
    pub(super) file: u64,
    pub(super) position: u64,
}

/// Returns how many leading entries lie close together in one file, so that one read fetches them, and that read's
/// length in bytes.
fn run(colds: &[Cold]) -> (usize, u64) {
    let first = colds[0];
    let mut count = 1;
    let mut end = first.position + first.head.size();
    for cold in &colds[1..] {
        let next_end = cold.position + cold.head.size();
        let near = cold.file == first.file && cold.position >= end && next_end - first.position <= RUN_BYTES;
        if !near {
            break;
        }
        count += 1;
        end = next_end;
    }
    (count, end - first.position)
}

/// Reads entries from WAL files. The error `NotFound` says that a file was recycled meanwhile: look up the locations
/// again.
pub(super) async fn read_wal(common: &Common, shared: &Shared, colds: &[Cold]) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::with_capacity(colds.len());
    let mut rest = colds;
    while let Some(first) = rest.first().copied() {
        let (count, len) = run(rest);
        let file = common
            .files
            .file(first.file)
            .ok_or_else(|| moved_or_damaged(shared, &first, "was not found: the file is gone"))?;
        let len = usize::try_from(len).map_err(io::Error::other)?;

        let mut found = take_apart(&file.read_at(first.position, len).await?, shared.owner, &rest[..count]);
        if found.iter().any(Option::is_none) {
            // The page cache may hold wrong bytes: read again from the disk itself.
            file.forget().await?;
            found = take_apart(&file.read_at(first.position, len).await?, shared.owner, &rest[..count]);
        }

        for (entry, cold) in found.into_iter().zip(rest) {
            entries.push(entry.ok_or_else(|| moved_or_damaged(shared, cold, "is corrupt"))?);
        }
        rest = &rest[count..];
    }
    Ok(entries)
}

/// Decodes `wal_entries` from `bytes`, which begin at the first entry's position; `None` for each entry that does
/// not verify.
fn take_apart(bytes: &Bytes, owner: Owner, colds: &[Cold]) -> Vec<Option<Entry>> {
    let entry = |cold: &Cold| {
        let at = usize::try_from(cold.position - colds[0].position).ok()?;
        let end = at + HEAD + cold.head.len as usize;
        let head = EntryHead::parse(bytes.get(at..)?, owner)?;
        (head == cold.head && end <= bytes.len()).then(|| head.entry(bytes.slice(at + HEAD..end).into()))?
    };
    colds.iter().map(entry).collect()
}

/// Returns the error for an entry that does not verify or whose file is gone: `NotFound` if the entry has moved
/// meanwhile, else damage. So a caller retries only with a new location, and never for ever.
fn moved_or_damaged(shared: &Shared, cold: &Cold, what: &str) -> io::Error {
    let LogId { term, index } = cold.head.id;
    let state = shared.state();
    let place = Place::Wal { file: cold.file, position: cold.position };
    let still = state.slot(index).is_some_and(|slot| slot.head == cold.head && slot.place == place);
    // No file is kept for a replica that was removed.
    if still && !state.gone {
        damaged(format!(
            "entry {term}.{index} of Raft group {} in WAL file {:016x} {what}",
            shared.owner.group, cold.file
        ))
    } else {
        io::ErrorKind::NotFound.into()
    }
}
