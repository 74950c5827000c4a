//! Tracking of records that were printed into a pipe, and that the pipe's reader may not have seen when it exits.

use crate::clock;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{FileType, fstat},
};
use std::{
    collections::{BTreeMap, VecDeque},
    io,
    time::Duration,
};

/// Default capacity of a pipe on Linux, in bytes.
pub(super) const PIPE_BYTES: usize = 64 << 10;
/// Interval at which the pipe is polled: no event signals that a pipe has become empty.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Returns the number of unread bytes in stdout, if that is a pipe.
fn in_pipe() -> usize {
    let is_pipe = fstat(io::stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo);
    let bytes = rustix::io::ioctl_fionread(io::stdout()).ok().filter(|_| is_pipe);
    bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0)
}

/// Waits until the reader of stdout has emptied the pipe or exited, and returns the number of unread bytes. Returns 0
/// if the reader makes no progress for `stall_timeout`: it may start reading only once this process has exited.
pub(super) async fn abandoned(patience: Duration) -> usize {
    let stdout = io::stdout();
    let mut last = (0, clock::now());

    loop {
        let mut pipe = [PollFd::new(&stdout, PollFlags::empty())];
        let is_gone = poll(&mut pipe, Some(&Timespec::default())).is_ok_and(|ready| ready > 0);
        let bytes = in_pipe();
        let now = clock::now();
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

/// Positions of the most recently printed records: as many as a pipe's buffer may hold.
#[derive(Default)]
pub(super) struct Unseen {
    /// Partition and offset of each record, and the number of bytes that were printed up to its end.
    lines: VecDeque<(u32, u64, usize)>,
    bytes: usize,
}

impl Unseen {
    /// Remembers a printed record; `bytes` is the length of its output.
    pub(super) fn printed(&mut self, partition: u32, offset: u64, bytes: usize) {
        self.bytes = self.bytes.wrapping_add(bytes);
        self.lines.push_back((partition, offset, self.bytes));
        while self.lines.front().is_some_and(|(.., end)| self.bytes.wrapping_sub(*end) >= PIPE_BYTES) {
            self.lines.pop_front();
        }
    }

    /// Returns each partition's first offset among the records that lie, wholly or in part, in the last `unread` bytes.
    pub(super) fn firsts(&self, unread: usize) -> BTreeMap<u32, u64> {
        let newest_first = self.lines.iter().rev().take_while(|(.., end)| self.bytes.wrapping_sub(*end) < unread);
        newest_first.map(|(partition, offset, _)| (*partition, *offset)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_of_records_is_kept() {
        let mut unseen = Unseen::default();
        assert_eq!(unseen.firsts(PIPE_BYTES), [].into());
        (0..1_000).for_each(|offset| unseen.printed(0, offset, 1 << 10));
        assert_eq!(unseen.firsts(PIPE_BYTES), [(0, 1_000 - 64)].into(), "64 records of 1 KiB fill the pipe");
        assert_eq!(unseen.lines.len(), 64, "older records are dropped");
        unseen.printed(1, 7, 10);
        assert_eq!(
            [0, 10, 11].map(|unread| unseen.firsts(unread)),
            [[].into(), [(1, 7)].into(), [(0, 999), (1, 7)].into()]
        );
        unseen.printed(0, 1_000, 1 << 20);
        assert_eq!(unseen.firsts(PIPE_BYTES), [(0, 1_000)].into());
    }
}
