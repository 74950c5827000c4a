//! A torn flush is truncated; damage to synced data is reported.

use super::*;

/// Writes one entry to each of two groups, in separate flushes, and returns the node after its process was killed. With
/// `seal`, first waits for the extra frame that proves to recovery that the last flush was synced.
async fn node_with_two_groups(seal: bool) -> TestNode {
    let mut node = TestNode::new(11);
    let directory = node.open().await;
    let group_a = create_group(&directory, GROUP_A).await;
    let group_b = create_group(&directory, GROUP_B).await;
    append(&group_b, vec![entry(0, 2, 900)]).await.unwrap();
    append(&group_a, vec![entry(0, 1, 700)]).await.unwrap();
    if seal {
        wait_for_seal().await;
    }

    drop((directory, group_a, group_b));
    node.kill();
    node
}

fn payload_of(term: u64, len: usize) -> Vec<u8> {
    entry(0, term, len).payload.contiguous().to_vec()
}

fn damaged_entries(directory: &Directory, group: GroupId) -> Vec<(u64, u64)> {
    directory.group(group).expect("the replica must not be faulty").damaged()
}

#[tokio::test(start_paused = true)]
async fn corrupt_wal_entry_stays_damaged_across_restarts_until_it_is_replaced() {
    run_local(async {
        let mut node = node_with_two_groups(true).await;
        let file = node.wal_files().pop().unwrap();
        let position = node.find_in_file(&file, &payload_of(2, 900)).unwrap();
        node.disk.flip_bit(&file, position + 500, 3);

        for _ in 0..3 {
            let directory = node.open().await;
            assert_eq!(damaged_entries(&directory, GROUP_B), [(0, 1)]);
            assert_eq!(directory.group(GROUP_B).unwrap().last(), Some(LogId { term: 2, index: 0 }));
            assert_eq!(directory.group(GROUP_A).unwrap().read(0, 1, 1).await.unwrap(), [entry(0, 1, 700)]);
            wait_for_seal().await;
            node.kill();
        }

        let directory = node.open().await;
        let copy = |term| vec![Applied { entry: entry(0, term, 900), stamp: Stamp::default() }];
        directory.group(GROUP_B).unwrap().repair(copy(3)).await.unwrap_err();
        directory.group(GROUP_B).unwrap().repair(copy(2)).await.unwrap();
        node.power_loss();
        let directory = node.open().await;
        assert_eq!(directory.damage(), []);
        assert_eq!(directory.group(GROUP_B).unwrap().read(0, 1, 1).await.unwrap(), [entry(0, 2, 900)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replica_with_a_corrupt_vote_and_no_summary_stays_faulty_across_restarts() {
    run_local(async {
        let mut node = node_with_two_groups(true).await;
        let directory = node.open().await;
        save_vote(&directory.group(GROUP_B).unwrap(), b"the last vote").await.unwrap();
        wait_for_seal().await;
        node.kill();
        let file = node.wal_files().pop().unwrap();
        node.disk.flip_bit(&file, node.find_in_file(&file, b"the last vote").unwrap(), 3);
        node.disk.lose_wal_summaries();

        for _ in 0..3 {
            let directory = node.open().await;
            assert!(matches!(health(&directory, GROUP_B), Health::Faulty(_)));
            assert!(directory.group(GROUP_B).is_none());
            let healthy = directory.group(GROUP_A).unwrap();
            assert_eq!(healthy.read(0, 1, 1).await.unwrap(), vec![entry(0, 1, 700)]);
            node.kill();
        }

        let directory = node.open().await;
        assert!(matches!(directory.create(GROUP_B, ReplicaId(GROUP_B.0 + 1)).await, Err(CreateError::Dead { .. })));
        let replacement = directory.create(GROUP_B, ReplicaId(77)).await.unwrap();
        append(&replacement, vec![entry(0, 9, 10)]).await.unwrap();

        node.power_loss();
        let directory = node.open().await;
        assert_eq!(health(&directory, GROUP_B), Health::Good);
        assert_eq!(directory.group(GROUP_B).unwrap().read(0, 1, 1).await.unwrap(), vec![entry(0, 9, 10)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_last_wal_frame_counts_as_torn_write_only_if_no_sync_marker_follows_it() {
    for seal in [true, false] {
        run_local(async {
            let node = node_with_two_groups(seal).await;
            let file = node.wal_files().pop().unwrap();
            let position = node.find_in_file(&file, &payload_of(1, 700)).unwrap();
            node.disk.flip_bit(&file, position, 0);

            let directory = node.open().await;
            assert_eq!(health(&directory, GROUP_B), Health::Good);
            if seal {
                assert_eq!(damaged_entries(&directory, GROUP_A), [(0, 1)]);
            } else {
                assert_eq!(
                    directory.group(GROUP_A).unwrap().last(),
                    None,
                    "an unsealed frame must be truncated as a torn write"
                );
            }
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_wal_frame_header_without_a_summary_makes_all_replicas_on_the_node_faulty() {
    run_local(async {
        let mut node = node_with_two_groups(true).await;
        let file = node.wal_files().pop().unwrap();
        let position = node.find_in_file(&file, &payload_of(2, 900)).unwrap();
        (1..3).for_each(|bit| node.disk.flip_bit(&file, position / 4096 * 4096 + 20, bit));
        node.disk.lose_wal_summaries();

        for _ in 0..2 {
            let directory = node.open().await;
            for group in [GROUP_A, GROUP_B] {
                assert!(matches!(health(&directory, group), Health::Faulty(_)));
            }
            node.kill();
        }

        let directory = node.open().await;
        directory.create(GROUP_A, ReplicaId(88)).await.unwrap();
        node.power_loss();
        assert_eq!(health(&node.open().await, GROUP_A), Health::Good, "old damage must not affect a new replica");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn flipping_a_bit_in_synced_wal_data_never_causes_silent_data_loss() {
    run_local(async {
        let template = node_with_two_groups(true).await;
        let file = template.wal_files().pop().unwrap();
        let content = template.disk.content(&file).unwrap();
        let used = content.iter().rposition(|b| *b != 0).unwrap() as u64;

        for byte in (0..used).step_by(131) {
            let node = node_with_two_groups(true).await;
            let original = content[usize::try_from(byte).unwrap()];
            node.disk.flip_bit(&file, byte, 2);

            let opened = Directory::open(node.disk.clone(), small_options(), node.env.clone()).await;
            let Ok(directory) = opened else { continue };
            let group_count = directory.groups().len();
            assert!(
                group_count == 2 || directory.damaged().is_some(),
                "byte {byte}: found {group_count} of 2 Raft groups, but no damage was reported"
            );
            if group_count < 2 {
                continue;
            }

            for (group, term, len) in [(GROUP_A, 1, 700), (GROUP_B, 2, 900)] {
                if health(&directory, group) == Health::Good && damaged_entries(&directory, group).is_empty() {
                    let found = directory.group(group).unwrap().read(0, 9, usize::MAX).await.unwrap();
                    assert_eq!(
                        found,
                        vec![entry(0, term, len)],
                        "corrupting byte {byte} (was {original}) silently lost an entry"
                    );
                }
            }
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wal_recovery_marks_replicas_faulty_when_oldest_wal_file_and_summary_are_missing() {
    run_local(async {
        let mut node = TestNode::new(5);
        let directory = node.open_with(Options { wal_files_max: 100, ..small_options() }).await;
        let group = create_group(&directory, GROUP_A).await;
        for i in 0..60 {
            append(&group, vec![entry(i, 1, 9000)]).await.unwrap();
        }
        assert!(node.wal_files().len() > 2, "{:?}", node.wal_files());
        wait_for_seal().await;

        node.kill();
        node.disk.lose_wal_summaries();
        let oldest = node.wal_files().remove(0);
        crate::disk::Disk::remove(&*node.disk, &oldest).await.unwrap();
        assert!(matches!(health(&node.open().await, GROUP_A), Health::Faulty(_)));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wal_recovery_marks_replicas_faulty_when_newest_wal_file_is_missing() {
    run_local(async {
        let mut node = TestNode::new(6);
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;
        for i in 0..30 {
            append(&group, vec![entry(i, 1, 9000)]).await.unwrap();
        }
        wait_for_seal().await;
        node.kill();

        let old_id = directory.id();
        let newest = node.wal_files().pop().unwrap();
        crate::disk::Disk::remove(&*node.disk, &newest).await.unwrap();

        let mut new_ids = Vec::new();
        for _ in 0..2 {
            let directory = node.open().await;
            assert!(matches!(health(&directory, GROUP_A), Health::Faulty(_)));
            new_ids.push(directory.id());
            node.kill();
        }
        // Replicas created in the missing file are unknown, so the directory gets a new id: ids assigned under the old
        // one must not be reused.
        assert!(
            new_ids[0] != old_id && new_ids[1] == new_ids[0],
            "directory id must change exactly once: {old_id:?}, then {new_ids:?}"
        );

        let directory = node.open().await;
        directory.create(GROUP_A, ReplicaId(88)).await.unwrap();
        node.power_loss();
        assert_eq!(health(&node.open().await, GROUP_A), Health::Good, "the missing file must not affect a new replica");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wal_recovery_detects_a_missing_file_even_if_an_empty_newer_file_exists() {
    use super::super::wal_files;
    use crate::disk::Disk;

    run_local(async {
        for missing in [false, true] {
            let mut node = node_with_two_groups(true).await;
            let id = node.open().await.id();
            node.kill();

            // Creates an empty newer WAL file, as a crash during a rotation leaves it.
            let newest = node.wal_files().pop().unwrap();
            let next = wal_files::parse_sequence(newest.strip_prefix("wal/").unwrap()).unwrap() + 1;
            node.disk.open(&wal_files::path(next), true).await.unwrap();
            let newest_marker = node.disk.open(wal_files::NEWEST_FILE_MARKER_PATH, false).await.unwrap();
            newest_marker.write_at(0, &[wal_files::encode_newest_file_marker(id, next)]).await.unwrap();
            if missing {
                node.disk.remove(&newest).await.unwrap();
            }

            let directory = node.open().await;
            for group in [GROUP_A, GROUP_B] {
                assert_eq!(matches!(health(&directory, group), Health::Faulty(_)), missing, "{group}");
            }
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn corruption_of_entry_rewritten_by_wal_recovery_is_not_mistaken_for_a_torn_write() {
    run_local(async {
        for has_original in [false, true] {
            let mut node = node_with_two_groups(false).await;
            let original = node.wal_files().pop().unwrap();
            let directory = node.open().await;
            wait_for_seal().await;
            drop(directory);
            node.kill();

            let file = node.wal_files().pop().unwrap();
            let position =
                node.find_in_file(&file, &payload_of(1, 700)).expect("recovery must copy the entry to the new file");
            node.disk.flip_bit(&file, position, 0);
            if has_original {
                let directory = node.open().await;
                assert_eq!(directory.group(GROUP_A).unwrap().read(0, 1, 1).await.unwrap(), [entry(0, 1, 700)]);
            } else {
                node.disk.flip_bit(&original, node.find_in_file(&original, &payload_of(1, 700)).unwrap(), 0);
                assert_eq!(damaged_entries(&node.open().await, GROUP_A), [(0, 1)]);
            }
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wal_recovery_detects_new_corruption_in_a_frame_already_known_to_be_damaged() {
    run_local(async {
        for in_header in [false, true] {
            let mut node = TestNode::new(11);
            let directory = node.open().await;
            let group_a = create_group(&directory, GROUP_A).await;
            let group_b = create_group(&directory, GROUP_B).await;
            group_b.append(vec![entry(0, 2, 900)], Box::new(|_| ()));
            append(&group_a, vec![entry(0, 1, 700)]).await.unwrap();
            wait_for_seal().await;
            drop((directory, group_a, group_b));
            node.kill();

            let file = node.wal_files().pop().unwrap();
            let payload_b = payload_of(2, 900);
            let payload_a = payload_of(1, 700);
            let position = node.find_in_file(&file, &payload_b).unwrap();
            let other_position = node.find_in_file(&file, &payload_a).unwrap();
            assert_eq!(position / 4096, other_position / 4096, "both records must be in the same frame");

            node.disk.flip_bit(&file, position, 3);
            let directory = node.open().await;
            assert_eq!([GROUP_A, GROUP_B].map(|group| damaged_entries(&directory, group).len()), [0, 1]);

            node.kill();
            node.disk.flip_bit(&file, if in_header { position / 4096 * 4096 + 20 } else { other_position }, 3);
            let directory = node.open().await;
            let is_reported = directory.group(GROUP_A).is_none_or(|group| !group.damaged().is_empty());
            let read = async || directory.group(GROUP_A).unwrap().read(0, 1, 1).await.unwrap();
            assert!(is_reported || read().await == [entry(0, 1, 700)], "damage in the frame header: {in_header}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn truncated_wal_file_is_not_mistaken_for_a_torn_write() {
    for (is_only_copy, is_within_frame) in [(false, false), (false, true), (true, false), (true, true)] {
        run_local(async {
            let mut node = TestNode::new(12);
            let directory = node.open().await;
            directory.set_only_copy(is_only_copy).await.unwrap();
            let group = create_group(&directory, GROUP_A).await;
            for index in 0..4 {
                append(&group, vec![entry(index, 1, 700)]).await.unwrap();
            }
            wait_for_seal().await;
            node.kill();

            let path = node.wal_files().pop().unwrap();
            let position = node.find_in_file(&path, &entry(2, 1, 700).payload.contiguous()).unwrap();
            let file = crate::disk::Disk::open(&*node.disk, &path, false).await.unwrap();
            file.set_len(if is_within_frame { position } else { position / 4096 * 4096 }).await.unwrap();
            for start in 0..2 {
                let directory = node.open().await;
                assert_eq!(health(&directory, GROUP_A) == Health::Good, is_only_copy);
                if let Some(group) = directory.group(GROUP_A) {
                    assert!(start > 0 || directory.storage_stats().damage_found > 0);
                    assert_eq!(group.read(0, 2, usize::MAX).await.unwrap(), [entry(0, 1, 700), entry(1, 1, 700)]);
                }
                node.kill();
            }
        })
        .await;
    }
}
