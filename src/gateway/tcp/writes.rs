//! Writing responses to the socket, in few vectored writes.

use super::StreamEnded;
use bytes::{Buf, Bytes};
use highwater_broker::runtime::BytePermit;
use std::{collections::VecDeque, io::IoSlice, time::Duration};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    time::timeout,
};

/// Longest time for which a write to the client may make no progress.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum buffers in one vectored write: Linux's `IOV_MAX`. A fetched batch takes two.
const IO_SLICES_MAX: usize = 1_024;

/// Responses that are sent together in one write.
#[derive(Default)]
pub(crate) struct WriteBatch {
    chunks: VecDeque<Bytes>,
    bytes: usize,
    permit: Option<BytePermit>,
}

impl WriteBatch {
    /// Returns the size of all chunks.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends chunks, with their permit of the connection's response pool.
    pub(crate) fn add(&mut self, chunks: impl IntoIterator<Item = Bytes>, permit: Option<BytePermit>) {
        for chunk in chunks.into_iter().filter(|chunk| !chunk.is_empty()) {
            self.bytes += chunk.len();
            self.chunks.push_back(chunk);
        }
        if let Some(permit) = permit {
            self.permit.get_or_insert_with(BytePermit::for_internal_request).merge(permit);
        }
    }

    /// Writes all chunks, and releases the memory of each as soon as it is written.
    pub(crate) async fn write(mut self, writer: &mut (impl AsyncWrite + Unpin)) -> Result<(), StreamEnded> {
        let stalled = |_| StreamEnded::rejected("write timed out: client is not reading responses");
        let failed = |error| StreamEnded::ordinary(format!("failed to write response: {error}"));

        // A chunk keeps all its memory until its last byte is written.
        let mut front_written = 0;
        while !self.chunks.is_empty() {
            let slices: Vec<_> = self.chunks.iter().take(IO_SLICES_MAX).map(|chunk| IoSlice::new(chunk)).collect();
            let written = timeout(WRITE_STALL_TIMEOUT, writer.write_vectored(&slices)).await;
            let mut written = written.map_err(stalled)?.map_err(failed)?;
            if written == 0 {
                return Err(StreamEnded::ordinary("connection closed by client"));
            }

            while let Some(chunk) = self.chunks.front_mut().filter(|_| written > 0) {
                let consumed = written.min(chunk.len());
                written -= consumed;
                front_written += consumed;
                chunk.advance(consumed);
                if chunk.is_empty() {
                    self.chunks.pop_front();
                    self.bytes -= std::mem::take(&mut front_written);
                }
            }
            if let Some(permit) = &mut self.permit {
                permit.shrink(self.bytes as u64);
            }
        }

        // TLS buffers the last bytes until they are flushed.
        timeout(WRITE_STALL_TIMEOUT, writer.flush()).await.map_err(stalled)?.map_err(failed)
    }
}
