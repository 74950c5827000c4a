//! Users, credentials, access control lists (ACLs) and quotas, as clients, the controller and the broker exchange them.
//! The model of ACLs and quotas is Apache Kafka's.
//!
//! **Invariant:** neither `Debug` nor `Display` of any type here shows a salt, a key or a token's hash.

/// Defines an enum whose variants have a stable number, which is their encoding, and a name for people.
macro_rules! coded_enum {
    ($(#[$doc:meta])* $name:ident, $what:literal { $($(#[$variant_doc:meta])* $variant:ident = $code:literal, $text:literal;)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(try_from = "u8", into = "u8")]
        #[non_exhaustive]
        pub enum $name { $($(#[$variant_doc])* $variant = $code,)* }

        impl $name {
            /// All values that this release knows.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the name that the command line uses.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }

            /// Returns the value's number, which is Kafka's where Kafka has one.
            pub const fn code(self) -> u8 {
                self as u8
            }

            /// Finds the value with this number.
            pub const fn from_code(code: u8) -> Option<Self> {
                match code { $($code => Some(Self::$variant),)* _ => None }
            }
        }

        impl From<$name> for u8 {
            fn from(value: $name) -> Self {
                value.code()
            }
        }

        impl TryFrom<u8> for $name {
            type Error = $crate::types::security::InvalidSecurity;

            fn try_from(code: u8) -> Result<Self, Self::Error> {
                Self::from_code(code).ok_or_else(|| Self::Error::new(format!("unknown {} {code}", $what)))
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.name())
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::types::security::InvalidSecurity;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                $crate::types::security::position_of_name(text, $what, &[$($text,)*]).map(|index| Self::ALL[index])
            }
        }
    };
}

mod access_key;
mod acl;
mod change;
mod credential;
mod derived;
mod principal;
mod quota;

pub use access_key::{AccessKey, AccessKeyId};
pub use acl::{Acl, AclFilter, CLUSTER_NAME, Effect, Host, Operation, PatternFilter, PatternType, ResourceType};
pub use change::{SecurityChange, SecurityMode};
pub use credential::{SCRAM_ITERATIONS, ScramCredential, ScramMechanism, Token, TokenId, Verifier};
#[doc(hidden)]
pub use derived::DerivedTopic;
pub use principal::{Principal, UserName};
pub use quota::{EntityName, Quota, QuotaEntity, QuotaKind, QuotaScope};

use super::NAME_BYTES_MAX;

/// Error for an invalid user, credential, ACL or quota.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSecurity(String);

impl InvalidSecurity {
    fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

/// Finds `text` among `names`, ignoring case, hyphens and underscores: `DescribeConfigs` is `describe-configs`.
fn position_of_name(text: &str, what: &str, names: &[&str]) -> Result<usize, InvalidSecurity> {
    let normalize = |name: &str| name.replace(['-', '_'], "").to_ascii_lowercase();
    let position = names.iter().position(|name| normalize(name) == normalize(text));
    position.ok_or_else(|| InvalidSecurity(format!("unknown {what} {text:?}; use one of {}", names.join(", "))))
}

/// Checks text that appears in logs and tables.
fn check_text(what: &str, text: &str) -> Result<(), InvalidSecurity> {
    if text.len() > NAME_BYTES_MAX {
        return Err(InvalidSecurity(format!(
            "{what} is too long: {} bytes, the limit is {NAME_BYTES_MAX}",
            text.len()
        )));
    }
    if text.contains(char::is_control) {
        return Err(InvalidSecurity(format!("{what} must not contain control characters")));
    }
    Ok(())
}

/// Like [`check_text`], but also rejects empty text.
fn check_name(what: &str, name: &str) -> Result<(), InvalidSecurity> {
    if name.is_empty() { Err(InvalidSecurity(format!("{what} must not be empty"))) } else { check_text(what, name) }
}
