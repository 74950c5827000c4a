//! Benchmarks of work queues under difficult loads. Each case compares a measurement with a baseline from the same run,
//! so that its ratio can be judged on any machine.

mod bursts;
mod fixture;
mod leader_change;
mod obstacles;
mod partitions;

use super::{
    SECONDS_MAX, positive_integer_parser,
    report::{self, Comparison},
};
use crate::{CommandContext, output, signals::ShutdownSignals};
use clap::ValueEnum as _;
use fixture::Fixture;
use highwater_protocol::{batch::Compression, types::QueueMode};
use std::process::ExitCode;

/// Upper limit of `--records`.
const RECORDS_MAX: u64 = 1_000_000_000;
/// Upper limit of `--size`, in bytes: a record and its headers must fit into a batch.
const SIZE_BYTES_MAX: u64 = 1_000_000;

/// Arguments of `bench queues`.
#[derive(clap::Args)]
pub(crate) struct QueuesArgs {
    /// Cases to run, one after another
    #[arg(value_name = "CASE", required = true)]
    cases: Vec<Case>,
    /// Number of records [default: 10000000 for scheduled and old-record, 20000 in each partition for partitions,
    /// otherwise 1000000]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=RECORDS_MAX))]
    records: Option<u64>,
    /// Size of each record's value, in bytes [default: 16 for scheduled and old-record, otherwise 100]
    #[arg(long, value_parser = |text: &str| super::parse_size_up_to(text, SIZE_BYTES_MAX))]
    size: Option<usize>,
    /// Compression of the records: none, lz4 or zstd
    #[arg(long, default_value = "none")]
    compression: Compression,
    /// Queue mode: any or keyed [default: both for old-record, otherwise any]
    #[arg(long, value_parser = parse_mode)]
    mode: Option<QueueMode>,
    /// Number of times that a measurement and its baseline alternate; the medians are compared
    #[arg(long, default_value_t = 5, value_parser = positive_integer_parser(1_000))]
    rounds: usize,
    /// Seconds to run jobs in each round
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// For scheduled: choose the due times at random, not in ascending order
    #[arg(long)]
    random: bool,
    /// For partitions: the number of partitions; the baseline has a tenth as many
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(10..))]
    partitions: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Case {
    /// Rate at which records that fall due at once are delivered
    Due,
    /// Rate at which records that fail at once reach the dead-letter topic
    Fail,
    /// Memory and leader changes with records scheduled over 30 days
    Scheduled,
    /// Rate of healthy jobs beside records that wait for a retry
    Retrying,
    /// Rate of healthy jobs after expired records
    Expired,
    /// Rate of healthy jobs after records that the queue's filter removes
    QueueFilter,
    /// Rate of healthy jobs beside records that the worker's filter skips
    WorkerFilter,
    /// First job after a leader change, with one old record before many settled ones
    OldRecord,
    /// The nodes' CPU time per job with many partitions of full batches
    Partitions,
}

impl Case {
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Returns the default number of records, and the default size of their values in bytes.
    const fn default_load(self) -> (u64, usize) {
        match self {
            Self::Scheduled | Self::OldRecord => (10_000_000, 16),
            Self::Partitions => (20_000, 100),
            _ => (1_000_000, 100),
        }
    }

    async fn measure(self, fixture: &Fixture<'_>) -> anyhow::Result<Vec<Comparison>> {
        match self {
            Self::Due => bursts::measure_due(fixture).await,
            Self::Fail => bursts::measure_failing(fixture).await,
            Self::Scheduled => leader_change::measure_scheduled(fixture).await,
            Self::Retrying | Self::Expired | Self::QueueFilter | Self::WorkerFilter => {
                obstacles::measure(fixture).await
            }
            Self::OldRecord => leader_change::measure_old_record(fixture).await,
            Self::Partitions => partitions::measure(fixture).await,
        }
    }
}

fn parse_mode(text: &str) -> Result<QueueMode, String> {
    let mode = text.parse().ok().filter(|mode| matches!(mode, QueueMode::Any | QueueMode::Keyed));
    mode.ok_or_else(|| "expected any or keyed".to_owned())
}

/// Runs the cases, and deletes their topics whatever the result. A first signal aborts the measurement, a second one
/// aborts the deletion. A missed target is a result, not an error.
pub(crate) async fn run(context: CommandContext, args: QueuesArgs) -> anyhow::Result<ExitCode> {
    let client = context.connect().await?;
    let mut signals = ShutdownSignals::install()?;

    let mut rows = Vec::new();
    let mut result = Ok(ExitCode::SUCCESS);
    for &case in &args.cases {
        let fixture = Fixture::new(&context, &args, &client, case);
        let measured = signals.run(Box::pin(case.measure(&fixture))).await;

        let deleted = signals.run(fixture.delete_topics()).await;
        if let Err(error) = deleted.unwrap_or_else(|_| Err(anyhow::anyhow!("interrupted by a signal"))) {
            let prefix = &fixture.topic_prefix;
            output::eprint_line(format!(
                "error: failed to delete the temporary topics {prefix}*: {error:#}; delete them with \
                 `highwater topic delete`"
            ));
            result = Ok(ExitCode::FAILURE);
        }

        match measured {
            Ok(Ok(comparisons)) => {
                rows.extend(comparisons.into_iter().map(|it| it.into_row(case.name(), fixture.records)))
            }
            Ok(Err(error)) => result = Err(error),
            Err(code) => result = Ok(ExitCode::from(code)),
        }
        if !result.as_ref().is_ok_and(|code| *code == ExitCode::SUCCESS) {
            break;
        }
    }

    client.disconnect().await;
    report::print(context.output, &rows)?;
    result
}
