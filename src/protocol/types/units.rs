//! The grammar of durations, sizes, rates and times, in flags, settings, files and the HTTP API.
//!
//! **Invariant:** replicated state machines never use this grammar, since replicas of every release must accept the same
//! commands. The node that receives a request converts its values to their stored form.

use super::Position;
use jiff::{Span, SpanRelativeTo, Timestamp, civil, tz::TimeZone};
use std::{ops::Range, time::Duration};
use thiserror::Error;

const SIZE_UNITS: [(&[&str], u64); 9] = [
    (&["", "b"], 1),
    (&["k", "kb"], 1_000),
    (&["m", "mb"], 1_000_000),
    (&["g", "gb"], 1_000_000_000),
    (&["t", "tb"], 1_000_000_000_000),
    (&["ki", "kib"], 1 << 10),
    (&["mi", "mib"], 1 << 20),
    (&["gi", "gib"], 1 << 30),
    (&["ti", "tib"], 1 << 40),
];
/// The numbers after `@` that are seconds since 1970, from 2001 on. Smaller ones are milliseconds: in either unit they
/// lie before any of today's records.
const UNIX_SECONDS: Range<i64> = 1_000_000_000..100_000_000_000;
/// The end of the numbers that are milliseconds since 1970 (the year 5138). Larger ones are probably microseconds.
const UNIX_MILLIS_END: i64 = 100_000_000_000_000;

/// A text that the grammar does not accept. Holds a description of those that it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("expected {0}")]
pub struct Expected(pub &'static str);

/// What a number measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantity {
    /// Milliseconds.
    Duration,
    /// Bytes.
    Size,
    /// Bytes per second.
    Rate,
}

impl Quantity {
    /// Returns the quantity whose unit is a word of a key's name, as in `retention.ms` or `scrub_bytes_per_s`.
    pub fn of_key(name: &str) -> Option<Self> {
        name.split(['.', '_']).find_map(|word| match word {
            "ms" => Some(Self::Duration),
            "bytes" if name.ends_with("_per_s") => Some(Self::Rate),
            "bytes" => Some(Self::Size),
            _ => None,
        })
    }

    /// Describes the valid texts.
    pub const fn expected(self) -> Expected {
        Expected(match self {
            Self::Duration => "a duration such as 7d, 12h or 1m30s, or a number of milliseconds",
            Self::Size => "a size such as 10GB or 512MiB, or a number of bytes",
            Self::Rate => "a rate such as 50MB or 1GiB/s, or a number of bytes per second",
        })
    }

    /// Parses a number with an optional unit.
    pub fn parse(self, text: &str) -> Result<u64, Expected> {
        let text = text.trim();
        let with_unit = || match self {
            Self::Duration => parse_duration_ms(text).ok(),
            Self::Size => parse_size(text),
            Self::Rate => parse_size(text.strip_suffix("/s").or(text.strip_suffix("/S")).unwrap_or(text)),
        };
        text.parse().ok().or_else(with_unit).ok_or(self.expected())
    }
}

/// Parses a duration that names its unit, such as `5m` or `1h 30min`. Months are rejected: they have no fixed length.
pub fn parse_duration_ms(text: &str) -> Result<u64, Expected> {
    // A comma is a decimal point, so `1,000h` would be one hour.
    let is_grouped = |part: &[u8]| part[1] == b',' && part.iter().filter(|byte| byte.is_ascii_digit()).count() == 4;
    let is_valid = !text.starts_with('-') && !text.as_bytes().windows(5).any(is_grouped);

    let span = text.parse::<Span>().ok().filter(|_| is_valid);
    let duration = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok());
    let ms = duration.and_then(|duration| u64::try_from(duration.as_millis().unsigned_abs()).ok());
    ms.ok_or(Expected("a duration such as 30s, 10m or 2h"))
}

/// Parses a duration in which a number without a unit counts seconds.
pub fn parse_seconds(text: &str) -> Result<Duration, Expected> {
    text.parse().map(Duration::from_secs).or_else(|_| parse_duration_ms(text).map(Duration::from_millis))
}

fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let unit = unit.trim().to_ascii_lowercase();
    let (_, factor) = SIZE_UNITS.into_iter().find(|(names, _)| names.contains(&unit.as_str()))?;

    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let bytes = u64::try_from(digits.checked_mul(factor.into())? / scale).ok();
    // A few bytes with a fraction are a number whose unit was forgotten.
    bytes.filter(|bytes| factor > 1 || fraction.is_empty() || *bytes >= 1_000)
}

/// Parses a date with an optional time of day, or `@` and a Unix time, into milliseconds since 1970. A time without an
/// offset is in UTC.
pub fn parse_time_ms(text: &str) -> Result<i64, Expected> {
    // A zone's name in brackets would be ignored.
    let civil = || text.parse::<civil::DateTime>().ok().filter(|_| !text.contains('['));
    let date = || text.parse::<Timestamp>().ok().or_else(|| TimeZone::UTC.to_timestamp(civil()?).ok());

    match text.strip_prefix('@').and_then(|number| number.parse::<i64>().ok()) {
        Some(seconds) if UNIX_SECONDS.contains(&seconds) => Ok(seconds * 1_000),
        Some(ms @ 0..UNIX_MILLIS_END) => Ok(ms),
        Some(UNIX_MILLIS_END..) => Err(Expected(
            "seconds or milliseconds since 1970; divide microseconds by 1,000 and nanoseconds by 1,000,000",
        )),
        _ => date()
            .map(Timestamp::as_millisecond)
            .ok_or(Expected("a time such as 2026-01-31T10:00Z or @SECONDS since 1970")),
    }
}

/// Parses a place in a partition: `earliest`, `latest`, an offset, a time, or an age at the time `now_ms`.
pub fn parse_position(text: &str, now_ms: i64) -> Result<Position, Expected> {
    if text.strip_prefix('@').is_some_and(|number| number.parse::<i64>().is_ok_and(|number| number >= 0)) {
        return parse_time_ms(text).map(Position::Time);
    }

    let age = || parse_duration_ms(text.strip_prefix('-').unwrap_or(text));
    let time = || parse_time_ms(text).or_else(|_| age().map(|ms| now_ms.saturating_sub_unsigned(ms).max(0)));
    let place = text.parse().ok().filter(|position| !matches!(position, Position::Time(_)));
    place.or_else(|| time().ok().map(Position::Time)).ok_or(Expected(
        "earliest, latest, a non-negative offset, a time such as 2026-01-31T10:00Z or @SECONDS since 1970, or an age \
         such as 2h or 7d",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_quantity_has_the_same_value() {
        for (quantity, value, spellings) in [
            (Quantity::Duration, 90_000, &["90000", "90000ms", "90s", "1m30s", "1m 30s", "1.5m", "PT90S"][..]),
            (Quantity::Duration, 604_800_000, &["7d", "1w", "7 days", " 168h "]),
            (Quantity::Size, 8_200_000, &["8200000", "8.2MB", "8200 kb", "8.2m", "8200000B"]),
            (Quantity::Size, 3 << 29, &["1.5GiB", "1536Mi"]),
            (Quantity::Rate, 50_000_000, &["50MB", "50 mb/s", "50000000"]),
        ] {
            spellings.iter().for_each(|text| assert_eq!(quantity.parse(text), Ok(value), "{text}"));
        }
        assert_eq!(parse_seconds("90"), parse_seconds("1m30s"));
    }

    #[test]
    fn negative_ambiguous_and_overflowing_quantities_are_rejected() {
        for text in ["", ".", "-1", "-1m", "1.5", "1.2.3m", "m", "5é", "1 month", "99999999999TB", "1GB/s", "1,000h"] {
            assert!(Quantity::Duration.parse(text).is_err() && Quantity::Size.parse(text).is_err(), "{text}");
        }
        assert!(parse_duration_ms("30").is_err());
    }

    /// The current time in these tests, in milliseconds since 1970: 2026-01-31T12:00:00Z.
    const NOW: i64 = 1_769_860_800_000;

    #[test]
    fn grammar_accepts_dates_relative_times_and_unix_timestamps_as_start_positions() {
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
            assert_eq!(parse_position(text, NOW), Ok(Position::Time(ms)), "{text:?}");
        }
    }

    #[test]
    fn grammar_rejects_time_that_has_a_zone_name_but_no_utc_offset() {
        assert!(parse_position("2026-01-31T11:00[Europe/Berlin]", NOW).is_err());
        assert_eq!(parse_position("2026-01-31T13:00+01:00[Europe/Berlin]", NOW), Ok(Position::Time(NOW)));
    }

    #[test]
    fn grammar_rejects_unix_timestamps_in_microseconds_or_nanoseconds() {
        for text in ["@1769860800000000", "@1769860800000000000"] {
            let message = parse_position(text, NOW).unwrap_err().0;
            assert!(message.contains("seconds or milliseconds since 1970"), "{text}: {message}");
        }
    }

    #[test]
    fn grammar_accepts_earliest_or_latest_or_an_offset_or_a_timestamp_as_start_position() {
        for (text, expected) in [
            ("earliest", Position::Earliest),
            ("latest", Position::Latest),
            ("0", Position::Offset(0)),
            ("17", Position::Offset(17)),
            ("@0", Position::Time(0)),
            ("@1500", Position::Time(1_500)),
            ("@1767225600000", Position::Time(1_767_225_600_000)),
        ] {
            assert_eq!(parse_position(text, NOW), Ok(expected), "{text:?}");
        }
    }

    #[test]
    fn setting_is_converted_only_if_its_name_has_a_unit() {
        for (name, value, expected) in [
            ("retention.ms", "7d", Some("604800000")),
            ("retention.ms", "604800", Some("604800")),
            ("retention.ms", "unlimited", Some("unlimited")),
            ("retention.ms", "-1", Some("-1")),
            ("retention.ms", "1 month", None),
            ("retention.bytes", "7d", None),
            ("kafka.segment.bytes", "1kB", Some("1000")),
            ("jms.destination", "7d", Some("7d")),
        ] {
            assert_eq!(crate::types::settings::normalize_setting(name, value).ok().as_deref(), expected, "{name}");
        }
    }
}
