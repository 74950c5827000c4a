//! Recovery from every state that a power loss can leave: after each disk step of a short workload, with each subset of
//! the unsynced changes and with writes torn between sectors; and after a second power loss in the middle of recovery
//! itself.
//!
//! Assertions after each crash: the directory opens and no group is faulty (torn is not damaged); all groups hold
//! exactly the state after one and the same operation, with no acknowledged operation missing and no unrequested one
//! present; a second recovery gives the same state.
//!
//! The opposite case is tested too: if synced data are missing, every start reports that until the damage is durably
//! recorded.
//!
//! With `HIGHWATER_EFFORT` (and `-- --nocapture`, to see progress), the test also tries each subset of the sectors of
//! small writes, recovers twice from every state, and interrupts more recoveries. If there are more than
//! [`DEEP_STATES_MAX`] such states it tries a sample, the same in each run: a few minutes in a debug build.

mod disk_model;
mod workload;

use super::*;
use disk_model::{CrashState, DiskModel, EXHAUSTIVE_CHANGES_MAX, Files, SECTOR};
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
};
use workload::{
    DirectoryContent, GroupContent, WorkloadTrace, checkpoint, is_expected_entry, offset_at, run_workload, stamp,
    tiny_options,
};

/// Sampling interval: every n-th recovery is followed by a second one.
const SECOND_RECOVERY_INTERVAL: usize = 4;
/// Sampling interval: every n-th recovery is also interrupted by a power loss at each of its steps.
const INTERRUPT_INTERVAL: usize = 200;
/// Sampling interval that replaces `INTERRUPT_INTERVAL` in a `deep` run. Interrupting one recovery costs about fifty
/// more recoveries, so interrupting all would take hours.
const DEEP_INTERRUPT_INTERVAL: usize = 40;
/// Maximum number of states that a `deep` run tries in addition to the usual ones.
const DEEP_STATES_MAX: usize = 50_000;
/// Number of disk states tried between two progress lines of a `deep` run.
const PROGRESS_INTERVAL: usize = 1_000;

#[derive(Default, Debug)]
struct Coverage {
    crash_points: usize,
    /// Largest number of changes that were unsynced at one point.
    unsynced_max: usize,
    states: usize,
    /// Largest number of changes that were unsynced at one point of a recovery.
    unsynced_in_recovery_max: usize,
    recoveries_interrupted: usize,
    states_in_recovery: usize,
}

/// Optional checks to run on a state: a second recovery, and interrupted recoveries.
#[derive(Clone, Copy)]
struct ExtraChecks {
    recover_twice: bool,
    interrupt_recovery: bool,
}

#[test]
fn wal_recovery_preserves_acknowledged_operations_after_a_crash_at_any_point() {
    let deep = crate::testing::search::is_exhaustive();
    let coverage = block_on_paused(async move {
        let trace = run_workload().await;
        assert_workload_coverage(&trace);
        let deep_sample = deep.then(|| DeepSample::new(&trace));

        let mut coverage = Coverage { crash_points: trace.steps.len() + 1, ..Coverage::default() };
        let mut model = DiskModel::default();
        let mut visited: BTreeMap<CrashState, usize> = BTreeMap::new();
        for point in 0..=trace.steps.len() {
            if let Some(step) = point.checked_sub(1) {
                model.apply_step(&trace.steps[step]);
            }
            coverage.unsynced_max = coverage.unsynced_max.max(model.unsynced_count());

            let (acked, requested) = trace.operation_bounds(point);
            let mut states = model.crash_states(false);
            if let Some(deep_sample) = &deep_sample {
                states.extend(model.crash_states(true).into_iter().filter(|state| deep_sample.includes(state)));
            }

            for state in states {
                let recovered_op = match visited.get(&state) {
                    Some(recovered_op) => *recovered_op,
                    None => {
                        coverage.states += 1;
                        if deep && coverage.states.is_multiple_of(PROGRESS_INTERVAL) {
                            eprintln!("step {point} of {}: {coverage:?}", trace.steps.len());
                        }

                        let files = model.files(&state);
                        let is_every = |n: usize| coverage.states.is_multiple_of(n);
                        let interrupt_recovery =
                            is_every(if deep { DEEP_INTERRUPT_INTERVAL } else { INTERRUPT_INTERVAL });
                        let checks = ExtraChecks {
                            recover_twice: deep || is_every(SECOND_RECOVERY_INTERVAL),
                            interrupt_recovery,
                        };

                        let recovered_op =
                            check_recovery(&trace, files, (acked, requested), checks, &mut coverage).await;
                        let recovered_op =
                            recovered_op.unwrap_or_else(|error| panic!("step {point}, {state:?}: {error}"));
                        visited.insert(state.clone(), recovered_op);
                        recovered_op
                    }
                };
                assert!(
                    (acked..=requested).contains(&recovered_op),
                    "step {point}: recovered up to operation {recovered_op}, expected {acked}..={requested}; {state:?}"
                );
            }
            visited.retain(|_, recovered_op| *recovered_op >= acked);
        }
        coverage
    });

    eprintln!("{coverage:?}");
    // With more changes some subsets would be left out.
    assert!(coverage.unsynced_max.max(coverage.unsynced_in_recovery_max) <= EXHAUSTIVE_CHANGES_MAX, "{coverage:?}");
    assert!(
        coverage.crash_points > 300 && coverage.states > 2_500 && coverage.states_in_recovery > 800,
        "{coverage:?}"
    );
}

/// Sample of the additional states of a `deep` run. It is chosen by their hash, so each run tries the same ones.
struct DeepSample {
    interval: u64,
}

impl DeepSample {
    fn new(trace: &WorkloadTrace) -> Self {
        let mut model = DiskModel::default();
        let mut hashes = BTreeSet::new();
        for step in &trace.steps {
            model.apply_step(step);
            hashes.extend(model.crash_states(true).iter().map(hash_state));
        }

        let interval = hashes.len().div_ceil(DEEP_STATES_MAX).max(1);
        eprintln!("{} states: sampling 1 in {interval} in addition to the usual ones", hashes.len());
        Self { interval: interval as u64 }
    }

    fn includes(&self, state: &CrashState) -> bool {
        hash_state(state).is_multiple_of(self.interval)
    }
}

fn hash_state(state: &CrashState) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.hash(&mut hasher);
    hasher.finish()
}

/// Checks that the workload covers what this test is for: WAL files are recycled and used again, segments are created
/// and deleted, and checkpoint files are written.
fn assert_workload_coverage(trace: &WorkloadTrace) {
    let count_name_changes = |predicate: &dyn Fn(&str, &str) -> bool| {
        use crate::testing::disk::{NameChange, Step};
        let count = trace.steps.iter().filter(|step| match step {
            Step::Named(NameChange::Rename(from, to)) => predicate(from, to),
            Step::Named(NameChange::Link(to, _)) => predicate("", to),
            Step::Named(NameChange::Unlink(from)) => predicate(from, ""),
            _ => false,
        });
        count.count()
    };

    let retired = count_name_changes(&|from, to| from.ends_with(".wal") && (to.is_empty() || to.contains("spare-")));
    let reused = count_name_changes(&|from, to| from.contains("spare-") && to.ends_with(".wal"));
    let segments = count_name_changes(&|_, to| to.ends_with(".seg"));
    let deleted = count_name_changes(&|from, to| from.ends_with(".seg") && to.is_empty());
    let bases = count_name_changes(&|_, to| to.ends_with(".base"));
    let restarts = count_name_changes(&|_, to| to.ends_with("/restart"));
    let shared = count_name_changes(&|_, to| to.ends_with(".shared"));
    let freed = count_name_changes(&|from, to| from.ends_with(".shared") && to.is_empty());

    let totals = [retired, reused, segments, deleted, bases, restarts, shared, freed];
    assert!(
        totals.iter().all(|count| *count > 0),
        "the workload must cover each of [WAL files retired, WAL files reused, segments created, \
         segments deleted, base checkpoints, restart checkpoints, WAL files shared, shared files deleted]: \
         {totals:?}"
    );
}

/// Shows that the crash check can fail: if the syncs of the directory `groups` are left out, a group's directory may be
/// lost, and the check detects that.
#[test]
fn crash_consistency_checker_detects_an_omitted_directory_fsync() {
    use crate::testing::disk::Step;
    let error = block_on_paused(async {
        let trace = run_workload().await;
        let mut model = DiskModel::default();
        let is_groups_sync = |step: &Step| matches!(step, Step::FolderSynced(directory) if directory == "groups");
        trace.steps.iter().filter(|step| !is_groups_sync(step)).for_each(|step| model.apply_step(step));
        for state in model.crash_states(false).into_iter().rev() {
            if let Err(error) = recover_from(model.files(&state)).await {
                return Some(error);
            }
        }
        None
    });
    assert!(error.as_ref().is_some_and(|error| error.starts_with("Raft group ")), "{error:?}");
}

/// Recovers from `files`, and returns the number of the operation after which the workload had the recovered state.
/// That number must lie within `bounds`: the last acknowledged and the last requested operation.
async fn check_recovery(
    trace: &WorkloadTrace,
    files: Files,
    bounds: (usize, usize),
    checks: ExtraChecks,
    coverage: &mut Coverage,
) -> Result<usize, String> {
    let (content, disk) = recover_from(files.clone()).await?;
    let recovered_op = find_operation(trace, &content, bounds)?;
    let steps = disk.journal();

    if checks.recover_twice {
        // The second start finds all that the first one wrote.
        let current_files =
            disk.files().into_iter().map(|(path, _)| (path.clone(), disk.content(&path).unwrap())).collect();
        let (second, _) =
            recover_from(current_files).await.map_err(|error| format!("second recovery failed: {error}"))?;
        if second != content {
            return Err(format!("second recovery found {second:?}, but the first found {content:?}"));
        }
    }

    if checks.interrupt_recovery {
        coverage.recoveries_interrupted += 1;
        let mut model = DiskModel::from_files(&files);
        let mut visited = BTreeSet::new();
        for (step_index, step) in steps.iter().enumerate() {
            model.apply_step(step);
            coverage.unsynced_in_recovery_max = coverage.unsynced_in_recovery_max.max(model.unsynced_count());
            for state in model.crash_states(false) {
                if !visited.insert(state.clone()) {
                    continue;
                }

                coverage.states_in_recovery += 1;
                let (found, _) = recover_from(model.files(&state))
                    .await
                    .map_err(|error| format!("recovery interrupted at step {step_index}: {error}"))?;
                if found != content {
                    return Err(format!(
                        "recovery interrupted at step {step_index}, {state:?}: found {found:?}, expected {content:?}"
                    ));
                }
            }
        }
    }

    Ok(recovered_op)
}

fn find_operation(
    trace: &WorkloadTrace,
    content: &DirectoryContent,
    (acked, requested): (usize, usize),
) -> Result<usize, String> {
    let found = (acked..=requested).rev().find(|op| trace.expected[*op] == *content);
    found.ok_or_else(|| {
        let matching_op = (0..trace.expected.len()).rev().find(|op| trace.expected[*op] == *content);
        format!(
            "expected the state after an operation from {acked} (last acknowledged) to {requested} (last requested), \
             found the state after {matching_op:?}: {content:?}"
        )
    })
}

/// Opens a data directory made of `files`, reads all its content, then kills the simulated process. Returns the content
/// and the disk.
async fn recover_from(files: Files) -> Result<(DirectoryContent, Arc<SimDisk>), String> {
    let disk = disk_with_files(files);
    read_directory(&disk).await.map(|content| (content, disk))
}

fn disk_with_files(files: Files) -> Arc<SimDisk> {
    let env = Env::simulated(5, 1_700_000_000_000, TaskSet::default());
    let disk = SimDisk::with_files(env, SimLimits::instant(), files);
    disk.keep_journal();
    disk
}

async fn read_directory(disk: &Arc<SimDisk>) -> Result<DirectoryContent, String> {
    let tasks = TaskSet::default();
    let env = Env::simulated(5, 1_700_000_000_000, tasks.clone());
    let directory = Directory::open(disk.clone(), tiny_options(), env).await.map_err(|error| error.to_string())?;

    let mut content = DirectoryContent::default();
    for (id, replica, health) in directory.groups() {
        if let Health::Faulty(reason) = health {
            return Err(format!("Raft group {id}: {reason}"));
        }
        let group = directory.group(id).unwrap();
        content.groups.insert(id, read_group(&group, replica).await?);
    }
    content.notes.extend(directory.metadata("cluster").map(|value| ("cluster".to_owned(), value)));

    if let Some(reason) = directory.damaged() {
        return Err(reason);
    }
    tasks.crash();
    Ok(content)
}

async fn read_group(group: &Group, replica: ReplicaId) -> Result<GroupContent, String> {
    let purged = group.purged();
    let from = purged.map_or(0, |id| id.index + 1);
    let mut entries = Vec::new();
    for found in group.read(from, u64::MAX, usize::MAX).await.map_err(|error| error.to_string())? {
        let id = LogId { term: found.term, index: found.index };
        if !is_expected_entry(group.id(), id, &found) || id.index != from + entries.len() as u64 {
            return Err(format!("Raft group {}: entry {id:?} has the wrong content or index", group.id()));
        }
        entries.push(id);
    }

    let last = entries.last().copied().or(purged);
    if group.last() != last {
        return Err(format!("Raft group {}: log ends at {last:?}, but last() returns {:?}", group.id(), group.last()));
    }

    let restart = group.restart_checkpoint();
    let in_range = restart.as_ref().map(|c| c.last) >= purged && restart.as_ref().map(|c| c.last) <= last;
    if !in_range || restart.as_ref().is_some_and(|found| *found != checkpoint(found.last)) {
        return Err(format!("Raft group {}: invalid restart checkpoint {restart:?}", group.id()));
    }

    check_applied_readable(group).await?;
    Ok(GroupContent { replica: replica.0, vote: group.vote(), purged, entries })
}

/// Checks that all applied entries, in segments too, can be read.
async fn check_applied_readable(group: &Group) -> Result<(), String> {
    let mut next = group.start_offset();
    let end = group.applied().map_or(0, |id| offset_at(id.index + 1));
    while next < end {
        let found = group.read_applied(next, usize::MAX).await.map_err(|error| error.to_string())?;
        let Some(last) = found.last() else { return Err(format!("no entry at offset {next}, below end offset {end}")) };
        for applied in &found {
            let id = LogId { term: applied.entry.term, index: applied.entry.index };
            if applied.stamp != stamp(id.index) || !is_expected_entry(group.id(), id, &applied.entry) {
                return Err(format!("Raft group {}: applied entry {id:?} has the wrong content or stamp", group.id()));
            }
        }
        next = last.stamp.offset_end;
    }
    Ok(())
}

/// A synced WAL sector that is zeroed is never mistaken for a torn write: recovery reports damage, or loses nothing.
#[test]
fn zeroing_a_synced_wal_sector_never_causes_silent_data_loss() {
    let (sectors, reported) = block_on_paused(async {
        let trace = run_workload().await;
        let mut model = DiskModel::default();
        trace.steps.iter().for_each(|step| model.apply_step(step));
        let state = model.crash_states(false).into_iter().next_back().unwrap();
        let files = model.files(&state);
        let newest = *trace.expected.last().as_ref().unwrap();

        let mut sectors = 0;
        let mut reported = 0;
        for (path, content) in files.iter().filter(|(path, _)| path.ends_with(".wal")) {
            for position in (0..content.len()).step_by(SECTOR) {
                let mut damaged = files.clone();
                let sector = &mut damaged.get_mut(path).unwrap()[position..position + SECTOR];
                if sector.iter().all(|byte| *byte == 0) {
                    continue;
                }

                sector.fill(0);
                sectors += 1;
                match recover_from(damaged).await {
                    Err(_) => reported += 1,
                    // The sector held padding, a footer, or data that are also in a segment.
                    Ok((recovered_content, _)) => {
                        assert_eq!(recovered_content, *newest, "{path} at {position}: data was silently lost")
                    }
                }
            }
        }
        (sectors, reported)
    });

    eprintln!("{sectors} sectors zeroed, {reported} reported as damaged");
    assert!(reported > sectors / 4, "only {reported} of {sectors} zeroed sectors were reported as damaged");
}

/// If the newest WAL file is missing and the start is interrupted at any step, the next start still reports the loss.
#[test]
fn missing_newest_wal_file_is_reported_after_interrupted_recovery() {
    let states = block_on_paused(async {
        let mut node = TestNode::new(7);
        let directory = node.open_with(tiny_options()).await;
        let group = create_group(&directory, GROUP_A).await;
        for _ in 0..4 {
            save_vote(&group, b"voted").await.unwrap();
        }
        wait_for_seal().await;
        node.kill();

        let all = node.disk.files().into_iter();
        let mut files: Files = all.map(|(path, _)| (path.clone(), node.disk.content(&path).unwrap())).collect();
        let [_, newest] = &node.wal_files()[..] else { panic!("expected two WAL files, found {:?}", node.wal_files()) };
        files.remove(newest);

        let disk = disk_with_files(files.clone());
        read_directory(&disk).await.expect_err("the first recovery must report the missing file");

        let mut model = DiskModel::from_files(&files);
        let mut visited = BTreeSet::new();
        for (step_index, step) in disk.journal().iter().enumerate() {
            model.apply_step(step);
            for state in model.crash_states(false) {
                if visited.insert(state.clone()) {
                    let found = read_directory(&disk_with_files(model.files(&state))).await;
                    assert!(
                        found.is_err(),
                        "interrupted at step {step_index}, {state:?}: missing {newest} was not reported"
                    );
                }
            }
        }
        visited.len()
    });
    assert!(states > 20, "{states}");
}

fn block_on_paused<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(future))
}
