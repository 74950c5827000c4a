//! The single messages of PLAIN (RFC 4616) and OAUTHBEARER (RFC 7628).

use super::{Failure, as_text, split_gs2_header};

/// The challenge with which a server rejects a bearer token.
pub const BEARER_REJECTION: &[u8] = br#"{"status":"invalid_token"}"#;
/// A client's response to [`BEARER_REJECTION`], after which the exchange fails.
pub const BEARER_REJECTION_RESPONSE: &[u8] = b"\x01";

/// Parses a PLAIN message into its user and password.
pub fn parse_plain(message: &[u8]) -> Result<(&str, &str), Failure> {
    let mut parts = as_text(message)?.split('\0');
    let (Some(identity), Some(user), Some(password), None) = (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return Err(Failure::MALFORMED);
    };

    if user.is_empty() || password.is_empty() {
        return Err(Failure::MALFORMED);
    }
    if !identity.is_empty() && identity != user {
        return Err(Failure::OTHER_IDENTITY);
    }
    Ok((user, password))
}

/// Builds an OAUTHBEARER message.
pub fn bearer(token: &str) -> Vec<u8> {
    format!("n,,\x01auth=Bearer {token}\x01\x01").into_bytes()
}

/// Parses an OAUTHBEARER message into its authorization id, if any, and its token. Extensions are ignored.
pub fn parse_bearer(message: &[u8]) -> Result<(Option<String>, &str), Failure> {
    let (identity, rest) = split_gs2_header(as_text(message)?)?;
    let pairs = rest.strip_prefix('\x01').and_then(|rest| rest.strip_suffix("\x01\x01")).ok_or(Failure::MALFORMED)?;
    let credentials = pairs.split('\x01').find_map(|pair| pair.strip_prefix("auth="));
    let token = credentials.and_then(|credentials| strip_scheme(credentials, "Bearer")).ok_or(Failure::MALFORMED)?;
    Ok((identity, token))
}

/// Returns what follows the scheme in HTTP credentials such as `Bearer abc`, if they have this scheme.
pub fn strip_scheme<'a>(credentials: &'a str, scheme: &str) -> Option<&'a str> {
    let (found, rest) = credentials.split_once(' ')?;
    found.eq_ignore_ascii_case(scheme).then(|| rest.trim_start_matches(' '))
}
