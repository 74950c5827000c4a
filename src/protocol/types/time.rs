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

/// Parses a duration such as `5m`, `7d` or `1h 30min` into milliseconds. Months are rejected: they have no fixed
/// length.
#[cfg(feature = "durations")]
#[doc(hidden)]
pub fn parse_duration_ms(text: &str) -> Option<i64> {
    let span = text.parse::<jiff::Span>().ok()?.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok()?;
    i64::try_from(span.as_millis()).ok().map(i64::abs)
}

/// Converts a topic setting's value to the broker's form: for a `.ms` setting, a duration such as `7d` becomes
/// milliseconds.
#[cfg(feature = "durations")]
#[doc(hidden)]
pub fn normalize_setting(name: &str, value: &str) -> Result<String, String> {
    let is_duration = super::settings::is_duration_setting(name) && value.starts_with(|c: char| c.is_ascii_digit());
    if !is_duration || value.parse::<u64>().is_ok() {
        return Ok(value.into());
    }
    let ms = parse_duration_ms(value)
        .ok_or_else(|| format!("invalid duration {value:?}: expected e.g. 7d, 12h or 30m, or milliseconds"))?;
    Ok(ms.to_string())
}

impl Position {
    /// The first record with this timestamp or a later one.
    pub fn at(time: SystemTime) -> Self {
        Self::Time(time_to_ms(time))
    }
}
