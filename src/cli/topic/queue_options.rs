//! Options of work queues on the command line: the flags of `topic create`, and the changes of `topic alter`.

use crate::{
    cli::filter::{FilterParser, print_warning},
    filter::Filter,
    types::{QUEUE_SETTING, QueueConfig, QueueMode},
};
use std::collections::BTreeSet;

const HEADING: &str = "Queue options";

// The options of the queues that `topic create --queue` adds. A doc comment would replace the command's description.
#[derive(clap::Args)]
pub(in crate::cli) struct QueueOptions {
    /// Which records can be processed concurrently: any, one per key (keyed), one per partition (exclusive), or one per
    /// partition and always by the same worker while others stand by (failover)
    #[arg(long, value_name = "MODE", value_hint = clap::ValueHint::Other, requires = "queues", help_heading = HEADING)]
    mode: Option<QueueMode>,
    /// Number of failed attempts after which a record goes to the dead-letter topic [default: 5]
    #[arg(long, value_name = "N", requires = "queues", help_heading = HEADING)]
    attempts: Option<u32>,
    /// Retry delay after a record's first failure, such as 500ms or 1s; doubles with each failure [default: 1s]
    #[arg(long, value_name = "TIME", requires = "queues", help_heading = HEADING)]
    backoff: Option<String>,
    /// How long an unresponsive worker keeps a record before it is redelivered, such as 30s or 5m [default: 30s]
    #[arg(long, value_name = "TIME", requires = "queues", help_heading = HEADING)]
    lease: Option<String>,
    /// Time limit of a job, such as 30s or 5m; a job that exceeds it fails [default: none]
    #[arg(long, value_name = "TIME", requires = "queues", help_heading = HEADING)]
    timeout: Option<String>,
    /// Deliver records of a higher priority first; see `produce --priority`
    #[arg(long, requires = "queues", help_heading = HEADING)]
    priorities: bool,
    /// Deliver only records whose headers match this SQL expression, such as "region = 'eu'"; skip the others
    #[arg(long, value_name = "EXPRESSION", value_hint = clap::ValueHint::Other, requires = "queues")]
    #[arg(value_parser = FilterParser, allow_hyphen_values = true, help_heading = HEADING)]
    filter: Option<Filter>,
}

impl QueueOptions {
    /// Validates the options, and returns the queue that they define.
    pub(super) fn into_config(self) -> anyhow::Result<QueueConfig> {
        let Self { mode, attempts, backoff, lease, timeout, priorities, filter } = self;
        let options = [
            ("mode", mode.map(|mode| mode.to_string())),
            ("attempts", attempts.map(|attempts| attempts.to_string())),
            ("backoff", backoff),
            ("lease", lease),
            ("timeout", timeout),
        ];
        let text: String =
            options.into_iter().filter_map(|(name, value)| Some(format!("{name}={} ", value?))).collect();
        let config = text.parse::<QueueConfig>();
        let config = config.map_err(|expected| anyhow::anyhow!("invalid queue options: expected {expected}"))?;

        let filter = filter.map(|filter| filter.to_string());
        Ok(QueueConfig { has_priorities: priorities, filter, ..config })
    }
}

/// Warns of the filters in these topic settings that are valid but probably mistakes.
pub(super) fn print_filter_warnings(settings: &[(String, String)]) {
    let queues = settings.iter().filter(|(name, _)| name.starts_with(QUEUE_SETTING));
    let filters: BTreeSet<_> = queues.filter_map(|(_, text)| QueueConfig::split_filter(text).1).collect();
    filters.into_iter().for_each(|text| print_warning(text.parse().ok().as_ref()));
}

/// Merges the `NAME=VALUE` options of `changes` into a queue's `old` ones; `NAME=` restores a default.
pub(super) fn merge_queue_options(old: &str, changes: &str) -> String {
    let (old, old_filter) = QueueConfig::split_filter(old);
    let (changes, new_filter) = QueueConfig::split_filter(changes);
    let filter = new_filter.or(old_filter).filter(|filter| !filter.is_empty()).map(|filter| format!("filter={filter}"));

    let changes: Vec<&str> = changes.split(|c: char| c.is_whitespace() || c == ',').collect();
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
}
