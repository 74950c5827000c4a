//! Options of work queues on the command line: the flags of `topic create`, and warnings about filters.

use crate::filter::{FilterParser, print_warning};
use highwater_protocol::{
    filter::Filter,
    types::{
        QueueConfig, QueueMode,
        queue_options::{parse_queue_options, queue_filter},
        settings::is_queue_setting,
    },
};
use std::collections::BTreeSet;

const HEADING: &str = "Queue options";

// The options of the queues that `topic create --queue` adds. A doc comment would replace the command's description.
#[derive(clap::Args)]
pub(crate) struct QueueOptions {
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
        let options: Vec<_> = options.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?))).collect();
        let config = parse_queue_options(&options);
        let mut config = config.map_err(|expected| anyhow::anyhow!("invalid queue options: expected {expected}"))?;

        config.has_priorities = priorities;
        config.filter = filter.map(|filter| filter.to_string());
        Ok(config)
    }
}

/// Warns of the filters in these topic settings that are valid but probably mistakes.
pub(super) fn print_filter_warnings(settings: &[(String, String)]) {
    let queues = settings.iter().filter(|(name, _)| is_queue_setting(name));
    let filters: BTreeSet<_> = queues.filter_map(|(_, text)| queue_filter(text)).collect();
    filters.into_iter().for_each(|text| print_warning(text.parse().ok().as_ref()));
}
