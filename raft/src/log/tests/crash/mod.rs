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
//! `HIGHWATER_CRASH=deep` (with `-- --nocapture every_crash`, to see progress) also tries each subset of the sectors of
//! small writes, recovers twice from every state, and interrupts more recoveries. If there are more than
//! [`DEEP_STATES_MAX`] such states it tries a sample, the same in each run: a few minutes in a debug build.

mod medium;
mod workload;

use super::*;
use medium::{Files, Medium, SECTOR, SUBSETS_OF, State};
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
};
use workload::{Life, Logical, Seen, checkpoint, is_content, live, offset_at, stamp, tiny};

/// Sampling interval: every n-th recovery is followed by a second one.
const RECOVERED_TWICE: usize = 4;
/// Sampling interval: every n-th recovery is also interrupted by a power loss at each of its steps.
const BROKEN_OFF: usize = 200;
/// Sampling interval that replaces `INTERRUPT_INTERVAL` in a `deep` run. Interrupting one recovery costs about fifty
/// more recoveries, so interrupting all would take hours.
const DEEP_BROKEN_OFF: usize = 40;
/// Maximum number of states that a `deep` run tries in addition to the usual ones.
const DEEP_STATES: usize = 50_000;
/// Number of disk states tried between two progress lines of a `deep` run.
const PROGRESS: usize = 1_000;

#[derive(Default, Debug)]
struct Counts {
    points: usize,
    /// Largest number of changes that were unsynced at one point.
    unsynced: usize,
    states: usize,
    /// Largest number of changes that were unsynced at one point of a recovery.
    unsynced_in_recovery: usize,
    recoveries_broken: usize,
    states_in_recovery: usize,
}

/// Optional checks to run on a state: a second recovery, and interrupted recoveries.
#[derive(Clone, Copy)]
struct Often {
    twice: bool,
    broken_off: bool,
}

#[test]
fn every_crash_leaves_what_was_acknowledged() {
    let deep = std::env::var_os("HIGHWATER_CRASH").is_some_and(|v| v == "deep");
    let counts = run(async move {
        let life = live().await;
        reaches_what_it_is_for(&life);
        let further = deep.then(|| Further::of(&life));

        let mut counts = Counts { points: life.steps.len() + 1, ..Counts::default() };
        let mut medium = Medium::default();
        let mut known: BTreeMap<State, usize> = BTreeMap::new();
        for point in 0..=life.steps.len() {
            if let Some(step) = point.checked_sub(1) {
                medium.take(&life.steps[step]);
            }
            counts.unsynced = counts.unsynced.max(medium.unsynced());

            let (acked, asked) = life.bounds(point);
            let mut states = medium.states(false);
            if let Some(further) = &further {
                states.extend(medium.states(true).into_iter().filter(|left| further.takes(left)));
            }

            for left in states {
                let held = match known.get(&left) {
                    Some(held) => *held,
                    None => {
                        counts.states += 1;
                        if deep && counts.states.is_multiple_of(PROGRESS) {
                            eprintln!("step {point} of {}: {counts:?}", life.steps.len());
                        }

                        let files = medium.files(&left);
                        let each = |n: usize| counts.states.is_multiple_of(n);
                        let broken_off = each(if deep { DEEP_BROKEN_OFF } else { BROKEN_OFF });
                        let often = Often { twice: deep || each(RECOVERED_TWICE), broken_off };

                        let held = recovered(&life, files, (acked, asked), often, &mut counts).await;
                        let held = held.unwrap_or_else(|why| panic!("step {point}, {left:?}: {why}"));
                        known.insert(left.clone(), held);
                        held
                    }
                };
                assert!(
                    (acked..=asked).contains(&held),
                    "step {point}: recovered up to operation {held}, expected {acked}..={asked}; {left:?}"
                );
            }
            known.retain(|_, held| *held >= acked);
        }
        counts
    });

    eprintln!("{counts:?}");
    // With more changes some subsets would be left out.
    assert!(counts.unsynced.max(counts.unsynced_in_recovery) <= SUBSETS_OF, "{counts:?}");
    assert!(counts.points > 300 && counts.states > 2_500 && counts.states_in_recovery > 800, "{counts:?}");
}

/// Sample of the additional states of a `deep` run. It is chosen by their hash, so each run tries the same ones.
struct Further {
    each: u64,
}

impl Further {
    fn of(life: &Life) -> Self {
        let mut medium = Medium::default();
        let mut all = BTreeSet::new();
        for step in &life.steps {
            medium.take(step);
            all.extend(medium.states(true).iter().map(number));
        }

        let each = all.len().div_ceil(DEEP_STATES).max(1);
        eprintln!("{} states: sampling 1 in {each} in addition to the usual ones", all.len());
        Self { each: each as u64 }
    }

    fn takes(&self, left: &State) -> bool {
        number(left).is_multiple_of(self.each)
    }
}

fn number(left: &State) -> u64 {
    let mut hasher = DefaultHasher::new();
    left.hash(&mut hasher);
    hasher.finish()
}

/// Checks that the workload covers what this test is for: WAL files are recycled and used again, segments are created
/// and deleted, and checkpoint files are written.
fn reaches_what_it_is_for(life: &Life) {
    let named = |wanted: &dyn Fn(&str, &str) -> bool| {
        use crate::testing::disk::{NameChange, Step};
        let count = life.steps.iter().filter(|step| match step {
            Step::Named(NameChange::Rename(from, to)) => wanted(from, to),
            Step::Named(NameChange::Link(to, _)) => wanted("", to),
            Step::Named(NameChange::Unlink(from)) => wanted(from, ""),
            _ => false,
        });
        count.count()
    };

    let retired = named(&|from, to| from.ends_with(".wal") && (to.is_empty() || to.contains("spare-")));
    let reused = named(&|from, to| from.contains("spare-") && to.ends_with(".wal"));
    let segments = named(&|_, to| to.ends_with(".seg"));
    let gone = named(&|from, to| from.ends_with(".seg") && to.is_empty());
    let bases = named(&|_, to| to.ends_with(".base"));
    let restarts = named(&|_, to| to.ends_with("/restart"));

    let reached = [retired, reused, segments, gone, bases, restarts];
    assert!(
        reached.iter().all(|count| *count > 0),
        "the workload must cover each of [WAL files retired, WAL files reused, segments created, \
         segments deleted, base checkpoints, restart checkpoints]: {reached:?}"
    );
}

/// Shows that the crash check can fail: if the syncs of the directory `groups` are left out, a group's directory may be
/// lost, and the check detects that.
#[test]
fn a_folder_whose_name_is_not_synced_is_missed() {
    use crate::testing::disk::Step;
    let why = run(async {
        let life = live().await;
        let mut medium = Medium::default();
        let of_groups = |step: &Step| matches!(step, Step::FolderSynced(folder) if folder == "groups");
        life.steps.iter().filter(|step| !of_groups(step)).for_each(|step| medium.take(step));
        for left in medium.states(false).into_iter().rev() {
            if let Err(why) = open(medium.files(&left)).await {
                return Some(why);
            }
        }
        None
    });
    assert!(why.as_ref().is_some_and(|why| why.starts_with("Raft group ")), "{why:?}");
}

/// Recovers from `files`, and returns the number of the operation after which the workload had the recovered state.
/// That number must lie within `bounds`: the last acknowledged and the last requested operation.
async fn recovered(
    life: &Life,
    files: Files,
    bounds: (usize, usize),
    often: Often,
    counts: &mut Counts,
) -> Result<usize, String> {
    let (seen, disk) = open(files.clone()).await?;
    let held = place(life, &seen, bounds)?;
    let steps = disk.journal();

    if often.twice {
        // The second start finds all that the first one wrote.
        let now = disk.files().into_iter().map(|(path, _)| (path.clone(), disk.content(&path).unwrap())).collect();
        let (again, _) = open(now).await.map_err(|why| format!("second recovery failed: {why}"))?;
        if again != seen {
            return Err(format!("second recovery found {again:?}, but the first found {seen:?}"));
        }
    }

    if often.broken_off {
        counts.recoveries_broken += 1;
        let mut medium = Medium::of(&files);
        let mut known = BTreeSet::new();
        for (at, step) in steps.iter().enumerate() {
            medium.take(step);
            counts.unsynced_in_recovery = counts.unsynced_in_recovery.max(medium.unsynced());
            for left in medium.states(false) {
                if !known.insert(left.clone()) {
                    continue;
                }

                counts.states_in_recovery += 1;
                let (found, _) = open(medium.files(&left))
                    .await
                    .map_err(|why| format!("recovery interrupted at step {at}: {why}"))?;
                if found != seen {
                    return Err(format!(
                        "recovery interrupted at step {at}, {left:?}: found {found:?}, expected {seen:?}"
                    ));
                }
            }
        }
    }

    Ok(held)
}

fn place(life: &Life, seen: &Seen, (acked, asked): (usize, usize)) -> Result<usize, String> {
    let found = (acked..=asked).rev().find(|n| life.seen[*n] == *seen);
    found.ok_or_else(|| {
        let before = (0..life.seen.len()).rev().find(|n| life.seen[*n] == *seen);
        format!(
            "expected the state after an operation from {acked} (last acknowledged) to {asked} (last requested), \
             found the state after {before:?}: {seen:?}"
        )
    })
}

/// Opens a data directory made of `files`, reads all its content, then kills the simulated process. Returns the content
/// and the disk.
async fn open(files: Files) -> Result<(Seen, Arc<SimDisk>), String> {
    let disk = holding(files);
    read_all(&disk).await.map(|seen| (seen, disk))
}

fn holding(files: Files) -> Arc<SimDisk> {
    let env = Env::simulated(5, 1_700_000_000_000, TaskSet::default());
    let disk = SimDisk::holding(env, SimLimits::instant(), files);
    disk.keep_journal();
    disk
}

async fn read_all(disk: &Arc<SimDisk>) -> Result<Seen, String> {
    let tasks = TaskSet::default();
    let env = Env::simulated(5, 1_700_000_000_000, tasks.clone());
    let directory = Directory::open(disk.clone(), tiny(), env).await.map_err(|error| error.to_string())?;

    let mut seen = Seen::default();
    for (id, replica, health) in directory.groups() {
        if let Health::Faulty(why) = health {
            return Err(format!("Raft group {id}: {why}"));
        }
        let group = directory.group(id).unwrap();
        seen.groups.insert(id, read(&group, replica).await?);
    }
    seen.notes.extend(directory.noted("cluster").map(|value| ("cluster".to_owned(), value)));

    if let Some(why) = directory.damaged() {
        return Err(why);
    }
    tasks.crash();
    Ok(seen)
}

async fn read(group: &Group, replica: ReplicaId) -> Result<Logical, String> {
    let purged = group.purged();
    let from = purged.map_or(0, |id| id.index + 1);
    let mut entries = Vec::new();
    for found in group.read(from, u64::MAX, usize::MAX).await.map_err(|error| error.to_string())? {
        let id = LogId { term: found.term, index: found.index };
        if !is_content(group.id(), id, &found) || id.index != from + entries.len() as u64 {
            return Err(format!("Raft group {}: entry {id:?} has the wrong content or index", group.id()));
        }
        entries.push(id);
    }

    let last = entries.last().copied().or(purged);
    if group.last() != last {
        return Err(format!("Raft group {}: log ends at {last:?}, but last() returns {:?}", group.id(), group.last()));
    }

    let restart = group.restart_checkpoint();
    let fits = restart.as_ref().map(|c| c.last) >= purged && restart.as_ref().map(|c| c.last) <= last;
    if !fits || restart.as_ref().is_some_and(|found| *found != checkpoint(found.last)) {
        return Err(format!("Raft group {}: invalid restart checkpoint {restart:?}", group.id()));
    }

    served(group).await?;
    Ok(Logical { replica: replica.0, vote: group.vote(), purged, entries })
}

/// Checks that all applied entries, in segments too, can be read.
async fn served(group: &Group) -> Result<(), String> {
    let mut next = group.start_offset();
    let end = group.applied().map_or(0, |id| offset_at(id.index + 1));
    while next < end {
        let found = group.read_applied(next, usize::MAX).await.map_err(|error| error.to_string())?;
        let Some(last) = found.last() else { return Err(format!("no entry at offset {next}, below end offset {end}")) };
        for applied in &found {
            let id = LogId { term: applied.entry.term, index: applied.entry.index };
            if applied.stamp != stamp(id.index) || !is_content(group.id(), id, &applied.entry) {
                return Err(format!("Raft group {}: applied entry {id:?} has the wrong content or stamp", group.id()));
            }
        }
        next = last.stamp.offset_end;
    }
    Ok(())
}

/// A synced WAL sector that is zeroed is never mistaken for a torn write: recovery reports damage, or loses nothing.
#[test]
fn a_synced_sector_that_is_gone_is_said() {
    let (sectors, said) = run(async {
        let life = live().await;
        let mut medium = Medium::default();
        life.steps.iter().for_each(|step| medium.take(step));
        let left = medium.states(false).into_iter().next_back().unwrap();
        let files = medium.files(&left);
        let newest = *life.seen.last().as_ref().unwrap();

        let mut sectors = 0;
        let mut said = 0;
        for (path, content) in files.iter().filter(|(path, _)| path.ends_with(".wal")) {
            for at in (0..content.len()).step_by(SECTOR) {
                let mut hurt = files.clone();
                let gone = &mut hurt.get_mut(path).unwrap()[at..at + SECTOR];
                if gone.iter().all(|byte| *byte == 0) {
                    continue;
                }

                gone.fill(0);
                sectors += 1;
                match open(hurt).await {
                    Err(_) => said += 1,
                    // The sector held padding, a footer, or data that are also in a segment.
                    Ok((seen, _)) => assert_eq!(seen, *newest, "{path} at {at}: data was silently lost"),
                }
            }
        }
        (sectors, said)
    });

    eprintln!("{sectors} sectors zeroed, {said} reported as damaged");
    assert!(said > sectors / 4, "only {said} of {sectors} zeroed sectors were reported as damaged");
}

/// If the newest WAL file is missing and the start is interrupted at any step, the next start still reports the loss.
#[test]
fn a_newest_file_that_is_gone_is_said_by_every_start() {
    let states = run(async {
        let mut node = Node::new(7);
        let directory = node.open_with(tiny()).await;
        let group = create(&directory, G).await;
        for _ in 0..4 {
            vote(&group, b"voted").await.unwrap();
        }
        sealed().await;
        node.kill();

        let all = node.disk.files().into_iter();
        let mut files: Files = all.map(|(path, _)| (path.clone(), node.disk.content(&path).unwrap())).collect();
        let [_, newest] = &node.wal_files()[..] else { panic!("expected two WAL files, found {:?}", node.wal_files()) };
        files.remove(newest);

        let disk = holding(files.clone());
        read_all(&disk).await.expect_err("the first recovery must report the missing file");

        let mut medium = Medium::of(&files);
        let mut known = BTreeSet::new();
        for (at, step) in disk.journal().iter().enumerate() {
            medium.take(step);
            for left in medium.states(false) {
                if known.insert(left.clone()) {
                    let found = read_all(&holding(medium.files(&left))).await;
                    assert!(found.is_err(), "interrupted at step {at}, {left:?}: missing {newest} was not reported");
                }
            }
        }
        known.len()
    });
    assert!(states > 20, "{states}");
}

fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(future))
}
