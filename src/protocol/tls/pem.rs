//! PEM files as people save them.

use rustls::pki_types::pem::{Error, PemObject};

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Removes the byte order marks, of which a concatenation of files can have several. A parser would take the first line
/// after one for a comment, and skip its section.
pub fn plain(text: &[u8]) -> Vec<u8> {
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    lines.flat_map(|line| line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line)).copied().collect()
}

/// Parses all sections of one type, of which there must be at least one. The error describes the problem.
pub fn parse_all<T: PemObject>(text: &[u8]) -> Result<Vec<T>, String> {
    match T::pem_slice_iter(&plain(text)).collect::<Result<Vec<_>, _>>() {
        Ok(sections) if sections.is_empty() => Err(describe_problem(text, &Error::NoItemsFound)),
        parsed => parsed.map_err(|error| describe_problem(text, &error)),
    }
}

/// Names the likely cause of a parser's error.
pub(super) fn describe_problem(text: &[u8], error: &Error) -> String {
    let contains = |word: &[u8]| text.windows(word.len()).any(|window| window == word);
    match (text, error) {
        ([0xff, 0xfe, ..] | [0xfe, 0xff, ..], _) => "the file is UTF-16; save it as UTF-8".into(),
        ([0x30, 0x80..=0xff, ..], _) => "the file is DER or PKCS#12; convert it to PEM with openssl".into(),
        _ if contains(b"BEGIN ENCRYPTED") || contains(b"Proc-Type: 4,ENCRYPTED") => {
            "the key is encrypted; decrypt it with `openssl pkey`".into()
        }
        (_, Error::NoItemsFound) => "none found".into(),
        _ => error.to_string(),
    }
}
