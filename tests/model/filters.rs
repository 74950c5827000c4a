//! Compares random filters with the meaning that `docs/reference/filters.md` gives them. Scripts use only a few.

use crate::spec::logic::Truth;
use highwater::{Filter, RecordHeader};
use proptest::{collection::vec, option, prelude::*, sample::select, test_runner::RngSeed};
use std::cmp::Ordering;

const NAMES: [&str; 3] = ["a", "b", "c"];
const TEXTS: [&str; 11] = ["9", "10", "11", "-2", "0", "2.5", "eu", "Eu", "e_u%", "TRUE", ""];
const OPERATORS: [Operator; 7] = [
    ("=", Ordering::is_eq),
    ("<>", Ordering::is_ne),
    ("!=", Ordering::is_ne),
    ("<", Ordering::is_lt),
    ("<=", Ordering::is_le),
    (">", Ordering::is_gt),
    (">=", Ordering::is_ge),
];

type Operator = (&'static str, fn(Ordering) -> bool);
/// The value of each of [`NAMES`].
type Values = [Option<&'static str>; 3];
/// The text of a condition and its truth. Unknown is [`Truth::Maybe`].
type Condition = (String, Truth);
/// A number, and whether it is an integer.
type Number = (f64, bool);

fn number(text: &str) -> Option<Number> {
    Some((text.parse().ok()?, !text.contains('.')))
}

fn known(value: Option<bool>) -> Truth {
    value.map_or(Truth::Maybe, Truth::from)
}

fn calculate((left, is_integer): Number, operator: char, (right, is_too): Number) -> Option<Number> {
    let result = match operator {
        '+' => left + right,
        '-' => left - right,
        '*' => left * right,
        _ => Some(left / right).filter(|quotient| quotient.is_finite())?,
    };
    Some(if is_integer && is_too { (result.trunc(), true) } else { (result, false) })
}

/// Matches a pattern of `LIKE`, whose escape character is `!`.
fn is_like(text: &[u8], pattern: &[u8]) -> bool {
    match (pattern, text) {
        ([b'%', rest @ ..], _) => (0..=text.len()).any(|skipped| is_like(&text[skipped..], rest)),
        ([b'_', rest @ ..], [_, text @ ..]) => is_like(text, rest),
        ([b'!', literal, rest @ ..] | [literal, rest @ ..], [first, text @ ..]) => {
            literal == first && is_like(text, rest)
        }
        _ => pattern.is_empty() && text.is_empty(),
    }
}

fn comparison(values: Values) -> impl Strategy<Value = Condition> {
    let header = || (0..NAMES.len()).prop_map(move |index| (NAMES[index], values[index]));
    let (text, literal, operator) = (|| select(&TEXTS[..]), || select(&TEXTS[..6]), || select(&OPERATORS[..]));
    let order = |left: Option<Number>, right: &str| left?.0.partial_cmp(&number(right)?.0);
    let pattern = vec(select(&["%", "_", "e", "u", "1", "!_", "!%"][..]), 0..=4).prop_map(|parts| parts.concat());
    let sign = || select(&['+', '-', '*', '/'][..]);

    let plain = prop_oneof![
        (header(), operator(), text()).prop_map(|((name, value), (operator, holds), text)| {
            (format!("{name} {operator} '{text}'"), known(value.map(|value| holds(value.cmp(text)))))
        }),
        (header(), operator(), literal()).prop_map(move |((name, value), (operator, holds), literal)| {
            (format!("{name} {operator} {literal}"), known(order(value.and_then(number), literal).map(holds)))
        }),
        (header(), operator(), header()).prop_map(move |((name, left), (operator, holds), (other, right))| {
            let order = left.zip(right).map(|(left, right)| order(number(left), right).unwrap_or(left.cmp(right)));
            (format!("{name} {operator} {other}"), known(order.map(holds)))
        }),
        (header(), [sign(), sign()], [literal(), literal(), literal()], operator()).prop_map(
            move |((name, value), [first, second], [x, y, z], (operator, holds))| {
                let result = || match (first, second) {
                    ('+' | '-', '*' | '/') => {
                        calculate(number(value?)?, first, calculate(number(x)?, second, number(y)?)?)
                    }
                    _ => calculate(calculate(number(value?)?, first, number(x)?)?, second, number(y)?),
                };
                (format!("{name} {first} {x} {second} {y} {operator} {z}"), known(order(result(), z).map(holds)))
            }
        ),
        header().prop_map(|(name, value)| (name.into(), known(value.and_then(|it| it.to_lowercase().parse().ok())))),
        header().prop_map(|(name, value)| (format!("{name} IS NULL"), value.is_none().into())),
        header().prop_map(|(name, value)| (format!("{name} is not null"), value.is_some().into())),
    ];

    // These can have `NOT` after the header's name.
    let negatable = header().prop_flat_map(move |(name, value)| {
        let tests = prop_oneof![
            (literal(), literal()).prop_map(move |(low, high)| {
                let [low_order, high_order] = [low, high].map(|bound| order(value.and_then(number), bound));
                (format!("BETWEEN {low} AND {high}"), low_order.zip(high_order).map(|it| it.0.is_ge() && it.1.is_le()))
            }),
            vec(text(), 1..=3)
                .prop_map(move |list| (format!("IN ('{}')", list.join("', '")), value.map(|it| list.contains(&it)))),
            pattern.clone().prop_map(move |it| (
                format!("LIKE '{it}' ESCAPE '!'"),
                value.map(|value| is_like(value.as_bytes(), it.as_bytes()))
            )),
            (0..3, select(&["e", "u", "1", "_"][..])).prop_map(move |(kind, part)| match kind {
                0 => (format!("CONTAINS '{part}'"), value.map(|it| it.contains(part))),
                1 => (format!("STARTSWITH '{part}'"), value.map(|it| it.starts_with(part))),
                _ => (format!("ENDSWITH '{part}'"), value.map(|it| it.ends_with(part))),
            }),
        ];
        (tests, any::<bool>()).prop_map(move |((test, holds), is_negated)| match is_negated {
            true => (format!("{name} NOT {test}"), !known(holds)),
            false => (format!("{name} {test}"), known(holds)),
        })
    });
    prop_oneof![plain, negatable]
}

fn condition(values: Values) -> impl Strategy<Value = Condition> {
    let join = |word: &'static str, combine: fn(Truth, Truth) -> Truth| {
        move |parts: Vec<Condition>| {
            parts
                .into_iter()
                .reduce(|left, right| (format!("{} {word} {}", left.0, right.0), combine(left.1, right.1)))
                .unwrap()
        }
    };
    comparison(values).prop_recursive(2, 6, 2, move |inner| {
        let factor = (inner, any::<bool>()).prop_map(|((text, truth), is_negated)| match is_negated {
            true => (format!("NOT ({text})"), !truth),
            false => (format!("({text})"), truth),
        });
        vec(vec(factor, 1..=2).prop_map(join("AND", Truth::min)), 1..=2).prop_map(join("OR", Truth::max))
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 3_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default()
    })]

    #[test]
    fn filters_mean_what_the_manual_says(
        (values, (text, truth)) in prop::array::uniform3(option::weighted(0.85, select(&TEXTS[..])))
            .prop_flat_map(|values| (Just(values), condition(values)))
    ) {
        // Of two headers with one name, the last counts.
        let present = NAMES.into_iter().zip(values).filter_map(|(name, value)| Some((name, value?)));
        let headers = present.flat_map(|(name, value)| ["earlier", value].map(|it| RecordHeader::new(name, it)));
        let headers = Vec::from_iter(headers);

        let matches = |text: &str| text.parse::<Filter>().unwrap().matches(&headers);
        let results = (matches(&text), matches(&format!("NOT ({text})")));
        prop_assert_eq!(results, (truth == Truth::Yes, truth == Truth::No));
    }
}
