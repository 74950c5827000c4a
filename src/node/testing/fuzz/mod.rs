//! Fuzz targets of the broker: frames, batches and config. Those for state machines are in `machines`, broker-to-broker
//! requests in `services`. See [`highwater_raft::testing::fuzz`].

#[cfg(feature = "archive")]
mod archive;
mod filter;
mod login;
mod machines;
mod services;

pub use highwater_raft::testing::fuzz::{Input, Target};

use bytes::{Bytes, BytesMut};
use highwater_broker::config::Config;
#[cfg(feature = "amqp")]
use highwater_gateway::amqp::{message, protocol};
use highwater_gateway::kafka;
#[cfg(feature = "rocketmq")]
use highwater_gateway::rocketmq::{grpc, remoting};
use highwater_protocol::{
    api::{self, Kind, Message},
    batch::{self, Batch, Builder, Compression, HEADER_LEN, Producer, Record, RecordHeader},
    limits,
    types::{AckLevel, GroupName, NodeId, ProducerId, TopicId},
    wire::{self, Frame, Header},
};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Returns all fuzz targets, of this crate and of the Raft crate.
pub fn targets() -> Vec<Target> {
    let own = [
        Target { name: "wire_frame", run: wire_frame, seeds: wire_seeds, allocates_max: 256 * KIB },
        // The limit covers a batch's decompressed records, in a buffer that grows by doubling.
        Target { name: "record_batch", run: record_batch, seeds: batch_seeds, allocates_max: 160 * MIB },
        Target { name: "kafka_request", run: kafka::fuzz::fuzz_request, seeds: kafka::fuzz::seeds, allocates_max: MIB },
        Target { name: "config", run: config, seeds: config_seeds, allocates_max: MIB },
        filter::TARGET,
        #[cfg(feature = "archive")]
        archive::TARGET,
        // The limit covers the buffers of an LZ4 frame with the largest blocks.
        #[cfg(feature = "rocketmq")]
        Target {
            name: "rocketmq_frame",
            run: remoting::fuzz::run,
            seeds: remoting::fuzz::seeds,
            allocates_max: 32 * MIB,
        },
        #[cfg(feature = "rocketmq")]
        Target { name: "rocketmq_grpc", run: grpc::fuzz::decode, seeds: grpc::fuzz::seeds, allocates_max: 32 * MIB },
        #[cfg(feature = "amqp")]
        Target {
            name: "amqp_frame",
            run: protocol::fuzz::frame,
            seeds: protocol::fuzz::frame_seeds,
            allocates_max: 256 * KIB,
        },
        // The limit covers the messages that a script sends without credit.
        #[cfg(feature = "amqp")]
        Target {
            name: "amqp_connection",
            run: protocol::fuzz::connection,
            seeds: protocol::fuzz::connection_seeds,
            allocates_max: 2 * MIB,
        },
        #[cfg(feature = "amqp")]
        Target { name: "amqp_message", run: message::fuzz::run, seeds: message::fuzz::seeds, allocates_max: 256 * KIB },
    ];
    own.into_iter()
        .chain(login::TARGETS)
        .chain(machines::TARGETS.iter().copied())
        .chain([services::TARGET])
        .chain(raft_targets())
        .collect()
}

fn raft_targets() -> impl Iterator<Item = Target> {
    highwater_raft::testing::fuzz::TARGETS.iter().copied()
}

/// Returns the target of this name.
///
/// # Panics
/// If no target has this name.
pub fn target(name: &str) -> Target {
    targets().into_iter().find(|target| target.name == name).unwrap_or_else(|| panic!("no fuzz target {name}"))
}

/// Fuzzes a frame from a client or node. Checks that a decoded frame round-trips, that its body is the bytes after the
/// encoded message, and that a length above the limits is rejected before any allocation.
pub fn wire_frame(data: &[u8]) {
    if let Ok(header) = Header::decode(data) {
        assert!(
            header.message_len <= limits::FRAME_MESSAGE_BYTES_MAX && header.body_len <= limits::FRAME_BODY_BYTES_MAX
        );
        let rest = Bytes::copy_from_slice(&data[wire::HEADER_LEN..]);
        if let Ok(frame) = Frame::decode(header, rest.clone()) {
            assert_eq!(frame.body(), rest.slice(header.message_len as usize..));
            assert_eq!(round_trip_frame(&frame), frame);
        }
    }

    // The input is also decoded as a bare message, so that wrong lengths in a header do not keep the fuzzer out.
    let mut input = Input::new(data);
    let kind = Kind::ALL[input.below(Kind::ALL.len())];
    if let Ok(message) = Message::decode(kind, input.rest()) {
        let mut encoded = BytesMut::new();
        message.encode(&mut encoded);
        assert_eq!(Message::decode(kind, &encoded).as_ref(), Ok(&message));
    }
}

fn round_trip_frame(frame: &Frame) -> Frame {
    let encoded = frame.encode_without_body();
    let header = Header::decode(&encoded).expect("an encoded header should decode");
    let rest = [&encoded[wire::HEADER_LEN..], &frame.body()].concat();
    Frame::decode(header, rest.into()).expect("an encoded frame should decode")
}

fn wire_seeds() -> Vec<Vec<u8>> {
    // These seeds are bare messages: the index of the kind, then the encoded message.
    let bare_message = |message: Message| {
        let mut encoded = BytesMut::new();
        message.encode(&mut encoded);
        let kind = Kind::ALL.iter().position(|kind| *kind == message.kind()).unwrap_or_default();
        [&[u8::try_from(kind).unwrap_or_default()], &encoded[..]].concat()
    };
    let produce = api::Produce { topic: TopicId([7; 16]), partition: 3, ack: AckLevel::Leader, timeout_ms: 500 };
    let group: GroupName = "billing".parse().expect("valid consumer group name");
    let found = api::GroupFound { node: Some(NodeId(2)), address: "host:7420".into() };
    let frame = Frame::new(7, produce.clone()).with_body(vec![Bytes::from_static(b"body")]);
    let frame = [frame.encode_without_body(), frame.body()].concat();
    vec![frame, bare_message(produce.into()), bare_message(api::FindGroup { group }.into()), bare_message(found.into())]
}

/// Fuzzes a producer's batches. Checks that accepted batches are consecutive slices of the input, that reading records
/// stays within the limits, that records round-trip, and that changing a batch's producer or position keeps its
/// records.
pub fn record_batch(data: &[u8]) {
    let mut input = Input::new(data);
    let mut bytes = match input.u8() % 4 {
        0 => input.rest().to_vec(),
        1 => fix_up_header(input.rest().to_vec()),
        // A valid header with a compression codec, followed by arbitrary bytes for the decompressor.
        choice => {
            let codec = [Compression::Lz4, Compression::Zstd][usize::from(choice) % 2];
            let count = u32::from(input.u16()).max(1);
            let base_timestamp = input.u8();
            let header = batch_header(codec, count.cast_signed(), base_timestamp);
            fix_up_header([&header[..], input.rest()].concat())
        }
    };

    let mut remaining = bytes.len();
    for batch in batch::split(std::mem::take(&mut bytes).into()) {
        let Ok(batch) = batch else { return };
        remaining = remaining.checked_sub(batch.bytes().len()).expect("batches should lie within the input");
        check_batch(&batch);
    }
    assert_eq!(remaining, 0, "trailing bytes should be reported as an invalid batch");
}

fn check_batch(batch: &Batch) {
    assert_eq!(Batch::trusted(batch.bytes().clone()).as_ref(), Ok(batch));
    let produced = batch.check_produced().is_ok();

    let mut records = Vec::new();
    let mut bytes = 0;
    for record in batch.records() {
        let Ok(record) = record else {
            records.clear();
            break;
        };
        let fields = [&record.key, &record.value].into_iter().flatten().map(Bytes::len).sum::<usize>();
        bytes += fields + record.headers.iter().map(|header| header.name.len()).sum::<usize>();
        records.push(record);
    }
    assert!(bytes <= limits::STORED_RECORDS_BYTES_MAX as usize && records.len() <= batch.count() as usize);

    let producer = Producer { id: ProducerId(9), epoch: 2, sequence: 77 };
    let with_producer = batch.with_producer(producer);
    assert_eq!(with_producer.producer(), Some(producer));
    assert_eq!(Batch::parse(with_producer.bytes().clone()).as_ref(), Ok(&with_producer));

    let (prefix, rest) = batch::patch_offset_and_epoch(batch.bytes(), 1 << 40, 5);
    let placed = Batch::parse([prefix, rest].concat().into()).expect("the checksum should not cover offset and epoch");
    assert_eq!((placed.header().base_offset, placed.header().partition_leader_epoch), (1 << 40, 5));

    if produced && !records.is_empty() && bytes < 64 * KIB {
        let base = batch.header().base_offset.max(0).unsigned_abs();
        let built = rebuild_batch(&records, batch);
        let placed = built.records().map(|record| record.expect("a rebuilt record should decode"));
        let placed = placed.map(|record| Record { offset: record.offset + base, ..record });
        assert!(placed.eq(records), "records should round-trip");
    }
}

fn rebuild_batch(records: &[Record], batch: &Batch) -> Batch {
    let mut builder = Builder::new(batch.header().compression().unwrap_or_default());
    builder.producer(batch.producer());
    for Record { timestamp, key, value, headers, .. } in records {
        builder
            .push(*timestamp, key.as_deref(), value.as_deref(), headers)
            .expect("the record should be within the limits");
    }
    builder.build().expect("the batch should be within the limits")
}

fn batch_header(codec: Compression, count: i32, base_timestamp: u8) -> [u8; HEADER_LEN] {
    batch::Header {
        base_offset: 0,
        batch_length: 0,
        partition_leader_epoch: -1,
        magic: 2,
        crc: 0,
        attributes: codec.id().into(),
        last_offset_delta: count - 1,
        base_timestamp: i64::from(base_timestamp),
        max_timestamp: 9,
        producer_id: -1,
        producer_epoch: -1,
        base_sequence: -1,
        records_count: count,
    }
    .to_bytes()
}

/// Corrects the length, format version and checksum of a batch.
fn fix_up_header(mut bytes: Vec<u8>) -> Vec<u8> {
    const CRC_START: usize = 21;
    if bytes.len() >= HEADER_LEN {
        let len = u32::try_from(bytes.len() - 12).unwrap_or(u32::MAX);
        bytes[8..12].copy_from_slice(&len.to_be_bytes());
        bytes[16] = 2;
        let crc = crc32c::crc32c(&bytes[CRC_START..]).to_be_bytes();
        bytes[17..21].copy_from_slice(&crc);
    }
    bytes
}

fn batch_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for codec in Compression::ALL {
        let mut builder = Builder::new(codec);
        let headers = [RecordHeader::new("trace", "a"), RecordHeader { name: "none".into(), value: None }];
        for (n, key) in [Some(&b"key"[..]), None, Some(b"")].into_iter().enumerate() {
            let value = format!("value value value value {n}");
            builder
                .push(1_000, key, Some(value.as_bytes()), &headers[..n])
                .expect("the record should be within the limits");
        }
        builder.producer(Some(Producer { id: ProducerId(7), epoch: 0, sequence: 3 }));
        let batch = builder.build().expect("the batch should be within the limits").into_bytes();

        seeds.push([&[0], &batch[..]].concat());
        seeds.push([&[0], &batch[..], &batch].concat());
        seeds.push([&[1], &batch[..]].concat());

        let mode = match codec {
            Compression::None => continue,
            Compression::Lz4 => 2,
            Compression::Zstd => 3,
        };
        seeds.push([&[mode, 3, 0, 1], &batch[HEADER_LEN..]].concat());
    }
    seeds
}

/// Fuzzes config parsing. Checks that a config round-trips, and that each problem has a valid line number and a
/// one-line message.
pub fn config(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else { return };
    match Config::parse(text, "node.toml") {
        Ok(config) => assert_eq!(Config::parse(&config.to_toml(), "again").as_ref(), Ok(&config)),
        Err(problems) => {
            assert!(!problems.0.is_empty());
            let lines = 1..=1 + text.lines().count();
            for problem in &problems.0 {
                let line = problem.line.expect("a problem in parsed text should have a line number");
                assert!(lines.contains(&line), "{problem}");
                assert!(!problem.message.is_empty() && !problem.message.contains('\n'), "{problem}");
            }
        }
    }
}

fn config_seeds() -> Vec<Vec<u8>> {
    let sections = include_str!("config.toml");
    let plain: String = sections
        .lines()
        .filter(|line| !line.starts_with('#'))
        .fold(String::new(), |out, line| out + line.split(" #").next().unwrap_or_default().trim_end() + "\n");
    let broken = "[node]\nid = 0\ndata_dirr = \"x\"\n[cluster]\nseeds = [{ id = 1, peer = \"a\" }]\n";
    let duplicate_port = "[[listener]]\nkind = \"native\"\nbind = \"0.0.0.0:7420\"\n[[listener]]\nkind = \"http\"\nbind = \"127.0.0.1:7420\"\n";
    vec![plain.into(), Config::local(2, 3).to_toml().into(), broken.into(), duplicate_port.into()]
}
