//! Writes a real node's internal events to a file, for the history checker.

use anyhow::Context as _;
use highwater_raft::observe::TARGET;
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    fmt::{self, Write as _},
    fs::File,
    io::Write as _,
    path::Path,
};
use tracing::{
    Event, Metadata, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    EnvFilter, Layer,
    filter::filter_fn,
    layer::{Context, SubscriberExt},
    util::SubscriberInitExt,
};

/// Sends logs to stderr as a node does, and the internal events of this process's node into a new file, one line of
/// JSON each:
/// `{"at":81234567,"fact":"leads","group":7,"replica":2,"term":3}`, where `at` is the time by [`monotonic_us`].
///
/// Each line is handed to the kernel before the node continues: SIGKILL truncates at most the last line, and every
/// action that others observed is in the node's events.
///
/// # Errors
/// When the file cannot be created, or a subscriber is already installed.
pub fn install(path: &Path, default_filter: &str) -> anyhow::Result<()> {
    let file = File::options()
        .append(true)
        .create_new(true)
        .open(path)
        .with_context(|| format!("failed to create {}", path.display()))?;

    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_filter));
    let logs = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false).with_filter(filter);
    let recorder = Recorder(Mutex::new((file, String::new()))).with_filter(filter_fn(is_node_event));
    Ok(tracing_subscriber::registry().with(logs).with(recorder).try_init()?)
}

/// Returns the monotonic clock in microseconds. All processes of this machine share it, regardless of their wall
/// clocks.
pub fn monotonic_us() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    // Both are never negative.
    (now.tv_sec * 1_000_000 + now.tv_nsec / 1_000).unsigned_abs()
}

/// Whether a tracing event is one that the history records.
pub fn is_node_event(meta: &Metadata<'_>) -> bool {
    meta.target() == TARGET
}

/// A tracing layer that writes node events to a file, with its line buffer.
struct Recorder(Mutex<(File, String)>);

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = JsonFields(String::with_capacity(160));
        event.record(&mut fields);

        let mut guard = self.0.lock();
        let (file, line) = &mut *guard;
        line.clear();
        // The clock is read under the lock, so that lines are in time order.
        let _ = writeln!(line, "{{\"at\":{}{}}}", monotonic_us(), fields.0);
        if let Err(error) = file.write_all(line.as_bytes()) {
            // With events missing, the checker would report false anomalies.
            eprintln!("failed to write a node event: {error}");
            std::process::abort();
        }
    }
}

/// An event's fields as JSON object members, each preceded by a comma.
struct JsonFields(String);

impl JsonFields {
    fn push(&mut self, field: &Field, value: impl fmt::Display) {
        let _ = write!(self.0, ",\"{}\":{value}", field.name());
    }
}

impl Visit for JsonFields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, value);
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, value);
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, Value::from(value));
    }
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.push(field, Value::from(format!("{value:?}")));
    }
}
