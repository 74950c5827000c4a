//! More load than a node has capacity for.

use crate::support::{self, Cluster, topic};
use highwater::{
    api::{Code, Message, Metadata, Produce},
    batch::{Builder, Compression},
    client::Record,
    types::AckLevel,
    wire::{Frame, FrameStream},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

const POOL_BYTES: u64 = 4 << 20;
const CLIENTS: u64 = 8;
const BATCH_BYTES: u64 = 256 << 10;
/// Sizes of the node's caches of entries and of batches at the end of partitions.
const CACHE_BYTES: u64 = 16 << 20;
const TAIL_BYTES: u64 = 4 << 20;
/// Bytes that QUIC buffers per stream before they are read (`wire::quic`); each client here has one stream.
const STREAM_WINDOW_BYTES: u64 = 2 << 20;
/// Bytes that the limits let the node hold at a time: the pool, the caches, and per stream its window and one partially
/// received frame.
const BUFFERED_BYTES_MAX: u64 = POOL_BYTES + CACHE_BYTES + TAIL_BYTES + CLIENTS * (STREAM_WINDOW_BYTES + BATCH_BYTES);
/// Allowed memory growth over the idle node: as much again for the rest of the packets that batches are slices of, and
/// for memory that the allocator has not returned.
const RSS_GROWTH_MAX_KIB: u64 = (2 * BUFFERED_BYTES_MAX) >> 10;

#[derive(Default)]
struct Counters {
    acked: AtomicU64,
    rejected: AtomicU64,
}

/// Keeps requests in flight until the deadline, regardless of the responses: ten times the pool, over all clients.
async fn generate_load(mut stream: FrameStream, frame: Frame, counters: Arc<Counters>, deadline: Instant) {
    let in_flight = 10 * POOL_BYTES / CLIENTS / BATCH_BYTES;
    let frames = |n: u64| (0..n).map(|_| frame.clone()).collect::<Vec<_>>();
    let mut pending = in_flight;
    stream.sender.send(frames(in_flight)).await.unwrap();

    while pending > 0 {
        let response = stream.receiver.receive().await.unwrap();
        pending -= 1;
        match response.message {
            Message::Produced(_) => counters.acked.fetch_add(1, Relaxed),
            Message::Refused(rejection) if rejection.code == Code::Overloaded => {
                assert!(rejection.message.contains("produce"), "{rejection:?}");
                counters.rejected.fetch_add(1, Relaxed)
            }
            other => panic!("expected an acknowledgement or an overload error, got {other:?}"),
        };
        if Instant::now() < deadline {
            stream.sender.send(frames(1)).await.unwrap();
            pending += 1;
        }
    }
}

#[test]
fn overloaded_node_rejects_excess_produce_requests_and_keeps_its_memory_bounded() {
    let _guard = support::run_exclusively();
    let duration =
        Duration::from_secs(support::env_or("HIGHWATER_OVERLOAD_SECONDS", if cfg!(debug_assertions) { 4 } else { 20 }));
    let extra_config = format!(
        "\n[log]\nwal_file_bytes = 16_777_216\ncache_bytes = {CACHE_BYTES}\ntail_bytes = {TAIL_BYTES}\nfree_bytes_min = 134_217_728\n\n[pools]\nproduce_bytes = {POOL_BYTES}\n"
    );
    let cluster = Cluster::start_one_node(&extra_config);
    let runtime = support::runtime();
    runtime.block_on(async {
        let client = cluster.client().await;
        let name = topic("orders");
        support::create_topic(&client, &name, 4).await;
        let id = client.topic(&name).await.unwrap().id;

        let mut builder = Builder::new(Compression::None);
        builder.push(1, None, Some(&vec![b'x'; usize::try_from(BATCH_BYTES).unwrap() - 200]), &[]).unwrap();
        let body = builder.build().unwrap().bytes().clone();
        let pid = cluster.node(1).pid();
        let idle = support::rss_kib(pid);

        let counters = Arc::<Counters>::default();
        let deadline = Instant::now() + duration;
        let mut load_tasks = tokio::task::JoinSet::new();
        let mut connections = Vec::new();
        for client in 0..CLIENTS {
            let connection = cluster.connect_raw(1).await;
            let partition = u32::try_from(client % 4).unwrap();
            let produce = Produce { topic: id, partition, ack: AckLevel::Quorum, timeout_ms: 60_000 };
            let frame = Frame::new(1, produce).with_body(vec![body.clone()]);
            let stream = connection.connection.open().await.unwrap();
            connections.push(connection);
            load_tasks.spawn(generate_load(stream, frame, counters.clone(), deadline));
        }

        let mut peak = idle;
        let mut metadata_requests = 0;
        let mut slowest = Duration::ZERO;
        let mut other = cluster.connect_raw(1).await;
        while Instant::now() < deadline {
            // Clients that do not produce are served throughout.
            let started = Instant::now();
            let response = other.request(Frame::new(1, Metadata::default())).await;
            assert!(matches!(response.message, Message::MetadataAnswer(_)), "{response:?}");
            (metadata_requests, slowest) = (metadata_requests + 1, slowest.max(started.elapsed()));
            peak = peak.max(support::rss_kib(pid));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }

        while let Some(result) = load_tasks.join_next().await {
            result.unwrap();
        }
        peak = peak.max(support::rss_kib(pid));
        let acked = counters.acked.load(Relaxed);
        let rejected = counters.rejected.load(Relaxed);
        drop(connections);

        let producer = client.producer().build();
        let mut receipts = Vec::new();
        for n in 0..1_000 {
            receipts.push(producer.send(Record::new(name.clone(), format!("after {n}"))).await.unwrap());
        }
        producer.flush().await.expect("produce succeeds after the overload");
        for receipt in receipts {
            receipt.await.expect("produce succeeds after the overload");
        }

        eprintln!(
            "{} MiB in flight against a pool of {} MiB for {} s: {acked} batches acknowledged, {rejected} rejected; \
             {metadata_requests} metadata requests, slowest {} ms; RSS idle {idle}, peak {peak}, after {} KiB",
            (10 * POOL_BYTES) >> 20,
            POOL_BYTES >> 20,
            duration.as_secs(),
            slowest.as_millis(),
            support::rss_kib(pid)
        );
        assert!(rejected > 0 && acked > 0, "{acked} acknowledged, {rejected} rejected");
        assert!(peak < idle + RSS_GROWTH_MAX_KIB, "RSS grew from {idle} to {peak} KiB: more than {RSS_GROWTH_MAX_KIB}");
    });
}
