//! W3C trace context in the headers `traceparent` and `tracestate`, where OpenTelemetry's Kafka instrumentation has it.

use super::{Delivery, Record};
use std::fmt;

const TRACEPARENT_HEADER: &str = "traceparent";
const TRACESTATE_HEADER: &str = "tracestate";
const SAMPLED_FLAG: u8 = 1;

tokio::task_local! {
    static CURRENT: Option<TraceContext>;
}

/// The position of a record in a distributed trace. `Display` prints the `traceparent`.
///
/// A record gets its context from the first of these:
/// 1. [`Record::trace`], or a `traceparent` header of its own;
/// 2. the producer's [hook](super::producer::Builder::trace_source), which connects a tracing library;
/// 3. the [`scope`](Self::scope) or [`Delivery::traced`] in which it is sent.
///
/// ```
/// # mod highwater { pub use {highwater_client::*, highwater_protocol::{types::*, *}}; }
/// use highwater::{Delivery, Producer, Record, TopicName};
///
/// const INVOICES: TopicName = TopicName::from_static("invoices");
///
/// async fn bill(order: &Delivery, producer: &Producer) -> highwater::Result<()> {
///     // The invoice continues the trace of the order.
///     order.traced(producer.publish(Record::new(INVOICES, "2 apples"))).await?;
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceContext {
    trace_id: u128,
    span_id: u64,
    flags: u8,
    state: Option<Box<str>>,
}

impl TraceContext {
    /// Creates the context of a span; `None` if an id is 0, which is invalid.
    pub fn new(trace_id: u128, span_id: u64, sampled: bool) -> Option<Self> {
        (trace_id != 0 && span_id != 0).then_some(Self { trace_id, span_id, flags: sampled.into(), state: None })
    }

    /// Parses the values of the two headers, as those of an HTTP request; `None` if `traceparent` is invalid.
    pub fn parse(traceparent: &str, tracestate: Option<&str>) -> Option<Self> {
        let mut fields = traceparent.trim().split('-');
        let mut hex = |digits: usize| {
            let field = fields.next().filter(|field| field.len() == digits)?;
            let is_lower_hex = field.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(field, 16).ok().filter(|_| is_lower_hex)
        };

        let version = hex(2)?;
        let context = Self::new(hex(32)?, hex(16)?.try_into().ok()?, false)?;
        let flags: u8 = hex(2)?.try_into().ok()?;
        let flags = match version {
            0 if fields.next().is_none() => flags,
            0 | 0xff => return None,
            // Later versions may append fields and define flags.
            _ => flags & SAMPLED_FLAG,
        };
        Some(Self { flags, ..context }.with_state(tracestate.unwrap_or_default()))
    }

    /// Sets the `tracestate`, which is passed on without being interpreted.
    #[must_use]
    pub fn with_state(self, tracestate: &str) -> Self {
        Self { state: Some(tracestate.trim()).filter(|state| !state.is_empty()).map(Box::from), ..self }
    }

    /// Returns the id of the trace.
    pub fn trace_id(&self) -> u128 {
        self.trace_id
    }

    /// Returns the id of the span in which the record was sent.
    pub fn span_id(&self) -> u64 {
        self.span_id
    }

    /// Whether the sender may have recorded its span.
    pub fn is_sampled(&self) -> bool {
        self.flags & SAMPLED_FLAG != 0
    }

    /// Returns the `tracestate`.
    pub fn state(&self) -> Option<&str> {
        self.state.as_deref()
    }

    /// Returns the context of the innermost [`scope`](Self::scope) of this task.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Option::clone).ok().flatten()
    }

    /// Runs a future with this context: the records that it sends carry it. Tasks that it spawns do not inherit it.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(Some(self), future)
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, self.flags)
    }
}

impl Record {
    /// Sets the trace context, and replaces any earlier one.
    #[must_use]
    pub fn trace(mut self, context: &TraceContext) -> Self {
        self.headers.retain(|header| header.name != TRACEPARENT_HEADER && header.name != TRACESTATE_HEADER);
        let record = self.header(TRACEPARENT_HEADER, context.to_string());
        match context.state() {
            Some(state) => record.header(TRACESTATE_HEADER, state.to_owned()),
            None => record,
        }
    }

    /// Sets the trace context, unless the record has one.
    pub(super) fn or_trace(self, context: Option<TraceContext>) -> Self {
        match context {
            Some(context) if self.headers.iter().all(|header| header.name != TRACEPARENT_HEADER) => {
                self.trace(&context)
            }
            _ => self,
        }
    }
}

impl Delivery {
    /// Returns the record's trace context; `None` if it has no valid one.
    pub fn trace(&self) -> Option<TraceContext> {
        TraceContext::parse(self.header_text(TRACEPARENT_HEADER)?, self.header_text(TRACESTATE_HEADER))
    }

    /// Runs a future in the [`scope`](TraceContext::scope) of this record's trace context, or without any if the record
    /// has none.
    pub fn traced<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.trace(), future)
    }
}
