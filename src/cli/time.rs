//! Times in arguments and messages, relative to this machine's clock.

pub(super) use highwater_protocol::types::{format_duration, units::parse_duration_ms};

use highwater_protocol::types::{
    Position,
    units::{self, Expected},
};
use highwater_raft::env::Env;
use jiff::Timestamp;

/// Parses a position. Meant for arguments that allow a leading hyphen, so that `-1` gets this parser's error message.
pub(super) fn parse_position(text: &str) -> Result<Position, Expected> {
    units::parse_position(text, now_ms().cast_signed())
}

/// Parses a time into milliseconds since 1970, and rejects one in the past.
pub(super) fn parse_future_time(text: &str) -> Result<u64, String> {
    let at = units::parse_time_ms(text).map_err(|error| error.to_string())?;
    if at < now_ms().cast_signed() {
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

/// Formats milliseconds since 1970 as a date.
pub(super) fn format_time(ms: u64) -> String {
    format_position(Position::Time(i64::try_from(ms).unwrap_or(i64::MAX)))
}

/// Returns a warning if the position is a future time, for which there are no records yet.
pub(super) fn future_time_warning(position: Position) -> Option<String> {
    let Position::Time(ms) = position else { return None };
    (ms > now_ms().cast_signed())
        .then(|| format!("{} is in the future; using the end of the log", format_position(position)))
}

/// Returns the wall-clock time, in milliseconds since 1970.
pub(super) fn now_ms() -> u64 {
    Env::real().now_ms()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_with_at_most_two_units() {
        let all = [0, 999, 1_000, 604_800, 604_800_000, 90_061_000].map(format_duration);
        assert_eq!(all, ["0 ms", "999 ms", "1 s", "10 min 4 s", "7 d", "1 d 1 h"]);
    }
}
