//! The Rust API as programs rely on it: the released programs, the names at the root, and the traits of its types.

use highwater::*;
use std::{fmt::Debug, fs};

/// The files in `released/programs/`, which are the examples as they were released, each with its CRC-32C.
const RELEASED: &[(&str, u32)] = &[
    ("common/mod.rs", 0x1ca8_4f61),
    ("connect.rs", 0xe227_1907),
    ("consume.rs", 0x2c35_15d8),
    ("embedded.rs", 0x54c2_d792),
    ("embedded_actors.rs", 0xbf80_6678),
    ("group.rs", 0x51d7_a302),
    ("listener.rs", 0xae46_143a),
    ("produce.rs", 0x2b3a_af42),
    ("service.rs", 0xcb90_b258),
    ("test_kit.rs", 0x74af_b1f6),
    ("three_nodes.rs", 0x3bb1_1113),
    ("worker.rs", 0xe29a_70e6),
];

#[test]
fn example_programs_frozen_for_api_compatibility_still_match_their_checksums() {
    for (file, checksum) in RELEASED {
        let path = format!("tests/released/programs/{file}");
        let content = fs::read(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let advice = "it represents users' programs: restore it, and keep the API that it uses working";
        assert_eq!(crc32c::crc32c(&content), *checksum, "{path} has changed; {advice}");
    }
}

/// Types that a program can keep in a `#[derive(Debug)]` struct that threads share. The compiler checks them.
const _: () = {
    const fn assert_shareable<T: Debug + Send + Sync>() {}
    assert_shareable::<(Client, Admin, Producer, Receipt, Consumer, Worker, Job, client::consumer::Listening)>();
    assert_shareable::<(Record, RecordHeader, Delivery, Acked, Failure, NewTopic, NewQueue, Bytes)>();
    assert_shareable::<(AckLevel, Compression, Credit, OutOfRange, Position, TopicName, GroupName, NodeId)>();
    assert_shareable::<(client::Builder, client::producer::Builder, client::consumer::Builder)>();
    assert_shareable::<(node::Node, node::Builder, embed::LocalCluster)>();
};

/// Expects the compiler's warning for each type whose value a program drops unused; a missing one fails the lints.
macro_rules! assert_must_use {
    ($($kind:ty),*) => {$(
        #[expect(unused_must_use, reason = "the warning is what is tested")]
        const _: fn(fn() -> $kind) = |create| {
            create();
        };
    )*};
}
assert_must_use!(Admin, Producer, Receipt, Consumer, client::consumer::Listening);
assert_must_use!(client::Builder, client::producer::Builder, client::consumer::Builder, node::Builder);

#[cfg(feature = "testing")]
#[test]
fn admin_requests_for_an_unknown_topic_all_fail_with_the_same_error_code() {
    const MISSING: TopicName = TopicName::from_static("missing");
    testing::TestCluster::builder().nodes(1).run(async |cluster| {
        let admin = cluster.client().await.admin();
        let errors = [
            admin.describe_topic(&MISSING).await.unwrap_err(),
            admin.alter_topic(&MISSING, Vec::new(), 2).await.unwrap_err(),
            admin.list_offsets(&MISSING, Position::Latest).await.unwrap_err(),
            admin.delete_topic(&MISSING).await.unwrap_err(),
        ];
        assert_eq!(errors.map(|error| error.code()), [Some(client::Code::UnknownTopic); 4]);
    });
}

/// Programs match on a listener's kind without a wildcard, so a new variant would break them.
const _: fn(config::ListenerKind) = |kind| match kind {
    config::ListenerKind::Native | config::ListenerKind::Http | config::ListenerKind::Kafka => {}
};

/// Rustdoc omits conversions into integers, so the snapshot in `tests/api` does not have them.
const _: () = {
    use types::security::*;

    const fn assert_from<Source, Target: From<Source>>() {}
    assert_from::<client::Code, u16>();
    assert_from::<client::ErrorCode, u16>();
    assert_from::<config::RetentionLimit, i64>();
    assert_from::<Effect, u8>();
    assert_from::<Operation, u8>();
    assert_from::<PatternFilter, u8>();
    assert_from::<PatternType, u8>();
    assert_from::<QuotaKind, u8>();
    assert_from::<ResourceType, u8>();
    assert_from::<ScramMechanism, u8>();
    assert_from::<SecurityMode, u8>();
};
