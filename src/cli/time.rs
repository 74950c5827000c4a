//! Parsing and formatting of times: dates, ages, and Unix times whose unit is inferred from their magnitude. A
//! *position* is a place in a partition: earliest, latest, an offset or a time.

pub(super) use highwater_protocol::types::{format_duration, normalize_setting};

use highwater_protocol::types::{Position, parse_duration_ms};
use highwater_raft::env::Env;
use jiff::{Timestamp, civil, tz::TimeZone};

/// Range of the numbers after `@` that are read as seconds since 1970; it begins in 2001. Smaller numbers are read as
/// milliseconds: in either unit they lie before any of today's records.
const UNIX_SECONDS_RANGE: std::ops::Range<i64> = 1_000_000_000..100_000_000_000;
/// Exclusive upper bound of the numbers that are read as milliseconds since 1970 (the year 5138). Larger ones are
/// rejected: they are probably microseconds or nanoseconds.
const UNIX_MILLIS_END: i64 = 100_000_000_000_000;

/// The part of an error message that lists the accepted forms of a position.
const POSITION_SYNTAX_HINT: &str = "expected earliest, latest, a non-negative offset, a time such as 2026-01-31T10:00Z or \
                         @SECONDS since 1970, or an age such as 2h or 7d";

/// Parses a position. Meant for arguments that allow a leading hyphen, so that `-1` gets this parser's error message.
pub(super) fn parse_position(text: &str) -> Result<Position, String> {
    parse_position_relative_to(text, now_ms())
}

fn parse_position_relative_to(text: &str, now_ms: i64) -> Result<Position, String> {
    if let Some(number) = text.strip_prefix('@') {
        let number = number.parse().ok().filter(|number: &i64| *number >= 0);
        return match number.ok_or_else(|| format!("invalid time: {POSITION_SYNTAX_HINT}"))? {
            seconds if UNIX_SECONDS_RANGE.contains(&seconds) => Ok(Position::Time(seconds * 1_000)),
            number if number < UNIX_MILLIS_END => Ok(Position::Time(number)),
            _ => Err(
                "timestamp too large: expected seconds or milliseconds since 1970; divide microseconds by 1,000 and \
                 nanoseconds by 1,000,000"
                    .into(),
            ),
        };
    }

    if let Ok(position) = text.parse() {
        return Ok(position);
    }
    if let Some(ms) = parse_date_ms(text) {
        return Ok(Position::Time(ms));
    }

    match parse_duration_ms(text.strip_prefix('-').unwrap_or(text)) {
        Some(ms) => Ok(Position::Time(now_ms.saturating_sub(ms).max(0))),
        None => Err(format!("invalid position: {POSITION_SYNTAX_HINT}")),
    }
}

/// Parses a date with an optional time of day into milliseconds since 1970; in UTC unless the text gives a UTC offset.
fn parse_date_ms(text: &str) -> Option<i64> {
    // A zone's name in brackets would be ignored.
    let civil = text.parse::<civil::DateTime>().ok().filter(|_| !text.contains('['));
    let as_utc = || TimeZone::UTC.to_timestamp(civil?).ok();
    text.parse::<Timestamp>().ok().or_else(as_utc).map(Timestamp::as_millisecond)
}

/// Parses a delay into milliseconds.
pub(super) fn parse_delay(text: &str) -> Result<u64, String> {
    let ms = parse_duration_ms(text).filter(|_| !text.starts_with('-')).map(i64::unsigned_abs);
    ms.ok_or_else(|| "expected a duration such as 30s, 10m or 2h".into())
}

/// Parses a time into milliseconds since 1970, and rejects one in the past.
pub(super) fn parse_future_time(text: &str) -> Result<u64, String> {
    let at = match parse_position(text) {
        Ok(Position::Time(ms)) if text.starts_with('@') || parse_date_ms(text).is_some() => ms,
        _ => return Err("expected a time such as 2026-01-31T10:00Z or @SECONDS since 1970".into()),
    };
    if at < now_ms() {
        return Err(format!(
            "{} is in the past; omit --at to deliver immediately",
            format_position(Position::Time(at))
        ));
    }
    Ok(at.unsigned_abs())
}

/// Formats a position with its time as a date, so that the user sees how it was understood.
pub(super) fn format_position(position: Position) -> String {
    match position {
        Position::Time(ms) => {
            Timestamp::from_millisecond(ms).map_or_else(|_| position.to_string(), |at| at.to_string())
        }
        _ => position.to_string(),
    }
}

/// Returns a warning if the position is a future time, for which there are no records yet.
pub(super) fn future_time_warning(position: Position) -> Option<String> {
    let Position::Time(ms) = position else { return None };
    (ms > now_ms()).then(|| format!("{} is in the future; using the end of the log", format_position(position)))
}

pub(super) fn now_ms() -> i64 {
    i64::try_from(Env::real().now_ms()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The current time in these tests, in milliseconds since 1970: 2026-01-31T12:00:00Z.
    const NOW: i64 = 1_769_860_800_000;

    #[test]
    fn cli_accepts_dates_relative_times_and_unix_timestamps_as_start_positions() {
        const DAY: i64 = 86_400_000;
        for (text, ms) in [
            ("2026-01-31", NOW - DAY / 2),
            ("2026-01-31T10:00Z", NOW - DAY / 12),
            ("2026-01-31T10:00", NOW - DAY / 12),
            ("2026-01-31 10:00:00", NOW - DAY / 12),
            ("2026-01-31T12:00:00+02:00", NOW - DAY / 12),
            ("-2h", NOW - DAY / 12),
            ("2h", NOW - DAY / 12),
            ("2 hours ago", NOW - DAY / 12),
            ("90m", NOW - DAY / 16),
            ("1h30m", NOW - DAY / 16),
            ("7d", NOW - 7 * DAY),
            ("1w", NOW - 7 * DAY),
            ("@1769860800", NOW),
            ("@1769860800000", NOW),
        ] {
            assert_eq!(parse_position_relative_to(text, NOW), Ok(Position::Time(ms)), "{text:?}");
        }
    }

    #[test]
    fn cli_rejects_time_that_has_a_zone_name_but_no_utc_offset() {
        assert!(parse_position_relative_to("2026-01-31T11:00[Europe/Berlin]", NOW).is_err());
        assert_eq!(parse_position_relative_to("2026-01-31T13:00+01:00[Europe/Berlin]", NOW), Ok(Position::Time(NOW)));
    }

    #[test]
    fn cli_rejects_unix_timestamps_in_microseconds_or_nanoseconds() {
        for text in ["@1769860800000000", "@1769860800000000000"] {
            let message = parse_position_relative_to(text, NOW).unwrap_err();
            assert!(message.contains("seconds or milliseconds since 1970"), "{text}: {message}");
        }
    }

    #[test]
    fn cli_accepts_earliest_or_latest_or_an_offset_or_a_timestamp_as_start_position() {
        for (text, expected) in [
            ("earliest", Position::Earliest),
            ("latest", Position::Latest),
            ("0", Position::Offset(0)),
            ("17", Position::Offset(17)),
            ("@0", Position::Time(0)),
            ("@1500", Position::Time(1_500)),
            ("@1767225600000", Position::Time(1_767_225_600_000)),
        ] {
            assert_eq!(parse_position(text), Ok(expected), "{text:?}");
        }
    }

    #[test]
    fn cli_converts_duration_with_unit_to_milliseconds_for_retention_ms_setting() {
        for (name, value, expected) in [
            ("retention.ms", "7d", "604800000"),
            ("retention.ms", "12h", "43200000"),
            ("retention.ms", "604800", "604800"),
            ("retention.ms", "unlimited", "unlimited"),
            ("retention.ms", "-1", "-1"),
            ("retention.bytes", "7d", "7d"),
            ("compression", "lz4", "lz4"),
        ] {
            assert_eq!(normalize_setting(name, value), Ok(expected.into()), "{name}={value}");
        }
        assert!(normalize_setting("retention.ms", "1 month").unwrap_err().contains("7d, 12h or 30m, or milliseconds"));
    }

    #[test]
    fn durations_are_formatted_with_at_most_two_units() {
        let all = [0, 999, 1_000, 604_800, 604_800_000, 90_061_000].map(format_duration);
        assert_eq!(all, ["0 ms", "999 ms", "1 s", "10 min 4 s", "7 d", "1 d 1 h"]);
    }
}
