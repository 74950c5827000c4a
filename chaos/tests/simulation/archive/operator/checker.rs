//! Knows where each record has intact copies. It reads the bucket's bytes, and trusts no manifest.

use crate::archive::*;
use std::collections::BTreeSet;

/// The number of the record at each offset.
pub(super) type Log = BTreeMap<u64, u64>;

#[derive(Default)]
pub(super) struct Checker {
    /// All keys that were ever used, as a key file.
    pub(super) keys: String,
    /// When each record was acknowledged, by its number.
    pub(super) acknowledged_ms: Vec<u64>,
    /// The records that have had a copy in the bucket.
    pub(super) archived: BTreeSet<u64>,
    /// The records that the operator has deleted, damaged or given up.
    pub(super) forfeited: BTreeSet<u64>,
    pub(super) has_damaged_objects: bool,
    /// The records in each object and pack that has been read.
    contents: BTreeMap<String, Vec<u64>>,
}

impl Checker {
    pub(super) fn forfeit_object(&mut self, name: &str) {
        self.has_damaged_objects = true;
        self.forfeited.extend(self.contents.remove(name).into_iter().flatten());
    }

    /// Checks that no record has lost its last copy in the bucket.
    pub(super) fn check_bucket(&mut self, bucket: &SimBucket) -> Result<()> {
        // A pack counts once its round has a manifest. Both names have the writer and the round.
        let has_manifest = |pack: &str| {
            let round = &pack.rsplit('/').next().unwrap()[..33];
            bucket.objects(round).keys().any(|name| name.contains("/manifests/"))
        };

        let mut present = BTreeSet::new();
        for (name, bytes) in bucket.objects(RECORDS).into_iter().chain(bucket.objects("/packs/")) {
            let numbers = self.contents.entry(name.clone()).or_insert_with(|| {
                let blocks = bucket::intact_blocks(&name, &bytes, &self.keys).unwrap_or_default();
                let values = blocks.iter().flat_map(|block| block.windows(12)).filter(|text| &text[5..] == b" xxxxxx");
                values.filter_map(|text| str::from_utf8(&text[..5]).ok()?.parse().ok()).collect()
            });
            present.extend(numbers.iter().copied());
            if name.contains(RECORDS) || has_manifest(&name) {
                self.archived.extend(numbers.iter().copied());
            }
        }

        let lost: Vec<_> = self.archived.difference(&present).filter(|lost| !self.forfeited.contains(lost)).collect();
        ensure!(lost.is_empty(), "the bucket has lost its last copy of these records: {lost:?}");
        Ok(())
    }

    /// Checks that a reader has found each of the `expected` records at its offset.
    pub(super) fn check_log(&self, expected: &Log, found: &Log) -> Result<()> {
        let is_wrong = |(offset, number): &(&u64, &u64)| {
            found.get(offset).map_or(!self.forfeited.contains(number), |found| found != *number)
        };
        let wrong: Vec<_> = expected.iter().filter(is_wrong).map(|(offset, _)| offset).collect();
        ensure!(wrong.is_empty(), "these offsets lack their records: {wrong:?}");
        Ok(())
    }

    /// Returns the records that were acknowledged before a time.
    pub(super) fn before(&self, log: &Log, time_ms: u64) -> Log {
        let mut earlier = log.clone();
        earlier.retain(|_, number| self.acknowledged_ms[usize::try_from(*number).unwrap()] < time_ms);
        earlier
    }
}
