//! The options of a queue, one by one. Users and topic files name only some options, which a [`QueueConfig`] cannot
//! tell from the defaults.

use super::{
    QueueConfig,
    settings::{SettingChange, TopicSettings, is_queue_setting},
};
use std::collections::BTreeMap;

/// The options that users may set.
pub const QUEUE_OPTIONS: [&str; 13] = [
    "mode",
    "attempts",
    "backoff",
    "lease",
    "ttl",
    "start",
    "dead",
    "timeout",
    "priorities",
    "isolation",
    "starts",
    "restarts",
    "filter",
];

/// Whether a character separates two options.
pub fn is_option_separator(c: char) -> bool {
    c.is_whitespace() || c == ','
}

/// Parses the names and values of options other than the filter.
///
/// # Errors
/// A noun phrase that describes what was expected.
pub fn parse_queue_options(options: &[(&str, &str)]) -> Result<QueueConfig, String> {
    options.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ").parse()
}

/// Returns the expression after `filter=`, whether or not the other options are valid.
pub fn queue_filter(text: &str) -> Option<&str> {
    QueueConfig::split_filter(text).1
}

/// Splits the stored text of a queue into its options. The id is left out: each cluster assigns its own.
pub fn split_queue(text: &str) -> BTreeMap<String, String> {
    let (options, filter) = QueueConfig::split_filter(text);
    let options = options.split_whitespace().filter_map(|option| option.split_once('='));
    let options = options.filter(|(name, _)| *name != "id").chain(filter.map(|filter| ("filter", filter)));

    let mut values = BTreeMap::new();
    values.extend(options.map(|(name, value)| (name.to_owned(), value.to_owned())));
    values
}

/// Joins options into the text of a queue.
pub fn join_queue(options: &BTreeMap<String, String>) -> String {
    let others = options.iter().filter(|(name, _)| *name != "filter");
    let all = others.chain(options.get_key_value("filter")).map(|(name, value)| format!("{name}={value}"));
    all.collect::<Vec<_>>().join(" ")
}

/// Completes each change of an existing queue with the options that it does not name.
pub fn keep_other_queue_options(current: &(impl TopicSettings + ?Sized), changes: &mut [SettingChange]) {
    for (name, value) in changes.iter_mut().filter(|(name, _)| is_queue_setting(name)) {
        if let Some((old, new)) = current.value_of(name).zip(value.as_mut()) {
            *new = merge_queue_options(old, new);
        }
    }
}

/// Merges the `NAME=VALUE` options of `changes` into a queue's `old` ones; `NAME=` restores a default.
fn merge_queue_options(old: &str, changes: &str) -> String {
    let (old, old_filter) = QueueConfig::split_filter(old);
    let (changes, new_filter) = QueueConfig::split_filter(changes);
    let filter = new_filter.or(old_filter).filter(|filter| !filter.is_empty()).map(|filter| format!("filter={filter}"));

    let changes: Vec<&str> = changes.split(is_option_separator).collect();
    let kept = old.split(' ').filter(|word| changes.iter().all(|new| new.split('=').next() != word.split('=').next()));
    let options = kept.chain(changes.iter().copied().filter(|new| !new.ends_with('=')));
    options.filter(|option| !option.is_empty()).chain(filter.as_deref()).collect::<Vec<_>>().join(" ")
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
