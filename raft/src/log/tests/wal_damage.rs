//! Properties of a start after damage anywhere in the WAL, for seeded histories of several groups.

use super::{fixture::stamp, *};
use std::collections::BTreeMap;

const SEEDS: u64 = 12;
const PLACES_PER_FAULT: usize = 3;

type Files = BTreeMap<String, Vec<u8>>;
/// The acknowledged vote and entries of each group.
type Logs = BTreeMap<GroupId, (Option<Bytes>, Vec<Entry>)>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stop {
    Clean,
    /// A crash, some flushes after the last summary.
    Crash,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Bit,
    ZeroedSector,
    GarbledBlock,
    ZeroedEnd,
    Truncation,
    MissingFile,
}

fn files_of(node: &TestNode) -> Files {
    node.disk.files().into_iter().map(|(path, _)| (path.clone(), node.disk.content(&path).unwrap())).collect()
}

fn node_with(files: Files) -> TestNode {
    let mut node = TestNode::new(999);
    node.disk = SimDisk::with_files(node.env.clone(), SimLimits::default(), files);
    node
}

/// Returns the files after a random history, and what they must hold.
async fn write_history(seed: u64, stop: Stop, is_only_copy: bool) -> (Files, Logs) {
    let mut node = TestNode::new(seed);
    let directory = node.open().await;
    directory.set_only_copy(is_only_copy).await.unwrap();
    let random = |limit| node.env.random_below(limit);
    let mut logs = Logs::new();
    let mut term = 1;
    for _ in 0..10 + seed * 8 {
        let id = GroupId(GROUP_A.0 + random(3));
        let group = create_group(&directory, id).await;
        let (vote, entries) = logs.entry(id).or_default();
        let applied = group.applied().map_or(0, |last| last.index + 1);
        let end = entries.len() as u64;
        match random(8) {
            0 => {
                term += 1;
                group.save_vote(vote.insert(format!("vote {term}").into()).clone(), Box::new(drop));
            }
            1 if applied + 1 < end => {
                term += 1;
                entries.truncate(usize::try_from(applied + 1).unwrap());
                truncate(&group, applied).await.unwrap();
            }
            2 => {
                wait_for_seal().await;
                group.note_applied((applied..end).map(stamp).collect());
            }
            _ => {
                let new_entry = |index| {
                    term += u64::from(random(9) == 0);
                    entry(index, term, usize::try_from(random(2_500)).unwrap())
                };
                let new: Vec<_> = (end..=end + random(4)).map(new_entry).collect();
                entries.extend(new.clone());
                group.append(new, Box::new(drop));
                tokio::time::sleep(Duration::from_millis(random(2) * 10)).await;
            }
        }
    }

    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut summaries = files_of(&node);
    summaries.retain(|path, _| path.contains("summary") && stop == Stop::Crash);
    for (id, (_, entries)) in &mut logs {
        entries.push(entry(entries.len() as u64, term, 100));
        append(&directory.group(*id).unwrap(), Vec::from_iter(entries.last().cloned())).await.unwrap();
    }
    directory.close().await;
    node.power_loss();
    let files = files_of(&node).into_iter().filter(|(path, _)| !path.contains("summary") || stop == Stop::Clean);
    (files.chain(summaries).collect(), logs)
}

/// Damages a WAL file. Returns the location, and whether the damage ends before the summary does.
fn inject(files: &mut Files, fault: Fault, env: &Env) -> (String, bool) {
    let random = |limit: usize| usize::try_from(env.random_below(limit as u64)).unwrap();
    let summary = newest_summary(files);
    let (sequence, end) = summary.table.files[random(summary.table.files.len())];
    let path = wal_files::path(sequence);
    let file = files.get_mut(&path).unwrap();

    // Half of the faults hit the start of a block, where the directories of frames are.
    let block = random(usize::try_from(end / 4096).unwrap()) * 4096;
    let position = block + random([200, 4096][random(2)]);
    let sector = position / 512 * 512;
    match fault {
        Fault::Bit => file[position] ^= 1 << random(8),
        Fault::ZeroedSector => file[sector..sector + 512].fill(0),
        Fault::GarbledBlock => file[block..block + 4096].fill_with(|| env.random_u64().to_le_bytes()[0]),
        // Zeros from the last seals on look like a crash that followed them.
        Fault::ZeroedEnd if sequence == summary.sequence && !summary.is_final => {
            file[block.min(usize::try_from(summary.seals_from).unwrap() - 4096)..].fill(0);
        }
        Fault::ZeroedEnd => file[block..].fill(0),
        Fault::Truncation => file.truncate(block + if block as u64 + 4096 < end { position - block } else { 0 }),
        Fault::MissingFile => drop(files.remove(&path)),
    }
    let is_local = matches!(fault, Fault::Bit | Fault::ZeroedSector | Fault::GarbledBlock) && block as u64 + 4096 < end;
    (format!("{fault:?} in {path} at {position}"), is_local || summary.is_final || sequence < summary.sequence)
}

fn has_intact_copy(files: &Files, group: &Group, entry: &Entry) -> bool {
    let bytes = entry::encode(group.shared.owner, vec![entry.clone()]).parts.concat();
    let mut wal = files.iter().filter(|(path, _)| path.ends_with(".wal"));
    wal.any(|(_, file)| file.windows(bytes.len()).any(|window| window[28] == bytes[28] && window == bytes))
}

async fn check_starts(files: Files, logs: &Logs, is_covered: bool, is_only_copy: bool, case: &str) {
    let mut node = node_with(files.clone());
    for start in 0..3 {
        let directory = node.open().await;
        let stats = directory.storage_stats();
        let has_loss = !directory.damage().is_empty() || directory.damaged().is_some();
        assert!(start > 0 || !has_loss || (stats.damage_found > 0 && stats.damage_repaired == 0), "{case}: {stats:?}");

        for (id, (vote, entries)) in logs {
            let case = format!("{case}, start {start}, group {id}");
            let is_quarantined = directory.quarantined(*id).is_some();
            assert!(!is_quarantined || (!is_covered && !is_only_copy), "{case}");
            let group = directory.loaded_group(*id).unwrap_or_else(|| panic!("{case}: {:?}", health(&directory, *id)));
            let end = group.last().map_or(0, |last| last.index + 1);
            let is_exact = is_covered || !(is_only_copy || is_quarantined);
            let reports_lost_end = group.damaged().last().is_some_and(|damaged| damaged.1 == end);
            assert!(end == entries.len() as u64 || (!is_exact && reports_lost_end), "{case}: ends at {end}");
            assert_eq!(group.vote(), *vote, "{case}");

            // The last entry was written after the summary.
            for entry in &entries[..entries.len() - usize::from(!is_exact)] {
                assert_eq!(group.term_of(entry.index), Some(entry.term), "{case}");
                match group.read_local(entry.index, entry.index + 1, 1).await {
                    Ok(read) => assert!(read == [entry.clone()], "{case}: entry {}", entry.index),
                    Err(error) => assert!(!has_intact_copy(&files, &group, entry), "{case}: {error}"),
                }
            }
        }

        // The second start follows at once, and the third after the damaged file was replaced.
        tokio::time::sleep(Duration::from_secs(start)).await;
        node.power_loss();
        node.disk.lose_wal_summaries();
    }
}

async fn check_faults(stop: Stop) {
    use Fault::*;
    for seed in 0..SEEDS {
        let is_only_copy = seed % 2 == 0;
        let (intact, logs) = run_local(write_history(seed, stop, is_only_copy)).await;
        let env = TestNode::new(seed).env;
        for fault in [Bit, ZeroedSector, GarbledBlock, ZeroedEnd, Truncation, MissingFile].repeat(PLACES_PER_FAULT) {
            let mut files = intact.clone();
            let (place, is_covered) = inject(&mut files, fault, &env);
            run_local(check_starts(files, &logs, is_covered, is_only_copy, &format!("seed {seed}: {place}"))).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn wal_damage_after_a_clean_stop_costs_only_the_damaged_entries() {
    check_faults(Stop::Clean).await;
}

#[tokio::test(start_paused = true)]
async fn wal_damage_after_a_crash_never_lets_a_replica_forget_silently() {
    check_faults(Stop::Crash).await;
}

#[tokio::test(start_paused = true)]
async fn wrong_bit_in_a_frame_directory_or_state_table_is_corrected_without_a_summary() {
    let (mut intact, logs) = run_local(write_history(0, Stop::Crash, false)).await;
    intact.retain(|path, _| !path.contains("summary"));
    for byte in 0..140 {
        let mut files = intact.clone();
        files.get_mut(&wal_files::path(1)).unwrap()[byte] ^= 1 << (byte % 8);
        let stats = run_local(async { node_with(files.clone()).open().await.storage_stats() }).await;
        assert_eq!((stats.damage_found, stats.damage_repaired), (1, 1), "byte {byte}");
        run_local(check_starts(files, &logs, true, false, &format!("byte {byte}"))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn crash_that_loses_only_the_last_seals_costs_no_replica() {
    let (mut files, mut logs) = run_local(write_history(1, Stop::Crash, false)).await;
    let summary = newest_summary(&files);
    assert!(summary.seals_from < summary.end);
    files.get_mut(&wal_files::path(summary.sequence)).unwrap()[usize::try_from(summary.seals_from).unwrap()..].fill(0);
    // As if the node had crashed before it wrote these.
    logs.values_mut().for_each(|(_, entries)| drop(entries.pop()));
    run_local(check_starts(files, &logs, true, false, "lost seals")).await;
}

fn newest_summary(files: &Files) -> summary::Summary {
    let id = identity::decode(&files[identity::PATH].clone().into()).unwrap().0;
    let summaries = summary::PATHS.map(|path| summary::Summary::decode(id, &files.get(path)?.clone().into()));
    summaries.into_iter().flatten().max_by_key(summary::Summary::limit).unwrap()
}
