//! Multi-part byte buffers, which carry the content of an entry or frame without copying.

use bytes::{Bytes, BytesMut};
use std::{fmt, ops::Range, sync::Arc};

/// A sequence of bytes that lies in one or more reference-counted parts. Clones share; `Debug` prints lengths only.
#[derive(Clone, Default)]
pub struct Payload(Parts);

#[derive(Clone, Default)]
enum Parts {
    #[default]
    None,
    /// All that comes from the network or the disk has one part, which needs no list.
    One(Bytes),
    Many {
        parts: Arc<[Bytes]>,
        len: usize,
    },
}

impl Payload {
    /// Creates a payload that is the concatenation of `parts`, without copying them.
    pub fn new(parts: impl IntoIterator<Item = Bytes>) -> Self {
        let mut parts = parts.into_iter();
        let Some(first) = parts.next() else { return Self::default() };
        let Some(second) = parts.next() else { return first.into() };
        let parts: Arc<[Bytes]> = [first, second].into_iter().chain(parts).collect();
        let len = parts.iter().map(Bytes::len).sum();
        Self(Parts::Many { parts, len })
    }

    /// Length in bytes of all parts together.
    pub fn len(&self) -> usize {
        match &self.0 {
            Parts::None => 0,
            Parts::One(part) => part.len(),
            Parts::Many { len, .. } => *len,
        }
    }

    /// Whether the payload has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The parts, in order.
    pub fn parts(&self) -> &[Bytes] {
        match &self.0 {
            Parts::None => &[],
            Parts::One(part) => std::slice::from_ref(part),
            Parts::Many { parts, .. } => parts,
        }
    }

    /// The bytes of `range` as one slice: shared when they lie in one part, else copied. `None` when out of range.
    pub fn slice(&self, range: Range<usize>) -> Option<Bytes> {
        let mut reader =
            Reader { parts: self.parts(), offset: range.start, remaining: self.len().checked_sub(range.start)? };
        while let Some((first, rest)) = reader.parts.split_first().filter(|(first, _)| reader.offset >= first.len()) {
            (reader.parts, reader.offset) = (rest, reader.offset - first.len());
        }
        reader.take(range.end.checked_sub(range.start)?)
    }

    /// Returns a reader positioned at the start.
    pub fn reader(&self) -> Reader<'_> {
        Reader { parts: self.parts(), offset: 0, remaining: self.len() }
    }

    /// All bytes as one slice: shared when there is one part.
    pub fn contiguous(&self) -> Bytes {
        self.slice(0..self.len()).unwrap_or_default()
    }
}

/// A sequential reader of a payload. It walks the parts once, whereas each [`Payload::slice`] call searches from the
/// first part.
pub struct Reader<'p> {
    parts: &'p [Bytes],
    /// Bytes consumed of the first part.
    offset: usize,
    remaining: usize,
}

impl Reader<'_> {
    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.remaining
    }

    /// Takes the next `len` bytes: shared when they lie in one part, else copied. If fewer are left, takes nothing and
    /// returns `None`.
    pub fn take(&mut self, len: usize) -> Option<Bytes> {
        self.remaining = self.remaining.checked_sub(len)?;

        let mut joined = BytesMut::new();
        while let Some((first, rest)) = self.parts.split_first() {
            let missing = len - joined.len();
            let end = first.len().min(self.offset + missing);
            let piece = self.offset..end;
            self.offset = end;
            if piece.len() == missing && joined.is_empty() {
                return Some(first.slice(piece));
            }

            joined.reserve(missing);
            joined.extend_from_slice(&first[piece]);
            if joined.len() == len {
                break;
            }
            (self.parts, self.offset) = (rest, 0);
        }
        Some(joined.freeze())
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self(Parts::One(bytes))
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.contiguous() == other.contiguous()
    }
}
impl Eq for Payload {}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({} B in {})", self.len(), self.parts().len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multi_part_payload_reads_like_one_contiguous_buffer() {
        let payload = Payload::new(["abc", "", "defg", "h"].map(|s| Bytes::from_static(s.as_bytes())));
        let expected = b"abcdefgh";

        for start in 0..=expected.len() {
            for end in start..=expected.len() {
                assert_eq!(payload.slice(start..end).unwrap(), expected[start..end], "{start}..{end}");
            }
        }
        assert_eq!(payload.slice(0..9), None);

        for step in 1..=expected.len() {
            let mut reader = payload.reader();
            let mut taken = Vec::new();
            while let Some(piece) = reader.take(step) {
                taken.extend_from_slice(&piece);
            }
            assert_eq!(reader.remaining(), expected.len() % step, "step {step}");
            assert_eq!(taken, expected[..expected.len() - expected.len() % step], "step {step}");
            assert_eq!(reader.take(0).unwrap(), Bytes::new());
        }

        assert_eq!(payload.contiguous(), &expected[..]);
    }
}
