//! The worker's stdout and stderr. One thread writes the commands' output, the worker's messages and the progress line
//! in order, so that a slow reader blocks only the commands.
//!
//! Errors on stderr are ignored. After an error on stdout, nothing more is written there.

use crate::output;
use highwater_protocol::clock;
use highwater_raft::env::Env;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use rustix::{
    event::{PollFd, PollFlags},
    io::Errno,
};
use std::{io, os::fd::AsFd, sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch},
    time::Instant,
};

/// Maximum number of chunks of the commands' output that wait to be written.
const CHUNKS_QUEUED_MAX: usize = 16;

/// One of the worker's output streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stream {
    Stdout,
    Stderr,
}

/// A piece of a command's output.
pub(super) struct Chunk {
    pub(super) stream: Stream,
    pub(super) bytes: Vec<u8>,
    /// Set to `true` if the chunk is for stdout and could not be written.
    pub(super) is_lost: watch::Sender<bool>,
}

/// Room for one [`Chunk`] in the queue of the writing thread.
pub(super) struct ChunkPermit {
    _permit: Option<OwnedSemaphorePermit>,
}

enum Request {
    Chunk(Chunk, ChunkPermit),
    Message(String),
    Status(String),
    ClearStatus,
    Flush(oneshot::Sender<()>),
}

/// Handle of the writing thread.
#[derive(Clone)]
pub(super) struct Console {
    /// Permits bound the chunks. The rest is bounded because each job waits for a flush.
    requests: mpsc::UnboundedSender<Request>,
    permits: Arc<Semaphore>,
    state: Arc<WriterState>,
    shows_status: bool,
}

#[derive(Default)]
struct WriterState {
    stdout_error: watch::Sender<Option<String>>,
    /// Start of the request that the thread is working on.
    busy_since: Mutex<Option<Instant>>,
}

impl Console {
    pub(super) fn start() -> io::Result<Self> {
        let style = ProgressStyle::with_template("{spinner} {msg}");
        let style = style.unwrap_or_else(|_| ProgressStyle::default_spinner());
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_style(style);
        let shows_status = !bar.is_hidden();

        let (requests, mut receiver) = mpsc::unbounded_channel();
        let state = Arc::new(WriterState::default());
        let writer = state.clone();
        Env::real().spawn_thread("output", move || {
            Box::pin(async move {
                while let Some(request) = receiver.recv().await {
                    *writer.busy_since.lock() = Some(clock::now());
                    writer.handle(request, &bar);
                    *writer.busy_since.lock() = None;
                }
            })
        })?;
        Ok(Self { requests, permits: Arc::new(Semaphore::new(CHUNKS_QUEUED_MAX)), state, shows_status })
    }

    /// Prints a line on stderr, with users' text in it escaped.
    pub(super) fn report(&self, message: impl AsRef<str>) {
        self.send(Request::Message(output::escape(message.as_ref()).into_owned()));
    }

    /// Updates the progress line, if stderr is a terminal.
    pub(super) fn set_status(&self, status: impl FnOnce() -> String) {
        if self.shows_status {
            self.send(Request::Status(status()));
        }
    }

    /// Waits until a chunk may be written. Cancel safe.
    pub(super) async fn reserve(&self) -> ChunkPermit {
        ChunkPermit { _permit: self.permits.clone().acquire_owned().await.ok() }
    }

    pub(super) fn write(&self, chunk: Chunk, permit: ChunkPermit) {
        self.send(Request::Chunk(chunk, permit));
    }

    /// Waits until everything so far is written or lost.
    pub(super) async fn flush(&self) {
        let (flushed_tx, flushed_rx) = oneshot::channel();
        self.send(Request::Flush(flushed_tx));
        let _ = flushed_rx.await;
    }

    /// Removes the progress line, and flushes.
    pub(super) async fn close(&self) {
        self.send(Request::ClearStatus);
        self.flush().await;
    }

    /// Returns how long the current write has been waiting for its reader.
    pub(super) fn blocked_for(&self) -> Duration {
        self.state.busy_since.lock().map_or(Duration::ZERO, |since| clock::now().saturating_duration_since(since))
    }

    pub(super) fn stdout_error(&self) -> Option<String> {
        self.state.stdout_error.borrow().clone()
    }

    /// Resolves once a write to stdout has failed.
    pub(super) async fn stdout_failed(&self) {
        let _ = self.state.stdout_error.subscribe().wait_for(Option::is_some).await;
    }

    fn send(&self, request: Request) {
        // The thread runs for as long as a handle exists.
        let _ = self.requests.send(request);
    }
}

impl WriterState {
    fn handle(&self, request: Request, bar: &ProgressBar) {
        let write_stderr = |bytes: &[u8]| drop(bar.suspend(|| write_all(io::stderr(), bytes)));
        match request {
            Request::Chunk(chunk, _permit) => match chunk.stream {
                Stream::Stdout => self.write_stdout(&chunk, bar),
                Stream::Stderr => write_stderr(&chunk.bytes),
            },
            Request::Message(line) => write_stderr(format!("{line}\n").as_bytes()),
            Request::Status(status) => bar.set_message(status),
            Request::ClearStatus => bar.finish_and_clear(),
            Request::Flush(flushed_tx) => drop(flushed_tx),
        }
    }

    fn write_stdout(&self, chunk: &Chunk, bar: &ProgressBar) {
        if self.stdout_error.borrow().is_none() {
            let Err(error) = bar.suspend(|| write_all(io::stdout(), &chunk.bytes)) else { return };
            self.stdout_error.send_replace(Some(error.to_string()));
        }
        chunk.is_lost.send_replace(true);
    }
}

/// Writes without buffering. Waits if another program has made the shared stream non-blocking.
fn write_all(stream: impl AsFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match rustix::io::write(&stream, bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => {
                let _ = rustix::event::poll(&mut [PollFd::new(&stream, PollFlags::OUT)], None);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
