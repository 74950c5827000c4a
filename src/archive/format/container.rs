//! The frame of every object: parts that are checked, and perhaps encrypted, one by one.
//!
//! ```text
//!  object   block* | footer | trailer
//!  part     bytes | CRC-32C u32          or   AES-256-GCM ciphertext | tag
//!  trailer  salt [16] | key id u64 | footer length u32 | version u8 | "HWAR"
//! ```
//! **Invariant:** a part is valid only at its position in the object of its name.

use super::{FormatError, Keys};
use bytes::{Buf as _, BufMut as _, Bytes};
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use std::ops::Range;

const VERSION: u8 = 1;
const MAGIC: &[u8; 4] = b"HWAR";
const SALT_BYTES: usize = 16;
const TRAILER_BYTES: usize = SALT_BYTES + 8 + 4 + 1 + MAGIC.len();
/// The most bytes that sealing adds to a part.
pub(super) const SEAL_BYTES_MAX: usize = 16;

pub(crate) type Salt = [u8; SALT_BYTES];

/// Protects the parts of one object.
pub(crate) enum Seal {
    /// The checksum of the name and the salt, which those of the parts continue.
    Checksum(u32),
    /// The id of the operator's key, and the object's own key.
    Cipher(u64, Box<LessSafeKey>),
}

impl Seal {
    fn new(name: &str, salt: &[u8], key_id: u64, keys: &Keys) -> Result<Self, FormatError> {
        match key_id {
            0 => Ok(Self::Checksum(crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), salt))),
            _ => {
                let key = keys.derive(key_id, name, salt).ok_or(FormatError::UnknownKey)?;
                Ok(Self::Cipher(key_id, Box::new(key)))
            }
        }
    }

    /// Returns 0 if the object is not encrypted.
    pub(crate) fn key_id(&self) -> u64 {
        match self {
            Self::Checksum(_) => 0,
            Self::Cipher(key_id, _) => *key_id,
        }
    }

    fn close(&self, position: u64, mut part: Vec<u8>) -> Bytes {
        match self {
            Self::Checksum(seed) => part.put_u32(checksum(*seed, position, &part)),
            Self::Cipher(_, key) => {
                key.seal_in_place_append_tag(nonce(position), Aad::empty(), &mut part)
                    .expect("a part is far below 64 GB");
            }
        }
        part.into()
    }

    /// Checks the part at `position`, and returns its contents.
    pub(crate) fn open(&self, position: u64, part: Bytes) -> Result<Bytes, FormatError> {
        match self {
            Self::Checksum(seed) => {
                let (contents, stored) = part.split_last_chunk().ok_or(FormatError::Checksum)?;
                let is_intact = checksum(*seed, position, contents) == u32::from_be_bytes(*stored);
                if is_intact { Ok(part.slice(..contents.len())) } else { Err(FormatError::Checksum) }
            }
            Self::Cipher(_, key) => {
                let mut part = Vec::from(part);
                let opened = key.open_in_place(nonce(position), Aad::empty(), &mut part);
                let len = opened.map_err(|_| FormatError::Checksum)?.len();
                part.truncate(len);
                Ok(part.into())
            }
        }
    }
}

fn checksum(seed: u32, position: u64, contents: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(seed, &position.to_be_bytes()), contents)
}

fn nonce(position: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - 8..].copy_from_slice(&position.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Builds an object in memory.
pub(crate) struct Writer {
    name: String,
    salt: Salt,
    pub(super) seal: Seal,
    parts: Vec<Bytes>,
    len: u64,
}

/// An object that is ready to be stored.
pub(crate) struct Written {
    pub(crate) name: String,
    pub(crate) parts: Vec<Bytes>,
    pub(crate) bytes: u64,
}

impl Writer {
    /// `salt` must be random if there are keys.
    pub(crate) fn new(name: String, keys: &Keys, salt: Salt) -> Self {
        let key_id = keys.ids().next().unwrap_or(0);
        let seal = Seal::new(&name, &salt, key_id, keys).expect("the current key is among the keys");
        Self { name, salt, seal, parts: Vec::new(), len: 0 }
    }

    /// Appends a block, and returns the position after it.
    pub(crate) fn push(&mut self, block: Vec<u8>) -> u64 {
        let part = self.seal.close(self.len, block);
        self.len += part.len() as u64;
        self.parts.push(part);
        self.len
    }

    pub(crate) fn finish(mut self, footer: Vec<u8>) -> Written {
        let footer_start = self.len;
        let footer_end = self.push(footer);

        let mut trailer = self.salt.to_vec();
        trailer.put_u64(self.seal.key_id());
        trailer.put_u32(u32::try_from(footer_end - footer_start).expect("a footer is far below 4 GB"));
        trailer.put_u8(VERSION);
        trailer.put_slice(MAGIC);
        self.parts.push(trailer.into());
        Written { name: self.name, parts: self.parts, bytes: footer_end + TRAILER_BYTES as u64 }
    }
}

/// Reads the trailer from the `last` bytes of an object of `size` bytes. Returns the seal, and where the footer is.
pub(crate) fn read_trailer(name: &str, size: u64, last: &[u8], keys: &Keys) -> Result<(Seal, Range<u64>), FormatError> {
    let malformed = || FormatError::Malformed("it does not end with a trailer".into());
    let trailer =
        last.last_chunk::<TRAILER_BYTES>().filter(|trailer| trailer.ends_with(MAGIC)).ok_or_else(malformed)?;
    let (salt, mut fields) = trailer.split_at(SALT_BYTES);
    let key_id = fields.get_u64();
    let footer_bytes = fields.get_u32();
    let version = fields.get_u8();
    if version != VERSION {
        return Err(FormatError::Version(version));
    }

    let footer_end = size.checked_sub(TRAILER_BYTES as u64).ok_or_else(malformed)?;
    let footer_start = footer_end.checked_sub(footer_bytes.into()).ok_or_else(malformed)?;
    Ok((Seal::new(name, salt, key_id, keys)?, footer_start..footer_end))
}
