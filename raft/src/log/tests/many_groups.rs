//! Limits that hold however many groups and segments a data directory has.

use super::{
    super::{
        entry::ReplicaKey,
        index::SparseIndex,
        index_cache::{INDEX_CACHE_BYTES, IndexCache},
        state::GroupState,
    },
    fixture::{FILE_BYTES, Fixture, checkpoint, options, stamp},
    *,
};
use futures_util::future::{join_all, try_join_all};

#[tokio::test(start_paused = true)]
async fn wal_stays_within_its_limit_with_ten_thousand_slow_groups_beside_a_fast_one() {
    const GROUPS: u64 = 10_000;
    run_local(async {
        // Virtual time passes in whole milliseconds, which would be the cost of each file operation.
        let mut node = TestNode::new(51);
        node.disk = SimDisk::new(node.env.clone(), SimLimits::instant());
        let options = Options { wal_file_bytes: 4 * FILE_BYTES, segment_bytes: u64::MAX, ..options() };
        let directory = node.open_with(options).await;
        let slow = join_all((1..=GROUPS).map(|n| create_group(&directory, GroupId(GROUP_A.0 + n)))).await;
        let fast = create_group(&directory, GROUP_A).await;

        let syncs_before = node.disk.syncs();
        for (index, groups) in (0..).zip(slow.chunks(250).cycle().take(120)) {
            let next = |group: &Group| group.last().map_or(0, |last| last.index + 1);
            let small = groups.iter().map(|group| append(group, vec![entry(next(group), 1, 100)]));
            try_join_all(small.chain([append(&fast, vec![entry(index, 1, 256 << 10)])])).await.unwrap();
            groups.iter().chain([&fast]).for_each(|group| group.note_applied(vec![stamp(next(group) - 1)]));
            tokio::time::sleep(Duration::from_millis(250)).await;
            assert!(!directory.storage_stats().is_wal_over_limit, "{:?}", directory.stats());
        }

        let syncs = node.disk.syncs() - syncs_before;
        assert!(directory.stats().stalls == 0 && syncs < GROUPS / 4, "{syncs} syncs, {:?}", directory.stats());
        for group in slow.iter().step_by(97) {
            assert_eq!(group.read(0, 9, usize::MAX).await.unwrap(), [0, 1, 2].map(|index| entry(index, 1, 100)));
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn groups_that_retention_rolls_together_share_their_syncs() {
    run_local(async {
        let mut fixture = Fixture::new(200, 100).await;
        fixture.write(1).await;
        for group in &fixture.groups {
            group.set_checkpointer(Box::new(|reply| drop(reply.send(checkpoint(0)))));
        }

        let before = fixture.node.disk.syncs();
        join_all(fixture.groups.iter().map(Group::roll)).await;
        assert!(fixture.node.disk.syncs() - before < 20, "{} syncs", fixture.node.disk.syncs() - before);
        fixture.restart().await;
        for group in &fixture.groups {
            fixture.assert_readable(group).await;
            assert_eq!(group.trim(1), Some(LogId { term: 1, index: 0 }));
        }
    })
    .await;
}

#[test]
fn index_cache_evicts_the_index_that_was_used_longest_ago() {
    let mut index = SparseIndex::starting_at(0);
    (0..2_048).for_each(|n| index.add(&stamp(n), n << 15, false));
    let (index, range) = (Arc::new(index), GroupState::empty().segment_range(0));
    let owner = |group| ReplicaKey { group: GroupId(group), replica: ReplicaId(1) };

    let cache = IndexCache::default();
    for group in 0..1_000 {
        cache.insert(owner(group), &range, index.clone());
        assert!(cache.get(owner(0), &range).is_some() && cache.bytes() <= INDEX_CACHE_BYTES);
    }
    assert_eq!([1, 999].map(|group| cache.get(owner(group), &range).is_some()), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn directory_is_low_on_space_while_few_inodes_are_free() {
    run_local(async {
        let fixture = Fixture::new(1, 100).await;
        for (inodes, is_low) in [(Some(500), true), (None, false), (Some(0), true), (Some(1 << 20), false)] {
            fixture.node.disk.set_free_inodes(inodes);
            fixture.settle().await;
            let stats = fixture.directory.storage_stats();
            assert_eq!((stats.free_inodes, stats.is_low_on_inodes), (inodes, is_low));
            assert_eq!(fixture.directory.is_low_on_space(), is_low);
        }
    })
    .await;
}
