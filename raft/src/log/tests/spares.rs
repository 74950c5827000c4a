//! Spare files of the write-ahead log. They have their full size in advance, so a flush syncs only data and no new file
//! length.

use super::{
    super::wal_files::{self, SpareFiles},
    *,
};
use crate::disk::Disk;
use std::collections::BTreeSet;

/// A file size in bytes that is above the 1 MiB chunk in which spares are zero-filled, and not a multiple of that
/// chunk.
const LARGE_FILE_BYTES: u64 = (2 << 20) + 12_288;

#[tokio::test(start_paused = true)]
async fn preallocated_wal_file_is_block_aligned_zero_filled_and_durable() {
    let mut node = TestNode::new(16);
    node.disk.create_directory(wal_files::WAL_DIR).await.unwrap();
    for (name, bytes) in [(1, 4_096), (2, 1 << 20), (3, LARGE_FILE_BYTES), (4, LARGE_FILE_BYTES + 1)] {
        let spares = SpareFiles::default();
        wal_files::create_spare(&*node.disk, &spares, name, bytes).await.unwrap();
        assert_eq!(spares.count(), 1);
    }

    node.disk.sync_directory("").await.unwrap();
    node.disk.sync_directory(wal_files::WAL_DIR).await.unwrap();
    assert_eq!(node.disk.unsynced_bytes(), 0);

    node.power_loss();
    for (name, bytes) in [(1, 4_096), (2, 1 << 20), (3, LARGE_FILE_BYTES), (4, LARGE_FILE_BYTES + 4_096)] {
        let content = node.disk.content(&format!("wal/spare-{name:016x}")).unwrap();
        assert!(content.len() as u64 == bytes && content.iter().all(|byte| *byte == 0), "{bytes} bytes");
    }
}

/// Every WAL file but a directory's second comes from a spare of full size. New spares are zero-filled; recycled files
/// keep their bytes, whose checksums do not verify under another file name.
#[tokio::test(start_paused = true)]
async fn all_wal_files_except_the_second_are_preallocated() {
    run_local(async {
        let node = TestNode::new(17);
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;

        let full_size = small_options().wal_file_bytes;
        // A file that grew instead of coming from a spare ends less than one frame short of `full_size`.
        let nearly_full = full_size - 16_384;
        let mut created = 0;
        let mut recycled = 0;
        let mut grown = BTreeSet::new();
        for index in 0..200 {
            append(&group, vec![entry(index, 1, 9_000)]).await.unwrap();
            group.note_applied(vec![Stamp {
                index,
                offset: index,
                offset_end: index + 1,
                max_timestamp: -1,
                note: Bytes::new(),
            }]);
            wait_for_seal().await;

            for (path, len) in node.disk.files() {
                if path.ends_with(".wal") && len < nearly_full {
                    grown.insert(path);
                } else if let Some(name) = path.strip_prefix("wal/spare-") {
                    let is_zero = node.disk.content(&path).unwrap().iter().all(|byte| *byte == 0);
                    // Names of new spares have the highest bit set; those of retired files have their old sequence.
                    if name.starts_with('8') {
                        created += 1;
                        assert!(is_zero && len == full_size, "{path}: {len}");
                    } else {
                        recycled += 1;
                        assert!(!is_zero && len >= nearly_full, "{path}: {len}");
                    }
                }
            }
        }

        assert!(created > 0 && recycled > 0, "{created} spares created, {recycled} recycled");
        // The first spare is created for the first file; the next one is requested when the second file starts.
        assert_eq!(grown, BTreeSet::from([wal_files::path(2)]));
    })
    .await;
}
