//! More load than a node has capacity for.

use crate::support::{self, Cluster, topic};
use highwater::{
    api::{Code, Message, Metadata, Produce},
    batch::{Builder, Compression},
    client::Record,
    types::AckLevel,
    wire::{Frame, Link},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

const POOL: u64 = 4 << 20;
const CLIENTS: u64 = 8;
const BATCH: u64 = 256 << 10;
/// Sizes of the node's caches of entries and of batches at the end of partitions.
const CACHE: u64 = 16 << 20;
const TAIL: u64 = 4 << 20;
/// Bytes that QUIC buffers per stream before they are read (`wire::quic`); each client here has one stream.
const LINK_WINDOW: u64 = 2 << 20;
/// Bytes that the limits let the node hold at a time: the pool, the caches, and per stream its window and one partially
/// received frame.
const HELD: u64 = POOL + CACHE + TAIL + CLIENTS * (LINK_WINDOW + BATCH);
/// Allowed memory growth over the idle node: as much again for the rest of the packets that batches are slices of, and
/// for memory that the allocator has not returned.
const RSS_GROWTH_MAX_KIB: u64 = (2 * HELD) >> 10;

#[derive(Default)]
struct Count {
    acked: AtomicU64,
    refused: AtomicU64,
}

/// Keeps requests in flight until the deadline, regardless of the responses: ten times the pool, over all clients.
async fn press(mut link: Link, frame: Frame, count: Arc<Count>, until: Instant) {
    let in_flight = 10 * POOL / CLIENTS / BATCH;
    let many = |n: u64| (0..n).map(|_| frame.clone()).collect::<Vec<_>>();
    let mut open = in_flight;
    link.sender.send(many(in_flight)).await.unwrap();

    while open > 0 {
        let answer = link.receiver.receive().await.unwrap();
        open -= 1;
        match answer.message {
            Message::Produced(_) => count.acked.fetch_add(1, Relaxed),
            Message::Refused(refused) if refused.code == Code::Overloaded => {
                assert!(refused.message.contains("produce"), "{refused:?}");
                count.refused.fetch_add(1, Relaxed)
            }
            other => panic!("expected an acknowledgement or an overload error, got {other:?}"),
        };
        if Instant::now() < until {
            link.sender.send(many(1)).await.unwrap();
            open += 1;
        }
    }
}

#[test]
fn overload_is_refused_by_name_and_leaves_no_trace() {
    let _turn = support::turn();
    let time =
        Duration::from_secs(support::number("HIGHWATER_OVERLOAD_SECONDS", if cfg!(debug_assertions) { 4 } else { 20 }));
    let more = format!(
        "\n[log]\nwal_file_bytes = 16_777_216\ncache_bytes = {CACHE}\ntail_bytes = {TAIL}\nfree_bytes_min = 134_217_728\n\n[pools]\nproduce_bytes = {POOL}\n"
    );
    let cluster = Cluster::one(&more);
    let runtime = support::runtime();
    runtime.block_on(async {
        let client = cluster.client().await;
        let name = topic("orders");
        support::create(&client, &name, 4).await;
        let id = client.topic(&name).await.unwrap().id;

        let mut builder = Builder::new(Compression::None);
        builder.push(1, None, Some(&vec![b'x'; usize::try_from(BATCH).unwrap() - 200]), &[]).unwrap();
        let body = builder.build().unwrap().bytes().clone();
        let pid = cluster.node(1).pid();
        let idle = support::rss_kib(pid);

        let count = Arc::<Count>::default();
        let until = Instant::now() + time;
        let mut pressing = tokio::task::JoinSet::new();
        let mut connections = Vec::new();
        for client in 0..CLIENTS {
            let wire = cluster.wire(1).await;
            let partition = u32::try_from(client % 4).unwrap();
            let produce = Produce { topic: id, partition, ack: AckLevel::Quorum, timeout_ms: 60_000 };
            let frame = Frame::new(1, produce).with_body(vec![body.clone()]);
            let link = wire.connection.open().await.unwrap();
            connections.push(wire);
            pressing.spawn(press(link, frame, count.clone(), until));
        }

        let mut peak = idle;
        let mut asked = 0;
        let mut slowest = Duration::ZERO;
        let mut other = cluster.wire(1).await;
        while Instant::now() < until {
            // Clients that do not produce are served throughout.
            let begun = Instant::now();
            let answer = other.ask(Frame::new(1, Metadata::default())).await;
            assert!(matches!(answer.message, Message::MetadataAnswer(_)), "{answer:?}");
            (asked, slowest) = (asked + 1, slowest.max(begun.elapsed()));
            peak = peak.max(support::rss_kib(pid));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }

        while let Some(ended) = pressing.join_next().await {
            ended.unwrap();
        }
        peak = peak.max(support::rss_kib(pid));
        let acked = count.acked.load(Relaxed);
        let refused = count.refused.load(Relaxed);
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
            "{} MiB in flight against a pool of {} MiB for {} s: {acked} batches acknowledged, {refused} rejected; \
             {asked} metadata requests, slowest {} ms; RSS idle {idle}, peak {peak}, after {} KiB",
            (10 * POOL) >> 20,
            POOL >> 20,
            time.as_secs(),
            slowest.as_millis(),
            support::rss_kib(pid)
        );
        assert!(refused > 0 && acked > 0, "{acked} acknowledged, {refused} rejected");
        assert!(peak < idle + RSS_GROWTH_MAX_KIB, "RSS grew from {idle} to {peak} KiB: more than {RSS_GROWTH_MAX_KIB}");
    });
}
