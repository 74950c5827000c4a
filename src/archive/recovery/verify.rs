//! Checks the manifests and packs that this node has saved. It still has their contents, so after a loss its next round
//! saves everything again.

use super::tails;
use crate::{Bucket, BucketError, format::names::Folder, store::Listed};
use highwater_protocol::types::{TopicId, TopicPartition};
use std::collections::BTreeSet;

/// Checks that they are listed with their sizes.
pub(super) async fn check_presence(bucket: &Bucket, cluster: u64) -> Result<(), BucketError> {
    let mut missing: BTreeSet<_> =
        bucket.findings().saved().into_iter().map(|saved| (saved.name, saved.bytes)).collect();
    for folder in [Folder::Manifests, Folder::Packs].map(|folder| folder.of(cluster)) {
        if missing.iter().any(|(name, _)| name.starts_with(&folder)) {
            bucket.for_each(&folder, |Listed { name, bytes }| _ = missing.remove(&(name, bytes))).await?;
        }
    }
    if let Some((name, _)) = missing.pop_first() {
        save_again(bucket, &BucketError::Missing(name));
    }
    Ok(())
}

/// Reads them completely.
pub(crate) async fn verify_saved(bucket: &Bucket) -> Result<(), BucketError> {
    let bound = |byte, partition| TopicPartition { topic: TopicId([byte; 16]), partition };
    for saved in bucket.findings().saved() {
        let result = match saved.name.contains("/packs/") {
            true => tails::read(bucket, &saved, bound(0, 0)..=bound(u8::MAX, u32::MAX)).await.map(drop),
            false => bucket.get_footer(&saved.name, saved.bytes).await.map(drop),
        };
        // Later rounds may have replaced it.
        if let Some(error) = result.err().filter(|_| bucket.findings().saved().contains(&saved)) {
            if !error.is_transient() {
                save_again(bucket, &error);
            }
            return Err(error);
        }
    }
    Ok(())
}

fn save_again(bucket: &Bucket, error: &BucketError) {
    tracing::warn!(%error, "saving this node's recovery point again");
    bucket.findings().set_saved(0, Vec::new());
}
