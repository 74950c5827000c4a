//! How the command line and the console show numbers and users' text.

use super::text::needs_escape;
use std::borrow::Cow;

/// The control characters that text of several lines keeps.
pub const LAYOUT_CHARACTERS: [char; 2] = ['\n', '\t'];

/// Escapes users' text for one line of a table or message: line breaks, tabs and characters that control a terminal
/// are shown like `\n` and `\x1b`. Escaping twice changes nothing. Tables escape their cells themselves.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            '\n' => escaped += "\\n",
            '\t' => escaped += "\\t",
            c if c.is_control() => escaped += &format!("\\x{:02x}", u32::from(c)),
            c if needs_escape(c) => escaped.extend(c.escape_unicode()),
            c => escaped.push(c),
        }
    }
    Cow::Owned(escaped)
}

/// Like [`escape`], for text of several lines: keeps line breaks and tabs, and shows invalid UTF-8 like `\xe9`.
pub fn escape_for_terminal(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for part in chunk.valid().split_inclusive(LAYOUT_CHARACTERS) {
            let (content, separator) = part.split_at(part.trim_end_matches(LAYOUT_CHARACTERS).len());
            text += &escape(content);
            text += separator;
        }
        chunk.invalid().iter().for_each(|byte| text += &format!("\\x{byte:02x}"));
    }
    text
}

/// Formats a number with thousands separators: `1,234,567`.
pub fn format_count(n: u64) -> String {
    let digits = n.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a size with a decimal unit: `512 B`, `1.5 MB`.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [(u64, &str); 4] =
        [(1_000_000_000_000, "TB"), (1_000_000_000, "GB"), (1_000_000, "MB"), (1_000, "kB")];
    match UNITS.iter().find(|(size, _)| bytes >= *size) {
        Some((size, unit)) => format!("{}.{} {unit}", bytes / size, bytes % size / (size / 10)),
        None => format!("{bytes} B"),
    }
}
