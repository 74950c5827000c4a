//! Logging to stderr that never blocks or panics. Lines that cannot be written immediately are dropped, and their
//! number is reported once stderr is writable again. The reader of stderr may be gone (`| tee`, a closed session) or
//! stalled (`less`), or a disk may be full.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::{
    io::{self, IsTerminal as _, Write},
    os::fd::AsFd,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};
use tracing_subscriber::EnvFilter;

/// The bytes that a writable pipe takes without blocking: at least 512 by POSIX, a page on Linux.
const NONBLOCKING_WRITE_BYTES_MAX: usize = if cfg!(target_os = "linux") { 4_096 } else { 512 };

/// Number of log lines that were dropped and whose loss is not reported yet.
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Starts logging to stderr, filtered by `RUST_LOG`.
pub(super) fn init(default_filter: &str) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_filter));
    let colour = should_use_colour(io::stderr().is_terminal(), std::env::var_os("NO_COLOR"));
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(colour);
    // A failed log write cannot be reported on the same stream: that would panic.
    let subscriber = subscriber.log_internal_errors(false);
    let _ =
        subscriber.with_writer(|| NonBlockingWriter { out: io::stderr().lock(), dropped: &DROPPED_LINES }).try_init();
}

/// Whether the log is coloured: only on a terminal, and only if `NO_COLOR` is unset or empty.
fn should_use_colour(is_terminal: bool, no_color: Option<std::ffi::OsString>) -> bool {
    is_terminal && no_color.is_none_or(|no| no.is_empty())
}

/// Non-blocking log writer that treats each write as one line.
struct NonBlockingWriter<'a, W> {
    out: W,
    dropped: &'a AtomicU64,
}

impl<W: Write + AsFd> NonBlockingWriter<'_, W> {
    /// Writes a line as far as that is possible without blocking.
    fn try_write(&mut self, line: &[u8]) -> io::Result<()> {
        for chunk in line.chunks(NONBLOCKING_WRITE_BYTES_MAX) {
            let mut out = [PollFd::new(&self.out, PollFlags::OUT)];
            poll(&mut out, Some(&Timespec::default()))?;
            if !out[0].revents().contains(PollFlags::OUT) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            self.out.write_all(chunk)?;
        }
        Ok(())
    }
}

impl<W: Write + AsFd> Write for NonBlockingWriter<'_, W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let dropped = self.dropped.swap(0, Relaxed);
        // The notice begins with a line feed, because the previous line may have been written only in part.
        let notice = format!("\n{dropped} log lines dropped: stderr was not writable\n");
        let written = if dropped == 0 { Ok(()) } else { self.try_write(notice.as_bytes()) };
        if written.and_then(|()| self.try_write(line)).is_err() {
            self.dropped.fetch_add(dropped + 1, Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead as _, BufReader};

    #[test]
    fn logger_drops_and_counts_lines_instead_of_blocking_when_stderr_pipe_is_full() {
        let (reader, writer) = io::pipe().unwrap();
        let dropped = AtomicU64::new(0);
        let mut log = NonBlockingWriter { out: writer, dropped: &dropped };

        let mut written = 0;
        while dropped.load(Relaxed) < 3 {
            log.write_all(b"a node is suspected\n").unwrap();
            written += 1;
        }

        let mut reader = BufReader::new(reader);
        let mut line = String::new();
        for _ in 0..written - 3 {
            line.clear();
            reader.read_line(&mut line).unwrap();
            assert_eq!(line, "a node is suspected\n");
        }

        log.write_all(b"here again\n").unwrap();
        drop(log);
        let rest: Vec<_> = reader.lines().map(Result::unwrap).collect();
        assert_eq!(rest, ["", "3 log lines dropped: stderr was not writable", "here again"]);
    }

    #[test]
    fn logger_ignores_error_when_writing_to_a_closed_pipe() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        NonBlockingWriter { out: writer, dropped: &AtomicU64::new(0) }.write_all(b"a node is suspected\n").unwrap();
    }

    #[test]
    fn no_color_environment_variable_disables_coloured_log_output() {
        assert_eq!(
            [None, Some(""), Some("1")].map(|no| should_use_colour(true, no.map(Into::into))),
            [true, true, false]
        );
        assert!(!should_use_colour(false, None));
    }
}
