//! `highwater user`: manages users, their passwords, tokens and access keys.

mod key;

use super::{
    CommandContext, error_with_advice,
    login::read_new_password,
    output::{Row, pluralize, shell_quote},
    time,
};
use anyhow::{anyhow, ensure};
use highwater_client::{Admin, TokenInfo, UserList};
use highwater_protocol::types::security::{TokenId, UserName};
use serde::Serialize;
use serde_json::json;
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

/// Subcommands of `highwater user`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Create a user with a password, which is read from stdin or a prompt
    Create(PasswordArgs),
    /// Change a user's password; connections with the old one end
    Password(PasswordArgs),
    /// List the users that have a password, a token or an access key, or are disabled
    #[command(alias = "ls")]
    List,
    /// Delete a user's password, tokens and access keys, and end its connections; its ACLs and quotas remain
    #[command(alias = "rm")]
    Delete(UserArg),
    /// Block all logins of a user, also by certificate or JWT, and end its connections
    Disable(UserArg),
    /// Allow the logins of a disabled user again
    Enable(UserArg),
    /// Create, list and revoke tokens
    #[command(subcommand, alias = "tokens")]
    Token(TokenCommand),
    /// Create, list and revoke the access keys of RocketMQ's clients
    #[command(subcommand, alias = "keys")]
    Key(key::Command),
}

#[derive(clap::Args)]
pub(super) struct UserArg {
    /// Name of the user
    name: UserName,
}

#[derive(clap::Args)]
pub(super) struct PasswordArgs {
    /// Name of the user
    name: UserName,
    /// File with the new password [default: stdin, or a prompt]
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
}

#[derive(clap::Subcommand)]
pub(super) enum TokenCommand {
    /// Create a token with a user's rights, and print it; it cannot be shown again
    Create {
        /// Name of the user, which needs no password
        name: UserName,
        /// Time until the token expires, such as 12h or 90d [default: it is valid until revoked]
        #[arg(long, value_name = "DURATION", value_parser = time::parse_duration_ms)]
        expires_in: Option<u64>,
        /// A note on the token's purpose
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
    },
    /// List tokens, without their secrets
    #[command(alias = "ls")]
    List {
        /// Show only the tokens of this user
        name: Option<UserName>,
    },
    /// Revoke a token, and end its connections
    Revoke {
        /// Id of the token, as `user token list` shows it
        // Parsed later, because the parser's errors would repeat a whole token.
        id: String,
    },
}

#[derive(Default, Serialize)]
struct UserRow {
    name: String,
    disabled: bool,
    mechanisms: Vec<&'static str>,
    tokens: u64,
    access_keys: u64,
}

impl Row for UserRow {
    const COLUMNS: &'static [&'static str] = &["USER", "STATE", "PASSWORD", "TOKENS", "KEYS"];

    fn cells(&self) -> Vec<String> {
        let state = if self.disabled { "disabled" } else { "enabled" };
        let password = if self.mechanisms.is_empty() { "-".into() } else { self.mechanisms.join(", ") };
        vec![self.name.clone(), state.into(), password, self.tokens.to_string(), self.access_keys.to_string()]
    }
}

fn user_rows(list: &UserList) -> Vec<UserRow> {
    let mut rows = BTreeMap::<String, UserRow>::new();
    for user in &list.users {
        let row = rows.entry(user.name.to_string()).or_default();
        row.disabled = user.disabled;
        row.mechanisms = user.credentials.iter().map(|(mechanism, _)| mechanism.name()).collect();
    }
    for token in &list.tokens {
        rows.entry(token.user.to_string()).or_default().tokens += 1;
    }
    for key in &list.access_keys {
        rows.entry(key.user.to_string()).or_default().access_keys += 1;
    }
    rows.into_iter().map(|(name, row)| UserRow { name, ..row }).collect()
}

#[derive(Serialize)]
struct TokenRow {
    id: String,
    user: String,
    expires_at_ms: Option<u64>,
    description: String,
}

impl From<TokenInfo> for TokenRow {
    fn from(token: TokenInfo) -> Self {
        let TokenInfo { id, user, expires_at_ms, description } = token;
        Self { id: id.to_string(), user: user.to_string(), expires_at_ms, description }
    }
}

impl Row for TokenRow {
    const COLUMNS: &'static [&'static str] = &["ID", "USER", "EXPIRES", "DESCRIPTION"];

    fn cells(&self) -> Vec<String> {
        let expires = match self.expires_at_ms {
            None => "never".into(),
            Some(ms) if ms <= time::now_ms() => "expired".into(),
            Some(ms) => time::format_time(ms),
        };
        vec![self.id.clone(), self.user.clone(), expires, self.description.clone()]
    }
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Create(args) => create(&context, args).await,
        Command::Password(args) => change_password(&context, args).await,
        Command::List => {
            let list = context.with_admin(list_users).await?;
            context.output.print_rows(&user_rows(&list), "no users; create one with `highwater user create NAME`")
        }
        Command::Delete(UserArg { name }) => delete(&context, &name).await,
        Command::Disable(UserArg { name }) => set_disabled(&context, &name, true).await,
        Command::Enable(UserArg { name }) => set_disabled(&context, &name, false).await,
        Command::Token(TokenCommand::Create { name, expires_in, description }) => {
            create_token(&context, &name, expires_in, &description.unwrap_or_default()).await
        }
        Command::Token(TokenCommand::List { name }) => {
            let mut tokens = context.with_admin(list_users).await?.tokens;
            tokens.retain(|token| name.as_ref().is_none_or(|name| token.user == *name));
            let rows: Vec<_> = tokens.into_iter().map(TokenRow::from).collect();
            context.output.print_rows(&rows, "no tokens; create one with `highwater user token create NAME`")
        }
        Command::Token(TokenCommand::Revoke { id }) => revoke_token(&context, id.parse()?).await,
        Command::Key(command) => key::run(&context, command).await,
    }
}

async fn list_users(admin: &Admin) -> anyhow::Result<UserList> {
    admin.users().await.map_err(error_with_advice)
}

async fn find_user(admin: &Admin, name: &UserName) -> anyhow::Result<Option<UserRow>> {
    Ok(user_rows(&list_users(admin).await?).into_iter().find(|row| row.name == name.as_str()))
}

async fn existing_user(admin: &Admin, name: &UserName) -> anyhow::Result<UserRow> {
    find_user(admin, name).await?.ok_or_else(|| anyhow!("user {name} does not exist; see `highwater user list`"))
}

/// Reads the new password, after any prompt for the password to log in with.
fn new_password(context: &CommandContext, args: &PasswordArgs) -> anyhow::Result<String> {
    context.login.credentials()?;
    read_new_password(args.new_password_file.as_deref())
}

async fn create(context: &CommandContext, args: PasswordArgs) -> anyhow::Result<()> {
    let password = new_password(context, &args)?;
    let name = &args.name;
    let quoted = shell_quote(name.as_str());
    let change = context.with_admin(async |admin| {
        let user = find_user(admin, name).await?.unwrap_or_default();
        let is_new = user.mechanisms.is_empty();
        ensure!(is_new, "user {name} exists; change its password with `highwater user password {quoted}`");
        ensure!(!user.disabled, "user {name} is disabled; run `highwater user enable {quoted}` first");
        admin.set_password(name, &password).await.map_err(error_with_advice)
    });
    change.await?;

    context.output.print_value(&json!({ "user": name.as_str() }), || format!("created user {name}"))?;
    context.print_hint(|| format!("give it rights with `highwater acl add {quoted}`"));
    Ok(())
}

async fn change_password(context: &CommandContext, args: PasswordArgs) -> anyhow::Result<()> {
    let password = new_password(context, &args)?;
    let name = &args.name;
    let change = context.with_admin(async |admin| {
        existing_user(admin, name).await?;
        admin.set_password(name, &password).await.map_err(error_with_advice)
    });
    change.await?;
    context.output.print_value(&json!({ "user": name.as_str() }), || format!("changed the password of {name}"))
}

async fn delete(context: &CommandContext, name: &UserName) -> anyhow::Result<()> {
    let change = context.with_admin(async |admin| {
        let user = existing_user(admin, name).await?;
        admin.delete_user(name).await.map_err(error_with_advice)?;
        Ok(user)
    });
    let user = change.await?;

    let text = || match (pluralize(user.tokens, "token"), user.access_keys) {
        (tokens, 0) => format!("deleted user {name} and {tokens}"),
        (tokens, keys) => format!("deleted user {name}, {tokens} and {}", pluralize(keys, "access key")),
    };
    let value = json!({ "user": name.as_str(), "tokens": user.tokens, "access_keys": user.access_keys });
    context.output.print_value(&value, text)?;
    context.print_hint(|| {
        let quoted = shell_quote(name.as_str());
        if user.disabled {
            return format!("the name stays disabled until `highwater user enable {quoted}`");
        }
        format!("its ACLs still apply to a certificate or JWT of that name; see `highwater acl remove {quoted} --all`")
    });
    Ok(())
}

async fn set_disabled(context: &CommandContext, name: &UserName, disabled: bool) -> anyhow::Result<()> {
    context.request(async |admin| admin.set_user_disabled(name, disabled).await).await?;
    let text = || format!("{} user {name}", if disabled { "disabled" } else { "enabled" });
    context.output.print_value(&json!({ "user": name.as_str(), "disabled": disabled }), text)
}

async fn create_token(
    context: &CommandContext,
    name: &UserName,
    lifetime_ms: Option<u64>,
    description: &str,
) -> anyhow::Result<()> {
    let lifetime = lifetime_ms.map(Duration::from_millis);
    let created = context.request(async |admin| admin.create_token(name, lifetime, description).await).await?;

    let id = created.id.to_string();
    let value =
        json!({ "id": id, "user": name.as_str(), "token": created.token, "expires_at_ms": created.expires_at_ms });
    context.output.print_value(&value, || created.token.clone())?;
    context.print_hint(|| format!("created token {id} for {name}; store it now, as it cannot be shown again"));
    Ok(())
}

async fn revoke_token(context: &CommandContext, id: TokenId) -> anyhow::Result<()> {
    let change = context.with_admin(async |admin| {
        let exists = list_users(admin).await?.tokens.iter().any(|token| token.id == id);
        ensure!(exists, "token {id} does not exist; see `highwater user token list`");
        admin.revoke_token(id).await.map_err(error_with_advice)
    });
    change.await?;
    context.output.print_value(&json!({ "id": id.to_string() }), || format!("revoked token {id}"))
}
