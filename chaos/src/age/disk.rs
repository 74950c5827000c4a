//! A disk that counts the accesses to a simulated one, and keeps that one's memory out of the count of heap bytes.
//!
//! **Invariant:** whatever the simulated disk allocates is also freed uncounted, so callers get copies of its results.

use futures_util::{FutureExt as _, future::BoxFuture};
use highwater::Bytes;
use highwater_raft::disk::{Disk, File};
use std::{
    future::poll_fn,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// The accesses to some disks so far.
#[derive(Default)]
pub(super) struct Accesses {
    pub(super) read_bytes: AtomicU64,
    pub(super) written_bytes: AtomicU64,
    pub(super) syncs: AtomicU64,
}

/// A disk or one of its files.
pub(super) struct Metered<T: ?Sized> {
    inner: Uncounted<Arc<T>>,
    accesses: Arc<Accesses>,
}

impl<T: ?Sized> Metered<T> {
    pub(super) fn new(inner: Arc<T>, accesses: Arc<Accesses>) -> Self {
        Self { inner: Uncounted(Some(inner)), accesses }
    }

    fn inner(&self) -> &T {
        self.inner.0.as_ref().expect("the value is taken only on drop")
    }
}

/// A value that is dropped uncounted.
struct Uncounted<T>(Option<T>);

impl<T> Drop for Uncounted<T> {
    fn drop(&mut self) {
        uncounted(|| self.0 = None);
    }
}

fn uncounted<T>(work: impl FnOnce() -> T) -> T {
    let mut result = None;
    allocation_counter::opt_out(|| result = Some(work()));
    result.expect("the closure has run")
}

/// Makes a call uncounted, and returns a counted `copy` of its result.
fn call<'a, T: 'a>(
    start: impl FnOnce() -> BoxFuture<'a, io::Result<T>>,
    copy: impl Fn(&T) -> T + Send + 'a,
) -> BoxFuture<'a, io::Result<T>> {
    let mut future = Uncounted(Some(uncounted(start)));
    Box::pin(poll_fn(move |context| {
        let future = future.0.as_mut().expect("the value is taken only on drop");
        uncounted(|| future.poll_unpin(context)).map(|result| {
            let copied = result.as_ref().map(&copy).map_err(|error| io::Error::new(error.kind(), error.to_string()));
            uncounted(|| drop(result));
            copied
        })
    }))
}

impl Disk for Metered<dyn Disk> {
    fn open<'a>(&'a self, path: &'a str, create: bool) -> BoxFuture<'a, io::Result<Arc<dyn File>>> {
        let wrap = |file: &Arc<dyn File>| Arc::new(Metered::new(file.clone(), self.accesses.clone())) as Arc<dyn File>;
        call(|| self.inner().open(path, create), wrap)
    }

    fn list<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        call(|| self.inner().list(path), Clone::clone)
    }

    fn create_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        call(|| self.inner().create_directory(path), Clone::clone)
    }

    fn sync_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        self.accesses.syncs.fetch_add(1, Relaxed);
        call(|| self.inner().sync_directory(path), Clone::clone)
    }

    fn sync_all(&self) -> BoxFuture<'_, io::Result<()>> {
        self.accesses.syncs.fetch_add(1, Relaxed);
        call(|| self.inner().sync_all(), Clone::clone)
    }

    fn rename<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, io::Result<()>> {
        call(|| self.inner().rename(from, to), Clone::clone)
    }

    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        call(|| self.inner().remove(path), Clone::clone)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.inner().free_bytes()
    }
}

impl File for Metered<dyn File> {
    fn write_at<'a>(&'a self, position: u64, parts: &'a [Bytes]) -> BoxFuture<'a, io::Result<()>> {
        self.accesses.written_bytes.fetch_add(parts.iter().map(|part| part.len() as u64).sum(), Relaxed);
        call(|| self.inner().write_at(position, parts), Clone::clone)
    }

    fn read_at<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        let copy = |bytes: &Bytes| {
            self.accesses.read_bytes.fetch_add(bytes.len() as u64, Relaxed);
            Bytes::copy_from_slice(bytes)
        };
        call(|| self.inner().read_at(position, len), copy)
    }

    /// Only the scrubber reads in this way. That is not counted, since it is meant to read idle data.
    fn read_direct<'a>(&'a self, position: u64, len: usize) -> BoxFuture<'a, io::Result<Bytes>> {
        call(|| self.inner().read_direct(position, len), |bytes| Bytes::copy_from_slice(bytes))
    }

    fn sync<'a>(&'a self) -> BoxFuture<'a, io::Result<()>> {
        self.accesses.syncs.fetch_add(1, Relaxed);
        call(|| self.inner().sync(), Clone::clone)
    }

    fn len<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        call(|| self.inner().len(), Clone::clone)
    }

    fn set_len<'a>(&'a self, len: u64) -> BoxFuture<'a, io::Result<()>> {
        call(|| self.inner().set_len(len), Clone::clone)
    }

    fn punch_hole<'a>(&'a self, position: u64, len: u64) -> BoxFuture<'a, io::Result<()>> {
        call(|| self.inner().punch_hole(position, len), Clone::clone)
    }

    fn occupied_bytes<'a>(&'a self) -> BoxFuture<'a, io::Result<u64>> {
        call(|| self.inner().occupied_bytes(), Clone::clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_raft::{
        env::{Env, TaskSet},
        testing::disk::{SimDisk, SimLimits},
    };

    #[tokio::test]
    async fn accesses_are_counted_and_the_content_of_files_is_not_counted_as_memory() {
        let accesses = Arc::new(Accesses::default());
        let simulated = SimDisk::new(Env::simulated(1, 0, TaskSet::default()), SimLimits::instant());
        let disk = Metered::<dyn Disk>::new(simulated, accesses.clone());

        let counted = allocation_counter::measure(|| {
            let work = async {
                assert!(disk.open("file", false).await.is_err());
                let file = disk.open("file", true).await.unwrap();
                file.write_at(0, &[vec![7; 5_000].into()]).await.unwrap();
                file.sync().await.unwrap();
                assert_eq!(file.read_at(0, 300).await.unwrap(), vec![7; 300]);
                assert_eq!(disk.list("").await.unwrap(), ["file"]);
            };
            work.now_or_never().unwrap();
        });

        assert_eq!(counted.bytes_current, 0);
        let Accesses { read_bytes, written_bytes, syncs } = &*accesses;
        assert_eq!([read_bytes, written_bytes, syncs].map(|count| count.load(Relaxed)), [300, 5_000, 1]);
    }
}
