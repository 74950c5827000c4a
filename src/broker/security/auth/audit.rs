//! The audit log: `tracing` events with the target [`AUDIT_TARGET`], for logins, denials and administrative requests.
//!
//! **Invariants**
//! - Text from clients is truncated, and appears only in string fields, which log formatters escape.
//! - Each administrative request of a client that succeeds is logged. A node's own routine work is not.
//! - The other events are limited per [`INTERVAL`], for each client and in total. Each kind of event has its own limit,
//!   so a flood of one hides no other. The next event of a kind has the number of those that were suppressed.

use super::Caller;
use highwater_protocol::{api::Refused, clock, types::security::Principal};
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The `tracing` target of audit events.
pub const AUDIT_TARGET: &str = "highwater::audit";
/// The interval to which the limits apply.
const INTERVAL: Duration = Duration::from_secs(10);
/// Most events of one kind in an interval for one client: a principal at an IP address.
const EVENTS_PER_CLIENT_MAX: usize = 20;
/// Most events of one kind in an interval.
const EVENTS_MAX: usize = 500;
/// Length to which names from clients are truncated, in characters.
const NAME_CHARS_MAX: usize = 300;
/// Length to which descriptions of requests and errors are truncated, in characters.
const DESCRIPTION_CHARS_MAX: usize = 1_000;

/// Logs an event with the fields that identify its caller.
macro_rules! audit {
    ($event:expr, $caller:expr, $($fields:tt)*) => {
        tracing::info!(
            target: AUDIT_TARGET,
            event = $event,
            principal = $caller.principal().to_string(),
            address = $caller.address,
            client = truncate(&$caller.client, NAME_CHARS_MAX),
            certificate = truncate($caller.certificate.as_deref().unwrap_or("none"), NAME_CHARS_MAX),
            listener = $caller.listener.map(tracing::field::display),
            $($fields)*
        )
    };
}

/// A node's audit log. Clones share its limits.
#[derive(Clone, Default)]
pub struct Audit(Arc<Limits>);

#[derive(Default)]
struct Limits {
    logins: Mutex<Limit>,
    failed_logins: Mutex<Limit>,
    ended_logins: Mutex<Limit>,
    denials: Mutex<Limit>,
    failed_requests: Mutex<Limit>,
}

impl Audit {
    /// Logs a successful login; `caller` has the new principal.
    pub fn login(&self, caller: &Caller, mechanism: &str, token: Option<&str>) {
        let Some(suppressed) = self.0.logins.lock().admit(client_of(caller), None) else { return };
        audit!("login", caller, mechanism, token, suppressed, "login");
    }

    /// Logs a connection that is closed because its login has expired or was revoked.
    pub fn login_ended(&self, caller: &Caller, reason: &str) {
        let Some(suppressed) = self.0.ended_logins.lock().admit(client_of(caller), None) else { return };
        audit!("login_ended", caller, reason, suppressed, "connection closed");
    }

    /// Logs a failed login. `user` must be absent unless that user exists: people enter passwords as names.
    pub fn login_failed(&self, caller: &Caller, mechanism: &str, user: Option<&str>, reason: &str) {
        let Some(suppressed) = self.0.failed_logins.lock().admit(client_of(caller), None) else { return };
        audit!("login_failed", caller, mechanism, user, reason, suppressed, "login failed");
    }

    /// Logs a request that was denied. Repetitions within an interval are only counted.
    pub fn denied(&self, caller: &Caller, operation: &dyn Display, resource: &dyn Display) {
        self.log_denial("denied", caller, operation, resource);
    }

    /// Logs a request that was allowed only because the ACLs are not enforced.
    pub fn would_deny(&self, caller: &Caller, operation: &dyn Display, resource: &dyn Display) {
        self.log_denial("would_deny", caller, operation, resource);
    }

    fn log_denial(&self, event: &str, caller: &Caller, operation: &dyn Display, resource: &dyn Display) {
        let operation = truncate(&operation.to_string(), DESCRIPTION_CHARS_MAX);
        let resource = truncate(&resource.to_string(), NAME_CHARS_MAX);
        let subject = format!("{operation} {resource}");
        let Some(suppressed) = self.0.denials.lock().admit(client_of(caller), Some(subject)) else { return };
        audit!(event, caller, operation, resource, suppressed, "no permission");
    }

    /// Logs an administrative request with its outcome.
    pub fn change(&self, caller: &Caller, what: &str, result: Result<(), &Refused>) {
        if caller.principal() == Principal::Node {
            return;
        }
        let operation = truncate(what, DESCRIPTION_CHARS_MAX);
        let Err(error) = result else {
            audit!("change", caller, operation, "administrative request");
            return;
        };

        let Some(suppressed) = self.0.failed_requests.lock().admit(client_of(caller), None) else { return };
        let reason = truncate(&error.message, DESCRIPTION_CHARS_MAX);
        audit!("change_failed", caller, operation, reason, suppressed, "administrative request failed");
    }
}

fn truncate(text: &str, chars_max: usize) -> String {
    text.chars().take(chars_max).collect()
}

/// Returns the key under which a caller's events are limited. A client cannot change it by reconnecting.
fn client_of(caller: &Caller) -> String {
    let host = caller.address.rsplit_once(':').map_or(caller.address.as_str(), |(host, _)| host);
    format!("{host} {}", caller.principal())
}

/// The events of one kind in the current interval.
#[derive(Default)]
struct Limit {
    started: Option<Instant>,
    /// The subjects of the events that were logged, by client.
    logged: BTreeMap<String, Vec<String>>,
    count: usize,
    /// The number of events since the last one that was logged.
    suppressed: u64,
}

impl Limit {
    /// Returns the number of suppressed events if this one may be logged. A `subject` is logged once per interval.
    fn admit(&mut self, client: String, subject: Option<String>) -> Option<u64> {
        let now = clock::now();
        if self.started.is_none_or(|started| now >= started + INTERVAL) {
            *self = Self { started: Some(now), suppressed: self.suppressed, ..Self::default() };
        }

        let logged = self.logged.get(&client).map_or(&[][..], Vec::as_slice);
        let is_repeated = subject.as_ref().is_some_and(|subject| logged.contains(subject));
        if is_repeated || logged.len() >= EVENTS_PER_CLIENT_MAX || self.count >= EVENTS_MAX {
            self.suppressed += 1;
            return None;
        }

        self.count += 1;
        self.logged.entry(client).or_default().push(subject.unwrap_or_default());
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn audit_events_are_bounded_per_client_and_in_total_and_suppressed_ones_are_counted() {
        let mut limit = Limit::default();
        let mut admit = |client: usize, subject: usize| limit.admit(client.to_string(), Some(subject.to_string()));
        assert_eq!([0, 0, 0, 1].map(|subject| admit(0, subject)), [Some(0), None, None, Some(2)]);
        assert_eq!((2..1_000).filter_map(|subject| admit(0, subject)).count(), EVENTS_PER_CLIENT_MAX - 2);

        assert_eq!(admit(1, 0), Some(980), "a flood from one client should not hide another");
        assert_eq!((2..1_002).filter_map(|client| admit(client, 0)).count(), EVENTS_MAX - EVENTS_PER_CLIENT_MAX - 1);

        tokio::time::sleep(INTERVAL).await;
        assert_eq!(admit(0, 0), Some(521));
    }
}
