//! The proposal sequence `(term, n)`, where `n` numbers a leader's proposals from 1. Apply accepts only the entry with
//! the next `n` and skips all others, so commands keep their order. The sequence is stored in front of the machine's
//! checkpoint.
//!
//! ```text
//!  proposed in term 7:  1  2  3  4  5      Raft may reject 3 and accept 4 and 5
//!  in the log:          1  2     4  5  3'  4'  5'
//!  accepted:            ✓  ✓     –  –  ✓   ✓   ✓
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use highwater_raft::machine::{Damaged, EnvelopeHeader};
use highwater_util::Bug;

/// Format version of the encoded sequence, which precedes a machine's checkpoint.
const VERSION: u8 = 1;
const ENCODED_LEN: usize = 1 + 3 * 8;

/// The position of the last entry that apply accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProposalSequence {
    /// The term of the last accepted entry.
    pub term: u64,
    /// The last accepted entry's proposal number within its term, from 1.
    pub n: u64,
    /// The last accepted entry's timestamp, in milliseconds since 1970. A later entry with a lower timestamp is given
    /// this one instead.
    pub stamp_ms: u64,
}

impl ProposalSequence {
    /// Whether apply accepts the entry with this Raft `term` and `header`; if so, records it as the last
    /// accepted entry. A proposal in the place of a lost entry is always accepted, and so is the next one of its term.
    pub fn admit(&mut self, term: u64, header: &EnvelopeHeader) -> bool {
        let last = self.last_accepted_in(term);
        let follows = [last, header.n].contains(&EnvelopeHeader::AFTER_LOSS) || header.n == last + 1;
        let is_next = header.term == term && term >= self.term && follows;
        if !is_next && !Bug::Unfenced.is_injected() {
            return false;
        }
        *self = Self { term, n: header.n, stamp_ms: self.stamp_ms.max(header.stamp_ms) };
        true
    }

    /// The last proposal number accepted in `term`; 0 if that is not the sequence's term.
    pub fn last_accepted_in(&self, term: u64) -> u64 {
        if term == self.term { self.n } else { 0 }
    }

    /// Prepends the sequence to a machine's checkpoint.
    pub fn prepend_to(&self, machine: &Bytes) -> Bytes {
        let mut out = BytesMut::with_capacity(ENCODED_LEN + machine.len());
        out.put_u8(VERSION);
        out.put_u64(self.term);
        out.put_u64(self.n);
        out.put_u64(self.stamp_ms);
        out.put_slice(machine);
        out.freeze()
    }

    /// Splits a checkpoint into the sequence and the machine's bytes.
    pub fn split_from(mut bytes: Bytes) -> Result<(Self, Bytes), Damaged> {
        let damaged = |reason: String| Damaged { what: "replica checkpoint", why: reason };
        if bytes.len() < ENCODED_LEN {
            return Err(damaged(format!("too short: {} bytes, expected at least {ENCODED_LEN}", bytes.len())));
        }
        let version = bytes.get_u8();
        if version != VERSION {
            return Err(damaged(format!("unsupported format version {version}, expected {VERSION}")));
        }
        let sequence = Self { term: bytes.get_u64(), n: bytes.get_u64(), stamp_ms: bytes.get_u64() };
        Ok((sequence, bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_encoding_of_proposal_sequence_number_matches_golden_file() {
        let bytes =
            ProposalSequence { term: 7, n: 3, stamp_ms: 1_700_000_000_000 }.prepend_to(&Bytes::from_static(b"machine"));
        highwater_raft::testing::golden("machines/fence-v1.hex", &bytes);
        assert_eq!(VERSION, 1);
    }

    #[test]
    fn replica_accepts_only_the_proposal_with_next_sequence_number_in_current_term() {
        let mut sequence = ProposalSequence::default();
        let mut admit = |raft_term, term, n| {
            sequence.admit(raft_term, &EnvelopeHeader { term, n, stamp_ms: 5, commands: Vec::new() })
        };
        assert!(admit(7, 7, 1) && admit(7, 7, 2));
        assert!(!admit(7, 7, 4), "3 is missing");
        assert!(!admit(7, 7, 2), "a duplicate");
        assert!(admit(7, 7, 3));
        assert!(!admit(8, 7, 4), "proposed in another term");
        assert!(admit(8, 8, 1));
        assert!(!admit(7, 7, 5), "an older term");
        assert!(admit(8, 8, EnvelopeHeader::AFTER_LOSS) && admit(8, 8, 6) && !admit(8, 8, 8) && admit(8, 8, 7));

        let (decoded, machine) = ProposalSequence::split_from(sequence.prepend_to(&Bytes::from_static(b"m"))).unwrap();
        assert_eq!((decoded, &machine[..]), (sequence, &b"m"[..]));
        assert!(ProposalSequence::split_from(Bytes::from_static(b"short")).is_err());
    }
}
