//! Loads the [indexes](super::index) of segments into [the cache](super::index_cache), and writes their files.

use super::{
    context::DirectoryContext,
    entry::ReplicaKey,
    index::{STORED_POINT_LEN, SparseIndex},
    io::{TEMPORARY_SUFFIX, corruption_error, is_out_of_space, write_temporary},
    jobs::RecyclerJob,
    segment::{Segment, SegmentRange},
    segment_cursor::{ReadMode, SegmentCursor},
    state::SharedGroupState,
};
use bytes::Bytes;
use std::{io, sync::Arc};

impl DirectoryContext {
    /// Returns an index of all entries of `range`: from the cache, or from its file and the segment itself.
    pub(super) async fn load_index(
        &self,
        shared: &Arc<SharedGroupState>,
        range: &SegmentRange,
    ) -> io::Result<Arc<SparseIndex>> {
        let index = match self.indexes.get(shared.owner, range).filter(|index| index.end >= range.end) {
            Some(index) => index,
            None => self.load_index_from_disk(shared, range).await?,
        };
        let mut state = shared.state();
        if let (false, Some(segment)) = (range.is_open, state.unchanged_segment(range)) {
            segment.max_timestamp.get_or_insert_with(|| index.max_timestamp());
        }
        Ok(index)
    }

    async fn load_index_from_disk(
        &self,
        shared: &Arc<SharedGroupState>,
        range: &SegmentRange,
    ) -> io::Result<Arc<SparseIndex>> {
        let mut index = self.read_index_file(shared.owner, range, &ReadMode::Cached).await;
        let is_incomplete = index.end < range.end;
        if is_incomplete {
            self.complete_index(shared.owner, range, &mut index).await?;
        }

        index.points.shrink_to_fit();
        let index = Arc::new(index);
        self.indexes.insert(shared.owner, range, index.clone());
        if is_incomplete {
            self.submit_job(RecyclerJob::SaveIndex(shared.clone(), *range, index.clone()));
        }
        Ok(index)
    }

    /// Returns the part of a segment's index that can be read from its file.
    pub(super) async fn read_index_file(
        &self,
        owner: ReplicaKey,
        range: &SegmentRange,
        mode: &ReadMode,
    ) -> SparseIndex {
        let bytes = self.read_index_bytes(owner, &range.segment, mode).await.unwrap_or_default();
        if SparseIndex::is_v1(&bytes) && !range.is_open {
            let segment_len = async { self.disk.open(&range.segment.path(owner), false).await?.len().await }.await;
            if let Some(index) = segment_len.ok().and_then(|len| SparseIndex::decode_v1(&bytes, range.entries(), len)) {
                return index;
            }
        }
        let mut index = SparseIndex::starting_at(range.segment.first);
        index.extend_from_file(owner, &bytes, range.end);
        index
    }

    async fn read_index_bytes(&self, owner: ReplicaKey, segment: &Segment, mode: &ReadMode) -> io::Result<Bytes> {
        let file = self.disk.open(&segment.index_path(owner), false).await?;
        let len = usize::try_from(file.len().await?).map_err(io::Error::other)?;
        Ok(mode.read(&*file, 0, len).await?.0)
    }

    /// Scans the rest of the segment, from the start of the index's last block.
    async fn complete_index(&self, owner: ReplicaKey, range: &SegmentRange, index: &mut SparseIndex) -> io::Result<()> {
        let last = index.points.pop();
        index.end = last.map_or(range.segment.first, |point| point.index);
        let (segment, position) = ((&range.segment, range.is_open), last.map_or(0, |point| point.position));
        let mut cursor = SegmentCursor::open(&*self.disk, owner, segment, position, ReadMode::Prefixes).await?;
        while index.end < range.end {
            let stored = cursor.next().await?.filter(|stored| stored.applied.entry.index == index.end);
            let stored = stored.ok_or_else(|| corruption_error(format!("entry {} is missing", index.end)))?;
            index.add(&stored.applied.stamp, stored.position, stored.reference.is_some());
        }
        Ok(())
    }

    /// Appends the points of one write to a segment's index file, if there is space. Only the recycler calls this.
    pub(super) async fn append_to_index(
        &self,
        owner: ReplicaKey,
        segment: &Segment,
        added: &SparseIndex,
    ) -> io::Result<()> {
        let append = async {
            let file = self.disk.open(&segment.index_path(owner), true).await?;
            let end = file.len().await?.next_multiple_of(STORED_POINT_LEN as u64);
            file.write_at(end, &[added.encode(owner)]).await
        };
        unless_out_of_space(append.await)
    }

    /// Replaces a segment's index file, if there is space and the segment is unchanged. Only the recycler calls this.
    pub(super) async fn save_index(
        &self,
        shared: &SharedGroupState,
        range: &SegmentRange,
        index: &SparseIndex,
    ) -> io::Result<()> {
        if shared.state().unchanged_segment(range).is_none() {
            return Ok(());
        }
        let mut index = index.clone();
        if range.is_open {
            // Later writes have appended their points.
            let stored = self.read_index_bytes(shared.owner, &range.segment, &ReadMode::Cached).await;
            index.extend_from_file(shared.owner, &stored.unwrap_or_default(), u64::MAX);
        }

        let path = range.segment.index_path(shared.owner);
        let replace = async {
            self.disk.create_directory(&super::segment::replica_dir(shared.owner)).await?;
            write_temporary(&*self.disk, &path, index.encode(shared.owner)).await?;
            self.disk.rename(&format!("{path}{TEMPORARY_SUFFIX}"), &path).await
        };
        unless_out_of_space(replace.await)
    }
}

fn unless_out_of_space(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if is_out_of_space(&error) { Ok(()) } else { Err(error) })
}
