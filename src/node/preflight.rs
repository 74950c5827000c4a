//! The checks of files and ports that a node passes before it writes anything. `highwater config check`, `doctor` and
//! `dev` use them too.

use crate::NodeError;
use highwater_broker::{
    config::{Config, Protocol},
    runtime::Env,
    security::auth::admission_policy,
};
use highwater_gateway::Certificates;
use highwater_protocol::tls::{self, Identity, Pem, Revoked, Roots, TlsError};
use highwater_raft::transport::{
    quic::StartError,
    tls::{Credentials, IdentityError, NodeIdentity},
};
use std::{
    io,
    net::{SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
};

/// A certificate, key or credential that a node cannot start with.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// A file is unreadable or malformed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate in the first file does not identify this node to the CA in the second.
    #[error("{0} is unusable with the CA in {1}: {2}")]
    Identity(PathBuf, PathBuf, Box<IdentityError>),
    /// A file of `[archive]` is unusable.
    #[error("{0}")]
    Archive(String),
}

impl FileError {
    /// Names the files of a config in an error of its identity.
    pub fn identity(config: &Config, error: IdentityError) -> Self {
        Self::Identity(config.tls.certificate.clone(), config.tls.ca.clone(), Box::new(error))
    }

    /// Whether the file does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Tls(TlsError::Read { file, .. }) if !Path::new(file).exists())
    }
}

impl From<FileError> for NodeError {
    fn from(error: FileError) -> Self {
        match error {
            // A relative path depends on the working directory, so the error shows the absolute one.
            FileError::Tls(TlsError::Read { file, why }) => {
                let path = std::path::absolute(&file).unwrap_or_else(|_| file.into());
                Self::Identity(format!("failed to read {}: {why}", path.display()))
            }
            FileError::Tls(error) => Self::Identity(error.to_string()),
            FileError::Identity(.., error) => Self::Network(StartError::Identity(*error)),
            FileError::Archive(reason) => Self::archive(reason),
        }
    }
}

/// Loads the identity that a node presents to its peers, from `supplied` or else from the files in `[tls]`.
pub fn peer_identity(config: &Config, supplied: Option<&Pem>) -> Result<NodeIdentity, FileError> {
    let files = &config.tls;
    let [ca, certificate, key]: [Vec<u8>; 3] = match supplied.cloned() {
        Some(pem) => [pem.ca.into(), pem.certificate.into(), pem.key.into()],
        None => {
            // These errors name their files.
            Identity::read(&files.certificate, &files.key)?;
            Roots::read(&files.ca)?;
            [read(&files.ca)?, read(&files.certificate)?, read(&files.key)?]
        }
    };

    let [ca_pem, cert_pem, key_pem] = [ca, certificate, key].map(|text| tls::pem::plain(&text));
    Ok(NodeIdentity {
        cluster_name: config.cluster.name.clone(),
        node: config.node.id.into(),
        ca_pem: [ca_pem, revocations(config)?].join(&b'\n'),
        cert_pem,
        key_pem,
    })
}

/// Loads the revocation lists of `tls.revoked` as PEM, which is empty without that key.
pub(crate) fn revocations(config: &Config) -> Result<Vec<u8>, TlsError> {
    let Some(file) = &config.tls.revoked else { return Ok(Vec::new()) };
    Revoked::read(file)?;
    Ok(tls::pem::plain(&read(file)?))
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| TlsError::Read { file: path.display().to_string(), why: error.to_string() })
}

/// Loads the node's identity, and verifies it as its peers would.
pub fn verified_identity(
    config: &Config,
    supplied: Option<&Pem>,
    env: &Env,
) -> Result<(NodeIdentity, Credentials), FileError> {
    let identity = peer_identity(config, supplied)?;
    let credentials = identity.credentials(env).map_err(|error| FileError::identity(config, error))?;
    if config.cluster.seeds.iter().any(|seed| seed.id != config.node.id) {
        identity.check_as_client(env).map_err(|error| FileError::identity(config, error))?;
    }
    Ok((identity, credentials))
}

/// Returns the problems of the files of a node that has a peer network.
pub fn unusable_files(config: &Config, supplied: Option<&Pem>, env: &Env) -> Vec<FileError> {
    let mut errors = Vec::from_iter(verified_identity(config, supplied, env).err());

    let certificates = Certificates::new(config, supplied.cloned());
    for error in config.listeners.0.iter().filter_map(|listener| certificates.check(listener).err()) {
        // Listeners share files.
        if !errors.iter().any(|known| matches!(known, FileError::Tls(known) if *known == error)) {
            errors.push(error.into());
        }
    }

    // A missing file is reported when the bucket is opened, which also precedes the first write.
    #[cfg(feature = "archive")]
    if [&config.archive.key_file, &config.archive.credentials_file, &config.archive.ca]
        .into_iter()
        .flatten()
        .all(|file| file.exists())
    {
        errors.extend(highwater_archive::Bucket::check_files(&config.archive, env).err().map(FileError::Archive));
    }
    errors
}

/// An address that cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error("{address}/{transport}: {error}")]
pub struct PortError {
    /// The address in the config.
    pub address: SocketAddr,
    /// `UDP` or `TCP`.
    pub transport: &'static str,
    /// The operating system's error.
    pub error: io::Error,
}

/// Binds all addresses that a node needs at the same time, and releases them.
pub fn check_ports(config: &Config) -> Result<(), PortError> {
    let listeners = config.listeners.0.iter().map(|listener| (listener.bind, listener.protocol().uses_udp()));
    let mut udp = Vec::new();
    let mut tcp = Vec::new();
    for (address, uses_udp) in listeners.chain([(config.node.peer_bind, true), (config.node.control_bind, true)]) {
        let port_error = |error| PortError { address, transport: if uses_udp { "UDP" } else { "TCP" }, error };
        match uses_udp {
            true => udp.push(UdpSocket::bind(address).map_err(port_error)?),
            false => tcp.push(TcpListener::bind(address).map_err(port_error)?),
        }
    }
    Ok(())
}

/// Checks the files, listeners and ports of a node that has a peer network.
pub(crate) fn check(config: &Config, supplied: Option<&Pem>, env: &Env) -> Result<(), NodeError> {
    if let Some(error) = unusable_files(config, supplied, env).into_iter().next() {
        return Err(error.into());
    }

    for listener in &config.listeners.0 {
        admission_policy(listener).map_err(|error| NodeError::listen(listener.bind, &error))?;
        if OPTIONAL_GATEWAYS.contains(&(listener.protocol(), false)) {
            return Err(NodeError::listen(listener.bind, &missing_gateway(listener.protocol())));
        }
    }

    check_ports(config).map_err(|PortError { address, error, .. }| {
        match [config.node.peer_bind, config.node.control_bind].contains(&address) {
            true => NodeError::Network(StartError::Bind { address, error }),
            false => NodeError::listen(address, &error),
        }
    })
}

/// Whether this build has each of the optional gateways.
const OPTIONAL_GATEWAYS: [(Protocol, bool); 5] = [
    (Protocol::Http, cfg!(feature = "http")),
    (Protocol::Kafka, cfg!(feature = "kafka")),
    (Protocol::Rocketmq, cfg!(feature = "rocketmq")),
    (Protocol::RocketmqGrpc, cfg!(feature = "rocketmq")),
    (Protocol::Amqp, cfg!(feature = "amqp")),
];

pub(crate) fn missing_gateway(protocol: Protocol) -> String {
    let feature = if protocol == Protocol::RocketmqGrpc { Protocol::Rocketmq } else { protocol }.kind_name();
    format!(
        "this build has no {feature} gateway; enable the Cargo feature `{feature}` of highwater, or remove the listener"
    )
}
