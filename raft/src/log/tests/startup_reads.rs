//! Cost of sealed segments (those that are no longer written) at a start: only the names of their files are read.

use super::{fixture::Fixture, *};
use crate::disk::{Disk, File};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

/// A disk that counts the opens, reads and bytes read of files in the directory `groups`.
pub(super) struct CountingDisk {
    pub(super) disk: Arc<SimDisk>,
    pub(super) count: Arc<Mutex<ReadCounts>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReadCounts {
    opens: u64,
    reads: u64,
    pub(super) bytes: u64,
}

struct CountingFile {
    file: Arc<dyn File>,
    count: Option<Arc<Mutex<ReadCounts>>>,
}

impl Disk for CountingDisk {
    fn open<'a>(&'a self, path: &'a str, create: bool) -> BoxFuture<'a, io::Result<Arc<dyn File>>> {
        Box::pin(async move {
            let file = self.disk.open(path, create).await?;
            let count = path.starts_with("groups/").then(|| self.count.clone());
            count.iter().for_each(|count| count.lock().opens += 1);
            Ok(Arc::new(CountingFile { file, count }) as Arc<dyn File>)
        })
    }

    fn list<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        self.disk.list(path)
    }

    fn create_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.disk.create_directory(path)
    }

    fn sync_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.disk.sync_directory(path)
    }

    fn rename<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.disk.rename(from, to)
    }

    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.disk.remove(path)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }
}

impl File for CountingFile {
    fn write_at<'a>(&'a self, position: u64, parts: &'a [Bytes]) -> BoxFuture<'a, io::Result<()>> {
        self.file.write_at(position, parts)
    }

    fn read_at<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async move {
            let bytes = self.file.read_at(position, len).await?;
            if let Some(count) = &self.count {
                let mut count = count.lock();
                count.reads += 1;
                count.bytes += bytes.len() as u64;
            }
            Ok(bytes)
        })
    }

    fn sync<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        self.file.sync()
    }

    fn len<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        self.file.len()
    }

    fn set_len<'a>(&'a self, len: u64) -> BoxFuture<'a, io::Result<()>> {
        self.file.set_len(len)
    }
}

fn checkpoint(index: u64) -> Checkpoint {
    let last = LogId { term: 1, index };
    Checkpoint { last, offset: index + 1, membership: Bytes::new(), machine: Bytes::from(format!("at {index:06}")) }
}

/// Opens a directory whose group has `segments` sealed segments of about 60 KiB. Returns the counts of opens and reads
/// of the group's files during that start, and the total size of those files in bytes.
async fn measure_startup_reads(segments: u64) -> (ReadCounts, u64) {
    const ENTRIES_PER_SEGMENT: u64 = 8;
    let mut node = TestNode::new(18);
    // One file of the write-ahead log: the recycler moves nothing by itself.
    let options = Options { wal_file_bytes: 8 << 20, ..small_options() };
    let directory = node.open_with(options.clone()).await;
    let group = create_group(&directory, GROUP_A).await;

    let end = segments * ENTRIES_PER_SEGMENT + 4;
    for index in 0..end {
        append(&group, vec![entry(index, 1, 7_500)]).await.unwrap();
        group.note_applied(vec![Stamp {
            index,
            offset: index,
            offset_end: index + 1,
            max_timestamp: -1,
            note: Bytes::new(),
        }]);
        if index % ENTRIES_PER_SEGMENT == ENTRIES_PER_SEGMENT - 1 {
            group.seal(checkpoint(index));
        }
    }

    move_applied(&group).await;
    wait_for_seal().await;
    directory.close().await;
    node.kill();

    let count = Arc::new(Mutex::new(ReadCounts::default()));
    let disk = Arc::new(CountingDisk { disk: node.disk.clone(), count: count.clone() });
    let directory = Directory::open(disk, options, node.env.clone()).await.unwrap();
    let at_startup = *count.lock();

    let group = directory.group(GROUP_A).unwrap();
    assert_eq!(group.applied(), Some(LogId { term: 1, index: end - 1 }), "all entries must be in segments");
    let group_files = node.disk.files().into_iter().filter(|(path, _)| path.starts_with("groups/"));
    let (files, bytes): (Vec<_>, Vec<_>) = group_files.unzip();
    assert_eq!(files.iter().filter(|path| path.ends_with(".seg")).count() as u64, segments + 1);

    // The entries are still readable.
    assert_eq!(group.read(3, 4, 1).await.unwrap(), vec![entry(3, 1, 7_500)]);
    assert!(count.lock().bytes > at_startup.bytes, "segment reads must be counted");
    (at_startup, bytes.iter().sum())
}

#[tokio::test(start_paused = true)]
async fn bytes_read_at_startup_do_not_grow_with_the_number_of_closed_segments() {
    run_local(async {
        let (two, small_size) = measure_startup_reads(2).await;
        let (fifty, large_size) = measure_startup_reads(50).await;
        eprintln!("startup reads: {two:?} with {small_size} bytes stored, {fifty:?} with {large_size} bytes stored");
        assert!(large_size > 15 * small_size);
        assert_eq!(two, fifty);
        assert!(fifty.bytes < 4_096 && fifty.opens <= 3, "{fifty:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn repeated_checks_of_retention_read_nothing_from_an_idle_log() {
    run_local(async {
        for payload_len in [700, 20_000] {
            let mut fixture = Fixture::new(1, payload_len).await;
            fixture.write(300).await;
            move_applied(&fixture.groups[0]).await;
            fixture.restart().await;

            let mut read = vec![fixture.node.disk.bytes_read()];
            for _ in 0..2 {
                assert_eq!(fixture.groups[0].first_kept(|_| true).await.unwrap(), Some(0));
                assert_eq!(fixture.groups[0].offset_within(u64::MAX).await.unwrap(), 0);
                fixture.settle().await;
                read.push(fixture.node.disk.bytes_read());
            }
            assert!(read[1] - read[0] < 5_000 && read[2] == read[1], "{read:?}");
        }
    })
    .await;
}

/// `CountingDisk` has only the required methods, like a file system that cannot punch holes.
#[tokio::test(start_paused = true)]
async fn payloads_are_copied_on_a_disk_that_cannot_punch_holes() {
    run_local(async {
        let node = TestNode::new(19);
        let disk = Arc::new(CountingDisk { disk: node.disk.clone(), count: Arc::default() });
        let directory = Directory::open(disk, small_options(), node.env.clone()).await.unwrap();
        directory.allow_shared_files();
        let group = create_group(&directory, GROUP_A).await;
        for index in 0..30 {
            append(&group, vec![entry(index, 1, 20_000)]).await.unwrap();
            group.note_applied(vec![Stamp { index, offset: index, offset_end: index + 1, ..Stamp::default() }]);
        }
        wait_for_seal().await;
        assert!(group.open_segment_bytes() > 200_000 && node.files_ending_with(".refs").is_empty());
    })
    .await;
}
