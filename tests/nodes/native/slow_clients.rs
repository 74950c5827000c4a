//! A healthy client beside 100 clients that stall or trickle. Kafka's protocol is spoken in raw frames, so that the
//! tests control the pace of every byte.

use super::{TestCluster, orders};
use bytes::BufMut as _;
use futures_util::future::join_all;
use highwater_client::NewTopic;
use highwater_node::Node;
use highwater_protocol::{
    api::{Fetch, FetchPartition, Hello, ListOffsets},
    batch::{Builder, Compression},
    types::{NodeId, TopicId},
    wire::{Connection as _, Frame},
};
use std::{rc::Rc, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    task::spawn_local,
    time::{Instant, sleep},
};

const SLOW_CLIENTS: usize = 100;
const MIB: usize = 1 << 20;
/// Bytes that the topic holds, and that the healthy client transfers.
const TOPIC_BYTES: usize = 12 * MIB;
/// The healthy client's round-trip time and bandwidth.
const ROUND_TRIP: Duration = Duration::from_millis(2);
const BYTES_PER_MS: usize = 100_000;
/// API keys and versions.
const PRODUCE: (i16, i16) = (0, 3);
const FETCH: (i16, i16) = (1, 4);
const METADATA: (i16, i16) = (3, 1);

fn frame((key, version): (i16, i16), body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    frame.put_u32(u32::try_from(10 + body.len()).unwrap());
    frame.put_i16(key);
    frame.put_i16(version);
    frame.put_slice(b"\0\0\0\0\xff\xff");
    frame.put_slice(body);
    frame
}

fn produce_frame(topic: &[u8; 6], records: &[u8]) -> Vec<u8> {
    let len = u32::try_from(records.len()).unwrap().to_be_bytes();
    frame(
        PRODUCE,
        &[b"\xff\xff\xff\xff\0\0\x75\x30\0\0\0\x01\0\x06", &topic[..], b"\0\0\0\x01\0\0\0\0", &len, records].concat(),
    )
}

fn fetch_frame(offset: usize, bytes_max: usize) -> Vec<u8> {
    let mut body =
        b"\xff\xff\xff\xff\0\0\x01\xf4\0\0\0\x01\x03\0\0\0\0\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0".to_vec();
    body.put_u64(offset as u64);
    body.put_u32(u32::try_from(bytes_max).unwrap());
    frame(FETCH, &body)
}

async fn read_response(stream: &mut DuplexStream) -> std::io::Result<Vec<u8>> {
    let mut response = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

/// Sends a request of the healthy client and returns its response, after the time that a network would take.
async fn call(stream: &mut DuplexStream, request: &[u8]) -> Vec<u8> {
    stream.write_all(request).await.unwrap();
    let response = read_response(stream).await.unwrap();
    sleep(ROUND_TRIP + Duration::from_millis(((request.len() + response.len()) / BYTES_PER_MS) as u64)).await;
    response
}

/// Produces `TOPIC_BYTES` in batches of one record on a new connection, and returns the time taken.
async fn produce_all(node: &Node, record_bytes: usize) -> Duration {
    let mut builder = Builder::new(Compression::None);
    builder.push(1_000, None, Some(&vec![7; record_bytes]), &[]).unwrap();
    let request = produce_frame(b"orders", builder.build().unwrap().bytes());

    let mut stream = node.local_kafka();
    let started = Instant::now();
    for _ in 0..TOPIC_BYTES / record_bytes {
        assert_eq!(call(&mut stream, &request).await[24..26], [0, 0], "error code");
    }
    started.elapsed()
}

/// Fetches the topic on a new connection, and returns the time taken.
async fn fetch_all(node: &Node, record_bytes: usize) -> Duration {
    let mut stream = node.local_kafka();
    let started = Instant::now();
    let mut offset = 0;
    while offset < TOPIC_BYTES / record_bytes {
        offset += call(&mut stream, &fetch_frame(offset, MIB)).await.len() / record_bytes;
    }
    started.elapsed()
}

async fn assert_metadata_is_not_delayed(node: &Node) {
    let started = Instant::now();
    call(&mut node.local_kafka(), &frame(METADATA, b"\0\0\0\x01\0\x06orders")).await;
    assert_eq!(started.elapsed(), ROUND_TRIP);
}

/// Runs a test on one node with the topic `orders`.
fn with_node(test: impl AsyncFnOnce(Rc<Node>, TopicId)) {
    TestCluster::builder().nodes(1).seed(1).run(async |cluster| {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(orders())).await.unwrap();
        cluster.leader(&orders(), 0).await;
        test(cluster.node(NodeId(1)).unwrap(), client.topic(&orders()).await.unwrap().id).await;
    });
}

#[test]
fn consumer_keeps_half_its_throughput_beside_stalled_kafka_consumers() {
    // Queued requests hold bytes of the control pool. A hundred batches of 1 MB exceed the response pool.
    for (record_bytes, pipelined, are_all_kept) in [(100_000, 1, true), (1_000_000, 1, false), (100_000, 120, false)] {
        with_node(async |node, _| {
            produce_all(&node, record_bytes).await;
            let alone = fetch_all(&node, record_bytes).await;

            let mut stalled = Vec::new();
            for _ in 0..SLOW_CLIENTS {
                let mut stream = node.local_kafka();
                stream.write_all(&fetch_frame(0, 50 * MIB).repeat(pipelined)).await.unwrap();
                stalled.push(stream);
                sleep(Duration::from_millis(10)).await;
            }
            sleep(Duration::from_secs(2)).await;

            assert_metadata_is_not_delayed(&node).await;
            let beside = fetch_all(&node, record_bytes).await;
            assert!(beside <= 2 * alone, "{beside:?} instead of {alone:?}, with records of {record_bytes} bytes");

            if are_all_kept {
                let responses = join_all(stalled.iter_mut().map(read_response)).await;
                assert!(responses.into_iter().all(|response| response.is_ok_and(|it| it.len() > record_bytes)));
            }
        });
    }
}

#[test]
fn consumer_keeps_half_its_throughput_beside_stalled_native_consumers() {
    const RECORD_BYTES: usize = 1_000_000;
    with_node(async |node, topic| {
        produce_all(&node, RECORD_BYTES).await;
        let alone = fetch_all(&node, RECORD_BYTES).await;

        let mut stalled = Vec::new();
        for _ in 0..SLOW_CLIENTS {
            // The responses before the fetch's fill the connection's buffer.
            let hello = Hello { version_min: 1, version_max: 2, client_name: "stalled".into() };
            let partition = FetchPartition { topic, partition: 0, offset: 0, bytes_max: 0, from_follower: false };
            let mut frames = vec![Frame::new(0, hello)];
            frames.resize(64, Frame::new(0, ListOffsets::default()));
            frames.push(Frame::new(0, Fetch { partitions: vec![partition], ..Fetch::default() }));

            let connection = node.local();
            let mut stream = connection.open().await.unwrap();
            stream.sender.send(frames).await.unwrap();
            stalled.push((connection, stream));
            sleep(Duration::from_millis(10)).await;
        }
        sleep(Duration::from_secs(2)).await;
        assert!(node.pools().response.used() > 32 << 20, "the stalled responses should hold memory");

        let beside = fetch_all(&node, RECORD_BYTES).await;
        assert!(beside <= 2 * alone, "{beside:?} instead of {alone:?}");
    });
}

/// Sends the first `burst` bytes of a request at once, and then `step` bytes per second. Returns the response.
async fn send_slowly(
    mut stream: DuplexStream,
    request: Rc<[u8]>,
    burst: usize,
    step: usize,
) -> std::io::Result<Vec<u8>> {
    stream.write_all(&request[..burst]).await?;
    for part in request[burst..].chunks(step) {
        sleep(Duration::from_secs(1)).await;
        stream.write_all(part).await?;
    }
    read_response(&mut stream).await
}

#[test]
fn producer_keeps_half_its_throughput_beside_slow_uploads() {
    const RECORD_BYTES: usize = 1_000_000;
    let produce: Rc<[u8]> = produce_frame(b"absent", &vec![0; RECORD_BYTES]).into();
    let large_produce: Rc<[u8]> = produce_frame(b"absent", &vec![0; 60 * MIB]).into();
    let metadata: Rc<[u8]> = frame(METADATA, &vec![0; RECORD_BYTES]).into();

    with_node(async |node, _| {
        let alone = produce_all(&node, RECORD_BYTES).await;
        for (request, burst, step, after_s) in [
            (&produce, 0, 20_000, 25),
            (&produce, 900_000, 1, 2),
            (&large_produce, 900_000, 1, 2),
            (&metadata, 0, 20_000, 5),
            (&metadata, 200_000, 1, 2),
        ] {
            let upload = |_| spawn_local(send_slowly(node.local_kafka(), request.clone(), burst, step));
            let uploads: Vec<_> = (0..SLOW_CLIENTS).map(upload).collect();
            sleep(Duration::from_secs(after_s)).await;

            assert_metadata_is_not_delayed(&node).await;
            let beside = produce_all(&node, RECORD_BYTES).await;
            assert!(beside <= 2 * alone, "{beside:?} instead of {alone:?}, beside {burst} bytes and {step} per second");

            uploads.iter().for_each(|upload| upload.abort());
            sleep(Duration::from_secs(60)).await;
            assert_eq!((node.pools().produce.used(), node.pools().control.used()), (0, 0));
        }
    });
}

#[test]
fn slow_uploads_that_together_exceed_the_pool_all_complete() {
    let request: Rc<[u8]> = produce_frame(b"absent", &vec![0; MIB]).into();
    with_node(async |node, _| {
        let upload = |_| spawn_local(send_slowly(node.local_kafka(), request.clone(), 0, 200_000));
        let responses = join_all((0..SLOW_CLIENTS).map(upload)).await;
        assert_eq!(responses.into_iter().flatten().flatten().count(), SLOW_CLIENTS);
    });
}
