//! The templates' filters: numbers, times, and the bytes of records as text, JSON or hex.
//!
//! Filters return plain strings, which the templates escape. An unknown number or time is shown as a dash.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use highwater_protocol::types::{
    display::{escape, escape_for_terminal, format_bytes, format_count},
    format_duration,
};
use minijinja::{Environment, Value};
use serde::de::IgnoredAny;
use std::fmt::Write as _;

const UNKNOWN: &str = "–";
/// Deeper JSON is not indented further, which bounds the size of the output.
const JSON_INDENT_MAX: usize = 12;

pub(super) fn add_filters(templates: &mut Environment<'static>) {
    templates.add_filter("number", |n: Option<f64>| or_dash(n, |n| format_count(to_integer(n))));
    templates.add_filter("compact", |n: Option<f64>| or_dash(n, compact));
    templates.add_filter("bytes", |n: Option<f64>| or_dash(n, |n| format_bytes(to_integer(n))));
    templates.add_filter("duration", |ms: Option<f64>| or_dash(ms, |ms| format_duration(to_integer(ms))));
    templates.add_filter("time", |ms: Option<i64>| ms.map_or_else(|| UNKNOWN.to_owned(), time));
    templates.add_filter("preview", |payload: Value, length: usize| preview(&bytes_of(&payload), length));
    templates.add_filter("text", |payload: Value| escape_for_terminal(&bytes_of(&payload)));
    templates.add_filter("json", |payload: Value| indent_json(&bytes_of(&payload)));
    templates.add_filter("hex", |payload: Value| hex_dump(&bytes_of(&payload)));
}

/// Returns the bytes of a [`Payload`](crate::console::model::Payload).
fn bytes_of(payload: &Value) -> Vec<u8> {
    let field = |name: &str| payload.get_attr(name).unwrap_or_default();
    match field("base64").as_str() {
        Some(encoded) => STANDARD.decode(encoded).unwrap_or_default(),
        None => field("text").as_str().unwrap_or_default().into(),
    }
}

fn or_dash(number: Option<f64>, format: impl Fn(f64) -> String) -> String {
    number.map_or_else(|| UNKNOWN.to_owned(), format)
}

#[allow(clippy::cast_possible_truncation, reason = "the cast saturates, and the result is only shown")]
fn to_integer(number: f64) -> u64 {
    number.round() as u64
}

/// Formats a number with at most one decimal: `0.5`, `812`, `12.5k`.
fn compact(number: f64) -> String {
    let units = [(1e9, "G"), (1e6, "M"), (1e3, "k")];
    let (size, unit) = units.into_iter().find(|(size, _)| number >= *size).unwrap_or((1.0, ""));
    let scaled = number / size;
    let digits = if scaled < 100.0 { format!("{scaled:.1}") } else { format!("{scaled:.0}") };
    format!("{}{unit}", digits.trim_end_matches(".0"))
}

/// Formats a time in UTC. A producer may send any timestamp; one that is no date is shown as a number.
fn time(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms)
        .map_or_else(|_| ms.to_string(), |time| time.strftime("%Y-%m-%d %H:%M:%S%.3f").to_string())
}

/// Returns about the first `length` bytes as one line of text.
fn preview(bytes: &[u8], length: usize) -> String {
    let is_continuation = |byte: &&u8| **byte & 0xc0 == 0x80;
    let end = bytes.len().min(length + bytes.iter().skip(length).take(3).take_while(is_continuation).count());
    let ellipsis = if end < bytes.len() { "…" } else { "" };
    format!("{}{ellipsis}", escape(&escape_for_terminal(&bytes[..end])))
}

/// Indents a JSON document, if the bytes are one. Only white space changes: numbers keep their digits, and objects
/// their order and duplicate names.
fn indent_json(bytes: &[u8]) -> Option<String> {
    let text = str::from_utf8(bytes).ok()?;
    serde_json::from_str::<IgnoredAny>(text).ok()?;

    let mut indented = String::new();
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut previous = ' ';
    for c in text.chars() {
        if is_in_string {
            is_in_string = is_escaped || c != '"';
            is_escaped = !is_escaped && c == '\\';
            indented.push(c);
            continue;
        }
        if c.is_ascii_whitespace() {
            continue;
        }

        let is_first = matches!(previous, '{' | '[');
        let is_end = matches!(c, '}' | ']');
        depth = depth + usize::from(is_first) - usize::from(is_end);
        if previous == ',' || is_first != is_end {
            indented.push('\n');
            indented += &"  ".repeat(depth.min(JSON_INDENT_MAX));
        } else if previous == ':' {
            indented.push(' ');
        }
        indented.push(c);
        is_in_string = c == '"';
        previous = c;
    }
    Some(indented)
}

/// Formats lines of 16 bytes: their position, their values, and those that are printable ASCII.
fn hex_dump(bytes: &[u8]) -> String {
    let mut dump = String::new();
    for (line, chunk) in bytes.chunks(16).enumerate() {
        let mut values = String::new();
        for byte in chunk {
            let _ = write!(values, "{byte:02x} ");
        }
        let printable = |byte: &u8| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '.' };
        let _ = writeln!(dump, "{:06x}  {values:48} {}", line * 16, chunk.iter().map(printable).collect::<String>());
    }
    dump
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indented_json_keeps_numbers_order_and_strings() {
        let indented = indent_json(br#"{"b": 1.10,"a":[ ],"b":[123456789012345678901234,"\"{,\\"]}"#).unwrap();
        let expected = r#"{
  "b": 1.10,
  "a": [],
  "b": [
    123456789012345678901234,
    "\"{,\\"
  ]
}"#;
        assert_eq!(indented, expected);
        assert_eq!(indent_json(b"{\"a\":"), None);
    }

    #[test]
    fn preview_is_one_line_and_ends_between_characters() {
        assert_eq!(preview("a\nää".as_bytes(), 3), "a\\nä…");
        assert_eq!(preview(b"\xff\x00", 10), "\\xff\\x00");
    }

    #[test]
    fn timestamp_that_is_no_date_is_shown_as_a_number() {
        assert_eq!(time(1_500), "1970-01-01 00:00:01.500");
        assert_eq!(time(i64::MAX), i64::MAX.to_string());
    }
}
