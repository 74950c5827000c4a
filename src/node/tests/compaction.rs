//! Tests of compaction on whole nodes: what remains, on which replicas, and that disks are freed.

use super::{reassignments::execute, *};
use highwater_broker::controller::machine::AlterTopic;
use highwater_raft::disk::Disk as _;

/// A record's offset, key and value.
type Row = (u64, String, Option<String>);

const DISK_BYTES: u64 = 64 << 20;
/// Settings under which every check compacts whatever is new.
const EAGER: [(&str, &str); 2] = [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1")];

/// A cluster with one partition, and everything that was written to it.
struct Fixture {
    world: World,
    partition: TopicPartition,
    written: Vec<Row>,
}

impl Fixture {
    async fn new(nodes: u16, seed: u64, settings: &[(&str, &str)]) -> Self {
        Self::with_memory(nodes, seed, settings, highwater_protocol::limits::COMPACTION_BYTES_DEFAULT).await
    }

    async fn with_memory(nodes: u16, seed: u64, settings: &[(&str, &str)], compaction_bytes: u64) -> Self {
        let mut world = World::stopped(nodes, seed, |config| {
            config.cluster.home_groups = 1;
            config.log.wal_file_bytes = 256 << 10;
            config.log.segment_bytes = 128 << 10;
            config.retention.check_ms = 1_000;
            config.retention.compaction_bytes = compaction_bytes;
        });
        for n in 0..world.servers.len() {
            let limits = SimLimits { bytes: DISK_BYTES, ..SimLimits::default() };
            world.servers[n].disk = SimDisk::new(world.servers[n].env.clone(), limits);
            world.start(n).await;
        }
        for node in world.running_nodes() {
            within_secs(30, node.serving()).await;
        }

        let topic = world.create_topic("alpha", 1, u32::from(nodes.min(3))).await;
        let fixture = Self { world, partition: TopicPartition { topic, partition: 0 }, written: Vec::new() };
        fixture.set(settings).await;
        fixture
    }

    async fn set(&self, settings: &[(&str, &str)]) {
        let settings = settings.iter().map(|(name, value)| ((*name).into(), Some((*value).into()))).collect();
        let alter = AlterTopic { name: "alpha".parse().unwrap(), partitions: 0, settings, avoid: Default::default() };
        execute(&self.world, Command::AlterTopic(alter)).await;
    }

    /// Appends one batch. A record's timestamp is its offset.
    async fn write(&mut self, records: impl IntoIterator<Item = (String, Option<String>)>) {
        let mut builder = BatchBuilder::new(Compression::None);
        let first = self.written.len() as u64;
        for (offset, (key, value)) in (first..).zip(records) {
            builder.push(offset.cast_signed(), Some(key.as_bytes()), value.as_deref().map(str::as_bytes), &[]).unwrap();
            self.written.push((offset, key, value));
        }

        let (slot, response) = ReplySlot::channel();
        let (batches, permit) = (vec![builder.build().unwrap()], BytePermit::for_internal_request());
        self.leader().await.produce(Produce { ack: AckLevel::Quorum, batches, permit, slot });
        assert_eq!(within_secs(20, response).await.unwrap().base_offset, Some(first));
    }

    /// Writes `KEY=VALUE` items, and tombstones for items without a value.
    async fn write_items(&mut self, items: &str) {
        let record = |item: &str| (item[..1].to_owned(), item.get(2..).map(str::to_owned));
        self.write(items.split(' ').map(record)).await;
    }

    /// Writes `batches` of 32 values of 1 KiB, in turn to each of `keys` keys.
    async fn fill(&mut self, batches: usize, keys: usize) {
        for _ in 0..batches {
            let first = self.written.len();
            self.write((first..first + 32).map(|n| (format!("k{}", n % keys), Some(format!("{n:08}").repeat(128)))))
                .await;
        }
    }

    async fn leader(&self) -> Handle {
        self.world.wait_for_leader(self.partition).await.1
    }

    fn replicas(&self) -> Vec<Handle> {
        self.world.running_nodes().filter_map(|node| node.partitions().find(self.partition)).collect()
    }

    /// Returns the latest record of each key, except for tombstones.
    fn latest(&self) -> Vec<Row> {
        let mut latest = BTreeMap::new();
        latest.extend(self.written.iter().map(|row| (&row.1, row)));
        let mut rows: Vec<_> = latest.into_values().filter(|row| row.2.is_some()).cloned().collect();
        rows.sort();
        rows
    }

    /// Waits until each of `replicas` replicas serves exactly the latest values.
    async fn assert_converges(&self, replicas: usize) {
        let expected = Some(self.latest());
        let mut found = Vec::new();
        for _ in 0..120 {
            found.clear();
            for handle in self.replicas() {
                found.push(rows(&handle).await);
            }
            if found.len() == replicas && found.iter().all(|rows| *rows == expected) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        let offsets =
            |rows: &Option<Vec<Row>>| rows.as_ref().map(|rows| rows.iter().map(|it| it.0).collect::<Vec<_>>());
        panic!("expected {:?}, found {:?}", offsets(&expected), found.iter().map(offsets).collect::<Vec<_>>());
    }

    /// Returns the leader's records as `OFFSET:KEY=VALUE`, after this many seconds.
    async fn items_after(&self, seconds: u64) -> String {
        tokio::time::sleep(secs(seconds)).await;
        let item =
            |(offset, key, value): Row| format!("{offset}:{key}{}", value.map_or(String::new(), |it| format!("={it}")));
        rows(&self.leader().await).await.unwrap().into_iter().map(item).collect::<Vec<_>>().join(" ")
    }

    fn segment_bytes(&self, n: usize) -> u64 {
        let directory = format!("groups/{:016x}-", highwater_protocol::limits::PARTITION_GROUP_MIN);
        segment_files::bytes(&self.world.servers[n].disk, &directory)
    }
}

/// Reads all records of a replica; `None` if a read fails.
async fn rows(handle: &Handle) -> Option<Vec<Row>> {
    let text = |bytes: bytes::Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    let mut rows = Vec::new();
    let mut offset = handle.watermarks().log_start;
    loop {
        let batches = match handle.read(offset, 1 << 20) {
            ReadResult::Cached(batches) => batches,
            ReadResult::FromDisk(batches) => batches.await.ok()?,
            ReadResult::Empty => return Some(rows),
            ReadResult::Rejected(_) => return None,
        };
        for served in batches {
            let batch = Batch::parse_stored([&served.prefix[..], &served.rest[..]].concat().into()).unwrap();
            for record in batch.records().map(Result::unwrap).filter(|record| record.offset >= offset) {
                assert_eq!(record.timestamp, record.offset.cast_signed());
                rows.push((record.offset, text(record.key.unwrap()), record.value.map(text)));
            }
            offset = served.end_offset;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn compaction_keeps_the_latest_record_of_each_key_and_tombstones_for_their_retention() {
    run_local(async {
        let mut fixture = Fixture::new(1, 1, &[("retention.ms", "60000"), ("delete.retention.ms", "20000")]).await;
        fixture.write_items("a=1 b=1 a=2 c=1").await;
        fixture.write_items("b d=1 d=2").await;
        assert_eq!(fixture.items_after(30).await, "0:a=1 1:b=1 2:a=2 3:c=1 4:b 5:d=1 6:d=2");

        // The tombstone's retention counts from its compaction.
        fixture.set(&EAGER).await;
        assert_eq!(fixture.items_after(15).await, "2:a=2 3:c=1 4:b 6:d=2");
        assert_eq!(fixture.items_after(10).await, "2:a=2 3:c=1 6:d=2");

        fixture.write_items("c").await;
        assert_eq!(fixture.items_after(90).await, "2:a=2 6:d=2 7:c", "the last record stays, and nothing expires");

        let leader = fixture.leader().await;
        assert_eq!((leader.watermarks().log_start, leader.watermarks().high_watermark), (0, 8));
        assert_eq!(leader.first_record_at(3).await, Ok(Some((6, 6))));
        assert_eq!(leader.first_record_at(8).await, Ok(None));
        assert_eq!(leader.record_with_max_timestamp().await, Ok(Some((7, 7))));
        assert!(fixture.world.node(0).metrics().contains("highwater_compaction_removed_records_total 5\n"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn compaction_waits_for_the_minimum_lag_and_no_longer_than_the_maximum() {
    run_local(async {
        let lags =
            [("cleanup.policy", "compact"), ("min.compaction.lag.ms", "10000"), ("max.compaction.lag.ms", "20000")];
        let mut fixture = Fixture::new(1, 2, &lags).await;
        fixture.write_items("a=1 a=2").await;
        assert_eq!(fixture.items_after(15).await, "0:a=1 1:a=2");
        fixture.write_items("a=3 a=4").await;
        assert_eq!(fixture.items_after(8).await, "1:a=2 2:a=3 3:a=4");
        assert_eq!(fixture.items_after(15).await, "3:a=4");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn compaction_starts_at_the_dirty_ratio() {
    run_local(async {
        let mut fixture = Fixture::new(1, 3, &[("cleanup.policy", "compact"), ("kafka.segment.bytes", "1000")]).await;
        // The last batch is the head.
        fixture.fill(5, 128).await;
        tokio::time::sleep(secs(3)).await;
        fixture.fill(2, 128).await;
        tokio::time::sleep(secs(10)).await;
        assert_eq!(fixture.leader().await.compacted_end(), 128, "a third of the log is dirty");

        fixture.set(&[("min.cleanable.dirty.ratio", "0.3")]).await;
        tokio::time::sleep(secs(3)).await;
        assert_eq!(fixture.leader().await.compacted_end(), 192);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn large_records_leave_the_head_although_many_small_ones_follow() {
    run_local(async {
        let mut fixture = Fixture::new(1, 3, &[("cleanup.policy", "compact"), ("kafka.segment.bytes", "200000")]).await;
        for _ in 0..20 {
            fixture.write([("large".to_owned(), Some("v".repeat(100_000)))].into_iter()).await;
        }
        for _ in 0..20 {
            fixture.write((0..100).map(|_| ("small".to_owned(), Some("v".to_owned())))).await;
        }
        tokio::time::sleep(secs(30)).await;
        assert!((15..=600).contains(&fixture.leader().await.compacted_end()));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retention_by_age_and_size_also_deletes_compacted_records() {
    run_local(async {
        let mut fixture =
            Fixture::new(1, 4, &[("cleanup.policy", "compact,delete"), EAGER[1], ("retention.ms", "20000")]).await;
        fixture.write_items("a=1 b=1 a=2").await;
        tokio::time::sleep(secs(10)).await;
        fixture.write_items("c=1 c=2").await;
        assert_eq!(fixture.items_after(5).await, "1:b=1 2:a=2 4:c=2");
        assert_eq!(fixture.leader().await.watermarks().log_start, 0, "a gap does not move the log start");
        assert_eq!(fixture.items_after(10).await, "4:c=2");
        assert_eq!(fixture.items_after(10).await, "");

        // Superseded records do not count.
        fixture.set(&[("retention.ms", "-1")]).await;
        fixture.fill(48, 1_200).await;
        tokio::time::sleep(secs(5)).await;
        fixture.set(&[("retention.bytes", "1300000")]).await;
        tokio::time::sleep(secs(5)).await;
        assert_eq!(rows(&fixture.leader().await).await.unwrap().len(), 1_200);

        fixture.set(&[("retention.bytes", "300000")]).await;
        tokio::time::sleep(secs(5)).await;
        let kept = rows(&fixture.leader().await).await.unwrap().len();
        assert!((290..850).contains(&kept), "{kept}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn deleted_key_stays_deleted_on_replicas_that_were_away_wiped_or_moved() {
    run_local(async {
        let mut fixture = Fixture::new(4, 5, &[EAGER[0], EAGER[1], ("delete.retention.ms", "2000")]).await;
        super::reassignments::reassign(&fixture.world, &[1, 2, 3]).await;
        super::reassignments::wait_for_target(&fixture.world, &[1, 2, 3]).await;
        fixture.write_items("x=1 y=1").await;
        fixture.fill(8, 40).await;
        fixture.assert_converges(3).await;

        fixture.world.crash(2);
        tokio::time::sleep(secs(3)).await;
        fixture.write_items("x").await;
        for _ in 0..4 {
            fixture.fill(16, 40).await;
            fixture.assert_converges(2).await;
        }
        // A leader keeps the entries that it is trying to send to a follower, here for a minute.
        let bytes = |n| fixture.segment_bytes(n);
        let freed = async {
            while bytes(0).max(bytes(1)) > 768 << 10 {
                tokio::time::sleep(secs(1)).await;
            }
        };
        within_secs(100, freed).await;

        fixture.world.start(2).await;
        fixture.assert_converges(3).await;

        super::repair::restart_with_empty_disk(&mut fixture.world, 1).await;
        tokio::time::sleep(secs(5)).await;
        super::repair::wait_until_healthy(&fixture.world).await;
        fixture.assert_converges(3).await;

        super::reassignments::reassign(&fixture.world, &[4]).await;
        super::reassignments::wait_for_target(&fixture.world, &[4]).await;
        fixture.assert_converges(1).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn damaged_chunk_is_repaired_from_a_peer() {
    run_local(async {
        let mut fixture = Fixture::new(3, 6, &EAGER).await;
        fixture.fill(12, 300).await;
        fixture.assert_converges(3).await;

        // Moves the chunk to a sealed segment.
        fixture.set(&[("cleanup.policy", "delete")]).await;
        for n in 0..24 {
            fixture.write([(format!("large{n}"), Some("x".repeat(32 << 10)))]).await;
        }
        tokio::time::sleep(secs(3)).await;

        fixture.world.crash(2);
        segment_files::damage(&fixture.world.servers[2].disk, &"00000300".repeat(128));
        fixture.world.start(2).await;
        fixture.assert_converges(3).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn rounds_with_more_keys_than_fit_in_memory_survive_a_power_loss_after_each_chunk() {
    run_local(async {
        let mut fixture = Fixture::with_memory(3, 7, &[("delete.retention.ms", "0")], 16 << 10).await;
        fixture.fill(40, 700).await;
        fixture.write((0..700).step_by(9).map(|n| (format!("k{n}"), None))).await;
        fixture.write_items("z=1").await;
        fixture.set(&EAGER).await;

        for _ in 0..4 {
            let leader = fixture.leader().await;
            let chunks = async || leader.inspect(|machine| machine.compaction().next_sequence()).await.unwrap();
            let before = chunks().await;
            let next_chunk = async {
                while chunks().await == before {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            within_secs(20, next_chunk).await;
            (0..3).for_each(|n| fixture.world.crash(n));
            for n in 0..3 {
                fixture.world.start(n).await;
            }

            let mut state = BTreeMap::new();
            state.extend(rows(&fixture.leader().await).await.unwrap().into_iter().map(|row| (row.1.clone(), row)));
            let mut state: Vec<_> = state.into_values().filter(|row| row.2.is_some()).collect();
            state.sort();
            assert!(state == fixture.latest(), "a reader would get other values than the latest");
        }
        fixture.assert_converges(3).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn compaction_waits_while_the_disk_is_full() {
    run_local(async {
        let mut fixture = Fixture::new(1, 8, &[]).await;
        fixture.write_items("a=1 a=2").await;

        let disk = fixture.world.servers[0].disk.clone();
        let ballast = disk.open("ballast", true).await.unwrap();
        ballast.set_len(disk.free_bytes().unwrap() - (768 << 10)).await.unwrap();
        tokio::time::sleep(secs(3)).await;
        fixture.set(&EAGER).await;
        assert_eq!(fixture.items_after(5).await, "0:a=1 1:a=2");

        ballast.set_len(0).await.unwrap();
        assert_eq!(fixture.items_after(5).await, "1:a=2");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retention_by_size_does_not_take_one_large_record_for_the_size_of_all() {
    run_local(async {
        let mut fixture = Fixture::new(1, 9, &[("cleanup.policy", "compact,delete"), EAGER[1]]).await;
        fixture.fill(40, 1).await;
        fixture.assert_converges(1).await;

        fixture.set(&[("cleanup.policy", "delete")]).await;
        fixture.write([("large".into(), Some("x".repeat(200_000)))]).await;
        for _ in 0..8 {
            fixture.write(vec![("small".into(), None); 500]).await;
        }
        assert_eq!(fixture.leader().await.compacted_offset_within(290_000).await, Ok(0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn neither_tombstones_nor_a_minimum_lag_cause_a_round_at_every_check() {
    run_local(async {
        let short_retention = [("max.compaction.lag.ms", "3600000"), ("delete.retention.ms", "1")];
        let equal_lags = [("max.compaction.lag.ms", "10000"), ("min.compaction.lag.ms", "10000")];
        for settings in [short_retention, equal_lags] {
            let mut fixture = Fixture::new(1, 10, &EAGER).await;
            fixture.fill(2, 64).await;
            fixture.write_items("x y").await;
            tokio::time::sleep(secs(2)).await;
            fixture.set(&settings).await;

            let leader = fixture.leader().await;
            let rounds = async || leader.inspect(|machine| machine.compaction().next_sequence()).await.unwrap();
            let before = rounds().await;
            for _ in 0..30 {
                fixture.write_items("z").await;
                tokio::time::sleep(secs(1)).await;
            }
            assert!(rounds().await - before <= 4, "{settings:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn checks_of_an_idle_partition_with_dirty_records_read_nothing() {
    run_local(async {
        let mut fixture = Fixture::new(1, 77, &[("cleanup.policy", "compact")]).await;
        fixture.fill(20, 8).await;
        // After a restart, no cache has the records.
        fixture.world.crash(0);
        fixture.world.start(0).await;
        tokio::time::sleep(secs(10)).await;

        let disk = fixture.world.servers[0].disk.clone();
        let bytes_read = disk.bytes_read();
        tokio::time::sleep(secs(10)).await;
        assert_eq!((disk.bytes_read(), fixture.leader().await.compacted_end()), (bytes_read, 0));
    })
    .await;
}
