//! The file of `serve --audit-log`. A thread appends to it, so that a slow disk blocks no request. It opens the file
//! anew for each batch of lines, so the file can be rotated by renaming it.

use super::logs::json_line;
use anyhow::Context as _;
use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
};

/// Most lines that wait for the file. A line has a few KiB at most.
const QUEUED_LINES_MAX: usize = 4_096;

/// A writer that treats each write as one line. Lines that cannot be written are counted, and their number is logged
/// once the file is writable again.
#[derive(Clone)]
pub(super) struct AuditFile {
    lines: SyncSender<Vec<u8>>,
    dropped: Arc<AtomicU64>,
}

impl AuditFile {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        open_for_append(path).with_context(|| format!("failed to open the audit log {}", path.display()))?;

        let (lines, queued) = sync_channel(QUEUED_LINES_MAX);
        let file = Self { lines, dropped: Arc::default() };
        let (path, dropped) = (path.to_owned(), file.dropped.clone());
        std::thread::Builder::new().name("audit-log".into()).spawn(move || append_lines(&path, &queued, &dropped))?;
        Ok(file)
    }
}

impl Write for AuditFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.lines.try_send(line.to_vec()).is_err() {
            self.dropped.fetch_add(1, Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o600).open(path)
}

fn append_lines(path: &Path, queued: &Receiver<Vec<u8>>, dropped: &AtomicU64) {
    let mut is_failing = false;
    while let Ok(first) = queued.recv() {
        let lines: Vec<_> = [first].into_iter().chain(queued.try_iter().take(QUEUED_LINES_MAX)).collect();
        let lost = dropped.swap(0, Relaxed);
        // The notice begins with a line feed, because the previous line may have been written only in part.
        let notice = || format!("\n{}\n", json_line(tracing::Level::WARN, &format!("{lost} audit events dropped")));
        let bytes = [if lost == 0 { Vec::new() } else { notice().into_bytes() }, lines.concat()].concat();

        let written = open_for_append(path).and_then(|mut file| file.write_all(&bytes));
        if let Err(error) = &written {
            dropped.fetch_add(lost + lines.len() as u64, Relaxed);
            if !is_failing {
                tracing::error!(path = %path.display(), %error, "failed to write the audit log; its events are lost");
            }
        }
        is_failing = written.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_lines_that_could_not_be_written_are_counted_in_the_next_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/audit.log");
        let dropped = Arc::<AtomicU64>::default();
        let write = |lines: &[&str]| {
            let (sender, queued) = sync_channel(1);
            let mut file = AuditFile { lines: sender, dropped: dropped.clone() };
            lines.iter().for_each(|line| file.write_all(line.as_bytes()).unwrap());
            drop(file);
            append_lines(&path, &queued, &dropped);
        };

        write(&["no directory\n", "no room in the queue\n"]);
        std::fs::create_dir(dir.path().join("logs")).unwrap();
        write(&["written\n"]);

        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("2 audit events dropped") && text.ends_with("}\nwritten\n"), "{text}");
    }
}
