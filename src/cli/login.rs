//! The options with which a command logs in, and the reading of passwords.
//!
//! **Invariant:** no argument is a secret. Secrets come from files, the environment, stdin or a prompt without echo.

use super::{GLOBAL_OPTIONS, UsageError};
use anyhow::{Context as _, ensure};
use highwater_client::{Credentials, read_secret, read_secret_file};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};
use std::{
    ffi::OsString,
    fs::File,
    io::{IsTerminal as _, Read as _, Write as _},
    path::{Path, PathBuf},
    sync::OnceLock,
};

const USER_VARIABLE: &str = "HIGHWATER_USER";
const PASSWORD_VARIABLE: &str = "HIGHWATER_PASSWORD";
const PASSWORD_FILE_VARIABLE: &str = "HIGHWATER_PASSWORD_FILE";
const TOKEN_VARIABLE: &str = "HIGHWATER_TOKEN";
const TOKEN_FILE_VARIABLE: &str = "HIGHWATER_TOKEN_FILE";
/// The byte that a terminal sends for Ctrl-C.
const INTERRUPT: u8 = 3;

/// The options that name a user or a token.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct LoginOptions {
    /// User to log in as [default: $HIGHWATER_USER]
    #[arg(long = "user", global = true, help_heading = GLOBAL_OPTIONS, value_name = "NAME")]
    login_user: Option<String>,
    /// File with the user's password, or - for stdin [default: $HIGHWATER_PASSWORD_FILE, then $HIGHWATER_PASSWORD, then
    /// a prompt]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// File with a token or JWT to log in with, or - for stdin [default: $HIGHWATER_TOKEN_FILE, then $HIGHWATER_TOKEN]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// A command may connect several times, but can read stdin or prompt only once.
    #[arg(skip)]
    loaded: OnceLock<Option<Credentials>>,
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

fn is_stdin(file: &Path) -> bool {
    file == Path::new("-")
}

impl LoginOptions {
    /// Returns the credentials that the options name. Without any, the cluster's locator or the environment decides.
    pub(super) fn credentials(&self) -> anyhow::Result<Option<Credentials>> {
        if let Some(loaded) = self.loaded.get() {
            return Ok(loaded.clone());
        }
        let loaded = self.load()?;
        Ok(self.loaded.get_or_init(|| loaded).clone())
    }

    /// Like [`credentials`](Self::credentials), for commands that use no locator.
    pub(super) fn credentials_or_environment(&self) -> anyhow::Result<Option<Credentials>> {
        match self.credentials()? {
            Some(credentials) => Ok(Some(credentials)),
            None => Ok(Credentials::from_environment()?),
        }
    }

    fn has_password_options(&self) -> bool {
        self.login_user.is_some() || self.password_file.is_some()
    }

    fn load(&self) -> anyhow::Result<Option<Credentials>> {
        if let Some(file) = &self.token_file {
            ensure!(!self.has_password_options(), UsageError("--token-file excludes --user and --password-file"));
            let token = read_file_or_stdin(file)?;
            // A pipe can be read only once.
            let can_refresh = !is_stdin(file) && file.is_file();
            return Ok(Some(if can_refresh { Credentials::token_file(file) } else { Credentials::token(token) }));
        }
        if !self.has_password_options() {
            return Ok(None);
        }

        let user = self.login_user.clone().or_else(|| variable(USER_VARIABLE)?.into_string().ok());
        let user = user.ok_or(UsageError("--password-file requires --user"))?;
        let file = self.password_file.clone().or_else(|| variable(PASSWORD_FILE_VARIABLE).map(PathBuf::from));
        let password = match (file, variable(PASSWORD_VARIABLE)) {
            (Some(file), _) => read_file_or_stdin(&file)?,
            (None, Some(password)) => read_secret(password.as_encoded_bytes(), "$HIGHWATER_PASSWORD")?,
            (None, None) if std::io::stderr().is_terminal() => prompt(&format!("Password of {user}: "))?,
            (None, None) => return Err(UsageError("--user needs a password; add --password-file FILE").into()),
        };
        Ok(Some(Credentials::password(user, password)))
    }

    /// Returns the variables to set, or with `None` to remove, so that a child process can log in with the same files.
    /// It gets no secret itself: the output of jobs is logged, and may include their environment.
    pub(super) fn child_variables(&self) -> [(&'static str, Option<OsString>); 5] {
        let file = |option: &Option<PathBuf>, name| {
            let file = option.clone().or_else(|| variable(name).map(PathBuf::from)).filter(|file| !is_stdin(file))?;
            std::path::absolute(file).ok().map(OsString::from)
        };
        let user = self.login_user.clone().map(OsString::from).or_else(|| variable(USER_VARIABLE));
        [
            (USER_VARIABLE, user.filter(|_| self.token_file.is_none())),
            (PASSWORD_FILE_VARIABLE, file(&self.password_file, PASSWORD_FILE_VARIABLE)),
            (TOKEN_FILE_VARIABLE, file(&self.token_file, TOKEN_FILE_VARIABLE)),
            (PASSWORD_VARIABLE, None),
            (TOKEN_VARIABLE, None),
        ]
    }
}

pub(super) fn read_file_or_stdin(file: &Path) -> anyhow::Result<String> {
    match (is_stdin(file), std::io::stdin().is_terminal()) {
        (true, true) => prompt("Password or token: "),
        (true, false) => Ok(read_secret(std::io::stdin(), "stdin")?),
        (false, _) => Ok(read_secret_file(file)?),
    }
}

/// Reads a new password from `file`, or else from stdin; on a terminal, it must be entered twice.
pub(super) fn read_new_password(file: Option<&Path>) -> anyhow::Result<String> {
    let file = file.unwrap_or(Path::new("-"));
    if !is_stdin(file) || !std::io::stdin().is_terminal() {
        return read_file_or_stdin(file).context("no new password");
    }

    let password = prompt("New password: ")?;
    ensure!(prompt("Repeat it: ")? == password, "the passwords differ");
    Ok(password)
}

/// Reads a line from the terminal without showing it.
fn prompt(text: &str) -> anyhow::Result<String> {
    let terminal = File::options().read(true).write(true).open("/dev/tty");
    let mut terminal = terminal.context("no terminal to ask for the password; give it in a file")?;
    let original = tcgetattr(&terminal)?;

    // Ctrl-C ends the line instead of the process, so that the echo is always restored.
    let mut hidden = original.clone();
    hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    hidden.special_codes[SpecialCodeIndex::VEOL] = INTERRUPT;
    tcsetattr(&terminal, OptionalActions::Flush, &hidden)?;

    let mut line = [0; 4_096];
    let length = terminal.write_all(text.as_bytes()).and_then(|()| terminal.read(&mut line));
    tcsetattr(&terminal, OptionalActions::Now, &original)?;
    terminal.write_all(b"\n")?;

    let line = &line[..length?];
    ensure!(!line.contains(&INTERRUPT), "interrupted");
    Ok(read_secret(line, "the password")?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn parse(arguments: &str) -> LoginOptions {
        crate::Args::parse_from(format!("highwater topic list {arguments}").split_whitespace()).context.login
    }

    #[test]
    fn child_process_gets_the_files_of_credentials_but_no_secret() {
        let variables = parse("--user ada --password-file pw").child_variables();
        let value = |name| variables.iter().find(|(key, _)| *key == name).unwrap().1.clone();
        assert_eq!(value(USER_VARIABLE), Some("ada".into()));
        assert_eq!(value(PASSWORD_FILE_VARIABLE), Some(std::path::absolute("pw").unwrap().into()));
        assert_eq!([value(PASSWORD_VARIABLE), value(TOKEN_VARIABLE)], [None, None]);
    }

    #[test]
    fn token_file_with_a_user_is_a_usage_error() {
        assert!(parse("--user ada --token-file t").credentials().unwrap_err().is::<UsageError>());
        assert!(parse("").credentials().unwrap().is_none());
    }
}
