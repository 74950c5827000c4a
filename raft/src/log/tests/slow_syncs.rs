//! A disk whose syncs take long, however much they write.

use super::{fixture::stamp, *};

const SYNC_TIME: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn append_does_not_wait_for_a_slow_rotation_and_survives_a_power_loss_at_each_of_its_steps() {
    run_local(async {
        for count in 3..20 {
            let mut node = TestNode::new(count);
            let directory = node.open().await;
            let group = create_group(&directory, GROUP_A).await;
            node.disk.delay_syncs(SYNC_TIME);
            for index in 0..count {
                let started = crate::clock::now();
                append(&group, vec![entry(index, 1, 40_000)]).await.unwrap();
                group.note_applied(vec![stamp(index)]);
                // A flush of the recycler may have been running.
                assert!(started.elapsed() < 3 * SYNC_TIME, "append {index} took {:?}", started.elapsed());
            }

            group.append(vec![entry(count, 1, 40_000)], completion_channel().0);
            tokio::time::sleep(SYNC_TIME / 2).await;
            node.power_loss();
            assert!(node.open().await.group(GROUP_A).unwrap().last().unwrap().index >= count - 1);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wal_files_do_not_pile_up_while_syncs_are_slow() {
    run_local(async {
        for group_count in [1, 20] {
            let mut node = TestNode::new(group_count);
            node.disk = SimDisk::new(node.env.clone(), SimLimits { bytes: 4 << 30, ..SimLimits::default() });
            let directory = node.open_with(Options { wal_file_bytes: 8 << 20, ..Options::default() }).await;
            let mut groups = Vec::new();
            for number in 0..group_count {
                groups.push(create_group(&directory, GroupId(GROUP_A.0 + number)).await);
            }

            node.disk.delay_syncs(SYNC_TIME);
            let (template, batch) = (entry(0, 1, 50_000), 20 / group_count);
            for round in 0..150 {
                let indexes = || round * batch..(round + 1) * batch;
                let entries = || indexes().map(|index| Entry { index, ..template.clone() }).collect();
                futures_util::future::try_join_all(groups.iter().map(|group| append(group, entries()))).await.unwrap();
                groups.iter().for_each(|group| group.note_applied(indexes().map(stamp).collect()));
                assert!(directory.stats().wal_files <= 9, "{group_count} groups, round {round}");
            }
        }
    })
    .await;
}
