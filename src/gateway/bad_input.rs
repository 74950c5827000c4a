//! The log of connections that are closed for what their client sent or failed to do, for all protocols.
//!
//! **Invariant:** at most [`LINES_PER_INTERVAL_MAX`] lines are logged per [`INTERVAL`], and one for each kind of
//! request of a client. A client that keeps reconnecting thus neither fills a disk nor hides other clients.

use highwater_protocol::clock;
use parking_lot::Mutex;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// The interval to which the limits on log lines apply.
const INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of lines in one interval.
const LINES_PER_INTERVAL_MAX: usize = 10;
/// Length to which text from a client is truncated, in characters.
const TEXT_CHARS_MAX: usize = 300;

/// The cause of closing a connection. A field is `None` if the client did not get that far.
pub(super) struct BadInput<'a> {
    pub(super) protocol: &'static str,
    pub(super) address: &'a str,
    /// The client's self-reported name.
    pub(super) client: &'a str,
    pub(super) request: Option<&'a str>,
    /// The version of the request, or of the protocol if its requests have none.
    pub(super) version: Option<i32>,
    pub(super) reason: &'a str,
}

impl<'a> BadInput<'a> {
    /// Describes a fault that belongs to no particular request.
    pub(super) fn new(protocol: &'static str, address: &'a str, client: &'a str, reason: &'a str) -> Self {
        Self { protocol, address, client, request: None, version: None, reason }
    }
}

/// The rate-limited log of closed connections.
#[derive(Default)]
pub struct BadInputLog(Mutex<Interval>);

#[derive(Default)]
struct Interval {
    started: Option<Instant>,
    logged: BTreeSet<Subject>,
    /// The number of closed connections since the last line that got no line of their own.
    suppressed: u64,
}

/// A client's host and name, and its request with its version.
pub(super) type Subject = (String, String, Option<String>, Option<i32>);

impl BadInputLog {
    /// Logs a closed connection, unless the limits are reached.
    pub(super) fn record(&self, input: &BadInput<'_>) {
        let truncate = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
        let host = input.address.rsplit_once(':').map_or(input.address, |(host, _)| host);
        let client = truncate(input.client);
        let request = input.request.map(truncate);
        let Some(suppressed) = self.admit((host.to_owned(), client.clone(), request.clone(), input.version)) else {
            return;
        };

        tracing::warn!(
            protocol = input.protocol,
            from = input.address,
            client,
            request,
            version = input.version,
            reason = truncate(input.reason),
            suppressed,
            "closed a client's connection"
        );
    }

    /// Returns the number of suppressed lines if a line about `subject` may be logged.
    fn admit(&self, subject: Subject) -> Option<u64> {
        let now = clock::now();
        let mut interval = self.0.lock();
        if interval.started.is_none_or(|started| now >= started + INTERVAL) {
            interval.started = Some(now);
            interval.logged.clear();
        }

        if interval.logged.len() < LINES_PER_INTERVAL_MAX && interval.logged.insert(subject) {
            return Some(std::mem::take(&mut interval.suppressed));
        }
        interval.suppressed += 1;
        None
    }

    /// Returns the subjects of the current interval's lines.
    #[cfg(any(test, feature = "testing"))]
    pub fn logged(&self) -> Vec<Subject> {
        self.0.lock().logged.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn bad_input_log_has_one_line_per_client_and_a_bounded_number_per_interval() {
        let log = BadInputLog::default();
        let admit = |client: u32| log.admit(("10.0.0.1".into(), client.to_string(), None, None));
        assert_eq!([0, 0, 0, 1].map(admit), [Some(0), None, None, Some(2)]);
        assert_eq!((2..100).filter_map(admit).count(), LINES_PER_INTERVAL_MAX - 2);

        tokio::time::sleep(INTERVAL).await;
        assert_eq!(admit(0), Some(90));
    }
}
