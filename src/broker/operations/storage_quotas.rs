//! Quotas of stored bytes, and the use of all quotas of storage. The controller's leader checks those of partitions.
//!
//! Each node measures the topics that have such a quota, about once a second, and rejects produce requests for those
//! that are over it. Due records are still forwarded, and dead letters wait in their queues at worst, so nothing is
//! lost.

use crate::{
    Broker,
    controller::machine::{Metadata, Topic},
    peer::usage::{Scope, fetch_facts},
};
use arc_swap::ArcSwap;
use highwater_protocol::{
    api::{ErrorCode, Refused, StorageQuota, StorageQuotaList},
    limits,
    types::{
        TopicId,
        security::{QuotaKind, QuotaScope},
    },
};
use highwater_raft::GroupId;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The delay between two measurements, which grows by `DELAY_PER_PARTITION`.
const INTERVAL: Duration = Duration::from_secs(1);
const DELAY_PER_PARTITION: Duration = Duration::from_millis(1);

/// Dead letters are written up to this multiple of a quota. Each further queue could copy all records again.
const DEAD_LETTER_FACTOR: u64 = 2;

/// The latest measurement. Clones share it.
pub(super) type Usage = Arc<ArcSwap<Measurement>>;

#[derive(Default)]
pub(super) struct Measurement {
    /// The size of each partition's largest replica, in bytes.
    sizes: BTreeMap<GroupId, u64>,
    quotas: BTreeMap<QuotaScope, StorageQuota>,
    /// Whether any of these is reached.
    has_full_quota: bool,
}

impl Measurement {
    fn new(metadata: &Metadata, sizes: BTreeMap<GroupId, u64>) -> Self {
        let size_of = |topic: &Topic| topic.partitions.iter().filter_map(|group| sizes.get(group)).sum();
        let quotas = usage_of(metadata, QuotaKind::StoredBytes, size_of);
        Self { has_full_quota: quotas.values().any(is_reached), quotas, sizes }
    }

    /// Returns the quotas of a topic, which may be newer than the measurement.
    fn quotas_of(&self, metadata: &Metadata, id: TopicId) -> impl Iterator<Item = &StorageQuota> + use<'_> {
        let topic = metadata.name_of(id).zip(metadata.topic(id));
        let scopes = topic.map(|(name, topic)| metadata.storage_quotas_of(name, topic, QuotaKind::StoredBytes));
        scopes.into_iter().flatten().filter_map(|(scope, _)| self.quotas.get(&scope))
    }

    /// Returns the topics that take no more dead letters.
    fn overfull_topics(&self, metadata: &Metadata) -> BTreeSet<TopicId> {
        let is_overfull = |quota: &StorageQuota| quota.used / DEAD_LETTER_FACTOR >= quota.limit;
        let ids = metadata.topics.values().filter(|_| self.has_full_quota).map(|topic| topic.id);
        ids.filter(|id| self.quotas_of(metadata, *id).any(is_overfull)).collect()
    }
}

/// Returns the quotas of one kind, each with the sum of `amount_of` over its topics.
fn usage_of(
    metadata: &Metadata,
    kind: QuotaKind,
    amount_of: impl Fn(&Topic) -> u64,
) -> BTreeMap<QuotaScope, StorageQuota> {
    let mut usage = BTreeMap::new();
    let mut add = |(scope, limit): (QuotaScope, u64), amount: u64| {
        usage.entry(scope.clone()).or_insert_with(|| StorageQuota::new(scope, kind, limit)).used += amount;
    };
    metadata.security.named_storage_quotas(kind).for_each(|quota| add(quota, 0));
    for (name, topic) in &metadata.topics {
        metadata.storage_quotas_of(name, topic, kind).into_iter().for_each(|quota| add(quota, amount_of(topic)));
    }
    usage
}

fn is_reached(quota: &StorageQuota) -> bool {
    quota.used >= quota.limit
}

impl Broker {
    /// Fails if a topic accepts no records because of a quota.
    pub(super) fn check_storage_quota(&self, topic: TopicId) -> Result<(), Refused> {
        let usage = self.storage_usage.load();
        let find = || usage.quotas_of(&self.controller.metadata(), topic).find(|quota| is_reached(quota));
        let Some(quota) = usage.has_full_quota.then(find).flatten() else {
            return Ok(());
        };
        let message = format!(
            "{} store {} bytes, and have reached their quota of {}; delete records, shorten their retention, or raise \
             the quota with `highwater quota set`",
            quota.scope, quota.used, quota.limit
        );
        Err(Refused::with_error_code(ErrorCode::STORAGE_QUOTA_EXCEEDED, message))
    }

    /// Returns the user against whose quotas a topic that the caller creates counts.
    pub(super) fn topic_creator(&self) -> Option<String> {
        let principal = self.caller().principal();
        let is_stored = self.controller.feature_level() >= limits::STORAGE_QUOTAS_SINCE;
        (is_stored && !principal.is_system()).then(|| principal.name().to_owned())
    }

    /// Keeps measuring the topics that have a quota of stored bytes. Never returns.
    pub async fn monitor_storage_quotas(self) {
        let mut changes = self.controller.watch_security_version();
        loop {
            changes.mark_unchanged();
            // `self` keeps the sender alive, so `changed` does not fail.
            if !self.controller.metadata().security.has_storage_quotas(QuotaKind::StoredBytes) {
                self.storage_usage.store(Arc::default());
                self.controller.set_overfull_topics(BTreeSet::new());
                let _ = changes.changed().await;
                continue;
            }

            let measurement = Arc::new(self.measure_storage().await);
            self.controller.set_overfull_topics(measurement.overfull_topics(&self.controller.metadata()));
            let previous = self.storage_usage.swap(measurement.clone());
            for quota in measurement.quotas.values() {
                match (previous.quotas.get(&quota.scope).is_some_and(is_reached), is_reached(quota)) {
                    (false, true) => {
                        tracing::warn!(limit = quota.limit, "{} have reached their quota of bytes", quota.scope)
                    }
                    (true, false) => tracing::info!("{} are below their quota of bytes again", quota.scope),
                    _ => {}
                }
            }

            let partitions = u32::try_from(measurement.sizes.len()).unwrap_or(u32::MAX);
            let _ = tokio::time::timeout(INTERVAL + DELAY_PER_PARTITION * partitions, changes.changed()).await;
        }
    }

    async fn measure_storage(&self) -> Measurement {
        let mut reported = BTreeMap::<GroupId, u64>::new();
        for ((group, _), bytes) in
            fetch_facts(&self.controller, &*self.peer_client, Scope::WithQuota).await.replica_bytes
        {
            reported.entry(group).and_modify(|size| *size = bytes.max(*size)).or_insert(bytes);
        }

        // A partition whose nodes do not respond keeps its size.
        let previous = self.storage_usage.load_full();
        let size_of = |group: GroupId| Some((group, *reported.get(&group).or_else(|| previous.sizes.get(&group))?));
        let metadata = self.controller.metadata();
        Measurement::new(&metadata, metadata.partitions_with_byte_quota().into_iter().filter_map(size_of).collect())
    }

    pub(super) async fn list_storage_quotas(&self) -> StorageQuotaList {
        let has_byte_quotas = self.newest_security().await.has_storage_quotas(QuotaKind::StoredBytes);
        let bytes = if has_byte_quotas { self.measure_storage().await.quotas } else { BTreeMap::new() };
        let partitions = usage_of(&self.controller.metadata(), QuotaKind::Partitions, |it| it.partitions.len() as u64);

        let mut quotas: Vec<_> = partitions.into_values().chain(bytes.into_values()).collect();
        quotas.sort_by(|a, b| a.scope.cmp(&b.scope));
        StorageQuotaList { quotas }
    }
}
