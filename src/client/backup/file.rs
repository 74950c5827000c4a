//! The bytes of a backup's files: their checksums, and their encryption.
//!
//! ```text
//!  encrypted file   salt [16] | (length u32 | AES-256-GCM ciphertext | tag)*
//! ```
//! The encrypted manifest has the checksums of the other files, so none can be cut short or exchanged.

use super::{EncryptionKeys, manifest::to_hex};
use bytes::{Buf as _, BufMut as _, BytesMut};
use ring::{
    aead::{Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce},
    digest::{Context, SHA256},
    rand::{SecureRandom as _, SystemRandom},
};
use std::borrow::Cow;

const SALT_BYTES: usize = 16;
const FRAME_BYTES_MAX: usize = 1 << 20;

/// The key of a backup, by its id.
pub(super) type BackupKey = Option<(EncryptionKeys, u64)>;

/// A file has failed its authentication.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Altered;

/// Converts one file in one direction.
pub(super) struct Codec {
    name: String,
    key: BackupKey,
    /// Present once the salt is known.
    cipher: Option<LessSafeKey>,
    frames: u64,
    /// Stored bytes that do not make a whole frame yet.
    pending: BytesMut,
    digest: Context,
}

impl Codec {
    pub(super) fn new(name: &str, key: &BackupKey) -> Self {
        let digest = Context::new(&SHA256);
        Self { name: name.into(), key: key.clone(), cipher: None, frames: 0, pending: BytesMut::new(), digest }
    }

    /// Returns the checksum of the stored bytes so far.
    pub(super) fn checksum(&self) -> String {
        to_hex(self.digest.clone().finish())
    }

    /// Returns what the file stores for its next contents.
    pub(super) fn encode<'a>(&mut self, contents: &'a [u8]) -> Cow<'a, [u8]> {
        let Some((keys, id)) = &self.key else {
            self.digest.update(contents);
            return contents.into();
        };

        let mut stored = Vec::new();
        let cipher = self.cipher.get_or_insert_with(|| {
            stored.resize(SALT_BYTES, 0);
            SystemRandom::new().fill(&mut stored).expect("the operating system should provide random bytes");
            keys.derive(*id, &self.name, &stored).expect("the backup's key is among the keys")
        });
        for frame in contents.chunks(FRAME_BYTES_MAX) {
            stored.put_u32(u32::try_from(frame.len()).expect("a frame is far below 4 GB"));
            let start = stored.len();
            stored.put_slice(frame);
            let tag =
                cipher.seal_in_place_separate_tag(next_nonce(&mut self.frames), Aad::empty(), &mut stored[start..]);
            stored.put_slice(tag.expect("a frame is far below 64 GB").as_ref());
        }
        self.digest.update(&stored);
        stored.into()
    }

    /// Appends the contents of the next stored bytes, as far as their frames are complete.
    pub(super) fn decode(&mut self, stored: &[u8], contents: &mut BytesMut) -> Result<(), Altered> {
        self.digest.update(stored);
        let Some((keys, id)) = &self.key else {
            contents.put_slice(stored);
            return Ok(());
        };

        self.pending.put_slice(stored);
        if self.cipher.is_none() && self.pending.len() >= SALT_BYTES {
            self.cipher = Some(keys.derive(*id, &self.name, &self.pending.split_to(SALT_BYTES)).ok_or(Altered)?);
        }
        while let Some((cipher, (length, rest))) = self.cipher.as_ref().zip(self.pending.split_first_chunk()) {
            let length = Some(u32::from_be_bytes(*length) as usize).filter(|length| *length <= FRAME_BYTES_MAX);
            let sealed_bytes = length.ok_or(Altered)? + MAX_TAG_LEN;
            if rest.len() < sealed_bytes {
                break;
            }
            self.pending.advance(size_of::<u32>());
            let mut frame = self.pending.split_to(sealed_bytes);
            contents.put_slice(
                cipher.open_in_place(next_nonce(&mut self.frames), Aad::empty(), &mut frame).map_err(|_| Altered)?,
            );
        }
        Ok(())
    }
}

fn next_nonce(frames: &mut u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - 8..].copy_from_slice(&frames.to_be_bytes());
    *frames += 1;
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encrypted_file_is_read_in_any_pieces_and_only_unchanged_and_under_its_name() {
        let keys = EncryptionKeys::parse(&"1f".repeat(32)).unwrap();
        let key = keys.ids().next().map(|id| (keys.clone(), id));
        let mut writer = Codec::new("file", &key);
        let stored = ["first ", "", "second"].map(|part| writer.encode(part.as_bytes())).concat();
        let read = |name, stored: &[u8], piece_bytes| {
            let (mut reader, mut contents) = (Codec::new(name, &key), BytesMut::new());
            stored.chunks(piece_bytes).try_for_each(|piece| reader.decode(piece, &mut contents)).map(|()| contents)
        };

        assert_eq!(read("other", &stored, 9), Err(Altered));
        for at in 0..stored.len() {
            assert_eq!(read("file", &stored, at + 1), Ok("first second".into()));
            let mut changed = stored.clone();
            changed[at] ^= 1;
            assert_ne!(read("file", &changed, 9), Ok("first second".into()));
        }
    }
}
