//! Certificates that nodes show each other: read again when their files change, as those of listeners are.

use std::{path::PathBuf, time::Duration};

/// The interval between checks of the files.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// Calls `take` whenever the files have changed. If it fails, the error is logged and the old certificates stay in use.
pub(super) async fn run(files: Vec<PathBuf>, take: impl Fn() -> Result<(), String>) {
    let mut used = read(&files).await;
    let mut last = used.clone();
    loop {
        tokio::time::sleep(LOOK_AGAIN).await;
        let found = read(&files).await;
        // Certificate and key are written one after the other: both are there when nothing changes any more.
        if found == last && found != used {
            match take() {
                Ok(()) => tracing::info!("the files of [tls] have changed and are used for other nodes from now on"),
                Err(error) => tracing::warn!(
                    error,
                    "the files of [tls] have changed and cannot be used for other nodes: the former ones stay in use"
                ),
            }
            used.clone_from(&found);
        }
        last = found;
    }
}

/// Reads the files, on another thread because a network folder may stall. An unreadable file counts as empty.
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
        let take = || {
            taken.borrow_mut().push(files.each_ref().map(|file| fs::read_to_string(file).unwrap()));
            Ok(())
        };
        let written = async {
            // Halfway between two looks: the files are read on another thread, which would race with a write at the same instant.
            tokio::time::sleep(LOOK_AGAIN / 2).await;
            for (certificate, key) in [("a", "a"), ("b", "a"), ("b", "b")] {
                tokio::time::sleep(LOOK_AGAIN).await;
                write(certificate, key);
            }
            tokio::time::sleep(LOOK_AGAIN * 9).await;
        };
        tokio::select! {
            () = run(files.to_vec(), take) => unreachable!("it goes on for ever"),
            () = written => {}
        }
        assert_eq!(*taken.borrow(), [["b", "b"]]);
    }
}
