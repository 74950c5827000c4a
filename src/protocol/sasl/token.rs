//! The text of a revocable token: `hw1.<id>.<secret>`, both in hexadecimal. Nodes store only its SHA-256 hash.

use super::{random_bytes, secrets_match};
use crate::types::security::{TokenId, Verifier};
use ring::digest::{SHA256, digest};

const PREFIX: &str = "hw1.";
const ID_DIGITS: usize = 16;
const SECRET_BYTES: usize = 32;

/// Generates a token, and returns its id and its text.
pub fn generate() -> (TokenId, String) {
    let id = u64::from_be_bytes(random_bytes());
    let secret = random_bytes::<SECRET_BYTES>().map(|byte| format!("{byte:02x}")).concat();
    (TokenId(id), format!("{PREFIX}{id:016x}.{secret}"))
}

/// Returns the id in a token's text, or `None` if the text does not have the form of a token.
pub fn id_of(text: &str) -> Option<TokenId> {
    let (id, secret) = text.strip_prefix(PREFIX)?.split_once('.')?;
    let has_form = id.len() == ID_DIGITS && secret.len() == 2 * SECRET_BYTES;
    u64::from_str_radix(id, 16).ok().filter(|_| has_form).map(TokenId)
}

/// Computes the hash that nodes store.
pub fn hash(text: &str) -> Verifier {
    Verifier(digest(&SHA256, text.as_bytes()).as_ref().to_vec())
}

/// Whether a token's text has this hash.
pub fn matches(text: &str, stored: &Verifier) -> bool {
    secrets_match(&hash(text).0, &stored.0)
}
