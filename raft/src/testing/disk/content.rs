//! The bytes of a simulated file. Zeros at its end take no memory: each node fills whole WAL files with them.

/// A sequence of bytes: `stored`, followed by zeros up to `len`.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    stored: Vec<u8>,
    len: usize,
}

impl From<Vec<u8>> for Content {
    fn from(stored: Vec<u8>) -> Self {
        Self { len: stored.len(), stored }
    }
}

impl Content {
    pub(super) fn concat(parts: &[impl AsRef<[u8]>]) -> Self {
        static ZEROS: [u8; 4_096] = [0; 4_096];
        let parts: Vec<&[u8]> = parts.iter().map(AsRef::as_ref).collect();
        if parts.iter().all(|part| part.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))) {
            return Self { stored: Vec::new(), len: parts.iter().map(|part| part.len()).sum() };
        }
        parts.concat().into()
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Truncates the content, or extends it with zeros.
    pub(super) fn set_len(&mut self, len: usize) {
        self.stored.truncate(len);
        self.len = len;
    }

    /// Writes `bytes` at `position`. A gap after the old end reads as zeros.
    pub(super) fn write(&mut self, position: u64, bytes: &Self) {
        let start = usize::try_from(position).expect("simulated files are small");
        if !bytes.stored.is_empty() {
            write_into(&mut self.stored, position, &bytes.stored);
        }

        let zeros = start + bytes.stored.len()..self.stored.len().min(start + bytes.len);
        self.stored.get_mut(zeros).unwrap_or_default().fill(0);
        self.len = self.len.max(start + bytes.len);
    }

    /// Returns up to `len` bytes from `position` on.
    pub(super) fn read(&self, position: u64, len: usize) -> Vec<u8> {
        let start = usize::try_from(position).unwrap_or(usize::MAX).min(self.len);
        let mut bytes = vec![0; len.min(self.len - start)];
        let stored = self.stored.get(start..self.stored.len().min(start + bytes.len())).unwrap_or_default();
        bytes[..stored.len()].copy_from_slice(stored);
        bytes
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        self.read(0, self.len)
    }

    /// Flips a bit, and returns whether the content has this position.
    pub(super) fn flip_bit(&mut self, position: u64, bit: u8) -> bool {
        let Some(byte) = self.read(position, 1).pop() else { return false };
        write_into(&mut self.stored, position, &[byte ^ (1 << bit)]);
        true
    }
}

/// Writes `bytes` at `position` into a file's content; a gap between the old end and `position` is filled with zeros.
pub(crate) fn write_into(content: &mut Vec<u8>, position: u64, bytes: &[u8]) {
    let start = usize::try_from(position).expect("simulated files are small");
    // Without optimization, `resize` writes one byte at a time.
    content.extend_from_slice(&vec![0; start.saturating_sub(content.len())]);

    let (overwritten, appended) = bytes.split_at(bytes.len().min(content.len() - start));
    content[start..start + overwritten.len()].copy_from_slice(overwritten);
    content.extend_from_slice(appended);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{Env, TaskSet};

    #[test]
    fn content_reads_like_a_vector_after_any_writes_and_truncations() {
        let env = Env::simulated(1, 0, TaskSet::labelled(1));
        let below = |end| usize::try_from(env.random_below(end)).unwrap();
        let mut content = Content::default();
        let mut expected = Vec::new();

        for _ in 0..5_000 {
            let start = below(40);
            if below(4) == 0 {
                content.set_len(start);
                expected.resize(start, 0);
            } else {
                let bytes = vec![[0, 0, 1, 2][below(4)]; below(12)];
                content.write(start as u64, &Content::concat(&[&bytes]));
                expected.resize(expected.len().max(start + bytes.len()), 0);
                expected[start..start + bytes.len()].copy_from_slice(&bytes);
            }

            assert_eq!(content.to_vec(), expected);
            let start = below(60);
            assert!(content.read(start as u64, 9).iter().eq(expected.iter().skip(start).take(9)));
        }
    }
}
