//! Encodes a frame of the write-ahead log, writes it and syncs it.
//!
//! Only the first and last blocks of a frame hold checksums. Other threads write the rest of a large frame in chunks,
//! while the WAL thread computes those. So a frame of any size waits twice for the disk: for its writes, and for its sync.
//!
//! **Invariant:** no write is in progress on return. Until the sync, any subset of the chunks may be on the disk; recovery
//! discards such a frame, since it is the last one.

use super::{
    context::DirectoryContext,
    frame::{self, EncodedFrame, FrameRecord},
    io::is_out_of_space,
};
use crate::{
    disk::{BLOCK, File},
    observe,
};
use bytes::Bytes;
use futures_util::future::join_all;
use std::{io, ops::Range, sync::Arc};

/// Size of a chunk in bytes. A frame of less than two is not worth waking other threads.
const CHUNK_BYTES: u64 = 512 << 10;

/// Writes the frame that `encode` makes of `records` at `position`. Waits for space if necessary.
pub(super) async fn write_frame(
    context: &DirectoryContext,
    (file, position): (&Arc<dyn File>, u64),
    records: &[FrameRecord<'_>],
    encode: impl FnOnce() -> EncodedFrame,
) -> io::Result<EncodedFrame> {
    let chunk_bytes = if context.has_simulated_sizes() { BLOCK } else { CHUNK_BYTES };
    let body_start = frame::body_start(records.len());
    let body_end = body_start + records.iter().map(|record| record.len).sum::<u64>();
    let middle = body_start.next_multiple_of(BLOCK)..body_end / BLOCK * BLOCK;
    if middle.end < middle.start + 2 * chunk_bytes {
        let frame = encode();
        return write_and_sync(context, &**file, position, &frame.parts).await.map(|()| frame);
    }

    observe::reached("frame written in chunks");
    let write = |start: u64, parts: Vec<Bytes>| {
        let file = file.clone();
        context.chunk_writers.run(async move { file.write_blocks(position + start, &parts).await })
    };
    let mut body = Splitter::new(records.iter().flat_map(|record| record.parts), body_start);
    let mut writes = Vec::new();
    let mut start = middle.start;
    while start < middle.end {
        let end = middle.end.min(start + chunk_bytes);
        writes.push(write(start, body.take(start..end)));
        start = end;
    }

    let frame = encode();
    let mut ends = Splitter::new(frame.parts.iter(), 0);
    for range in [0..middle.start, middle.end..frame.len] {
        writes.push(write(range.start, ends.take(range)));
    }

    let errors = join_all(writes).await.into_iter().filter_map(|result| result.flatten().err());
    let synced = match errors.min_by_key(is_out_of_space) {
        None => file.sync().await,
        Some(error) => Err(error),
    };
    match synced {
        Err(error) if is_out_of_space(&error) => write_and_sync(context, &**file, position, &frame.parts).await?,
        other => other?,
    }
    Ok(frame)
}

/// Writes blocks on the current thread, and syncs them. Waits for space if necessary.
pub(super) async fn write_and_sync(
    context: &DirectoryContext,
    file: &dyn File,
    position: u64,
    parts: &[Bytes],
) -> io::Result<()> {
    let write = || async {
        file.write_blocks(position, parts).await?;
        file.sync().await
    };
    context.retry_while_full(write).await
}

/// Cuts ascending ranges out of consecutive parts, without copying.
struct Splitter<I> {
    parts: I,
    rest: Bytes,
    /// The position of `rest`.
    position: u64,
}

impl<'a, I: Iterator<Item = &'a Bytes>> Splitter<I> {
    fn new(parts: I, position: u64) -> Self {
        Self { parts, rest: Bytes::new(), position }
    }

    fn take(&mut self, range: Range<u64>) -> Vec<Bytes> {
        self.take_until(range.start);
        self.take_until(range.end)
    }

    fn take_until(&mut self, end: u64) -> Vec<Bytes> {
        let mut taken = Vec::new();
        while self.position < end {
            if self.rest.is_empty() {
                self.rest = self.parts.next().expect("the range lies within the parts").clone();
            }
            let len = self.rest.len().min(usize::try_from(end - self.position).unwrap_or(usize::MAX));
            taken.push(self.rest.split_to(len));
            self.position += len as u64;
        }
        taken
    }
}
