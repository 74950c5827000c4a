//! Finding a cluster from a *locator* (addresses, a URL, a file or a profile) and the environment. Programs and the
//! command line share this code, so a locator means the same to both.
//!
//! **Invariants**
//! - Nodes are always verified: without a CA, no connection is attempted.
//! - A locator names files of secrets, never secrets, and no error quotes a part that could be one.
//! - Explicit settings outrank the locator, and the locator outranks the environment.

pub mod connect;
mod environment;
mod file;
mod known_nodes;
mod node_config;
mod profiles;
mod readiness;
#[cfg(test)]
mod tests;
mod url;

pub use connect::connect;
pub use environment::Environment;
pub use file::{ClusterFile, ClusterNode, DEV_CLUSTER_FILE};
pub use profiles::DevProfile;
pub use readiness::is_ready;
pub use url::{parse_parameters, parse_server_address};

use highwater_protocol::{Error, ErrorKind, Result, tls::Roots};
use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
};

pub const CLUSTER_VARIABLE: &str = "HIGHWATER_CLUSTER";
pub const SERVER_VARIABLE: &str = "HIGHWATER_SERVER";
pub const CA_VARIABLE: &str = "HIGHWATER_CA";

/// Number of files that may lead from one locator to the next. It ends a cycle.
const INDIRECTIONS_MAX: usize = 4;

/// What a program or command says about its cluster. The environment supplies the rest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    pub locator: Option<OsString>,
    /// Addresses that replace those of the locator.
    pub servers: Vec<String>,
    /// The CA that replaces that of the locator.
    pub ca: Option<PathBuf>,
}

/// A cluster that has been located, with the client's means of identifying itself to it.
#[derive(Clone, Debug)]
pub struct Target {
    /// The addresses, and whatever else is known of the nodes. Its `ca` is empty if nothing has named one.
    pub cluster: ClusterFile,
    pub access: Access,
}

/// The parameters of a URL besides the CA.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    pub certificate: Option<PathBuf>,
    /// The file of its private key.
    pub key: Option<PathBuf>,
    /// The user of a login by password.
    pub user: Option<String>,
    /// The file of the password.
    pub secret_file: Option<PathBuf>,
    /// The file of a token.
    pub token_file: Option<PathBuf>,
    /// The name that the nodes' certificates are for.
    pub server_name: Option<String>,
    /// QUIC or TCP.
    pub transport: Option<crate::Transport>,
}

/// The form of a locator.
enum Form<'a> {
    File(&'a Path),
    Profile(&'a str),
    Url(&'a str),
}

impl<'a> Form<'a> {
    /// An existing file is always a file, whatever its name looks like.
    fn of(locator: &'a OsStr, directory: &Path) -> Self {
        let path = Path::new(locator);
        let is_file = directory.join(path).metadata().is_ok_and(|metadata| !metadata.is_dir());
        let Some(text) = locator.to_str().filter(|_| !is_file) else { return Self::File(path) };

        let text = text.trim();
        let before_query = text.split('?').next().unwrap_or_default();
        // The error for a missing file would quote the password.
        let has_password = text.split_once('@').is_some_and(|(user, _)| user.contains(':'));
        let is_url = text.contains("://") || has_password;
        if let Some(name) = text.strip_prefix('@') {
            Self::Profile(name)
        } else if !is_url && (before_query.contains(['/', '\\']) || before_query.ends_with(".toml")) {
            Self::File(path)
        } else {
            Self::Url(text)
        }
    }
}

/// Returns a locator that means the same in every working directory.
pub fn with_absolute_paths(locator: &OsStr) -> OsString {
    let directory = std::env::current_dir().unwrap_or_default();
    match Form::of(locator, &directory) {
        Form::File(path) => std::path::absolute(path).map_or_else(|_| locator.to_owned(), OsString::from),
        Form::Profile(_) => locator.to_owned(),
        Form::Url(text) => url::with_absolute_paths(text, &directory).into(),
    }
}

impl Selection {
    /// Completes the addresses and the CA from their variables, unless there is a locator, which outranks them.
    pub fn or_variables(&self, environment: &Environment) -> Result<Self> {
        let mut completed = self.clone();
        if self.locator.is_some() {
            return Ok(completed);
        }

        if let Some(list) = environment.get(SERVER_VARIABLE).filter(|_| self.servers.is_empty()) {
            completed.servers = url::parse_addresses(&list.to_string_lossy())
                .map_err(|problem| invalid(format!("${SERVER_VARIABLE}: {problem}")))?;
        }
        completed.ca = completed.ca.or_else(|| environment.path(CA_VARIABLE));
        Ok(completed)
    }

    /// Finds the cluster.
    pub fn locate(&self, environment: &Environment) -> Result<Target> {
        let selection = self.or_variables(environment)?;
        if selection.servers.is_empty() {
            return selection.read_locator(environment);
        }

        // The locator only supplies what the addresses leave open.
        let mut target = Target::from_addresses(selection.servers.clone());
        let has_locator = selection.locator.is_some() || environment.get(CLUSTER_VARIABLE).is_some();
        match selection.read_locator(environment) {
            // The development cluster of the working directory yields to those that have the addresses.
            Ok(named) if has_locator || profiles::dev_authorities(&selection.servers, environment).pem.is_empty() => {
                target.cluster.ca = named.cluster.ca;
                target.access = named.access;
            }
            Err(error) if has_locator && selection.ca.is_none() => return Err(error),
            _ => {}
        }
        target.cluster.ca = selection.ca.unwrap_or(target.cluster.ca);
        Ok(target)
    }

    /// Follows the locator, else `$HIGHWATER_CLUSTER`, else the file of `highwater dev` in the working directory.
    pub fn read_locator(&self, environment: &Environment) -> Result<Target> {
        let resolver = Resolver { environment, ca: self.ca.as_deref() };
        let directory = &environment.working_directory;

        match (&self.locator, environment.get_even_if_empty(CLUSTER_VARIABLE)) {
            (Some(locator), _) => resolver.resolve(locator, directory, 0),
            (None, Some(locator)) => resolver.resolve(locator, directory, 0).map_err(|error| {
                let advice = format!("{}; this cluster was selected by ${CLUSTER_VARIABLE}", error.advice());
                error.with_advice(advice)
            }),
            (None, None) if directory.join(DEV_CLUSTER_FILE).exists() => {
                resolver.resolve(DEV_CLUSTER_FILE.as_ref(), directory, 0)
            }
            (None, None) => {
                let message = format!("no cluster found: {DEV_CLUSTER_FILE} does not exist");
                Err(Error::new(ErrorKind::NotFound, message).with_advice(
                    "start one with `highwater dev`, or select one with --cluster or $HIGHWATER_CLUSTER, for example \
                     `localhost` for a `highwater dev` in another directory",
                ))
            }
        }
    }
}

struct Resolver<'a> {
    environment: &'a Environment,
    /// The CA that replaces the locator's.
    ca: Option<&'a Path>,
}

impl Resolver<'_> {
    /// Resolves a locator whose relative paths start at `directory`.
    fn resolve(&self, locator: &OsStr, directory: &Path, depth: usize) -> Result<Target> {
        let mut target = match Form::of(locator, directory) {
            Form::Url(text) => url::parse(text, directory)?,
            Form::Profile(name) => self.read_file(&profiles::find(name, self.environment)?, depth)?,
            Form::File(path) => self.read_file(&directory.join(path), depth)?,
        };
        if let Some(ca) = self.ca {
            ca.clone_into(&mut target.cluster.ca);
        }
        Ok(target)
    }

    fn read_file(&self, path: &Path, depth: usize) -> Result<Target> {
        let table = file::read_table(path)?;
        if let Some(locator) = table.get(profiles::LOCATOR_KEY).and_then(toml::Value::as_str) {
            if depth == INDIRECTIONS_MAX {
                return Err(invalid(format!("the locator in {} leads to a cycle of files", path.display())));
            }
            return self.resolve(locator.as_ref(), file::directory_of(path), depth + 1);
        }

        // Variables may supply whole sections of a config. In a `dev.toml`, `node` is a list.
        let is_config = ["cluster", "node", "tls"].iter().any(|key| table.get(*key).is_some_and(toml::Value::is_table));
        let mut cluster = match is_config {
            true => node_config::describe(table, path, self.environment)?,
            false => ClusterFile::from_table(table, path)?,
        };
        if is_config && self.ca.is_none() {
            cluster.ca = node_config::locate_ca(&cluster.ca, path, self.environment)?;
        }
        Ok(Target { cluster, access: Access::default() })
    }
}

impl Target {
    fn from_addresses(addresses: Vec<String>) -> Self {
        let cluster = ClusterFile { fallback_addresses: addresses, ..ClusterFile::default() };
        Self { cluster, access: Access::default() }
    }

    pub fn ca(&self) -> Option<&Path> {
        Some(self.cluster.ca.as_path()).filter(|ca| !ca.as_os_str().is_empty())
    }

    /// Returns the CAs that verify the nodes: the one that was named, else that of `$HIGHWATER_CA`, else those of this
    /// user's development clusters at these addresses, else that of `$HIGHWATER_CLUSTER`.
    fn roots(&self, environment: &Environment) -> Result<Roots> {
        if let Some(ca) = self.ca().map(Path::to_owned).or_else(|| environment.path(CA_VARIABLE)) {
            return Ok(Roots::read(&ca)?);
        }

        let addresses = self.cluster.addresses();
        let dev = profiles::dev_authorities(&addresses, environment);
        if !dev.pem.is_empty() {
            return Ok(Roots::from_pem(&dev.pem)?);
        }

        if environment.get(CLUSTER_VARIABLE).is_some()
            && let Some(ca) = Selection::default().read_locator(environment)?.ca()
        {
            return Ok(Roots::read(ca)?);
        }

        let addresses = addresses.join(",");
        let ignored: String = dev.ignored.iter().map(|reason| format!(" (ignored: {reason})")).collect();
        let message = format!("cannot verify {addresses}: the certificate of the cluster's CA is not known{ignored}");
        Err(Error::new(ErrorKind::Untrusted, message).with_advice(format!(
            "start `highwater dev` as this user, or name the CA: highwater://{addresses}?ca=FILE, ${CA_VARIABLE}, the \
             path of a dev.toml or a node's config, or @PROFILE; on the command line, add --ca FILE"
        )))
    }
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message)
        .with_advice("specify HOST[:PORT],..., highwater://HOST[:PORT],...?ca=FILE, the path of a file, or @PROFILE")
}
