//! Tests of the language by example: results, messages and limits.

mod properties;

use super::{Filter, FilterError, Properties, Value};
use crate::{advice::Advice, batch::RecordHeader, limits};

fn headers() -> Vec<RecordHeader> {
    let headers = [
        ("region", "us"),
        ("region", "eu"),
        ("x-region", "eu-west"),
        ("amount", "250"),
        ("limit", "1000"),
        ("price", "2.5"),
        ("month", "08"),
        ("urgent", "TRUE"),
        ("id", "18446744073709551615"),
        ("name", "O'Brien 100%_ü"),
        ("day", "2026-01-31"),
        ("trace.id", ""),
        ("contains", "nan"),
        ("a\"b", "1"),
    ];
    let mut headers: Vec<_> = headers.into_iter().map(|(name, value)| RecordHeader::new(name, value)).collect();
    headers.push(RecordHeader::new("binary", vec![0xff, b'a']));
    headers.push(RecordHeader { name: "empty".into(), value: None });
    headers
}

fn parse(text: &str) -> Filter {
    text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn error_of(text: &str) -> FilterError {
    text.parse::<Filter>().expect_err(text)
}

/// Tells false from unknown by also evaluating the negation.
fn truth(text: &str, matches: impl Fn(&Filter) -> bool) -> Option<bool> {
    match (matches(&parse(text)), matches(&parse(&format!("NOT ({text})")))) {
        (false, false) => None,
        (is_true, is_false) => {
            assert_ne!(is_true, is_false, "{text}");
            Some(is_true)
        }
    }
}

fn assert_truth(expected: Option<bool>, conditions: &[&str]) {
    for text in conditions {
        assert_eq!(truth(text, |filter| filter.matches(&headers())), expected, "{text}");
    }
}

#[test]
fn filter_conditions_that_hold_are_true() {
    assert_truth(
        Some(true),
        &[
            "region = 'eu' and 'eu' = region AND region <> 'EU' AND region != 'us'",
            r#""x-region" = 'eu-west' AND "a""b" = 1 AND trace.id = '' AND region < ("x-region")"#,
            "amount = 250 AND amount = 250.0 AND amount > 99 AND amount < '99' AND amount < limit",
            "amount = 0xFA AND amount = 250L AND amount = 2.5e+2 AND price = 2.5f AND price = 25E-1 AND .5 < 7.",
            "month = 8 AND month = 08 AND month = '08' AND month <> '8'",
            "id = 18446744073709551615 AND id <> 18446744073709551614 AND id > -9223372036854775808",
            "2 + 3 * 4 = 14 AND (2 + 3) * 4 = 20 AND 10 - 3 - 2 = 5 AND 7 / 2 = 3 AND 7 / 2.0 = 3.5",
            "-amount = -250 AND amount-1 = 249 AND amount - -1 = +251 AND amount * price = 625",
            "urgent AND urgent = TRUE AND urgent <> false AND (amount > 1) = urgent",
            "TRUE OR FALSE AND FALSE",
            "NOT region = 'us' AND NOT NOT urgent",
            "amount BETWEEN 250 AND limit AND amount NOT BETWEEN 1 AND 249 AND day BETWEEN '2026-01' AND '2026-02'",
            "region IN ('uk', 'eu', 'at') AND region NOT IN ('us') AND amount IN (-1, 250) AND region IN (1, 'eu')",
            "name LIKE 'O''B%' AND name LIKE '%0!%!__' ESCAPE '!' AND name NOT LIKE 'o%' AND name LIKE '%B_i%_'",
            "name CONTAINS '100%' AND name STARTSWITH 'O' AND name NOT ENDSWITH '_' AND contains contains 'a'",
            "missing IS NULL AND empty IS NULL AND trace.id IS NOT NULL AND Region IS NULL",
            "missing = 1 OR urgent",
            "binary <> 'a'",
        ],
    );
}

#[test]
fn filter_conditions_that_fail_are_false() {
    assert_truth(
        Some(false),
        &["region = 'us'", "missing = 1 AND FALSE", "amount BETWEEN missing AND 1", "region LIKE 'e'", "FALSE"],
    );
}

#[test]
fn filter_conditions_on_missing_or_unconvertible_values_are_unknown() {
    assert_truth(
        None,
        &[
            "missing = 'a'",
            "missing <> 'a'",
            "empty = ''",
            "missing IN ('a')",
            "missing NOT IN ('a')",
            "missing LIKE '%'",
            "missing BETWEEN 1 AND 2",
            "missing + 1 > 0",
            "missing = 1 OR FALSE",
            "missing = 1 AND TRUE",
            "region > 1",
            "contains <> 1",
            "region",
            "amount = TRUE",
            "amount / 0 = 1",
            "price / 0 > 1",
            "id * id * id > 0",
            "binary LIKE '%a'",
        ],
    );
}

#[test]
fn filter_does_not_convert_typed_properties() {
    struct Typed;
    impl Properties for Typed {
        fn get(&self, name: &str) -> Value<'_> {
            match name {
                "text" => Value::String("2"),
                "number" => Value::Integer(2),
                "flag" => Value::Boolean(true),
                _ => Value::Null,
            }
        }
    }

    let truth = |text| truth(text, |filter| filter.matches_properties(&Typed));
    assert_eq!(truth("text = '2' AND number = 2.0 AND flag AND other IS NULL"), Some(true));
    for text in ["text = 2", "text <> 2", "number = '2'", "number LIKE '2'", "flag = 1"] {
        assert_eq!(truth(text), Some(false), "{text}");
    }
    assert_eq!(truth("number IN ('2')"), None, "neither it nor `NOT IN` selects the message");
}

#[test]
fn filter_errors_name_the_position_and_the_cause() {
    for (text, position, expected) in [
        (" ", 1, "empty"),
        ("region == 'eu'", 8, "write `=`"),
        ("a = 1 && b = 2", 7, "write `AND`"),
        ("a = 1 || b = 2", 7, "write `OR`"),
        ("!urgent", 1, "write `NOT`"),
        (r#"region = "eu""#, 10, "write 'eu' for a string"),
        (r#""x-region" = "eu""#, 14, "write 'eu' for a string"),
        (r#"region IN ("eu")"#, 12, "single quotes"),
        (r#"region LIKE "e%""#, 13, "single quotes"),
        ("x-region = 'eu'", 1, r#"write "x-region" for a header"#),
        ("in-reply-to IS NULL", 1, r#""in-reply-to""#),
        ("utf-8 = 'yes'", 9, "double quotes"),
        ("größe = ‘x’", 9, "typographic quote"),
        ("region = 'eu", 10, "no closing quote"),
        ("region =", 9, "found the end"),
        ("region = NULL", 10, "IS NULL"),
        ("region = 'eu' OR 'us'", 18, "IN ("),
        ("region = 'eu' amount > 1", 15, "AND or OR"),
        ("region IN ['eu']", 11, "parentheses"),
        ("region IN ()", 12, "list"),
        ("region NOT NULL", 12, "IS NOT NULL"),
        ("(a = 1", 7, "expected `)`"),
        ("a = 1)", 6, "no matching"),
        ("1 < a < 3", 7, "BETWEEN"),
        ("lower(a) = 'x'", 1, "no functions"),
        ("a + 1", 1, "expected a condition, found a number"),
        ("a + 'x' = 1", 5, "expected a number"),
        ("a > TRUE", 5, "no order"),
        ("age > 5m", 7, "not a number"),
        ("a > 1e999", 5, "out of range"),
        ("escape = 1", 1, "keyword"),
        ("a LIKE 'x!' ESCAPE '!'", 8, "escape character"),
        ("a LIKE 'x' ESCAPE ''", 19, "exactly one character"),
        ("a = \u{1b}", 5, "\\u{1b}"),
    ] {
        let error = error_of(text);
        let message = format!("{error}; {}", error.advice());
        assert!(error.position() == position && message.contains(expected), "{text}: {message}");
    }
}

#[test]
fn filter_warns_of_a_string_without_quotes() {
    assert!(parse("region = eu").warning().unwrap().contains("'eu'"));
    for text in ["region = 'eu'", "amount < limit", "a = (b)"] {
        assert_eq!(parse(text).warning(), None);
    }
}

#[test]
fn filter_beyond_a_limit_is_rejected_at_the_position_where_it_exceeds_it() {
    let depth = limits::FILTER_DEPTH_MAX;
    for (text, position, expected) in [
        ("ü".repeat(5_000_000), limits::FILTER_BYTES_MAX / 2 + 1, "bytes"),
        ("(".repeat(10_000), depth + 1, "nested"),
        ("-".repeat(10_000), depth + 1, "nested"),
        ("NOT ".repeat(1_000), 4 * depth + 1, "nested"),
        ("1+".repeat(5_000), 2 * limits::FILTER_TERMS_MAX + 1, "names and values"),
        ("a LIKE '' OR ".repeat(100), 13 * limits::FILTER_PATTERNS_MAX + 3, "patterns"),
        (format!("a LIKE '%{}%'", "_".repeat(limits::FILTER_WILDCARD_PART_CHARS_MAX + 1)), 8, "characters"),
        (format!("1 {}", "x".repeat(10_000)), 3, "xx..."),
    ] {
        let error = error_of(&text);
        let message = error.to_string();
        assert!(error.position() == position && message.contains(expected) && message.len() < 200, "{message}");
    }
}

#[test]
fn filter_at_the_limits_is_evaluated() {
    let depth = limits::FILTER_DEPTH_MAX;
    let operands = limits::FILTER_TERMS_MAX - 2;
    let ids: Vec<_> = (0..2_400).map(|id| format!("'{id}'")).collect();
    for text in [
        format!("{}urgent{}", "(FALSE OR TRUE AND TRUE = ".repeat(depth), ")".repeat(depth)),
        format!("{}urgent", "a OR ".repeat(operands)),
        format!("{}0 = {operands}", "1+".repeat(operands)),
        format!("amount IN ({})", ids.join(",")),
    ] {
        assert!(parse(&text).matches(&headers()));
    }
}

/// With backtracking, each of these would take longer than any test run.
#[test]
fn filter_matches_patterns_in_linear_time() {
    let value = "a".repeat(200_000);
    let wildcards = "a_".repeat(limits::FILTER_WILDCARD_PART_CHARS_MAX / 2 - 1);
    for pattern in ["%a".repeat(4_000) + "%b%", format!("%{}b%", "a".repeat(8_000)), format!("%{wildcards}_b%")] {
        let filter = parse(&format!("text LIKE '{pattern}'"));
        assert!(!filter.matches(&[RecordHeader::new("text", value.clone())]));
        assert!(filter.matches(&[RecordHeader::new("text", value.clone() + "b")]));
    }
}
