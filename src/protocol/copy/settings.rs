//! The settings that a copied topic gets in its new cluster.

use crate::{
    limits::ROLES_SINCE,
    types::{
        Position, RESTORE_SETTING,
        roles::remove_roles,
        settings::{RETENTION_BYTES, RETENTION_MS, Setting, SettingChange, TopicSettings as _, is_queue_setting},
    },
};
use std::collections::BTreeMap;

/// Adds the `inherited` settings for which the new cluster has other `defaults`, and removes those that it derives at
/// its feature level.
pub fn adapt_settings(
    settings: &mut Vec<(String, String)>,
    inherited: &BTreeMap<String, String>,
    defaults: &BTreeMap<String, String>,
    feature_level: u32,
) {
    for (name, value) in inherited {
        if settings.value_of(name).is_none() && defaults.get(name) != Some(value) {
            settings.push((name.clone(), value.clone()));
        }
    }
    if feature_level < ROLES_SINCE {
        remove_roles(settings);
    }
}

/// The steps in which a restore gives a topic these settings.
#[derive(Clone, Copy, Debug)]
pub struct RestoreSettings<'a>(pub &'a [(String, String)]);

impl RestoreSettings<'_> {
    /// Returns the settings of the new topic. It has no queues, and no retention before they hold its records.
    pub fn initial(self, restore_id: &str) -> Vec<(String, String)> {
        let own = self.0.iter().filter(|(name, _)| !is_queue_setting(name)).cloned();
        // A later value of a setting replaces an earlier one.
        let temporary = [Setting::Restoring(restore_id), Setting::RetentionMs(None), Setting::RetentionBytes(None)];
        own.chain(temporary.map(Setting::entry)).collect()
    }

    /// Returns the changes that add the queues. One without a saved position must not skip the restored records.
    pub fn queues_from_start(self) -> Vec<SettingChange> {
        let changes = self.0.queues().map(|(group, mut config)| {
            config.spec.start = Position::Earliest;
            Setting::Queue(&group, &config).change()
        });
        changes.collect()
    }

    /// Returns the changes that give the topic its own settings, and open it to clients.
    pub fn last(self) -> Vec<SettingChange> {
        let retention = [RETENTION_MS, RETENTION_BYTES].map(|name| (name, self.0.value_of(name)));
        let queues = self.0.entries().filter(|(name, _)| is_queue_setting(name)).map(|(name, text)| (name, Some(text)));
        let changes = [(RESTORE_SETTING, None)].into_iter().chain(retention).chain(queues);
        changes.map(|(name, value)| (name.to_owned(), value.map(str::to_owned))).collect()
    }
}
