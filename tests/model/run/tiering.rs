//! Tiers the topics of some scripts between their steps. The model does not learn of it: records must behave in the
//! bucket as they do on the disks.

use super::Run;
use crate::{script::TENANT_PREFIX, spec::settings::TIERING};
use anyhow::Result;
use highwater::config::Config;
use highwater_broker::security::auth::Caller;
use highwater_protocol::api::{self, Message};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Tiering is on for the first [`TIERED_STEPS`] of every so many steps.
const CYCLE_STEPS: usize = 32;
const TIERED_STEPS: usize = 24;
/// The number of steps after which a script waits for an eviction.
const STEPS_PER_WAIT: usize = 6;
/// The time in which a leader uploads and evicts its records. It checks them once a second.
const EVICTION_MS: u64 = 1_200;

static HAS_EVICTED: AtomicBool = AtomicBool::new(false);

/// Whether any script of this process has had evicted records.
pub fn has_evicted() -> bool {
    HAS_EVICTED.load(Relaxed)
}

/// Whether a seed's topics are tiered. A saved script needs such a seed only if it is about tiering.
pub fn is_tiered(seed: u64) -> bool {
    // The modulus shares no factor with those that select the theme and the mirror.
    matches!(seed % 11, 0 | 3 | 4 | 7)
}

pub(super) fn configure(config: &mut Config) {
    crate::testbed::configure(config);
    config.archive.url = Some("bucket".into());
    config.archive.object_bytes = 1_024;
    config.archive.object_age_ms = 100;
    config.archive.recovery_interval_ms = 1_000;
    config.archive.delete_delay_ms = 2_000;
}

impl Run {
    /// Turns tiering on or off after the step with this index. Schedules and dead-letter topics follow their topics.
    pub(super) async fn tier_topics(&mut self, index: usize) -> Result<()> {
        let is_on = index % CYCLE_STEPS < TIERED_STEPS;
        let names = Vec::from_iter(
            self.model
                .topics
                .iter()
                .filter(|(name, it)| !it.is_implicit && !name.starts_with(TENANT_PREFIX))
                .map(|(it, _)| it.clone()),
        );
        for name in &names {
            self.set_tiering(name, is_on).await;
        }
        self.bed.wait_for_metadata().await;
        if !is_on || index % STEPS_PER_WAIT != STEPS_PER_WAIT - 1 {
            return Ok(());
        }

        self.wait_until(self.bed.now_ms() + EVICTION_MS).await?;
        for name in &names {
            let request = api::DescribeArchive { topic: name.parse()? };
            let Ok(Message::ArchiveDescription(archive)) = self.request_in_process(request.into()).await else {
                continue;
            };
            self.trace.push(format!("  {} {name}: {:?}", self.bed.now_ms(), archive.partitions));
            let mut partitions = archive.partitions.iter().zip(&self.model.topics[name].partitions);
            HAS_EVICTED.fetch_or(partitions.any(|(stored, partition)| stored.local_start > partition.start), Relaxed);
        }
        Ok(())
    }

    /// A change that is refused is repeated after the next step.
    pub(super) async fn set_tiering(&mut self, name: &str, is_on: bool) {
        let metadata = self.bed.cluster.node(highwater::NodeId(1)).unwrap().controller().metadata();
        let Some(topic) = metadata.topics.get(name).filter(|it| metadata.tiering_of(it.id).is_some() != is_on) else {
            return;
        };

        let [enable, local_retention_ms] = TIERING.map(str::to_owned);
        let settings = vec![(enable, Some(is_on.to_string())), (local_retention_ms, Some("0".into()))];
        let request = api::AlterTopic { name: name.parse().unwrap(), settings, partitions: 0 };
        let answer = self.request_in_process(request.into()).await.map(drop);
        self.trace.push(format!("  {} tiering of {name} ({}): {is_on} -> {answer:?}", self.bed.now_ms(), topic.id));
    }

    async fn request_in_process(&self, request: Message) -> Result<Message, api::Refused> {
        Box::pin(self.bed.gateway(1).broker().for_caller(Caller::in_process()).handle_request(request)).await
    }
}
