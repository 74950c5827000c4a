//! Golden files, which pin the disk and wire formats.

use std::{env, fmt::Write as _, fs, path::Path};

/// Compares `bytes` with `tests/golden/<name>`, see [`golden_text`].
///
/// # Panics
/// Panics if they differ or the file is missing.
pub fn golden(name: &str, bytes: &[u8]) {
    golden_text(name, &hex(bytes));
}

/// Compares `text` with `tests/golden/<name>`: a difference is a new format, which needs a new version and so a file of
/// another name. `HIGHWATER_GOLDEN=write` writes files that are missing and never overwrites existing ones.
///
/// # Panics
/// Panics if they differ or the file is missing.
pub fn golden_text(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden").join(name);
    if env::var_os("HIGHWATER_GOLDEN").is_some_and(|v| v == "write") && !path.exists() {
        fs::create_dir_all(path.parent().expect("the path has a parent directory"))
            .expect("failed to create the golden file's directory");
        fs::write(&path, text).expect("failed to write the golden file");
    }

    let stored = fs::read_to_string(&path).unwrap_or_else(|error| panic!("failed to read {}: {error}", path.display()));
    assert_eq!(text, stored, "{name}: encoding differs from the golden file; a format change needs a new version");
}

/// Reads the bytes of a golden file; for old formats, which this release reads but no longer writes.
///
/// # Panics
/// Panics if the file is missing or is not hex.
pub fn golden_bytes(name: &str) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden").join(name);
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("failed to read {}: {error}", path.display()));
    let digits: Vec<char> = text.chars().filter(|c| !c.is_whitespace()).collect();
    let byte = |pair: &[char]| {
        u8::from_str_radix(&String::from_iter(pair), 16).expect("invalid golden file: expected hex digits")
    };
    digits.chunks(2).map(byte).collect()
}

/// Formats bytes as hex for golden files, 32 to a line.
pub fn hex(bytes: &[u8]) -> String {
    bytes.chunks(32).fold(String::new(), |mut text, line| {
        line.iter().for_each(|byte| write!(text, "{byte:02x}").expect("writing to a String cannot fail"));
        text.push('\n');
        text
    })
}
