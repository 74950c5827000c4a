//! Requests whose requesters have timed out. A worker or consumer that replies to requests skips them, so that they
//! delay no new ones. Every other reader of the topic, such as a queue that audits it, still gets them.

use crate::{ClientState, Delivery};
use highwater_protocol::api::REPLY_DEADLINE_HEADER;
use std::time::Duration;

/// Time by which a handler may outlast its request's deadline, so that the requester's own timeout comes first.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

impl Delivery {
    /// Returns the time after which this request's handler is cancelled. A leader before 0.1.4 delivers a cancelled
    /// request again instead of expiring it, and that attempt runs to its end.
    pub(crate) fn cancel_after(&self, client: &ClientState) -> Option<Duration> {
        Some(self.time_to_reply(client))
            .filter(|time| !time.is_zero() || !self.redelivered)?
            .checked_add(DEADLINE_MARGIN)
    }

    fn reply_deadline_ms(&self) -> Option<i64> {
        self.header_text(REPLY_DEADLINE_HEADER)?.parse().ok()
    }

    /// Whether this is a request that a responder skips; `now_ms` is absent for other readers.
    pub(crate) fn is_abandoned(&self, now_ms: Option<i64>) -> bool {
        now_ms.is_some_and(|now_ms| self.reply_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= now_ms))
    }

    /// Returns how long the requester may still wait.
    pub(super) fn time_to_reply(&self, client: &ClientState) -> Duration {
        self.reply_deadline_ms().map_or(Duration::MAX, |deadline_ms| {
            Duration::from_millis(deadline_ms.saturating_sub(client.earliest_clock_ms()).try_into().unwrap_or(0))
        })
    }
}

impl ClientState {
    /// The time by which requests count as abandoned, so that a clock that is ahead skips none too soon.
    pub(crate) fn earliest_clock_ms(&self) -> i64 {
        self.cluster.pool.clock_range_ms().0
    }
}
