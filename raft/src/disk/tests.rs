//! The contract of [`Disk`] and [`File`] that the log relies on: the real and the simulated disk must give the same
//! transcript of results.

use super::{BLOCK, Disk, File, RealDisk};
use crate::{
    env::{Env, LocalFuture, TaskSet},
    testing::disk::{SimDisk, SimLimits},
};
use bytes::Bytes;
use futures_util::FutureExt;
use std::{collections::BTreeSet, fmt::Write as _, io, sync::Arc};

/// A transcript of a disk's results, a line per call.
struct Transcript<'d> {
    disk: &'d dyn Disk,
    lines: String,
}

impl Transcript<'_> {
    fn record<T>(&mut self, call: &str, result: io::Result<T>, format_ok: impl FnOnce(T) -> String) {
        let result = result.map_or_else(|error| format!("{:?}", error.kind()), format_ok);
        writeln!(self.lines, "{call}: {result}").unwrap();
    }

    async fn open(&mut self, path: &str, create: bool) -> Option<Arc<dyn File>> {
        let opened = self.disk.open(path, create).await;
        let file = opened.as_ref().ok().cloned();
        let operation = if create { "create" } else { "open" };
        self.record(&format!("{operation} {path}"), opened, |_| "ok".into());
        file
    }

    async fn write(&mut self, file: &dyn File, position: u64, parts: &[&'static str]) {
        let bytes: Vec<Bytes> = parts.iter().map(|part| Bytes::from_static(part.as_bytes())).collect();
        let written = file.write_at(position, &bytes).await;
        self.record(&format!("write {parts:?} at {position}"), written, |()| "ok".into());
        self.record("len", file.len().await, |len| len.to_string());
    }

    async fn read(&mut self, file: &dyn File, position: u64, len: usize) {
        let read = file.read_at(position, len).await;
        self.record(&format!("read {len} at {position}"), read, |bytes| {
            format!("{:?}", String::from_utf8_lossy(&bytes))
        });
    }

    async fn set_len(&mut self, file: &dyn File, len: u64) {
        self.record(&format!("set length {len}"), file.set_len(len).await, |()| "ok".into());
        self.read(file, 0, 99).await;
    }

    async fn list(&mut self, path: &str) {
        self.record(&format!("list {path}"), self.disk.list(path).await, |names| format!("{names:?}"));
    }

    async fn rename(&mut self, from: &str, to: &str) {
        self.record(&format!("rename {from} {to}"), self.disk.rename(from, to).await, |()| "ok".into());
    }

    async fn remove(&mut self, path: &str) {
        self.record(&format!("remove {path}"), self.disk.remove(path).await, |()| "ok".into());
    }

    async fn create_directory(&mut self, path: &str) {
        self.record(&format!("mkdir {path}"), self.disk.create_directory(path).await, |()| "ok".into());
    }
}

async fn run_contract(disk: &dyn Disk) -> String {
    let mut transcript = Transcript { disk, lines: String::new() };

    // Missing files.
    transcript.open("missing", false).await;
    transcript.open("no/parent", true).await;
    transcript.rename("missing", "other").await;
    transcript.remove("missing").await;
    transcript.list("missing").await;

    // Reads, writes and resizing.
    transcript.create_directory("a/b").await;
    transcript.create_directory("a").await;
    let one = transcript.open("a/one", true).await.unwrap();
    transcript.read(&*one, 0, 5).await;
    transcript.write(&*one, 0, &["he", "", "llo"]).await;
    transcript.read(&*one, 0, 3).await;
    transcript.read(&*one, 3, 10).await;
    transcript.read(&*one, 5, 1).await;
    transcript.read(&*one, 100, 1).await;
    transcript.write(&*one, 1, &["E"]).await;
    transcript.write(&*one, 8, &["far"]).await;
    transcript.read(&*one, 0, 99).await;
    transcript.set_len(&*one, 3).await;
    transcript.set_len(&*one, 6).await;
    transcript.write(&*one, 7, &["!"]).await;
    transcript.read(&*one, 0, 99).await;
    transcript.record("sync", one.sync().await, |()| "ok".into());

    // Opening an existing file with `create` gives the same file.
    let reopened = transcript.open("a/one", true).await.unwrap();
    transcript.read(&*reopened, 0, 2).await;
    transcript.write(&*reopened, 0, &["H"]).await;
    transcript.read(&*one, 0, 2).await;

    // Listing and renaming.
    let two = transcript.open("a/two", true).await.unwrap();
    transcript.write(&*two, 0, &["second"]).await;
    transcript.open("a/b/three", true).await;
    transcript.list("a").await;
    transcript.list("a/b").await;
    transcript.rename("a/two", "a/one").await;
    transcript.list("a").await;
    transcript.open("a/two", false).await;
    let renamed = transcript.open("a/one", false).await.unwrap();
    transcript.read(&*renamed, 0, 99).await;

    // An open handle keeps its file.
    transcript.read(&*one, 0, 2).await;
    transcript.write(&*two, 6, &["!"]).await;
    transcript.read(&*renamed, 0, 99).await;
    transcript.rename("a/one", "a/one").await;
    transcript.rename("a/one", "a/b/one").await;
    transcript.list("a/b").await;
    transcript.record("sync a", disk.sync_directory("a").await, |()| "ok".into());
    transcript.remove("a/b/three").await;
    transcript.list("a/b").await;
    transcript.remove("a").await;
    transcript.list("a").await;
    transcript.open("a/b/one", false).await;
    transcript.read(&*renamed, 0, 6).await;

    // More parts than one vectored write accepts.
    let many = transcript.open("many", true).await.unwrap();
    let parts: Vec<Bytes> = (0..3_000_u32).map(|i| Bytes::from(i.to_le_bytes().to_vec())).collect();
    transcript.record("write 3000 parts at 2", many.write_at(2, &parts).await, |()| "ok".into());
    let all = many.read_at(2, 99_999).await.unwrap();
    transcript.record("content matches", Ok(all == parts.concat()), |same| same.to_string());

    // Block writes: parts of any length, more than one gather buffer, over existing data and past the end; then mixed
    // with plain writes.
    let blocks = transcript.open("blocks", true).await.unwrap();
    let mut expected = vec![0; 3 << 20];
    for (position, len) in [(4_096, 12_288), (0, 8_192), (1 << 20, (2 << 20) - 4_096), (12_288, 1 << 20)] {
        let pattern: Vec<u8> = (0..len).map(|i: usize| u8::try_from((i + position) % 251).unwrap()).collect();
        expected[position..position + len].copy_from_slice(&pattern);
        let pattern = Bytes::from(pattern);
        let split_points: Vec<usize> =
            (0..len).step_by(5_000).chain([len / 2, len / 2]).collect::<BTreeSet<_>>().into_iter().collect();
        let ends = split_points.iter().skip(1).copied().chain([len]);
        let parts: Vec<Bytes> = split_points.iter().zip(ends).map(|(from, to)| pattern.slice(*from..to)).collect();
        let written = blocks.write_blocks(position as u64, &parts).await;
        transcript.record(&format!("write {len} in blocks at {position}"), written, |()| "ok".into());
        transcript.record("len", blocks.len().await, |len| len.to_string());
    }
    expected.truncate((3 << 20) - 4_096);
    transcript.record("content matches", blocks.read_at(0, 9 << 20).await.map(|all| all == expected), |same| {
        same.to_string()
    });

    blocks.write_at(5_000, &[Bytes::from_static(b"over")]).await.unwrap();
    blocks.write_blocks(8_192, &[vec![7; 4_096].into()]).await.unwrap();
    expected[5_000..5_004].copy_from_slice(b"over");
    expected[8_192..12_288].fill(7);
    transcript.record(
        "content matches after mixed writes",
        blocks.read_at(0, 9 << 20).await.map(|all| all == expected),
        |same| same.to_string(),
    );

    transcript.lines
}

#[tokio::test(start_paused = true)]
async fn simulated_disk_returns_same_results_as_real_disk_for_same_file_operations() {
    let temp_dir = tempfile::tempdir().unwrap();
    let real = run_contract(&RealDisk::new(temp_dir.path()).unwrap()).await;
    let simulated = run_contract(&*SimDisk::new(Env::simulated(1, 0, TaskSet::default()), SimLimits::default())).await;

    assert_eq!(real, simulated);
    insta::assert_snapshot!(real, @r#"
    open missing: NotFound
    create no/parent: NotFound
    rename missing other: NotFound
    remove missing: ok
    list missing: []
    mkdir a/b: ok
    mkdir a: ok
    create a/one: ok
    read 5 at 0: ""
    write ["he", "", "llo"] at 0: ok
    len: 5
    read 3 at 0: "hel"
    read 10 at 3: "lo"
    read 1 at 5: ""
    read 1 at 100: ""
    write ["E"] at 1: ok
    len: 5
    write ["far"] at 8: ok
    len: 11
    read 99 at 0: "hEllo\0\0\0far"
    set length 3: ok
    read 99 at 0: "hEl"
    set length 6: ok
    read 99 at 0: "hEl\0\0\0"
    write ["!"] at 7: ok
    len: 8
    read 99 at 0: "hEl\0\0\0\0!"
    sync: ok
    create a/one: ok
    read 2 at 0: "hE"
    write ["H"] at 0: ok
    len: 8
    read 2 at 0: "HE"
    create a/two: ok
    write ["second"] at 0: ok
    len: 6
    create a/b/three: ok
    list a: ["b", "one", "two"]
    list a/b: ["three"]
    rename a/two a/one: ok
    list a: ["b", "one"]
    open a/two: NotFound
    open a/one: ok
    read 99 at 0: "second"
    read 2 at 0: "HE"
    write ["!"] at 6: ok
    len: 7
    read 99 at 0: "second!"
    rename a/one a/one: ok
    rename a/one a/b/one: ok
    list a/b: ["one", "three"]
    sync a: ok
    remove a/b/three: ok
    list a/b: ["one"]
    remove a: ok
    list a: []
    open a/b/one: NotFound
    read 6 at 0: "second"
    create many: ok
    write 3000 parts at 2: ok
    content matches: true
    create blocks: ok
    write 12288 in blocks at 4096: ok
    len: 16384
    write 8192 in blocks at 0: ok
    len: 16384
    write 2093056 in blocks at 1048576: ok
    len: 3141632
    write 1048576 in blocks at 12288: ok
    len: 3141632
    content matches: true
    content matches after mixed writes: true
    "#);
}

/// Blocks are readable through a handle while another thread writes through it, as readers and the writer of the
/// current WAL file do.
#[test]
fn blocks_written_to_a_file_are_visible_to_a_concurrent_reader_thread() {
    const BLOCKS: u64 = 2_000;
    let temp_dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::new(temp_dir.path()).unwrap();
    let file = disk.open("blocks", true).now_or_never().unwrap().unwrap();

    let reader = file.clone();
    let (result_tx, result_rx) = std::sync::mpsc::channel();
    let read = move || -> LocalFuture {
        Box::pin(async move {
            let mut blocks_read = 0;
            while blocks_read < BLOCKS {
                let read = reader.read_at(blocks_read * BLOCK, 100).await.map_err(|error| error.to_string());
                match read {
                    Ok(bytes) if bytes.is_empty() => {}
                    Ok(bytes) if bytes[..8] == blocks_read.to_le_bytes() => blocks_read += 1,
                    other => return result_tx.send(Err(format!("block {blocks_read}: {other:?}"))).unwrap(),
                }
            }
            result_tx.send(Ok(())).unwrap();
        })
    };
    Env::real().spawn_thread("test-reader", read).unwrap();

    for block in 0..BLOCKS {
        let mut bytes = vec![0; usize::try_from(BLOCK).unwrap()];
        bytes[..8].copy_from_slice(&block.to_le_bytes());
        file.write_blocks(block * BLOCK, &[bytes.into()]).now_or_never().unwrap().unwrap();
    }

    assert_eq!(result_rx.recv().unwrap(), Ok(()));
}
