//! Backup of a topic to a directory while the topic is in use, and its restore into any cluster.
//!
//! A backup holds the topic with its schedule and its own dead-letter topics: their settings, their record batches, and
//! the positions of their consumer groups and work queues. `docs/operations/backup.md` describes the format.
//!
//! **Invariants**
//! - Positions are read before the ends of the partitions. So a record that was on its way between the topics is in at
//!   least one of them, and no position is beyond the records.
//! - A directory without a manifest is not a backup, and a topic with `restore.incomplete` serves no clients.
//! - A restore checks every byte of the backup before it changes anything.

mod capture;
mod error;
mod file;
mod keys;
mod leader;
mod letters;
mod manifest;
mod reader;
mod restore;
mod security;
mod target;
mod upload;
mod writer;

pub use error::BackupError;
pub use keys::{EncryptionKeys, InvalidKeyFile};
pub(super) use leader::Leader;
pub use letters::LetterRenaming;
pub use reader::{verify_backup, verify_encrypted_backup};
pub use restore::RestoreOptions;
pub use security::SecurityBackupSummary;

use highwater_protocol::types::TopicName;
use parking_lot::Mutex;
use serde::Serialize;

/// Number of partitions that are copied at a time.
const PARTITIONS_AT_ONCE: usize = 4;
/// Number of requests about consumer groups or work queues that are in flight at a time.
const REQUESTS_AT_ONCE: usize = 32;

/// What a backup holds, or what a restore has created from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct BackupSummary {
    /// Id of the backup: the start of its manifest's checksum.
    pub id: String,
    /// Time at which the backup began, in milliseconds since 1970.
    pub created_ms: i64,
    /// The topic, followed by its schedule and its dead-letter topics.
    pub topics: Vec<TopicSummary>,
    /// Dead-letter and retry topics that were left out: by a backup because other topics may share them, by a restore
    /// because they exist.
    pub skipped_topics: Vec<TopicName>,
    /// Queues that a restore has left out, with their topics, because the client may not use their dead-letter topics.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped_queues: Vec<(TopicName, highwater_protocol::types::GroupName)>,
    /// Tiered topics that a restore has created without tiering, because the cluster has no bucket.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub untiered_topics: Vec<TopicName>,
    /// Number of records that the backup lacks because they were deleted, usually by retention, while it was taken.
    pub deleted_records: u64,
    /// What else this backup or restore lacks, or will lose.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The parts of a cluster's state that no backup holds.
    pub omitted: Vec<String>,
}

/// One topic of a [`BackupSummary`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct TopicSummary {
    /// Name of the topic.
    pub topic: TopicName,
    /// Number of partitions.
    pub partitions: usize,
    /// Number of records.
    pub records: u64,
    /// Size of the record batches, in bytes.
    pub bytes: u64,
    /// Number of consumer groups with committed offsets.
    pub groups: usize,
    /// Number of work queues.
    pub queues: usize,
}

/// One pass over the records of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BackupStage {
    /// Records are copied from the cluster to the directory.
    Saving,
    /// The files are compared with their checksums.
    Verifying,
    /// Records are copied from the directory to the cluster.
    Restoring,
}

/// How far a backup, verification or restore has come in its current stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupProgress {
    /// The current stage.
    pub stage: BackupStage,
    /// Number of records that the stage has handled.
    pub records: u64,
    /// Number of records that the stage handles in all.
    pub records_total: u64,
    /// Size of the batches that the stage has handled, in bytes.
    pub bytes: u64,
}

type OnProgress<'a> = &'a (dyn Fn(BackupProgress) + Sync);

/// Adds up the progress of a stage's partitions, and reports each step.
struct ProgressCounter<'a> {
    progress: Mutex<BackupProgress>,
    on_progress: OnProgress<'a>,
}

impl<'a> ProgressCounter<'a> {
    fn new(stage: BackupStage, records_total: u64, on_progress: OnProgress<'a>) -> Self {
        let progress = BackupProgress { stage, records: 0, records_total, bytes: 0 };
        on_progress(progress);
        Self { progress: Mutex::new(progress), on_progress }
    }

    fn add(&self, records: u64, bytes: usize) {
        let mut progress = self.progress.lock();
        // A first batch may begin below the log start.
        progress.records = progress.records.saturating_add(records).min(progress.records_total);
        progress.bytes += bytes as u64;
        (self.on_progress)(*progress);
    }
}

/// Runs up to `limit` tasks at a time, until one fails. Returns their results in the order of the tasks.
async fn run_all<T: Send, E: Send>(
    tasks: Vec<futures_util::future::BoxFuture<'_, Result<T, E>>>,
    limit: usize,
) -> Result<Vec<T>, E> {
    use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};

    let mut results: Vec<Option<T>> = tasks.iter().map(|_| None).collect();
    let mut waiting = tasks.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < limit
            && let Some((index, task)) = waiting.next()
        {
            running.push(task.map(move |result| (index, result)).boxed());
        }
        match running.next().await {
            Some((index, result)) => results[index] = Some(result?),
            None => return Ok(results.into_iter().flatten().collect()),
        }
    }
}
