//! Faults of data at rest: changed bits, bad sectors and lost files. They last through restarts.

use super::{Inode, NameChange, SECTOR_BYTES, SimDisk};
use std::ops::Range;

fn sectors(bytes: Range<u64>) -> Range<u64> {
    bytes.start / SECTOR_BYTES as u64..bytes.end.div_ceil(SECTOR_BYTES as u64)
}

impl Inode {
    pub(super) fn has_bad_sector(&self, bytes: Range<u64>) -> bool {
        self.bad_sectors.range(sectors(bytes)).next().is_some()
    }

    /// Makes the written sectors readable again, as a device does by remapping them.
    pub(super) fn note_written(&mut self, bytes: Range<u64>) {
        let written = sectors(bytes);
        self.bad_sectors.retain(|sector| !written.contains(sector));
    }
}

impl SimDisk {
    /// Flips one bit of a file in the page cache only, as when the cache is not coherent with direct writes.
    pub fn flip_cached_bit(&self, path: &str, byte: u64, bit: u8) {
        let mut state = self.state();
        let id = *state.names.files.get(path).unwrap_or_else(|| panic!("file {path} not found"));
        assert!(state.inode(id).current.flip_bit(byte, bit), "file {path} has no byte {byte}");
    }

    /// Flips one bit of a file, both on the medium and in the page cache.
    pub fn flip_bit(&self, path: &str, byte: u64, bit: u8) {
        let mut state = self.state();
        let id = *state.names.files.get(path).unwrap_or_else(|| panic!("file {path} not found"));
        let inode = state.inode(id);
        inode.current.flip_bit(byte, bit);
        inode.synced.flip_bit(byte, bit);
    }

    /// Makes each read of the sectors that hold these bytes fail, until they are written again.
    pub fn fail_reads(&self, path: &str, bytes: Range<u64>) {
        let mut state = self.state();
        let id = *state.names.files.get(path).unwrap_or_else(|| panic!("file {path} not found"));
        let inode = state.inode(id);
        let end = bytes.end.min(inode.current.len() as u64);
        inode.bad_sectors.extend(sectors(bytes.start..end));
    }

    /// Returns the byte ranges of a file whose reads fail, one for each sector.
    pub fn bad_sectors(&self, path: &str) -> Vec<Range<u64>> {
        let state = self.state();
        let sectors = state.names.files.get(path).into_iter().flat_map(|id| &state.inodes[id].bad_sectors);
        sectors.map(|sector| sector * SECTOR_BYTES as u64..(sector + 1) * SECTOR_BYTES as u64).collect()
    }

    /// Removes the summaries of the WAL, so that a start cannot tell the extent of damage.
    pub fn lose_wal_summaries(&self) {
        self.files()
            .iter()
            .filter(|(path, _)| path.starts_with("wal/summary"))
            .for_each(|(path, _)| self.lose_file(path));
    }

    /// Removes the name of a file, durably. Open handles stay usable.
    pub fn lose_file(&self, path: &str) {
        let mut state = self.state();
        state.sync_names(super::parent_directory(path));
        let change = NameChange::Unlink(path.into());
        state.names.apply(&change);
        state.durable_names.apply(&change);
    }
}
