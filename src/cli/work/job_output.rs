//! Forwards a command's output to the worker's. The command writes to pipes, so that the worker, and not the command,
//! sees a closed reader or a full disk.

use super::{
    console::{Chunk, ChunkPermit, Console, Stream},
    launcher,
    supervisor::JobProcess,
};
use highwater_protocol::limits;
use std::{io, os::fd::OwnedFd, time::Duration};
use tokio::{net::unix::pipe, sync::watch};

/// Size of a read. It empties a pipe of the default capacity, so short lines of concurrent commands are not mixed.
const READ_BYTES: usize = 64 << 10;
/// Longest wait for the end of a command's output after it exits; processes that it left behind may keep its pipes
/// open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// The output of one command.
pub(super) struct JobOutput {
    stdout: OutputPipe,
    stderr: OutputPipe,
}

/// What the worker has learnt from a command's output.
#[derive(Default)]
pub(super) struct OutputSummary {
    /// The last line on stderr that is not blank.
    pub(super) last_line: String,
    /// The reason why the command could not be executed, if its launcher has reported one.
    pub(super) launch_error: Option<io::Error>,
}

impl JobOutput {
    /// Takes the pipes of a process. `is_lost` is set if some of its stdout cannot be written.
    pub(super) fn new(
        process: &mut JobProcess<'_>,
        console: &Console,
        is_lost: &watch::Sender<bool>,
    ) -> io::Result<Self> {
        let (stdout, stderr) = process.take_pipes();
        let open = |pipe: Option<OwnedFd>, stream| {
            Ok::<_, io::Error>(OutputPipe {
                pipe: pipe.map(pipe::Receiver::from_owned_fd).transpose()?,
                stream,
                console: console.clone(),
                is_lost: is_lost.clone(),
                job_id: process.job_id.clone(),
                last_line: LastLine::default(),
                launch_error: None,
            })
        };
        Ok(Self { stdout: open(stdout, Stream::Stdout)?, stderr: open(stderr, Stream::Stderr)? })
    }

    /// Forwards output until both pipes are closed. Cancel safe.
    pub(super) async fn forward(&mut self) {
        tokio::join!(self.stdout.forward(), self.stderr.forward());
    }

    /// Waits until all output of a command that has exited is written or lost. The output of processes that it left
    /// behind is forwarded in the background.
    pub(super) async fn finish(mut self) -> OutputSummary {
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.forward()).await;
        self.stdout.forward_buffered().await;
        self.stderr.forward_buffered().await;
        self.stderr.console.flush().await;

        let last_line = std::mem::take(&mut self.stderr.last_line.text);
        let summary = OutputSummary { last_line, launch_error: self.stderr.launch_error.take() };
        if self.stdout.pipe.is_some() || self.stderr.pipe.is_some() {
            tokio::spawn(async move { self.forward().await });
        }
        summary
    }
}

struct OutputPipe {
    /// `None` once all writers have closed it.
    pipe: Option<pipe::Receiver>,
    stream: Stream,
    console: Console,
    is_lost: watch::Sender<bool>,
    job_id: String,
    last_line: LastLine,
    launch_error: Option<io::Error>,
}

impl OutputPipe {
    async fn forward(&mut self) {
        while let Some(pipe) = &self.pipe {
            let is_readable = pipe.readable().await.is_ok();
            let permit = self.console.reserve().await;
            let mut bytes = Vec::with_capacity(READ_BYTES);
            match pipe.try_read_buf(&mut bytes) {
                Ok(1..) => self.write(bytes, permit),
                Err(error) if is_readable && error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(0) | Err(_) => self.pipe = None,
            }
        }
    }

    /// Forwards the bytes that are in the pipe now, however slow the worker's reader is.
    async fn forward_buffered(&mut self) {
        let Some(pipe) = &self.pipe else { return };
        let permit = self.console.reserve().await;
        let buffered = rustix::io::ioctl_fionread(pipe).ok().and_then(|bytes| usize::try_from(bytes).ok());
        let mut bytes = vec![0; buffered.unwrap_or(READ_BYTES)];
        if let Ok(read @ 1..) = rustix::io::read(pipe, bytes.as_mut_slice()) {
            bytes.truncate(read);
            self.write(bytes, permit);
        }
    }

    fn write(&mut self, bytes: Vec<u8>, permit: ChunkPermit) {
        if self.stream == Stream::Stderr {
            if let Some(error) = launcher::parse_error_report(&bytes, &self.job_id) {
                self.launch_error = Some(error);
                return;
            }
            self.last_line.push(&bytes);
        }
        self.console.write(Chunk { stream: self.stream, bytes, is_lost: self.is_lost.clone() }, permit);
    }
}

/// Keeps the start of the last line that is not blank.
#[derive(Default)]
struct LastLine {
    text: String,
    unfinished: Vec<u8>,
}

impl LastLine {
    fn push(&mut self, bytes: &[u8]) {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            let capacity = limits::QUEUE_REASON_BYTES_MAX - self.unfinished.len();
            self.unfinished.extend(part.iter().take(capacity));

            let line = String::from_utf8_lossy(&self.unfinished);
            if !line.trim().is_empty() {
                line.trim().clone_into(&mut self.text);
            }
            if part.ends_with(b"\n") {
                self.unfinished.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_line_spans_chunks_and_skips_blank_lines() {
        let mut last_line = LastLine::default();
        for chunk in ["first\nupload ", "timeout\n", " \n\n"] {
            last_line.push(chunk.as_bytes());
        }
        assert_eq!(last_line.text, "upload timeout");
    }
}
