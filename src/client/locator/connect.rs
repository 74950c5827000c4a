//! Connects to a located cluster.

use super::{Environment, Selection, Target, known_nodes};
use crate::{Builder, Client, Credentials, read_secret_file};
use highwater_protocol::{Error, ErrorKind, Result, tls::Identity};
use std::ffi::OsStr;

/// Connects to a cluster. The text means the same as `--cluster` on the command line:
///
/// | Locator | Meaning |
/// |---|---|
/// | `localhost`, `a,b:7430,[::1]` | Addresses of nodes; the default port is 7420. |
/// | `highwater://a,b?ca=ca.pem` | Addresses with parameters. |
/// | `highwater-dev/dev.toml`, `node-1.toml` | The file that `highwater dev` writes, or a node's config. |
/// | `@shop` | The profile `~/.config/highwater/clusters/shop.toml`, a file with the line `locator = "..."`. |
///
/// The parameters are `ca`, `certificate` and `key`, `user` and `secret_file`, `token_file`, `server_name`, and
/// `transport`.
///
/// Nodes are always verified. If the locator names no CA, it is that of `$HIGHWATER_CA`, of this user's
/// `highwater dev` at these addresses, or of `$HIGHWATER_CLUSTER`, in this order.
///
/// ```no_run
/// # mod highwater { pub use {highwater_client::locator::connect, highwater_protocol::Result}; }
/// #[tokio::main]
/// async fn main() -> highwater::Result<()> {
///     let client = highwater::connect("localhost").await?;
///     println!("{:?}", client.admin().topics().await?);
///     client.shutdown().await
/// }
/// ```
///
/// [`Builder::connect_to`] does the same with other settings.
///
/// # Errors
/// - [`ErrorKind::Invalid`], [`ErrorKind::NotFound`] or [`ErrorKind::Io`] if the locator or a file is unusable.
/// - [`ErrorKind::Untrusted`] if no CA is known, or it has not signed the nodes' certificates.
/// - [`ErrorKind::Denied`] if the cluster does not admit the client.
/// - [`ErrorKind::Unreachable`] if no node responds.
pub async fn connect(cluster: impl AsRef<OsStr>) -> Result<Client> {
    Client::builder().connect_to(cluster).await
}

impl Client {
    /// Connects to the cluster that a command without options would use: the nodes in `$HIGHWATER_SERVER`, else the
    /// [locator](connect) in `$HIGHWATER_CLUSTER`, else `./highwater-dev/dev.toml`.
    ///
    /// # Errors
    /// The same as for [`connect`].
    pub async fn from_env() -> Result<Self> {
        Self::builder().connect_from_env().await
    }
}

impl Builder {
    /// Connects like [`connect`]. The settings of this builder outrank those of the locator.
    ///
    /// # Errors
    /// The same as for [`connect`].
    pub async fn connect_to(self, cluster: impl AsRef<OsStr>) -> Result<Client> {
        let selection = Selection { locator: Some(cluster.as_ref().to_owned()), ..Selection::default() };
        self.connect_to_selection(selection).await
    }

    /// Connects like [`Client::from_env`], and otherwise like [`connect_to`](Self::connect_to).
    ///
    /// # Errors
    /// The same as for [`connect`].
    pub async fn connect_from_env(self) -> Result<Client> {
        self.connect_to_selection(Selection::default()).await
    }

    async fn connect_to_selection(self, selection: Selection) -> Result<Client> {
        let environment = Environment::of_process();
        selection.locate(&environment)?.connect(self, &environment).await
    }
}

impl Target {
    /// Completes the builder's settings from the locator and then from the environment, and connects.
    pub async fn connect(&self, mut builder: Builder, environment: &Environment) -> Result<Client> {
        if builder.dialer.is_none() && builder.tls.is_none() {
            if builder.roots.is_none() {
                builder.roots = Some(self.roots(environment)?);
            }
            if builder.identity.is_none() {
                builder.identity = self.identity(environment)?;
            }
        }
        if builder.credentials.is_none() {
            builder.credentials = self.credentials()?;
        }
        builder.server_name = builder.server_name.or_else(|| self.access.server_name.clone());
        builder.transport = builder.transport.or(self.access.transport);

        known_nodes::connect(builder, &self.cluster, environment).await.map_err(|error| match Error::from(error) {
            error if self.cluster.is_stopped() => {
                error.with_advice("restart this `highwater dev` cluster, which is stopped: its data is kept")
            }
            error if error.kind() == ErrorKind::Untrusted => {
                error.with_advice("specify the CA of this cluster, and a host name that is in its nodes' certificates")
            }
            error => error,
        })
    }

    fn identity(&self, environment: &Environment) -> Result<Option<Identity>> {
        let files = match self.access.certificate {
            Some(_) => (self.access.certificate.clone(), self.access.key.clone()),
            None => (environment.path("HIGHWATER_CERTIFICATE"), environment.path(environment.key_variable())),
        };
        let incomplete = |message, advice: String| Err(Error::new(ErrorKind::Invalid, message).with_advice(advice));
        match files {
            (None, None) => Ok(None),
            (Some(certificate), Some(key)) => Ok(Some(Identity::read(&certificate, &key)?)),
            (Some(_), None) => incomplete(
                "a client certificate requires its private key",
                format!("set ${}, or add --key FILE", environment.key_variable()),
            ),
            (None, Some(_)) => incomplete(
                "a private key requires its client certificate",
                "set $HIGHWATER_CERTIFICATE, or add --certificate FILE".into(),
            ),
        }
    }

    fn credentials(&self) -> Result<Option<Credentials>> {
        let access = &self.access;
        match (&access.user, &access.secret_file, &access.token_file) {
            (Some(user), Some(file), _) => Ok(Some(Credentials::password(user.clone(), read_secret_file(file)?))),
            (_, _, Some(file)) => Ok(Some(Credentials::token_file(file.clone()))),
            _ => Ok(Credentials::from_environment()?),
        }
    }
}
