//! What a repair discards stays on the disk for a grace period.

use super::{TestCluster, orders};
use crate::lost_records::{repair, without_caches};
use highwater_broker::partition::set_aside::records_of;
use highwater_client::{NewTopic, Record, WithoutSurvivor};
use highwater_protocol::{
    limits::PARTITION_GROUP_MIN,
    types::{NodeId, Position},
};
use highwater_raft::{GroupId, log::read_set_aside};
use std::time::Duration;
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_secs(3_600);

/// Returns the rest of each path with this prefix.
fn files(cluster: &TestCluster, node: NodeId, prefix: &str) -> Vec<String> {
    cluster.disk(node).files().into_iter().filter_map(|(path, _)| Some(path.strip_prefix(prefix)?.into())).collect()
}

#[test]
fn replica_that_a_repair_discards_stays_readable_through_a_restart_for_a_day() {
    let builder = TestCluster::builder().nodes(5).log_file_bytes(256 << 10);
    builder.run(async |cluster| {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(orders()).replication_factor(5)).await.unwrap();
        sleep(PAUSE).await;
        let fill = async || {
            for _ in 0..60 {
                client.publish(Record::new(orders(), "x".repeat(30_000))).await.unwrap();
            }
            sleep(PAUSE).await;
        };
        fill().await;
        cluster.nodes().skip(2).for_each(|node| cluster.kill(node));
        sleep(PAUSE).await;

        let plan = client.admin().plan_repair().await.unwrap();
        client.admin().repair(&plan, WithoutSurvivor::ContinueEmpty).await.unwrap();
        sleep(PAUSE).await;
        for group in &plan.groups {
            for (rank, survivor) in group.survivors.iter().enumerate() {
                let kept = files(&cluster, survivor.node, &format!("set-aside/{:016x}", group.group));
                assert_eq!(kept.len(), rank, "{}", group.name());
            }
        }

        let node = plan.groups.last().unwrap().survivors[1].node;
        let name = files(&cluster, node, "set-aside/").pop().unwrap();
        cluster.lose_power(node);
        cluster.start(node).await;
        cluster.advance_wall_clock(23 * HOUR);
        // This recycles the WAL files.
        fill().await;

        let mut offsets = Vec::new();
        let mut next_offset = 0;
        let mut visit = |entry| {
            offsets.extend(records_of(entry, &mut next_offset).unwrap().iter().map(|record| record.offset));
            Ok(())
        };
        read_set_aside(&*cluster.disk(node), &name, &mut visit).await.unwrap();
        assert_eq!(offsets, Vec::from_iter(0..60));
        assert!(!files(&cluster, node, &format!("groups/{name}")).is_empty());

        cluster.advance_wall_clock(HOUR);
        sleep(PAUSE).await;
        assert!(files(&cluster, node, "set-aside/").is_empty());
        assert!(files(&cluster, node, &format!("groups/{name}")).is_empty());
    });
}

#[test]
fn damaged_entries_that_a_repair_drops_are_kept_until_the_disk_runs_short() {
    TestCluster::builder().nodes(1).configure(without_caches).run(async |cluster| {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(orders())).await.unwrap();
        client.publish(Record::new(orders(), "this will be damaged")).await.unwrap();
        sleep(PAUSE).await;
        cluster.node(NodeId(1)).unwrap().directory().group(GroupId(PARTITION_GROUP_MIN)).unwrap().roll().await;

        let disk = cluster.disk(NodeId(1));
        for (path, _) in disk.files().into_iter().filter(|(path, _)| path.starts_with("groups/")) {
            if let Some(position) = memchr::memmem::find(&disk.content(&path).unwrap(), b"this will") {
                disk.flip_bit(&path, position as u64, 0);
            }
        }
        let mut consumer = client.consumer().assign([(orders(), 0, Position::Earliest)]).await.unwrap();
        consumer.poll(PAUSE).await.unwrap_err();
        repair(&client).await;
        sleep(PAUSE).await;

        let has_remains = |name: &String| {
            memchr::memmem::find(&disk.content(&format!("set-aside/{name}")).unwrap(), b"will be damaged").is_some()
        };
        assert!(files(&cluster, NodeId(1), "set-aside/").iter().any(has_remains));

        disk.fill_up(true);
        sleep(PAUSE).await;
        assert!(files(&cluster, NodeId(1), "set-aside/").is_empty());
    });
}
