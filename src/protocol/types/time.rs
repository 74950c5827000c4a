//! Conversions between the milliseconds that records and requests carry, `SystemTime`, and text.

use super::Position;
use std::time::{SystemTime, UNIX_EPOCH};

/// Rounds down to a millisecond, and saturates.
#[doc(hidden)]
pub fn time_to_ms(time: SystemTime) -> i64 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_millis()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_nanos().div_ceil(1_000_000)).map_or(i64::MIN, |ms| -ms),
    }
}

/// Returns 1970 for a time that the platform cannot represent, since a timestamp may come from any producer.
#[doc(hidden)]
pub fn time_from_ms(ms: i64) -> SystemTime {
    let distance = std::time::Duration::from_millis(ms.unsigned_abs());
    let time = if ms < 0 { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) };
    time.unwrap_or(UNIX_EPOCH)
}

/// Formats a duration with at most two units: `7 d`, `10 min 4 s`.
#[doc(hidden)]
pub fn format_duration(ms: u64) -> String {
    const UNITS: [(u64, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    let mut remaining = ms;
    let mut parts = Vec::new();
    for (unit, name) in UNITS {
        if remaining >= unit {
            parts.push(format!("{} {name}", remaining / unit));
            remaining %= unit;
        }
    }
    if parts.is_empty() {
        return format!("{ms} ms");
    }
    parts.truncate(2);
    parts.join(" ")
}

impl Position {
    /// The first record with this timestamp or a later one.
    pub fn at(time: SystemTime) -> Self {
        Self::Time(time_to_ms(time))
    }
}
