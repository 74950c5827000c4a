//! `highwater user key`: manages the access keys of RocketMQ's clients.

use super::list_users;
use crate::{CommandContext, error_with_advice, login::read_file_or_stdin, output::Row};
use anyhow::{Context as _, ensure};
use highwater_client::AccessKeyInfo;
use highwater_protocol::types::security::{AccessKeyId, UserName};
use serde::Serialize;
use serde_json::json;
use std::path::PathBuf;

/// Subcommands of `highwater user key`.
#[derive(clap::Subcommand)]
pub(crate) enum Command {
    /// Create an access key with a user's rights, and print its id and secret; the secret cannot be shown again
    Create(KeyArgs),
    /// Add an access key that applications have already
    Import {
        #[command(flatten)]
        key: KeyArgs,
        /// Id of the key: the applications' accessKey
        #[arg(long)]
        id: AccessKeyId,
        /// File with their secretKey, or - for stdin
        #[arg(long, value_name = "FILE")]
        secret_file: PathBuf,
    },
    /// List access keys, without their secrets
    #[command(alias = "ls")]
    List {
        /// Show only the keys of this user
        name: Option<UserName>,
    },
    /// Revoke an access key, and end its connections
    Revoke {
        /// Id of the key, as `user key list` shows it
        // Parsed later, because the parser's errors would repeat a secret that was given by mistake.
        id: String,
    },
}

#[derive(clap::Args)]
pub(crate) struct KeyArgs {
    /// Name of the user, which needs no password
    name: UserName,
    /// A note on the key's purpose
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

#[derive(Serialize)]
struct KeyRow {
    id: String,
    user: String,
    description: String,
}

impl From<AccessKeyInfo> for KeyRow {
    fn from(key: AccessKeyInfo) -> Self {
        Self { id: key.id.into(), user: key.user.into(), description: key.description }
    }
}

impl Row for KeyRow {
    const COLUMNS: &'static [&'static str] = &["ID", "USER", "DESCRIPTION"];

    fn cells(&self) -> Vec<String> {
        vec![self.id.clone(), self.user.clone(), self.description.clone()]
    }
}

pub(super) async fn run(context: &CommandContext, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Create(key) => create(context, key).await,
        Command::Import { key, id, secret_file } => {
            let secret = read_file_or_stdin(&secret_file).context("no secret")?;
            import(context, key, &id, &secret).await
        }
        Command::List { name } => {
            let mut keys = context.with_admin(list_users).await?.access_keys;
            keys.retain(|key| name.as_ref().is_none_or(|name| key.user == *name));
            let rows: Vec<_> = keys.into_iter().map(KeyRow::from).collect();
            context.output.print_rows(&rows, "no access keys; create one with `highwater user key create NAME`")
        }
        Command::Revoke { id } => revoke(context, &id.parse()?).await,
    }
}

async fn create(context: &CommandContext, KeyArgs { name, description }: KeyArgs) -> anyhow::Result<()> {
    let description = description.unwrap_or_default();
    let created = context.request(async |admin| admin.create_access_key(&name, &description).await).await?;

    let value = json!({ "id": created.id.as_str(), "user": name.as_str(), "secret": created.secret });
    context.output.print_value(&value, || format!("accessKey={}\nsecretKey={}", created.id, created.secret))?;
    context.print_hint(|| format!("created an access key for {name}; store it now, as it cannot be shown again"));
    Ok(())
}

async fn import(context: &CommandContext, key: KeyArgs, id: &AccessKeyId, secret: &str) -> anyhow::Result<()> {
    let (name, description) = (key.name, key.description.unwrap_or_default());
    context.request(async |admin| admin.import_access_key(&name, id, secret, &description).await).await?;

    let value = json!({ "id": id.as_str(), "user": name.as_str() });
    context.output.print_value(&value, || format!("imported access key {id} for {name}"))
}

async fn revoke(context: &CommandContext, id: &AccessKeyId) -> anyhow::Result<()> {
    let change = context.with_admin(async |admin| {
        let exists = list_users(admin).await?.access_keys.iter().any(|key| key.id == *id);
        ensure!(exists, "no access key has this id; see `highwater user key list`");
        admin.revoke_access_key(id).await.map_err(error_with_advice)
    });
    change.await?;
    context.output.print_value(&json!({ "id": id.as_str() }), || format!("revoked access key {id}"))
}
