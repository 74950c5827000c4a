//! Logging to stderr that never blocks or panics. Lines that cannot be written immediately are dropped, and their
//! number is reported once stderr is writable again. The reader of stderr may be gone (`| tee`, a closed session) or
//! stalled (`less`), or a disk may be full.

use super::{audit_file::AuditFile, output::OutputFormat};
use highwater_broker::security::auth::AUDIT_TARGET;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::{
    io::{self, IsTerminal as _, Write},
    os::fd::AsFd,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};
use tracing_subscriber::{
    EnvFilter, Layer, Registry,
    filter::{FilterExt as _, LevelFilter, Targets},
    fmt::{
        MakeWriter,
        format::Writer,
        time::{FormatTime as _, SystemTime},
    },
    layer::SubscriberExt as _,
    util::SubscriberInitExt as _,
};

/// The bytes that a writable pipe takes without blocking: at least 512 by POSIX, a page on Linux.
const NONBLOCKING_WRITE_BYTES_MAX: usize = if cfg!(target_os = "linux") { 4_096 } else { 512 };

/// Number of log lines that were dropped and whose loss is not reported yet.
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Starts logging to stderr, filtered by `RUST_LOG`: as text, or as one JSON object per line.
pub(super) fn init(default_filter: &str, format: OutputFormat) {
    init_with_audit_file(default_filter, format, None);
}

/// Like [`init`]. If there is an `audit` file, the audit events go only there, as JSON and whatever `RUST_LOG` says.
pub(super) fn init_with_audit_file(default_filter: &str, format: OutputFormat, audit: Option<AuditFile>) {
    let filter = super::log_filter::from_environment().unwrap_or_else(|| without_routine_errors(default_filter));
    let colour = should_use_colour(io::stderr().is_terminal(), std::env::var_os("NO_COLOR"));
    let writer = move || NonBlockingWriter { out: io::stderr().lock(), dropped: &DROPPED_LINES, format };
    let stderr = formatter(format, colour, writer);
    let Some(audit) = audit else {
        let _ = tracing_subscriber::registry().with(stderr).with(filter).try_init();
        return;
    };

    let only_audit = Targets::new().with_target(AUDIT_TARGET, LevelFilter::INFO);
    let no_audit = Targets::new().with_default(LevelFilter::TRACE).with_target(AUDIT_TARGET, LevelFilter::OFF);
    let audit = formatter(OutputFormat::Json, false, move || audit.clone()).with_filter(only_audit);
    let layers = vec![stderr.with_filter(filter.and(no_audit)).boxed(), audit.boxed()];
    let _ = tracing_subscriber::registry().with(layers).try_init();
}

fn without_routine_errors(filter: &str) -> EnvFilter {
    let silenced = highwater_node::ROUTINE_ERROR_TARGETS.map(|target| format!(",{target}=off"));
    EnvFilter::new(filter.to_owned() + &silenced.concat())
}

fn formatter<W>(format: OutputFormat, colour: bool, writer: W) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    // A failed log write cannot be reported on the same stream: that would panic.
    let layer = tracing_subscriber::fmt::layer().with_writer(writer).log_internal_errors(false);
    match format {
        OutputFormat::Table => layer.with_ansi(colour).boxed(),
        OutputFormat::Json => layer.json().flatten_event(true).with_current_span(false).boxed(),
    }
}

/// Formats a message as a line of the JSON log, for those that cannot go through `tracing`.
pub(super) fn json_line(level: tracing::Level, message: &str) -> String {
    let mut timestamp = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    serde_json::json!({ "timestamp": timestamp, "level": level.as_str(), "message": message, "target": "highwater" })
        .to_string()
}

/// Whether the log is coloured: only on a terminal, and only if `NO_COLOR` is unset or empty.
fn should_use_colour(is_terminal: bool, no_color: Option<std::ffi::OsString>) -> bool {
    is_terminal && no_color.is_none_or(|no| no.is_empty())
}

/// Non-blocking log writer that treats each write as one line.
struct NonBlockingWriter<'a, W> {
    out: W,
    dropped: &'a AtomicU64,
    format: OutputFormat,
}

impl<W: Write + AsFd> NonBlockingWriter<'_, W> {
    fn report_dropped(&mut self, count: u64) -> io::Result<()> {
        let message = format!("{count} log lines dropped: stderr was not writable");
        let line = match self.format {
            OutputFormat::Table => message,
            OutputFormat::Json => json_line(tracing::Level::WARN, &message),
        };
        // The notice begins with a line feed, because the previous line may have been written only in part.
        self.try_write(format!("\n{line}\n").as_bytes())
    }

    /// Writes a line as far as that is possible without blocking.
    fn try_write(&mut self, line: &[u8]) -> io::Result<()> {
        for chunk in line.chunks(NONBLOCKING_WRITE_BYTES_MAX) {
            let mut out = [PollFd::new(&self.out, PollFlags::OUT)];
            poll(&mut out, Some(&Timespec::default()))?;
            // macOS cannot poll devices such as `/dev/tty`, and reports them as invalid.
            if !out[0].revents().intersects(PollFlags::OUT | PollFlags::NVAL) {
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
        let written = if dropped == 0 { Ok(()) } else { self.report_dropped(dropped) };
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
        let mut log = NonBlockingWriter { out: writer, dropped: &dropped, format: OutputFormat::Table };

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
        let dropped = AtomicU64::new(0);
        NonBlockingWriter { out: writer, dropped: &dropped, format: OutputFormat::Table }
            .write_all(b"a node is suspected\n")
            .unwrap();
    }

    #[test]
    fn json_log_has_one_object_per_line_with_the_fields_at_the_top_level() {
        static DROPPED: AtomicU64 = AtomicU64::new(2);
        let (reader, pipe) = io::pipe().unwrap();
        let format = OutputFormat::Json;
        let writer = move || NonBlockingWriter { out: pipe.try_clone().unwrap(), dropped: &DROPPED, format };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(formatter(format, true, writer)), || {
            tracing::warn!(topic = "orders", partition = 3, "two\n\"lines\"");
        });

        let lines = BufReader::new(reader).lines().map(Result::unwrap).filter(|line| !line.is_empty());
        let lines: Vec<serde_json::Value> = lines.take(2).map(|line| serde_json::from_str(&line).unwrap()).collect();
        assert!(lines.iter().all(|line| line["level"] == "WARN" && line["timestamp"].is_string()), "{lines:?}");
        assert_eq!(lines[0]["message"], "2 log lines dropped: stderr was not writable");
        assert_eq!(lines[1]["message"], "two\n\"lines\"");
        assert_eq!((&lines[1]["topic"], &lines[1]["partition"]), (&"orders".into(), &3.into()));
    }

    #[test]
    fn default_filter_hides_only_the_routine_errors_of_openraft() {
        let filter = without_routine_errors(crate::LOG_FILTER_DEFAULT);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(!tracing::enabled!(target: "openraft::core::heartbeat::worker", tracing::Level::ERROR));
            assert!(!tracing::enabled!(target: "openraft::raft::api::management", tracing::Level::ERROR));
            assert!(tracing::enabled!(target: "openraft::core::raft_core", tracing::Level::ERROR));
        });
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
