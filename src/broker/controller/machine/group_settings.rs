//! The settings of consumer groups, by Kafka's names for them. They are part of the metadata because they exist before
//! and after their group, and because the leaders of partitions need those of share groups.

use super::{ControllerMachine, Reply, security::Shared};
use highwater_protocol::types::GroupName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Number of the [`AlterGroupSettings`] command in the log.
pub const ALTER_GROUP_SETTINGS: u8 = 55;

/// A command that changes some settings of a consumer group. The proposer validates them. Needs feature level 3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlterGroupSettings {
    /// The consumer group, which need not exist.
    #[serde(rename = "g")]
    pub group: GroupName,
    /// The names and new values; `None` restores the default.
    #[serde(rename = "s", default)]
    pub changes: Vec<(String, Option<String>)>,
}

/// The settings of all consumer groups that have any. Clones share them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AllGroupSettings(Shared<BTreeMap<GroupName, BTreeMap<String, String>>>);

impl AllGroupSettings {
    /// Returns the settings by group.
    pub fn by_group(&self) -> &BTreeMap<GroupName, BTreeMap<String, String>> {
        &self.0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl ControllerMachine {
    pub(super) fn alter_group_settings(&mut self, AlterGroupSettings { group, changes }: AlterGroupSettings) -> Reply {
        let groups = self.edit_metadata().group_settings.0.edit();
        let mut settings = groups.remove(&group).unwrap_or_default();
        for (name, value) in changes {
            match value {
                Some(value) => settings.insert(name, value),
                None => settings.remove(&name),
            };
        }

        if !settings.is_empty() {
            groups.insert(group, settings);
        }
        Reply::Recorded
    }
}
