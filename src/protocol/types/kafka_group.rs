//! The names of consumer groups whose Kafka ids are not valid names: `billing:eu` is stored as `kafka--billing_3aeu`.

use std::borrow::Cow;

pub const ESCAPED_PREFIX: &str = "kafka--";
/// Marks the digest in a shortened name. No escaped id contains it, since `_` is otherwise followed by a hex digit.
pub const DIGEST_MARKER: &str = "_x";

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
