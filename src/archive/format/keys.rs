//! The operator's keys. Each object is encrypted with a key of its own, which is derived from one of them.

use ring::{
    aead::{AES_256_GCM, LessSafeKey, UnboundKey},
    hkdf, hmac,
};

const KEY_BYTES: usize = 32;

/// The keys of `archive.key_file`. The first encrypts new objects.
#[derive(Clone, Default)]
pub(crate) struct Keys(Vec<Key>);

#[derive(Clone)]
pub(super) struct Key {
    /// Identifies the key in an object's trailer; never 0.
    pub(super) id: u64,
    secret: [u8; KEY_BYTES],
}

impl Keys {
    /// Parses a file with a key on each line, as 64 hexadecimal digits.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        const ADVICE: &str = "create a key with `openssl rand -hex 32`";
        let lines =
            (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let parse = |(number, line)| {
            Key::parse(line).ok_or_else(|| format!("line {number} is not 64 hexadecimal digits; {ADVICE}"))
        };
        let keys: Vec<_> = lines.map(parse).collect::<Result<_, _>>()?;
        if keys.is_empty() { Err(format!("it has no key; {ADVICE}")) } else { Ok(Self(keys)) }
    }

    pub(crate) fn contains_all(&self, other: &Self) -> bool {
        other.0.iter().all(|key| self.find(key.id).is_some())
    }

    pub(super) fn current(&self) -> Option<&Key> {
        self.0.first()
    }

    pub(super) fn find(&self, id: u64) -> Option<&Key> {
        self.0.iter().find(|key| key.id == id)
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

    pub(super) fn for_object(&self, name: &str, salt: &[u8]) -> LessSafeKey {
        let info = [name.as_bytes()];
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.secret);
        LessSafeKey::new(UnboundKey::from(extracted.expand(&info, &AES_256_GCM).expect("HKDF yields one AES key")))
    }
}
