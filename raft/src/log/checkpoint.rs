//! Checkpoint files of a group: `restart` (the newest state) and `<first index of a segment>.base` (the state before
//! that segment).
//!
//! ```text
//!  magic u32 | version u16 | 0 ×2 | group u64 | replica u64 | checkpoint | crc u32
//! ```
//! A file is written under another name, synced and renamed, so it is replaced atomically.

use super::{
    Checkpoint,
    entry::ReplicaKey,
    frame::crc_matches,
    io::{corruption_error, write_atomically},
    record::{FieldReader, put_checkpoint, read_checkpoint},
    segment::replica_dir,
};
use crate::disk::Disk;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::io;

const MAGIC: u32 = 0x4843_5748;
pub(super) const VERSION: u16 = 1;

pub(super) fn restart_checkpoint_path(owner: ReplicaKey) -> String {
    format!("{}/restart", replica_dir(owner))
}

pub(super) fn encode(owner: ReplicaKey, checkpoint: &Checkpoint) -> Bytes {
    let mut out = BytesMut::with_capacity(checkpoint.machine.len() + checkpoint.membership.len() + 80);
    out.put_u32_le(MAGIC);
    out.put_u16_le(VERSION);
    out.put_u16_le(0);
    out.put_u64_le(owner.group.0);
    out.put_u64_le(owner.replica.0);
    put_checkpoint(&mut out, checkpoint);
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.freeze()
}

pub(super) fn decode(owner: ReplicaKey, bytes: &Bytes) -> Option<Checkpoint> {
    let body_len = bytes.len().checked_sub(4)?;
    if !crc_matches((&bytes[body_len..]).get_u32_le(), crc32c::crc32c(&bytes[..body_len])) {
        return None;
    }
    let mut reader = FieldReader(bytes.slice(..body_len));
    let is_supported = reader.u32()? == MAGIC && reader.u32()? == u32::from(VERSION);
    let is_same_owner = reader.u64()? == owner.group.0 && reader.u64()? == owner.replica.0;
    let checkpoint = read_checkpoint(&mut reader)?;
    (is_supported && is_same_owner && reader.0.is_empty()).then_some(checkpoint)
}

pub(super) async fn write(disk: &dyn Disk, owner: ReplicaKey, path: &str, checkpoint: &Checkpoint) -> io::Result<()> {
    write_atomically(disk, &replica_dir(owner), path, encode(owner, checkpoint)).await
}

/// Reads and verifies the checkpoint file at `path`; `None` when there is no such file.
pub(super) async fn read(disk: &dyn Disk, owner: ReplicaKey, path: &str) -> io::Result<Option<Checkpoint>> {
    let file = match disk.open(path, false).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let len = usize::try_from(file.len().await?).map_err(io::Error::other)?;
    if let Some(checkpoint) = decode(owner, &file.read_at(0, len).await?) {
        return Ok(Some(checkpoint));
    }
    // The page cache may hold wrong bytes: read again from the disk itself.
    file.forget().await?;
    let reread = decode(owner, &file.read_at(0, len).await?);
    reread.map(Some).ok_or_else(|| corruption_error(format!("checkpoint file {path} is corrupt")))
}
