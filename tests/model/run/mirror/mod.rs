//! The steps of a mirror: a second cluster that copies the script's cluster while the script runs.

mod comparison;
mod promotion;

use super::Run;
use crate::{
    script::{Draft, MirrorAction, Pick},
    spec::{
        NODES,
        access::User,
        groups::TopicPartition,
        logic::{Objections, Reason},
    },
    testbed::Call,
};
use anyhow::{Context as _, Result, ensure};
use highwater::{Admin, client::MirrorConfig};
use highwater_node::testing::mirrors::dialer;
use highwater_protocol::{
    api::{MirrorStatus, MirroredTopic, TopicMetadata},
    types::TopicId,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const NAME: &str = "standby";
/// Schedules and dead-letter topics are selected with their topics.
const PATTERNS: [&str; 6] = ["orders", "*-eu", "pri*es", "copy", "*.rmq-retry", "*.rmq-dlq"];
/// The time for which a node's responses to the mirror are delayed.
const LAG: Duration = Duration::from_secs(4);
/// The time in which a mirror stops copying.
const PAUSING_MS: u64 = 400;

pub(super) struct Mirror {
    /// The other cluster and its clients. Its model is empty.
    pub standby: Run,
    admin: Admin,
    created_ms: u64,
    /// Where the copies end, while the mirror is paused.
    paused_at: Option<BTreeMap<TopicPartition, u64>>,
    /// The source's topics.
    ids: BTreeMap<String, TopicId>,
    /// The topics that the mirror has been seen to have.
    copied: BTreeSet<String>,
    /// The topics whose copies need an operator, such as those that the source has deleted.
    outdated: BTreeSet<String>,
    /// The topics that were compacted at any time.
    compacted: BTreeSet<String>,
}

/// Returns where the copies end.
fn ends(topics: &[MirroredTopic]) -> BTreeMap<TopicPartition, u64> {
    let partitions = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |copy| (topic, copy)));
    partitions.map(|(topic, copy)| ((topic.name.clone(), copy.partition), copy.end)).collect()
}

impl Mirror {
    pub fn note_source_topics(&mut self, topics: &[TopicMetadata]) {
        let ids = topics.iter().map(|topic| (topic.name.to_string(), topic.id)).collect();
        let before = std::mem::replace(&mut self.ids, ids);
        self.outdated
            .extend(before.into_iter().filter(|(name, id)| self.ids.get(name) != Some(id)).map(|(name, _)| name));

        let compacts = |(name, value): &(String, String)| name == "cleanup.policy" && value.contains("compact");
        let compacted = topics.iter().filter(|topic| topic.settings.iter().any(compacts));
        self.compacted.extend(compacted.map(|topic| topic.name.to_string()));
    }

    async fn status(&self) -> Result<MirrorStatus> {
        self.admin.mirrors().await?.pop().context("the mirror is not listed")
    }

    async fn configure(&self, change: impl FnOnce(&mut MirrorConfig)) -> Result<()> {
        let mut config = self.status().await?.config;
        change(&mut config);
        Ok(self.admin.alter_mirror(NAME, config).await?)
    }
}

impl Run {
    fn mirror(&mut self) -> &mut Mirror {
        self.mirror.as_mut().unwrap()
    }

    pub(super) async fn operate_mirror(&mut self, action: &MirrorAction) -> Result<()> {
        self.trace.push(format!("  {} mirror: {:.80}", self.bed.now_ms(), format!("{action:?}")));
        match (action, self.mirror.is_some()) {
            (MirrorAction::Create, false) => self.create_mirror().await,
            (MirrorAction::Create, true) | (_, false) => Ok(()),
            (MirrorAction::CatchUp, _) => self.catch_up().await.map(drop),
            (MirrorAction::Pause, _) => self.pause_mirror().await,
            (MirrorAction::Lag, _) => {
                dialer().lag(self.bed.address_of(self.bed.endpoint().1), LAG);
                Ok(())
            }
            (MirrorAction::Restart, _) => {
                let node = self.bed.endpoint().1;
                let standby = &mut self.mirror().standby;
                standby.restart_nodes(&[node], true).await;
                Ok(())
            }
            (MirrorAction::Write(partition), _) => self.write_to_mirror(*partition).await,
            (MirrorAction::Promote(kind, meanwhile), _) => Box::pin(self.promote(kind, meanwhile)).await,
        }
    }

    async fn create_mirror(&mut self) -> Result<()> {
        let standby = self.start_second_cluster().await;
        let admin = standby.bed.cluster.client().await.admin();
        let plan = admin.create_mirror(NAME, MirrorConfig::new(self.bed.cluster.url(), PATTERNS)).await?;
        ensure!(plan.blockers.is_empty(), "the cluster cannot be mirrored: {:?}", plan.blockers);

        let created_ms = self.bed.now_ms();
        let (ids, copied, outdated, compacted) = Default::default();
        self.mirror =
            Some(Box::new(Mirror { standby, admin, created_ms, paused_at: None, ids, copied, outdated, compacted }));
        self.observe().await
    }

    fn stop_standby(&mut self) {
        let bed = self.mirror.take().unwrap().standby.bed;
        (1..=NODES).for_each(|node| bed.stop(node, false));
    }

    async fn pause_mirror(&mut self) -> Result<()> {
        self.mirror().admin.pause_mirror(NAME).await?;
        self.wait_until(self.bed.now_ms() + PAUSING_MS).await?;
        let ends = ends(&self.mirror().status().await?.topics);
        self.mirror().paused_at.get_or_insert(ends);
        Ok(())
    }

    async fn resume_mirror(&mut self) -> Result<()> {
        let Some(before) = self.mirror().paused_at.take() else { return Ok(()) };
        for (partition, end) in ends(&self.mirror().status().await?.topics) {
            ensure!(
                before.get(&partition).is_none_or(|before| *before == end),
                "a paused mirror has copied {partition:?}"
            );
        }
        Ok(self.mirror().admin.resume_mirror(NAME).await?)
    }

    /// Sets the mirror's wall clock forward. The copy of a compacted topic that lags meanwhile can miss tombstones.
    pub(super) async fn advance_mirror_clock(&mut self, ms: u64) -> Result<()> {
        let Some(mirror) = &mut self.mirror else { return Ok(()) };
        let ends = ends(&mirror.status().await?.topics);
        for (name, topic) in self.model.topics.iter().filter(|(name, _)| mirror.compacted.contains(*name)) {
            if (0..).zip(&topic.partitions).any(|(number, own)| ends.get(&(name.clone(), number)) < Some(&own.end)) {
                mirror.outdated.insert(name.clone());
            }
        }
        mirror.standby.bed.cluster.advance_wall_clock(Duration::from_millis(ms));
        Ok(())
    }

    /// A copy takes no records, whatever the protocol.
    async fn write_to_mirror(&mut self, partition: Pick) -> Result<()> {
        let Some((topic, number)) = partition.of(self.partitions()) else { return Ok(()) };
        let is_copied = self.mirror().standby.bed.partition_count(&topic) > Some(number);
        if is_copied { self.send_to_standby(&(topic, number), false).await } else { Ok(()) }
    }

    async fn send_to_standby(&mut self, (topic, number): &TopicPartition, is_writable: bool) -> Result<()> {
        self.act_as(User::Admin, self.caller().via);
        let messages = [self.message(&Draft::with_key(topic, (*number).try_into()?, "a"))];
        let standby = &mut self.mirror.as_mut().unwrap().standby;
        standby.bed.call.set(Call { loses_response: false, ..self.bed.call.get() });
        standby.native.reconnect();
        let answers = call!(standby, send(&messages));
        self.trace.append(&mut standby.trace);

        let objections = Objections::default().add(Reason::Invalid, !is_writable).add(Reason::Denied, !is_writable);
        objections.judge(&answers[0]).map(drop).context("a write to the mirror")
    }
}
