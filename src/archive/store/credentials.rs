//! Gives each provider's client the credentials from the configured source.
//!
//! **Invariant:** a client without credentials would ask the cloud's metadata service. Only
//! [`CredentialSource::Instance`] leaves it without.

use highwater_broker::config::{Archive, CredentialSource};
use object_store::{
    aws::{AmazonS3Builder, AmazonS3ConfigKey as S3Key},
    azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder,
};
use std::{collections::BTreeMap, path::Path};

/// Looks up an environment variable.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The sets of variables that give S3 its credentials, in the order of the AWS SDKs.
const S3_SOURCES: [&[(&str, S3Key)]; 4] = [
    &[("AWS_ACCESS_KEY_ID", S3Key::AccessKeyId), ("AWS_SECRET_ACCESS_KEY", S3Key::SecretAccessKey)],
    &[("AWS_WEB_IDENTITY_TOKEN_FILE", S3Key::WebIdentityTokenFile), ("AWS_ROLE_ARN", S3Key::RoleArn)],
    &[("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", S3Key::ContainerCredentialsRelativeUri)],
    &[
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", S3Key::ContainerCredentialsFullUri),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", S3Key::ContainerAuthorizationTokenFile),
    ],
];

pub(super) fn for_s3(
    builder: AmazonS3Builder,
    config: &Archive,
    variables: Variables<'_>,
) -> Result<AmazonS3Builder, String> {
    let with_first_of = |sources: &[&[(&str, S3Key)]], value: Variables<'_>| {
        let source = sources.iter().find(|source| source.iter().all(|(name, _)| value(name).is_some()))?;
        let keys = source.iter().chain(&[("AWS_SESSION_TOKEN", S3Key::Token)]);
        let values = keys.filter_map(|(name, key)| Some((*key, value(name)?)));
        Some(values.fold(builder.clone(), |builder, (key, value)| builder.with_config(key, value)))
    };

    match (config.credentials, &config.credentials_file) {
        (Some(CredentialSource::Instance), _) => Ok(builder.clone()),
        (_, Some(path)) => {
            let values = parse_profile(&read_text(path, "archive.credentials_file")?);
            with_first_of(&S3_SOURCES[..1], &|name| values.get(name).cloned()).ok_or_else(|| {
                format!(
                    "{} needs the lines `aws_access_key_id = ...` and `aws_secret_access_key = ...`; of several \
                     profiles, only [default] is read",
                    path.display()
                )
            })
        }
        _ => {
            with_first_of(&S3_SOURCES, variables).ok_or_else(|| not_set("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"))
        }
    }
}

pub(super) fn for_google(
    builder: GoogleCloudStorageBuilder,
    config: &Archive,
    variables: Variables<'_>,
) -> Result<GoogleCloudStorageBuilder, String> {
    const VARIABLE: &str = "GOOGLE_APPLICATION_CREDENTIALS";
    match (config.credentials, &config.credentials_file) {
        (Some(CredentialSource::Instance), _) => Ok(builder),
        (_, Some(path)) => Ok(builder.with_service_account_key(read_text(path, "archive.credentials_file")?)),
        _ => Ok(builder.with_service_account_path(variables(VARIABLE).ok_or_else(|| not_set(VARIABLE))?)),
    }
}

pub(super) fn for_azure(
    builder: MicrosoftAzureBuilder,
    config: &Archive,
    variables: Variables<'_>,
) -> Result<MicrosoftAzureBuilder, String> {
    const VARIABLE: &str = "AZURE_STORAGE_ACCOUNT_KEY";
    let key = match (config.credentials, &config.credentials_file) {
        (Some(CredentialSource::Instance), _) => return Ok(builder.with_credential_type("managed_identity")),
        (_, Some(path)) => read_text(path, "archive.credentials_file")?,
        _ => variables(VARIABLE).ok_or_else(|| not_set(VARIABLE))?,
    };
    Ok(builder.with_credential_type("access_key").with_access_key(key.trim()))
}

fn not_set(variables: &str) -> String {
    format!("archive.credentials is \"environment\", but the environment has no credentials; set {variables}")
}

/// Reads a file that the config's `key` names, without its byte order mark.
pub(crate) fn read_text(path: &Path, key: &str) -> Result<String, String> {
    let text =
        std::fs::read_to_string(path).map_err(|error| format!("failed to read {key} {}: {error}", path.display()))?;
    Ok(text.trim_start_matches('\u{feff}').into())
}

/// Parses the only or the default profile of a file like `~/.aws/credentials`, or a file of variables. The names in the
/// result are in upper case.
fn parse_profile(text: &str) -> BTreeMap<String, String> {
    let lines = || text.lines().map(str::trim);
    let has_one_profile = lines().filter(|line| line.starts_with('[')).count() <= 1;
    let mut is_selected = true;
    let mut values = BTreeMap::new();
    for line in lines() {
        if line.starts_with('[') {
            is_selected = has_one_profile || line == "[default]";
        } else if let Some((name, value)) = line.trim_start_matches("export ").split_once('=').filter(|_| is_selected) {
            let value = value.split_whitespace().next().unwrap_or_default().trim_matches(['"', '\'']);
            values.insert(name.trim().to_ascii_uppercase(), value.to_owned());
        }
    }
    values.retain(|_, value| !value.is_empty());
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_file_is_read_as_people_save_it() {
        for text in [
            "aws_access_key_id = key\naws_secret_access_key = se/cret=\n",
            "[backup]\r\naws_access_key_id=key\r\naws_secret_access_key=se/cret= # comment\r\n",
            "[default]\naws_access_key_id = key\naws_secret_access_key = se/cret=\n[other]\naws_access_key_id = other",
            "export AWS_ACCESS_KEY_ID=\"key\"\nexport AWS_SECRET_ACCESS_KEY='se/cret='\n# AWS_ACCESS_KEY_ID=old",
        ] {
            let values = parse_profile(text);
            assert_eq!([&values["AWS_ACCESS_KEY_ID"], &values["AWS_SECRET_ACCESS_KEY"]], ["key", "se/cret="], "{text}");
        }
    }

    #[test]
    fn environment_without_complete_credentials_is_an_error_for_each_provider() {
        let mut config = Archive::default();
        config.credentials = Some(CredentialSource::Environment);
        let half = |name: &str| ["AWS_ACCESS_KEY_ID", "AWS_ROLE_ARN"].contains(&name).then(|| "value".to_owned());
        assert!(for_s3(AmazonS3Builder::new(), &config, &half).is_err());
        assert!(for_google(GoogleCloudStorageBuilder::new(), &config, &half).is_err());
        assert!(for_azure(MicrosoftAzureBuilder::new(), &config, &half).is_err());

        let keys = |name: &str| name.contains("ACCESS_KEY").then(|| "value".to_owned());
        let builder = for_s3(AmazonS3Builder::new(), &config, &keys).unwrap();
        assert_eq!(builder.get_config_value(&S3Key::SecretAccessKey).as_deref(), Some("value"));
    }
}
