//! Collection of nodes' internal events ([`NodeEvent`]) into the history of this thread's simulation.

use crate::history::NodeEvent;
use highwater_harness::recorder::is_node_event;
use highwater_raft::env::TaskSet;
use serde_json::{Map, Value};
use std::{cell::RefCell, fmt, rc::Rc};
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    EnvFilter, Layer,
    filter::filter_fn,
    fmt::{
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    layer::{Context, SubscriberExt},
    registry::LookupSpan,
    util::SubscriberInitExt,
};

/// A callback that receives each node event with the label of the emitting task, which identifies the node and its
/// incarnation.
type Sink = Rc<dyn Fn(u64, NodeEvent)>;

thread_local! {
    static SINK: RefCell<Option<Sink>> = const { RefCell::new(None) };
}

/// Sets the sink for this thread's node events.
pub fn set_sink(sink: Option<Sink>) {
    SINK.replace(sink);
}

/// Sends logs to stderr as `RUST_LOG` says, and node events to the [sink](set_sink). Only the first call in a process
/// has an effect.
pub fn install() {
    let filter = EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| EnvFilter::new("error,openraft=off,highwater=off,highwater_raft=off"));
    let logs = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_timer(LogTimer).with_filter(filter);
    let facts = NodeEventLayer.with_filter(filter_fn(is_node_event));
    // An earlier test may have installed the subscriber already.
    let _ = tracing_subscriber::registry().with(logs).with(facts).try_init();
}

/// Timestamp source for log lines: virtual time in a simulation.
struct LogTimer;

impl FormatTime for LogTimer {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        match crate::sim::virtual_time() {
            Some(time) => write!(out, "{:10.6}", time.as_secs_f64()),
            None => SystemTime.format_time(out),
        }
    }
}

struct NodeEventLayer;

impl<S: Subscriber + for<'l> LookupSpan<'l>> Layer<S> for NodeEventLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let Some(sink) = SINK.with_borrow(Clone::clone) else { return };
        let mut fields = JsonFields(Map::new());
        event.record(&mut fields);
        match serde_json::from_value(Value::Object(fields.0)) {
            Ok(fact) => sink(TaskSet::current().map_or(0, |tasks| tasks.label()), fact),
            Err(error) => panic!("unknown node event: {error}: {event:?}"),
        }
    }
}

struct JsonFields(Map<String, Value>);

impl JsonFields {
    fn insert(&mut self, field: &Field, value: impl Into<Value>) {
        self.0.insert(field.name().into(), value.into());
    }
}

impl Visit for JsonFields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value);
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value);
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert(field, value);
    }
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.insert(field, format!("{value:?}"));
    }
}
