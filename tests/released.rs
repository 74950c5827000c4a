//! The Rust API as programs rely on it: the released examples, the names at the root, and the traits of its types.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use highwater::*;
use std::{fmt::Debug, fs};

/// Examples of the first release, each with the CRC-32C of its code. `cargo test` builds them, and CI runs them.
const RELEASED: &[(&str, u32)] = &[
    ("common/mod", 0x7b74_122a),
    ("consume", 0x60e6_05c4),
    ("embedded", 0x0761_ccda),
    ("embedded_actors", 0xde5d_9cfa),
    ("group", 0xc6a9_5ff9),
    ("listener", 0x1bd2_d5ad),
    ("produce", 0xd1c9_8baa),
    ("test_kit", 0xbb01_a0ec),
    ("three_nodes", 0xc490_f6c2),
];

#[test]
fn released_examples_are_not_adapted_to_changes() {
    for (name, released) in RELEASED {
        let text = fs::read_to_string(format!("{}/examples/{name}.rs", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let code: String = text.lines().map(str::trim).filter(|line| !line.starts_with("//")).collect();
        let advice = "it stands for users' programs: keep the API that it uses, and show new API in a new example";
        assert_eq!(crc32c::crc32c(code.as_bytes()), *released, "examples/{name}.rs has changed; {advice}");
    }
}

/// Types that a program can keep in a `#[derive(Debug)]` struct that threads share. The compiler checks them.
const _: () = {
    const fn shared<T: Debug + Send + Sync>() {}
    shared::<(Client, Admin, Producer, Receipt, Consumer, Worker, Job, client::consumer::Listening)>();
    shared::<(Record, RecordHeader, Delivery, Acked, Failure, NewTopic, NewQueue, Bytes)>();
    shared::<(AckLevel, Compression, Credit, OutOfRange, Position, TopicName, GroupName, NodeId)>();
    shared::<(client::Builder, client::producer::Builder, client::consumer::Builder)>();
    shared::<(node::Node, node::Builder, embed::LocalCluster)>();
};

/// Expects the compiler's warning for each type whose value a program drops unused; a missing one fails the lints.
macro_rules! dropped_values_are_warned_of {
    ($($kind:ty),*) => {$(
        #[expect(unused_must_use, reason = "the warning is what is tested")]
        const _: fn(fn() -> $kind) = |make| {
            make();
        };
    )*};
}
dropped_values_are_warned_of!(Admin, Producer, Receipt, Consumer, client::consumer::Listening);
dropped_values_are_warned_of!(client::Builder, client::producer::Builder, client::consumer::Builder, node::Builder);

#[cfg(feature = "testing")]
#[test]
fn an_unknown_topic_has_one_code_whatever_is_asked() {
    const NOPE: TopicName = TopicName::from_static("nope");
    testing::TestCluster::builder().nodes(1).run(async |cluster| {
        let admin = cluster.client().await.admin();
        let errors = [
            admin.describe_topic(&NOPE).await.unwrap_err(),
            admin.alter_topic(&NOPE, Vec::new(), 2).await.unwrap_err(),
            admin.list_offsets(&NOPE, Position::Latest).await.unwrap_err(),
            admin.delete_topic(&NOPE).await.unwrap_err(),
        ];
        assert_eq!(errors.map(|error| error.code()), [Some(client::Code::UnknownTopic); 4]);
    });
}

/// Programs match on a listener's kind without a wildcard, so a new variant would break them.
const _: fn(config::ListenerKind) = |kind| match kind {
    config::ListenerKind::Native | config::ListenerKind::Http | config::ListenerKind::Kafka => {}
};
