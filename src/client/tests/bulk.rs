//! Tests of bulk connections. They lead to a second fake cluster with the same records, which shows what uses them.

use crate::{
    Client, Consumer, Dialer,
    testing::{FakeCluster, TestHost},
};
use futures_util::future::BoxFuture;
use highwater_protocol::{
    types::{NodeId, Position},
    wire::{Connection, StreamClosed},
};
use parking_lot::Mutex;
use std::{
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Number of records in the backlog, which is more than twice what a consumer prefetches.
const RECORDS: u64 = 70;
const LARGE_RECORD_BYTES: usize = 600_000;

/// Dialer that remembers its connections, without keeping them open.
struct RecordingDialer {
    cluster: FakeCluster,
    dials: Arc<Mutex<Vec<Weak<dyn Connection>>>>,
    bulk: Option<Arc<dyn Dialer>>,
}

impl Dialer for RecordingDialer {
    fn dial(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let dial = self.cluster.dial(node, address);
        let dials = self.dials.clone();
        Box::pin(async move {
            let connection = dial.await?;
            dials.lock().push(Arc::downgrade(&connection));
            Ok(connection)
        })
    }

    fn for_bulk_reads(&self) -> Option<Arc<dyn Dialer>> {
        self.bulk.clone()
    }
}

struct Fixture {
    bulk: FakeCluster,
    bulk_dials: Arc<Mutex<Vec<Weak<dyn Connection>>>>,
    client: Client,
    consumer: Consumer,
}

impl Fixture {
    /// Starts a consumer of a backlog, after `prepare` has changed the main and the bulk cluster.
    async fn start(record_bytes: usize, prepare: impl FnOnce(&FakeCluster, &FakeCluster)) -> Self {
        let value = "x".repeat(record_bytes);
        let [(main, topic), (bulk, _)] = [(); 2].map(|()| {
            let cluster = FakeCluster::new(1);
            let topic = cluster.create_topic("t", 1);
            cluster.with_state(|state| (0..RECORDS).for_each(|_| state.append(&topic, 0, &[value.as_str()])));
            (cluster, topic)
        });
        prepare(&main, &bulk);

        let bulk_dialer = RecordingDialer { cluster: bulk.clone(), dials: Arc::default(), bulk: None };
        let bulk_dials = bulk_dialer.dials.clone();
        let dialer = RecordingDialer { cluster: main, dials: Arc::default(), bulk: Some(Arc::new(bulk_dialer)) };
        let builder = Client::builder().dialer(Arc::new(dialer)).host(Arc::new(TestHost::new(7)));
        let client = builder.bootstrap("node-1").connect().await.unwrap();
        let consumer = client.consumer().poll_records_max(1).assign([(topic, 0, Position::Earliest)]).await.unwrap();
        Self { bulk, bulk_dials, client, consumer }
    }

    async fn read(&mut self, offsets: Range<u64>) {
        for offset in offsets {
            let records = self.consumer.poll(Duration::from_secs(20)).await.unwrap();
            assert_eq!(records.first().map(|record| record.offset), Some(offset));
        }
    }

    fn bulk_fetches(&self) -> usize {
        self.bulk.with_state(|state| state.fetches.len())
    }

    fn open_bulk_connections(&self) -> usize {
        self.bulk_dials.lock().iter().filter(|connection| connection.strong_count() > 0).count()
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_with_a_backlog_uses_one_bulk_connection_until_it_has_caught_up() {
    let mut fixture = Fixture::start(LARGE_RECORD_BYTES, |_, _| ()).await;
    fixture.read(0..RECORDS).await;
    assert!(fixture.bulk_fetches() > 0);
    assert_eq!(fixture.open_bulk_connections(), 1);

    sleep(Duration::from_secs(15)).await;
    assert_eq!(fixture.open_bulk_connections(), 0);
    assert_eq!(fixture.bulk_dials.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn consumer_with_small_responses_or_a_slow_link_opens_no_bulk_connection() {
    for (record_bytes, bandwidth) in [(100, None), (LARGE_RECORD_BYTES, Some(10_000_000))] {
        let mut fixture =
            Fixture::start(record_bytes, |main, _| main.with_state(|state| state.bandwidth = bandwidth)).await;
        fixture.read(0..RECORDS).await;
        assert!(fixture.bulk_dials.lock().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_reads_without_delay_when_the_bulk_dial_hangs_is_refused_or_reaches_another_cluster() {
    let faults: [fn(&FakeCluster); 3] = [
        |bulk| bulk.silence(1),
        |bulk| bulk.with_state(|state| state.down.extend([NodeId(1)])),
        |bulk| bulk.with_state(|state| state.wrong_cluster_id.extend([NodeId(1)])),
    ];
    for fault in faults {
        let mut fixture = Fixture::start(LARGE_RECORD_BYTES, |_, bulk| fault(bulk)).await;
        let started = Instant::now();
        fixture.read(0..RECORDS).await;

        assert!(started.elapsed() < Duration::from_millis(100));
        assert_eq!((fixture.bulk_fetches(), fixture.client.stats().dials_failed), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_continues_in_order_on_the_main_connection_when_the_bulk_connection_breaks_or_stalls() {
    for fault in [FakeCluster::disconnect, FakeCluster::silence] {
        let mut fixture = Fixture::start(LARGE_RECORD_BYTES, |_, _| ()).await;
        fixture.read(0..RECORDS / 2).await;
        assert!(fixture.bulk_fetches() > 0);

        fault(&fixture.bulk, 1);
        fixture.read(RECORDS / 2..RECORDS).await;
        assert_eq!((fixture.bulk_dials.lock().len(), fixture.client.stats().connections_lost), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_with_a_connection_quota_opens_no_bulk_connection() {
    let prepare = |main: &FakeCluster, _: &FakeCluster| main.with_state(|state| state.has_connection_quota = true);
    let mut fixture = Fixture::start(LARGE_RECORD_BYTES, prepare).await;
    fixture.read(0..RECORDS).await;
    assert!(fixture.bulk_dials.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn consumer_uses_no_bulk_connection_when_a_quota_was_set_after_it_connected() {
    let prepare = |_: &FakeCluster, bulk: &FakeCluster| bulk.with_state(|state| state.has_connection_quota = true);
    let mut fixture = Fixture::start(LARGE_RECORD_BYTES, prepare).await;
    sleep(Duration::from_millis(100)).await;
    fixture.read(0..RECORDS).await;
    assert_eq!((fixture.bulk_dials.lock().len(), fixture.bulk_fetches()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn consumer_returns_to_the_main_connection_when_the_bulk_connection_is_slow() {
    let one_megabit = |_: &FakeCluster, bulk: &FakeCluster| bulk.with_state(|state| state.bandwidth = Some(125_000));
    let mut fixture = Fixture::start(LARGE_RECORD_BYTES, one_megabit).await;
    // The bulk connection is established while the prefetch buffer is full.
    sleep(Duration::from_millis(100)).await;
    let started = Instant::now();
    fixture.read(0..RECORDS).await;

    assert!(fixture.bulk_fetches() > 0);
    assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn consumer_opens_a_bulk_connection_when_only_its_fetches_together_reach_the_rate() {
    let delay = |main: &FakeCluster, _: &FakeCluster| {
        main.with_state(|state| state.fetch_delays = [Duration::from_millis(60)].into());
    };
    let mut fixture = Fixture::start(LARGE_RECORD_BYTES, delay).await;
    fixture.read(0..RECORDS).await;
    assert_eq!(fixture.bulk_dials.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn client_closes_its_bulk_connection_when_it_is_closed() {
    let mut fixture = Fixture::start(LARGE_RECORD_BYTES, |_, _| ()).await;
    fixture.read(0..RECORDS / 2).await;
    assert_eq!(fixture.open_bulk_connections(), 1);

    fixture.client.close();
    sleep(Duration::from_millis(10)).await;
    assert_eq!(fixture.open_bulk_connections(), 0);
}
