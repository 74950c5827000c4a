//! SCRAM (RFC 5802, RFC 7677) without channel binding: stored credentials, and both sides of the exchange.

use super::{Failure, as_text, escape_name, random_bytes, secrets_match, split_gs2_header, unescape_name};
use crate::types::security::{ScramCredential, ScramMechanism, Verifier};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::{digest, hmac, pbkdf2};
use std::num::NonZeroU32;

/// PBKDF2 iterations of new credentials: Kafka's default, and the minimum of RFC 7677.
pub const ITERATIONS: u32 = 4_096;
/// Most iterations that a client computes: a node must not be able to stall it.
const CLIENT_ITERATIONS_MAX: u32 = 65_536;
/// Length of a salt, in characters of base 36. Kafka's tools make salts of this form too.
const SALT_CHARS: usize = 25;
/// The GS2 header that this client sends: no channel binding, and no authorization id.
const CLIENT_GS2_HEADER: &str = "n,,";

fn algorithms(mechanism: ScramMechanism) -> (hmac::Algorithm, pbkdf2::Algorithm) {
    match mechanism {
        ScramMechanism::Sha256 => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256),
        ScramMechanism::Sha512 => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512),
    }
}

fn sign(mechanism: ScramMechanism, key: &[u8], data: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(algorithms(mechanism).0, key), data).as_ref().to_vec()
}

fn hash(mechanism: ScramMechanism, data: &[u8]) -> Vec<u8> {
    digest::digest(algorithms(mechanism).0.digest_algorithm(), data).as_ref().to_vec()
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}

fn to_salt(random: &[u8]) -> Vec<u8> {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    random.iter().take(SALT_CHARS).map(|byte| DIGITS[usize::from(*byte) % DIGITS.len()]).collect()
}

/// Returns a new random nonce.
pub fn new_nonce() -> String {
    STANDARD.encode(random_bytes::<24>())
}

/// Computes the salted password, which is as secret as the password. This takes milliseconds.
pub fn salt_password(mechanism: ScramMechanism, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
    let (hmac, pbkdf2) = algorithms(mechanism);
    let mut salted = vec![0; hmac.digest_algorithm().output_len()];
    pbkdf2::derive(pbkdf2, NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN), salt, password, &mut salted);
    salted
}

/// Derives the credential that nodes store for a password, with a new salt.
pub fn credential_from_password(mechanism: ScramMechanism, password: &str) -> ScramCredential {
    let salt = to_salt(&random_bytes::<SALT_CHARS>());
    let salted = salt_password(mechanism, password.as_bytes(), &salt, ITERATIONS);
    credential_from_salted(mechanism, ITERATIONS, &salt, &salted)
}

/// Derives the credential that nodes store for a salted password.
pub fn credential_from_salted(
    mechanism: ScramMechanism,
    iterations: u32,
    salt: &[u8],
    salted_password: &[u8],
) -> ScramCredential {
    ScramCredential {
        mechanism,
        iterations,
        salt: Verifier(salt.to_vec()),
        stored_key: Verifier(hash(mechanism, &sign(mechanism, salted_password, b"Client Key"))),
        server_key: Verifier(sign(mechanism, salted_password, b"Server Key")),
    }
}

/// Makes a credential for an unknown user. No password matches it, and its salt is the same at each attempt, so that a
/// client without `key` cannot tell it from a real one.
pub fn decoy_credential(mechanism: ScramMechanism, key: &[u8], user: &str) -> ScramCredential {
    let salt = to_salt(&sign(mechanism, key, user.as_bytes()));
    credential_from_salted(mechanism, ITERATIONS, &salt, &random_bytes::<32>())
}

/// Whether a credential was derived from this password. This takes milliseconds.
pub fn password_matches(credential: &ScramCredential, password: &[u8]) -> bool {
    let ScramCredential { mechanism, iterations, salt, stored_key, .. } = credential;
    let salted = salt_password(*mechanism, password, &salt.0, *iterations);
    secrets_match(&credential_from_salted(*mechanism, *iterations, &salt.0, &salted).stored_key.0, &stored_key.0)
}

/// Takes the next attribute of a message, which must have this prefix, such as `r=`.
fn attribute<'a>(attributes: &mut std::str::Split<'a, char>, prefix: &str) -> Result<&'a str, Failure> {
    attributes.next().and_then(|attribute| attribute.strip_prefix(prefix)).ok_or(Failure::MALFORMED)
}

fn decode(base64: &str) -> Result<Vec<u8>, Failure> {
    STANDARD.decode(base64).map_err(|_| Failure::MALFORMED)
}

/// A client's first message, as a server has parsed it.
pub struct ClientFirst {
    /// The user that the client claims to be.
    pub user: String,
    gs2_header: String,
    bare: String,
    nonce: String,
}

impl ClientFirst {
    /// Parses the message; extensions are ignored.
    pub fn parse(message: &[u8]) -> Result<Self, Failure> {
        let message = as_text(message)?;
        let (identity, bare) = split_gs2_header(message)?;
        let mut attributes = bare.split(',');
        let user = unescape_name(attribute(&mut attributes, "n=")?)?;
        let nonce = attribute(&mut attributes, "r=")?;

        if nonce.is_empty() || !nonce.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Failure::MALFORMED);
        }
        if identity.is_some_and(|identity| identity != user) {
            return Err(Failure::OTHER_IDENTITY);
        }

        let gs2_header = message[..message.len() - bare.len()].to_owned();
        Ok(Self { user, gs2_header, bare: bare.to_owned(), nonce: nonce.to_owned() })
    }
}

/// The server's side of an exchange, after the client's first message.
pub struct Server {
    first: ClientFirst,
    credential: ScramCredential,
    nonce: String,
    challenge: String,
}

impl Server {
    /// Continues an exchange with the user's credential.
    pub fn new(first: ClientFirst, credential: ScramCredential, server_nonce: &str) -> Self {
        let nonce = format!("{}{server_nonce}", first.nonce);
        let challenge = format!("r={nonce},s={},i={}", STANDARD.encode(&credential.salt.0), credential.iterations);
        Self { first, credential, nonce, challenge }
    }

    /// Returns the server's first message.
    pub fn challenge(&self) -> Vec<u8> {
        self.challenge.clone().into_bytes()
    }

    /// Verifies the client's final message, and returns the server's.
    pub fn verify(&self, message: &[u8]) -> Result<Vec<u8>, Failure> {
        let (without_proof, proof) = as_text(message)?.rsplit_once(",p=").ok_or(Failure::MALFORMED)?;
        let proof = decode(proof)?;
        let mut attributes = without_proof.split(',');
        if decode(attribute(&mut attributes, "c=")?)? != self.first.gs2_header.as_bytes() {
            return Err(Failure("the GS2 header was changed"));
        }

        // librdkafka before 2.6.1 repeats its own nonce in front.
        let nonce = attribute(&mut attributes, "r=")?;
        if nonce != self.nonce && nonce.strip_prefix(&self.first.nonce) != Some(&self.nonce) {
            return Err(Failure("wrong nonce"));
        }

        let ScramCredential { mechanism, stored_key, server_key, .. } = &self.credential;
        let transcript = format!("{},{},{without_proof}", self.first.bare, self.challenge);
        let signature = sign(*mechanism, &stored_key.0, transcript.as_bytes());
        let claimed_key = hash(*mechanism, &xor(&proof, &signature));
        if proof.len() != signature.len() || !secrets_match(&claimed_key, &stored_key.0) {
            return Err(Failure::WRONG_PASSWORD);
        }

        Ok(format!("v={}", STANDARD.encode(sign(*mechanism, &server_key.0, transcript.as_bytes()))).into_bytes())
    }
}

/// The client's side of an exchange.
pub struct Client {
    mechanism: ScramMechanism,
    bare: String,
    nonce: String,
}

/// The client's final message, and what the server must respond to it.
pub struct ClientFinal {
    /// The message to send.
    pub message: Vec<u8>,
    server_signature: Vec<u8>,
}

impl Client {
    /// Starts an exchange.
    pub fn new(mechanism: ScramMechanism, user: &str, nonce: String) -> Self {
        Self { mechanism, bare: format!("n={},r={nonce}", escape_name(user)), nonce }
    }

    /// Returns the client's first message.
    pub fn first_message(&self) -> Vec<u8> {
        format!("{CLIENT_GS2_HEADER}{}", self.bare).into_bytes()
    }

    /// Responds to the server's first message. `salted_password` is called with the salt and the iterations.
    pub fn respond(
        &self,
        challenge: &[u8],
        salted_password: impl FnOnce(&[u8], u32) -> Vec<u8>,
    ) -> Result<ClientFinal, Failure> {
        let challenge = as_text(challenge)?;
        let mut attributes = challenge.split(',');
        let nonce = attribute(&mut attributes, "r=")?;
        let salt = decode(attribute(&mut attributes, "s=")?)?;
        let iterations: u32 = attribute(&mut attributes, "i=")?.parse().map_err(|_| Failure::MALFORMED)?;

        if nonce.strip_prefix(&self.nonce).is_none_or(str::is_empty) {
            return Err(Failure("wrong nonce"));
        }
        if !(ITERATIONS..=CLIENT_ITERATIONS_MAX).contains(&iterations) {
            return Err(Failure("unacceptable number of iterations"));
        }

        let mechanism = self.mechanism;
        let salted = salted_password(&salt, iterations);
        let without_proof = format!("c={},r={nonce}", STANDARD.encode(CLIENT_GS2_HEADER));
        let transcript = format!("{},{challenge},{without_proof}", self.bare);
        let client_key = sign(mechanism, &salted, b"Client Key");
        let proof = xor(&client_key, &sign(mechanism, &hash(mechanism, &client_key), transcript.as_bytes()));
        Ok(ClientFinal {
            message: format!("{without_proof},p={}", STANDARD.encode(proof)).into_bytes(),
            server_signature: sign(mechanism, &sign(mechanism, &salted, b"Server Key"), transcript.as_bytes()),
        })
    }
}

impl ClientFinal {
    /// Verifies the server's final message, which proves that the server has the user's credential.
    pub fn verify(&self, message: &[u8]) -> Result<(), Failure> {
        let signature = decode(attribute(&mut as_text(message)?.split(','), "v=")?)?;
        secrets_match(&signature, &self.server_signature).then_some(()).ok_or(Failure("wrong server signature"))
    }
}
