//! Large frames, and the segments of many groups, whose writes are in progress together.

use super::{
    super::identity,
    fixture::{Fixture, checkpoint, options, stamp},
    *,
};
use crate::testing::disk::{NameChange, Step};
use futures_util::{FutureExt as _, future::try_join_all};
use tokio::time::Instant;

const ACCESS_MAX: Duration = Duration::from_millis(20);

/// Opens a directory on a disk whose writes are slow, and whose syncs take no time.
async fn open_on_slow_disk(seed: u64) -> (TestNode, Directory, Group) {
    let mut node = TestNode::new(seed);
    node.disk = SimDisk::new(node.env.clone(), SimLimits { access_max: ACCESS_MAX, ..SimLimits::instant() });
    let directory = node.open_with(large_files()).await;
    let group = create_group(&directory, GROUP_A).await;
    (node, directory, group)
}

fn large_files() -> Options {
    Options { wal_file_bytes: 12 << 20, ..options() }
}

#[tokio::test(start_paused = true)]
async fn frame_of_8_mib_waits_for_one_round_of_writes_and_one_sync() {
    run_local(async {
        let (node, _directory, group) = open_on_slow_disk(1).await;
        let (started, syncs) = (Instant::now(), node.disk.syncs());
        append(&group, (0..8).map(|index| entry(index, 1, (1 << 20) - 100)).collect()).await.unwrap();

        println!("{:?} for writes of up to {ACCESS_MAX:?}", started.elapsed());
        assert!(started.elapsed() < ACCESS_MAX * 3 / 2);
        assert_eq!(node.disk.syncs() - syncs, 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn power_loss_among_the_writes_of_a_frame_keeps_it_whole_or_discards_it() {
    run_local(async {
        let entries: Vec<_> = (0..4).map(|index| entry(index, 1, 500 << 10)).collect();
        let mut kept = 0;
        for ms in 0..24 {
            let (mut node, _directory, group) = open_on_slow_disk(ms).await;
            append(&group, entries[..1].to_vec()).await.unwrap();
            let mut flushed = Box::pin(append(&group, entries[1..].to_vec()));
            assert!((&mut flushed).now_or_never().is_none());
            let is_acknowledged = tokio::time::timeout(Duration::from_millis(ms), flushed).await.is_ok();
            if ms % 2 == 0 {
                node.power_loss()
            } else {
                node.kill()
            }

            let directory = node.open_with(large_files()).await;
            let found = directory.group(GROUP_A).unwrap().read(0, 4, usize::MAX).await.unwrap();
            assert!(found == entries || (found == entries[..1] && !is_acknowledged), "{} after {ms} ms", found.len());
            kept += usize::from(found == entries);
        }
        assert!((1..24).contains(&kept), "{kept} frames were kept");
    })
    .await;
}

/// Gives each group a checkpoint at its last applied entry when it is asked.
fn supply_checkpoints(fixture: &Fixture) {
    for group in &fixture.groups {
        let shared = Arc::downgrade(&group.shared);
        group.set_checkpointer(Box::new(move |reply| {
            let applied = shared.upgrade().and_then(|shared| shared.state().applied);
            applied.into_iter().zip([reply]).for_each(|(applied, reply)| drop(reply.send(checkpoint(applied.index))));
        }));
    }
}

fn lacks_checkpoint(group: &&Group) -> bool {
    let state = group.shared.state();
    state.restart_checkpoint.as_ref().map(|restart| restart.last) < state.moved
}

#[tokio::test(start_paused = true)]
async fn many_small_groups_share_syncs_and_save_a_checkpoint_with_every_move() {
    run_local(async {
        let mut fixture = Fixture::new(200, 1_000).await;
        fixture.entries_per_segment = u64::MAX;
        supply_checkpoints(&fixture);

        let (syncs, flushes) = (fixture.node.disk.syncs(), fixture.directory.stats().sync_seq);
        for _ in 0..30 {
            fixture.write(1).await;
            assert_eq!(fixture.groups.iter().filter(lacks_checkpoint).count(), 0);
        }
        let others = fixture.node.disk.syncs() - syncs - (fixture.directory.stats().sync_seq - flushes);
        assert!(others < 200, "{others} syncs besides the WAL's");

        // The checkpoints that were overwritten in place are durable.
        fixture.restart().await;
        assert!(fixture.groups.iter().all(|group| group.shared.state().moved.is_some()));
        assert_eq!(fixture.groups.iter().filter(lacks_checkpoint).count(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn first_write_to_a_segment_renames_no_file() {
    run_local(async {
        let mut fixture = Fixture::new(40, 3_000).await;
        fixture.directory.raise_version(identity::VERSION_WITH_REFERENCE_TABLES).await;
        fixture.write(1).await;

        fixture.node.disk.keep_journal();
        let moves: Vec<_> = fixture.groups.iter().map(|group| (group.shared.clone(), u64::MAX)).collect();
        segment_writer::move_to_segments(&fixture.groups[0].core, &moves).await.unwrap();
        let is_rename = |step: &Step| matches!(step, Step::Named(NameChange::Rename(..)));
        assert_eq!(fixture.node.disk.journal().into_iter().filter(is_rename).count(), 0);

        fixture.node.power_loss();
        assert_eq!(fixture.node.disk.files().iter().filter(|(path, _)| path.ends_with(".refs")).count(), 40);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn power_loss_among_the_segment_writes_of_many_groups_loses_no_entry() {
    run_local(async {
        for ms in 0..12 {
            let mut fixture = Fixture::new(40, 3_000).await;
            for index in 0..8 {
                try_join_all(fixture.groups.iter().map(|group| append(group, vec![fixture.entry(group, index)])))
                    .await
                    .unwrap();
                fixture.groups.iter().for_each(|group| group.note_applied(vec![stamp(index)]));
            }
            fixture.end = 8;

            let moves: Vec<_> = fixture.groups.iter().map(|group| (group.shared.clone(), u64::MAX)).collect();
            let core = fixture.groups[0].core.clone();
            fixture.node.env.spawn_local(async move { segment_writer::move_to_segments(&core, &moves).await.unwrap() });
            tokio::time::sleep(Duration::from_millis(4 * ms)).await;
            fixture.restart().await;
            for group in &fixture.groups {
                fixture.assert_readable(group).await;
            }
        }
    })
    .await;
}
