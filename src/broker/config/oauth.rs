//! The `[oauth]` section.

use super::load::ProblemReport;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// `[oauth]`: the provider whose JSON Web Tokens (JWTs) clients may log in with. Without it, no JWT is accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OAuth {
    /// File with the provider's JSON Web Key Set.
    pub jwks_file: Option<PathBuf>,
    /// HTTPS URL of the provider's JSON Web Key Set.
    pub jwks_url: Option<String>,
    /// CA certificates that verify the server of `jwks_url`. Default: those of the operating system.
    pub jwks_ca: Option<PathBuf>,
    /// The required value of a token's `iss` claim.
    pub issuer: Option<String>,
    /// A value that a token's `aud` claim must contain.
    pub audience: Option<String>,
    /// The claim that names the user. Default: `sub`.
    pub user_claim: Option<String>,
    /// Text in front of that name, which keeps the provider's users apart from the cluster's own.
    pub user_prefix: Option<String>,
    /// The claim that lists the user's groups, which ACLs name as `Group:NAME`. Default: none.
    pub groups_claim: Option<String>,
    /// Text in front of the name of each group, which keeps the groups of several providers apart.
    pub group_prefix: Option<String>,
    /// Further providers, each with the keys of this section.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub providers: Vec<OAuth>,
}

impl OAuth {
    pub(super) fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    /// Returns each provider that has a source of keys: this one, and the further ones.
    #[doc(hidden)]
    pub fn all(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.providers).filter(|it| it.jwks_file.is_some() || it.jwks_url.is_some())
    }

    pub(super) fn check(&self, report: &mut ProblemReport<'_>) {
        if !(Self { providers: Vec::new(), ..self.clone() }).is_unset() {
            self.check_provider("oauth", "[oauth]", report);
        }
        for (index, provider) in self.providers.iter().enumerate() {
            let path = format!("oauth.providers.{index}");
            provider.check_provider(&path, "[[oauth.providers]]", report);
            if !provider.providers.is_empty() {
                report.add_for_key(&path, "providers cannot be nested; add another [[oauth.providers]] table");
            }
        }
    }

    fn check_provider(&self, path: &str, table: &str, report: &mut ProblemReport<'_>) {
        if self.jwks_file.is_some() == self.jwks_url.is_some() {
            report.add_for_key(path, &format!("{table} needs exactly one of jwks_file and jwks_url"));
        }
        for (key, value) in [("issuer", &self.issuer), ("audience", &self.audience)] {
            if value.as_ref().is_none_or(String::is_empty) {
                let message = format!("{table} needs {key}, or it would accept tokens that are meant for others");
                report.add_for_key(path, &message);
            }
        }

        let is_valid = |url: &str| {
            let host = url.strip_prefix("https://").and_then(|rest| rest.split(['/', '?']).next());
            host.is_some_and(|host| !host.is_empty() && !host.contains('@')) && !url.contains(char::is_whitespace)
        };
        let mut reject = |key: &str, message: &str| report.add_for_key(&format!("{path}.{key}"), message);
        match &self.jwks_url {
            Some(url) if !is_valid(url) => reject("jwks_url", "jwks_url must have the form https://HOST[:PORT]/PATH"),
            None if self.jwks_ca.is_some() => reject("jwks_ca", "jwks_ca requires jwks_url"),
            _ => {}
        }
        if self.group_prefix.is_some() && self.groups_claim.is_none() {
            reject("group_prefix", "group_prefix requires groups_claim");
        }
    }

    /// Returns the section with a value for each key.
    pub(super) fn with_every_key_set() -> Self {
        let provider = Self {
            jwks_file: Some("jwks.json".into()),
            jwks_url: Some("https://login.example.org/jwks".into()),
            jwks_ca: Some("login-ca.pem".into()),
            issuer: Some("https://login.example.org".into()),
            audience: Some("highwater".into()),
            user_claim: Some("sub".into()),
            user_prefix: Some("sso-".into()),
            groups_claim: Some("groups".into()),
            group_prefix: Some("sso-".into()),
            providers: Vec::new(),
        };
        let Self { jwks_file, issuer, audience, .. } = provider.clone();
        Self { providers: vec![Self { jwks_file, issuer, audience, ..Self::default() }], ..provider }
    }
}
