//! The mapping of keys to partitions. It equals Kafka's default partitioner, so that Highwater's and Kafka's producers
//! can share a topic and keep the order of each key's records.

/// Returns the partition for records with this key, in a topic that has `partitions` partitions.
///
/// # Panics
/// When there are no partitions: a topic has at least one.
pub fn partition_of_key(key: &[u8], partitions: u32) -> u32 {
    assert!(partitions > 0, "a topic has at least one partition");
    (murmur2(key) & 0x7fff_ffff) % partitions
}

/// MurmurHash2, 32 bits, with Kafka's seed.
pub fn murmur2(bytes: &[u8]) -> u32 {
    const MURMUR2_SEED: u32 = 0x9747_b28c;
    const MURMUR2_MULTIPLIER: u32 = 0x5bd1_e995;
    // Kafka's own code hashes the length as an i32: a key never comes near 2^32.
    let mut hash = MURMUR2_SEED ^ u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let (words, tail) = bytes.as_chunks::<4>();

    for word in words {
        let mut k = u32::from_le_bytes(*word).wrapping_mul(MURMUR2_MULTIPLIER);
        k ^= k >> 24;
        hash = hash.wrapping_mul(MURMUR2_MULTIPLIER) ^ k.wrapping_mul(MURMUR2_MULTIPLIER);
    }
    if !tail.is_empty() {
        for (i, byte) in tail.iter().enumerate() {
            hash ^= u32::from(*byte) << (8 * i);
        }
        hash = hash.wrapping_mul(MURMUR2_MULTIPLIER);
    }

    hash ^= hash >> 13;
    hash = hash.wrapping_mul(MURMUR2_MULTIPLIER);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn murmur2_matches_kafka_test_vectors() {
        // The vectors of Kafka's own UtilsTest.testMurmur2.
        for (key, expected) in [
            ("21", -973_932_308i32),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(key.as_bytes()).cast_signed(), expected, "{key}");
        }
    }

    #[test]
    fn partitioner_maps_every_key_to_an_existing_partition() {
        for n in [1, 2, 3, 12, 1000] {
            assert!((0u32..500).all(|key| partition_of_key(&key.to_be_bytes(), n) < n));
        }
        assert!(partition_of_key(b"", 12) < 12);
    }
}
