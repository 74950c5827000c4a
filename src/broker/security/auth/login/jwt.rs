//! Verification of JSON Web Tokens (RFC 7519) against a JSON Web Key Set (RFC 7517).
//!
//! **Invariants**
//! - Only asymmetric algorithms exist here, and each only for its own type of key.
//! - Keys come only from the key set: `jwk`, `jku` and `x5u` in a token are ignored.
//! - Before the signature is verified, the claims only select the provider whose keys are tried.

use crate::config::OAuth;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use highwater_protocol::{sasl::Failure, types::security::UserName};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

/// How far the provider's clock may be ahead of this node's, in milliseconds.
const CLOCK_SKEW_MS: u64 = 30_000;
/// Most keys of a key set. A token without a key id is tried against all of them.
const KEYS_MAX: usize = 100;
const MALFORMED: Failure = Failure("malformed token");

/// The keys of an OAuth provider.
#[derive(Debug, PartialEq, Eq)]
pub struct KeySet(Vec<Key>);

#[derive(Debug, PartialEq, Eq)]
struct Key {
    id: Option<String>,
    /// The only algorithm that the key is for, if it names one.
    algorithm: Option<String>,
    public: PublicKey,
}

#[derive(Debug, PartialEq, Eq)]
enum PublicKey {
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

/// The reason why a key set is unusable.
#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    /// The text is not JSON, or has no `keys`.
    #[error("not a JSON Web Key Set: expected a JSON object with a list \"keys\"")]
    Malformed,
    /// The set has too many keys.
    #[error("the key set has more than {KEYS_MAX} keys")]
    TooManyKeys,
}

impl KeySet {
    /// Parses a key set. It skips keys that are not for signatures, or of an unsupported type.
    pub fn parse(json: &[u8]) -> Result<Self, KeySetError> {
        let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
        let set: Value = serde_json::from_slice(json).map_err(|_| KeySetError::Malformed)?;
        let keys: Vec<_> =
            set["keys"].as_array().ok_or(KeySetError::Malformed)?.iter().filter_map(Key::parse).collect();
        if keys.len() > KEYS_MAX { Err(KeySetError::TooManyKeys) } else { Ok(Self(keys)) }
    }

    /// Returns the number of usable keys.
    pub fn key_count(&self) -> usize {
        self.0.len()
    }

    fn with_id<'a>(&'a self, id: Option<&'a str>) -> impl Iterator<Item = &'a Key> {
        self.0.iter().filter(move |key| id.is_none() || key.id.as_deref() == id)
    }

    /// Whether the set has the key that a token names; any key, if it names none.
    pub fn has_key_for(&self, jwt: &Jwt<'_>) -> bool {
        self.with_id(jwt.key_id.as_deref()).next().is_some()
    }
}

impl Key {
    fn parse(key: &Value) -> Option<Self> {
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(key[name].as_str()?.trim_end_matches('=')).ok();
        // Some providers encode integers with a leading zero.
        let integer = |name| Some(bytes(name)?.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<_>>());
        let point = || Some([vec![4], bytes("x")?, bytes("y")?].concat());

        let can_verify = key["key_ops"].as_array().is_none_or(|operations| operations.iter().any(|it| it == "verify"));
        if !can_verify || key["use"].as_str().is_some_and(|usage| usage != "sig") {
            return None;
        }

        let public = match (key["kty"].as_str()?, key["crv"].as_str()) {
            ("RSA", _) => PublicKey::Rsa { modulus: integer("n")?, exponent: integer("e")? },
            ("EC", Some("P-256")) => PublicKey::P256(point()?),
            ("EC", Some("P-384")) => PublicKey::P384(point()?),
            ("OKP", Some("Ed25519")) => PublicKey::Ed25519(bytes("x")?),
            _ => return None,
        };
        Some(Self { id: key["kid"].as_str().map(Into::into), algorithm: key["alg"].as_str().map(Into::into), public })
    }

    fn verifies(&self, algorithm: &str, message: &[u8], signed: &[u8]) -> bool {
        if self.algorithm.as_ref().is_some_and(|own| own != algorithm) {
            return false;
        }

        let (scheme, key): (&'static dyn signature::VerificationAlgorithm, _) = match (&self.public, algorithm) {
            (PublicKey::P256(point), "ES256") => (&signature::ECDSA_P256_SHA256_FIXED, point),
            (PublicKey::P384(point), "ES384") => (&signature::ECDSA_P384_SHA384_FIXED, point),
            (PublicKey::Ed25519(key), "EdDSA" | "Ed25519") => (&signature::ED25519, key),
            (PublicKey::Rsa { modulus, exponent }, _) => {
                let key = RsaPublicKeyComponents { n: modulus, e: exponent };
                return rsa_scheme(algorithm).is_some_and(|scheme| key.verify(scheme, message, signed).is_ok());
            }
            _ => return false,
        };
        UnparsedPublicKey::new(scheme, key).verify(message, signed).is_ok()
    }
}

fn rsa_scheme(algorithm: &str) -> Option<&'static signature::RsaParameters> {
    Some(match algorithm {
        "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
        "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
        "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

/// A token that is not verified yet.
pub struct Jwt<'a> {
    algorithm: String,
    key_id: Option<String>,
    /// The encoded header and claims.
    signed: &'a str,
    claims: &'a str,
    signature: Vec<u8>,
}

/// What a valid token says.
#[derive(Debug, PartialEq, Eq)]
pub struct Claims {
    /// The user.
    pub user: UserName,
    /// The user's groups, in order.
    pub groups: Vec<UserName>,
    /// The token's expiry, in milliseconds since 1970.
    pub expires_at_ms: u64,
}

impl<'a> Jwt<'a> {
    /// Parses a token in the compact serialization.
    pub fn parse(token: &'a str) -> Result<Self, Failure> {
        let (signed, signature) = token.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = signed.split_once('.').ok_or(MALFORMED)?;
        let header = decode_object(header)?;
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| MALFORMED)?;

        if signature.is_empty() {
            return Err(Failure("the token is not signed"));
        }
        if !header["crit"].is_null() {
            return Err(Failure("the token requires an unsupported extension"));
        }

        // The parsed header can be far larger than its text, so a login that waits for keys does not keep it.
        let algorithm = header["alg"].as_str().ok_or(MALFORMED)?.to_owned();
        Ok(Self { algorithm, key_id: header["kid"].as_str().map(Into::into), signed, claims, signature })
    }

    /// Returns the issuer that the token claims to have.
    pub fn claimed_issuer(&self) -> Option<String> {
        decode_object(self.claims).ok()?["iss"].as_str().map(Into::into)
    }

    /// Verifies the signature and the claims.
    pub fn verify(&self, keys: &KeySet, config: &OAuth, now_ms: u64) -> Result<Claims, Failure> {
        if !keys.has_key_for(self) {
            return Err(Failure("the token's key is not in the key set"));
        }
        let mut candidates = keys.with_id(self.key_id.as_deref());
        if !candidates.any(|key| key.verifies(&self.algorithm, self.signed.as_bytes(), &self.signature)) {
            return Err(Failure("wrong signature or algorithm"));
        }

        let claims = decode_object(self.claims)?;
        let is = |claim: &Value, expected: &Option<String>| expected.as_deref().is_some_and(|text| claim == text);
        let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
        if !is(&claims["iss"], &config.issuer) {
            return Err(Failure("wrong issuer"));
        }
        if !audiences.iter().any(|audience| is(audience, &config.audience)) {
            return Err(Failure("wrong audience"));
        }

        let expires_at_ms = time_ms(&claims["exp"]).ok_or(Failure("the token has no expiry"))?;
        if expires_at_ms <= now_ms {
            return Err(Failure("the token has expired"));
        }
        if !claims["nbf"].is_null() && time_ms(&claims["nbf"]).ok_or(MALFORMED)? > now_ms + CLOCK_SKEW_MS {
            return Err(Failure("the token is not valid yet"));
        }

        let to_name = |prefix: &Option<String>, name: &Value| {
            let name = name.as_str().filter(|name| !name.is_empty())?;
            format!("{}{name}", prefix.as_deref().unwrap_or("")).parse::<UserName>().ok()
        };
        let user = to_name(&config.user_prefix, find_claim(&claims, config.user_claim.as_deref().unwrap_or("sub")));
        let user = user.ok_or(Failure("the token has no valid user name"))?;

        // No ACL can name an invalid group, so leaving one out hides no denial.
        let listed = config.groups_claim.as_deref().map_or(&Value::Null, |name| find_claim(&claims, name));
        let listed = listed.as_array().map_or(std::slice::from_ref(listed), Vec::as_slice);
        let mut groups: Vec<_> = listed.iter().filter_map(|name| to_name(&config.group_prefix, name)).collect();
        groups.sort();
        groups.dedup();
        Ok(Claims { user, groups, expires_at_ms })
    }
}

/// Returns the claim of this name, or else the nested one at this path, such as `realm_access.roles`.
fn find_claim<'a>(claims: &'a Value, name: &str) -> &'a Value {
    claims.get(name).unwrap_or_else(|| name.split('.').fold(claims, |value, key| &value[key]))
}

fn decode_object(part: &str) -> Result<Value, Failure> {
    let json = URL_SAFE_NO_PAD.decode(part).map_err(|_| MALFORMED)?;
    serde_json::from_slice(&json).ok().filter(Value::is_object).ok_or(MALFORMED)
}

/// Converts a time in seconds, which may have a fraction.
#[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
fn time_ms(seconds: &Value) -> Option<u64> {
    seconds.as_f64().map(|seconds| (seconds * 1_000.0) as u64)
}
