//! What RocketMQ's clients sign, and how their requests carry the signature.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use highwater_protocol::sasl::signature::Signed;

const ACCESS_KEY_FIELD: &str = "AccessKey";
const SIGNATURE_FIELD: &str = "Signature";
/// A field that clients up to 4.9.3 send without signing it.
const UNSIGNED_FIELD: &str = "_UNIQUE_KEY_QUERY";
/// The number by which a client reports the version 4.9.3.
const VERSION_4_9_3: i32 = 399;

/// The credential of a request. A signature that is malformed is empty, and so verifies under no key.
pub(in crate::rocketmq) struct Signature<'a> {
    access_key: &'a str,
    content: Vec<&'a [u8]>,
    signature: Vec<u8>,
}

impl<'a> Signature<'a> {
    /// Finds the credential of a Remoting request. It covers the values of the other fields, ordered by name, and the
    /// body.
    pub(in crate::rocketmq) fn of_remoting(
        fields: impl Iterator<Item = (&'a str, &'a str)> + Clone,
        version: i32,
        body: &'a [u8],
    ) -> Option<Self> {
        let field = |wanted| fields.clone().find(|(name, _)| *name == wanted).map(|(_, value)| value);
        let access_key = field(ACCESS_KEY_FIELD).filter(|id| !id.is_empty())?;
        let signature = field(SIGNATURE_FIELD).and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();

        let mut fields: Vec<_> = fields.collect();
        fields.retain(|(name, _)| *name != SIGNATURE_FIELD && (*name != UNSIGNED_FIELD || version > VERSION_4_9_3));
        fields.sort_unstable();
        // In the binary encoding, the Java client sends each field of a signed request twice.
        fields.dedup();
        let content = fields.iter().map(|(_, value)| value.as_bytes()).chain([body]).collect();
        Some(Self { access_key, content, signature })
    }

    /// Finds the credential in the metadata of a gRPC call: `MQv2-HMAC-SHA1 Credential=ID[/…], …, Signature=HEX`. It
    /// covers only the date, which is not compared with the clock: most clients send their local time as if it were UTC.
    pub(in crate::rocketmq) fn of_grpc(authorization: &'a str, date_time: &'a str) -> Option<Self> {
        let (_algorithm, parameters) = authorization.split_once(' ')?;
        let parameter = |prefix: &str| parameters.split(',').find_map(|it| it.trim().strip_prefix(prefix));
        // Some clients sign with an empty key if they have none.
        let access_key = parameter("Credential=")?.split('/').next().filter(|id| !id.is_empty())?;
        let signature = parameter("Signature=").and_then(decode_hex).unwrap_or_default();
        Some(Self { access_key, content: vec![date_time.as_bytes()], signature })
    }

    pub(super) fn as_signed(&self) -> Signed<'_> {
        Signed { access_key: self.access_key, content: &self.content, signature: &self.signature }
    }
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    text.as_bytes().chunks(2).map(|pair| u8::try_from(digit(pair.first()?)? * 16 + digit(pair.get(1)?)?).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::sasl::signature::SigningKey;

    // The expected signatures come from `openssl dgst -sha1 -hmac 12345678`.
    fn is_valid(signature: Option<Signature<'_>>) -> bool {
        SigningKey::new(b"12345678").verifies(signature.unwrap().as_signed())
    }

    #[test]
    fn remoting_signature_covers_the_values_in_the_order_of_their_names_and_the_body() {
        let fields =
            [("b", "orders"), ("Signature", "xaGguCUrJ02ouEM5p7hovDALMF8="), ("a", "shop"), ("AccessKey", "key")];
        let verify = |more: &[(&'static str, &'static str)], version, body: &'static [u8]| {
            is_valid(Signature::of_remoting(fields.iter().chain(more).copied(), version, body))
        };

        assert!(verify(&[], 513, b"body") && verify(&fields, 513, b"body"));
        assert!(!verify(&[], 513, b"other") && !verify(&[("b", "payments")], 513, b"body"));
        let unsigned = [(UNSIGNED_FIELD, "true")];
        assert!(verify(&unsigned, VERSION_4_9_3, b"body") && !verify(&unsigned, 513, b"body"));
        assert!(!is_valid(Signature::of_remoting([("AccessKey", "key")].into_iter(), 513, b"")));
        assert!(Signature::of_remoting([("a", "shop")].into_iter(), 513, b"").is_none());
    }

    #[test]
    fn grpc_signature_is_accepted_in_the_forms_of_all_clients() {
        let (date, hex) = ("20260101T000000Z", "744d438196af86606d44b8c9a7c8e0e0b2ffb22b");
        let header = |credential: &str, signature: &str| {
            format!("MQv2-HMAC-SHA1 Credential={credential}, SignedHeaders=x-mq-date-time, Signature={signature}")
        };

        for header in [header("key", hex), header("key//Rocketmq", &hex.to_uppercase())] {
            assert_eq!(Signature::of_grpc(&header, date).unwrap().access_key, "key");
            assert!(is_valid(Signature::of_grpc(&header, date)) && !is_valid(Signature::of_grpc(&header, "")));
        }
        for signature in ["", "é", &hex[1..], &hex[2..]] {
            assert!(!is_valid(Signature::of_grpc(&header("key", signature), date)));
        }
        assert!(Signature::of_grpc(&header("", hex), date).is_none());
    }
}
