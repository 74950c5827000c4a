//! What the messages about mirrors and the state machines both hold.

use super::{TopicId, is_zero};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Visitor};
use std::ops::Not;

/// What a mirror copies, and from where.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MirrorConfig {
    /// URL of the source: `kafka://HOST:PORT` or `highwater://HOST:PORT`, with parameters that name files of secrets.
    #[serde(rename = "s", default)]
    pub source: String,
    /// Names of the topics to copy; `*` stands for any text.
    #[serde(rename = "t", default)]
    pub topics: Vec<String>,
    /// Names of the topics to leave out, in the same notation.
    #[serde(rename = "x", default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// Limit in bytes per second and node; 0 for none.
    #[serde(rename = "b", default, skip_serializing_if = "is_zero")]
    pub throttle: u64,
    /// URL at which a Highwater source reaches this cluster. With it, a promotion makes the source the mirror.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub reverse: Option<String>,
    /// Whether ACLs, users and quotas are left out.
    #[serde(rename = "a", default, skip_serializing_if = "Not::not")]
    pub skips_security: bool,
}

impl MirrorConfig {
    /// Creates the config of a mirror that copies the matching `topics` from the URL `source`.
    pub fn new(source: impl Into<String>, topics: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { source: source.into(), topics: topics.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// Whether a topic matches one of [`topics`](Self::topics), and is not [excluded](Self::excludes).
    pub fn selects(&self, topic: &str) -> bool {
        self.topics.iter().any(|pattern| matches(pattern, topic)) && !self.excludes(topic)
    }

    /// Whether a topic matches one of [`exclude`](Self::exclude).
    pub fn excludes(&self, topic: &str) -> bool {
        self.exclude.iter().any(|pattern| matches(pattern, topic))
    }
}

fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = name.strip_prefix(prefix).and_then(|name| name.strip_suffix(suffix));
    inner.and_then(|inner| middle.split('*').try_fold(inner, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}

/// The state of a mirror, or of one of its topics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MirrorState {
    /// Records are copied from the source.
    #[serde(rename = "m")]
    Mirroring,
    /// Nothing is copied, and the topics stay read-only.
    #[serde(rename = "p")]
    Paused,
    /// The source has been told to stop its writers, and the last records are being copied.
    #[serde(rename = "s")]
    SwitchingOver,
    /// This cluster is the source of a switchover, and takes no new records.
    #[serde(rename = "d")]
    Draining,
    /// The topics are writable.
    #[serde(rename = "w")]
    Promoted,
    /// The topics are writable, and the former source mirrors them.
    #[serde(rename = "r")]
    Reversed,
    /// The topic holds the records that a resync has set aside.
    #[serde(rename = "a")]
    SetAside,
    /// A state that only later releases know.
    #[default]
    #[serde(other)]
    Other,
}

impl MirrorState {
    /// Returns the state's name in the output of the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Mirroring => "mirroring",
            Self::Paused => "paused",
            Self::SwitchingOver => "switching over",
            Self::Draining => "draining",
            Self::Promoted => "promoted",
            Self::Reversed => "reversed",
            Self::SetAside => "set aside",
            Self::Other => "other",
        }
    }

    /// Whether the topics get their records from the source.
    pub fn is_mirror(self) -> bool {
        matches!(self, Self::Mirroring | Self::Paused | Self::SwitchingOver)
    }
}

/// Where a partition's records come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MirrorRole {
    /// From producers.
    #[default]
    #[serde(rename = "p")]
    Primary,
    /// From nowhere. Open transactions can still end, and leased records can be settled.
    #[serde(rename = "d")]
    Draining,
    /// From the source.
    #[serde(rename = "m")]
    Mirror,
}

/// What a source needs to become the mirror of its mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOver {
    /// Config of the reversed mirror.
    #[serde(rename = "c", default)]
    pub config: MirrorConfig,
    /// Number of promotions that the sender knows of. The cluster with the higher number is the primary.
    #[serde(rename = "e", default)]
    pub epoch: u64,
    /// Number of the switchover; it rises with each attempt.
    #[serde(rename = "a", default)]
    pub attempt: u64,
    /// The topics: the id of each at the recipient, and at the sender.
    #[serde(rename = "t", default)]
    pub topics: Vec<(TopicId, TopicId)>,
    /// Time after which the source ends the switchover by itself, in milliseconds; 0 for never.
    #[serde(rename = "d", default, skip_serializing_if = "is_zero")]
    pub timeout_ms: u64,
    /// Whether the sender is about to be promoted. The source must still be draining, and then gives up its timeout.
    #[serde(rename = "f", default, skip_serializing_if = "Not::not")]
    pub is_final: bool,
    /// Whether the source only stops leasing jobs for now, so that its workers can still write their results.
    #[serde(rename = "w", default, skip_serializing_if = "Not::not")]
    pub keeps_writers: bool,
    /// Id of the sender's cluster; 0 before release 0.1.4.
    #[serde(rename = "i", default, skip_serializing_if = "is_zero")]
    pub cluster_id: u64,
}

/// How a copied offset treats one that its consumer group has committed in the mirror's cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OffsetCopyMode {
    /// That offset stays. With `takes_over`, it is replaced by one that is not lower.
    #[default]
    #[serde(rename = "k")]
    Keep,
    /// The source's offset is stored beside it, and replaces it whenever it changes; with `takes_over`, also at first.
    /// Needs feature level 5.
    #[serde(rename = "f")]
    Follow,
    /// The stored offsets of the source are removed; with `takes_over`, they replace the committed ones. Only the
    /// partitions of the given offsets count. Needs feature level 5.
    #[serde(rename = "p")]
    Promote,
    /// The offsets are lower bounds for those of the source, which are not due yet. They raise the copies, and stand in for
    /// missing ones. Without `takes_over`, they are also stored as the source's. Needs feature level 5.
    #[serde(rename = "l")]
    LowerBound,
    /// The offsets are those of the source, and are not due yet. They lower the copies, since a rewind skips no work.
    /// Needs feature level 5.
    #[serde(rename = "u")]
    UpperBound,
}

impl OffsetCopyMode {
    /// Whether this is the only mode of releases before 0.1.4.
    pub fn is_keep(&self) -> bool {
        *self == Self::Keep
    }
}

/// The point up to which a mirror's log may equal its source's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The source's last leader epoch that is not after the mirror's, if that is known.
    #[serde(rename = "e", default)]
    pub epoch: Option<u64>,
    /// Offset at which that epoch, or else the source's log, ends.
    #[serde(rename = "o", default)]
    pub offset: u64,
}

/// Bytes in MessagePack's binary type.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Binary(pub Vec<u8>);

impl Serialize for Binary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Binary {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(Self::default())
    }
}

impl Visitor<'_> for Binary {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("binary data")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Self, E> {
        Ok(Self(bytes.to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_in_a_pattern_stands_for_any_text_and_nothing_else_does() {
        for (pattern, matching, other) in [
            ("orders", "orders", "orders.eu"),
            ("*", "a", ""),
            ("shop.*", "shop.", "shopping"),
            ("*-changelog", "a-changelog", "a-changelogs"),
            ("a*b*c", "aXbYbc", "acb"),
            ("ab*ba", "abba", "aba"),
            ("a**x*y*z", "a-x-y-z", "a-y-x-z"),
        ] {
            assert!(matches(pattern, matching), "{pattern} {matching}");
            assert!(other.is_empty() || !matches(pattern, other), "{pattern} {other}");
        }
    }
}
