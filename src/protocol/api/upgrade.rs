//! Messages about the upgrade of a cluster.

use crate::limits::FEATURE_LEVEL;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The oldest release that can run at each feature level. No cluster can return to 0.1.0.
const OLDEST_RELEASES: [&str; FEATURE_LEVEL as usize + 1] = ["0.1.1", "0.1.1", "0.1.1", "0.1.2", "0.1.3", "0.1.4"];

/// Raises the cluster's feature level to that of the responding node's release.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FinalizeUpgrade {}

/// Whether the cluster's upgrade can be rolled back. Also the response to the request that finalizes it.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UpgradeStatus {
    /// Feature level of the cluster.
    #[serde(rename = "l", default)]
    pub feature_level: u32,
    /// Feature level of the responding node's release.
    #[serde(rename = "m", default)]
    pub feature_level_max: u32,
    /// Version of the oldest release that a node may run.
    #[serde(rename = "o", default)]
    pub oldest_release: String,
}

impl UpgradeStatus {
    /// Returns the status that a node of this release reports at a feature level.
    #[doc(hidden)]
    pub fn at(feature_level: u32) -> Self {
        let oldest_release = OLDEST_RELEASES[feature_level.min(FEATURE_LEVEL) as usize].into();
        Self { feature_level, feature_level_max: FEATURE_LEVEL, oldest_release }
    }

    /// Whether the cluster uses all features and formats of the responding node's release.
    pub fn is_finalized(&self) -> bool {
        self.feature_level >= self.feature_level_max
    }
}

impl fmt::Display for UpgradeStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { feature_level, feature_level_max, oldest_release } = self;
        if self.is_finalized() {
            return write!(f, "feature level {feature_level}, finalized: nodes need release {oldest_release} or later");
        }
        write!(
            f,
            "feature level {feature_level} of {feature_level_max}, not finalized: a rollback to {oldest_release} is \
             possible until you run `highwater cluster finalize-upgrade` or use a new feature"
        )
    }
}
