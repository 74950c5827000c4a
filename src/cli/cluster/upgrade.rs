//! `highwater cluster finalize-upgrade`, and the state of an upgrade in the output of commands.

use crate::CommandContext;
use highwater_client::UpgradeStatus;
use std::process::ExitCode;

#[derive(serde::Serialize)]
pub(super) struct UpgradeRow {
    finalized: bool,
    feature_level: u32,
    feature_level_max: u32,
    oldest_release: String,
}

impl From<&UpgradeStatus> for UpgradeRow {
    fn from(status: &UpgradeStatus) -> Self {
        Self {
            finalized: status.is_finalized(),
            feature_level: status.feature_level,
            feature_level_max: status.feature_level_max,
            oldest_release: status.oldest_release.clone(),
        }
    }
}

pub(super) async fn finalize(context: CommandContext) -> anyhow::Result<ExitCode> {
    let status = context.request(async |admin| admin.finalize_upgrade().await).await?;
    context.output.print_value(&UpgradeRow::from(&status), || status.to_string())?;
    Ok(ExitCode::SUCCESS)
}
