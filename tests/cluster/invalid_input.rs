//! Malformed frames and invalid requests, which a node must reject and survive.

use crate::support::{self, Cluster, RawConnection, topic};
use bytes::{BufMut as _, Bytes, BytesMut};
use highwater::{
    api::{self, Code, FetchPartition, Kind, ListOffsets, Message, OffsetQuery, Refused},
    batch::{Builder, Compression},
    types::{AckLevel, TopicId},
    wire::{self, Frame, FrameError, HEADER_LEN},
};
use std::{fs, net::SocketAddr, path::Path, time::Duration};

/// Allowed growth of the node's memory over all kinds of bad input together.
const RSS_GROWTH_MAX_KIB: u64 = 48 << 10;
/// Further rounds of the same input. A leak grows with them, and the fluctuation of a busy host does not.
const FURTHER_ROUNDS: u64 = 8;
/// Allowed mean growth in those rounds: buffers and pools have reached their full size, so further growth is a leak.
const RSS_ROUND_GROWTH_MAX_KIB: u64 = 1 << 10;

/// A frame of each kind, as the golden files have it.
fn golden_frames() -> Vec<(String, Vec<u8>)> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/wire");
    let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    let bytes = |text: &str| {
        let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(16)).collect();
        digits.chunks(2).map(|pair| u8::try_from(pair[0] * 16 + pair[1]).unwrap()).collect::<Vec<u8>>()
    };
    files
        .iter()
        .map(|file| (file.file_stem().unwrap().to_string_lossy().into(), bytes(&fs::read_to_string(file).unwrap())))
        .collect()
}

/// A connection on which any bytes can be sent.
struct RawEndpoint {
    endpoint: quinn::Endpoint,
    address: SocketAddr,
}

impl RawEndpoint {
    fn new(cluster: &Cluster) -> Self {
        let mut endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
        endpoint.set_default_client_config(
            wire::quic::client_config(cluster.tls(), wire::quic::NetworkPath::Loopback).unwrap(),
        );
        Self { endpoint, address: cluster.node(1).native }
    }

    /// Opens a connection and completes the Hello handshake.
    async fn connect(&self) -> quinn::Connection {
        let connection = self.endpoint.connect(self.address, "127.0.0.1").unwrap().await.unwrap();
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        let hello = api::Hello { version_min: 1, version_max: 1, client_name: "test".into() };
        send.write_all(&Frame::new(0, hello).encode_without_body()).await.unwrap();
        let mut welcome = [0; HEADER_LEN];
        receive.read_exact(&mut welcome).await.unwrap();
        connection
    }

    /// Sends bytes and finishes the stream; returns the node's reason for closing the connection, or `None` if it stays
    /// open.
    async fn close_reason_after(&self, bytes: &[u8]) -> Option<String> {
        let mut closed = self.close_after(bytes).await;
        // A node forgets a closed connection after three probe timeouts. A client that a busy host has delayed for
        // longer gets a stateless reset, which hides the reason.
        if closed == Some(quinn::ConnectionError::Reset) {
            closed = self.close_after(bytes).await;
        }
        match closed? {
            quinn::ConnectionError::ApplicationClosed(close) => Some(String::from_utf8_lossy(&close.reason).into()),
            other => panic!("{other:?}"),
        }
    }

    async fn close_after(&self, bytes: &[u8]) -> Option<quinn::ConnectionError> {
        let connection = self.connect().await;
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        let _ = send.write_all(bytes).await;
        let _ = send.finish();
        let rest = receive.read_to_end(1 << 20);
        let result = tokio::time::timeout(Duration::from_secs(30), rest).await.expect("no response or close in time");

        // A connection's close arrives before or with the end of its streams.
        let closed = connection.close_reason();
        assert!(result.is_ok() || closed.is_some(), "{result:?}");
        closed
    }
}

fn encode_header(version: u8, kind: u8, head_len: u32, body_len: u32) -> Vec<u8> {
    let mut header = BytesMut::new();
    header.put_u8(version);
    header.put_u8(kind);
    header.put_u16(0);
    header.put_u32(7);
    header.put_u32(head_len);
    header.put_u32(body_len);
    header.to_vec()
}

/// Encodes a frame with any serialisable value as its message.
fn encode_frame(kind: Kind, head: &impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    head.serialize(&mut rmp_serde::Serializer::new(&mut bytes).with_struct_map()).unwrap();
    [encode_header(1, kind as u8, u32::try_from(bytes.len()).unwrap(), 0), bytes].concat()
}

#[derive(serde::Serialize)]
struct UncheckedTopic {
    n: String,
    p: i64,
    r: u32,
}

#[derive(serde::Serialize)]
struct UncheckedFetch {
    p: [UncheckedPosition; 1],
}

#[derive(serde::Serialize)]
struct UncheckedPosition {
    t: TopicId,
    o: i64,
}

fn assert_closed_with(case: &str, reason: Option<String>, expected: &str) {
    let reason = reason.unwrap_or_else(|| panic!("{case}: expected a close with {expected:?}, still open"));
    assert!(reason.contains(expected), "{case}: {reason:?} does not contain {expected:?}");
}

async fn send_malformed_frames(raw: &RawEndpoint) -> usize {
    let mut sent = 0;
    for (name, frame) in golden_frames() {
        // Reset the stream after each prefix of the frame: the connection's other streams keep working.
        let connection = raw.connect().await;
        for cut in 0..frame.len() {
            let (mut send, _receive) = connection.open_bi().await.unwrap();
            send.write_all(&frame[..cut]).await.unwrap();
            let _ = send.reset(0u8.into());
            sent += 1;
        }

        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        send.write_all(&Frame::new(9, api::Metadata::default()).encode_without_body()).await.unwrap();
        let mut response = [0; HEADER_LEN];
        receive
            .read_exact(&mut response)
            .await
            .unwrap_or_else(|error| panic!("{name}: {error}: {:?}", connection.close_reason()));
        connection.close(0u8.into(), b"");

        // Finish the stream within the frame: the node closes the connection with a reason.
        let body = frame.len().saturating_sub(HEADER_LEN);
        for cut in [1, 2, 8, HEADER_LEN - 1, HEADER_LEN + body / 2, frame.len() - 1]
            .into_iter()
            .filter(|cut| *cut < frame.len())
        {
            assert_closed_with(
                &format!("{name} cut at {cut}"),
                raw.close_reason_after(&frame[..cut]).await,
                "frame is truncated",
            );
            sent += 1;
        }

        for (part, at) in [("message", 8), ("body", 12)] {
            let mut long = frame.clone();
            long[at..at + 4].copy_from_slice(&(1u32 << 31).to_be_bytes());
            let expected = format!("frame {part} is too large: 2147483648 bytes");
            assert_closed_with(&format!("{name}, long {part}"), raw.close_reason_after(&long).await, &expected);
            sent += 1;
        }

        let other = [&[9], &frame[1..]].concat();
        assert_closed_with(&name, raw.close_reason_after(&other).await, "unsupported frame version 9: expected 1");
        // A valid frame kind with an undecodable message.
        let garbage: Vec<u8> = (0..64u32).map(|n| u8::try_from(n * 167 % 251).unwrap()).collect();
        let garbage = [encode_header(1, frame[1], 64, 0), garbage].concat();
        assert_closed_with(&name, raw.close_reason_after(&garbage).await, "failed to decode");
        sent += 2;
    }

    for kind in [0, 99, 255] {
        assert_closed_with(
            "kind",
            raw.close_reason_after(&encode_header(1, kind, 0, 0)).await,
            &format!("unknown frame kind {kind}"),
        );
        sent += 1;
    }
    sent
}

async fn send_invalid_topics(raw: &RawEndpoint, cluster: &Cluster) {
    for (name, expected) in
        [("a/b", "/"), ("..", ".."), ("", "must not be empty"), (&"x".repeat(300), "249"), ("sp ace", " ")]
    {
        for (kind, partitions) in [(Kind::CreateTopic, 1), (Kind::DeleteTopic, 0)] {
            let bytes = encode_frame(kind, &UncheckedTopic { n: name.into(), p: partitions, r: 1 });
            assert_closed_with(&format!("{name:?}"), raw.close_reason_after(&bytes).await, expected);
        }
        let output = cluster.try_run(&["topic", "create", name]);
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{name:?}: {error}");
        assert!(error.contains(expected), "{name:?}: {error}");
    }

    // A negative partition count does not decode.
    assert_closed_with(
        "partitions",
        raw.close_reason_after(&encode_frame(Kind::CreateTopic, &UncheckedTopic { n: "x".into(), p: -1, r: 1 })).await,
        "failed to decode",
    );

    let mut connection = cluster.connect_raw(1).await;
    for (partitions, replicas) in [(1_000_000, 1), (1, 100)] {
        let create = api::CreateTopic {
            name: topic("big"),
            id: None,
            partitions,
            replication_factor: replicas,
            settings: Vec::new(),
        };
        assert_rejected(connection.request(Frame::new(1, create)).await, Code::BadSetting);
    }
}

fn assert_rejected(frame: Frame, expected: Code) -> Refused {
    let Message::Refused(rejection) = frame.message else { panic!("{:?} instead of {expected:?}", frame.message) };
    assert_eq!(rejection.code, expected, "{rejection:?}");
    assert!(!rejection.message.is_empty());
    rejection
}

async fn send_invalid_offsets(raw: &RawEndpoint, connection: &mut RawConnection, id: TopicId) {
    // A negative offset does not decode.
    let position = UncheckedPosition { t: id, o: 0 };
    assert_eq!(raw.close_reason_after(&encode_frame(Kind::Fetch, &UncheckedFetch { p: [position] })).await, None);
    for kind in [Kind::Fetch, Kind::Subscribe] {
        let below = encode_frame(kind, &UncheckedFetch { p: [UncheckedPosition { t: id, o: -1 }] });
        assert_closed_with(
            "offset -1",
            raw.close_reason_after(&below).await,
            &format!("failed to decode {kind:?} message: invalid value: integer `-1`"),
        );
    }

    let fetch = |topic, partition, offset| api::Fetch {
        wait_ms_max: 100,
        partitions: vec![FetchPartition { topic, partition, offset, bytes_max: 0, from_follower: false }],
        ..api::Fetch::default()
    };
    let unknown_topic = TopicId(*b"no such topic id");
    for (topic, partition, offset, code) in [
        (id, 0, u64::MAX, Code::NotReady),
        (id, 0, 1 << 63, Code::NotReady),
        (id, 0, 100_000, Code::NotReady),
        (id, 7, 0, Code::UnknownPartition),
        (id, u32::MAX, 0, Code::UnknownPartition),
        (unknown_topic, 0, 0, Code::UnknownTopic),
    ] {
        let response = connection.request(Frame::new(1, fetch(topic, partition, offset))).await;
        let Message::Fetched(fetched) = response.message else { panic!("{response:?}") };
        let rejection = fetched.partitions[0].error.as_ref().unwrap();
        assert_eq!(rejection.code, code, "{rejection:?}");

        let query = OffsetQuery { topic, partition, position: highwater::types::Position::Latest };
        let response = connection.request(Frame::new(2, ListOffsets { partitions: vec![query] })).await;
        let Message::ListedOffsets(listed) = response.message else { panic!("{response:?}") };
        let expected = listed.partitions[0].error.as_ref().map(|rejection| rejection.code);
        assert_eq!(expected, Some(code).filter(|code| *code != Code::NotReady));
        let end = listed.partitions[0].offset;

        if code == Code::NotReady {
            // A leader finds out whether the offset really does not exist when it is queried for that offset.
            let query = OffsetQuery { topic, partition, position: highwater::types::Position::Offset(offset) };
            let response = connection.request(Frame::new(3, ListOffsets { partitions: vec![query] })).await;
            let Message::ListedOffsets(listed) = response.message else { panic!("{response:?}") };
            let rejection = listed.partitions[0].error.as_ref().unwrap();
            assert_eq!((rejection.code, listed.partitions[0].offset), (Code::OffsetOutOfRange, end), "{rejection:?}");
            let expected = format!("offset {offset} is above the high watermark");
            assert!(rejection.message.contains(&expected), "{rejection:?}");
        }
    }

    // Response frames are not valid requests.
    for (name, frame) in golden_frames() {
        let kind = Kind::from_u8(frame[1]).unwrap();
        if matches!(kind, Kind::Welcome | Kind::Produced | Kind::Fetched | Kind::Refused | Kind::Done) {
            let rest = Bytes::copy_from_slice(&frame[HEADER_LEN..]);
            let header = wire::Header::decode(&frame).unwrap_or_else(|error: FrameError| panic!("{name}: {error}"));
            let frame = Frame { body: Vec::new(), ..Frame::decode(header, rest).unwrap() };
            assert_rejected(connection.request(frame).await, Code::BadRequest);
        }
    }
}

fn encode_batch(values: usize) -> Vec<u8> {
    let mut builder = Builder::new(Compression::None);
    (0..values).for_each(|_| builder.push(1, Some(b"key"), Some(&[b'v'; 100]), &[]).unwrap());
    builder.build().unwrap().bytes().to_vec()
}

/// Recomputes a batch's checksum, which covers all bytes after it.
fn fix_checksum(mut batch: Vec<u8>) -> Vec<u8> {
    let crc = crc32c::crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    batch
}

async fn send_invalid_batches(connection: &mut RawConnection, id: TopicId) {
    let produce = |body: Vec<u8>| {
        let produce = api::Produce { topic: id, partition: 0, ack: AckLevel::Quorum, timeout_ms: 10_000 };
        Frame::new(1, produce).with_body(vec![body.into()])
    };
    let patched = |at: usize, bytes: &[u8]| {
        let mut batch = encode_batch(3);
        batch[at..at + bytes.len()].copy_from_slice(bytes);
        batch
    };
    let large = {
        let mut large = encode_batch(3);
        large.resize((1 << 20) + 100, 0);
        let length = u32::try_from(large.len() - 12).unwrap();
        large[8..12].copy_from_slice(&length.to_be_bytes());
        fix_checksum(large)
    };

    for (case, body, code) in [
        ("oversized", large, Code::BatchTooLarge),
        ("wrong checksum", patched(80, b"x"), Code::BadBatch),
        ("wrong count", fix_checksum(patched(57, &2u32.to_be_bytes())), Code::BadBatch),
        ("no records", fix_checksum(patched(57, &0u32.to_be_bytes())), Code::BadBatch),
        ("count of 2^31", fix_checksum(patched(57, &(1u32 << 31).to_be_bytes())), Code::BadBatch),
        ("wrong magic", patched(16, &[1]), Code::BadBatch),
        ("length below the header", patched(8, &3u32.to_be_bytes()), Code::BadBatch),
        ("length above the body", patched(8, &100_000u32.to_be_bytes()), Code::BadBatch),
        ("length of 2^31 - 1", patched(8, &i32::MAX.to_be_bytes()), Code::BatchTooLarge),
        // The field is signed, so this length is negative.
        ("length of 2^31", patched(8, &(1u32 << 31).to_be_bytes()), Code::BadBatch),
        ("cut", encode_batch(3)[..100].to_vec(), Code::BadBatch),
        ("cut in the header", encode_batch(3)[..20].to_vec(), Code::BadBatch),
        ("garbage", vec![0xa5; 500], Code::BadBatch),
        ("nothing", Vec::new(), Code::BadRequest),
    ] {
        let response = connection.request(produce(body)).await;
        eprintln!("batch, {case}: {code:?} expected");
        let rejection = assert_rejected(response, code);
        eprintln!("  {}", rejection.message);
    }

    let valid = connection.request(produce(encode_batch(3))).await;
    assert!(matches!(valid.message, Message::Produced(_)), "{:?}", valid.message);
}

/// Sends all kinds of invalid input; returns the number of malformed frames.
async fn send_all_invalid_input(raw: &RawEndpoint, cluster: &Cluster, id: TopicId) -> usize {
    let sent = send_malformed_frames(raw).await;
    send_invalid_topics(raw, cluster).await;
    send_invalid_offsets(raw, &mut cluster.connect_raw(1).await, id).await;
    send_invalid_batches(&mut cluster.connect_raw(1).await, id).await;

    // A connection that does not start with Hello, and one that offers only unsupported versions.
    let versions = api::Hello { version_min: 7, version_max: 9, client_name: "test".into() };
    for (first, code) in
        [(Message::from(api::Metadata::default()), Code::BadRequest), (versions.into(), Code::UnsupportedVersion)]
    {
        let connection = raw.endpoint.connect(raw.address, "127.0.0.1").unwrap().await.unwrap();
        let connection = wire::quic::QuicConnection::new(connection);
        let mut stream = wire::Connection::open(&connection).await.unwrap();
        stream.sender.send(vec![Frame::new(1, first)]).await.unwrap();
        assert_rejected(stream.receiver.receive().await.unwrap(), code);
    }
    sent
}

#[test]
fn node_rejects_malformed_frames_without_crashing_or_leaking_memory() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let runtime = support::runtime();
    let node = cluster.node(1);
    runtime.block_on(async {
        let client = cluster.client().await;
        let name = topic("orders");
        support::create_topic(&client, &name, 1).await;
        let id = client.topic(&name).await.unwrap().id;
        let raw = RawEndpoint::new(&cluster);

        // Allocate long-lived buffers before measuring memory.
        assert_eq!(raw.close_reason_after(&[]).await, None);
        let before = support::rss_kib(node.pid());
        let sent = send_all_invalid_input(&raw, &cluster, id).await;
        let once = support::rss_kib(node.pid());
        let mut later = Vec::new();
        for _ in 0..FURTHER_ROUNDS {
            send_all_invalid_input(&raw, &cluster, id).await;
            later.push(support::rss_kib(node.pid()));
        }
        eprintln!("{sent} malformed frames; RSS {before} -> {once} KiB, after further rounds {later:?} KiB");

        support::wait_until("the node is ready", || {
            support::http_get(node.http, "/health/ready").filter(|it| it.0 == 200)
        });
        assert!(once < before + RSS_GROWTH_MAX_KIB, "RSS grew from {before} to {once} KiB");
        assert!(
            later.iter().all(|rss| *rss < once + FURTHER_ROUNDS * RSS_ROUND_GROWTH_MAX_KIB),
            "RSS grew from {once} to {later:?} KiB in further rounds of the same input"
        );
        let log = cluster.read_log(1);
        assert!(!log.contains("panicked"), "{log}");
    });
}
