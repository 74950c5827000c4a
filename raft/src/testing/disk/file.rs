//! An open file of the simulated disk: reads, writes and syncs, with their latencies and injected failures.

use super::{FileChange, SECTOR_BYTES, SimDisk, Step, content::Content};
use crate::disk::{BLOCK, File};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::{io, sync::Arc};

pub(super) struct SimFile {
    pub(super) disk: SimDisk,
    pub(super) inode: u64,
    pub(super) path: String,
    pub(super) _handle: Arc<()>,
}

impl SimFile {
    async fn read(&self, position: u64, len: usize, is_direct: bool) -> io::Result<Bytes> {
        self.disk.simulate_latency(self.disk.limits.access_max).await;
        let mut state = self.disk.state();
        let is_unreadable = state.inode(self.inode).has_bad_sector(position..position.saturating_add(len as u64));
        if is_unreadable || std::mem::take(&mut state.reads_to_fail) > 0 {
            state.failures.reads += u64::from(!is_unreadable);
            return Err(io::Error::other(format!("simulated read failure on {}", self.path)));
        }

        let inode = state.inode(self.inode);
        let content = if is_direct && inode.pending.is_empty() { &inode.synced } else { &inode.current };
        let bytes = Bytes::from(content.read(position, len));
        state.bytes_read += bytes.len() as u64;
        Ok(bytes)
    }

    fn check_capacity(&self, new_len: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        let len = state.inode(self.inode).current.len() as u64;
        let growth = new_len.saturating_sub(len);
        if growth > state.free_bytes_min {
            state.free_bytes_min = self.disk.limits.bytes.saturating_sub(state.used_bytes());
        }
        if growth > 0 && (state.full || growth > state.free_bytes_min) {
            state.failures.full += 1;
            return Err(io::Error::new(io::ErrorKind::StorageFull, format!("simulated disk full: {}", self.path)));
        }
        state.free_bytes_min -= growth;
        Ok(())
    }
}

impl File for SimFile {
    /// Behaves like an unsynced write of zeros. Writing into a hole again is not simulated.
    fn punch_hole<'a>(&'a self, position: u64, len: u64) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let end = self.len().await?.min(position + len);
            if position < end {
                let zeros = vec![0; usize::try_from(end - position).expect("simulated files are small")];
                self.write_at(position, &[zeros.into()]).await?;
                self.disk.state().inode(self.inode).holes.extend(position / BLOCK..end / BLOCK);
            }
            Ok(())
        })
    }

    fn occupied_bytes<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        Box::pin(async move {
            self.disk.simulate_latency(self.disk.limits.access_max).await;
            Ok(self.disk.state().inode(self.inode).occupied_bytes())
        })
    }

    fn forget<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.disk.simulate_latency(self.disk.limits.access_max).await;
            let mut state = self.disk.state();
            state.free_bytes_min = 0;
            let inode = state.inode(self.inode);
            inode.current = inode.synced.clone();
            for change in &inode.pending {
                match change {
                    FileChange::Write(position, bytes) => inode.current.write(*position, bytes),
                    FileChange::Length(len) => inode.current.set_len(*len),
                }
            }
            Ok(())
        })
    }

    fn write_at<'a>(&'a self, position: u64, parts: &'a [Bytes]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let mut bytes = Content::concat(parts);
            self.disk.hang_if_crashed().await;

            let fails = std::mem::replace(&mut self.disk.state().writes_to_fail, 0) > 0;
            if fails {
                let sectors = self.disk.env.random_below((bytes.len() / SECTOR_BYTES) as u64 + 1);
                bytes.set_len(usize::try_from(sectors).expect("the count fits in usize") * SECTOR_BYTES);
            }

            // The write reaches the page cache immediately, so it may survive a crash that happens while the call
            // waits.
            self.check_capacity(position + bytes.len() as u64)?;
            {
                let mut state = self.disk.state();
                state.append_to_journal(|| Step::Wrote { inode: self.inode, position, bytes: bytes.to_vec().into() });
                let inode = state.inode(self.inode);
                inode.current.write(position, &bytes);
                inode.note_written(position..position + bytes.len() as u64);
                inode.pending.push(FileChange::Write(position, bytes));
            }

            self.disk.simulate_latency(self.disk.limits.access_max).await;
            match fails {
                true => {
                    self.disk.state().failures.writes += 1;
                    Err(io::Error::other(format!("simulated write failure on {}", self.path)))
                }
                false => Ok(()),
            }
        })
    }

    fn read_at<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(self.read(position, len, false))
    }

    fn read_direct<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(self.read(position, len, true))
    }

    fn sync<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.disk.hang_if_crashed().await;
            let change_count = self.disk.state().inode(self.inode).pending.len();
            self.disk.simulate_sync_latency(&self.path).await;

            let mut state = self.disk.state();
            let change_count = change_count.min(state.inode(self.inode).pending.len());
            if state.syncs_to_fail > 0 {
                state.syncs_to_fail -= 1;
                state.failures.syncs += 1;
                state.inode(self.inode).pending.drain(..change_count);
                return Err(io::Error::other(format!("simulated sync failure on {}", self.path)));
            }

            state.append_to_journal(|| Step::Synced { inode: self.inode, changes: change_count });
            state.inode(self.inode).sync_changes(change_count);
            Ok(())
        })
    }

    fn len<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        Box::pin(async move {
            self.disk.simulate_latency(self.disk.limits.access_max).await;
            Ok(self.disk.state().inode(self.inode).current.len() as u64)
        })
    }

    fn set_len<'a>(&'a self, len: u64) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.disk.simulate_latency(self.disk.limits.access_max).await;
            self.check_capacity(len)?;
            let mut state = self.disk.state();
            state.append_to_journal(|| Step::Length { inode: self.inode, len });
            let inode = state.inode(self.inode);
            let len = usize::try_from(len).expect("simulated files are small");
            inode.current.set_len(len);
            inode.pending.push(FileChange::Length(len));
            Ok(())
        })
    }
}
