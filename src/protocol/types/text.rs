//! Text that people write or read: decoding of files, and characters that need care.

/// Decodes a file's bytes as UTF-8 text. The error has the offending line, if known, and a message.
pub fn decode_text(bytes: &[u8]) -> Result<&str, (Option<usize>, String)> {
    let error = match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => return Ok(text),
        Ok(_) => None,
        Err(error) => Some(error.valid_up_to()),
    };

    // ASCII in UTF-16 has a zero in every second byte.
    let zeros = bytes.iter().filter(|byte| **byte == 0).count();
    if bytes.starts_with(&[0xff, 0xfe]) || bytes.starts_with(&[0xfe, 0xff]) || zeros > bytes.len() / 4 {
        return Err((None, "the file is UTF-16 (the default of PowerShell and some editors); save it as UTF-8".into()));
    }

    let position = error.or_else(|| bytes.iter().position(|byte| *byte == 0)).unwrap_or(0);
    let line = 1 + bytes[..position].iter().filter(|byte| **byte == b'\n').count();
    Err((Some(line), format!("invalid byte 0x{:02x} in UTF-8 text; save the file as UTF-8", bytes[position])))
}

/// Returns a hint if the line at byte `position` has a character that looks like a space or a quote but is none in
/// TOML. Text that was copied from a web page or a word processor often has them.
pub fn describe_lookalike(text: &str, position: usize) -> Option<String> {
    let line_start = text.get(..position)?.rfind('\n').map_or(0, |end| end + 1);
    text[line_start..].lines().next()?.chars().find_map(|c| {
        let what = match c {
            '‘' | '’' | '“' | '”' | '„' => "quote",
            _ if !c.is_ascii() && c.is_whitespace() || c == '\u{200b}' => "space",
            _ => return None,
        };
        Some(format!("; this line has the character U+{:04X}: replace it with a plain {what}", u32::from(c)))
    })
}

/// Whether a character controls a terminal, separates lines, or overrides the direction of the text after it.
pub fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
