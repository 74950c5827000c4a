//! Plans a restore: the topics that it creates, with their names and settings in this cluster.

use super::{BackupError, RestoreOptions, letters::LetterRenaming, manifest::SavedTopic, reader::Backup};
use crate::{Admin, AdminError};
use highwater_protocol::{
    api::{Code, CreateTopic, ErrorCode, ExportedCluster, ValidateTopic},
    copy::adapt_settings,
    types::{
        GroupName, TopicId, TopicName,
        cleanup::{CLEANUP_POLICY, CleanupPolicy},
        format_duration,
        roles::{ROLE_SETTING, TopicRole},
        settings::{RETENTION_MS, Setting, TopicSettings as _, copy_source, is_queue_setting},
        tiering::REMOTE_STORAGE_ENABLE,
    },
};
use std::collections::BTreeMap;

/// A topic to restore.
pub(super) struct Target<'a> {
    /// The index of `saved` in the manifest.
    pub(super) index: usize,
    pub(super) saved: &'a SavedTopic,
    pub(super) name: TopicName,
    pub(super) replication_factor: u32,
    /// The settings, with the dead-letter topics and the sources of copies renamed.
    pub(super) settings: Vec<(String, String)>,
    pub(super) letter_renaming: Option<LetterRenaming>,
    /// The topic's id, if an earlier attempt has created it.
    pub(super) existing: Option<TopicId>,
    /// Whether the topic was tiered, and this cluster has no bucket.
    pub(super) lacks_bucket: bool,
}

impl Target<'_> {
    pub(super) fn partitions(&self) -> u32 {
        u32::try_from(self.saved.partitions.len()).unwrap_or(u32::MAX)
    }

    pub(super) fn has_queue(&self, group: &GroupName) -> bool {
        self.settings.has_queue(group)
    }

    /// Returns a warning if records are too old for the topic's retention, or for the `ttl` of a queue.
    pub(super) fn expiry_warning(&self, defaults: &BTreeMap<String, String>, now_ms: u64) -> Option<String> {
        let policy =
            self.settings.value_of(CLEANUP_POLICY).and_then(CleanupPolicy::parse).unwrap_or(CleanupPolicy::DELETE);
        let retention = self.settings.value_of(RETENTION_MS).or(defaults.value_of(RETENTION_MS));
        // A schedule keeps the records that wait.
        let retention_ms =
            retention.filter(|_| policy.deletes && !self.settings.has_schedule()).and_then(|ms| ms.parse().ok());
        let limit_ms = self.settings.queues().filter_map(|(_, queue)| queue.spec.ttl_ms).chain(retention_ms).min()?;

        let expired = self.saved.partitions.iter().zip(&self.saved.states).map(|(saved, state)| {
            state.append_times.end_before(now_ms.saturating_sub(limit_ms)).saturating_sub(saved.log_start)
        });
        let records = expired.fold(0, u64::saturating_add).min(self.saved.records());
        (records > 0).then(|| {
            format!(
                "up to {records} records of {} are older than {}, and expire now unless a queue holds them; to keep them, \
                 delete the topic and restore it with --reset-age",
                self.name,
                format_duration(limit_ms)
            )
        })
    }
}

impl Admin {
    /// Decides which topics to restore, and checks that they can be created. Also returns the dead-letter topics that
    /// exist: those outlive the topic whose letters they hold.
    pub(super) async fn plan_restore<'a>(
        &self,
        backup: &'a Backup,
        options: &RestoreOptions,
        cluster: &ExportedCluster,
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
            let letter_renaming = LetterRenaming::new(&saved.name, &saved.settings, &names);
            let rename_source = |(name, value): (&String, &String)| match copy_source(name).and_then(|it| names.get(it))
            {
                Some(source) => Setting::CopyOf(source).entry(),
                None => (name.clone(), value.clone()),
            };
            let mut settings: Vec<_> =
                saved.settings.iter().filter(|(name, _)| !is_queue_setting(name)).map(rename_source).collect();
            settings.extend(queues.iter().map(|(group, config)| Setting::Queue(group, config).entry()));
            let role = TopicRole::of(saved.name.as_str(), &saved.settings);
            if TopicRole::of(name.as_str(), &settings[..]) != role {
                settings.push((ROLE_SETTING.into(), role.name().into()));
            }
            adapt_settings(&mut settings, &backup.manifest.defaults, &cluster.state.defaults, cluster.feature_level);
            let mut target = Target {
                index,
                saved,
                name,
                replication_factor,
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
        let validated = self.validate_creation(&target.name, 1, 1, vec![target.settings[index].clone()]).await;
        if validated.is_err_and(|error| error.error_code() == Some(ErrorCode::ARCHIVE_REFUSED)) {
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
        for (group, config) in Vec::from_iter(target.settings.queues()) {
            let setting = Setting::Queue(&group, &config).entry();
            if !config.is_schedule() && config.spec.dead_letter.is_some() && is_denied(vec![setting.clone()]).await? {
                foreign.push(setting.0);
            }
        }
        target.settings.retain(|(name, _)| !foreign.contains(name));
        Ok(())
    }

    async fn validate_target(&self, target: &Target<'_>) -> Result<(), BackupError> {
        let replication_factor = target.replication_factor;
        let settings = target.settings.clone();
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
}
