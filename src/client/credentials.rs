//! The credentials with which a client logs in, and their sources.
//!
//! **Invariant:** no error and no `Debug` output contains a password or a token.

use super::{Builder, Host, HostKind, run_remotely, runner::HandlerThreads};
use futures_util::future::{BoxFuture, FutureExt as _};
use highwater_protocol::{Error, ErrorKind};
use std::{
    ffi::OsString,
    fmt,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

/// Size limit of a password or token, in bytes.
const SECRET_BYTES_MAX: usize = 32 << 10;

/// A user's password or token. The client logs in with it on each connection.
///
/// ```no_run
/// # mod highwater { pub use {highwater_client::{self as client, *}, highwater_protocol::Result}; }
/// # async fn run() -> highwater::Result<()> {
/// use highwater::client::{Client, Credentials, read_secret_file};
///
/// let password = read_secret_file("/run/secrets/billing".as_ref())?;
/// let builder = Client::builder().credentials(Credentials::password("billing", password));
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Credentials(pub(super) Source);

pub(super) type TokenProvider = Arc<dyn Fn() -> BoxFuture<'static, highwater_protocol::Result<String>> + Send + Sync>;

#[derive(Clone)]
pub(super) enum Source {
    Password { user: String, password: String },
    Token(String),
    Provider(TokenProvider),
}

impl Credentials {
    /// Logs in with a password. It is proven with SCRAM, and never sent.
    pub fn password(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self(Source::Password { user: user.into(), password: password.into() })
    }

    /// Logs in with a token of the cluster, or a JWT of its OAuth provider. Connections end when it expires.
    pub fn token(token: impl Into<String>) -> Self {
        Self(Source::Token(token.into().trim().to_owned()))
    }

    /// Logs in with the token in a file, which is read again as [`token_provider`](Self::token_provider) describes.
    pub fn token_file(file: impl Into<PathBuf>) -> Self {
        let file: PathBuf = file.into();
        let read = move || -> highwater_protocol::Result<String> { Ok(read_secret_file(&file)?.trim().to_owned()) };
        Self::token_provider(move || std::future::ready(read()))
    }

    /// Logs in with the tokens that a function returns. It is called for each new connection, and repeatedly from when
    /// half of a token's remaining lifetime has passed until it returns another one. The connection then continues with
    /// that token.
    pub fn token_provider<F>(provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = highwater_protocol::Result<String>> + Send + 'static,
    {
        Self(Source::Provider(Arc::new(move || provider().boxed())))
    }

    /// Makes a token provider run where handlers do, because it may block.
    pub(super) fn off_client_thread(self, host: &Arc<dyn Host>) -> Self {
        let (Source::Provider(provider), HostKind::Dedicated) = (self.0.clone(), host.kind()) else { return self };
        let spawner = HandlerThreads::default().spawner(host);
        Self::token_provider(move || {
            let (provider, spawner) = (provider.clone(), spawner.clone());
            let token = run_remotely(move |task| spawner.spawn(task), async move { provider().await });
            let failure = || Error::new(ErrorKind::Handler, "the token provider panicked, or its runtime has ended");
            token.map(move |token| token.unwrap_or_else(|| Err(failure())))
        })
    }

    /// Reads credentials from the environment: `HIGHWATER_USER` with `HIGHWATER_PASSWORD_FILE` or `HIGHWATER_PASSWORD`,
    /// or else `HIGHWATER_TOKEN_FILE` or `HIGHWATER_TOKEN`. Returns `None` if there is neither a user nor a token.
    ///
    /// # Errors
    /// Fails if there is a user without a password, or the password's file is unusable.
    pub fn from_environment() -> io::Result<Option<Self>> {
        Self::from_variables(|name| std::env::var_os(name))
    }

    fn from_variables(variable: impl Fn(&str) -> Option<OsString>) -> io::Result<Option<Self>> {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let secret = |name: &str| variable(name).map(|it| read_secret(it.as_encoded_bytes(), &format!("${name}")));

        let Some(user) = variable("HIGHWATER_USER") else {
            return match variable("HIGHWATER_TOKEN_FILE") {
                Some(file) => Ok(Some(Self::token_file(file))),
                None => Ok(secret("HIGHWATER_TOKEN").transpose()?.map(Self::token)),
            };
        };

        let from_file = variable("HIGHWATER_PASSWORD_FILE").map(|file| read_secret_file(file.as_ref()));
        let password = from_file.or_else(|| secret("HIGHWATER_PASSWORD")).unwrap_or_else(|| {
            let message = "$HIGHWATER_USER has no password; set $HIGHWATER_PASSWORD_FILE";
            Err(io::Error::new(io::ErrorKind::InvalidInput, message))
        })?;
        Ok(Some(Self::password(user.to_string_lossy(), password)))
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Source::Password { user, .. } => f.debug_struct("Credentials").field("user", user).finish_non_exhaustive(),
            Source::Token(_) | Source::Provider(_) => f.debug_struct("Credentials").finish_non_exhaustive(),
        }
    }
}

impl Builder {
    /// Logs in with these credentials. Without any, the client is anonymous, or the user that its certificate names.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = Some(credentials);
        self
    }

    /// Logs in with a password; short for [`Credentials::password`].
    pub fn login(self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials(Credentials::password(user, password))
    }

    /// Logs in with a token; short for [`Credentials::token`].
    pub fn token(self, token: impl Into<String>) -> Self {
        self.credentials(Credentials::token(token))
    }
}

/// Reads a password or token from a file with one line of UTF-8. A byte order mark and line ends are not part of it.
///
/// # Errors
/// Fails if the file cannot be read, is empty, or has any other content.
pub fn read_secret_file(file: &Path) -> io::Result<String> {
    // Users sometimes give the token itself in place of its file.
    let name = file.to_string_lossy();
    let is_token = name.starts_with("hw1.") || name.starts_with("eyJ");
    let name = if is_token { "the file, whose name looks like a token" } else { &name };

    let opened = std::fs::File::open(file).map_err(|error| read_error(name, &error))?;
    read_secret(opened, name)
}

fn read_error(source: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("failed to read {source}: {error}"))
}

/// Like [`read_secret_file`], for any reader; errors call it `source`.
#[doc(hidden)]
pub fn read_secret(reader: impl Read, source: &str) -> io::Result<String> {
    let mut bytes = Vec::new();
    reader.take(SECRET_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(|error| read_error(source, &error))?;

    let text = std::str::from_utf8(&bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.map(|text| text.trim_start_matches('\u{feff}'));
    let problem = match text.map(|text| text.split_once(['\r', '\n']).unwrap_or((text, ""))) {
        _ if bytes.len() > SECRET_BYTES_MAX => "is too long for a password or token",
        None => "is not UTF-8 text; save it as UTF-8",
        Some((_, rest)) if !rest.trim().is_empty() => "has more than one line",
        Some(("", _)) => "is empty",
        Some((secret, _)) => return Ok(secret.to_owned()),
    };
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("{source} {problem}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_read_without_byte_order_mark_and_line_ends_but_with_its_spaces() {
        for text in [" pä ss ", " pä ss \n", " pä ss \r\n", " pä ss \n  \n", "\u{feff} pä ss \r\n\r\n"] {
            assert_eq!(read_secret(text.as_bytes(), "f").unwrap(), " pä ss ");
        }

        let error = |bytes: &[u8]| read_secret(bytes, "f").unwrap_err().to_string();
        assert_eq!(error(b"\r\n"), "f is empty");
        assert_eq!(error(b"user\npassword\n"), "f has more than one line");
        assert_eq!(error(b"\xff\xfep\0w\0"), "f is not UTF-8 text; save it as UTF-8");
        assert!(read_secret(io::repeat(b'x'), "f").unwrap_err().to_string().contains("too long"));
        assert!(!read_secret_file("hw1.00.hunter2".as_ref()).unwrap_err().to_string().contains("hunter2"));
    }

    #[test]
    fn environment_gives_a_password_with_its_user_or_else_a_token() {
        let read = |variables: &[(&str, &str)]| {
            let find = |name: &str| variables.iter().find(|(key, _)| name.strip_prefix("HIGHWATER_") == Some(*key));
            Credentials::from_variables(|name| find(name).map(|(_, value)| OsString::from(*value)))
        };

        assert!(read(&[("USER", ""), ("PASSWORD", "hunter2")]).unwrap().is_none());
        assert!(read(&[("USER", "ada")]).is_err());
        assert!(matches!(read(&[("TOKEN", " t \n")]).unwrap().unwrap().0, Source::Token(token) if token == "t"));

        let credentials = read(&[("USER", "ada"), ("PASSWORD", "hunter2"), ("TOKEN", "t")]).unwrap().unwrap();
        assert_eq!(format!("{credentials:?}"), "Credentials { user: \"ada\", .. }");
    }
}
