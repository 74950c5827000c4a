//! `highwater produce`: sends each input line as a record. The summary claims only as much as `--ack` guarantees: by
//! default, that a majority of replicas has the records on disk. An invalid line is reported and does not stop the
//! others.

mod lines;
mod scheduled;

use super::{
    Context, output,
    record::{self, Separator},
    signals::Signals,
    waiting::{told, told_beside},
};
use crate::{
    batch::{Compression, RecordHeader},
    client::{Acked, ProduceError, Producer, Record, SendError, producer::Receipt},
    clock,
    types::{AckLevel, Position, SCHEDULE_HEADER, TopicName},
};
use anyhow::Context as _;
use bytes::Bytes;
use futures_util::FutureExt as _;
use highwater_raft::env::Env;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use lines::{Input, LINE_BYTES_MAX, Lines};
use scheduled::Scheduled;
use serde::Serialize;
use std::{
    collections::VecDeque,
    io::{IsTerminal as _, Read},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};
use tokio::sync::mpsc;

/// Arguments of `produce`: the input, and how it is sent.
#[derive(clap::Args)]
pub(super) struct Args {
    /// Topic to produce to
    topic: TopicName,
    /// Read lines from this file instead of stdin
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Split each line into key and value at the first occurrence of this separator; \t is a tab
    #[arg(long, value_name = "TEXT")]
    key_separator: Option<Separator>,
    /// Add this header to each record; can be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = super::pair)]
    headers: Vec<(String, String)>,
    /// Send values that equal this text as null
    #[arg(long, value_name = "TEXT")]
    null_marker: Option<String>,
    /// Parse each line as JSON in the format of `consume -o json`; uses its key, value, headers and timestamp
    #[arg(long, conflicts_with_all = ["key_separator", "null_marker"])]
    json: bool,
    /// Send lines unmodified: keep byte order marks, carriage returns and UTF-16
    #[arg(long)]
    raw: bool,
    /// Send to this partition, regardless of the key
    #[arg(long)]
    partition: Option<u32>,
    /// Deliver the records after this delay, such as 30s or 2h; until then only `highwater schedule` shows them
    #[arg(long, value_name = "TIME", value_parser = super::time::wait)]
    delay: Option<u64>,
    /// Deliver the records at this time, such as 2026-01-31T10:00+01:00; UTC by default
    #[arg(long, value_name = "TIME", value_parser = super::time::to_come, conflicts_with = "delay")]
    at: Option<u64>,
    /// Expire the records in work queues this long after they arrive in the topic, such as 30s or 2h
    #[arg(long, value_name = "TIME", value_parser = super::time::wait)]
    ttl: Option<u64>,
    /// Acknowledgement level
    #[arg(long, value_enum, default_value_t = Ack::Quorum)]
    ack: Ack,
    /// Compression codec for batches [default: the topic's setting, else none]
    #[arg(long, value_enum)]
    compression: Option<Codec>,
    /// How long a batch waits for more records, in milliseconds
    #[arg(long, default_value_t = 5, value_name = "MS")]
    linger_ms: u64,
}

/// Values of `--ack`.
#[derive(Clone, Copy, clap::ValueEnum)]
pub(super) enum Ack {
    /// Wait until a majority of replicas has the record on disk
    Quorum,
    /// Wait until the leader has the record on disk; it may be lost if the leader fails
    Leader,
    /// Do not wait for an acknowledgement; the record may be lost
    None,
}

impl Ack {
    /// Returns the summary's wording for records sent at this level.
    fn said(self) -> &'static str {
        match self {
            Self::Quorum => "acknowledged",
            Self::Leader => "acknowledged by the leader only",
            Self::None => "sent without acknowledgement",
        }
    }
}

/// Values of `--compression`.
#[derive(Clone, Copy, clap::ValueEnum)]
pub(super) enum Codec {
    None,
    Lz4,
    Zstd,
}

impl From<Ack> for AckLevel {
    fn from(ack: Ack) -> Self {
        match ack {
            Ack::Quorum => Self::Quorum,
            Ack::Leader => Self::Leader,
            Ack::None => Self::None,
        }
    }
}

impl From<Codec> for Compression {
    fn from(codec: Codec) -> Self {
        match codec {
            Codec::None => Self::None,
            Codec::Lz4 => Self::Lz4,
            Codec::Zstd => Self::Zstd,
        }
    }
}

/// Maximum number of receipts (futures of a record's acknowledgement) that are pending; the producer's buffer bounds
/// the records' bytes.
const OPEN_MAX: usize = 100_000;
/// Time without an acknowledgement after which the reason for the wait is printed.
const SLOW: Duration = Duration::from_secs(1);
/// Longest wait for the next acknowledgement after a signal: long enough for a failed leader to be replaced.
const PATIENCE: Duration = Duration::from_secs(2);

pub(super) async fn run(context: Context, mut args: Args) -> anyhow::Result<ExitCode> {
    args.file = args.file.filter(|file| file.as_os_str() != "-");
    let client = context.client().await?;

    // The topic is looked up first, so that an unknown one fails before the user types a line.
    let looked_up = told(|| Some(format!("waiting for metadata of topic {}", args.topic)), client.topic(&args.topic));
    looked_up.await.map_err(super::advise)?;

    let to = args.topic.clone();
    let comes = args.at.or_else(|| args.delay.map(|delay| super::time::now_ms().cast_unsigned().saturating_add(delay)));
    args.at = comes;
    if let Some(at) = comes {
        args.topic = super::answered(client.admin().ensure_schedule(&to)).await.map_err(super::advise)?;
        args.headers.push((SCHEDULE_HEADER.into(), at.to_string()));
    }

    let total = match &args.file {
        Some(path) => {
            Some(std::fs::metadata(path).with_context(|| format!("failed to read {}", path.display()))?.len())
        }
        None => None,
    };

    let mut producer = client.producer().ack(args.ack.into()).linger(Duration::from_millis(args.linger_ms));
    if let Some(codec) = args.compression {
        producer = producer.compression(codec.into());
    }
    let producer = producer.build();

    // Opening a named pipe may block, so the signal handlers are installed after it, but before any line is read.
    let open = |path: &PathBuf| std::fs::File::open(path).with_context(|| format!("failed to open {}", path.display()));
    let input: Box<dyn Read + Send> = match &args.file {
        Some(path) => Box::new(open(path)?),
        None => Box::new(std::io::stdin()),
    };
    let mut signals = Signals::heard()?;
    let name = args.file.as_ref().map_or_else(|| "stdin".to_owned(), |path| path.display().to_string());
    let mut lines = read_lines(input, name, args.raw)?;

    let start = clock::now();
    // Drawn only on a terminal, and not between the lines that the user types there.
    let is_typed = args.file.is_none() && std::io::stdin().is_terminal();
    let target = if is_typed { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
    if is_typed {
        context.hint(|| "enter one record per line (Ctrl-D to finish)".into());
    }

    let scheduled = comes.map(|_| Scheduled::new(to.clone(), args.topic.clone(), context.output));
    let explained = Scheduled::explainer(scheduled.as_ref());
    let mut load = Load::new(progress(total, target), scheduled);
    let bar = load.progress.clone();
    let slow = || producer.stalled(SLOW).map(|error| format!("waiting: {}", explained(why(&error))));

    let (stopped, taken) = tokio::select! {
        biased;
        code = signals.next() => (Some(code), Ok(())),
        taken = told_beside(&bar, slow, load.take(&producer, &args, &mut lines)) => (None, taken),
    };

    let given_up = tokio::select! {
        biased;
        code = signals.next() => Some(code),
        is_settled = told_beside(&bar, slow, load.settle(stopped.map(|_| PATIENCE))) => {
            if is_settled { None } else { stopped }
        }
        // Lingering batches go out now; each failure shows in its receipt.
        () = async { let _ = producer.close().await; std::future::pending().await } => None,
    };
    load.settle_known();
    load.progress.finish_and_clear();

    let seconds = start.elapsed().as_secs_f64();
    output::tell(format!("{} {} in {seconds:.2} s", output::counted(load.acked, "record"), args.ack.said()));
    if let Some((at, scheduled)) = comes.zip(load.scheduled.as_ref()).filter(|_| load.acked > 0) {
        let at = super::time::spelled(Position::Time(i64::try_from(at).unwrap_or(i64::MAX)));
        context.hint(|| format!("scheduled for delivery to {to} at {at}; {}", scheduled.how_to_cancel(load.acked)));
    }
    if let Some(said) = load.said_of_keys() {
        output::tell(said);
    }

    if context.output == output::Output::Json {
        let Load { acked, failed, without_key, .. } = load;
        let unknown = load.open.len();
        let scheduled = load.scheduled.as_ref().map(|scheduled| &scheduled.ids[..]);
        let result = Sent { topic: &to, acknowledged: acked, failed, unknown, without_key, seconds, scheduled };
        context.output.value(&result, String::new)?;
    }

    if given_up.is_some() {
        let reason = producer.stalled(SLOW).map(|error| format!(" ({})", explained(why(&error)))).unwrap_or_default();
        let count = output::counted(load.open.len() as u64, "record");
        output::tell(format!(
            "error: interrupted with {count} unacknowledged, which may still have been written{reason}"
        ));
    }

    client.disconnect().await;
    if let Some(first) = &load.first_failure {
        output::tell(format!("error: {} failed; first error: {first}", output::counted(load.failed, "record")));
    }

    taken?;
    Ok(match (stopped.or(given_up), load.failed) {
        (Some(code), _) => ExitCode::from(code),
        (None, 0) => ExitCode::SUCCESS,
        (None, _) => ExitCode::FAILURE,
    })
}

/// Describes why a batch is not acknowledged.
fn why(error: &ProduceError) -> String {
    match error {
        ProduceError::TimedOut { topic, partition, last, .. } => {
            format!("no acknowledgement from {topic}/{partition} yet: {last}")
        }
        other => other.to_string(),
    }
}

/// Summary of the run, as `-o json` prints it.
#[derive(Serialize)]
struct Sent<'a> {
    topic: &'a TopicName,
    acknowledged: u64,
    failed: u64,
    /// Number of records whose acknowledgement was not awaited: they may or may not be in the log.
    unknown: usize,
    /// Number of lines that lacked the key separator.
    without_key: u64,
    seconds: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    scheduled: Option<&'a [scheduled::Id]>,
}

struct Load {
    progress: ProgressBar,
    /// The pending receipts, each with its line number.
    open: VecDeque<(u64, Receipt)>,
    lines: u64,
    acked: u64,
    failed: u64,
    without_key: u64,
    first_failure: Option<String>,
    scheduled: Option<Scheduled>,
}

impl Load {
    fn new(progress: ProgressBar, scheduled: Option<Scheduled>) -> Self {
        let open = VecDeque::new();
        Self { progress, open, lines: 0, acked: 0, failed: 0, without_key: 0, first_failure: None, scheduled }
    }

    /// Sends all input lines. The future may be dropped while it waits: lines read until then are accounted for.
    async fn take(
        &mut self,
        producer: &Producer,
        args: &Args,
        lines: &mut mpsc::Receiver<anyhow::Result<Vec<Input>>>,
    ) -> anyhow::Result<()> {
        while let Some(chunk) = lines.recv().await {
            for input in chunk? {
                let line = match input {
                    Input::Note(said) => {
                        self.progress.suspend(|| output::tell(said));
                        continue;
                    }
                    Input::Line(line) => Some(line),
                    Input::TooLong => None,
                };

                self.lines += 1;
                self.progress.inc(line.as_ref().map_or(0, |line| line.len() as u64 + 1));
                let record =
                    line.ok_or_else(|| format!("line too long for a record: more than {LINE_BYTES_MAX} bytes"));

                match record.and_then(|line| self.record(args, line)) {
                    Ok(Some(record)) => match producer.send(record).await {
                        Ok(receipt) => self.open.push_back((self.lines, receipt)),
                        // These errors concern only this record; the next one may succeed.
                        Err(error @ (SendError::Record(_) | SendError::TooLarge { .. })) => {
                            self.fail(self.lines, &super::advise(error).to_string());
                        }
                        // Records accepted before this error are in flight, and are still awaited.
                        Err(mut error) => {
                            if let Some(scheduled) = &self.scheduled {
                                scheduled.rename(&mut error);
                            }
                            return Err(super::advise(error));
                        }
                    },
                    Ok(None) => {}
                    Err(why) => self.fail(self.lines, &why),
                }

                if self.open.len() >= OPEN_MAX {
                    self.settle_one().await;
                }
            }
        }
        Ok(())
    }

    /// Builds a line's record; `None` for an empty line in JSON input.
    fn record(&mut self, args: &Args, line: Bytes) -> Result<Option<Record>, String> {
        let mut record = match args.json {
            true if line.trim_ascii().is_empty() => return Ok(None),
            true => record::parse(&args.topic, &line)?,
            false => {
                let parts = args.key_separator.as_ref().map(|separator| separator.split(&line));
                self.without_key += u64::from(parts == Some(None));
                let (key, value) = parts.flatten().map_or((None, line), |(key, value)| (Some(key), value));
                let mut record = Record::new(args.topic.clone(), value);
                record.key = key;
                record.value =
                    record.value.filter(|value| args.null_marker.as_ref().is_none_or(|null| value != null.as_bytes()));
                record
            }
        };

        record.partition = args.partition;
        record.headers.extend(args.headers.iter().map(|(name, value)| RecordHeader::new(name, value.clone())));
        if let Some(ttl) = args.ttl {
            let comes = super::time::now_ms().cast_unsigned().max(args.at.unwrap_or(0));
            record = record.expires_at(comes.saturating_add(ttl));
        }
        Ok(Some(record))
    }

    /// Counts a failure. The first is printed at once, since the input may never end.
    fn fail(&mut self, line: u64, why: &str) {
        self.failed += 1;
        if self.first_failure.is_none() {
            let said = Scheduled::explainer(self.scheduled.as_ref())(format!("line {line}: {why}"));
            self.progress.suspend(|| output::tell(&said));
            self.first_failure = Some(said);
        }
    }

    /// Waits for the oldest receipt. Cancel-safe: the record stays pending.
    async fn settle_one(&mut self) {
        let Some((_, receipt)) = self.open.front_mut() else { return };
        let outcome = receipt.await;
        self.settled(outcome);
    }

    fn settled(&mut self, outcome: Result<Acked, ProduceError>) {
        let line = self.open.pop_front().map_or(0, |(line, _)| line);
        match outcome {
            Ok(acked) => {
                self.acked += 1;
                if let Some(scheduled) = &mut self.scheduled {
                    scheduled.note(line, &acked);
                }
            }
            Err(error) => self.fail(line, &super::advise(error).to_string()),
        }
    }

    /// Waits for all pending receipts. Returns false as soon as one of them takes longer than `timeout`.
    async fn settle(&mut self, patience: Option<Duration>) -> bool {
        while !self.open.is_empty() {
            match patience {
                Some(patience) if tokio::time::timeout(patience, self.settle_one()).await.is_err() => return false,
                Some(_) => {}
                None => self.settle_one().await,
            }
        }
        true
    }

    /// Collects the receipts that are already resolved, even behind a pending one.
    fn settle_known(&mut self) {
        for _ in 0..self.open.len() {
            let Some((_, receipt)) = self.open.front_mut() else { return };
            match receipt.now_or_never() {
                Some(outcome) => self.settled(outcome),
                None => self.open.rotate_left(1),
            }
        }
    }

    /// Returns a warning if some lines lacked the key separator.
    fn said_of_keys(&self) -> Option<String> {
        let lines = output::counted(self.lines, "line");
        (self.without_key > 0).then(|| {
            format!(
                "{} of {lines} had no key separator: sent without a key, so per-key ordering does not apply",
                output::count(self.without_key)
            )
        })
    }
}

/// Reads the lines of a file or stdin on a separate thread, because stdin blocks.
fn read_lines(
    input: Box<dyn Read + Send>,
    name: String,
    raw: bool,
) -> anyhow::Result<mpsc::Receiver<anyhow::Result<Vec<Input>>>> {
    let (sender, receiver) = mpsc::channel(4);
    Env::real().spawn_thread("input", move || {
        Box::pin(async move {
            let mut lines = Lines::open(input, raw);
            loop {
                let chunk = match &mut lines {
                    Ok(lines) => lines.next(),
                    Err(error) => Err(std::io::Error::new(error.kind(), error.to_string())),
                };

                let last = !matches!(&chunk, Ok(lines) if !lines.is_empty());
                let chunk = chunk.with_context(|| format!("failed to read {name}"));
                if (!last || chunk.is_err()) && sender.send(chunk).await.is_err() {
                    return;
                }
                if last {
                    return;
                }
            }
        })
    })?;
    Ok(receiver)
}

pub(super) fn progress(total: Option<u64>, target: ProgressDrawTarget) -> ProgressBar {
    let template = match total {
        Some(_) => "{bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta}",
        None => "{spinner} {bytes} {bytes_per_sec}",
    };
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::with_draw_target(total, target).with_style(style)
}

#[cfg(test)]
mod tests {
    use super::*;
    use indicatif::TermLike;
    use parking_lot::Mutex;
    use std::{io, sync::Arc};

    /// Fake terminal with a single line, which keeps the text that is drawn on it.
    #[derive(Clone, Debug, Default)]
    struct Screen(Arc<Mutex<String>>);

    impl Screen {
        fn text(&self) -> String {
            self.0.lock().clone()
        }
    }

    impl TermLike for Screen {
        fn width(&self) -> u16 {
            80
        }
        fn move_cursor_up(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_down(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_right(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_left(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn write_line(&self, text: &str) -> io::Result<()> {
            self.write_str(text)
        }
        fn write_str(&self, text: &str) -> io::Result<()> {
            self.0.lock().push_str(text);
            Ok(())
        }
        fn clear_line(&self) -> io::Result<()> {
            self.0.lock().clear();
            Ok(())
        }
        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_terminal_shows_how_far_it_is_and_is_clean_behind() {
        for (total, shown) in [(Some(2_048), " 1.00 KiB/2.00 KiB "), (None, " 1.00 KiB ")] {
            let screen = Screen::default();
            let bar = progress(total, ProgressDrawTarget::term_like(Box::new(screen.clone())));
            bar.inc(1_024);
            assert!(screen.text().contains(shown), "{:?}", screen.text());
            bar.finish_and_clear();
            assert_eq!(screen.text(), "");
        }
    }
}
