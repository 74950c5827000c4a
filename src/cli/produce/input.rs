//! Reads the input of `produce` on a thread of its own, because stdin blocks, and checks from its first lines that it
//! has the format that the options say.

use super::{
    Args,
    csv::{self, CsvReader},
    lines::{InputItem, LineReader},
};
use anyhow::Context as _;
use highwater_raft::env::Env;
use std::io::{self, Read};
use tokio::sync::mpsc;

/// Number of lines, and of bytes in each, by which the input's format is judged.
const SAMPLE_LINES: usize = 100;
const SAMPLE_LINE_BYTES: usize = 64 << 10;

const JSON_ARRAY_ERROR: &str =
    "the input is a JSON array, but --json reads one record per line; convert it with `jq -c '.[]'`";
const JSON_ARRAY_NOTICE: &str = "the input looks like a JSON array, but each line is sent as one record; \
                                 to send each element, convert it with `jq -c '.[]'`";
const CSV_NOTICE: &str = "the input looks like CSV, but each line is sent as it is, including any header row and \
                          quotes; to parse it, use --csv and --key-column NAME";

/// The chunks of the input. An error is the last of them.
pub(super) type Chunks = mpsc::Receiver<anyhow::Result<Vec<InputItem>>>;

type ChunkReader = Box<dyn FnMut() -> io::Result<Vec<InputItem>>>;

/// Starts the thread that reads the input.
pub(super) fn spawn_reader(input: Box<dyn Read + Send>, args: Args) -> anyhow::Result<Chunks> {
    let name = args.file.as_ref().map_or_else(|| "stdin".to_owned(), |path| path.display().to_string());
    let (sender, receiver) = mpsc::channel(4);
    Env::real().spawn_thread("input", move || {
        Box::pin(async move {
            let forward = async {
                let mut read_chunk = open(input, args)?;
                loop {
                    let chunk = read_chunk()?;
                    if chunk.is_empty() || sender.send(Ok(chunk)).await.is_err() {
                        return io::Result::Ok(());
                    }
                }
            };
            if let Err(error) = forward.await.with_context(|| format!("failed to read {name}")) {
                let _ = sender.send(Err(error)).await;
            }
        })
    })?;
    Ok(receiver)
}

fn open(input: Box<dyn Read + Send>, args: Args) -> io::Result<ChunkReader> {
    if args.csv.csv {
        let mut rows = CsvReader::open(input, &args.csv, args.null_marker)?;
        return Ok(Box::new(move || rows.read_chunk()));
    }

    let mut lines = LineReader::open(input, args.raw)?;
    let mut is_checked = false;
    Ok(Box::new(move || {
        let mut chunk = lines.read_chunk()?;
        let sample = if is_checked { Vec::new() } else { sample_lines(&chunk) };
        if !sample.is_empty() {
            is_checked = true;
            if let Some(notice) = check_format(&sample, &args)? {
                chunk.insert(0, InputItem::Notice(notice.into()));
            }
        }
        Ok(chunk)
    }))
}

/// Returns the start of the first lines that are not blank.
fn sample_lines(chunk: &[InputItem]) -> Vec<&[u8]> {
    let lines = chunk.iter().filter_map(|item| match item {
        InputItem::Line(line) => Some(&line[..line.len().min(SAMPLE_LINE_BYTES)]),
        _ => None,
    });
    lines.filter(|line| !line.trim_ascii().is_empty()).take(SAMPLE_LINES).collect()
}

/// Returns a notice if plain input seems to have a structure. With `--json`, an array is an error: else those of its
/// elements that happen to be alone on a line would be sent.
fn check_format(lines: &[&[u8]], args: &Args) -> io::Result<Option<&'static str>> {
    let after_bracket = lines.first().and_then(|line| line.trim_ascii().strip_prefix(b"["));
    let extension = args.file.as_ref().and_then(|file| file.extension());
    let is_named_csv = extension.is_some_and(|it| it.eq_ignore_ascii_case("csv") || it.eq_ignore_ascii_case("tsv"));

    Ok(match after_bracket.map(<[u8]>::trim_ascii) {
        Some(_) if args.json => return Err(io::Error::new(io::ErrorKind::InvalidData, JSON_ARRAY_ERROR)),
        _ if args.json || args.raw => None,
        // Several lines that are each a whole array are JSON Lines.
        Some([] | [b'{', ..]) if lines.len() == 1 || !lines[0].trim_ascii().ends_with(b"]") => Some(JSON_ARRAY_NOTICE),
        _ => csv::looks_like_csv(lines, is_named_csv).then_some(CSV_NOTICE),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    /// Returns the first notice or error.
    fn first_message(options: &[&str], input: &'static str) -> Option<String> {
        let args = Command::parse_from(["produce", "orders"].iter().chain(options)).args;
        let mut read_chunk = open(Box::new(input.as_bytes()), args).unwrap();
        loop {
            match read_chunk().as_deref() {
                Ok([]) => return None,
                Ok([InputItem::Notice(notice), ..]) => return Some(notice.to_string()),
                Ok(_) => {}
                Err(error) => return Some(error.to_string()),
            }
        }
    }

    #[test]
    fn cli_produce_names_a_json_array_as_the_cause_before_it_sends_anything() {
        for array in ["[{\"value\":\"a\"},{\"value\":\"b\"}]", "\n[\n  {\"value\":\"a\"},\n  {\"value\":\"b\"}\n]\n"] {
            assert_eq!(first_message(&["--json"], array).as_deref(), Some(JSON_ARRAY_ERROR));
            assert_eq!(first_message(&[], array).as_deref(), Some(JSON_ARRAY_NOTICE));
            assert_eq!(first_message(&["--raw"], array), None);
        }
        for lines in ["[{\"a\":1}]\n[{\"a\":2}]\n", "[INFO] started\n"] {
            assert_eq!(first_message(&[], lines), None);
        }
    }

    #[test]
    fn cli_produce_suggests_the_csv_option_for_plain_input_that_looks_like_csv() {
        let table = "name,city\nada,Paris\n";
        assert_eq!(first_message(&["--file", "a.CSV", "--key-separator", ","], table).as_deref(), Some(CSV_NOTICE));
        assert_eq!(first_message(&["--file", "a.csv", "--csv"], table), None);
        assert_eq!(first_message(&["--file", "a.csv", "--raw"], table), None);
    }
}
