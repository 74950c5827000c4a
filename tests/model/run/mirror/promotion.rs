//! Promotes the mirror. If that must lose nothing, the script continues on the promoted cluster, with the same model.

use super::{super::Run, NAME, comparison::compare, ends};
use crate::{
    clients::{Client as _, native::convert::parse},
    run::observer::unreadable,
    script::{GROUPS, GRPC_GROUPS, Promotion, Step},
    spec::{SECOND, groups::TopicPartition, leases::Verdict, logic::Window, mirrors::QUIET_MS, transactions::Ending},
    testbed::Call,
};
use anyhow::{Context as _, Result, ensure};
use highwater_protocol::{
    api::{self, MirrorState, PromotionMode},
    construct,
    types::security::SecurityMode,
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::sleep;

/// The time in which a switchover ends if it waits for nothing but the lag.
const SWITCHOVER_TIME: Duration = Duration::from_secs(5);

impl Run {
    /// Lets the mirror catch up with a quiet source, takes some more steps there, and promotes the mirror at once.
    pub(super) async fn promote(&mut self, kind: &Promotion, meanwhile: &[Step]) -> Result<()> {
        let is_switchover = *kind == Promotion::Switchover;
        let reverse = is_switchover.then(|| self.mirror().standby.bed.cluster.url());
        self.mirror().configure(|config| config.reverse = reverse).await?;
        self.stop_clients().await?;
        let quiet_ms = self.bed.now_ms() + QUIET_MS;
        let copied_offsets = self.catch_up().await?;
        let end_of = |(topic, number): &TopicPartition| self.model.topics[topic].partitions[*number as usize].end;
        let copied_ends = BTreeMap::from_iter(self.partitions().iter().map(|it| (it.clone(), end_of(it))));
        if !is_switchover && *kind != Promotion::Failover {
            self.wait_until(quiet_ms).await?;
        }

        if *kind == Promotion::Whole {
            // The promotion then ends before the mirror's periodic jobs have copied the last changes.
            self.try_promotion(None, true).await?;
            self.wait_for_security_round().await?;
        }

        for step in meanwhile {
            self.take_and_observe(step).await?;
        }
        self.bed.call.set(Call::ADMIN);
        match kind {
            Promotion::DryRun => self.try_promotion(None, true).await.map(drop),
            Promotion::Whole => {
                self.promote_checked(None).await?;
                self.exchange_clusters().await?;
                self.stop_standby();
                Ok(())
            }
            Promotion::Topic(topic) if self.model.topics.contains_key(topic) => {
                self.promote_checked(Some(topic)).await?;
                self.check_promoted_offsets(&copied_offsets).await?;
                self.leave_standby(|name| name == topic).await
            }
            Promotion::Topic(_) => Ok(()),
            Promotion::Switchover => self.switch_over().await,
            Promotion::Failover => {
                self.fail_over(&copied_ends).await?;
                self.check_promoted_offsets(&copied_offsets).await?;
                self.leave_standby(|_| true).await
            }
        }
    }

    async fn request_promotion(&mut self, promotion: api::Promotion) -> Result<api::MirrorPlan> {
        let admin = self.mirror().admin.clone();
        Ok(timed!(self, promote(promotion), admin.promote_mirror(NAME, promotion.clone()).await)?)
    }

    /// Returns whether a checked promotion has found no obstacle. Otherwise, and in a dry run, nothing may change.
    async fn try_promotion(&mut self, topic: Option<&str>, dry_run: bool) -> Result<bool> {
        let topics = Vec::from_iter(topic.map(parse));
        let plan = self.request_promotion(construct!(api::Promotion { topics, dry_run })).await?;
        if plan.blockers.is_empty() {
            self.model.promote(|name| topic.is_none_or(|topic| topic == name), &ends(&plan.topics))?;
        }
        if dry_run || !plan.blockers.is_empty() {
            let topics = self.mirror().status().await?.topics;
            ensure!(
                topics.iter().all(|topic| topic.state == MirrorState::Mirroring),
                "topics were promoted: {topics:?}"
            );
        }
        Ok(plan.blockers.is_empty())
    }

    async fn promote_checked(&mut self, topic: Option<&str>) -> Result<()> {
        self.release(|_| true).await?;
        if !self.try_promotion(topic, false).await? {
            self.observe().await?;
            self.stop_clients().await?;
            self.catch_up().await?;
            ensure!(self.try_promotion(topic, false).await?, "a mirror that equals its quiet source is not promoted");
        }
        Ok(())
    }

    async fn switch_over(&mut self) -> Result<()> {
        let plan = self.request_promotion(api::Promotion::new(PromotionMode::Switchover)).await?;
        ensure!(plan.blockers.is_empty(), "the switchover is refused");
        if self.model.delays_switchover() {
            sleep(SWITCHOVER_TIME).await;
            self.model.advance(Window::at(self.bed.now_ms()));
            let is_waiting = self.mirror().status().await?.state == MirrorState::SwitchingOver;
            ensure!(
                is_waiting || !self.model.delays_switchover(),
                "the switchover does not wait for workers and transactions"
            );
        }

        for transaction in self.model.open_transactions() {
            self.end(transaction, Ending::Commit).await?;
        }
        for lease in Vec::from_iter(self.model.leases.keys().copied()) {
            self.settle(&[lease], Verdict::Accept).await?;
        }
        let deadline_ms = self.bed.now_ms() + 20 * SECOND;
        while let status = self.mirror().status().await?
            && status.state != MirrorState::Reversed
        {
            ensure!(self.bed.now_ms() < deadline_ms, "the switchover does not end: {status:?}");
            sleep(Duration::from_millis(200)).await;
        }
        self.exchange_clusters().await
    }

    /// A forced promotion keeps what was copied, and aborts the open transactions.
    async fn fail_over(&mut self, copied_ends: &BTreeMap<TopicPartition, u64>) -> Result<()> {
        let plan = self.request_promotion(api::Promotion::new(PromotionMode::Forced)).await?;
        ensure!(plan.blockers.is_empty(), "the failover is refused");
        self.observe().await?;

        let standby = &mut self.mirror().standby;
        let (_, copy) = standby.observer.wait_for_snapshot(&standby.bed, |_| true).await?;
        for ((topic, number), end) in ends(&plan.topics) {
            let Some(source) = self.model.topics.get(&topic).map(|own| &own.partitions[number as usize]) else {
                continue;
            };
            ensure!(
                copy.logs[&topic].logs[number as usize].end >= end,
                "the copy of {topic}/{number} ends before {end}"
            );
            for (offset, entry) in &copy.committed[&topic].logs[number as usize].entries {
                let is_right = source
                    .entries
                    .get(offset)
                    .is_none_or(|own| own.record == entry.record && self.model.is_committed(own));
                ensure!(is_right, "the source has not committed {entry:?} at {topic}/{number}:{offset}");
            }
        }

        let compacted = self.mirror().compacted.clone();
        for ((topic, number), end) in copied_ends.iter().filter(|((topic, _), _)| !compacted.contains(topic)) {
            let Some(source) = self.model.topics.get(topic) else { continue };
            let log = &copy.committed[topic].logs[*number as usize];
            for (offset, own) in source.partitions[*number as usize].entries.range(log.start.min(*end)..*end) {
                let is_lost = own.record.is_some() && self.model.is_committed(own) && !log.entries.contains_key(offset);
                ensure!(!is_lost, "the failover has lost {topic}/{number}:{offset}");
            }
        }
        Ok(())
    }

    /// Checks that exactly the promoted topics take records and have no open transactions, and ends the mirror.
    async fn leave_standby(&mut self, is_promoted: impl Fn(&str) -> bool) -> Result<()> {
        for topic in self.mirror().status().await?.topics {
            for copy in &topic.partitions {
                let partition = (topic.name.clone(), copy.partition);
                ensure!(
                    !is_promoted(&topic.name) || copy.open_transactions.is_empty(),
                    "{partition:?} has an open transaction"
                );
                if self.partitions().contains(&partition) {
                    self.send_to_standby(&partition, is_promoted(&topic.name)).await?;
                }
            }
        }
        self.stop_standby();
        Ok(())
    }

    /// Makes the promoted cluster the script's, and the former source its standby.
    async fn exchange_clusters(&mut self) -> Result<()> {
        let mut mirror = self.mirror.take().unwrap();
        mirror.standby.bed.wait_for_metadata().await;
        compare(&self.metadata_facts(), &mirror.standby.metadata_facts())?;
        mirror.admin.set_security_mode(SecurityMode::Enforce).await?;
        mirror.admin = self.bed.cluster.client().await.admin();
        mirror.ids.clear();
        // The model forgets the moves of the former source, so they must end.
        mirror.admin.throttle_moves(None, 0).await?;
        mirror.standby.native.reconnect();

        self.continue_on(&mut mirror.standby);

        let (began_ms, snapshot) = self.read_cluster().await?;
        self.model.advance(Window { earliest: began_ms, latest: self.bed.now_ms() });
        self.model.move_to_mirror(&snapshot.logs, |topic| mirror.compacted.contains(topic));
        for group in GROUPS {
            let offsets = self.observer.group(group, &snapshot.topics).await.map_err(unreadable)?;
            self.model.move_group_to_mirror(group, &offsets)?;
        }
        self.mirror = Some(mirror);

        self.observe().await.context("on the promoted cluster")?;
        self.list_users().await?;
        self.list_quotas().await
    }

    pub(in crate::run) async fn await_reverse_mirror(&mut self) -> Result<()> {
        // The deletion of a group is not copied.
        self.bed.call.set(Call::ADMIN);
        for group in GROUPS.into_iter().chain(GRPC_GROUPS) {
            if !self.model.rocketmq_groups.contains_key(group) && self.model.topics_of(group).is_empty() {
                let _ = self.native.delete_group(group).await;
            }
        }
        Ok(())
    }
}
