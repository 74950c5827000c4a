//! Printing of records, on a thread of its own, so that a stalled reader of stdout (`| less`) blocks neither heartbeats
//! nor Ctrl-C.

use super::source::Records;
use crate::{
    output::{self, OutputFormat},
    record::{JsonOutputRecord, Separator},
};
use anyhow::Context as _;
use highwater_client::Delivery;
use highwater_raft::env::Env;
use std::{
    io::{self, IsTerminal as _, Write},
    sync::Arc,
};
use tokio::sync::{mpsc, oneshot};

/// How records are printed.
pub(super) struct RecordFormat {
    pub(super) output: OutputFormat,
    pub(super) separator: Option<Separator>,
}

/// Records, how many of them to print, and the channel for the result.
type PrintRequest = (Arc<Records>, usize, oneshot::Sender<io::Result<Vec<usize>>>);

/// A handle to the printing thread.
pub(super) struct Printer {
    requests: mpsc::Sender<PrintRequest>,
}

impl Printer {
    pub(super) fn start(format: RecordFormat) -> anyhow::Result<Self> {
        let (requests, mut receiver) = mpsc::channel::<PrintRequest>(1);
        Env::real().spawn_thread("output", move || {
            Box::pin(async move {
                let is_terminal = io::stdout().is_terminal();
                let mut out = io::BufWriter::new(io::stdout());
                while let Some((records, count, done)) = receiver.recv().await {
                    let _ = done.send(format.print_all(&mut out, is_terminal, &records[..count]));
                }
            })
        })?;
        Ok(Self { requests })
    }

    /// Prints the first `count` records and returns each one's length in bytes, once all are on stdout. They are
    /// printed even if the future is dropped.
    pub(super) async fn print(&self, records: Arc<Records>, count: usize) -> anyhow::Result<Vec<usize>> {
        let (done, printed) = oneshot::channel();
        let _ = self.requests.send((records, count, done)).await;
        Ok(printed.await.context("the output thread stopped")??)
    }
}

impl RecordFormat {
    fn print_all(&self, out: &mut impl Write, is_terminal: bool, records: &[Delivery]) -> io::Result<Vec<usize>> {
        let mut line = Vec::new();
        let print = |record| {
            line.clear();
            self.print(&mut line, is_terminal, record)?;
            out.write_all(&line).map(|()| line.len())
        };
        let lengths = records.iter().map(print).collect::<io::Result<_>>()?;
        out.flush().map(|()| lengths)
    }

    /// Prints a record: exact bytes to files and pipes, with control characters escaped to a terminal.
    fn print(&self, out: &mut impl Write, is_terminal: bool, record: &Delivery) -> io::Result<()> {
        if self.output == OutputFormat::Json {
            serde_json::to_writer(&mut *out, &JsonOutputRecord::from(record)).map_err(io::Error::from)?;
            return out.write_all(b"\n");
        }

        let mut write_bytes = |bytes: &[u8]| match is_terminal {
            true => out.write_all(output::escape_for_terminal(bytes).as_bytes()),
            false => out.write_all(bytes),
        };
        if let (Some(Separator(separator)), Some(key)) = (&self.separator, &record.key) {
            write_bytes(key)?;
            write_bytes(separator)?;
        }
        write_bytes(record.value.as_deref().unwrap_or_default())?;
        out.write_all(b"\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn cli_consume_escapes_control_characters_only_when_printing_to_a_terminal() {
        let record = Delivery {
            topic: "orders".parse().unwrap(),
            partition: 0,
            offset: 0,
            timestamp: 0,
            key: Some("anna".into()),
            value: Some(Bytes::from_static(b"\x1b[2Jcaf\xe9")),
            headers: Vec::new(),
            leader_epoch: 1,
            attempt: 1,
            redelivered: false,
        };
        let format = RecordFormat { output: OutputFormat::Table, separator: Some("\\t".parse().unwrap()) };

        let printed = |is_terminal| {
            let mut out = Vec::new();
            let lengths = format.print_all(&mut out, is_terminal, std::slice::from_ref(&record)).unwrap();
            assert_eq!(lengths, [out.len()]);
            out
        };
        assert_eq!(printed(false), b"anna\t\x1b[2Jcaf\xe9\n");
        assert_eq!(printed(true), b"anna\t\\x1b[2Jcaf\\xe9\n");
    }
}
