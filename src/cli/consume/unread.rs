//! Tracking of records that were printed into a pipe, and that the pipe's reader may not have seen when it exits.

use highwater_protocol::clock;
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
pub(super) const PIPE_CAPACITY_BYTES: usize = 64 << 10;
/// Interval at which the pipe is polled: no event signals that a pipe has become empty.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the number of unread bytes in stdout, if that is a pipe.
fn unread_pipe_bytes() -> usize {
    let is_pipe = fstat(io::stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo);
    let bytes = rustix::io::ioctl_fionread(io::stdout()).ok().filter(|_| is_pipe);
    bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0)
}

/// Waits until the reader of stdout has emptied the pipe or exited, and returns the number of unread bytes. Returns 0
/// if the reader makes no progress for `stall_timeout`: it may start reading only once this process has exited.
pub(super) async fn wait_for_pipe_reader(stall_timeout: Duration) -> usize {
    let stdout = io::stdout();
    let mut last_progress = (0, clock::now());

    loop {
        let mut pipe = [PollFd::new(&stdout, PollFlags::empty())];
        let is_closed = poll(&mut pipe, Some(&Timespec::default())).is_ok_and(|ready| ready > 0);
        let bytes = unread_pipe_bytes();
        let now = clock::now();
        if is_closed || bytes == 0 {
            return bytes;
        }

        if bytes != last_progress.0 {
            last_progress = (bytes, now);
        } else if now - last_progress.1 >= stall_timeout {
            return 0;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Positions of the most recently printed records: as many as a pipe's buffer may hold.
#[derive(Default)]
pub(super) struct RecentOutput {
    /// Partition and offset of each record, and the number of bytes that were printed up to its end.
    lines: VecDeque<(u32, u64, usize)>,
    total_bytes: usize,
}

impl RecentOutput {
    /// Remembers a printed record; `bytes` is the length of its output.
    pub(super) fn push(&mut self, partition: u32, offset: u64, bytes: usize) {
        self.total_bytes = self.total_bytes.wrapping_add(bytes);
        self.lines.push_back((partition, offset, self.total_bytes));
        while self.lines.front().is_some_and(|(.., end)| self.total_bytes.wrapping_sub(*end) >= PIPE_CAPACITY_BYTES) {
            self.lines.pop_front();
        }
    }

    /// Returns each partition's first offset among the records that lie, wholly or in part, in the last `unread` bytes.
    pub(super) fn first_unread_offsets(&self, unread: usize) -> BTreeMap<u32, u64> {
        let newest_first = self.lines.iter().rev().take_while(|(.., end)| self.total_bytes.wrapping_sub(*end) < unread);
        newest_first.map(|(partition, offset, _)| (*partition, *offset)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_consume_tracks_only_as_many_printed_records_as_fit_in_the_stdout_pipe() {
        let mut recent = RecentOutput::default();
        assert_eq!(recent.first_unread_offsets(PIPE_CAPACITY_BYTES), [].into());
        (0..1_000).for_each(|offset| recent.push(0, offset, 1 << 10));
        assert_eq!(
            recent.first_unread_offsets(PIPE_CAPACITY_BYTES),
            [(0, 1_000 - 64)].into(),
            "64 records of 1 KiB fill the pipe"
        );
        assert_eq!(recent.lines.len(), 64, "older records are dropped");
        recent.push(1, 7, 10);
        assert_eq!(
            [0, 10, 11].map(|unread| recent.first_unread_offsets(unread)),
            [[].into(), [(1, 7)].into(), [(0, 999), (1, 7)].into()]
        );
        recent.push(0, 1_000, 1 << 20);
        assert_eq!(recent.first_unread_offsets(PIPE_CAPACITY_BYTES), [(0, 1_000)].into());
    }
}
