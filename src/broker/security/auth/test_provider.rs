//! A stand-in for an OAuth provider, whose key is a function of its number.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::signature::{Ed25519KeyPair, KeyPair as _};

/// Signs tokens with one Ed25519 key, whose id is the provider's number.
pub struct Provider {
    id: u8,
    key: Ed25519KeyPair,
}

impl Provider {
    /// Creates a provider whose key is derived from `id`.
    pub fn new(id: u8) -> Self {
        Self { id, key: Ed25519KeyPair::from_seed_unchecked(&[id; 32]).expect("any 32 bytes are a seed") }
    }

    /// Returns the JSON Web Key Set with the keys of these providers.
    pub fn key_set(providers: &[&Self]) -> String {
        let key = |Self { id, key }: &Self| {
            let public = URL_SAFE_NO_PAD.encode(key.public_key());
            format!(r#"{{"kty":"OKP","crv":"Ed25519","kid":"{id}","x":"{public}"}}"#)
        };
        format!(r#"{{"keys":[{}]}}"#, providers.iter().map(|provider| key(provider)).collect::<Vec<_>>().join(","))
    }

    /// Signs any header and claims.
    pub fn sign(&self, header: &str, claims: &str) -> String {
        let signed = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(self.key.sign(signed.as_bytes())))
    }

    /// Issues a token of the issuer `i` for the audience `a`.
    pub fn issue(&self, user: &str, expires_at_ms: u64) -> String {
        let claims = format!(r#"{{"iss":"i","aud":"a","sub":"{user}","exp":{}}}"#, expires_at_ms / 1_000);
        self.sign(&format!(r#"{{"alg":"EdDSA","kid":"{}"}}"#, self.id), &claims)
    }
}
