//! Tracking of records that were printed into a pipe, but that its reader may not have seen when it ends.

use crate::{cli::output::Output, client::Delivery, clock};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{FileType, fstat},
};
use std::{collections::VecDeque, io, sync::Arc, time::Duration};

/// Default capacity of a pipe on Linux, in bytes.
pub(super) const PIPE_BYTES: usize = 64 << 10;
/// Bytes of a line of JSON beside key and value, at least.
const JSON_BYTES: usize = 100;
/// Interval at which the pipe is looked at: nothing signals that it has become empty.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Returns the number of unread bytes in stdout, if that is a pipe.
pub(super) fn in_pipe() -> usize {
    let is_pipe = fstat(io::stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo);
    let bytes = rustix::io::ioctl_fionread(io::stdout()).ok().filter(|_| is_pipe);
    bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0)
}

/// Waits until the reader of stdout has taken all or has ended, and returns the bytes that it left behind. A reader that takes nothing
/// for `patience` leaves none: it may read only once this process has ended.
pub(super) async fn abandoned(patience: Duration) -> usize {
    let (stdout, mut last) = (io::stdout(), (0, clock::now()));
    loop {
        let mut pipe = [PollFd::new(&stdout, PollFlags::empty())];
        let is_gone = poll(&mut pipe, Some(&Timespec::default())).is_ok_and(|ready| ready > 0);
        let (bytes, now) = (in_pipe(), clock::now());
        if is_gone || bytes == 0 {
            return bytes;
        }
        if bytes != last.0 {
            last = (bytes, now);
        } else if now - last.1 >= patience {
            return 0;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// The newest records that were printed, as many as a pipe may hold.
#[derive(Default)]
pub(super) struct Unseen {
    batches: VecDeque<(Arc<[Delivery]>, usize)>,
    bytes: usize,
}

impl Unseen {
    /// Remembers records that were printed.
    pub(super) fn printed(&mut self, records: Arc<[Delivery]>, output: Output) {
        let bytes = records.iter().map(|record| len(record, output)).sum();
        self.batches.push_back((records, bytes));
        self.bytes += bytes;
        while let Some((_, oldest)) = self.batches.front().filter(|(_, oldest)| self.bytes - oldest >= PIPE_BYTES) {
            self.bytes -= oldest;
            self.batches.pop_front();
        }
    }

    /// Returns the printed records that may lie in the last `unread` bytes of the pipe, newest first.
    pub(super) fn records(&self, unread: usize, output: Output) -> impl Iterator<Item = &Delivery> {
        let newest = self.batches.iter().rev().flat_map(|(records, _)| records.iter().rev());
        newest.scan(0, move |behind, record| {
            let is_in_pipe = *behind < unread;
            *behind += len(record, output);
            is_in_pipe.then_some(record)
        })
    }
}

/// Returns a lower bound on a record's printed size.
fn len(record: &Delivery, output: Output) -> usize {
    let value = record.value.as_ref().map_or(0, |value| value.len()) + 1;
    if output == Output::Json { value + JSON_BYTES } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_of_records_is_kept() {
        let record = |offset: u64, len: usize| Delivery {
            topic: "orders".parse().unwrap(),
            partition: 0,
            offset,
            timestamp: 0,
            key: None,
            value: Some(vec![b'x'; len - 1].into()),
            headers: Vec::new(),
            leader_epoch: 1,
            attempt: 1,
            redelivered: false,
        };
        let mut unseen = Unseen::default();
        let first = |unseen: &Unseen| unseen.records(PIPE_BYTES, Output::Table).last().map(|record| record.offset);
        assert_eq!(first(&unseen), None);
        for batch in 0..100 {
            unseen.printed((0..10).map(|n| record(batch * 10 + n, 1 << 10)).collect(), Output::Table);
        }
        assert_eq!(first(&unseen), Some(1_000 - 64), "of 1 KiB each, 64 fill it");
        assert_eq!(unseen.batches.len(), 7, "older ones are forgotten");
        unseen.printed([record(1_000, 1 << 20)].into(), Output::Table);
        assert_eq!(first(&unseen), Some(1_000));
    }
}
