//! The contract of a replicated state machine, and the envelope: the format in which an entry's payload holds its
//! commands.
//!
//! A machine is a pure function of its log: no clock, no randomness, no I/O. Leaders execute its effects, followers
//! drop them, and [`Machine::on_promoted`] recomputes the effects that an earlier leader may not have executed.
//!
//! ```text
//! payload of an entry:  header_len u32 | header (see EnvelopeHeader) | command 0 | command 1 | …
//! ```
//!
//! Every entry carries `(term, n)`: the term in which it was proposed and its number within that term. Apply accepts
//! only `n = last + 1` of the entry's own term and skips any other entry, because openraft may reject proposals in the
//! middle of a pipeline within one term.

use crate::Payload;
use bytes::{Buf, BufMut, Bytes, BytesMut};

#[doc(hidden)]
pub use crate::released::machine::*;

/// The log position and timestamp of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryContext {
    /// Raft index.
    pub index: u64,
    /// Raft term, the leader epoch.
    pub term: u64,
    /// The leader's wall clock in milliseconds, never below that of the entry before.
    pub stamp_ms: u64,
}

/// A command of an entry. `kind` is the machine's own numbering.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The command's type.
    pub kind: u8,
    /// The command's bytes, shared with the log and the network.
    pub body: Bytes,
}

/// A replicated state machine.
///
/// `apply` is total: any bytes give a reply, never a panic. Equal logs give equal checkpoints, byte for byte.
pub trait Machine: Send + 'static {
    /// The result returned to a command's proposer.
    type Reply: Send + 'static;
    /// A side effect of a command, executed by the leader.
    type Effect: Send + 'static;

    /// Applies one command.
    fn apply(&mut self, at: EntryContext, command: &Command, effects: &mut Vec<Self::Effect>) -> Self::Reply;
    /// Serialises the whole state.
    fn checkpoint(&self) -> Bytes;
    /// Replaces the state by that of a checkpoint. Errors name what is wrong with the bytes.
    fn restore(&mut self, checkpoint: &Bytes) -> Result<(), Damaged>;
    /// Returns the effects that a new leader has to execute because its predecessor may not have; they are derived from
    /// the state.
    fn on_promoted(&self) -> Vec<Self::Effect>;
}

/// Error for bytes that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {why}")]
pub struct Damaged {
    /// The kind of data being decoded.
    pub what: &'static str,
    /// Description of the problem.
    pub why: String,
}

/// The header of an entry: the proposal's identity and the layout of its commands.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct EnvelopeHeader {
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The proposal's number within its term, from 1.
    pub n: u64,
    /// The leader's wall clock at the proposal, in milliseconds since 1970.
    pub stamp_ms: u64,
    /// Kind and body length in bytes of each command.
    pub commands: Vec<(u8, u32)>,
}

/// Version of the envelope; changes with its layout.
pub const ENVELOPE_VERSION: u8 = 1;

/// Puts commands into one payload. Bodies are shared, not copied.
pub fn encode(term: u64, n: u64, stamp_ms: u64, commands: &[Command]) -> Payload {
    let header_len = 1 + 8 * 3 + 4 + commands.len() * 5;
    let mut header = BytesMut::with_capacity(4 + header_len);
    header.put_u32(u32::try_from(header_len).expect("an entry has fewer than 2^29 commands"));
    header.put_u8(ENVELOPE_VERSION);
    header.put_u64(term);
    header.put_u64(n);
    header.put_u64(stamp_ms);
    header.put_u32(u32::try_from(commands.len()).expect("an entry has fewer than 2^29 commands"));
    for command in commands {
        header.put_u8(command.kind);
        header.put_u32(u32::try_from(command.body.len()).expect("the batch size limit bounds a command body"));
    }
    Payload::new(std::iter::once(header.freeze()).chain(commands.iter().map(|c| c.body.clone())))
}

impl EnvelopeHeader {
    /// The number of a proposal that a repair has put in the place of a lost entry.
    pub const AFTER_LOSS: u64 = u64::MAX;
}

/// Reads an entry's timestamp without decoding its commands. `None` when the payload is not in this envelope format.
pub fn stamp_ms(payload: &Payload) -> Option<u64> {
    let mut header = payload.reader().take(4 + 1 + 8 * 3)?;
    header.advance(4);
    let version = header.get_u8();
    header.advance(8 * 2);
    (version == ENVELOPE_VERSION).then(|| header.get_u64())
}

/// Decodes a payload into its header and commands. Command bodies are slices of the payload.
pub fn decode(payload: &Payload) -> Result<(EnvelopeHeader, Vec<Command>), Damaged> {
    let damaged = |reason: &str| Damaged { what: "entry", why: reason.into() };
    let mut reader = payload.reader();

    let mut len = reader.take(4).ok_or_else(|| damaged("truncated header length"))?;
    let header_len = len.get_u32() as usize;
    let mut header = reader.take(header_len).ok_or_else(|| damaged("truncated header"))?;
    if header.remaining() < 29 {
        return Err(damaged("header too short"));
    }

    let version = header.get_u8();
    if version != ENVELOPE_VERSION {
        return Err(Damaged {
            what: "entry",
            why: format!("unsupported envelope version {version}, expected {ENVELOPE_VERSION}"),
        });
    }

    let term = header.get_u64();
    let n = header.get_u64();
    let stamp_ms = header.get_u64();
    let count = header.get_u32() as usize;
    if header.remaining() != count.saturating_mul(5) {
        return Err(damaged("header length does not match the command count"));
    }

    let mut kinds = Vec::with_capacity(count);
    let mut commands = Vec::with_capacity(count);
    for _ in 0..count {
        let kind = header.get_u8();
        let len = header.get_u32();
        let body = reader.take(len as usize).ok_or_else(|| damaged("truncated command"))?;
        kinds.push((kind, len));
        commands.push(Command { kind, body });
    }

    if reader.remaining() > 0 {
        return Err(damaged("trailing bytes after the last command"));
    }
    Ok((EnvelopeHeader { term, n, stamp_ms, commands: kinds }, commands))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn encoding_of_raft_command_batch_v1_matches_golden_file() {
        let command = |kind, body: &'static str| Command { kind, body: Bytes::from_static(body.as_bytes()) };
        let payload = encode(7, 3, 1_700_000_000_000, &[command(1, "records"), command(200, "")]);
        crate::testing::golden("log/envelope-v1.hex", &payload.contiguous());
        assert_eq!(ENVELOPE_VERSION, 1);
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

        #[test]
        fn raft_command_batch_is_unchanged_by_encoding_and_decoding(
            term: u64,
            n: u64,
            stamp: u64,
            bodies in prop::collection::vec((any::<u8>(), prop::collection::vec(any::<u8>(), 0..40)), 0..5),
        ) {
            let commands: Vec<_> = bodies.into_iter().map(|(kind, body)| Command { kind, body: body.into() }).collect();
            let payload = encode(term, n, stamp, &commands);
            let on_the_wire = Payload::from(payload.contiguous());
            for payload in [payload, on_the_wire] {
                prop_assert_eq!(stamp_ms(&payload), Some(stamp));
                let (header, decoded) = decode(&payload).unwrap();
                prop_assert_eq!((header.term, header.n, header.stamp_ms), (term, n, stamp));
                prop_assert_eq!(&decoded, &commands);
            }
        }

        #[test]
        fn raft_command_batch_decoder_does_not_panic_on_arbitrary_bytes(
            bytes in prop::collection::vec(any::<u8>(), 0..80),
        ) {
            let payload = Payload::from(Bytes::from(bytes));
            let _ = (decode(&payload), stamp_ms(&payload));
        }
    }
}
