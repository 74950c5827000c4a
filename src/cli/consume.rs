//! `highwater consume`: prints records to stdout, with or without a consumer group. Stops at the high watermarks that
//! it found at its start, after `--count` records, or never (`--follow`).

mod member;
mod print;
mod unseen;

use super::{
    Context, output,
    record::Separator,
    signals::Signals,
    time,
    waiting::{told, told_beside},
};
use crate::{
    client::{Admin, Client, ConsumeError, Consumer, Delivery, consumer::Notice},
    clock,
    types::{GroupName, Position, TopicName},
};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle};
use print::{Form, Printer};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::pending,
    io::IsTerminal as _,
    pin::pin,
    process::ExitCode,
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;
use unseen::Unseen;

/// Arguments of `consume`: the records to read, and their output format.
#[derive(clap::Args)]
pub(super) struct Args {
    /// Topic to consume from
    topic: TopicName,
    /// Consume as a member of this consumer group: members share the partitions and resume from the committed offsets.
    /// A record counts as consumed once printed, unless the downstream program exits and leaves it in the pipe; use
    /// `highwater work` to acknowledge each record
    #[arg(short, long, value_name = "GROUP")]
    group: Option<GroupName>,
    /// Start position: earliest, latest, an offset, a time (2026-01-31T10:00Z; UTC by default; @SECONDS since 1970) or
    /// an age (2h, 7d). An existing consumer group resumes from its committed offsets
    #[arg(long, value_name = "POSITION", value_parser = super::time::position, allow_hyphen_values = true)]
    from: Option<Position>,
    /// Consume only this partition (cannot be used with --group)
    #[arg(long, conflicts_with = "group")]
    partition: Option<u32>,
    /// Exit after this many records, waiting for them if needed
    #[arg(long)]
    count: Option<u64>,
    /// Keep waiting for new records instead of stopping at the topic's current end
    #[arg(long)]
    follow: bool,
    /// Print each record's key and this separator before its value; \t is a tab
    #[arg(long, value_name = "TEXT")]
    key_separator: Option<Separator>,
}

/// The timeout of one poll.
const POLL: Duration = Duration::from_millis(500);
/// Interval between queries of the group's committed offsets: other members may hold some of the partitions.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// The time without records after which the user is notified of the wait.
const QUIET: Duration = Duration::from_secs(1);
/// Timeout of each step of shutting down after a signal: printing the last lines, waiting for the pipe's reader,
/// committing the offsets.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time that a group member may take to process polled records: a person may be reading them in a pager.
const READING_MAX: Duration = Duration::from_secs(24 * 3_600);

pub(super) async fn run(context: Context, args: Args) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::heard()?;
    // A signal is the normal end of `--follow` without `--count`; any other run was cut short by it.
    let stopped = |code| if args.follow && args.count.is_none() { ExitCode::SUCCESS } else { ExitCode::from(code) };

    let begun = async {
        let client = context.client().await?;
        let what = || Some(format!("waiting for metadata of topic {}", args.topic));
        let reader = told(what, Reader::begin(&context, &client, &args)).await?;
        Ok::<_, anyhow::Error>((client, reader))
    };
    let (client, mut reader) = tokio::select! {
        biased;
        code = signals.next() => return Ok(stopped(code)),
        begun = begun => begun?,
    };

    let bar = reader.bar.clone();
    let quiet = reader.quiet.clone();
    let mut ended = told_beside(&bar, || quiet.said(&args), reader.read(&mut signals)).await;
    reader.bar.finish_and_clear();
    let is_cut_short = args.group.is_some() && reader.leave_unread(&mut ended, &mut signals).await;

    let Reader { consumer, given, .. } = reader;
    let was_stopped = matches!(ended, Ok(Some(_)));
    let closed = async {
        let what = || Some("waiting for the offset commit".to_owned());
        let closed = told(what, consumer.close());
        let patience = if was_stopped { PATIENCE } else { Duration::MAX };
        let untold = || anyhow::anyhow!("offset commit not confirmed: the last records may be delivered again");
        tokio::select! {
            biased;
            _ = signals.next() => Err(untold()),
            closed = closed => closed.map_err(super::advise),
            () = tokio::time::sleep(patience) => Err(untold()),
        }
    };
    let closed = closed.await;
    client.disconnect().await;

    if is_cut_short {
        output::tell(
            "output pipe closed early; the consumer group will resume from the first records that may not have been \
             read (use --count N to consume exactly N)",
        );
    } else if !ended.as_ref().is_err_and(super::is_broken_pipe) {
        output::tell(output::counted(given, "record"));
    }
    Ok(first_error(ended, closed)?.map_or(ExitCode::SUCCESS, stopped))
}

/// Combines the results of reading and closing. If both failed, the read error is returned and the close error is
/// printed.
fn first_error<T>(ended: anyhow::Result<T>, closed: anyhow::Result<()>) -> anyhow::Result<T> {
    match (ended, closed) {
        (Ok(ended), Ok(())) => Ok(ended),
        (Ok(_), Err(error)) => Err(error),
        (Err(error), closed) => {
            if let Err(closed) = closed {
                output::tell(format!("error: {closed:#}"));
            }
            Err(error)
        }
    }
}

/// The state of a wait for records.
struct Quiet {
    /// The start of the wait; `None` while records are being printed.
    since: Cell<Option<Instant>>,
    /// Partitions that have not been read to their end yet.
    left: RefCell<Vec<u32>>,
}

impl Quiet {
    /// Returns a notice of what the command is waiting for, once no record has arrived for `IDLE_NOTICE_DELAY`.
    fn said(&self, args: &Args) -> Option<String> {
        self.since.get().filter(|since| since.elapsed() >= QUIET)?;
        Some(match (args.count, args.follow) {
            (Some(count), _) => {
                format!("waiting for a total of {} (Ctrl-C to stop)", output::counted(count, "record"))
            }
            (None, true) => "waiting for new records (Ctrl-C to stop)".into(),
            (None, false) => {
                let left = self.left.borrow();
                let shown: Vec<_> =
                    left.iter().take(5).map(|partition| format!("{}/{partition}", args.topic)).collect();
                let more = if left.len() > shown.len() { " and others" } else { "" };
                let others = if args.group.is_some() {
                    ": the partitions may be assigned to other members, or unavailable"
                } else {
                    ""
                };
                format!("waiting for the remaining records of {}{more}{others} (Ctrl-C to stop)", shown.join(", "))
            }
        })
    }
}

struct Reader<'a> {
    args: &'a Args,
    admin: Admin,
    consumer: Consumer,
    printer: Printer,
    bar: ProgressBar,
    /// End offset of each partition that is not fully read yet, as found when the command started. Empty with
    /// `--follow` or `--count`.
    left: BTreeMap<u32, u64>,
    /// Counts, by topic and partition, of unread records removed by retention that were already reported when the
    /// consumer group was joined.
    reported: BTreeMap<(String, u32), u64>,
    quiet: Rc<Quiet>,
    unseen: Unseen,
    given: u64,
}

impl<'a> Reader<'a> {
    async fn begin(context: &Context, client: &Client, args: &'a Args) -> anyhow::Result<Self> {
        // Fails early for an unknown topic: a group may subscribe to one, and would wait until it is created.
        let topic = client.topic(&args.topic).await.map_err(super::advise)?;
        let admin = client.admin();

        let mut left: BTreeMap<u32, u64> = match args.follow || args.count.is_some() {
            true => BTreeMap::new(),
            false => admin.list_offsets(&args.topic, Position::Latest).await.map_err(super::advise)?,
        };
        if let Some(ahead) = args.from.and_then(time::ahead) {
            output::tell(ahead);
        }

        let (consumer, reported) = match &args.group {
            Some(group) => member::join(client, args, group, &topic, &mut left).await?,
            None => {
                let partitions: Vec<u32> = args.partition.map_or_else(|| (0..topic.partitions).collect(), |p| vec![p]);
                check_range(&admin, args, &partitions).await?;
                left.retain(|partition, _| partitions.contains(partition));
                let from = args.from.unwrap_or(Position::Earliest);
                let consumer = match args.partition.is_none() && (args.follow || args.count.is_some()) {
                    // Partitions that are added to the topic while the command waits are read too.
                    true => client.consumer().follow([args.topic.clone()], from).await,
                    false => {
                        let all = partitions.into_iter().map(|partition| (args.topic.clone(), partition, from));
                        client.consumer().assign(all).await
                    }
                };
                (consumer.map_err(super::advise)?, BTreeMap::new())
            }
        };
        left.retain(|_, end| *end > 0);

        let printer = Printer::start(Form { output: context.output, separator: args.key_separator.clone() })?;
        let quiet = Rc::new(Quiet { since: Cell::new(Some(clock::now())), left: RefCell::default() });
        Ok(Self {
            args,
            admin,
            consumer,
            printer,
            bar: bar(args.count),
            left,
            reported,
            quiet,
            unseen: Unseen::default(),
            given: 0,
        })
    }

    /// Prints records until all are read or a signal arrives; returns the signal's exit code, if any.
    async fn read(&mut self, signals: &mut Signals) -> anyhow::Result<Option<u8>> {
        let Self { args, admin, consumer, left, .. } = self;
        let bounded = !args.follow && args.count.is_none();
        let group = args.group.as_ref().filter(|_| bounded);
        let mut reached = pin!(reached(admin, group, &args.topic, left.clone()));

        loop {
            let is_enough = args.count.is_some_and(|count| self.given >= count);
            if is_enough || (bounded && is_done(consumer, &args.topic, left)) {
                return Ok(None);
            }

            self.quiet.left.replace(left.keys().copied().collect());
            let records = tokio::select! {
                biased;
                code = signals.next() => return Ok(Some(code)),
                () = &mut reached => return Ok(None),
                records = consumer.poll(POLL) => records,
            };
            report_removed(consumer, &mut self.reported);

            let mut records = match records {
                Ok(records) if records.is_empty() => continue,
                Ok(records) => records,
                // The other partitions are still read, and the failed one resumes if it comes back.
                Err(error) if args.follow && error.goes_on() => {
                    output::tell(super::advise(error));
                    continue;
                }
                Err(error) => return Err(super::advise(error)),
            };

            let wanted =
                args.count.map_or(usize::MAX, |count| usize::try_from(count - self.given).unwrap_or(usize::MAX));
            let unwanted = records.split_off(wanted.min(records.len()));
            let records: Arc<[Delivery]> = records.into();

            self.quiet.since.set(None);
            let mut printing = pin!(self.printer.print(records.clone()));
            let (printed, code) = tokio::select! {
                biased;
                printed = &mut printing => (Some(printed), None),
                code = signals.next() => (tokio::time::timeout(PATIENCE, printing).await.ok(), Some(code)),
            };

            // Records count as consumed only if printed: the reader of stdout may be gone or stalled.
            let consumed = if matches!(printed, Some(Ok(_))) { &records[..] } else { &[] };
            for record in consumed {
                if left.get(&record.partition).is_some_and(|end| record.offset + 1 >= *end) {
                    left.remove(&record.partition);
                }
            }
            self.given += consumed.len() as u64;
            self.bar.inc(consumed.len() as u64);
            self.quiet.since.set(Some(clock::now()));

            if args.group.is_some() {
                // Unprinted records were not consumed: the group resumes after the last printed line.
                for first in firsts(records[consumed.len()..].iter().chain(&unwanted)) {
                    let from = Position::Offset(first.offset);
                    consumer.seek(&args.topic, first.partition, from).map_err(super::advise)?;
                }
                if let Some(Ok(lengths)) = &printed {
                    let lines = consumed.iter().zip(lengths);
                    lines.for_each(|(record, bytes)| self.unseen.printed(record.partition, record.offset, *bytes));
                }
            }

            match (printed, code) {
                (Some(Err(error)), _) => return Err(error),
                (_, Some(code)) => return Ok(Some(code)),
                _ => {}
            }
        }
    }

    /// Seeks a group member back to the records left unread in the stdout pipe. Returns whether the pipe's reader
    /// exited early.
    async fn leave_unread(&mut self, ended: &mut anyhow::Result<Option<u8>>, signals: &mut Signals) -> bool {
        let unread = match ended {
            Err(error) if super::is_broken_pipe(error) => unseen::PIPE_BYTES,
            // After a signal a slow reader is not waited for.
            Ok(Some(_)) => tokio::time::timeout(PATIENCE, unseen::abandoned(PATIENCE)).await.unwrap_or(0),
            Ok(None) | Err(_) => tokio::select! {
                biased;
                code = signals.next() => {
                    if let Ok(stopped) = ended {
                        *stopped = Some(code);
                    }
                    // Ctrl-C also stops the pipe's reader, a moment later.
                    tokio::time::timeout(PATIENCE, unseen::abandoned(PATIENCE)).await.unwrap_or(0)
                }
                unread = unseen::abandoned(PATIENCE) => unread,
            },
        };

        for (partition, offset) in self.unseen.firsts(unread) {
            // The seek fails if the partition was reassigned meanwhile; its new owner takes over.
            let _ = self.consumer.seek(&self.args.topic, partition, Position::Offset(offset));
        }
        unread > 0
    }
}

/// Reports records that retention removed before they were read, except those already in `reported_removals`.
fn report_removed(consumer: &Consumer, reported: &mut BTreeMap<(String, u32), u64>) {
    for notice in consumer.notices() {
        if let Notice::Removed { topic, partition, offsets } = &notice
            && reported.remove(&(topic.to_string(), *partition)) != Some(offsets.end - offsets.start)
        {
            output::tell(&notice);
        }
    }
}

/// Creates a progress bar, hidden if the records themselves go to the terminal.
fn bar(count: Option<u64>) -> ProgressBar {
    if std::io::stdout().is_terminal() {
        return ProgressBar::hidden();
    }
    let template = match count {
        Some(_) => "{bar:30} {human_pos}/{human_len} records {rate}",
        None => "{spinner} {human_pos} records {rate}",
    };
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    let style = style.with_key("rate", |state: &ProgressState, out: &mut dyn std::fmt::Write| {
        let _ = write!(out, "{:.0}/s", state.per_sec());
    });
    ProgressBar::with_draw_target(count, ProgressDrawTarget::stderr()).with_style(style)
}

/// Checks that a requested offset is in range, before anything is read or a group is created.
async fn check_range(admin: &Admin, args: &Args, partitions: &[u32]) -> anyhow::Result<()> {
    let Some(Position::Offset(offset)) = args.from else { return Ok(()) };
    let starts = admin.list_offsets(&args.topic, Position::Earliest).await.map_err(super::advise)?;
    let ends = admin.list_offsets(&args.topic, Position::Latest).await.map_err(super::advise)?;
    for &partition in partitions {
        let start = starts.get(&partition).copied();
        let end = ends.get(&partition).copied();
        let nearest = start.filter(|start| offset < *start).or(end.filter(|end| offset > *end));
        if let Some(nearest) = nearest {
            let topic = args.topic.clone();
            return Err(super::advise(ConsumeError::OutOfRange { topic, partition, offset, nearest }));
        }
    }
    Ok(())
}

/// Whether all partitions are read up to the end offsets in `remaining`, from which finished partitions are removed.
fn is_done(consumer: &Consumer, topic: &TopicName, left: &mut BTreeMap<u32, u64>) -> bool {
    left.retain(|partition, end| consumer.position(topic, *partition).is_none_or(|next| next < *end));
    left.is_empty()
}

/// Waits until the group's members have committed up to `ends`. Errors are left for the consumer to report.
async fn reached(admin: &Admin, group: Option<&GroupName>, topic: &TopicName, ends: BTreeMap<u32, u64>) {
    let Some(group) = group else { return pending().await };
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let committed = admin.committed(group, topic).await.unwrap_or_default();
        if ends.iter().all(|(partition, end)| committed.get(partition).is_some_and(|next| next >= end)) {
            return;
        }
    }
}

/// Returns the first record of each partition.
fn firsts<'a>(records: impl Iterator<Item = &'a Delivery>) -> Vec<&'a Delivery> {
    let mut firsts: BTreeMap<u32, &Delivery> = BTreeMap::new();
    for record in records {
        firsts.entry(record.partition).or_insert(record);
    }
    firsts.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::first_error;
    use anyhow::anyhow;

    #[test]
    fn a_failed_close_hides_no_error_of_reading() {
        let error = |ended: anyhow::Result<()>| first_error(ended, Err(anyhow!("closing"))).unwrap_err().to_string();
        assert_eq!(error(Err(anyhow!("reading"))), "reading");
        assert_eq!(error(Ok(())), "closing");
    }
}
