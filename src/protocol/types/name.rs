//! Names of topics, consumer groups and members. They are validated when parsed or decoded, and constant names at
//! compile time.

use serde::{Deserialize, Serialize};
use std::{
    any::Any,
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    panic::AssertUnwindSafe,
    str::FromStr,
    sync::Arc,
};

/// Longest name of a topic, group, member or client, in bytes (Kafka's limit for topics).
pub const NAME_BYTES_MAX: usize = 249;

/// Prefix of the names of topics and consumer groups that are reserved for the broker.
const BROKER_PREFIX: &str = "__highwater";
/// Kafka's internal topics. Tools that find one assume that it has Kafka's contents.
const KAFKA_INTERNAL_TOPICS: [&str; 4] =
    ["__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata"];

/// Error for an invalid name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty.
    #[error("{what} name must not be empty")]
    Empty {
        /// Kind of the name: `topic`, `group` or `member`.
        what: &'static str,
    },
    /// The name is longer than [`NAME_BYTES_MAX`].
    #[error("{what} name is too long: {len} bytes, the limit is {NAME_BYTES_MAX}")]
    TooLong {
        /// Kind of the name: `topic`, `group` or `member`.
        what: &'static str,
        /// Length of the name in bytes.
        len: usize,
    },
    /// The name has a character outside `A-Z a-z 0-9 . _ -`.
    #[error("invalid character {found:?} in {what} name; use letters, digits, '.', '_' and '-'")]
    Character {
        /// Kind of the name: `topic`, `group` or `member`.
        what: &'static str,
        /// First character that is not allowed.
        found: char,
    },
    /// The name is `.` or `..`.
    #[error("{name:?} is not a valid {what} name")]
    Reserved {
        /// Kind of the name: `topic`, `group` or `member`.
        what: &'static str,
        /// The rejected name.
        name: String,
    },
}

const fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')
}

/// Validates a name like [`check_name`], but returns only a `bool`: a `const fn` cannot build a [`NameError`].
const fn is_name(name: &str) -> bool {
    let mut rest = name.as_bytes();
    while let [first, tail @ ..] = rest {
        if !is_name_char(*first as char) {
            return false;
        }
        rest = tail;
    }
    name.len() <= NAME_BYTES_MAX && !matches!(name.as_bytes(), b"" | b"." | b"..")
}

fn check_name(kind: &'static str, name: &str) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty { what: kind });
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(NameError::TooLong { what: kind, len: name.len() });
    }
    if let Some(found) = name.chars().find(|c| !is_name_char(*c)) {
        return Err(NameError::Character { what: kind, found });
    }
    if name == "." || name == ".." {
        return Err(NameError::Reserved { what: kind, name: name.into() });
    }
    Ok(())
}

/// Text of a name. It compares and hashes as a `str`, whichever variant holds it.
#[derive(Clone)]
enum Text {
    Constant(&'static str),
    /// Text on the heap. A thin pointer keeps a name at two machine words, which matters because each record has a
    /// name.
    Shared(Arc<SharedText>),
}

struct SharedText {
    text: Box<str>,
    attachment: Option<AssertUnwindSafe<Arc<dyn Any + Send + Sync>>>,
}

impl Text {
    fn as_str(&self) -> &str {
        match self {
            Self::Constant(text) => text,
            Self::Shared(shared) => &shared.text,
        }
    }
}

impl PartialEq for Text {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Text {}

impl Ord for Text {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl PartialOrd for Text {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Text {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Text);

        impl $name {
            /// Makes a name from a string literal, for use in a `const`.
            ///
            /// # Panics
            /// When the text is not a valid name. In a `const` that is a compile error.
            pub const fn from_static(name: &'static str) -> Self {
                assert!(is_name(name), "invalid name: expected 1 to 249 letters, digits, '.', '_' or '-', not . or ..");
                Self(Text::Constant(name))
            }

            /// The name as text.
            pub fn as_str(&self) -> &str {
                self.0.as_str()
            }
        }
        /// Lets maps be searched by text that may not be a valid name.
        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                self.as_str()
            }
        }
        impl FromStr for $name {
            type Err = NameError;
            fn from_str(name: &str) -> Result<Self, NameError> {
                check_name($what, name)?;
                Ok(Self(Text::Shared(Arc::new(SharedText { text: name.into(), attachment: None }))))
            }
        }
        impl TryFrom<String> for $name {
            type Error = NameError;
            fn try_from(name: String) -> Result<Self, NameError> {
                name.parse()
            }
        }
        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.as_str().into()
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", self.as_str())
            }
        }
    };
}

name!(
    /// Name of a topic.
    TopicName,
    "topic"
);
name!(
    /// Name of a consumer group.
    GroupName,
    "group"
);
name!(
    /// Id of a member of a consumer group, given by the coordinator.
    MemberId,
    "member"
);

impl TopicName {
    /// Returns an equal name that carries a value, as do its clones. This adds state to released structs whose fields
    /// are all public.
    #[doc(hidden)]
    pub fn with_attachment(&self, value: Arc<dyn Any + Send + Sync>) -> Self {
        let attachment = Some(AssertUnwindSafe(value));
        Self(Text::Shared(Arc::new(SharedText { text: self.as_str().into(), attachment })))
    }

    /// Returns the value of [`with_attachment`](Self::with_attachment).
    #[doc(hidden)]
    pub fn attachment<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        let Text::Shared(shared) = &self.0 else { return None };
        shared.attachment.as_ref()?.0.clone().downcast().ok()
    }

    /// Whether clients cannot create a topic of this name: it begins with `__highwater`, or names an internal topic of
    /// Kafka such as `__consumer_offsets`.
    pub fn is_reserved(&self) -> bool {
        self.as_str().starts_with(BROKER_PREFIX) || KAFKA_INTERNAL_TOPICS.contains(&self.as_str())
    }
}

impl GroupName {
    /// Whether clients cannot create a consumer group of this name: it begins with `__highwater`.
    pub fn is_reserved(&self) -> bool {
        self.as_str().starts_with(BROKER_PREFIX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeSet, HashSet};

    #[test]
    fn parsing_an_invalid_topic_name_fails() {
        assert!("orders.eu-1_x".parse::<TopicName>().is_ok());
        for bad in ["", ".", "..", "a/b", "ä", "a b", &"x".repeat(250)] {
            assert!(bad.parse::<TopicName>().is_err() && !is_name(bad), "{bad:?}");
        }
    }

    #[test]
    fn topic_name_built_from_a_static_string_behaves_like_a_parsed_one() {
        const B: TopicName = TopicName::from_static("b");
        let names = ["c".parse().unwrap(), B, "b".parse().unwrap(), "a".parse().unwrap()];
        assert_eq!(format!("{:?}", BTreeSet::from(names.clone())), r#"{"a", "b", "c"}"#);
        assert_eq!(HashSet::from(names).len(), 3);
        assert!(HashSet::from([B]).contains("b"));
        assert_eq!(rmp_serde::to_vec(&B).unwrap(), rmp_serde::to_vec("b").unwrap());
        assert_eq!(size_of::<TopicName>(), size_of::<&str>());
    }
}
