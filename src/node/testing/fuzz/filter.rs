//! Fuzz target of the filter parser and evaluator.

use super::{MIB, Target};
use highwater_protocol::{advice::Advice, batch::RecordHeader, filter::Filter};

pub(super) const TARGET: Target = Target { name: "filter", run, seeds, allocates_max: MIB };

/// Fuzzes a filter, which is followed by the values of the headers `a`, `b` and `c`, each after a zero byte. Checks
/// that an error has a position in the text and a short one-line message, that a filter keeps its text, and that no
/// record matches both a filter and its negation.
fn run(data: &[u8]) {
    let mut parts = data.split(|byte| *byte == 0);
    let text = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let headers = ["a", "b", "c"].into_iter().zip(parts);
    let headers: Vec<_> = headers.map(|(name, value)| RecordHeader::new(name, value.to_vec())).collect();

    match text.parse::<Filter>() {
        Ok(filter) => {
            assert_eq!(filter.to_string(), text);
            let matches = filter.matches(&headers);
            match format!("NOT ({text})").parse::<Filter>() {
                Ok(negation) => assert!(!(matches && negation.matches(&headers))),
                Err(error) => assert!(["nested", "bytes"].iter().any(|it| error.to_string().contains(it)), "{error}"),
            }
        }
        Err(error) => {
            let message = format!("{error}; {}", error.advice());
            assert!((1..=text.chars().count() + 1).contains(&error.position()), "{message}");
            assert!(message.len() < 2_000 && !message.contains(char::is_control), "{message}");
        }
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "a = 'it''s' AND (b > 1.5e2 OR NOT c)\0it's\x00151\0true",
        "a NOT BETWEEN -1 AND 0xFFL * (b / 2.f - c)\x007\x000\x001",
        "a IN ('x', -1, TRUE) OR \"b\" IS NOT NULL\0x",
        "a LIKE '_%x_y%!%%ü' ESCAPE '!'\0axzy%ü",
        "a CONTAINS 'x' AND b NOT STARTSWITH 'y' OR c ENDSWITH ''\0x\0y\0z",
        "a <> (\"b\") AND x-region == ‘eu’",
    ];
    seeds.map(Vec::from).into()
}
