//! The `[archive]` section.

use super::load::ProblemReport;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

const MIB: u64 = 1 << 20;

/// `[archive]`: the bucket in which tiered topics keep their history. All nodes need the same bucket and the same keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Archive {
    /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://ACCOUNT/CONTAINER/PREFIX`, or a directory.
    pub url: Option<String>,
    /// URL of the server, if it is not the provider's.
    pub endpoint: Option<String>,
    /// Region of an S3 bucket. Default: `AWS_REGION`, `AWS_DEFAULT_REGION`, or else `us-east-1`.
    pub region: Option<String>,
    /// Whether the name of an S3 bucket is part of the host name, instead of the path.
    pub virtual_hosted: bool,
    /// Whether uploads to S3 carry a SHA-256 checksum. Default: unless `endpoint` is set.
    pub checksums: Option<bool>,
    /// Id of the KMS key with which S3 encrypts new objects. Default: the bucket's own setting.
    pub kms_key: Option<String>,
    /// CA certificates that verify the server. Default: those of the operating system.
    pub ca: Option<PathBuf>,
    /// Where the credentials come from. Only a directory does without.
    pub credentials: Option<CredentialSource>,
    /// File with the credentials.
    pub credentials_file: Option<PathBuf>,
    /// File with the keys that encrypt the objects. Default: no encryption.
    pub key_file: Option<PathBuf>,
    /// Size at which a partition's new records are uploaded, in bytes.
    pub object_bytes: u64,
    /// Age at which they are uploaded whatever their size, in milliseconds.
    pub object_age_ms: u64,
    /// Interval at which a node saves what a restore needs, in milliseconds.
    pub recovery_interval_ms: u64,
    /// Shortest time for which an object stays after its last use, in milliseconds.
    pub delete_delay_ms: u64,
    /// Memory for downloaded records, in bytes.
    pub cache_bytes: u64,
}

/// A source of credentials for the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum CredentialSource {
    /// The file that [`Archive::credentials_file`] names.
    File,
    /// The provider's usual environment variables.
    Environment,
    /// The metadata service of the provider's virtual machines.
    Instance,
}

/// A parsed [`Archive::url`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum BucketLocation<'a> {
    Directory(&'a str),
    S3 { bucket: &'a str, prefix: &'a str },
    Google { bucket: &'a str, prefix: &'a str },
    Azure { account: &'a str, container: &'a str, prefix: &'a str },
}

impl Default for Archive {
    fn default() -> Self {
        Self {
            url: None,
            endpoint: None,
            region: None,
            virtual_hosted: false,
            checksums: None,
            kms_key: None,
            ca: None,
            credentials: None,
            credentials_file: None,
            key_file: None,
            object_bytes: 32 * MIB,
            object_age_ms: 6 * 3_600_000,
            recovery_interval_ms: 60_000,
            delete_delay_ms: 3_600_000,
            cache_bytes: 96 * MIB,
        }
    }
}

impl Archive {
    /// Returns where the bucket is, or `None` if there is none.
    ///
    /// # Errors
    /// Returns the first key that is invalid, and its problem.
    #[doc(hidden)]
    pub fn location(&self) -> Result<Option<BucketLocation<'_>>, (&'static str, String)> {
        let location = self.url.as_deref().map(parse_url).transpose().map_err(|problem| ("url", problem.into()))?;
        self.check_access(location).map_err(|(key, problem)| (key, problem.into()))?;
        for (key, value, range) in [
            ("object_bytes", self.object_bytes, 1_024..=64 * MIB),
            ("object_age_ms", self.object_age_ms, 100..=30 * 86_400_000),
            ("recovery_interval_ms", self.recovery_interval_ms, 100..=86_400_000),
            ("delete_delay_ms", self.delete_delay_ms, 1_000..=30 * 86_400_000),
            ("cache_bytes", self.cache_bytes, 8 * MIB..=1 << 40),
        ] {
            if !range.contains(&value) {
                return Err((key, format!("{key} must be between {} and {}", range.start(), range.end())));
            }
        }
        Ok(location)
    }

    fn check_access(&self, location: Option<BucketLocation<'_>>) -> Result<(), (&'static str, &'static str)> {
        let has_server_keys = self.endpoint.is_some() || self.region.is_some() || self.credentials.is_some();
        let is_url = |text: &String| ["http://", "https://"].iter().any(|scheme| text.starts_with(scheme));
        let has_s3_keys = self.virtual_hosted || self.checksums.is_some() || self.kms_key.is_some();
        match location {
            _ if has_s3_keys && !matches!(location, Some(BucketLocation::S3 { .. })) => {
                Err(("url", "virtual_hosted, checksums and kms_key need a url that begins with s3://"))
            }
            None if has_server_keys || self.key_file.is_some() => Err(("url", "[archive] needs url")),
            Some(BucketLocation::Directory(_)) if has_server_keys => Err((
                "url",
                "url is a directory, which takes no endpoint, region or credentials; a bucket is s3://NAME",
            )),
            None | Some(BucketLocation::Directory(_)) => Ok(()),
            _ if self.credentials.is_none() => Err((
                "url",
                "[archive] needs a source of credentials; set credentials to \"file\", \"environment\" or \"instance\"",
            )),
            _ if (self.credentials == Some(CredentialSource::File)) != self.credentials_file.is_some() => {
                Err(("credentials", "credentials = \"file\" and credentials_file need each other"))
            }
            _ if self.endpoint.as_ref().is_some_and(|it| !is_url(it) || it.contains(['@', ' ', '?'])) => {
                Err(("endpoint", "endpoint must have the form https://HOST[:PORT]"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn check(&self, report: &mut ProblemReport<'_>) {
        if let Err((key, problem)) = self.location() {
            report.add_for_key(&format!("archive.{key}"), &problem);
        }
    }

    /// Returns the section with a value for each key.
    pub(super) fn with_every_key_set() -> Self {
        Self {
            url: Some("s3://bucket/highwater".into()),
            endpoint: Some("https://s3.example.org".into()),
            region: Some("us-east-1".into()),
            checksums: Some(true),
            kms_key: Some("alias/highwater".into()),
            ca: Some("s3-ca.pem".into()),
            credentials: Some(CredentialSource::File),
            credentials_file: Some("s3-credentials".into()),
            key_file: Some("archive.key".into()),
            ..Self::default()
        }
    }
}

fn parse_url(url: &str) -> Result<BucketLocation<'_>, &'static str> {
    const FORMS: &str = "url must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://ACCOUNT/CONTAINER/PREFIX or a \
                         directory; the address of a server belongs in endpoint, and its keys in credentials_file";
    fn split(path: &str) -> Result<(&str, &str), &'static str> {
        let (name, rest) = path.split_once('/').unwrap_or((path, ""));
        let is_valid = !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it));
        if is_valid && !rest.contains(['?', '#']) { Ok((name, rest.trim_matches('/'))) } else { Err(FORMS) }
    }

    match url.split_once("://").unwrap_or(("file", url)) {
        ("file", path) if !path.is_empty() => Ok(BucketLocation::Directory(path)),
        ("s3", path) => split(path).map(|(bucket, prefix)| BucketLocation::S3 { bucket, prefix }),
        ("gs", path) => split(path).map(|(bucket, prefix)| BucketLocation::Google { bucket, prefix }),
        ("az", path) => {
            let (account, path) = split(path)?;
            split(path).map(|(container, prefix)| BucketLocation::Azure { account, container, prefix })
        }
        _ => Err(FORMS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_needs_an_explicit_source_of_credentials_and_a_directory_takes_none() {
        let invalid_key = |keys: &str| toml::from_str::<Archive>(keys).unwrap().location().err().map(|(key, _)| key);
        for (keys, expected) in [
            ("", None),
            ("url = 'archive'", None),
            ("url = 'file:///srv/archive'", None),
            ("url = 's3://b/p/'\ncredentials = 'environment'", None),
            ("url = 'az://account/container'\ncredentials = 'file'\ncredentials_file = 'key'", None),
            ("url = 's3://b'", Some("url")),
            ("url = 'gs://b'", Some("url")),
            ("url = 'az://account'\ncredentials = 'environment'", Some("url")),
            ("url = 's3://key:secret@b'\ncredentials = 'environment'", Some("url")),
            ("url = 'https://s3.example.org/b'\ncredentials = 'environment'", Some("url")),
            ("url = 'my-bucket'\ncredentials = 'environment'", Some("url")),
            ("url = 's3://b'\ncredentials = 'file'", Some("credentials")),
            ("url = 's3://b'\ncredentials = 'environment'\nendpoint = 'host:9000'", Some("endpoint")),
            ("url = 'archive'\nkms_key = 'alias/a'", Some("url")),
            ("key_file = 'key'", Some("url")),
            ("url = 'archive'\ndelete_delay_ms = 0", Some("delete_delay_ms")),
        ] {
            assert_eq!(invalid_key(keys), expected, "{keys}");
        }
    }
}
