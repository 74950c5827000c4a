//! When the WAL continues in a new file, and how it gets that file.
//!
//! A new file takes three syncs. While syncs are slow, another thread does them, and flushes go to the current file
//! meanwhile, even beyond its usual size. Recovery ignores a file until it has its first frame.

use super::{context::DirectoryContext, io::closed_error, wal_files};
use crate::disk::File;
use std::{io, sync::Arc};
use tokio::sync::{oneshot, watch};

/// Number of flushes in whose time a file can be created.
const FLUSHES_PER_CREATION: u64 = 4;

/// The WAL writer's state between two files.
#[derive(Default)]
pub(super) struct Rotation(Option<Creation>);

/// The creation of a file by another thread.
struct Creation {
    file: oneshot::Receiver<io::Result<Arc<dyn File>>>,
    /// Changes with each sync.
    progress: watch::Receiver<()>,
    flushes: u64,
}

impl Rotation {
    /// Whether a frame of `len` bytes should begin the file `next`, rather than be written at `position`.
    pub(super) fn is_due(&mut self, context: &Arc<DirectoryContext>, next: u64, position: u64, len: u64) -> bool {
        let has_room_for = |frames| position + frames * len <= context.options.wal_file_bytes;
        let may_grow = !context.is_low_on_space();
        if self.0.is_none() && may_grow && context.gauges.has_slow_syncs() && !has_room_for(FLUSHES_PER_CREATION) {
            // Without a thread, the writer creates the file itself.
            self.0 = Creation::start(context, next).ok();
        }

        let Some(creation) = &mut self.0 else { return !has_room_for(1) };
        creation.flushes += 1;
        let may_wait = has_room_for(1) || (may_grow && creation.flushes <= FLUSHES_PER_CREATION);
        !creation.file.is_empty() || !may_wait
    }

    /// Returns the file `next`, with a durable name. Waits for space if necessary.
    pub(super) async fn next_file(&mut self, context: &DirectoryContext, next: u64) -> io::Result<Arc<dyn File>> {
        match self.finish(context).await? {
            Some(file) => Ok(file),
            None => create(context, next, || context.gauges.restart_flush_timer()).await,
        }
    }

    /// Waits for the file that another thread creates, if any.
    pub(super) async fn finish(&mut self, context: &DirectoryContext) -> io::Result<Option<Arc<dyn File>>> {
        let Some(mut creation) = self.0.take() else { return Ok(None) };
        while creation.progress.changed().await.is_ok() {
            context.gauges.restart_flush_timer();
        }
        creation.file.await.map_err(|_| closed_error())?.map(Some)
    }
}

impl Creation {
    fn start(context: &Arc<DirectoryContext>, sequence: u64) -> io::Result<Self> {
        let (file_sender, file) = oneshot::channel();
        let (progress_sender, progress) = watch::channel(());
        let shared = context.clone();
        context.env.spawn_thread("log-rotation", move || {
            Box::pin(async move {
                let file = create(&shared, sequence, || progress_sender.send_replace(())).await;
                // The context holds the directory's lock.
                drop((shared, progress_sender));
                let _ = file_sender.send(file);
            })
        })?;
        Ok(Self { file, progress, flushes: 0 })
    }
}

async fn create(context: &DirectoryContext, sequence: u64, on_sync: impl Fn() + Sync) -> io::Result<Arc<dyn File>> {
    let create = || wal_files::create(&*context.disk, context.id, &context.spares, sequence, &on_sync);
    context.retry_while_full(create).await
}
