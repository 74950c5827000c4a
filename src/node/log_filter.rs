//! Keeps openraft's routine messages, several hundred for each start, out of the log of a program that embeds a node.
//!
//! On the node's threads, a subscriber that filters them stands in for the program's global one.

use highwater_broker::runtime::{Arbiters, Env};
use std::cell::Cell;
use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber, dispatcher,
    instrument::WithSubscriber as _,
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
    subscriber::{Interest, NoSubscriber},
};

/// Modules of openraft that log routine events as errors: entries or a heartbeat that arrive after their replica was
/// closed, and a change of members that a change of leader interrupts. A replica that fails logs the reason itself.
#[doc(hidden)]
pub const ROUTINE_ERROR_TARGETS: [&str; 3] =
    ["openraft::core::sm::worker", "openraft::core::heartbeat", "openraft::raft::api::management"];

thread_local! {
    static INSTALLED: Cell<Option<dispatcher::DefaultGuard>> = const { Cell::new(None) };
}

/// The filtering subscriber, if one is needed.
#[derive(Clone, Default)]
pub(crate) struct LogFilter(Option<Dispatch>);

impl LogFilter {
    /// Filters the node's threads until they end, unless there is no subscriber.
    pub(crate) async fn install_on(arbiters: &Arbiters, env: &Env) -> Self {
        let current = dispatcher::get_default(Dispatch::clone);
        if current.is::<NoSubscriber>() {
            return Self(None);
        }

        let filtered = Dispatch::new(Filtered(current));
        for arbiter in 0..arbiters.len() {
            let filtered = filtered.clone();
            let install = move || async move { INSTALLED.set(Some(dispatcher::set_default(&filtered))) };
            let _ = arbiters.run(env, arbiter, install).await;
        }
        Self(Some(filtered))
    }

    /// Returns the filter that is in effect, for a task that is about to be spawned.
    pub(crate) fn current() -> Self {
        Self(dispatcher::get_default(|current| current.is::<Filtered>().then(|| current.clone())))
    }

    /// Filters a future that runs on a thread of the program.
    pub(crate) async fn scope<F: Future>(&self, future: F) -> F::Output {
        match self.0.clone() {
            Some(filtered) => future.with_subscriber(filtered).await,
            None => future.await,
        }
    }
}

fn is_routine(metadata: &Metadata<'_>) -> bool {
    let target = metadata.target();
    // A subscriber that enables debug messages has asked for them.
    target.starts_with("openraft")
        && *metadata.level() <= Level::INFO
        && (*metadata.level() != Level::ERROR
            || ROUTINE_ERROR_TARGETS.iter().any(|routine| target.starts_with(routine)))
}

struct Filtered(Dispatch);

impl Subscriber for Filtered {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_routine(metadata) { Interest::never() } else { self.0.register_callsite(metadata) }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        !is_routine(metadata) && self.0.enabled(metadata)
    }

    /// The wrapped subscriber gives its own hint, and the highest one applies.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn event(&self, event: &Event<'_>) {
        self.0.event(event);
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.0.new_span(span)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.0.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.0.record_follows_from(span, follows);
    }

    fn enter(&self, span: &Id) {
        self.0.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.0.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.0.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.0.try_close(span)
    }

    fn current_span(&self) -> tracing_core::span::Current {
        self.0.current_span()
    }
}
