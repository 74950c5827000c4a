//! `backup` and `restore` of `highwater topic` and `highwater security`: show the progress and the result of the
//! client's calls.

use super::{
    CommandContext, error_with_advice,
    output::{self, format_count, pluralize},
    time,
};
use anyhow::Context as _;
use highwater_client::{
    BackupProgress, BackupStage, BackupSummary, EncryptionKeys, RestoreOptions, TopicSummary, verify_encrypted_backup,
};
use highwater_protocol::{
    copy::Copier,
    types::{Position, TopicName, security::SecurityMode},
};
use indicatif::{HumanBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use std::{path::PathBuf, process::ExitCode};

// Doc comments on these structs would replace the descriptions of their commands.
#[derive(clap::Args)]
pub(super) struct BackupArgs {
    /// Topic name
    topic: TopicName,
    /// Directory for the backup; must be new or empty
    #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    directory: PathBuf,
    /// Encrypt the backup with the first key in this file, which has the format of archive.key_file
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    key_file: Option<PathBuf>,
}

#[derive(clap::Args)]
pub(super) struct RestoreArgs {
    /// Directory of the backup
    #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    directory: PathBuf,
    /// Name of the new topic [default: the name in the backup]
    #[arg(long = "as", value_name = "NAME")]
    name: Option<TopicName>,
    /// Number of replicas of each partition [default: as in the backup]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: Option<u32>,
    /// Leave out the offsets and configs of consumer groups
    #[arg(long)]
    no_groups: bool,
    /// Let retention and the ttl of queues count from the restore, not from the first append
    #[arg(long)]
    reset_age: bool,
    /// Only verify the backup; needs no cluster
    #[arg(long)]
    dry_run: bool,
    /// File with the key of an encrypted backup
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    key_file: Option<PathBuf>,
}

#[derive(clap::Args)]
pub(super) struct SecurityArgs {
    /// File of the backup
    #[arg(value_hint = clap::ValueHint::FilePath)]
    file: PathBuf,
    /// File with the backup's key, in the format of archive.key_file
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    key_file: PathBuf,
}

fn read_keys(path: Option<PathBuf>) -> anyhow::Result<EncryptionKeys> {
    let Some(path) = path else { return Ok(EncryptionKeys::default()) };
    let read = || anyhow::Ok(EncryptionKeys::parse(&std::fs::read_to_string(&path)?)?);
    read().with_context(|| format!("cannot use the key file {}", path.display()))
}

pub(super) async fn backup(context: &CommandContext, args: BackupArgs) -> anyhow::Result<ExitCode> {
    let keys = read_keys(args.key_file)?;
    let client = context.connect().await?;
    let display = ProgressDisplay::new();
    let show = |progress| display.show(progress);
    let result = client.admin().backup_topic_encrypted(&args.topic, &args.directory, &keys, show).await;
    display.bar.finish_and_clear();
    client.disconnect().await;
    let summary = result.map_err(error_with_advice)?;

    print_summary(context, &summary, &format!("backed up {} to {}", args.topic, args.directory.display()))?;
    for topic in &summary.skipped_topics {
        output::eprint_line(format!(
            "note: topic {topic} holds failed records and may be shared, so it needs a backup of its own"
        ));
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn restore(context: &CommandContext, args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let RestoreArgs { directory, name, replication_factor, no_groups, reset_age, dry_run, key_file } = args;
    let keys = read_keys(key_file)?;
    let display = ProgressDisplay::new();
    if dry_run {
        let result = verify_encrypted_backup(&directory, &keys, |progress| display.show(progress)).await;
        display.bar.finish_and_clear();
        print_summary(context, &result.map_err(error_with_advice)?, &format!("{} is intact", directory.display()))?;
        return Ok(ExitCode::SUCCESS);
    }

    let mut options = name.into_iter().fold(RestoreOptions::default().keys(keys), RestoreOptions::name);
    options = replication_factor.into_iter().fold(options, RestoreOptions::replication_factor);
    if reset_age {
        options = options.reset_age();
    }
    if no_groups {
        options = options.without_groups();
    }

    let client = context.connect().await?;
    let result = client.admin().restore_topic(&directory, &options, |progress| display.show(progress)).await;
    display.bar.finish_and_clear();
    client.disconnect().await;
    if result.is_err() && *display.stage.lock() == Some(BackupStage::Restoring) {
        output::eprint_line("note: the topic stays closed to clients; run this command again to continue the restore");
    }
    let summary = result.map_err(error_with_advice)?;

    print_summary(context, &summary, &format!("restored {}", directory.display()))?;
    for topic in &summary.skipped_topics {
        output::eprint_line(format!("note: dead-letter topic {topic} already exists, and was left unchanged"));
    }
    for topic in &summary.untiered_topics {
        output::eprint_line(format!("warning: topic {topic} is not tiered here, because the cluster has no bucket"));
    }
    for (topic, queue) in &summary.skipped_queues {
        output::eprint_line(format!(
            "warning: queue {queue} of {topic} was left out, with its position: this user may not use its dead-letter topic"
        ));
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn backup_security(context: &CommandContext, args: SecurityArgs) -> anyhow::Result<()> {
    let SecurityArgs { file, key_file } = args;
    let keys = read_keys(Some(key_file))?;
    let summary = context.request(async |admin| admin.backup_security(&file, &keys).await).await?;

    let value = serde_json::json!({ "entries": summary.entries, "mode": summary.mode.name() });
    let text = || format!("backed up users, ACLs and quotas to {} (entries: {})", file.display(), summary.entries);
    context.output.print_value(&value, text)
}

pub(super) async fn restore_security(context: &CommandContext, args: SecurityArgs) -> anyhow::Result<()> {
    let SecurityArgs { file, key_file } = args;
    let keys = read_keys(Some(key_file))?;
    let current_mode = context.request(async |admin| admin.security().await).await?.mode;
    let summary = context.request(async |admin| admin.restore_security(&file, &keys).await).await?;

    for entry in &summary.skipped {
        output::eprint_line(format!("warning: skipped {entry}"));
    }
    output::eprint_line("warning: users, tokens, keys and ACLs that were removed after the backup are valid again");
    let (entries, mode) = (summary.entries, summary.mode);
    if current_mode != SecurityMode::Enforce && ![SecurityMode::Off, current_mode].contains(&mode) {
        output::eprint_line(format!(
            "warning: the ACLs are not enforced here; to set the saved security mode, run `highwater security {mode}`"
        ));
    }
    let value = serde_json::json!({ "entries": entries, "mode": mode.name(), "skipped": summary.skipped });
    context.output.print_value(&value, || format!("restored users, ACLs and quotas (entries: {entries})"))
}

fn print_summary(context: &CommandContext, summary: &BackupSummary, outcome: &str) -> anyhow::Result<()> {
    context.output.print_value(summary, || {
        let row = |topic: &TopicSummary| {
            let TopicSummary { topic, partitions, records, bytes, groups, queues, .. } = topic;
            let sizes = [partitions.to_string(), format_count(*records), HumanBytes(*bytes).to_string()];
            [topic.to_string()].into_iter().chain(sizes).chain([groups.to_string(), queues.to_string()]).collect()
        };
        let columns = ["TOPIC", "PARTITIONS", "RECORDS", "SIZE", "GROUPS", "QUEUES"];
        let table = output::format_table(&columns, summary.topics.iter().map(row));
        let taken = time::format_position(Position::Time(summary.created_ms));
        format!("{outcome} (backup {}, taken {taken})\n{table}", summary.id)
    })?;

    context.print_hint(|| Copier::Backup.omissions_note());
    for warning in &summary.warnings {
        output::eprint_line(format!("warning: {warning}"));
    }
    if summary.deleted_records > 0 {
        let records = pluralize(summary.deleted_records, "record");
        output::eprint_line(format!(
            "warning: the backup lacks the oldest {records}, deleted while it was being taken"
        ));
    }
    Ok(())
}

/// A progress bar on stderr, if that is a terminal.
struct ProgressDisplay {
    bar: ProgressBar,
    stage: Mutex<Option<BackupStage>>,
}

impl ProgressDisplay {
    fn new() -> Self {
        let template = "{prefix} {bar:30} {human_pos}/{human_len} records, {msg}, {eta} left";
        let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_style(style);
        Self { bar, stage: Mutex::default() }
    }

    fn show(&self, progress: BackupProgress) {
        if self.stage.lock().replace(progress.stage) != Some(progress.stage) {
            self.bar.reset();
            self.bar.set_length(progress.records_total);
            self.bar.set_prefix(match progress.stage {
                BackupStage::Saving => "saving",
                BackupStage::Verifying => "verifying",
                BackupStage::Restoring => "restoring",
                _ => "working",
            });
        }
        self.bar.set_message(HumanBytes(progress.bytes).to_string());
        self.bar.set_position(progress.records);
    }
}
