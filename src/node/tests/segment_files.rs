//! Helpers that measure and damage segments, whose large payloads may be in shared files.

use highwater_raft::testing::disk::SimDisk;

/// Returns the size of the segments whose path starts with `prefix`, with the payloads that they refer to.
pub(super) fn bytes(disk: &SimDisk, prefix: &str) -> u64 {
    let size = |(path, len): (String, u64)| match path.rsplit('.').next() {
        // Each row of a reference table ends with the size of its payloads. A new table is empty until it is written.
        Some("refs") => {
            let table = disk.content(&path).unwrap();
            let (rows, _checksum) = table.get(8..).unwrap_or_default().as_chunks::<24>();
            rows.iter().map(|row| u64::from_le_bytes(row[16..].try_into().unwrap())).sum()
        }
        Some("seg") => len,
        _ => 0,
    };
    disk.files().into_iter().filter(|(path, _)| path.starts_with(prefix)).map(size).sum()
}

/// Flips a bit in the last occurrence of `value` in each segment and shared file.
pub(super) fn damage(disk: &SimDisk, value: &str) {
    let mut is_found = false;
    for (path, _) in disk.files().into_iter().filter(|(path, _)| path.ends_with(".seg") || path.ends_with(".shared")) {
        let content = disk.content(&path).unwrap();
        if let Some(position) = content.windows(value.len()).rposition(|window| window == value.as_bytes()) {
            disk.flip_bit(&path, position as u64, 0);
            is_found = true;
        }
    }
    assert!(is_found, "the value must be in a segment or a shared file");
}
