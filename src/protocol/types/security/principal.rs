//! Names of users, and the principals to which ACLs apply.

use super::{InvalidSecurity, check_name};
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr, sync::Arc};

const ANONYMOUS: &str = "ANONYMOUS";
const ANY: &str = "*";
const NODE: &str = "System:node";
const EMBEDDED: &str = "System:embedded";

/// Name of a user: 1 to 249 bytes without control characters, other than `*` and `ANONYMOUS`. Case matters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct UserName(Arc<str>);

impl UserName {
    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for UserName {
    type Err = InvalidSecurity;

    fn from_str(name: &str) -> Result<Self, InvalidSecurity> {
        check_name("user name", name)?;
        if name == ANONYMOUS || name == ANY {
            return Err(InvalidSecurity::new(format!("user name {name} is reserved; choose another name")));
        }
        Ok(Self(name.into()))
    }
}

impl TryFrom<String> for UserName {
    type Error = InvalidSecurity;

    fn try_from(name: String) -> Result<Self, InvalidSecurity> {
        name.parse()
    }
}

impl From<UserName> for String {
    fn from(name: UserName) -> Self {
        name.as_str().to_owned()
    }
}

impl fmt::Display for UserName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The identity to which an ACL applies, written as in Kafka: `User:alice`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub enum Principal {
    /// `User:*`: every client, including those that have not logged in. Only ACLs have this principal.
    Any,
    /// `User:ANONYMOUS`: a client that has not logged in.
    Anonymous,
    /// A client that has logged in, by any mechanism.
    User(UserName),
    /// `Group:NAME`: the clients whose JWT lists this group. Only ACLs have this principal.
    Group(UserName),
    /// `System:node`: a node's own work. No client can assume it, and no ACL or quota applies to it.
    Node,
    /// `System:embedded`: a client in a node's process. No ACL or quota of a user applies to it.
    Embedded,
}

impl Principal {
    /// Returns the text after `User:` or `Group:`. The name of a system principal is its whole text.
    pub fn name(&self) -> &str {
        match self {
            Self::Any => ANY,
            Self::Anonymous => ANONYMOUS,
            Self::User(name) | Self::Group(name) => name.as_str(),
            Self::Node => NODE,
            Self::Embedded => EMBEDDED,
        }
    }

    /// Whether this is a node itself, or a client in its process.
    pub fn is_system(&self) -> bool {
        matches!(self, Self::Node | Self::Embedded)
    }
}

impl From<UserName> for Principal {
    fn from(user: UserName) -> Self {
        Self::User(user)
    }
}

impl FromStr for Principal {
    type Err = InvalidSecurity;

    /// Parses `User:NAME`, `Group:NAME`, or a bare name without a colon.
    fn from_str(text: &str) -> Result<Self, InvalidSecurity> {
        let name = match text.split_once(':') {
            Some(("User", name)) => name,
            Some(("Group", name)) => return name.parse().map(Self::Group),
            Some(_) if text == NODE => return Ok(Self::Node),
            Some(_) if text == EMBEDDED => return Ok(Self::Embedded),
            Some(_) => return Err(InvalidSecurity::new("unsupported type of principal; use User:NAME or Group:NAME")),
            None => text,
        };
        match name {
            ANY => Ok(Self::Any),
            ANONYMOUS => Ok(Self::Anonymous),
            name => name.parse().map(Self::User),
        }
    }
}

impl TryFrom<String> for Principal {
    type Error = InvalidSecurity;

    fn try_from(text: String) -> Result<Self, InvalidSecurity> {
        text.parse()
    }
}

impl From<Principal> for String {
    fn from(principal: Principal) -> Self {
        principal.to_string()
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any | Self::Anonymous | Self::User(_) => write!(f, "User:{}", self.name()),
            Self::Group(name) => write!(f, "Group:{name}"),
            Self::Node | Self::Embedded => f.write_str(self.name()),
        }
    }
}
