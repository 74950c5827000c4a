//! The names and the bytes of everything in the bucket. `docs/reference/archive-format.md` describes them.

pub(crate) mod container;
pub(crate) mod manifest;
pub(crate) mod names;
pub(crate) mod pack;
pub(crate) mod records;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use highwater_broker::partition::machine::{archive::ObjectId, compaction::decode_batches};
use highwater_client::EncryptionKeys as Keys;
use highwater_protocol::types::decode;

/// The reason why an object cannot be used. It completes the sentence "object NAME is ...".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FormatError {
    #[error("damaged: its checksum does not match")]
    Checksum,
    #[error("damaged: {0}")]
    Malformed(String),
    #[error("of format version {0}, which this release cannot read")]
    Version(u8),
    #[error("encrypted with a key that archive.key_file lacks")]
    UnknownKey,
}

impl From<rmp_serde::decode::Error> for FormatError {
    fn from(error: rmp_serde::decode::Error) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// Returns the intact blocks of an object with records or of a pack, for the simulation's checker.
pub fn intact_blocks(name: &str, bytes: &Bytes, key_file: &str) -> Option<Vec<Bytes>> {
    let size = bytes.len() as u64;
    let keys = Keys::parse(key_file).unwrap_or_default();
    let (seal, footer) = container::read_trailer(name, size, bytes, &keys).ok()?;
    let open = |part: std::ops::Range<u64>| {
        seal.open(part.start, bytes.slice(usize::try_from(part.start).ok()?..usize::try_from(part.end).ok()?)).ok()
    };

    let footer = open(footer)?;
    Some(match names::parse_object(name) {
        Some((_, id)) => {
            let blocks = records::decode_index(id, size, &footer).ok()?.blocks;
            blocks.into_iter().filter_map(|block| open(block.position)).collect()
        }
        None => pack::decode_index(size, &footer).ok()?.into_iter().filter_map(|(_, part)| open(part)).collect(),
    })
}

/// Fuzz target for all decoders. They get the input itself, since a fuzzer cannot pass a checksum.
pub fn fuzz(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let size = data.len() as u64;
    if let Ok((seal, footer)) = container::read_trailer("name", size, &bytes, &Keys::default()) {
        assert!(footer.start <= footer.end && footer.end <= size);
        let _ = seal.open(footer.start, bytes.clone());
    }

    let id = ObjectId { first: 0, end: 1_000, ..ObjectId::default() };
    if let Ok(index) = records::decode_index(id, 1 << 20, data) {
        assert!(index.blocks.iter().all(|block| !block.offsets.is_empty() && block.position.end <= 1 << 20));
        assert_eq!(index.blocks.last().map(|block| block.offsets.end), Some(id.end));
    }
    decode_batches(bytes).iter().flatten().for_each(|timed| assert!(!timed.offsets().is_empty()));
    let _ = pack::decode_block(data);
    let _ = pack::decode_index(1 << 20, data);
    let _ = names::parse_object(&String::from_utf8_lossy(data));

    for entry in decode::<manifest::Manifest>(data).into_iter().flat_map(|manifest| manifest.entries) {
        let _ = decode::<highwater_protocol::api::ClusterState>(&entry.body.0);
        let _ = decode::<manifest::SavedQueues>(&entry.body.0);
        let _ = decode::<manifest::Tail>(&entry.body.0);
    }
}
