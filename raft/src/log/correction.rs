//! Correction of single wrong bits by their checksum, in those parts of a WAL frame on which all groups depend.

use super::{
    frame::{self, CrcSeed, DESCRIPTOR_LEN, FRAME_HEADER_LEN, FrameHeader, ParsedHeader, RecordDescriptor},
    record::{NO_GROUP, kind},
};
use bytes::{Buf, Bytes};

/// The polynomial of CRC-32C, reflected.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// Longest header with its directory that is corrected. Each wrong guess of the record count reads at most this much.
const HEADER_BYTES_MAX: usize = 1 << 20;
/// Longest record that is corrected. The chance that other damage looks like a single bit grows with the length.
const RECORD_BYTES_MAX: usize = 16 << 10;
const COUNT_POSITION: usize = 20;

/// Makes `bytes` match `crc` by flipping one bit; `None` if no bit does that.
fn flip_wrong_bit(seed: CrcSeed, bytes: &mut [u8], crc: u32) -> Option<()> {
    let difference = seed.crc(bytes) ^ crc;
    // The effect of a bit on the checksum depends only on its distance from the end.
    let mut effect = 1_u32;
    let bit = (0..bytes.len() * 8).rev().find(|_| {
        effect = (effect >> 1) ^ ((effect & 1) * POLYNOMIAL);
        effect == difference
    })?;
    bytes[bit / 8] ^= 1 << (bit % 8);
    Some(())
}

/// Parses the header and directory at the start of `bytes`, if they have exactly one wrong bit. The caller confirms the
/// result by the frame's records and footer.
pub(super) fn correct_header(seed: CrcSeed, bytes: &[u8]) -> Option<FrameHeader> {
    let stored_count = bytes.get(COUNT_POSITION..FRAME_HEADER_LEN)?.get_u32_le();
    if ((&bytes[..4]).get_u32_le() ^ frame::MAGIC).count_ones() > 1 {
        return None;
    }

    // The count says where the checksum is, and may itself have the wrong bit.
    [stored_count].into_iter().chain((0..32).map(|bit| stored_count ^ (1 << bit))).find_map(|count| {
        let len = (count as usize).saturating_mul(DESCRIPTOR_LEN).saturating_add(FRAME_HEADER_LEN);
        let mut header = bytes.get(..len).filter(|_| len <= HEADER_BYTES_MAX)?.to_vec();
        let crc = bytes.get(len..len + 4)?.get_u32_le();
        header[COUNT_POSITION..COUNT_POSITION + 4].copy_from_slice(&count.to_le_bytes());
        match (count == stored_count, (seed.crc(&header) ^ crc).count_ones()) {
            (false, 0) | (true, 1) => {}
            (false, _) => return None,
            (true, _) => flip_wrong_bit(seed, &mut header, crc)?,
        }

        header.extend(seed.crc(&header).to_le_bytes());
        if let ParsedHeader::Valid(header) = frame::parse(seed, &header) { Some(header) } else { None }
    })
}

/// Returns a record as it was written, if it concerns the whole directory and has exactly one wrong bit.
pub(super) fn correct_record(seed: CrcSeed, item: &RecordDescriptor, bytes: &[u8]) -> Option<Bytes> {
    let is_vital = item.group == NO_GROUP || item.kind == kind::CREATE;
    let mut record = (is_vital && bytes.len() <= RECORD_BYTES_MAX).then(|| bytes.to_vec())?;
    flip_wrong_bit(seed, &mut record, item.crc).map(|()| record.into())
}
