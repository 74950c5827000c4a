//! The fuzz target for the decoders of everything in the bucket. Its seeds follow `docs/reference/archive-format.md`.

use super::{KIB, Target};
use highwater_broker::{partition::machine::compaction::TimedBatch, queue::machine::QueueCursor};
use highwater_protocol::{
    api::Binary,
    batch::{Builder, Compression},
    types::{TopicId, TopicPartition, encode},
};
use serde::Serialize;
use std::collections::BTreeMap;

// The limit covers what serde reserves for nested arrays that claim a great length.
pub(super) const TARGET: Target =
    Target { name: "archive_object", run: highwater_archive::fuzz, seeds, allocates_max: 4_096 * KIB };

const PARTITION: TopicPartition = TopicPartition { topic: TopicId([7; 16]), partition: 3 };

#[derive(Serialize)]
struct Footer {
    b: [(u64, u64, i64, u64); 2],
    a: [(i64, u64, u64); 1],
}

#[derive(Serialize)]
struct Slice {
    p: TopicPartition,
    t: u64,
    o: (u64, u64),
    b: Binary,
}

#[derive(Serialize)]
struct Entry {
    k: BTreeMap<&'static str, TopicPartition>,
    t: u64,
    b: Binary,
}

#[derive(Serialize)]
struct Queues {
    e: u64,
    c: [(u64, QueueCursor); 1],
}

#[derive(Serialize)]
struct Topic {
    n: &'static str,
    i: TopicId,
    p: u32,
    r: u32,
    s: [(&'static str, &'static str); 1],
}

fn seeds() -> Vec<Vec<u8>> {
    let name = format!("{:016x}/topics/{}/3/{:020}-{:020}-2-{:016x}", 7, PARTITION.topic, 0, 1_000, 9);
    // A footer of four bytes, the salt, the id of no key, the footer's length, the version and the magic.
    let trailer = [&[0; 4 + 16 + 8][..], &4_u32.to_be_bytes(), &[1], b"HWAR"].concat();
    let footer = encode(&Footer { b: [(100, 64, 9, 5), (1_000, 127, 9, 6)], a: [(7, 10, 20)] });
    let queues = encode(&Queues { e: 1, c: [(64, QueueCursor::default())] });
    let topic = Topic { n: "orders", i: PARTITION.topic, p: 4, r: 3, s: [("remote.storage.enable", "true")] };

    vec![
        name.into(),
        trailer,
        footer.into(),
        manifest("t", &encode(&BTreeMap::from([("e", 9_u8)]))),
        manifest("q", &queues),
        // The target decodes each value in every way, whatever its key.
        manifest("o", &encode(&BTreeMap::from([("t", [topic])]))),
        block(),
        encode(&[Slice { p: PARTITION, t: 2, o: (0, 1), b: Binary(block()) }]).into(),
        encode(&[(PARTITION, PARTITION, 100_u64)]).into(),
    ]
}

fn manifest(key: &'static str, value: &[u8]) -> Vec<u8> {
    let entry = Entry { k: BTreeMap::from([(key, PARTITION)]), t: 2, b: Binary(value.into()) };
    encode(&BTreeMap::from([("e", [entry])])).into()
}

fn block() -> Vec<u8> {
    let mut builder = Builder::new(Compression::None);
    builder.push(1_000, Some(b"key"), Some(b"value"), &[]).expect("the record should be within the limits");
    let batch = builder.build().expect("the batch should be within the limits");

    let mut block = Vec::new();
    TimedBatch { batch, appended_ms: 1_000, compacted_ms: None }.encode(&mut block);
    block
}
