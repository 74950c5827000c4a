//! `highwater cluster export` and `highwater cluster apply`: topics, their settings and their work queues as a TOML
//! file.

use crate::{
    CommandContext, error_with_advice,
    output::{self, Row, or_dash},
};
use anyhow::Context as _;
use highwater_client::topic_files::{Action, Difference, TopicsFile};
use std::{
    io::Read as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

// A doc comment would replace the command's description.
#[derive(clap::Args)]
pub(crate) struct ApplyArgs {
    /// TOML file, as `cluster export` prints it; - reads stdin
    #[arg(value_hint = clap::ValueHint::FilePath)]
    file: PathBuf,
    /// Show the differences, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Row for Difference {
    const COLUMNS: &'static [&'static str] = &["ACTION", "TOPIC", "KEY", "CURRENT", "NEW", ""];
    fn cells(&self) -> Vec<String> {
        vec![
            format!("{:?}", self.action).to_lowercase(),
            self.topic.clone(),
            or_dash(self.key.as_ref()),
            or_dash(self.current.as_ref()),
            or_dash(self.new.as_ref()),
            self.reason.clone().unwrap_or_default(),
        ]
    }
}

pub(super) async fn export(context: &CommandContext) -> anyhow::Result<ExitCode> {
    let export = context.with_client(async |client| {
        let export = client.admin().export_topics().await.map_err(error_with_advice)?;
        // A scheduled export must not succeed with an empty file from the day that security is turned on.
        let is_restricted = crate::security::warn_if_anonymous(&client.admin()).await;
        anyhow::ensure!(!is_restricted || !export.topics.is_empty(), "no topic is visible; log in to export them");
        Ok(export)
    });
    let export = export.await?;
    for topic in &export.being_restored {
        output::eprint_line(format!("warning: left out topic {topic}, which is being restored"));
    }

    context.output.print_value(&export, || export.to_toml())?;
    Ok(ExitCode::SUCCESS)
}

fn read_file(path: &Path) -> anyhow::Result<TopicsFile> {
    if path != Path::new("-") {
        return Ok(TopicsFile::read(path)?);
    }

    let mut bytes = Vec::new();
    std::io::stdin().read_to_end(&mut bytes).context("failed to read stdin")?;
    Ok(TopicsFile::parse(&bytes, "stdin")?)
}

pub(super) async fn apply(context: &CommandContext, args: ApplyArgs) -> anyhow::Result<ExitCode> {
    let file = read_file(&args.file)?;
    context.with_connection(async |client| apply_file(context, &client.admin(), &file, args.dry_run).await).await
}

async fn apply_file(
    context: &CommandContext,
    admin: &highwater_client::Admin,
    file: &TopicsFile,
    dry_run: bool,
) -> anyhow::Result<ExitCode> {
    let plan = crate::await_response(admin.plan_topics(file)).await.map_err(error_with_advice)?;
    context.output.print_rows(&plan.differences, "no differences")?;
    if plan.other_topics > 0 {
        context.print_hint(|| {
            format!("not in the file, and kept: {}", output::pluralize(plan.other_topics as u64, "topic"))
        });
    }
    if !dry_run {
        admin.apply_topics(&plan).await.map_err(error_with_advice)?;
    }

    let count = |actions: &[Action]| plan.differences.iter().filter(|it| actions.contains(&it.action)).count() as u64;
    let changes = count(&[Action::Create, Action::Add, Action::Change]);
    if changes > 0 {
        let changes = output::pluralize(changes, "change");
        context.print_hint(|| if dry_run { format!("dry run: {changes} not made") } else { format!("made {changes}") });
    }
    if plan.moves_replicas() && !dry_run {
        context.print_hint(|| "replicas move in the background; follow them with `highwater cluster moves`".into());
    }

    match count(&[Action::Refuse]) {
        0 => Ok(ExitCode::SUCCESS),
        refused => {
            anyhow::bail!("{} cannot be applied; see the reasons above", output::pluralize(refused, "difference"))
        }
    }
}
