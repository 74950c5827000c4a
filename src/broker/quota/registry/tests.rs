//! Tests of the registry of clients and of their meters, in virtual time.

use super::{ClientIdentity, ClientMeter, ClientRegistration, ClientRegistry, Counting};
use crate::metrics::Metrics;
use futures_util::{FutureExt, future::join_all};
use highwater_protocol::{
    api::{ErrorCode, Kind, Refused},
    limits,
    types::{
        NodeId,
        security::{EntityName, QuotaEntity, QuotaKind},
    },
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

const PER_USER: QuotaEntity = QuotaEntity { user: Some(EntityName::Default), client_id: None };
const PER_CLIENT_ID: QuotaEntity = QuotaEntity { user: None, client_id: Some(EntityName::Default) };

/// A registry with one quota, whose limit can be changed; 0 removes it.
struct Fixture {
    registry: ClientRegistry,
    limit: Arc<AtomicU64>,
}

impl Fixture {
    fn new(entity: QuotaEntity, kind: QuotaKind, limit: u64) -> Self {
        let limit = Arc::new(AtomicU64::new(limit));
        let current = limit.clone();
        let registry = ClientRegistry::new(
            Metrics::new(NodeId(1)),
            Box::new(move |_, _, wanted| {
                let limit = current.load(Relaxed);
                (wanted == kind && limit > 0).then(|| (entity.clone(), limit))
            }),
        );
        Self { registry, limit }
    }

    fn connect(&self, user: &str, client_id: &str) -> Result<(ClientRegistration, ClientMeter), Refused> {
        self.registry.register(identity(user, client_id))
    }

    fn set_limit(&self, limit: u64) {
        self.limit.store(limit, Relaxed);
        self.registry.apply_quotas();
    }
}

fn identity(user: &str, client_id: &str) -> ClientIdentity {
    let principal = user.parse().unwrap();
    ClientIdentity {
        principal,
        client_id: client_id.into(),
        host: "h".into(),
        protocol: "p",
        is_always_admitted: false,
    }
}

fn is_admitted_at_once(meter: &ClientMeter, kind: Kind, bytes: u64) -> bool {
    meter.admit(kind, bytes).now_or_never().is_some()
}

#[tokio::test(start_paused = true)]
async fn connection_that_a_gateway_has_counted_is_not_counted_again_where_it_is_served() {
    let fixture = Fixture::new(PER_USER, QuotaKind::Connections, 1);
    let at_gateway = fixture.connect("a", "1").unwrap();
    let routed = fixture.registry.register_as(identity("a", "1"), Counting::CountedAtGateway).unwrap();
    assert_eq!(fixture.registry.usage(NodeId(1), |_| true)[0].connections, 1);

    drop(routed);
    assert!(fixture.connect("a", "1").is_err());
    drop(at_gateway);
    assert!(fixture.connect("a", "1").is_ok());
}

#[tokio::test(start_paused = true)]
async fn backlog_of_the_connections_that_share_a_quota_is_limited_to_one_second() {
    let fixture = Fixture::new(PER_USER, QuotaKind::ProduceBytes, 1_000);
    let [first, second, other] = ["a", "a", "b"].map(|user| fixture.connect(user, "1").unwrap());

    let large = first.1.reserve_backlog(5_000).unwrap();
    assert!(second.1.reserve_backlog(1).is_err() && other.1.reserve_backlog(1).is_ok());
    drop(large);
    let small: Vec<_> = (0..20).filter_map(|_| second.1.reserve_backlog(100).ok()).collect();
    assert_eq!(small.len(), 11);

    fixture.set_limit(0);
    assert!(first.1.reserve_backlog(1).is_ok());
}

#[tokio::test(start_paused = true)]
async fn connections_of_one_user_share_its_quota_evenly_and_other_users_have_their_own() {
    let fixture = Fixture::new(PER_USER, QuotaKind::ProduceBytes, 10_000);
    let produce = async |(user, client_id)| {
        let (_registration, meter) = fixture.connect(user, client_id).unwrap();
        let mut requests = 0;
        let _ = timeout(Duration::from_secs(60), async {
            loop {
                meter.admit(Kind::Produce, 1_000).await;
                requests += 1;
            }
        })
        .await;
        requests
    };

    let counts: Vec<u32> = join_all([("a", "1"), ("a", "2"), ("a", "3"), ("b", "1")].map(produce)).await;
    assert!(counts[..3].iter().all(|count| (195..=215).contains(count)), "{counts:?}");
    assert!((600..=612).contains(&counts[..3].iter().sum::<u32>()) && (600..=612).contains(&counts[3]), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn debt_survives_reconnecting_and_is_reported_as_throttle_time() {
    let fixture = Fixture::new(PER_USER, QuotaKind::ProduceBytes, 1_000);
    assert!(is_admitted_at_once(&fixture.connect("a", "1").unwrap().1, Kind::Produce, 11_000));
    fixture.registry.sample();

    let (_registration, meter) = fixture.connect("a", "2").unwrap();
    assert_eq!([Kind::Produce, Kind::Fetch].map(|kind| meter.throttle_time(kind).as_secs()), [10, 0]);
    meter.admit(Kind::Produce, 1_000_000).await;
    assert!((10_000..10_100).contains(&meter.take_throttled_ms()));
    assert_eq!(meter.take_throttled_ms(), 0);
    assert_eq!(meter.throttle_time(Kind::Produce), Duration::from_millis(limits::THROTTLE_MS_MAX));
}

#[tokio::test(start_paused = true)]
async fn waiting_request_proceeds_soon_after_its_quota_is_raised_or_removed() {
    for limit in [1_000_000_000, 0] {
        let fixture = Fixture::new(PER_USER, QuotaKind::ProduceBytes, 1_000);
        let (_registration, meter) = fixture.connect("a", "1").unwrap();
        meter.admit(Kind::Produce, 1_000_000).await;

        let started = Instant::now();
        tokio::join!(meter.admit(Kind::Produce, 1), meter.admit(Kind::Produce, 1), async {
            sleep(Duration::from_secs(5)).await;
            fixture.set_limit(limit);
        });
        assert_eq!((started.elapsed().as_secs(), meter.is_limited()), (5, limit > 0));
    }
}

#[tokio::test(start_paused = true)]
async fn request_quota_never_holds_heartbeats_commits_and_renewals() {
    let fixture = Fixture::new(PER_USER, QuotaKind::Requests, 10);
    let (_registration, meter) = fixture.connect("a", "1").unwrap();
    assert_eq!((0..100).filter(|_| is_admitted_at_once(&meter, Kind::Metadata, 0)).count(), 11);

    for kind in [Kind::Heartbeat, Kind::Commit, Kind::Renew, Kind::Settle, Kind::AlterSecurity] {
        assert!(is_admitted_at_once(&meter, kind, 0) && meter.throttle_time(kind).is_zero(), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn connection_quota_of_zero_rejects_the_first_connection() {
    let registry = ClientRegistry::new(
        Metrics::new(NodeId(1)),
        Box::new(|_, _, kind| (kind == QuotaKind::Connections).then_some((PER_USER, 0))),
    );

    let refused = registry.register(identity("a", "1")).err().unwrap();
    assert_eq!(refused.error_code(), ErrorCode::CONNECTION_QUOTA_EXCEEDED);
}

#[tokio::test(start_paused = true)]
async fn connection_quota_counts_connections_that_were_open_before_it_was_set() {
    let fixture = Fixture::new(PER_USER, QuotaKind::Connections, 0);
    let mut open = Vec::from(["1", "2", "3"].map(|client_id| fixture.connect("a", client_id).unwrap()));
    fixture.set_limit(2);

    open.pop();
    let refused = fixture.connect("a", "4").err().unwrap();
    assert_eq!(refused.error_code(), ErrorCode::CONNECTION_QUOTA_EXCEEDED);
    assert!(refused.message.starts_with("user \"a\" has reached its quota of 2 connections"), "{}", refused.message);
    assert!(fixture.connect("b", "1").is_ok());
    assert!(fixture.registry.register(ClientIdentity { is_always_admitted: true, ..identity("a", "4") }).is_ok());

    open.pop();
    assert!(fixture.connect("a", "4").is_ok());
}

#[tokio::test(start_paused = true)]
async fn memory_stays_bounded_however_many_client_ids_leave_in_debt() {
    let client_ids = highwater_raft::testing::search::size(45_000, 1_000_000);
    let fixture = Fixture::new(PER_CLIENT_ID, QuotaKind::ProduceBytes, 1_000);
    for n in 0..client_ids {
        assert!(is_admitted_at_once(&fixture.connect("a", &n.to_string()).unwrap().1, Kind::Produce, 10_000));
        assert!(fixture.registry.entry_count() <= 2 * limits::IDLE_LIMITERS_MAX);
    }

    sleep(Duration::from_secs(10)).await;
    fixture.registry.sample();
    assert_eq!(fixture.registry.entry_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn usage_adds_up_equal_connections_and_forgets_old_traffic() {
    let fixture = Fixture::new(PER_USER, QuotaKind::Requests, 0);
    let long_id = "é".repeat(20_000);
    let open = [(); 2].map(|()| fixture.connect("a", &long_id).unwrap());
    for (_, meter) in &open {
        meter.admit(Kind::Produce, 5_000).await;
        meter.record_fetched(500);
    }

    let mut rates = Vec::new();
    for _ in 0..2 {
        sleep(Duration::from_secs(5)).await;
        fixture.registry.sample();
        let usage = fixture.registry.usage(NodeId(1), |_| true);
        assert_eq!((usage.len(), usage[0].connections, usage[0].client_id.len()), (1, 2, 254));
        rates.push((usage[0].produce_bytes_per_s, usage[0].fetch_bytes_per_s));
    }
    assert_eq!(rates, [(2_000, 200), (0, 0)]);
}
