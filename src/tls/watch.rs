//! Detection of changes to certificate files, so that client listeners and connections between nodes can reload them.

use std::{path::PathBuf, time::Duration};

/// The interval between checks of the files.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// Watcher that polls files and compares them with the contents currently in use.
#[derive(Clone)]
pub(crate) struct Watch {
    files: Vec<PathBuf>,
    used: Vec<Vec<u8>>,
}

impl Watch {
    /// Creates a watcher and reads the files immediately. Otherwise a change made before the watching task first runs
    /// would be mistaken for the contents in use.
    pub(crate) fn new(files: Vec<PathBuf>) -> Self {
        let used = files.iter().map(|file| std::fs::read(file).unwrap_or_default()).collect();
        Self { files, used }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Waits until the files have new contents, which count as in use from then on. Cancel-safe; never resolves without
    /// files.
    pub(crate) async fn changed(&mut self) {
        if self.is_empty() {
            return std::future::pending().await;
        }
        let mut last = self.used.clone();
        loop {
            tokio::time::sleep(LOOK_AGAIN).await;
            let found = read(&self.files).await;
            // Certificate and key are written one after the other, so a change counts only once two consecutive reads
            // agree.
            if found == last && found != self.used {
                self.used = found;
                return;
            }
            last = found;
        }
    }
}

/// Reads the files, on another thread because a network file system may stall. An unreadable file counts as empty.
async fn read(files: &[PathBuf]) -> Vec<Vec<u8>> {
    let mut read = Vec::new();
    for file in files {
        read.push(tokio::fs::read(file).await.unwrap_or_default());
    }
    read
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{cell::RefCell, fs};

    #[tokio::test(start_paused = true)]
    async fn what_changed_is_taken_once_all_of_it_is_there() {
        let folder = tempfile::tempdir().unwrap();
        let files = ["node-1.pem", "node-1.key"].map(|name| folder.path().join(name));
        let write = |certificate: &str, key: &str| {
            fs::write(&files[0], certificate).unwrap();
            fs::write(&files[1], key).unwrap();
        };
        write("a", "a");

        let taken = RefCell::new(Vec::new());
        let mut watch = Watch::new(files.to_vec());
        let take = async {
            loop {
                watch.changed().await;
                taken.borrow_mut().push(files.each_ref().map(|file| fs::read_to_string(file).unwrap()));
            }
        };

        let written = async {
            // Writes happen halfway between two checks: the files are read on another thread, which would race with a
            // simultaneous write.
            tokio::time::sleep(LOOK_AGAIN / 2).await;
            for (certificate, key) in [("a", "a"), ("b", "a"), ("b", "b")] {
                tokio::time::sleep(LOOK_AGAIN).await;
                write(certificate, key);
            }
            tokio::time::sleep(LOOK_AGAIN * 9).await;
        };

        tokio::select! {
            () = take => unreachable!("the watch loop never returns"),
            () = written => {}
        }
        assert_eq!(*taken.borrow(), [["b", "b"]]);
    }
}
