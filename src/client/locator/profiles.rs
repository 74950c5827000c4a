//! Profiles: files in `~/.config/highwater/clusters` that give a cluster a name. While `highwater dev` runs, it has one
//! named after its first port, through which an address such as `localhost` leads to its CA.
//!
//! **Invariant:** a CA that nobody named is trusted only if no other user could have written it or the files that lead
//! to it, and only for addresses of its own cluster.

use super::{ClusterFile, DEV_CLUSTER_FILE, Environment, file, invalid};
use highwater_protocol::{Error, ErrorKind, Result, tls::Roots, types::Address};
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// The key of a file that consists of another locator.
pub(super) const LOCATOR_KEY: &str = "locator";
const DEV_PREFIX: &str = "dev-";

fn directory(environment: &Environment) -> Option<PathBuf> {
    Some(environment.xdg_directory("XDG_CONFIG_HOME", ".config")?.join("clusters"))
}

/// Returns the names and paths of the profiles, sorted by name.
fn list(environment: &Environment) -> Vec<(String, PathBuf)> {
    let entries = directory(environment).and_then(|directory| directory.read_dir().ok());
    let named =
        |entry: fs::DirEntry| Some((entry.file_name().to_str()?.strip_suffix(".toml")?.to_owned(), entry.path()));
    let mut profiles: Vec<_> = entries.into_iter().flatten().flatten().filter_map(named).collect();
    profiles.sort();
    profiles
}

/// Returns the path of the profile with this name.
pub(super) fn find(name: &str, environment: &Environment) -> Result<PathBuf> {
    if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')) {
        return Err(invalid("a profile name consists of letters, digits, '.', '_' and '-'".into()));
    }

    let not_found = || Error::new(ErrorKind::NotFound, format!("profile @{name} does not exist"));
    let Some(directory) = directory(environment) else {
        return Err(not_found().with_advice("set $HOME or $XDG_CONFIG_HOME, below which profiles are stored"));
    };

    let path = directory.join(format!("{name}.toml"));
    match read_trusted(&path, environment) {
        Err(Unusable::Missing) => {
            let others: String = list(environment).iter().map(|(name, _)| format!(", or use @{name}")).collect();
            let create =
                format!("create {} with the line {LOCATOR_KEY} = \"highwater://HOST?ca=FILE\"", path.display());
            Err(not_found().with_advice(create + &others))
        }
        Err(Unusable::Ignored(reason)) => {
            Err(Error::new(ErrorKind::Untrusted, format!("cannot use @{name}: {reason}"))
                .with_advice("make this user the file's owner, and its only writer"))
        }
        Ok(_) => Ok(path),
    }
}

enum Unusable {
    Missing,
    Ignored(String),
}

impl From<Error> for Unusable {
    fn from(error: Error) -> Self {
        Self::Ignored(error.to_string())
    }
}

/// Reads a file, unless another user could have written it.
fn read_trusted(path: &Path, environment: &Environment) -> Result<String, Unusable> {
    let unreadable = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => Unusable::Missing,
        _ => Unusable::Ignored(format!("failed to read {}: {error}", path.display())),
    };

    // Opening a named pipe would block.
    if !path.metadata().map_err(unreadable)?.is_file() {
        return Err(Unusable::Ignored(format!("{} is not a regular file", path.display())));
    }
    let file = File::open(path).map_err(unreadable)?;
    match environment.distrust(&file.metadata().map_err(unreadable)?) {
        Some(reason) => Err(Unusable::Ignored(format!("{} {reason}", path.display()))),
        None => io::read_to_string(file).map_err(unreadable),
    }
}

/// Returns the path of the cluster file that the profile of a `highwater dev` names.
fn dev_cluster_file(profile: &Path, environment: &Environment) -> Result<PathBuf, Unusable> {
    let table = file::parse_table(&read_trusted(profile, environment)?, profile)?;
    table.get(LOCATOR_KEY).and_then(toml::Value::as_str).map(PathBuf::from).ok_or(Unusable::Missing)
}

fn dev_profiles(environment: &Environment) -> impl Iterator<Item = PathBuf> {
    let is_dev = |name: &str| name.strip_prefix(DEV_PREFIX).is_some_and(|port| port.parse::<u16>().is_ok());
    list(environment).into_iter().filter(move |(name, _)| is_dev(name)).map(|(_, path)| path)
}

/// The CAs of the development clusters at some addresses.
#[derive(Default)]
pub(super) struct DevAuthorities {
    /// Their certificates; empty if there is none.
    pub(super) pem: String,
    /// Why files were not used.
    pub(super) ignored: Vec<String>,
}

/// Collects the CAs of this user's development clusters that have all of these addresses. Files do not show which of
/// several such clusters is running, since a killed `highwater dev` leaves them behind, so the handshake decides.
pub(super) fn dev_authorities(addresses: &[String], environment: &Environment) -> DevAuthorities {
    let authority = |path: PathBuf| -> Result<String, Unusable> {
        let table = file::parse_table(&read_trusted(&path, environment)?, &path)?;
        let cluster = ClusterFile::from_table(table, &path)?;
        let has = |address: &String| cluster.nodes.iter().any(|node| is_same_listener(&node.native, address));
        if !addresses.iter().all(has) {
            return Err(Unusable::Missing);
        }

        let pem = read_trusted(&cluster.ca, environment)?;
        Roots::from_pem(&pem)
            .map_err(|_| Unusable::Ignored(format!("{} is not a certificate", cluster.ca.display())))?;
        Ok(pem)
    };

    let here = environment.working_directory.join(DEV_CLUSTER_FILE);
    let files = dev_profiles(environment).map(|profile| dev_cluster_file(&profile, environment)).chain([Ok(here)]);

    let mut found = DevAuthorities::default();
    for file in files {
        match file.and_then(authority) {
            Ok(pem) => found.pem.extend([pem.as_str(), "\n"]),
            Err(Unusable::Ignored(reason)) => found.ignored.push(reason),
            Err(Unusable::Missing) => {}
        }
    }
    found
}

/// Whether a client that dials `dialled` means the listener that advertises `advertised`. Every development cluster
/// runs on this machine, so a loopback address stands for any host.
fn is_same_listener(advertised: &str, dialled: &str) -> bool {
    let (Ok(advertised), Ok(dialled)) = (advertised.parse::<Address>(), dialled.parse::<Address>()) else {
        return false;
    };
    advertised.port() == dialled.port()
        && (dialled.is_loopback() || advertised.host().eq_ignore_ascii_case(dialled.host()))
}

/// The profile of a running `highwater dev`. Dropping it removes the file.
#[derive(Debug)]
pub struct DevProfile {
    path: PathBuf,
    text: String,
}

impl DevProfile {
    /// Registers the cluster whose first port is `port`, and removes the profiles of clusters that were deleted.
    pub fn register(cluster_file: &Path, port: u16, environment: &Environment) -> io::Result<Self> {
        use std::{io::Write as _, os::unix::fs::DirBuilderExt as _, os::unix::fs::OpenOptionsExt as _};

        for profile in dev_profiles(environment) {
            if dev_cluster_file(&profile, environment).is_ok_and(|file| file.is_absolute() && !file.exists()) {
                let _ = fs::remove_file(profile);
            }
        }

        let directory = directory(environment).ok_or_else(|| io::Error::other("$HOME is not set"))?;
        let cluster_file = cluster_file.canonicalize()?;
        let locator = cluster_file.to_str().ok_or_else(|| io::Error::other("the path is not valid UTF-8"))?;
        let text =
            format!("# Written by `highwater dev` while it runs.\n{LOCATOR_KEY} = {}\n", toml::Value::from(locator));

        let path = directory.join(format!("{DEV_PREFIX}{port}.toml"));
        let temporary = path.with_extension("new");
        let write = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
            let _ = fs::remove_file(&temporary);
            File::options().write(true).create_new(true).mode(0o600).open(&temporary)?.write_all(text.as_bytes())?;
            fs::rename(&temporary, &path)
        };
        write()
            .map_err(|error| io::Error::new(error.kind(), format!("failed to write {}: {error}", path.display())))?;
        Ok(Self { path, text })
    }
}

impl Drop for DevProfile {
    fn drop(&mut self) {
        // Another cluster may have taken over the port.
        if fs::read_to_string(&self.path).is_ok_and(|text| text == self.text) {
            let _ = fs::remove_file(&self.path);
        }
    }
}
