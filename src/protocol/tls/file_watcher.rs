//! Detection of changes to certificate files, so that client listeners and connections between nodes can reload them.

use std::{path::PathBuf, time::Duration};
use tokio::sync::watch;

/// The interval between checks of the files.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same for files that can revoke a certificate. Two checks must fit into the second that a revocation may take.
const REVOCATION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Watcher that polls files and compares them with the contents currently in use.
#[derive(Clone)]
#[doc(hidden)]
pub struct FileWatcher {
    files: Vec<PathBuf>,
    contents_in_use: Vec<Vec<u8>>,
    interval: Duration,
    reloads: watch::Receiver<()>,
}

impl FileWatcher {
    /// Creates a watcher and reads the files immediately. Otherwise a change made before the watching task first runs
    /// would be mistaken for the contents in use.
    pub fn new(files: Vec<PathBuf>) -> Self {
        let contents_in_use = files.iter().map(|file| std::fs::read(file).unwrap_or_default()).collect();
        Self { files, contents_in_use, interval: POLL_INTERVAL, reloads: watch::channel(()).1 }
    }

    /// Also reports a change for each request to reload the files, at once and whatever they contain.
    #[must_use]
    pub fn with_reloads(self, reloads: watch::Receiver<()>) -> Self {
        Self { reloads, ..self }
    }

    /// Checks more often if the files can revoke a certificate.
    #[must_use]
    pub fn with_revocations(self, can_revoke: bool) -> Self {
        if can_revoke { Self { interval: REVOCATION_POLL_INTERVAL, ..self } } else { self }
    }

    /// Whether there is no file to watch.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Waits until the files have new contents, which count as in use from then on. Cancel-safe; never resolves without
    /// files.
    pub async fn changed(&mut self) {
        if self.is_empty() {
            return std::future::pending().await;
        }
        let mut previous = self.contents_in_use.clone();
        loop {
            let is_requested = tokio::select! {
                biased;
                Ok(()) = self.reloads.changed() => true,
                () = tokio::time::sleep(self.interval) => false,
            };
            let current = read_files(&self.files).await;
            // Certificate and key are written one after the other, so a change counts only once two consecutive reads
            // agree.
            if is_requested || (current == previous && current != self.contents_in_use) {
                self.contents_in_use = current;
                return;
            }
            previous = current;
        }
    }
}

/// Reads the files, on another thread because a network file system may stall. An unreadable file counts as empty.
async fn read_files(files: &[PathBuf]) -> Vec<Vec<u8>> {
    let mut contents = Vec::new();
    for file in files {
        contents.push(tokio::fs::read(file).await.unwrap_or_default());
    }
    contents
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{cell::RefCell, fs};

    #[tokio::test(start_paused = true)]
    async fn tls_file_watcher_reports_one_change_after_both_certificate_and_key_are_rewritten() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["node-1.pem", "node-1.key"].map(|name| directory.path().join(name));
        let write = |certificate: &str, key: &str| {
            fs::write(&files[0], certificate).unwrap();
            fs::write(&files[1], key).unwrap();
        };
        write("a", "a");

        let reloads = RefCell::new(Vec::new());
        let mut watcher = FileWatcher::new(files.to_vec());
        let watching = async {
            loop {
                watcher.changed().await;
                reloads.borrow_mut().push(files.each_ref().map(|file| fs::read_to_string(file).unwrap()));
            }
        };

        let writing = async {
            // Writes happen halfway between two checks: the files are read on another thread, which would race with a
            // simultaneous write.
            tokio::time::sleep(POLL_INTERVAL / 2).await;
            for (certificate, key) in [("a", "a"), ("b", "a"), ("b", "b")] {
                tokio::time::sleep(POLL_INTERVAL).await;
                write(certificate, key);
            }
            tokio::time::sleep(POLL_INTERVAL * 9).await;
        };

        tokio::select! {
            () = watching => unreachable!("the watch loop never returns"),
            () = writing => {}
        }
        assert_eq!(*reloads.borrow(), [["b", "b"]]);
    }
}
