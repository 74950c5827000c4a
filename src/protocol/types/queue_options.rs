//! The options of a queue, one by one. Users and topic files name only some options, which a [`QueueConfig`] cannot
//! tell from the defaults.

use super::{
    QueueConfig,
    queue_table::{FILTER, QueueOption},
    settings::{SettingChange, TopicSettings, is_queue_setting},
};
use std::{collections::BTreeMap, fmt::Display};

/// Whether a character separates two options.
pub fn is_option_separator(c: char) -> bool {
    c.is_whitespace() || c == ','
}

/// Splits the text of a queue into its other options and the expression after `filter=`, if there is one.
fn split_filter(text: &str) -> (&str, Option<&str>) {
    let starts_option = |at: usize| text[..at].chars().next_back().is_none_or(is_option_separator);
    match text.match_indices("filter=").find(|(at, _)| starts_option(*at)) {
        Some((at, name)) => (&text[..at], Some(text[at + name.len()..].trim())),
        None => (text, None),
    }
}

/// Iterates over the names and values in the text of a queue, valid or not. A word without `=` has no value.
pub(super) fn named_options(text: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let (options, filter) = split_filter(text);
    let words = options.split(is_option_separator).filter(|word| !word.is_empty());
    let options = words.map(|word| word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value))));
    options.chain(filter.map(|filter| (FILTER, Some(filter))))
}

/// The inverse of [`named_options`].
fn join_options<'a>(options: impl Iterator<Item = (&'a str, Option<impl Display>)>) -> String {
    let mut options: Vec<_> = options.collect();
    options.sort_by_key(|(name, _)| *name == FILTER);
    let words = options.into_iter().map(|(name, value)| value.map_or(name.into(), |value| format!("{name}={value}")));
    words.collect::<Vec<_>>().join(" ")
}

/// Converts the values in the text of a queue to their stored form.
pub(super) fn normalize_queue(text: &str) -> String {
    join_options(named_options(text).map(|(name, value)| (name, value.map(|value| normalize_option(name, value)))))
}

/// Converts the value of one option to its stored form. An invalid one stays as it is.
pub fn normalize_option(name: &str, value: &str) -> String {
    QueueOption::find(name).map_or_else(|| value.into(), |option| option.normalize(value))
}

/// Returns the option with the highest feature level among those that the text of a queue names, with any value.
pub fn newest_option(text: &str) -> Option<&'static QueueOption> {
    named_options(text).filter_map(|(name, value)| value.and(QueueOption::find(name))).max_by_key(|option| option.since)
}

/// Returns the text of a queue without the options that need a feature level above `level`.
pub fn options_up_to(text: &str, level: u32) -> String {
    join_options(
        named_options(text).filter(|(name, _)| QueueOption::find(name).is_some_and(|option| option.since <= level)),
    )
}

/// Parses the names and values of options. The error is a noun phrase that describes what was expected.
pub fn parse_queue_options(options: &[(&str, &str)]) -> Result<QueueConfig, String> {
    join_options(options.iter().map(|(name, value)| (*name, Some(normalize_option(name, value))))).parse()
}

/// Returns the expression after `filter=`, whether or not the other options are valid.
pub fn queue_filter(text: &str) -> Option<&str> {
    split_filter(text).1
}

/// Splits the stored text of a queue into its options. The id is left out: each cluster assigns its own.
pub fn split_queue(text: &str) -> BTreeMap<String, String> {
    let options = named_options(text).filter(|(name, _)| *name != "id");
    let mut values = BTreeMap::new();
    values.extend(options.filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned()))));
    values
}

/// Joins options into the text of a queue.
pub fn join_queue(options: &BTreeMap<String, String>) -> String {
    join_options(options.iter().map(|(name, value)| (name.as_str(), Some(value))))
}

/// Completes each change of an existing queue with the options that it does not name.
pub fn keep_other_queue_options(current: &(impl TopicSettings + ?Sized), changes: &mut [SettingChange]) {
    for (name, value) in changes.iter_mut().filter(|(name, _)| is_queue_setting(name)) {
        if let Some(new) = value {
            *new = merge_queue_options(current.value_of(name).unwrap_or_default(), new);
        }
    }
}

/// Merges the `NAME=VALUE` options of `changes` into a queue's `old` ones; `NAME=` restores a default.
fn merge_queue_options(old: &str, changes: &str) -> String {
    let kept = named_options(old).filter(|(name, _)| named_options(changes).all(|(changed, _)| changed != *name));
    join_options(kept.chain(named_options(changes).filter(|(_, value)| *value != Some(""))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn altering_a_work_queue_keeps_the_options_that_are_not_specified() {
        assert_eq!(merge_queue_options("mode=keyed attempts=3 ttl=1h", "attempts=7,ttl="), "mode=keyed attempts=7");
    }

    #[test]
    fn altering_a_work_queue_treats_its_filter_as_one_value_that_comes_last() {
        let old = "ttl=1h timeout=1m filter=ttl=1 OR a IN ('x,  y')";
        for (changes, expected) in [
            ("ttl= priorities=on", "timeout=1m priorities=on filter=ttl=1 OR a IN ('x,  y')"),
            ("timeout= filter=ttl= 2", "ttl=1h filter=ttl= 2"),
            ("filter=", "ttl=1h timeout=1m"),
        ] {
            assert_eq!(merge_queue_options(old, changes), expected);
        }
    }

    #[test]
    fn splitting_and_joining_a_queue_drops_its_id_and_keeps_its_filter_last() {
        let options = split_queue("mode=keyed id=7 attempts=3 filter=a = 'b c'");
        assert_eq!(join_queue(&options), "attempts=3 mode=keyed filter=a = 'b c'");
    }

    #[test]
    fn named_options_are_validated_and_the_others_keep_their_defaults() {
        assert_eq!(parse_queue_options(&[]), Ok(QueueConfig::default()));
        assert_eq!(parse_queue_options(&[("attempts", "3"), ("lease", "1m")]).unwrap().spec.lease_ms, 60_000);
        assert!(parse_queue_options(&[("attempts", "0")]).is_err());
    }
}
