//! Creation of a cluster's CA and the certificates that it signs.
//!
//! New keys are ECDSA P-256, which every TLS 1.3 client must support. BoringSSL, browsers and older JDKs do not offer
//! Ed25519. An existing CA signs with whatever key it has.

use super::{Identity, Roots, TlsError, is_cluster_name, parse_certificates, provider, read_error};
use crate::types::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, RevokedCertParams, SanType, SerialNumber,
};
use rustls::{
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
};
use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

/// Default validity of certificates, in days: ten years. A cluster that stops because nobody renewed them is worse than
/// a long-lived key inside a private network.
pub const FOR_DAYS_DEFAULT: u32 = 3_650;
/// Default validity of a client's certificate, in days. Programs come and go, and an abandoned certificate expires
/// within a year.
pub const CLIENT_FOR_DAYS_DEFAULT: u32 = 365;
const DAY_S: u64 = 24 * 3_600;

/// Clock skew between two machines that a new certificate allows for, in seconds.
const CLOCK_SKEW_S: u64 = 3_600;

/// A certificate and its private key, as PEM.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub certificate_pem: String,
    /// The private key (PKCS#8).
    pub key_pem: String,
}

impl Issued {
    /// Writes `<stem>.pem` and `<stem>.key` into `directory`, replacing existing files. Only the owner can read the
    /// key.
    pub fn write(&self, directory: &Path, stem: &str) -> Result<(PathBuf, PathBuf), TlsError> {
        let (certificate, key) = pem_and_key_paths(directory, stem);
        create_directory(directory)?;
        write_atomically(&key, &self.key_pem, 0o600, IfExists::Replace)?;
        write_atomically(&certificate, &self.certificate_pem, 0o644, IfExists::Replace)?;
        Ok((certificate, key))
    }

    /// Parses the certificate and key for use in TLS.
    pub fn identity(&self) -> Result<Identity, TlsError> {
        Identity::from_pem(&self.certificate_pem, &self.key_pem)
    }
}

impl std::fmt::Debug for Issued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Issued(…)")
    }
}

/// Copies the certificate `<stem>.pem` to the subdirectory `replaced`, so that it can be revoked after its renewal.
/// Returns the copy's path, or `None` if there is no such certificate.
#[doc(hidden)]
pub fn keep_replaced_certificate(directory: &Path, stem: &str) -> Result<Option<PathBuf>, TlsError> {
    let (current, _) = pem_and_key_paths(directory, stem);
    let Some(serial) = super::Certificate::read(&current).ok().and_then(|it| it.serial()) else { return Ok(None) };

    let replaced = directory.join("replaced");
    let (copy, _) = pem_and_key_paths(&replaced, &format!("{stem}-{serial}"));
    create_directory(&replaced)?;
    write_atomically(&copy, &read_text(&current)?, 0o644, IfExists::Replace)?;
    Ok(Some(copy))
}

/// Namespace for the functions that format the DNS names and URIs in a cluster's certificates.
pub struct Names;

impl Names {
    /// The DNS name by which peers dial a node, whatever its address is.
    pub fn node_dns(cluster: &str, node: NodeId) -> String {
        format!("node-{node}.{cluster}.highwater")
    }

    /// The URI that identifies a node in its certificate.
    pub fn node_uri(cluster: &str, node: NodeId) -> String {
        format!("highwater://{cluster}/node/{node}")
    }

    /// The URI that identifies a client in its certificate.
    pub fn client_uri(cluster: &str, client: &str) -> String {
        format!("highwater://{cluster}/client/{client}")
    }
}

/// A cluster's CA with its private key.
pub struct Authority {
    cluster: String,
    /// Part of the CA's name, without which its revocation list would apply to its successor. CAs up to 0.1.3 have none.
    id: Option<String>,
    certificate_pem: String,
    key: KeyPair,
    now_s: u64,
    keys: KeySource,
}

/// The source of private keys.
enum KeySource {
    /// The system's entropy.
    Random,
    /// Keys derived from a seed and a count of the keys generated so far, so that each run of a simulation gets the
    /// same certificates. They are Ed25519, whose signatures have neither randomness nor a varying length.
    #[cfg(any(test, feature = "testing"))]
    Seeded(u64, std::sync::atomic::AtomicU64),
}

impl KeySource {
    fn generate(&self) -> Result<KeyPair, TlsError> {
        let key = match self {
            KeySource::Random => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
            #[cfg(any(test, feature = "testing"))]
            KeySource::Seeded(seed, count) => {
                // RFC 8410: an Ed25519 key in PKCS#8 version 1 is this prefix followed by any 32 bytes.
                let mut der = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20".to_vec();
                let count = count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                [*seed, count, 0, 0].iter().for_each(|part| der.extend_from_slice(&part.to_be_bytes()));
                KeyPair::try_from(der)
            }
        };
        key.map_err(TlsError::refused)
    }
}

impl Authority {
    /// Writes the certificates of nodes 1 to `nodes`, signed by the CA in `directory`, which is created if there is
    /// none. `host` gives the name by which clients reach a node, in addition to this machine's own names.
    #[doc(hidden)]
    pub fn write_local_cluster(
        directory: &Path,
        cluster: &str,
        nodes: u16,
        now_ms: u64,
        host: impl Fn(u32) -> Option<String>,
    ) -> Result<(), TlsError> {
        let authority = if directory.join("ca.pem").exists() {
            Self::read(directory, cluster, now_ms)?
        } else {
            let created = Self::create(cluster, FOR_DAYS_DEFAULT, now_ms)?;
            created.write(directory)?;
            created
        };

        for node in 1..=u32::from(nodes) {
            let hosts: Vec<String> = host(node).into_iter().collect();
            authority.issue_node(NodeId(node), &hosts, FOR_DAYS_DEFAULT)?.write(directory, &format!("node-{node}"))?;
        }
        Ok(())
    }

    /// Creates a CA in memory. `now_ms` is the wall clock's time, in milliseconds since 1970.
    pub fn create(cluster: &str, for_days: u32, now_ms: u64) -> Result<Self, TlsError> {
        Self::create_with_key_source(cluster, for_days, now_ms, KeySource::Random)
    }

    /// Creates a CA whose keys and certificates are derived from the seed. The keys are predictable, so use it only in
    /// simulations.
    #[cfg(any(test, feature = "testing"))]
    pub fn seeded(cluster: &str, for_days: u32, seed: u64) -> Result<Self, TlsError> {
        Self::create_with_key_source(cluster, for_days, 0, KeySource::Seeded(seed, Default::default()))
    }

    fn create_with_key_source(cluster: &str, for_days: u32, now_ms: u64, keys: KeySource) -> Result<Self, TlsError> {
        if !is_cluster_name(cluster) {
            return Err(TlsError::Name { what: "cluster", name: cluster.into() });
        }
        let key = keys.generate()?;
        let now_s = now_ms / 1_000;
        let id = matches!(keys, KeySource::Random).then(|| short_digest(key.public_key_raw()));
        let certificate =
            ca_params(cluster, id.as_deref(), now_s, for_days).self_signed(&key).map_err(TlsError::refused)?;
        Ok(Self { cluster: cluster.into(), id, certificate_pem: certificate.pem(), key, now_s, keys })
    }

    /// Reads `ca.pem` and `ca.key` of `directory` and checks that they are this cluster's.
    pub fn read(directory: &Path, cluster: &str, now_ms: u64) -> Result<Self, TlsError> {
        let (certificate, key) = pem_and_key_paths(directory, "ca");

        let certificate_pem = read_text(&certificate)?;
        let key = KeyPair::from_pem(&read_text(&key)?).map_err(|error| TlsError::Pem {
            file: key.display().to_string(),
            what: "private key",
            why: error.to_string(),
        })?;

        let now_s = now_ms / 1_000;
        let id = Some(short_digest(key.public_key_raw()));
        let mut authority = Self { cluster: cluster.into(), id, certificate_pem, key, now_s, keys: KeySource::Random };
        if !authority.matches_key_and_cluster()? {
            authority.id = None;
        }
        match authority.matches_key_and_cluster()? {
            true => Ok(authority),
            false => Err(TlsError::OtherAuthority { file: certificate.display().to_string(), cluster: cluster.into() }),
        }
    }

    /// Writes `ca.pem` and `ca.key` into `directory`; fails if either exists. Only the owner can read the key.
    pub fn write(&self, directory: &Path) -> Result<(PathBuf, PathBuf), TlsError> {
        let (certificate, key) = pem_and_key_paths(directory, "ca");
        create_directory(directory)?;
        if certificate.exists() {
            return Err(TlsError::AuthorityExists { file: certificate.display().to_string() });
        }
        write_atomically(&key, &self.key.serialize_pem(), 0o600, IfExists::Fail)?;
        write_atomically(&certificate, &self.certificate_pem, 0o644, IfExists::Fail)?;
        Ok((certificate, key))
    }

    /// The CA's certificate, as PEM.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the CA as a trust root.
    pub fn roots(&self) -> Result<Roots, TlsError> {
        Roots::from_pem(&self.certificate_pem)
    }

    /// Signs a node's certificate; `hosts` are names and IP addresses by which clients dial it, beside `localhost`.
    pub fn issue_node(&self, node: NodeId, hosts: &[String], for_days: u32) -> Result<Issued, TlsError> {
        let mut names = vec![Names::node_dns(&self.cluster, node)];
        for host in ["localhost", "127.0.0.1", "::1"].into_iter().chain(hosts.iter().map(String::as_str)) {
            let is_valid = host.parse::<std::net::IpAddr>().is_ok() || ServerName::try_from(host).is_ok();
            if !is_valid {
                return Err(TlsError::Host { host: host.into() });
            }
            if !names.iter().any(|name| name == host) {
                names.push(host.into());
            }
        }

        let usages = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(&format!("node {node}"), names, Names::node_uri(&self.cluster, node), &usages, for_days)
    }

    /// Signs a client's certificate.
    pub fn issue_client(&self, client: &str, for_days: u32) -> Result<Issued, TlsError> {
        if !is_cluster_name(client) {
            return Err(TlsError::Name { what: "client", name: client.into() });
        }
        let uri = Names::client_uri(&self.cluster, client);
        self.issue(client, vec![], uri, &[ExtendedKeyUsagePurpose::ClientAuth], for_days)
    }

    /// Builds a revocation list, as PEM. It replaces the previous list, so pass all revoked certificates.
    pub fn revoke(&self, certificates_pem: &[&str]) -> Result<String, TlsError> {
        let to_datetime = |seconds: u64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
        let revocation_entry = |pem: &&str| {
            let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(TlsError::refused)?;
            let parsed = webpki::EndEntityCert::try_from(&certificate).map_err(TlsError::refused)?;
            Ok(RevokedCertParams {
                serial_number: SerialNumber::from_slice(parsed.serial()),
                revocation_time: to_datetime(self.now_s.saturating_sub(CLOCK_SKEW_S)),
                reason_code: None,
                invalidity_date: None,
            })
        };

        let list = CertificateRevocationListParams {
            this_update: to_datetime(self.now_s.saturating_sub(CLOCK_SKEW_S)),
            // Nodes do not enforce this date: they use a list for as long as its file exists.
            next_update: to_datetime(self.now_s + u64::from(FOR_DAYS_DEFAULT) * DAY_S),
            crl_number: SerialNumber::from(self.now_s),
            issuing_distribution_point: None,
            revoked_certs: certificates_pem.iter().map(revocation_entry).collect::<Result<_, TlsError>>()?,
            key_identifier_method: KeyIdMethod::Sha256,
        };

        let ca = ca_params(&self.cluster, self.id.as_deref(), self.now_s, FOR_DAYS_DEFAULT);
        list.signed_by(&Issuer::from_params(&ca, &self.key)).and_then(|list| list.pem()).map_err(TlsError::refused)
    }

    /// Writes `revoked.pem` into `directory`, listing these certificates and all that were revoked before. Copies of
    /// revoked certificates are kept in the subdirectory `revoked`.
    pub fn write_revoked(&self, directory: &Path, certificates: &[PathBuf]) -> Result<PathBuf, TlsError> {
        let revoked_directory = directory.join("revoked");
        create_directory(&revoked_directory)?;

        for file in certificates {
            let text = read_text(file)?;
            self.check_has_issued(&text, file)?;
            let name = short_digest(text.as_bytes());
            write_atomically(&revoked_directory.join(name + ".pem"), &text, 0o644, IfExists::Replace)?;
        }

        let files = fs::read_dir(&revoked_directory).map_err(|error| read_error(&revoked_directory, &error))?;
        let mut texts = Vec::new();
        for file in files {
            let file = file.map_err(|error| read_error(&revoked_directory, &error))?.path();
            // A crash may leave a half-written temporary file, which has another extension.
            if file.extension().is_some_and(|extension| extension == "pem") {
                texts.push(fs::read_to_string(&file).map_err(|error| read_error(&file, &error))?);
            }
        }

        let list = self.revoke(&texts.iter().map(String::as_str).collect::<Vec<_>>())?;
        let path = directory.join("revoked.pem");
        write_atomically(&path, &list, 0o644, IfExists::Replace)?;
        Ok(path)
    }

    /// Checks that this CA has signed the certificate in `file`. Its list could revoke no other.
    fn check_has_issued(&self, text: &str, file: &Path) -> Result<(), TlsError> {
        let file = file.display().to_string();
        let chain = parse_certificates(text.as_bytes(), &file)?;
        let invalid = |why: String| TlsError::Pem { file: file.clone(), what: "certificate of this CA", why };
        let certificate = webpki::EndEntityCert::try_from(&chain[0]).map_err(|error| invalid(error.to_string()))?;

        let roots = self.roots()?;
        let verify_at = |time| {
            let (algorithms, usage) = (webpki::ALL_VERIFICATION_ALGS, webpki::KeyUsage::client_auth());
            certificate.verify_for_usage(algorithms, &roots.0.roots, &[], time, usage, None, None).map(drop)
        };
        let verified = match verify_at(UnixTime::since_unix_epoch(Duration::from_secs(self.now_s))) {
            Err(webpki::Error::CertExpired { not_after, .. }) => verify_at(not_after),
            Err(webpki::Error::CertNotValidYet { not_before, .. }) => verify_at(not_before),
            verified => verified,
        };
        verified.map_err(|_| invalid("another CA has issued it, and only that CA can revoke it".into()))
    }

    /// Signs a client certificate whose subject alternative names are `uris`, instead of the URI that identifies a
    /// client of this cluster.
    #[cfg(test)]
    pub(super) fn issue_with_custom_uris(&self, uris: &[&str]) -> Result<Issued, TlsError> {
        let mut leaf = CertificateParams::default();
        let uri = |uri: &&str| SanType::URI((*uri).try_into().expect("test URI must be valid"));
        leaf.subject_alt_names = uris.iter().map(uri).collect();
        leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        set_validity(&mut leaf, self.now_s, 5);
        let key = self.keys.generate()?;
        let ca = ca_params(&self.cluster, self.id.as_deref(), self.now_s, FOR_DAYS_DEFAULT);
        let certificate = leaf.signed_by(&key, &Issuer::from_params(&ca, &self.key)).map_err(TlsError::refused)?;
        Ok(Issued { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    fn issue(
        &self,
        common_name: &str,
        names: Vec<String>,
        uri: String,
        usages: &[ExtendedKeyUsagePurpose],
        for_days: u32,
    ) -> Result<Issued, TlsError> {
        let mut leaf = CertificateParams::new(names).map_err(TlsError::refused)?;
        leaf.subject_alt_names.push(SanType::URI(uri.try_into().map_err(TlsError::refused)?));
        leaf.distinguished_name.remove(DnType::CommonName);
        leaf.distinguished_name.push(DnType::CommonName, common_name);
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.extended_key_usages = usages.to_vec();
        leaf.use_authority_key_identifier_extension = true;
        set_validity(&mut leaf, self.now_s, for_days);

        let key = self.keys.generate()?;
        let ca = ca_params(&self.cluster, self.id.as_deref(), self.now_s, FOR_DAYS_DEFAULT);
        let certificate = leaf.signed_by(&key, &Issuer::from_params(&ca, &self.key)).map_err(TlsError::refused)?;
        Ok(Issued { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    /// Checks that a certificate signed with this CA's key and cluster name verifies against the CA's certificate.
    /// Returns false if that certificate is for another key or cluster.
    fn matches_key_and_cluster(&self) -> Result<bool, TlsError> {
        let issued = self.issue_node(NodeId(1), &[], 1)?;
        let leaf = CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).map_err(TlsError::refused)?;
        let name = ServerName::try_from(Names::node_dns(&self.cluster, NodeId(1)))
            .map_err(|_| TlsError::Name { what: "cluster", name: self.cluster.clone() })?;

        let verifier = WebPkiServerVerifier::builder_with_provider(self.roots()?.0, provider())
            .build()
            .map_err(TlsError::refused)?;
        let now = UnixTime::since_unix_epoch(Duration::from_secs(self.now_s));
        Ok(verifier.verify_server_cert(&leaf, &[], &name, &[], now).is_ok())
    }
}

fn short_digest(bytes: &[u8]) -> String {
    ring::digest::digest(&ring::digest::SHA256, bytes).as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Builds the parameters of the CA's certificate. Its name derives from the cluster's and from its key, so signing needs
/// only `ca.pem` and `ca.key`.
fn ca_params(cluster: &str, id: Option<&str>, now_s: u64, for_days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::OrganizationName, "Highwater");
    if let Some(id) = id {
        params.distinguished_name.push(DnType::OrganizationalUnitName, id);
    }
    params.distinguished_name.push(DnType::CommonName, format!("CA of {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, now_s, for_days);
    params
}

/// Sets the validity period, at most to the end of the year 9999, the last that a certificate can name (RFC 5280,
/// 4.1.2.5).
fn set_validity(params: &mut CertificateParams, now_s: u64, for_days: u32) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let last = rcgen::date_time_ymd(9999, 12, 31);
    let days_left = u64::try_from((last - epoch).whole_days()).unwrap_or(0).saturating_sub(now_s / DAY_S);
    let days = u64::from(for_days).min(days_left);
    params.not_before = epoch + Duration::from_secs(now_s.saturating_sub(CLOCK_SKEW_S));
    params.not_after = (epoch + Duration::from_secs(now_s + days * DAY_S)).min(last);
}

fn read_text(path: &Path) -> Result<String, TlsError> {
    Ok(String::from_utf8_lossy(&super::pem::plain(&super::read_file(path)?)).into_owned())
}

fn pem_and_key_paths(directory: &Path, stem: &str) -> (PathBuf, PathBuf) {
    (directory.join(format!("{stem}.pem")), directory.join(format!("{stem}.key")))
}

fn create_directory(directory: &Path) -> Result<(), TlsError> {
    fs::create_dir_all(directory).map_err(|error| write_error(directory, &error))
}

fn write_error(path: &Path, error: &io::Error) -> TlsError {
    TlsError::Write { file: path.display().to_string(), why: error.to_string() }
}

enum IfExists {
    Replace,
    Fail,
}

/// Writes a file atomically through a temporary file. That file is renamed for `IfExists::Replace`, and hard-linked for
/// `IfExists::Fail`, since a link never replaces an existing file.
fn write_atomically(path: &Path, text: &str, mode: u32, if_exists: IfExists) -> Result<(), TlsError> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = PathBuf::from(temporary);

    let written: io::Result<()> = (|| {
        let _ = fs::remove_file(&temporary);
        let mut options = fs::OpenOptions::new();
        options.write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
        #[cfg(not(unix))]
        let _ = mode;

        let mut file = options.open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;

        match if_exists {
            IfExists::Replace => fs::rename(&temporary, path)?,
            IfExists::Fail => fs::hard_link(&temporary, path).and_then(|()| fs::remove_file(&temporary))?,
        }

        // Makes the name durable. Some shared file systems cannot sync a directory, and the file is there all the same.
        use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
        match fs::File::open(path.with_file_name(".")).and_then(|directory| directory.sync_all()) {
            Err(error) if matches!(error.kind(), Unsupported | InvalidInput | PermissionDenied) => Ok(()),
            synced => synced,
        }
    })();

    written.map_err(|error| {
        let _ = fs::remove_file(&temporary);
        match error.kind() {
            io::ErrorKind::AlreadyExists => TlsError::AuthorityExists { file: path.display().to_string() },
            _ => write_error(path, &error),
        }
    })
}
