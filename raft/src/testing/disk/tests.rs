use super::*;
use crate::env::TaskSet;

fn env(seed: u64) -> Env {
    Env::simulated(seed, 0, TaskSet::default())
}

#[tokio::test(start_paused = true)]
async fn a_write_that_fails_leaves_whole_sectors_and_a_read_fails_once() {
    let disk = SimDisk::new(env(3), SimLimits::default());
    let file = disk.open("file", true).await.unwrap();
    let bytes = Bytes::from(vec![7; 10 * SECTOR]);

    disk.fail_next_write();
    file.write_at(0, std::slice::from_ref(&bytes)).await.unwrap_err();
    let torn = file.len().await.unwrap();
    assert!(torn < bytes.len() as u64 && torn.is_multiple_of(SECTOR as u64), "{torn} bytes");
    file.write_at(0, std::slice::from_ref(&bytes)).await.unwrap();

    disk.fail_next_read();
    file.read_at(0, bytes.len()).await.unwrap_err();
    assert_eq!(file.read_at(0, bytes.len()).await.unwrap(), bytes);

    disk.fail_next_sync();
    disk.fail_nothing();
    file.sync().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn file_descriptors_run_out_and_come_back() {
    let disk = SimDisk::new(env(4), SimLimits::default());
    let file = disk.open("file", true).await.unwrap();
    disk.run_out_of_files(Duration::from_millis(100));
    let refused = disk.open("file", false).await.err().unwrap();
    assert_eq!(refused.raw_os_error(), Some(EMFILE));
    disk.sync_directory("").await.unwrap_err();
    file.write_at(0, &[Bytes::from_static(b"still writable")]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    disk.open("file", false).await.unwrap();
    assert_eq!(disk.failures(), Failures { files: 2, ..Failures::default() });
}

#[tokio::test(start_paused = true)]
async fn a_disk_goes_back_to_an_older_copy() {
    let disk = SimDisk::new(env(5), SimLimits::default());
    fill(&disk).await;
    let copy = disk.copy();
    let file = disk.open("top/group/file", false).await.unwrap();
    file.write_at(0, &[Bytes::from_static(b"changed")]).await.unwrap();
    file.sync().await.unwrap();
    disk.open("later", true).await.unwrap();

    for lives in 0..2 {
        let disk = disk.restart_from(&copy, env(6 + lives));
        assert_eq!(disk.files(), [("top/group/file".to_owned(), 7)]);
        assert_eq!(disk.content("top/group/file").unwrap(), b"content");
        disk.open("new", true).await.unwrap().write_at(0, &[Bytes::from_static(b"new content")]).await.unwrap();
        assert_eq!(disk.content("top/group/file").unwrap(), b"content");
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_read_wrong_from_memory_is_right_on_the_medium() {
    let disk = SimDisk::new(env(7), SimLimits::default());
    fill(&disk).await;
    let file = disk.open("top/group/file", false).await.unwrap();
    file.write_at(7, &[Bytes::from_static(b", more")]).await.unwrap();
    disk.flip_cached_bit("top/group/file", 0, 5);
    assert_eq!(file.read_at(0, 99).await.unwrap(), "Content, more");
    file.forget().await.unwrap();
    assert_eq!(file.read_at(0, 99).await.unwrap(), "content, more");
}

/// Creates the directory `top/group` with one file, and syncs the file and that directory, but not its ancestors.
async fn fill(disk: &SimDisk) {
    disk.create_directory("top/group").await.unwrap();
    let file = disk.open("top/group/file", true).await.unwrap();
    file.write_at(0, &[Bytes::from_static(b"content")]).await.unwrap();
    file.sync().await.unwrap();
    disk.sync_directory("top/group").await.unwrap();
}

async fn sync(disk: &SimDisk, folders: &[&str]) {
    for folder in folders {
        disk.sync_directory(folder).await.unwrap();
    }
}

/// Runs `workload` on a new disk and then cuts the power, with 64 seeds. Returns the distinct outcomes: number of
/// files, and listing of `top`.
async fn left_by(life: impl AsyncFn(Arc<SimDisk>)) -> BTreeSet<(usize, Vec<String>)> {
    let mut left = BTreeSet::new();
    for seed in 0..64 {
        let disk = SimDisk::new(env(seed), SimLimits::instant());
        life(disk.clone()).await;
        disk.crash();
        let disk = disk.restart_losing_unsynced(env(1_000 + seed));
        left.insert((disk.files().len(), disk.list("top").await.unwrap()));
    }
    left
}

fn nothing() -> (usize, Vec<String>) {
    (0, Vec::new())
}

fn all() -> (usize, Vec<String>) {
    (1, vec!["group".into()])
}

#[tokio::test(start_paused = true)]
async fn a_folder_survives_by_the_folder_above() {
    let left = left_by(async |disk: Arc<SimDisk>| fill(&disk).await).await;
    assert_eq!(left, BTreeSet::from([nothing(), all()]), "syncing only the directory itself must not make it durable");

    let left = left_by(async |disk: Arc<SimDisk>| {
        fill(&disk).await;
        sync(&disk, &["top"]).await;
    });
    assert_eq!(
        left.await,
        BTreeSet::from([nothing(), all()]),
        "the parent directory is not durable until the root is synced"
    );

    let left = left_by(async |disk: Arc<SimDisk>| {
        fill(&disk).await;
        sync(&disk, &["top", ""]).await;
    });
    assert_eq!(left.await, BTreeSet::from([all()]));
}

#[tokio::test(start_paused = true)]
async fn a_folder_that_was_removed_may_be_back() {
    let left = left_by(async |disk: Arc<SimDisk>| {
        fill(&disk).await;
        sync(&disk, &["top", ""]).await;
        disk.remove("top/group").await.unwrap();
    });
    let empty = (0, vec!["group".into()]);
    assert_eq!(left.await, BTreeSet::from([nothing(), empty, all()]));

    let left = left_by(async |disk: Arc<SimDisk>| {
        fill(&disk).await;
        sync(&disk, &["top", ""]).await;
        disk.remove("top/group").await.unwrap();
        sync(&disk, &["top"]).await;
    });
    assert_eq!(left.await, BTreeSet::from([nothing()]));
}

#[tokio::test(start_paused = true)]
async fn a_folder_that_is_made_again_has_nothing_of_the_old_one() {
    let left = left_by(async |disk: Arc<SimDisk>| {
        fill(&disk).await;
        sync(&disk, &["top", ""]).await;
        disk.remove("top/group").await.unwrap();
        disk.create_directory("top/group").await.unwrap();
        sync(&disk, &["top"]).await;
    });
    assert_eq!(left.await, BTreeSet::from([(0, vec!["group".into()])]));
}

/// Length of the test file in sectors; `UNSYNCED_SECTORS` is the range of sectors that the unsynced write covers.
const FILE: usize = 24;
const UNSYNCED: std::ops::Range<usize> = 8..16;
const OLD: u8 = 1;
const NEW: u8 = 2;

/// Writes into the middle or past the end of a file of `synced` sectors, then loses power. Returns the first byte of
/// each sector that is left, and the number of torn writes.
async fn torn_by(seed: u64, synced: usize) -> (Vec<u8>, u64) {
    let disk = SimDisk::new(env(seed), SimLimits::instant());
    let file = disk.open("file", true).await.unwrap();
    disk.sync_directory("").await.unwrap();
    file.write_at(0, &[Bytes::from(vec![OLD; synced * SECTOR])]).await.unwrap();
    file.sync().await.unwrap();

    let at = (UNSYNCED.start * SECTOR) as u64;
    file.write_at(at, &[Bytes::from(vec![NEW; UNSYNCED.len() * SECTOR])]).await.unwrap();
    disk.crash();
    let disk = disk.restart_losing_unsynced(env(1_000 + seed));

    let sectors = disk.content("file").unwrap();
    let sectors = sectors.chunks(SECTOR).map(|sector| {
        assert!(sector.iter().all(|byte| *byte == sector[0]), "seed {seed}: sector writes must be atomic");
        sector[0]
    });
    (sectors.collect(), disk.torn_writes())
}

#[tokio::test(start_paused = true)]
async fn of_an_unsynced_write_nothing_all_a_beginning_or_any_sectors_survive() {
    for synced in [FILE, UNSYNCED.start] {
        let mut seen: BTreeMap<&str, u32> = BTreeMap::new();
        for seed in 0..256 {
            let (left, torn) = torn_by(seed, synced).await;
            let kept: Vec<bool> = UNSYNCED.map(|at| left.get(at) == Some(&NEW)).collect();
            let many = kept.iter().filter(|there| **there).count();
            let how = match many {
                0 => "nothing",
                _ if many == kept.len() => "all",
                _ if kept[..many].iter().all(|there| *there) => "prefix",
                _ => "with holes",
            };
            *seen.entry(how).or_default() += 1;
            assert_eq!(torn, u64::from(0 < many && many < kept.len()), "seed {seed}: {how}");

            // Synced bytes that were not overwritten are unchanged; overwritten ones are old or new.
            let old = |at: &usize| !UNSYNCED.contains(at) || !kept[at - UNSYNCED.start];
            assert!((0..synced).filter(old).all(|at| left[at] == OLD), "seed {seed}: {left:?}");
            assert!(left.len() >= synced && left.len() <= synced.max(UNSYNCED.end), "seed {seed}: {left:?}");
        }

        assert!(seen.len() == 4 && seen.values().all(|times| *times > 16), "{seen:?}");
    }
}
