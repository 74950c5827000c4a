//! The names of consumer groups whose Kafka ids are not valid names: `billing:eu` is stored as `kafka--billing_3aeu`.

use std::borrow::Cow;

pub const ESCAPED_PREFIX: &str = "kafka--";
/// Marks the digest in a shortened name. No escaped id contains it, since `_` is otherwise followed by a hex digit.
pub const DIGEST_MARKER: &str = "_x";

/// Converts a Kafka group id to a native group name. Fails only for the empty id.
#[cfg(feature = "net")]
pub fn parse_group_id(id: &str) -> Result<super::GroupName, super::NameError> {
    use super::NameError;

    match id.parse() {
        Err(NameError::Character { .. } | NameError::Reserved { .. } | NameError::TooLong { .. }) => escape(id).parse(),
        parsed => parsed,
    }
}

#[cfg(feature = "net")]
fn escape(id: &str) -> String {
    use super::NAME_BYTES_MAX;
    use ring::digest::{SHA256, digest};
    /// Bytes of the digest that a shortened name keeps.
    const DIGEST_BYTES: usize = 16;

    let escape_byte = |byte: u8| match byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-') {
        true => char::from(byte).to_string(),
        false => format!("_{byte:02x}"),
    };
    let mut name = ESCAPED_PREFIX.to_owned();
    name.extend(id.bytes().take(NAME_BYTES_MAX).map(escape_byte));

    if name.len() > NAME_BYTES_MAX {
        name.truncate(NAME_BYTES_MAX - DIGEST_MARKER.len() - 2 * DIGEST_BYTES);
        name.push_str(DIGEST_MARKER);
        name.extend(digest(&SHA256, id.as_bytes()).as_ref()[..DIGEST_BYTES].iter().map(|byte| format!("{byte:02x}")));
    }
    name
}

/// Returns the name by which ACLs know a consumer group: its Kafka id, so that a prefix covers the same groups as in
/// Kafka. Of a shortened name, only the start of the id is known.
pub fn acl_name(name: &str) -> Cow<'_, str> {
    let Some(escaped) = name.strip_prefix(ESCAPED_PREFIX) else { return name.into() };
    let mut pieces = escaped.split('_');
    let mut id = Vec::from(pieces.next().unwrap_or_default());
    for piece in pieces {
        let unescaped =
            piece.split_at_checked(2).and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)));
        let (byte, rest) = unescaped.unwrap_or((b'_', piece));
        id.push(byte);
        id.extend(rest.bytes());
    }
    String::from_utf8_lossy(&id).into_owned().into()
}
