//! Bodies of the fuzz targets: every decoder of bytes from outside, as a function of arbitrary bytes.
//!
//! A body panics when a property is violated, and only then. Each documents its own properties; all of them must
//! terminate, and allocate no more than [`Target::allocates_max`]. libFuzzer calls them through thin wrappers
//! (`chaos/fuzz`); a plain test replays the saved inputs (`chaos/tests/simulation/corpora.rs`).
//!
//! Checksums would keep a fuzzer from reaching the code after their checks. So, if an input's first byte says so, the
//! body corrects them, as if the damage had happened in memory rather than on disk.

use crate::{log, transport};

#[doc(hidden)]
pub use crate::released::fuzz::*;

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of the target's libFuzzer wrapper and of its corpus.
    pub name: &'static str,
    /// The body, which accepts any bytes.
    pub run: fn(&[u8]),
    /// Seed inputs, produced by the encoders of this release.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Maximum bytes that the body may have allocated at any moment, in addition to 64 times the input's length.
    pub allocates_max: usize,
}

const KIB: usize = 1 << 10;

/// The fuzz targets for the decoders of this crate.
pub const TARGETS: &[Target] = &[
    Target {
        name: "peer_message",
        run: peer_message,
        seeds: crate::openraft::fuzz::seeds,
        // The frame decoder reserves as many bytes as a header announces.
        allocates_max: 2 << 20,
    },
    Target {
        name: "wal_frame",
        run: log::fuzz::wal_frame,
        seeds: log::fuzz::wal_frame_seeds,
        allocates_max: 256 * KIB,
    },
    Target {
        name: "wal_record",
        run: log::fuzz::wal_record,
        seeds: log::fuzz::wal_record_seeds,
        allocates_max: 256 * KIB,
    },
    Target {
        name: "wal_recovery",
        run: log::fuzz::recovery,
        seeds: log::fuzz::recovery_seeds,
        // Enough for the new WAL file, the directory's cache and the simulated disk's content.
        allocates_max: 16 << 20,
    },
    Target { name: "segment", run: log::fuzz::segment, seeds: log::fuzz::segment_seeds, allocates_max: 2 << 20 },
    Target {
        name: "log_checkpoint",
        run: log::fuzz::checkpoint,
        seeds: log::fuzz::checkpoint_seeds,
        allocates_max: 256 * KIB,
    },
    Target { name: "entry", run: entry, seeds: entry_seeds, allocates_max: 256 * KIB },
];

/// A reader that turns fuzz input into choices; yields zeros after its end.
#[derive(Clone, Debug)]
pub struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    /// Starts reading at the first byte.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Whether all input is consumed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The next byte.
    pub fn u8(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    /// The next two bytes, little-endian.
    pub fn u16(&mut self) -> u16 {
        u16::from_le_bytes([self.u8(), self.u8()])
    }

    /// Reads a number. The first byte either is the number (a small one), selects a boundary value such as `u64::MAX`,
    /// or says that the next eight bytes are the number.
    pub fn u64(&mut self) -> u64 {
        match self.u8() {
            0xff => u64::from_le_bytes(std::array::from_fn(|_| self.u8())),
            0xfe => u64::MAX,
            0xfd => u64::MAX - 1,
            0xfc => i64::MAX.unsigned_abs(),
            small => u64::from(small),
        }
    }

    /// Reads a number below `end` from one byte; 0 if `end` is 0.
    pub fn below(&mut self, end: usize) -> usize {
        usize::from(self.u8()) % end.max(1)
    }

    /// Reads the next `len` bytes, or fewer at the end of the input.
    pub fn bytes(&mut self, len: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        taken
    }

    /// Returns the remaining bytes.
    pub fn rest(self) -> &'a [u8] {
        self.0
    }
}

/// Offers a peer's entries (from index 5, offset 40) in place of a damaged segment; returns whether they are accepted.
/// Checks that accepted entries read back unchanged, with contiguous indexes and offsets.
pub fn segment_replacement(entries: &[log::Applied]) -> bool {
    log::fuzz::segment_replacement(entries)
}

/// Value of the first input byte that makes `peer_message` fuzz the heartbeat decoder; other values select a decoder
/// modulo 8.
pub(crate) const HEARTBEAT_SELECTOR: u8 = 8;

/// Checks that any peer message that decodes survives a round trip.
fn peer_message(data: &[u8]) {
    let mut input = Input::new(data);
    let selector = input.u8();
    match selector % 8 {
        _ if selector == HEARTBEAT_SELECTOR => transport::detector::fuzz(input.rest()),
        selector @ 0..6 => crate::openraft::fuzz::check_round_trip(selector, input.rest()),
        6 => transport::quic::fuzz(input.rest()),
        _ => transport::rpc::fuzz(input.rest()),
    }
}

/// Checks that an entry's payload that decodes has as many commands as its header lists, and encodes to the same bytes
/// again.
fn entry(data: &[u8]) {
    let payload = crate::Payload::from(bytes::Bytes::copy_from_slice(data));
    let Ok((header, commands)) = crate::machine::decode(&payload) else { return };
    assert_eq!(header.commands.len(), commands.len());
    let reencoded = crate::machine::encode(header.term, header.n, header.stamp_ms, &commands);
    assert_eq!(reencoded, payload, "an entry must have exactly one encoding");
}

fn entry_seeds() -> Vec<Vec<u8>> {
    let command = |kind, body: &'static [u8]| crate::machine::Command { kind, body: bytes::Bytes::from_static(body) };
    let commands = [command(1, b"a batch"), command(2, b""), command(200, &[0x81, 0xa1, b'o', 7])];
    (0..=commands.len())
        .map(|n| crate::machine::encode(3, 17, 1_700_000_000_000, &commands[..n]).contiguous().to_vec())
        .collect()
}
