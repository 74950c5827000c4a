//! Property tests against simple models of the language.

use super::{headers, parse, truth};
use crate::{batch::RecordHeader, filter::Filter};
use proptest::prelude::*;

/// Text of an expression, the precedence of its outermost operator, and its value; `None` is null.
type Model<T> = (String, u8, Option<T>);

/// Returns the text with parentheses only if it needs them, so that the parser's precedence is tested.
fn operand<T>((text, precedence, _): &Model<T>, precedence_min: u8) -> String {
    if *precedence < precedence_min { format!("({text})") } else { text.clone() }
}

fn number() -> impl Strategy<Value = Model<i128>> {
    let leaf = prop_oneof![
        8 => (-9..9i128).prop_map(|value| (value.to_string(), 9, Some(value))),
        2 => Just(("amount".to_owned(), 9, Some(250))),
        1 => Just(("missing".to_owned(), 9, None)),
    ];
    leaf.prop_recursive(3, 8, 2, |inner| {
        (inner.clone(), 0..4usize, inner).prop_map(|(left, operator, right)| {
            let apply = [i128::checked_add, i128::checked_sub, i128::checked_mul, i128::checked_div][operator];
            let (symbol, precedence) = [('+', 1), ('-', 1), ('*', 2), ('/', 2)][operator];
            let text = format!("{} {symbol} {}", operand(&left, precedence), operand(&right, precedence + 1));
            (text, precedence, left.2.zip(right.2).and_then(|(left, right)| apply(left, right)))
        })
    })
}

fn condition() -> impl Strategy<Value = Model<bool>> {
    let leaf = (number(), 0..6usize, number()).prop_map(|(left, operator, right)| {
        let apply = [i128::eq, i128::ne, i128::lt, i128::le, i128::gt, i128::ge][operator];
        let text = format!("{} {} {}", left.0, ["=", "<>", "<", "<=", ">", ">="][operator], right.0);
        (text, 9, left.2.zip(right.2).map(|(left, right)| apply(&left, &right)))
    });
    // In three-valued logic, AND is the minimum and OR the maximum of false < unknown < true.
    let rank = |value: &Option<bool>| value.map_or(1, |value| 2 * u8::from(value));
    leaf.prop_recursive(4, 12, 2, move |inner| {
        (inner.clone(), 0..3u8, inner).prop_map(move |(left, precedence, right)| {
            let [a, b] = [&left, &right].map(|side| operand(side, precedence));
            match precedence {
                0 => (format!("{a} OR {b}"), 0, std::cmp::max_by_key(left.2, right.2, rank)),
                1 => (format!("{a} AND {b}"), 1, std::cmp::min_by_key(left.2, right.2, rank)),
                _ => (format!("NOT {a}"), 2, left.2.map(|value| !value)),
            }
        })
    })
}

fn like_by_backtracking(pattern: &[char], text: &[char]) -> bool {
    match pattern {
        [] => text.is_empty(),
        ['%', rest @ ..] => (0..=text.len()).any(|skipped| like_by_backtracking(rest, &text[skipped..])),
        ['!', expected, rest @ ..] => text.first() == Some(expected) && like_by_backtracking(rest, &text[1..]),
        [expected, rest @ ..] => {
            text.first().is_some_and(|actual| ['_', *actual].contains(expected))
                && like_by_backtracking(rest, &text[1..])
        }
    }
}

proptest! {
    #[test]
    fn filter_evaluates_logic_and_arithmetic_like_the_model((text, _, expected) in condition()) {
        prop_assert_eq!(truth(&text, |filter| filter.matches(&headers())), expected, "{}", text);
    }

    #[test]
    fn filter_matches_patterns_like_backtracking(
        pattern in "(a|ü|%|%|_|!%){0,7}",
        texts in prop::collection::vec("[aü%]{0,7}", 20),
    ) {
        let filter = parse(&format!("text LIKE '{pattern}' ESCAPE '!'"));
        for text in texts {
            let [pattern, characters] = [&pattern, &text].map(|it| it.chars().collect::<Vec<_>>());
            let matches = filter.matches(&[RecordHeader::new("text", text.clone())]);
            prop_assert_eq!(matches, like_by_backtracking(&pattern, &characters), "{}", text);
        }
    }

    #[test]
    fn filter_with_an_edit_is_accepted_or_rejected_within_its_text(
        (text, ..) in condition(),
        at in any::<prop::sample::Index>(),
        inserted in r#"[-'"(),.e0!ü’ ]{1,3}| (NOT|IN|IS|LIKE|BETWEEN|NULL) |\PC"#,
    ) {
        let mut text = text;
        text.insert_str(at.index(text.len() + 1), &inserted);
        match text.parse::<Filter>() {
            Ok(filter) => {
                filter.matches(&headers());
                prop_assert_eq!(filter.to_string(), text);
            }
            Err(error) => prop_assert!((1..=text.chars().count() + 1).contains(&error.position())),
        }
    }
}
