//! The scrubber's part in the bucket.

use super::Blocks;
use crate::{
    BucketError, Service, bucket::if_readable, health::Reporter, inventory::Inventory, recovery::verify_saved,
};

/// The most objects of which one scrub reads a block.
const SAMPLES_MAX: u64 = 1_000;

impl Service {
    /// Checks that the objects of the partitions that this node leads are present, verifies the index and one block of
    /// each or of a random sample, and verifies the node's manifests and packs. Afterwards, the node's report names what
    /// is damaged, or could not be read.
    pub async fn scrub(&self) {
        let result = Box::pin(self.try_scrub()).await;
        let problem =
            result.err().map(|error| format!("the scrub could not verify the bucket, and will try again: {error}"));
        self.bucket().findings().set(Reporter::Scrub, problem);
        self.publish_problems();
    }

    async fn try_scrub(&self) -> Result<(), BucketError> {
        let random_below = |limit| usize::try_from(self.bucket().env().random_below(limit)).unwrap_or(usize::MAX);
        let mut samples = Vec::new();
        let mut seen = 0;
        for (handle, _) in self.led_partitions() {
            for object in Inventory::take(self, &handle, &[]).await?.listed.objects {
                seen += 1;
                if seen <= SAMPLES_MAX {
                    samples.push((handle.partition(), object));
                } else if let Some(sample) = samples.get_mut(random_below(seen)) {
                    *sample = (handle.partition(), object);
                }
            }
        }

        for (partition, object) in samples {
            if_readable(self.verify(partition, object, Blocks::One(random_below(u32::MAX.into()))).await)?;
        }
        verify_saved(self.bucket()).await
    }
}
