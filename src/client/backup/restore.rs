//! Restores a backup as new topics.
//!
//! ```text
//!  check ─▶ create, marked as incomplete ─▶ group offsets ─▶ records ─▶ queues ─▶ final settings, without the mark
//! ```
//! Every step can be repeated. The main topic is created last and finished last, so while it has the mark, a schedule
//! without the mark is one that this restore has finished.

use super::{
    BackupError, BackupProgress, BackupStage, BackupSummary, PARTITIONS_AT_ONCE, ProgressCounter, REQUESTS_AT_ONCE,
    TopicSummary,
    leader::Leader,
    manifest::SavedTopic,
    reader::Backup,
    run_all,
    target::Target,
    upload::{import_state, upload},
};
use crate::{Admin, AdminError, NewTopic, StateCopier};
use futures_util::FutureExt as _;
use highwater_protocol::{
    api::{CommitOffset, GroupState, RestoreQueue},
    copy::{Copier, OLD_TARGET_NOTE, RestoreSettings},
    limits,
    types::{AppendTimes, TopicId, TopicName, TopicPartition},
};
use std::{collections::BTreeSet, path::Path};

/// The options of [`Admin::restore_topic`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreOptions {
    name: Option<TopicName>,
    pub(super) replication_factor: Option<u32>,
    skips_groups: bool,
    resets_age: bool,
    keys: super::EncryptionKeys,
}

impl RestoreOptions {
    /// Restores the topic under this name. Its schedule and its dead-letter topics are named after it.
    pub fn name(mut self, name: TopicName) -> Self {
        self.name = Some(name);
        self
    }

    /// Sets the number of replicas of each partition. Default: as in the backup.
    pub fn replication_factor(mut self, replication_factor: u32) -> Self {
        self.replication_factor = Some(replication_factor);
        self
    }

    /// Leaves out the offsets and configs of consumer groups.
    pub fn without_groups(mut self) -> Self {
        self.skips_groups = true;
        self
    }

    /// Lets retention and the `ttl` of queues count from the restore. By default, records keep their age.
    pub fn reset_age(mut self) -> Self {
        self.resets_age = true;
        self
    }

    /// Sets the keys of an encrypted backup. If it is not encrypted, the summary has a warning.
    pub fn keys(mut self, keys: super::EncryptionKeys) -> Self {
        self.keys = keys;
        self
    }

    /// Returns the name that a topic has after the restore. Topics that do not belong to the backup keep theirs.
    pub(super) fn rename(&self, backup: &Backup, name: &TopicName) -> Result<TopicName, BackupError> {
        let topics = &backup.manifest.topics;
        // A dead-letter topic exists only once it has had a letter.
        let owns = |topic: &SavedTopic| topic.name == *name || topic.own_dead_letter_topics().contains(name);
        match (&self.name, name.as_str().strip_prefix(topics[0].name.as_str())) {
            (Some(new), Some(suffix)) if topics.iter().any(owns) => Ok(format!("{new}{suffix}").parse()?),
            _ => Ok(name.clone()),
        }
    }
}

impl Admin {
    /// Restores the backup in `directory` as a new topic, with the same records at the same offsets. The whole backup
    /// is verified before anything is changed.
    ///
    /// The topic serves no other client until the restore has finished. If the restore fails, or its future is dropped,
    /// the topic stays in that state, and another call continues where this one stopped.
    ///
    /// # Errors
    /// - The errors of [`verify_backup`](super::verify_backup).
    /// - [`BackupError::TopicExists`], [`BackupError::Restoring`] or [`BackupError::TooFewNodes`] if the topic cannot
    ///   be created.
    /// - [`BackupError::Cluster`] if the cluster rejects a request or stays unavailable.
    pub async fn restore_topic(
        &self,
        directory: &Path,
        options: &RestoreOptions,
        on_progress: impl Fn(BackupProgress) + Sync,
    ) -> Result<BackupSummary, BackupError> {
        let backup = Backup::open(directory, &options.keys).await?;
        let cluster = StateCopier(self, Copier::Backup).export_cluster(Some(Vec::new())).await?;
        let (targets, skipped_topics) = self.plan_restore(&backup, options, &cluster).await?;
        backup.verify(&on_progress).await?;

        let imports_state = cluster.feature_level >= limits::STATE_COPIES_SINCE;
        let mut warnings = BTreeSet::from_iter(backup.summary.warnings.iter().cloned());
        warnings.extend((!imports_state).then(|| OLD_TARGET_NOTE.into()));

        let mut ids = Vec::new();
        for target in targets.iter().rev() {
            let id = self.create_target(target, &backup.summary.id).await?;
            // Kafka consumers that wait for the topic read their offsets only once, when they get their partitions.
            if !options.skips_groups {
                warnings.extend(self.restore_groups(target, id).await?.into_iter().flatten());
            }
            ids.push(id);
        }

        let records = targets.iter().map(|target| target.saved.records()).fold(0, u64::saturating_add);
        let progress = ProgressCounter::new(BackupStage::Restoring, records, &on_progress);
        for (target, id) in targets.iter().rev().zip(ids) {
            self.restore_partitions(&backup, target, id, imports_state, &progress).await?;
            self.restore_queues(target, id).await?;
            if imports_state {
                self.import_states(target, id, options).await?;
                let now_ms = self.client().host.now_ms().unsigned_abs();
                warnings.extend(target.expiry_warning(&cluster.state.defaults, now_ms).filter(|_| !options.resets_age));
            }
        }
        for target in targets.iter().rev() {
            self.alter_topic(&target.name, RestoreSettings(&target.settings).last(), 0).await?;
        }

        let summary = |target: &Target<'_>| TopicSummary {
            topic: target.name.clone(),
            groups: if options.skips_groups { 0 } else { target.saved.summary().groups },
            ..target.saved.summary()
        };
        let skipped_queues = targets.iter().flat_map(|target| {
            let skipped = target.saved.queues.iter().filter(|queue| !target.has_queue(&queue.name));
            skipped.map(|queue| (target.name.clone(), queue.name.clone()))
        });
        let skipped_queues = skipped_queues.collect();
        Ok(BackupSummary {
            topics: targets.iter().map(summary).collect(),
            skipped_topics,
            skipped_queues,
            warnings: warnings.into_iter().collect(),
            untiered_topics: targets.iter().filter(|it| it.lacks_bucket).map(|it| it.name.clone()).collect(),
            ..backup.summary.clone()
        })
    }

    async fn create_target(&self, target: &Target<'_>, backup_id: &str) -> Result<TopicId, AdminError> {
        let id = match target.existing {
            Some(id) => self.client().cluster.topic(&target.name).await.map(|_| id)?,
            None => {
                let mut topic = NewTopic::new(target.name.clone())
                    .partitions(target.partitions())
                    .replication_factor(target.replication_factor);
                for (name, value) in RestoreSettings(&target.settings).initial(backup_id) {
                    topic = topic.setting(name, value);
                }
                self.create_topic(topic).await?;
                self.describe_topic(&target.name).await?.id
            }
        };

        if !self.client().cluster.has_topic(id) {
            // This client knows an earlier topic of the same name.
            self.client().cluster.refresh().await?;
        }
        Ok(id)
    }

    /// Returns a note for each group that does not get its config.
    async fn restore_groups(&self, target: &Target<'_>, id: TopicId) -> Result<Vec<Option<String>>, AdminError> {
        let mut requests = Vec::new();
        for group in &target.saved.groups {
            let offsets = group.offsets.iter().map(|saved| CommitOffset {
                topic: id,
                partition: saved.partition,
                offset: saved.offset,
                leader_epoch: 0,
                metadata: saved.metadata.clone(),
            });
            let (name, config) = (group.name.clone(), group.config.clone());
            let state = GroupState { name, start: group.start.parse().ok(), offsets: offsets.collect(), config };
            requests.push(async move { StateCopier(self, Copier::Backup).restore_group(&state).await }.boxed());
        }
        run_all(requests, REQUESTS_AT_ONCE).await
    }

    async fn restore_partitions(
        &self,
        backup: &Backup,
        target: &Target<'_>,
        id: TopicId,
        allows_gaps: bool,
        progress: &ProgressCounter<'_>,
    ) -> Result<(), BackupError> {
        let mut uploads = Vec::new();
        for (partition, saved) in (0..).zip(&target.saved.partitions) {
            let leader = Leader::new(self, &target.name, TopicPartition { topic: id, partition });
            let restore = async move {
                let mut reader = backup.read_partition(target.index, partition).await?;
                reader.allows_gaps = allows_gaps && target.letter_renaming.is_none();
                upload(leader, *saved, reader, target.letter_renaming.as_ref(), progress).await
            };
            uploads.push(restore.boxed());
        }
        run_all(uploads, PARTITIONS_AT_ONCE).await.map(drop)
    }

    /// Adds the queues with all records in them, and then removes those that were settled.
    async fn restore_queues(&self, target: &Target<'_>, id: TopicId) -> Result<(), AdminError> {
        let queues = RestoreSettings(&target.settings).queues_from_start();
        if !queues.is_empty() {
            self.alter_topic(&target.name, queues, 0).await?;
        }

        let mut requests = Vec::new();
        for queue in target.saved.queues.iter().filter(|queue| target.has_queue(&queue.name)) {
            for (partition, settled) in (0..).zip(&queue.settled) {
                let mut leader = Leader::new(self, &target.name, TopicPartition { topic: id, partition });
                let restore = async move {
                    // Even without ranges: the partition must have the queue before that gets its own start back.
                    let mut rest = settled.as_slice();
                    loop {
                        let ranges;
                        (ranges, rest) = rest.split_at(rest.len().min(limits::QUEUE_SETTLED_MAX));
                        let group = queue.name.clone();
                        leader
                            .call(RestoreQueue { group, topic: id, partition, settled: ranges.to_vec() }.into())
                            .await?;
                        if rest.is_empty() {
                            return Ok::<_, AdminError>(());
                        }
                    }
                };
                requests.push(restore.boxed());
            }
        }
        run_all(requests, REQUESTS_AT_ONCE).await.map(drop)
    }

    async fn import_states(
        &self,
        target: &Target<'_>,
        id: TopicId,
        options: &RestoreOptions,
    ) -> Result<(), AdminError> {
        let mut imports = Vec::new();
        for (partition, mut state) in (0..).zip(target.saved.states.iter().cloned()) {
            if options.resets_age {
                state.append_times = AppendTimes::default();
            }
            imports.push(
                import_state(Leader::new(self, &target.name, TopicPartition { topic: id, partition }), state).boxed(),
            );
        }
        run_all(imports, PARTITIONS_AT_ONCE).await.map(drop)
    }
}
