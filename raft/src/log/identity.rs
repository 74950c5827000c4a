//! The file `directory`, with the id and the format version of a data directory. A first start writes it as its last
//! file.
//!
//! ```text
//!  magic u64 | version u16 | id u64 | crc u32
//! ```

use super::{
    OpenError,
    io::{read_medium, write_atomically},
};
use crate::{DirectoryId, disk::Disk};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::io;

pub(super) const PATH: &str = "directory";
const MAGIC: u64 = 0x5249_445f_5257_4748;
/// Version of a directory whose segments hold all their payloads.
pub(super) const FIRST_VERSION: u16 = 1;
/// Version of a directory whose segments may refer to [shared files](super::sharing).
pub(super) const VERSION_WITH_SHARED_FILES: u16 = 2;
/// Version of such a directory in which each segment has a [reference table](super::reference_table).
pub(super) const VERSION_WITH_REFERENCE_TABLES: u16 = 3;
/// Highest version of a data directory that this release opens. A version may also stand for the content of entries;
/// see [`Directory::raise_version`](super::Directory::raise_version).
pub const DIRECTORY_VERSION: u16 = 4;

/// Reads the id and the version; `None` if there is no such file.
pub(super) async fn read(disk: &dyn Disk) -> Result<Option<(DirectoryId, u16)>, OpenError> {
    if !disk.list("").await?.iter().any(|name| name == PATH) {
        return Ok(None);
    }
    decode(&read_medium(&*disk.open(PATH, false).await?, 0, 64).await?.bytes).map(Some)
}

/// Decodes the id and the version.
pub(super) fn decode(bytes: &Bytes) -> Result<(DirectoryId, u16), OpenError> {
    let damaged = |reason: &str| OpenError::Damaged { file: PATH.into(), why: reason.into() };
    if bytes.len() != 22 {
        return Err(damaged("invalid length"));
    }
    let mut reader = bytes.clone();
    let magic = reader.get_u64_le();
    let version = reader.get_u16_le();
    let id = reader.get_u64_le();
    if reader.get_u32_le() != crc32c::crc32c(&bytes[..18]) || magic != MAGIC {
        return Err(damaged("checksum mismatch"));
    }
    if !(FIRST_VERSION..=DIRECTORY_VERSION).contains(&version) {
        return Err(OpenError::Version { file: PATH.into(), found: version, known: DIRECTORY_VERSION });
    }
    Ok((DirectoryId(id), version))
}

pub(super) fn encode(id: DirectoryId, version: u16) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u64_le(MAGIC);
    out.put_u16_le(version);
    out.put_u64_le(id.0);
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.freeze()
}

pub(super) async fn store(disk: &dyn Disk, id: DirectoryId, version: u16) -> io::Result<()> {
    write_atomically(disk, "", PATH, encode(id, version)).await
}
