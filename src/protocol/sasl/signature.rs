//! The signatures of RocketMQ's requests: HMAC-SHA1 under the secret of an access key.

use super::{random_bytes, secrets_match};
use crate::types::security::AccessKeyId;
use ring::hmac;

/// Random bytes in a generated id.
const ID_BYTES: usize = 8;
/// Random bytes in a generated secret.
const SECRET_BYTES: usize = 20;

/// Generates the id of an access key.
pub fn generate_id() -> AccessKeyId {
    format!("hw{}", random_hex::<ID_BYTES>()).parse().expect("letters and digits are a valid id")
}

/// Generates the secret of an access key.
pub fn generate_secret() -> String {
    random_hex::<SECRET_BYTES>()
}

fn random_hex<const N: usize>() -> String {
    random_bytes::<N>().map(|byte| format!("{byte:02x}")).concat()
}

/// What a request presents as its credential.
#[derive(Clone, Copy)]
pub struct Signed<'a> {
    /// The id of the access key that the request names.
    pub access_key: &'a str,
    /// The signed bytes, in parts.
    pub content: &'a [&'a [u8]],
    /// The decoded signature.
    pub signature: &'a [u8],
}

/// The secret of an access key, prepared for verifying signatures.
#[derive(Clone)]
pub struct SigningKey(hmac::Key);

impl SigningKey {
    /// Prepares a secret.
    pub fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret))
    }

    /// Computes the signature of the concatenated parts.
    pub fn sign(&self, content: &[&[u8]]) -> impl AsRef<[u8]> + use<> {
        let mut context = hmac::Context::with_key(&self.0);
        content.iter().for_each(|part| context.update(part));
        context.sign()
    }

    /// Whether a request has this key's signature.
    pub fn verifies(&self, signed: Signed<'_>) -> bool {
        secrets_match(self.sign(signed.content).as_ref(), signed.signature)
    }
}
