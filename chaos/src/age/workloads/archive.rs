//! Tiered topics, and the objects that they leave in the bucket.

use super::{
    Life,
    native::{count_records, send_all},
    topic,
};
use crate::age::cluster::BUCKET;
use anyhow::{Result, bail, ensure};
use highwater::{Admin, NewTopic, Record, TopicName, testing::bucket::bucket};
use std::time::Duration;
use tokio::time::sleep;

const HISTORY: TopicName = topic("tiered-history");
const TABLE: TopicName = topic("tiered-table");
/// The retention of [`HISTORY`]: 40 days, so that a record lasts for two generations.
const RETENTION_MS: &str = "3456000000";
/// The generations whose largest number of objects is the limit for the later ones.
const EARLY_GENERATIONS: u32 = 6;
/// What later generations may add. The number of manifests and packs depends on the time since the last sweep.
const OBJECTS_TOLERANCE: usize = 16;
/// The number of seconds that the nodes get for an eviction or a sweep.
const WAIT_SECONDS_MAX: u32 = 30;

/// A topic with retention and a compacted one, both read from the bucket, and topics that are deleted with their objects.
pub(super) async fn tiered_topics(mut life: Life) -> Result<()> {
    let history = tiered(HISTORY).partitions(2).setting("retention.ms", RETENTION_MS);
    let client = life.create_topics([history, tiered(TABLE).setting("cleanup.policy", "compact")]).await?;
    let admin = client.admin();
    let mut early_objects_max = 0;

    while let Some(generation) = life.next().await {
        wait_for_sweep(&admin).await?;
        let objects = bucket(BUCKET).objects("").len();
        if generation.0 <= EARLY_GENERATIONS {
            early_objects_max = early_objects_max.max(objects);
        }
        ensure!(
            objects <= early_objects_max + OBJECTS_TOLERANCE,
            "the bucket has grown from {early_objects_max} to {objects} objects"
        );

        let passing: TopicName = generation.name("tiered")?;
        let writer = life.create_topics([tiered(passing.clone())]).await?;
        send_all(&writer, (0..10).map(|_| Record::new(passing.clone(), vec![7; 300]))).await?;
        send_all(&writer, (0..40).map(|n| Record::new(HISTORY, vec![7; 300]).partition(n % 2))).await?;

        let record = |key: String| Record::new(TABLE, vec![7; 200]).key(key);
        let short_lived = || (0..10).map(|n| record(generation.text(&format!("passing-{n}"))));
        send_all(&writer, (0..20).map(|n| record(format!("lasting-{n}"))).chain(short_lived())).await?;
        let mut tombstones: Vec<_> = short_lived().collect();
        tombstones.iter_mut().for_each(|record| record.value = None);
        send_all(&writer, tombstones).await?;
        writer.close();

        let written = 40 * u64::from(generation.0);
        let retained = if generation.0 == 1 { 40 } else { 80 };
        // The table may still have the tombstones and the replaced records of the last generations.
        let expectations =
            [(&passing, 10, 10..=10), (&HISTORY, written, retained..=retained), (&TABLE, written, 20..=160)];
        for (topic, written, expected) in expectations {
            wait_for_eviction(&admin, topic, written).await?;
            let stored = count_records(&client, topic).await?;
            ensure!(expected.contains(&stored), "{topic} has {stored} records instead of {expected:?}");
        }
        admin.purge_topic(&passing).await?;
    }
    Ok(())
}

fn tiered(name: TopicName) -> NewTopic {
    NewTopic::new(name).setting("remote.storage.enable", "true").setting("local.retention.ms", "0")
}

/// Waits until a topic's partitions have evicted this many offsets in total.
async fn wait_for_eviction(admin: &Admin, topic: &TopicName, offsets: u64) -> Result<()> {
    for _ in 0..WAIT_SECONDS_MAX {
        let partitions = admin.describe_archive(topic).await?.partitions;
        if partitions.iter().map(|partition| partition.local_start).sum::<u64>() >= offsets {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    bail!("{topic} has not evicted {offsets} offsets: {:?}", admin.describe_archive(topic).await?)
}

/// Waits until the bucket has no other objects with records than those of the lasting topics.
async fn wait_for_sweep(admin: &Admin) -> Result<()> {
    for _ in 0..WAIT_SECONDS_MAX {
        let mut listed = 0;
        for topic in [HISTORY, TABLE] {
            listed += admin.describe_archive(&topic).await?.partitions.iter().map(|it| it.objects).sum::<u64>();
        }
        if bucket(BUCKET).objects("/topics/").len() as u64 == listed {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    bail!("the bucket has other objects than the partitions list: {:?}", bucket(BUCKET).objects("/topics/").keys())
}
