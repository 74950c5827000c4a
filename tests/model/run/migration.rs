//! Copies the whole cluster to a new one. The script continues there, with the same model.

use super::Run;
use crate::{
    clients::native::convert::parse,
    script::TENANT_PREFIX,
    spec::{MINUTE, NODES, SECOND, logic::Window, migration::Copier, record::Protocol},
    testbed::{Call, Testbed},
};
use anyhow::{Context as _, Result, ensure};
use highwater::{
    Admin,
    client::{RestoreOptions, topic_files::TopicsFile},
};
use std::{collections::BTreeSet, mem::swap, rc::Rc, time::Duration};

/// The time in which the bucket gets all records and positions.
const ARCHIVING_MS: u64 = 5 * SECOND;

impl Run {
    pub(super) async fn migrate(&mut self, copier: Copier) -> Result<()> {
        self.stop_clients().await?;
        let mut other = Box::new(self.start_second_cluster().await);
        self.observe().await?;

        let (source, target) = (self.bed.cluster.client().await.admin(), other.bed.cluster.client().await.admin());
        let with_records = match copier {
            Copier::Backup => self.copy_by_backups(&source, &target).await?,
            Copier::Bucket => self.copy_by_bucket(&target).await?,
            Copier::Export => copy_by_export(&source, &target).await?,
        };
        (1..=NODES).for_each(|node| self.bed.stop(node, false));

        other.observer.has_bucket = self.observer.has_bucket;
        self.continue_on(&mut other);
        self.cancellable.retain(|(_, topic, ..)| with_records.contains(topic));
        self.model.migrate(copier, &with_records, Window::at(self.bed.now_ms()));
        if copier != Copier::Bucket {
            self.set_up_security().await;
        }
        self.observe().await.context("on the copy")?;
        self.list_users().await?;
        self.list_quotas().await
    }

    /// Returns the topics whose records were copied.
    async fn copy_by_backups(&self, source: &Admin, target: &Admin) -> Result<BTreeSet<String>> {
        let mut copied = BTreeSet::new();
        // A topic comes before the dead-letter topics that its backup includes.
        for name in self.model.topics.keys() {
            if !copied.contains(name) {
                let directory = tempfile::tempdir()?;
                source.backup_topic(&parse(name), directory.path(), drop).await?;
                let restored = target.restore_topic(directory.path(), &RestoreOptions::default(), drop).await?;
                copied.extend(restored.topics.iter().map(|topic| topic.topic.to_string()));
            }
        }
        Ok(copied)
    }

    async fn copy_by_bucket(&mut self, target: &Admin) -> Result<BTreeSet<String>> {
        let names = Vec::from_iter(self.model.topics.keys().cloned());
        for name in names.iter().filter(|name| !name.starts_with(TENANT_PREFIX)) {
            self.set_tiering(name, true).await;
        }
        // The bucket lacks the latest progress, such as the expiry of a job.
        let mut before = None;
        while before.replace(self.model.extents()) != Some(self.model.extents()) {
            self.wait_until(self.bed.now_ms() + ARCHIVING_MS).await?;
        }

        let tiered = names.into_iter().filter(|name| self.bed.is_tiered(name)).collect();
        let source = self.bed.cluster.node(highwater::NodeId(1)).unwrap().controller().metadata().cluster_id.unwrap();
        (1..=NODES).for_each(|node| self.bed.stop(node, false));
        let report = target.restore_cluster(source, |_| ()).await?;
        self.trace.push(format!("  {} {report:?}", self.bed.now_ms()));
        Ok(tiered)
    }

    /// Ends all that would add records by itself within the next minute.
    pub(super) async fn stop_clients(&mut self) -> Result<()> {
        self.end_transactions(|_| true).await?;
        self.release(|_| true).await?;
        while let Some(due) = self.model.next_due().filter(|due| due.earliest < self.bed.now_ms() + MINUTE) {
            self.skip(due.latest.saturating_sub(self.bed.now_ms())).await?;
        }
        Ok(())
    }

    /// Starts an empty cluster with the same wall clock, and returns its clients.
    pub(super) async fn start_second_cluster(&self) -> Self {
        let cluster = self.bed.cluster.start_second_cluster().await;
        cluster.advance_wall_clock(Duration::from_millis(self.bed.now_ms() - cluster.now_ms()));
        let mut second = Self::new(&Rc::new(Testbed::beside(&self.bed, cluster)));
        second.http.tokens = self.http.tokens.clone();
        second.advertise();
        second
    }

    /// Exchanges the clusters and the clients of two runs.
    pub(super) fn continue_on(&mut self, other: &mut Self) {
        // Connections and RocketMQ's recall handles belong to one cluster.
        self.visits.clear();
        self.cancellable.retain(|(via, ..)| *via == Protocol::Native);
        swap(self, other);
        swap(&mut self.model, &mut other.model);
        swap(&mut self.trace, &mut other.trace);
        swap(&mut self.cancellable, &mut other.cancellable);
        swap(&mut self.backups, &mut other.backups);
        swap(&mut self.issued, &mut other.issued);
        self.trace.push(format!("  {} the script continues on {}", self.bed.now_ms(), self.bed.cluster.url()));
        self.bed.call.set(Call::ADMIN);
    }
}

async fn copy_by_export(source: &Admin, target: &Admin) -> Result<BTreeSet<String>> {
    let text = source.export_topics().await?.to_toml();
    target.apply_topics(&target.plan_topics(&TopicsFile::parse(text.as_bytes(), "topics.toml")?).await?).await?;
    let copy = target.export_topics().await?.to_toml();
    ensure!(copy == text, "the source exports\n{text}\nand its copy\n{copy}");
    Ok(BTreeSet::new())
}
