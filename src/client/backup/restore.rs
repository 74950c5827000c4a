//! Restores a backup as new topics.
//!
//! ```text
//!  check ─▶ create, marked as incomplete ─▶ group offsets ─▶ records ─▶ queues ─▶ final settings, without the mark
//! ```
//! Every step can be repeated. The main topic is created last and finished last, so while it has the mark, a schedule
//! without the mark is one that this restore has finished.

use super::{
    BackupError, BackupProgress, BackupStage, BackupSummary, OnProgress, PARTITIONS_AT_ONCE, ProgressCounter,
    REQUESTS_AT_ONCE, TopicSummary, leader::Leader, letters::LetterRenaming, manifest::SavedTopic, reader::Backup,
    run_all, upload::upload,
};
use crate::{Admin, AdminError, NewTopic, RequestError, consumer::coordinator::Coordinator};
use futures_util::FutureExt as _;
use highwater_protocol::{
    api::{Code, ErrorCode},
    api::{CommitOffset, CreateTopic, RestoreOffsets, RestoreQueue, ValidateTopic},
    limits,
    types::settings::copy_source,
    types::{
        GroupName, Position, QueueConfig, RESTORE_SETTING, TopicId, TopicName, TopicPartition,
        settings::{RETENTION_BYTES, RETENTION_MS, Setting, TopicSettings as _, is_queue_setting, unset},
        tiering::REMOTE_STORAGE_ENABLE,
    },
};
use std::{collections::BTreeMap, path::Path};

/// The settings that are `unlimited` during a restore, so that no record is deleted before the queues hold it.
const RETENTION_SETTINGS: [&str; 2] = [RETENTION_MS, RETENTION_BYTES];
/// The offsets in one request: with the longest metadata, they stay below the size limit of a message.
const OFFSETS_PER_REQUEST: usize = 128;

/// The options of [`Admin::restore_topic`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreOptions {
    name: Option<TopicName>,
    replication_factor: Option<u32>,
    skips_groups: bool,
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

    /// Leaves out the offsets of consumer groups.
    pub fn without_groups(mut self) -> Self {
        self.skips_groups = true;
        self
    }

    /// Returns the name that a topic has after the restore. Topics that do not belong to the backup keep theirs.
    fn rename(&self, backup: &Backup, name: &TopicName) -> Result<TopicName, BackupError> {
        let topics = &backup.manifest.topics;
        // A dead-letter topic exists only once it has had a letter.
        let owns = |topic: &SavedTopic| topic.name == *name || topic.own_dead_letter_topics().contains(name);
        match (&self.name, name.as_str().strip_prefix(topics[0].name.as_str())) {
            (Some(new), Some(suffix)) if topics.iter().any(owns) => Ok(format!("{new}{suffix}").parse()?),
            _ => Ok(name.clone()),
        }
    }
}

/// A topic to restore.
struct Target<'a> {
    /// The index of `saved` in the manifest.
    index: usize,
    saved: &'a SavedTopic,
    name: TopicName,
    replication_factor: u32,
    /// The definitions of the queues, with their dead-letter topics renamed.
    queues: Vec<(GroupName, QueueConfig)>,
    /// The other settings, with the sources of copies renamed.
    settings: Vec<(String, String)>,
    letter_renaming: Option<LetterRenaming>,
    /// The topic's id, if an earlier attempt has created it.
    existing: Option<TopicId>,
    /// Whether the topic was tiered, and this cluster has no bucket.
    lacks_bucket: bool,
}

impl Target<'_> {
    fn partitions(&self) -> u32 {
        u32::try_from(self.saved.partitions.len()).unwrap_or(u32::MAX)
    }

    fn has_queue(&self, group: &GroupName) -> bool {
        self.queues.iter().any(|(name, _)| name == group)
    }

    /// Returns the settings that define the queues; with `start`, all queues start there.
    fn queue_settings(&self, start: Option<Position>) -> Vec<(String, String)> {
        let setting = |(group, mut config): (GroupName, QueueConfig)| {
            config.spec.start = start.unwrap_or(config.spec.start);
            Setting::Queue(&group, &config).entry()
        };
        self.queues.iter().cloned().map(setting).collect()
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
        self.restore_from_directory(directory, options, &on_progress).await
    }

    async fn restore_from_directory(
        &self,
        directory: &Path,
        options: &RestoreOptions,
        on_progress: OnProgress<'_>,
    ) -> Result<BackupSummary, BackupError> {
        let backup = Backup::open(directory).await?;
        let (targets, skipped_topics) = self.plan_restore(&backup, options).await?;
        backup.verify(on_progress).await?;

        let mut ids = Vec::new();
        for target in targets.iter().rev() {
            let id = self.create_target(target, &backup.summary.id).await?;
            // Kafka consumers that wait for the topic read their offsets only once, when they get their partitions.
            if !options.skips_groups {
                self.restore_groups(target, id).await?;
            }
            ids.push(id);
        }

        let records = targets.iter().map(|target| target.saved.records()).fold(0, u64::saturating_add);
        let progress = ProgressCounter::new(BackupStage::Restoring, records, on_progress);
        for (target, id) in targets.iter().rev().zip(ids) {
            self.restore_partitions(&backup, target, id, &progress).await?;
            self.restore_queues(target, id).await?;
        }
        for target in targets.iter().rev() {
            self.finish_target(target).await?;
        }

        let summary = |target: &Target<'_>| TopicSummary {
            topic: target.name.clone(),
            groups: if options.skips_groups { 0 } else { target.saved.groups.len() },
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
            untiered_topics: targets.iter().filter(|it| it.lacks_bucket).map(|it| it.name.clone()).collect(),
            ..backup.summary.clone()
        })
    }

    /// Decides which topics to restore, and checks that they can be created. Also returns the dead-letter topics that
    /// exist: those outlive the topic whose letters they hold.
    async fn plan_restore<'a>(
        &self,
        backup: &'a Backup,
        options: &RestoreOptions,
    ) -> Result<(Vec<Target<'a>>, Vec<TopicName>), BackupError> {
        let existing = self.topics().await?;
        let mut names = BTreeMap::new();
        for saved in &backup.manifest.topics {
            names.insert(saved.name.clone(), options.rename(backup, &saved.name)?);
        }

        let mut targets: Vec<Target<'a>> = Vec::new();
        let mut skipped = Vec::new();
        for (index, saved) in backup.manifest.topics.iter().enumerate() {
            let name = names[&saved.name].clone();
            let mut queues = saved.queue_configs();
            for dead_letter in queues.iter_mut().filter_map(|(_, config)| config.spec.dead_letter.as_mut()) {
                *dead_letter = options.rename(backup, dead_letter)?;
            }
            let replication_factor = options.replication_factor.unwrap_or(saved.replication_factor);
            let letter_renaming = LetterRenaming::new(&saved.name, &names);
            let rename_source = |(name, value): (&String, &String)| match copy_source(name).and_then(|it| names.get(it))
            {
                Some(source) => Setting::CopyOf(source).entry(),
                None => (name.clone(), value.clone()),
            };
            let settings =
                saved.settings.iter().filter(|(name, _)| !is_queue_setting(name)).map(rename_source).collect();
            let mut target = Target {
                index,
                saved,
                name,
                replication_factor,
                queues,
                settings,
                letter_renaming,
                existing: None,
                lacks_bucket: false,
            };
            self.skip_tiering_without_bucket(&mut target).await;

            let is_repeated = targets.first().is_some_and(|main| main.existing.is_some());
            match existing
                .iter()
                .find(|topic| topic.name == target.name)
                .map(|topic| (topic, topic.settings.restoring_backup()))
            {
                None => {
                    self.skip_foreign_queues(&mut target).await?;
                    self.validate_target(&target).await?;
                }
                Some((topic, Some(id))) if id == backup.summary.id => {
                    target.existing = Some(topic.id);
                    self.skip_foreign_queues(&mut target).await?;
                }
                Some((_, Some(id))) => return Err(BackupError::Restoring { topic: target.name, backup: id.into() }),
                Some((_, None)) if index > 0 && saved.schedule_destination().is_none() => {
                    skipped.push(target.name);
                    continue;
                }
                Some((_, None)) if is_repeated => continue,
                Some((_, None)) => return Err(BackupError::TopicExists { topic: target.name }),
            }
            targets.push(target);
        }
        Ok((targets, skipped))
    }

    /// Any other error is left to the validation of the whole topic.
    async fn skip_tiering_without_bucket(&self, target: &mut Target<'_>) {
        let is_tiering = |(name, value): &(String, String)| name == REMOTE_STORAGE_ENABLE && value == "true";
        let Some(index) = target.settings.iter().position(is_tiering) else { return };
        let create = CreateTopic {
            name: target.name.clone(),
            id: None,
            partitions: 1,
            replication_factor: 1,
            settings: vec![target.settings[index].clone()],
        };
        let validated = self.client().cluster.call_any_node(ValidateTopic { create: Some(create), alter: None }).await;
        if matches!(validated, Err(RequestError::Refused { refused }) if refused.error_code() == ErrorCode::ARCHIVE_REFUSED)
        {
            target.settings.remove(index);
            target.lacks_bucket = true;
        }
    }

    /// Leaves out the queues that would send dead letters to a topic which is not the client's. Other users have added
    /// them.
    async fn skip_foreign_queues(&self, target: &mut Target<'_>) -> Result<(), AdminError> {
        let is_denied = async |settings| match self
            .validate_creation(&target.name, target.partitions(), target.replication_factor, settings)
            .await
        {
            Err(error) if error.code() == Some(Code::Denied) => Ok(true),
            Err(error) if error.code().is_none_or(Code::is_retriable) => Err(error),
            _ => Ok(false),
        };

        let mut foreign = Vec::new();
        for (group, config) in &target.queues {
            if !config.is_schedule()
                && config.spec.dead_letter.is_some()
                && is_denied(vec![Setting::Queue(group, config).entry()]).await?
            {
                foreign.push(group.clone());
            }
        }
        target.queues.retain(|(group, _)| !foreign.contains(group));
        Ok(())
    }

    async fn validate_target(&self, target: &Target<'_>) -> Result<(), BackupError> {
        let replication_factor = target.replication_factor;
        let settings = [target.settings.clone(), target.queue_settings(None)].concat();
        let validated = self.validate_creation(&target.name, target.partitions(), replication_factor, settings).await;

        // The cluster's own error does not name the option of a restore that helps.
        if validated.as_ref().is_err_and(|error| error.code().is_some_and(|code| !code.is_retriable())) {
            let nodes = self.cluster_status().await?.nodes.len();
            if replication_factor as usize > nodes {
                return Err(BackupError::TooFewNodes { topic: target.name.clone(), replication_factor, nodes });
            }
        }
        Ok(validated?)
    }

    /// Returns the error that the creation of a topic would get, without creating it.
    pub(crate) async fn validate_creation(
        &self,
        name: &TopicName,
        partitions: u32,
        replication_factor: u32,
        settings: Vec<(String, String)>,
    ) -> Result<(), AdminError> {
        let create = CreateTopic { name: name.clone(), id: None, partitions, replication_factor, settings };
        self.client().cluster.call_any_node(ValidateTopic { create: Some(create), alter: None }).await?;
        Ok(())
    }

    /// Returns the error that [`alter_topic`](Self::alter_topic) would get, without changing the topic.
    #[cfg(feature = "topic-files")]
    pub(crate) async fn validate_change(
        &self,
        name: &TopicName,
        settings: Vec<(String, String)>,
        partitions: u32,
    ) -> Result<(), AdminError> {
        let settings = settings.into_iter().map(|(name, value)| (name, Some(value))).collect();
        let alter = highwater_protocol::api::AlterTopic { name: name.clone(), settings, partitions };
        self.client().cluster.call_any_node(ValidateTopic { create: None, alter: Some(alter) }).await?;
        Ok(())
    }

    async fn create_target(&self, target: &Target<'_>, backup_id: &str) -> Result<TopicId, AdminError> {
        let id = match target.existing {
            Some(id) => self.client().cluster.topic(&target.name).await.map(|_| id)?,
            None => {
                let mut topic = NewTopic::new(target.name.clone())
                    .partitions(target.partitions())
                    .replication_factor(target.replication_factor)
                    .with(Setting::Restoring(backup_id));
                for (name, value) in target.settings.clone() {
                    topic = topic.setting(name, value);
                }
                // A later value of a setting replaces an earlier one.
                self.create_topic(topic.with(Setting::RetentionMs(None)).with(Setting::RetentionBytes(None))).await?;
                self.describe_topic(&target.name).await?.id
            }
        };

        if !self.client().cluster.has_topic(id) {
            // This client knows an earlier topic of the same name.
            self.client().cluster.refresh().await?;
        }
        Ok(id)
    }

    async fn restore_groups(&self, target: &Target<'_>, id: TopicId) -> Result<(), RequestError> {
        let mut requests = Vec::new();
        for group in &target.saved.groups {
            let start = group.start.parse().unwrap_or(Position::Earliest);
            for offsets in group.offsets.chunks(OFFSETS_PER_REQUEST) {
                // The epochs of the backup's leaders mean nothing in the new topic.
                let offsets = offsets.iter().map(|it| CommitOffset {
                    topic: id,
                    partition: it.partition,
                    offset: it.offset,
                    leader_epoch: 0,
                    metadata: it.metadata.clone(),
                });
                let request = RestoreOffsets { group: group.name.clone(), start, offsets: offsets.collect() };
                let coordinator = Coordinator::new(group.name.clone());
                requests.push(async move { coordinator.request(self.client(), request).await.map(drop) }.boxed());
            }
        }
        run_all(requests, REQUESTS_AT_ONCE).await.map(drop)
    }

    async fn restore_partitions(
        &self,
        backup: &Backup,
        target: &Target<'_>,
        id: TopicId,
        progress: &ProgressCounter<'_>,
    ) -> Result<(), BackupError> {
        let mut uploads = Vec::new();
        for (partition, saved) in (0..).zip(&target.saved.partitions) {
            let leader = Leader::new(self, &target.name, TopicPartition { topic: id, partition });
            let restore = async move {
                let reader = backup.read_partition(target.index, partition).await?;
                upload(leader, *saved, reader, target.letter_renaming.as_ref(), progress).await
            };
            uploads.push(restore.boxed());
        }
        run_all(uploads, PARTITIONS_AT_ONCE).await.map(drop)
    }

    /// Adds the queues with all records in them, and then removes those that were settled.
    async fn restore_queues(&self, target: &Target<'_>, id: TopicId) -> Result<(), AdminError> {
        if target.queues.is_empty() {
            return Ok(());
        }
        let queues = target.queue_settings(Some(Position::Earliest));
        self.alter_topic(&target.name, queues.into_iter().map(|(name, value)| (name, Some(value))).collect(), 0)
            .await?;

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

    /// Gives the topic its own settings, and opens it to clients, in one change.
    async fn finish_target(&self, target: &Target<'_>) -> Result<(), AdminError> {
        let mut settings = vec![unset(RESTORE_SETTING)];
        settings.extend(RETENTION_SETTINGS.map(|name| (name.to_owned(), target.saved.settings.get(name).cloned())));
        settings.extend(target.queue_settings(None).into_iter().map(|(name, value)| (name, Some(value))));
        self.alter_topic(&target.name, settings, 0).await
    }
}
