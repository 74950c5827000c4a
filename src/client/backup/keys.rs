//! The operator's keys for backups and the archive. Each file is encrypted with a key of its own, which is derived from one of them.

use ring::{
    aead::{AES_256_GCM, LessSafeKey, UnboundKey},
    hkdf, hmac,
};

const KEY_BYTES: usize = 32;

/// The keys of a key file. The first encrypts, and all decrypt.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct EncryptionKeys(Vec<Key>);

#[derive(Clone, PartialEq, Eq)]
struct Key {
    /// Identifies the key in what it has encrypted; never 0.
    id: u64,
    secret: [u8; KEY_BYTES],
}

/// The reason why a text is not a key file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}; create a key with `openssl rand -hex 32`")]
pub struct InvalidKeyFile(String);

impl std::fmt::Debug for EncryptionKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EncryptionKeys").finish_non_exhaustive()
    }
}

impl EncryptionKeys {
    /// Parses a file with a key on each line, as 64 hexadecimal digits.
    ///
    /// # Errors
    /// Names the first invalid line, or says that there is no key.
    pub fn parse(text: &str) -> Result<Self, InvalidKeyFile> {
        let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
        let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let parse = |(number, line)| {
            Key::parse(line).ok_or_else(|| InvalidKeyFile(format!("line {number} is not 64 hexadecimal digits")))
        };
        let keys: Vec<_> = lines.map(parse).collect::<Result<_, _>>()?;
        if keys.is_empty() { Err(InvalidKeyFile("it has no key".into())) } else { Ok(Self(keys)) }
    }

    /// Returns the ids of the keys, in order.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|key| key.id)
    }

    /// Returns the key of one file, if the key with this id is known.
    #[doc(hidden)]
    pub fn derive(&self, id: u64, name: &str, salt: &[u8]) -> Option<LessSafeKey> {
        let info = [name.as_bytes()];
        let extracted =
            hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0.iter().find(|key| key.id == id)?.secret);
        Some(LessSafeKey::new(UnboundKey::from(extracted.expand(&info, &AES_256_GCM).ok()?)))
    }
}

impl Key {
    fn parse(line: &str) -> Option<Self> {
        let digits: Vec<_> = line.chars().map(|digit| u8::try_from(digit.to_digit(16)?).ok()).collect::<Option<_>>()?;
        let bytes = digits.chunks(2).map(|pair| Some(pair[0] << 4 | pair.get(1)?)).collect::<Option<Vec<_>>>()?;
        let secret: [u8; KEY_BYTES] = bytes.try_into().ok()?;
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), b"highwater archive key id");
        Some(Self { id: u64::from_be_bytes(*tag.as_ref().first_chunk()?) | 1, secret })
    }
}
