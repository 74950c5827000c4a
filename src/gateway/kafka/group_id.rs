//! Mapping of Kafka's group ids, which may be any text, to native group names, which have only letters, digits, `.`,
//! `_` and `-`.
//!
//! An id that is a valid name is that name. Any other is escaped: `billing:eu` is `kafka--billing_3aeu` for native
//! clients.

use crate::types::{GroupName, NameError};

const PREFIX: &str = "kafka--";

/// Converts a Kafka group id to a native group name. Fails for an id that is empty or too long.
pub(super) fn parse(id: &str) -> Result<GroupName, NameError> {
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-') {
        true => char::from(byte).to_string(),
        false => format!("_{byte:02x}"),
    };
    match id.parse() {
        Err(NameError::Character { .. } | NameError::Reserved { .. }) => {
            format!("{PREFIX}{}", id.bytes().map(escape).collect::<String>()).parse()
        }
        parsed => parsed,
    }
}

/// Returns the Kafka group id that [`parse`] turns into this name.
pub(super) fn from_group_name(name: &GroupName) -> String {
    let id = unescape(name.as_str()).filter(|id| parse(id).is_ok_and(|parsed| parsed == *name));
    id.unwrap_or_else(|| name.to_string())
}

fn unescape(name: &str) -> Option<String> {
    let mut pieces = name.strip_prefix(PREFIX)?.split('_');
    let mut id = Vec::from(pieces.next()?);
    for piece in pieces {
        let (hex, rest) = piece.split_at_checked(2)?;
        id.push(u8::from_str_radix(hex, 16).ok()?);
        id.extend(rest.bytes());
    }
    String::from_utf8(id).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kafka_group_id_is_unchanged_after_conversion_to_internal_group_name_and_back() {
        for id in ["a_b", "a b_c", "zähler/1", "..", "kafka--a", "kafka--_4", "kafka--_41", "kafka--_ff", "kafka--"] {
            assert_eq!(from_group_name(&parse(id).unwrap()), id);
        }
        assert_eq!(parse("a_b").unwrap().as_str(), "a_b");
        assert_eq!(parse("billing:eu").unwrap().as_str(), "kafka--billing_3aeu");
        assert!(parse("").is_err() && parse(&":".repeat(100)).is_err());
    }
}
