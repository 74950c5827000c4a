//! The steps that let time pass, and restart nodes.

use super::Run;
use crate::{
    clients::READERS,
    script::{Draft, Pick},
    spec::{
        Deadline, MINUTE, NODES, SECOND, Witness,
        access::User,
        leases::{Acquire, Verdict},
        logic::Window,
        record::Protocol,
    },
    testbed::CHECK_INTERVAL_MS,
};
use anyhow::Result;
use highwater::NodeId;
use std::time::Duration;
use tokio::time::sleep;

/// The longest time that a script simulates. The wall clock can skip any time, but the monotonic clock cannot.
const WAIT_MS_MAX: u64 = 4 * SECOND;
/// How long before a deadline the cluster is observed.
const MARGIN_MS: u64 = 200;

impl Run {
    /// Sets the wall clock forward.
    pub(super) async fn skip(&mut self, ms: u64) -> Result<()> {
        let then_ms = self.bed.now_ms() + ms;
        self.end_transactions(|transaction| transaction.began_ms + 10 * MINUTE < then_ms).await?;

        // A node takes up to a minute to notice that a jump of its clock has ended a connection's token.
        self.visits
            .retain(|visit| visit.login.credential.expiry_ms.is_none_or(|expiry_ms| expiry_ms > then_ms + MINUTE));
        self.advance_mirror_clock(ms).await?;
        self.model.now = Window::at(self.bed.now_ms());
        self.trace.push(format!("  {} skip {ms} ms", self.bed.now_ms()));
        self.bed.cluster.advance_wall_clock(Duration::from_millis(ms));
        self.model.advance_wall_clock(ms);
        self.wait_until(self.bed.now_ms() + CHECK_INTERVAL_MS).await
    }

    pub(super) async fn wait_until(&mut self, time_ms: u64) -> Result<()> {
        loop {
            sleep(Duration::from_millis(time_ms.saturating_sub(self.bed.now_ms()).min(SECOND))).await;
            self.observe().await?;
            if self.bed.now_ms() >= time_ms {
                return Ok(());
            }
        }
    }

    pub(super) async fn age(&mut self, topic: &str) -> Result<()> {
        self.end_transactions(|_| true).await?;
        self.act_as(User::Admin, Protocol::Native);
        for (_, queue) in self.queues().into_iter().filter(|(own, _)| own == topic) {
            self.purge_at(topic, &queue, &self.model.positions(topic, &queue)).await?;
        }
        // The first time exceeds the maximum lag of compaction, and the second the usual retention of tombstones.
        self.skip(11 * SECOND).await?;
        self.skip(21 * SECOND).await
    }

    pub(super) async fn cross(&mut self, kind: Pick, deadline: Pick) -> Result<()> {
        let mut kinds = self.model.deadlines();
        kinds
            .iter_mut()
            .for_each(|kind| kind.retain(|it| !it.is_monotonic || it.at.latest < self.bed.now_ms() + WAIT_MS_MAX));
        let Some(deadlines) = kind.of(kinds.into_iter().filter(|kind| !kind.is_empty())) else { return Ok(()) };
        let deadline = deadline.of(deadlines).unwrap();
        self.pass(deadline.clone()).await?;

        // A second round of compaction starts from the result of the first.
        let mut later = self.model.deadlines().into_iter().flatten();
        match later.find(|it| it.witness == deadline.witness) {
            Some(next @ Deadline { witness: Witness::Producer(_), .. }) => self.pass(next).await,
            _ => Ok(()),
        }
    }

    /// Observes the cluster just before and just after a deadline, also as its witness.
    pub(super) async fn pass(&mut self, Deadline { at, is_monotonic, witness }: Deadline) -> Result<()> {
        for time_ms in [at.earliest - MARGIN_MS, at.latest + 1] {
            match time_ms.checked_sub(self.bed.now_ms()) {
                Some(ms) if ms > CHECK_INTERVAL_MS && !is_monotonic => self.skip(ms - CHECK_INTERVAL_MS).await?,
                _ => self.wait_until(time_ms).await?,
            }

            match witness.clone() {
                Witness::Anyone => {}
                Witness::Worker(topic, queue) => {
                    self.act_as(User::Admin, Protocol::Native);
                    let leases = self.lease(Acquire { topic, queue, max: 100, filter: None, lease_ms: None }).await?;
                    self.settle(&leases, Verdict::GiveBack).await?;
                }
                Witness::Producer(topic) => {
                    self.act_as(User::Admin, Protocol::Native);
                    self.send(&[0, 0, 1, 1].map(|partition| Draft::with_key(&topic, partition, "a"))).await?;
                    self.wait_until(self.bed.now_ms() + 2 * CHECK_INTERVAL_MS).await?;
                }
                Witness::NewGroup(topic) => {
                    self.act_as(User::Admin, Protocol::Remoting);
                    self.committed(READERS, &topic).await?;
                }
            }
        }
        Ok(())
    }

    /// Leases with a fixed end, and the transactions of Kafka and RocketMQ, outlast a restart.
    pub(super) async fn restart(&mut self, all: bool, loses_power: bool) -> Result<()> {
        let is_connected = |via| matches!(via, Protocol::Native | Protocol::Amqp);
        self.end_transactions(|transaction| transaction.owner.via == Protocol::Amqp).await?;
        self.release(|lease| is_connected(lease.holder.via)).await?;

        let nodes = Vec::from_iter((1..=NODES).filter(|node| all || *node == self.bed.endpoint().1));
        self.trace.push(format!("  {} restart {nodes:?}", self.bed.now_ms()));
        self.restart_nodes(&nodes, loses_power).await;
        self.model.node_crashed();
        self.observe().await
    }

    pub(super) async fn restart_nodes(&mut self, nodes: &[u32], loses_power: bool) {
        self.visits.retain(|visit| !nodes.contains(&visit.login.connection.node));
        self.native.network.gateways.lock().retain(|node, _| !nodes.contains(node));
        nodes.iter().for_each(|node| self.bed.stop(*node, loses_power));
        for node in nodes {
            self.bed.cluster.start(NodeId(*node)).await;
        }
        self.disconnect_clients();
        self.advertise();
    }
}
