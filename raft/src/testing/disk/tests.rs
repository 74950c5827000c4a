use super::*;
use crate::env::TaskSet;

fn env(seed: u64) -> Env {
    Env::simulated(seed, 0, TaskSet::default())
}

#[tokio::test(start_paused = true)]
async fn simulated_disk_fails_only_one_operation_per_injected_error() {
    let disk = SimDisk::new(env(3), SimLimits::default());
    let file = disk.open("file", true).await.unwrap();
    let bytes = Bytes::from(vec![7; 10 * SECTOR_BYTES]);

    disk.fail_next_write();
    file.write_at(0, std::slice::from_ref(&bytes)).await.unwrap_err();
    let torn_len = file.len().await.unwrap();
    assert!(torn_len < bytes.len() as u64 && torn_len.is_multiple_of(SECTOR_BYTES as u64), "{torn_len} bytes");
    file.write_at(0, std::slice::from_ref(&bytes)).await.unwrap();

    disk.fail_next_read();
    file.read_at(0, bytes.len()).await.unwrap_err();
    assert_eq!(file.read_at(0, bytes.len()).await.unwrap(), bytes);

    disk.fail_next_sync();
    disk.clear_pending_failures();
    file.sync().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn simulated_disk_keeps_open_files_writable_while_out_of_file_descriptors() {
    let disk = SimDisk::new(env(4), SimLimits::default());
    let file = disk.open("file", true).await.unwrap();
    disk.run_out_of_files(Duration::from_millis(100));
    let error = disk.open("file", false).await.err().unwrap();
    assert_eq!(error.raw_os_error(), Some(EMFILE));
    disk.sync_directory("").await.unwrap_err();
    file.write_at(0, &[Bytes::from_static(b"still writable")]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    disk.open("file", false).await.unwrap();
    assert_eq!(disk.failures(), Failures { files: 2, ..Failures::default() });
}

#[tokio::test(start_paused = true)]
async fn simulated_disk_restored_from_snapshot_has_none_of_the_later_changes() {
    let disk = SimDisk::new(env(5), SimLimits::default());
    create_nested_file(&disk).await;
    let snapshot = disk.snapshot();
    let file = disk.open("top/group/file", false).await.unwrap();
    file.write_at(0, &[Bytes::from_static(b"changed")]).await.unwrap();
    file.sync().await.unwrap();
    disk.open("later", true).await.unwrap();

    for restart in 0..2 {
        let disk = disk.restart_from(&snapshot, env(6 + restart));
        assert_eq!(disk.files(), [("top/group/file".to_owned(), 7)]);
        assert_eq!(disk.content("top/group/file").unwrap(), b"content");
        disk.open("new", true).await.unwrap().write_at(0, &[Bytes::from_static(b"new content")]).await.unwrap();
        assert_eq!(disk.content("top/group/file").unwrap(), b"content");
    }
}

#[tokio::test(start_paused = true)]
async fn simulated_disk_returns_intact_data_after_corrupted_page_cache_is_dropped() {
    let disk = SimDisk::new(env(7), SimLimits::default());
    create_nested_file(&disk).await;
    let file = disk.open("top/group/file", false).await.unwrap();
    file.write_at(7, &[Bytes::from_static(b", more")]).await.unwrap();
    disk.flip_cached_bit("top/group/file", 0, 5);
    assert_eq!(file.read_at(0, 99).await.unwrap(), "Content, more");
    file.forget().await.unwrap();
    assert_eq!(file.read_at(0, 99).await.unwrap(), "content, more");
}

/// Creates the directory `top/group` with one file, and syncs the file and that directory, but not its ancestors.
async fn create_nested_file(disk: &SimDisk) {
    disk.create_directory("top/group").await.unwrap();
    let file = disk.open("top/group/file", true).await.unwrap();
    file.write_at(0, &[Bytes::from_static(b"content")]).await.unwrap();
    file.sync().await.unwrap();
    disk.sync_directory("top/group").await.unwrap();
}

async fn sync_directories(disk: &SimDisk, directories: &[&str]) {
    for directory in directories {
        disk.sync_directory(directory).await.unwrap();
    }
}

/// Runs `workload` on a new disk and then cuts the power, with 64 seeds. Returns the distinct outcomes: number of
/// files, and listing of `top`.
async fn power_loss_outcomes(workload: impl AsyncFn(Arc<SimDisk>)) -> BTreeSet<(usize, Vec<String>)> {
    let mut outcomes = BTreeSet::new();
    for seed in 0..64 {
        let disk = SimDisk::new(env(seed), SimLimits::instant());
        workload(disk.clone()).await;
        disk.crash();
        let disk = disk.restart_losing_unsynced(env(1_000 + seed));
        outcomes.insert((disk.files().len(), disk.list("top").await.unwrap()));
    }
    outcomes
}

fn all_lost() -> (usize, Vec<String>) {
    (0, Vec::new())
}

fn all_kept() -> (usize, Vec<String>) {
    (1, vec!["group".into()])
}

#[tokio::test(start_paused = true)]
async fn new_directory_on_simulated_disk_is_durable_only_after_its_ancestors_are_synced() {
    let outcomes = power_loss_outcomes(async |disk: Arc<SimDisk>| create_nested_file(&disk).await).await;
    assert_eq!(
        outcomes,
        BTreeSet::from([all_lost(), all_kept()]),
        "syncing only the directory itself must not make it durable"
    );

    let outcomes = power_loss_outcomes(async |disk: Arc<SimDisk>| {
        create_nested_file(&disk).await;
        sync_directories(&disk, &["top"]).await;
    });
    assert_eq!(
        outcomes.await,
        BTreeSet::from([all_lost(), all_kept()]),
        "the parent directory is not durable until the root is synced"
    );

    let outcomes = power_loss_outcomes(async |disk: Arc<SimDisk>| {
        create_nested_file(&disk).await;
        sync_directories(&disk, &["top", ""]).await;
    });
    assert_eq!(outcomes.await, BTreeSet::from([all_kept()]));
}

#[tokio::test(start_paused = true)]
async fn simulated_power_loss_may_undo_directory_removal_until_parent_is_synced() {
    let outcomes = power_loss_outcomes(async |disk: Arc<SimDisk>| {
        create_nested_file(&disk).await;
        sync_directories(&disk, &["top", ""]).await;
        disk.remove("top/group").await.unwrap();
    });
    let empty = (0, vec!["group".into()]);
    assert_eq!(outcomes.await, BTreeSet::from([all_lost(), empty, all_kept()]));

    let outcomes = power_loss_outcomes(async |disk: Arc<SimDisk>| {
        create_nested_file(&disk).await;
        sync_directories(&disk, &["top", ""]).await;
        disk.remove("top/group").await.unwrap();
        sync_directories(&disk, &["top"]).await;
    });
    assert_eq!(outcomes.await, BTreeSet::from([all_lost()]));
}

#[tokio::test(start_paused = true)]
async fn removed_and_recreated_directory_is_empty_after_simulated_power_loss() {
    let outcomes = power_loss_outcomes(async |disk: Arc<SimDisk>| {
        create_nested_file(&disk).await;
        sync_directories(&disk, &["top", ""]).await;
        disk.remove("top/group").await.unwrap();
        disk.create_directory("top/group").await.unwrap();
        sync_directories(&disk, &["top"]).await;
    });
    assert_eq!(outcomes.await, BTreeSet::from([(0, vec!["group".into()])]));
}

/// Length of the test file in sectors; `UNSYNCED_SECTORS` is the range of sectors that the unsynced write covers.
const FILE_SECTORS: usize = 24;
const UNSYNCED_SECTORS: std::ops::Range<usize> = 8..16;
const OLD_BYTE: u8 = 1;
const NEW_BYTE: u8 = 2;

/// Writes into the middle or past the end of a file of `synced` sectors, then loses power. Returns the first byte of
/// each sector that is left, and the number of torn writes.
async fn tear_write(seed: u64, synced: usize) -> (Vec<u8>, u64) {
    let disk = SimDisk::new(env(seed), SimLimits::instant());
    let file = disk.open("file", true).await.unwrap();
    disk.sync_directory("").await.unwrap();
    file.write_at(0, &[Bytes::from(vec![OLD_BYTE; synced * SECTOR_BYTES])]).await.unwrap();
    file.sync().await.unwrap();

    let position = (UNSYNCED_SECTORS.start * SECTOR_BYTES) as u64;
    file.write_at(position, &[Bytes::from(vec![NEW_BYTE; UNSYNCED_SECTORS.len() * SECTOR_BYTES])]).await.unwrap();
    disk.crash();
    let disk = disk.restart_losing_unsynced(env(1_000 + seed));

    let sectors = disk.content("file").unwrap();
    let sectors = sectors.chunks(SECTOR_BYTES).map(|sector| {
        assert!(sector.iter().all(|byte| *byte == sector[0]), "seed {seed}: sector writes must be atomic");
        sector[0]
    });
    (sectors.collect(), disk.torn_writes())
}

#[tokio::test(start_paused = true)]
async fn simulated_power_loss_may_keep_any_subset_of_unsynced_disk_sectors() {
    for synced in [FILE_SECTORS, UNSYNCED_SECTORS.start] {
        let mut pattern_counts: BTreeMap<&str, u32> = BTreeMap::new();
        for seed in 0..256 {
            let (sectors, torn) = tear_write(seed, synced).await;
            let kept: Vec<bool> = UNSYNCED_SECTORS.map(|sector| sectors.get(sector) == Some(&NEW_BYTE)).collect();
            let kept_count = kept.iter().filter(|survived| **survived).count();
            let pattern = match kept_count {
                0 => "nothing",
                _ if kept_count == kept.len() => "all",
                _ if kept[..kept_count].iter().all(|survived| *survived) => "prefix",
                _ => "with holes",
            };
            *pattern_counts.entry(pattern).or_default() += 1;
            assert_eq!(torn, u64::from(0 < kept_count && kept_count < kept.len()), "seed {seed}: {pattern}");

            // Synced bytes that were not overwritten are unchanged; overwritten ones are old or new.
            let is_old = |sector: &usize| !UNSYNCED_SECTORS.contains(sector) || !kept[sector - UNSYNCED_SECTORS.start];
            assert!((0..synced).filter(is_old).all(|sector| sectors[sector] == OLD_BYTE), "seed {seed}: {sectors:?}");
            assert!(
                sectors.len() >= synced && sectors.len() <= synced.max(UNSYNCED_SECTORS.end),
                "seed {seed}: {sectors:?}"
            );
        }

        assert!(pattern_counts.len() == 4 && pattern_counts.values().all(|count| *count > 16), "{pattern_counts:?}");
    }
}
