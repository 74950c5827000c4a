//! The latest offset of each key among the dirty records of a round, in bounded memory.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, DefaultHasher, Hash, Hasher},
};

/// A map from 96-bit hashes of keys. The hash is salted, so producers cannot choose keys that collide.
pub(super) struct KeyMap {
    /// Offsets relative to `first_offset`.
    offsets: HashMap<KeyHash, u32, BuildHasherDefault<FirstBits>>,
    first_offset: u64,
    keys_max: usize,
    salted: [DefaultHasher; 2],
}

#[derive(PartialEq, Eq)]
struct KeyHash([u32; 3]);

impl Hash for KeyHash {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64((u64::from(self.0[0]) << 32) | u64::from(self.0[1]));
    }
}

/// Uses a [`KeyHash`] without hashing it again.
#[derive(Default)]
struct FirstBits(u64);

impl Hasher for FirstBits {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("a key's hash is written as one number");
    }

    fn write_u64(&mut self, bits: u64) {
        self.0 = bits;
    }
}

impl KeyMap {
    /// Returns how many keys fit into `bytes`. The table has a power of two of slots, of 17 bytes each, and uses seven in
    /// eight. While it doubles, the old one exists too.
    pub(super) fn keys_within(bytes: usize) -> usize {
        (1 << (bytes / 26).max(8).ilog2()) / 8 * 7
    }

    pub(super) fn new(first_offset: u64, keys_max: usize, salt: [u8; 16]) -> Self {
        let salted = [0, 1].map(|half| {
            let mut hasher = DefaultHasher::new();
            hasher.write(&salt);
            hasher.write_u64(half);
            hasher
        });
        Self { offsets: HashMap::default(), first_offset, keys_max, salted }
    }

    fn hash(&self, key: &[u8]) -> KeyHash {
        let [first, second] = self.salted.clone().map(|mut hasher| {
            hasher.write(key);
            hasher.finish()
        });
        let low = |bits: u64| u32::try_from(bits & u64::from(u32::MAX)).expect("the bits are masked");
        KeyHash([low(first >> 32), low(first), low(second)])
    }

    /// Records that `key` occurs at `offset`, which is above all earlier ones. Returns false if the map is full.
    pub(super) fn insert(&mut self, key: &[u8], offset: u64) -> bool {
        let relative = u32::try_from(offset - self.first_offset).ok().filter(|_| self.offsets.len() < self.keys_max);
        relative.map(|relative| self.offsets.insert(self.hash(key), relative)).is_some()
    }

    /// Whether `key` occurs after `offset`.
    pub(super) fn supersedes(&self, key: &[u8], offset: u64) -> bool {
        self.offsets.get(&self.hash(key)).is_some_and(|latest| self.first_offset + u64::from(*latest) > offset)
    }
}
