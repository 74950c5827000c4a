//! Gives restored dead letters the new name of the topic in which they failed. Every command finds a queue's letters by
//! that name, and replays them to it.

use super::{BackupError, manifest::SavedTopic};
use bytes::Bytes;
use highwater_protocol::{
    batch::{self, Batch, Builder, Compression, RecordHeader},
    limits,
    types::{
        DEAD_LETTER_HEADER_PREFIX, KAFKA_DEAD_LETTER_HEADER_PREFIX, TopicName, roles::TopicRole, security::DerivedTopic,
    },
};
use std::{collections::BTreeMap, error::Error, path::Path};

/// The renaming of the letters in one dead-letter topic.
pub(super) struct LetterRenaming {
    /// The dead-letter topic's name in the backup, and after the restore.
    topic: (TopicName, TopicName),
    /// The new names of all topics of the backup.
    names: BTreeMap<TopicName, TopicName>,
}

impl LetterRenaming {
    /// Returns `None` unless `saved` is a dead-letter topic that `names` renames.
    pub(super) fn new(saved: &SavedTopic, names: &BTreeMap<TopicName, TopicName>) -> Option<Self> {
        let topic = &saved.name;
        let new = names
            .get(topic)
            .filter(|new| *new != topic && TopicRole::of(topic.as_str(), &saved.settings) == TopicRole::DeadLetters)?;
        Some(Self { topic: (topic.clone(), new.clone()), names: names.clone() })
    }

    /// Renames the letters in whole batches of the file at `path`. Offsets stay as they are.
    pub(super) fn apply(&self, batches: Bytes, path: &Path) -> Result<Bytes, BackupError> {
        let mut renamed = Vec::with_capacity(batches.len());
        for batch in batch::split_trusted(batches) {
            let batch = batch.map_err(Box::from).and_then(|batch| self.rename_batch(batch));
            let problem = |error| format!("has dead letters that cannot be moved to {}: {error}", self.topic.1);
            renamed.extend_from_slice(&batch.map_err(|error| BackupError::damaged(path, problem(error)))?);
        }
        Ok(renamed.into())
    }

    fn rename_batch(&self, batch: Batch) -> Result<Bytes, Box<dyn Error>> {
        if batch.is_gap_marker() {
            return Ok(batch.into_bytes());
        }

        let compression = batch.header().compression().unwrap_or(Compression::Zstd);
        let mut builder = Builder::for_copies(compression, Some(limits::LARGE_BATCH_BYTES_MAX));
        let mut is_changed = false;
        for record in batch.records() {
            let mut record = record?;
            is_changed |= self.rename_origin(&mut record.headers).is_some();
            builder.push(record.timestamp, record.key.as_deref(), record.value.as_deref(), &record.headers)?;
        }
        if !is_changed {
            return Ok(batch.into_bytes());
        }

        let base_offset = batch.header().base_offset.unsigned_abs();
        let (prefix, rest) = batch::patch_offset_and_epoch(builder.build()?.bytes(), base_offset, 0);
        Ok([prefix, rest].concat().into())
    }

    /// Returns `None` for a letter of a topic that keeps its name.
    fn rename_origin(&self, headers: &mut [RecordHeader]) -> Option<()> {
        let value_of = |name: &str| {
            let is_wanted = |header: &&RecordHeader| header.name.strip_prefix(DEAD_LETTER_HEADER_PREFIX) == Some(name);
            str::from_utf8(headers.iter().rfind(is_wanted)?.value.as_deref()?).ok()
        };
        let origin = value_of("topic")?;
        let renamed = match self.names.get(origin) {
            Some(renamed) => renamed.as_str(),
            // The dead-letter topic has a backup of its own, and is restored as that of another topic.
            None => {
                let suffix = DerivedTopic::dead_letters_of(format_args!(".{}", value_of("group")?));
                let (old, new) = &self.topic;
                new.as_str().strip_suffix(&suffix).filter(|_| old.as_str().strip_suffix(&suffix) == Some(origin))?
            }
        };

        let renamed = Bytes::copy_from_slice(renamed.as_bytes());
        let prefixes = [DEAD_LETTER_HEADER_PREFIX, KAFKA_DEAD_LETTER_HEADER_PREFIX];
        for header in headers {
            if prefixes.iter().any(|prefix| header.name.strip_prefix(prefix) == Some("topic")) {
                header.value = Some(renamed.clone());
            }
        }
        Some(())
    }
}
