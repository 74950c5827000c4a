//! Gives restored dead letters the new name of the topic in which they failed. Every command finds a queue's letters by
//! that name, and replays them to it.

use super::BackupError;
use bytes::Bytes;
use highwater_protocol::{
    batch::{self, Batch, Builder, Compression, RecordHeader},
    limits,
    types::{
        DEAD_LETTER_HEADER_PREFIX, KAFKA_DEAD_LETTER_HEADER_PREFIX, TopicName, roles::TopicRole,
        security::DerivedTopic, settings::TopicSettings,
    },
};
use std::{collections::BTreeMap, error::Error, path::Path};

/// The renaming of the letters in one dead-letter topic.
#[derive(Clone, Debug)]
pub struct LetterRenaming {
    /// The dead-letter topic's name before and after the restore.
    topic: (TopicName, TopicName),
    /// The new names of all topics that are restored together.
    names: BTreeMap<TopicName, TopicName>,
}

impl LetterRenaming {
    /// Returns `None` unless `topic` is a dead-letter topic that `names` renames.
    pub fn new(
        topic: &TopicName,
        settings: &(impl TopicSettings + ?Sized),
        names: &BTreeMap<TopicName, TopicName>,
    ) -> Option<Self> {
        let new = names
            .get(topic)
            .filter(|new| *new != topic && TopicRole::of(topic.as_str(), settings) == TopicRole::DeadLetters)?;
        Some(Self { topic: (topic.clone(), new.clone()), names: names.clone() })
    }

    /// Renames the letters in whole batches of the file at `path`. Offsets stay as they are.
    pub(super) fn apply(&self, batches: Bytes, path: &Path) -> Result<Bytes, BackupError> {
        let mut renamed = Vec::with_capacity(batches.len());
        for batch in batch::split_trusted(batches) {
            let parts = batch.map_err(Box::from).and_then(|batch| self.rename_batch(&batch));
            let problem = |error| format!("has dead letters that cannot be moved to {}: {error}", self.topic.1);
            for part in parts.map_err(|error| BackupError::damaged(path, problem(error)))? {
                renamed.extend_from_slice(part.bytes());
            }
        }
        Ok(renamed.into())
    }

    /// Renames the letters in one batch. A batch that changes is split at its gaps, so that the offsets stay.
    pub fn rename_batch(&self, batch: &Batch) -> Result<Vec<Batch>, Box<dyn Error>> {
        // Queues write no transactions, and a rebuilt batch would leave its own.
        if batch.header().is_control() || batch.header().is_transactional() {
            return Ok(vec![batch.clone()]);
        }

        let mut records = batch.records().collect::<Result<Vec<_>, _>>()?;
        let mut is_changed = false;
        for record in &mut records {
            is_changed |= self.rename_origin(&mut record.headers).is_some();
        }
        if !is_changed {
            return Ok(vec![batch.clone()]);
        }

        let compression = batch.header().compression().unwrap_or(Compression::Zstd);
        let mut renamed = Vec::new();
        for run in records.chunk_by(|earlier, later| earlier.offset + 1 == later.offset) {
            let mut builder = Builder::for_copies(compression, Some(limits::LARGE_BATCH_BYTES_MAX));
            for record in run {
                builder.push(record.timestamp, record.key.as_deref(), record.value.as_deref(), &record.headers)?;
            }
            let (prefix, rest) = batch::patch_offset_and_epoch(builder.build()?.bytes(), run[0].offset, 0);
            renamed.push(Batch::trusted([prefix, rest].concat().into())?);
        }
        Ok(renamed)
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
            // The dead-letter topic is restored by itself, as that of another topic.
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
