//! Model of a disk that enumerates every state in which a power loss may leave it.
//!
//! Any subset of the changes since a file's last sync may survive, and any sectors of one write. Of the changes to
//! names since their directory's last sync a prefix survives. (A journalling file system writes names in order and data
//! in any order.) A directory is a name in its parent; an empty directory is the same as none.

use crate::testing::disk::{NameChange, Names, Step, content::write_into};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const SECTOR: usize = 512;
/// Number of the latest unsynced changes for which every subset is tried; for earlier changes only prefixes are tried.
pub(super) const EXHAUSTIVE_CHANGES_MAX: usize = 12;

pub(super) type Files = BTreeMap<String, Vec<u8>>;

#[derive(Clone, Default)]
pub(super) struct DiskModel {
    inodes: BTreeMap<u64, Inode>,
    names: Names,
    unsynced_names: Vec<NameChange>,
    /// Number of disk steps taken so far; it also numbers each unsynced change.
    step_count: u64,
}

#[derive(Clone, Default)]
struct Inode {
    synced: Vec<u8>,
    /// Rises with each sync, so that states with different synced bytes differ.
    version: u64,
    /// Whether the file has summaries of the WAL, whose many unsynced writes would multiply the states. They all survive
    /// here: the newest summary demands the most of the WAL, and a torn one is ignored.
    is_summary: bool,
    unsynced: Vec<(u64, FileChange)>,
}

#[derive(Clone)]
enum FileChange {
    Write(u64, Bytes),
    Length(usize),
}

impl FileChange {
    fn sector_count(&self) -> usize {
        if let FileChange::Write(_, bytes) = self { bytes.len().div_ceil(SECTOR) } else { 0 }
    }

    fn apply(&self, content: &mut Vec<u8>, sectors: &SurvivingSectors) {
        match self {
            FileChange::Length(len) => content.resize(*len, 0),
            FileChange::Write(position, bytes) => {
                for (i, sector) in (0u32..).zip(bytes.chunks(SECTOR)).filter(|(i, _)| sectors.contains(*i)) {
                    write_into(content, position + u64::from(i) * SECTOR as u64, sector);
                }
            }
        }
    }
}

/// Sectors of a write that survive a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum SurvivingSectors {
    All,
    First(u32),
    From(u32),
    Without(u32),
    Only(u32),
    /// The sectors whose bit is set survive; the mask covers the first 64 sectors.
    Mask(u64),
}

impl SurvivingSectors {
    fn contains(&self, i: u32) -> bool {
        match *self {
            SurvivingSectors::All => true,
            SurvivingSectors::First(count) => i < count,
            SurvivingSectors::From(first) => i >= first,
            SurvivingSectors::Without(sector) => i != sector,
            SurvivingSectors::Only(sector) => i == sector,
            SurvivingSectors::Mask(mask) => i < 64 && mask & (1 << i) != 0,
        }
    }
}

/// Description of the disk after a power loss: the changes to files and names that survived. Equal states have equal
/// bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct CrashState {
    names: BTreeMap<String, u64>,
    versions: BTreeMap<u64, u64>,
    /// Surviving sectors of each unsynced change, by the change's number.
    surviving: BTreeMap<u64, SurvivingSectors>,
}

impl DiskModel {
    pub(super) fn from_files(files: &Files) -> Self {
        let mut medium = DiskModel::default();
        for (inode, synced) in (1..).zip(files.values()) {
            medium.inodes.insert(inode, Inode { synced: synced.clone(), ..Inode::default() });
        }
        medium.names = Names::of(files.keys().cloned().zip(1..).collect());
        medium
    }

    pub(super) fn apply_step(&mut self, step: &Step) {
        self.step_count += 1;
        if let Step::Named(NameChange::Link(path, inode)) = step {
            self.inodes.entry(*inode).or_default().is_summary = path.starts_with("wal/summary");
        }
        let is_summary = |inode| self.inodes.get(inode).is_some_and(|inode| inode.is_summary);
        match step {
            Step::Wrote { inode, position, bytes } if is_summary(inode) => {
                let inode = self.inodes.entry(*inode).or_default();
                inode.version = self.step_count;
                write_into(&mut inode.synced, *position, bytes);
            }
            Step::Synced { inode, .. } if is_summary(inode) => {}
            Step::Wrote { inode, position, bytes } => {
                let change = FileChange::Write(*position, bytes.clone());
                self.inodes.entry(*inode).or_default().unsynced.push((self.step_count, change));
            }
            Step::Length { inode, len } => {
                let change = FileChange::Length(usize::try_from(*len).unwrap());
                self.inodes.entry(*inode).or_default().unsynced.push((self.step_count, change));
            }
            Step::Synced { inode, changes } => {
                let inode = self.inodes.entry(*inode).or_default();
                inode.version = self.step_count;
                for (_, change) in inode.unsynced.drain(..*changes) {
                    change.apply(&mut inode.synced, &SurvivingSectors::All);
                }
            }
            Step::Named(change) => self.unsynced_names.push(change.clone()),
            Step::FolderSynced(directory) => {
                let (synced, remaining) = self.unsynced_names.drain(..).partition(|change| change.is_in(directory));
                self.unsynced_names = remaining;
                let synced: Vec<NameChange> = synced;
                synced.iter().for_each(|change| self.names.apply(change));
            }
        }
    }

    /// Returns all states that a power loss may leave now. With `deep`, more ways to tear a write are included: for
    /// a small write, every subset of its sectors.
    pub(super) fn crash_states(&self, deep: bool) -> BTreeSet<CrashState> {
        let mut states = BTreeSet::new();
        let mut names = self.names.clone();
        for change in std::iter::once(None).chain(self.unsynced_names.iter().map(Some)) {
            if let Some(change) = change {
                names.apply(change);
            }

            let mut reachable = names.clone();
            reachable.forget_unreachable();
            let linked_inodes: BTreeSet<u64> = reachable.files.values().copied().collect();
            let version_of = |(id, inode): (&u64, &Inode)| linked_inodes.contains(id).then_some((*id, inode.version));
            let versions: BTreeMap<u64, u64> = self.inodes.iter().filter_map(version_of).collect();

            let unsynced =
                self.inodes.iter().filter(|(id, _)| linked_inodes.contains(id)).flat_map(|(_, i)| &i.unsynced);
            let mut unsynced: Vec<(u64, usize)> =
                unsynced.map(|(change_id, change)| (*change_id, change.sector_count())).collect();
            unsynced.sort_unstable();
            for surviving in surviving_subsets(&unsynced, deep) {
                states.insert(CrashState { names: reachable.files.clone(), versions: versions.clone(), surviving });
            }
        }
        states
    }

    /// Returns the number of unsynced changes to files, each of which may or may not survive a power loss.
    pub(super) fn unsynced_count(&self) -> usize {
        self.inodes.values().map(|inode| inode.unsynced.len()).sum()
    }

    /// Returns the path and content of each file that the disk holds in `state`.
    pub(super) fn files(&self, state: &CrashState) -> Files {
        let content = |inode: &u64| {
            let Some(inode) = self.inodes.get(inode) else { return Vec::new() };
            let mut content = inode.synced.clone();
            for (change_id, change) in &inode.unsynced {
                if let Some(sectors) = state.surviving.get(change_id) {
                    change.apply(&mut content, sectors);
                }
            }
            content
        };
        state.names.iter().map(|(name, inode)| (name.clone(), content(inode))).collect()
    }
}

type SurvivingChanges = BTreeMap<u64, SurvivingSectors>;

/// Returns the subsets of the unsynced changes that a power loss may leave. Each change is given as (its number, its
/// count of sectors).
fn surviving_subsets(unsynced: &[(u64, usize)], deep: bool) -> Vec<SurvivingChanges> {
    let intact = |chosen: &[(u64, usize)]| {
        chosen.iter().map(|(change_id, _)| (*change_id, SurvivingSectors::All)).collect::<SurvivingChanges>()
    };
    let mut all: Vec<SurvivingChanges> = (0..=unsynced.len()).map(|len| intact(&unsynced[..len])).collect();

    let (first, last) = unsynced.split_at(unsynced.len().saturating_sub(EXHAUSTIVE_CHANGES_MAX));
    for mask in 0u32..1 << last.len() {
        let chosen = last.iter().enumerate().filter(|(i, _)| mask & (1 << i) != 0).map(|(_, change)| *change);
        let chosen: Vec<_> = first.iter().copied().chain(chosen).collect();
        all.push(intact(&chosen));
    }

    // One write is torn; of the other changes all survive, or only the earlier ones, or none.
    for (i, (change_id, sectors)) in unsynced.iter().enumerate() {
        for torn in tear_patterns(u32::try_from(*sectors).unwrap(), deep) {
            for others in [unsynced, &unsynced[..i], &[]] {
                let mut kept = intact(others);
                kept.insert(*change_id, torn);
                all.push(kept);
            }
        }
    }

    all
}

/// Returns ways to tear a write: a prefix survives, or all sectors but one; sampled for large writes. `deep` adds
/// further subsets.
fn tear_patterns(sectors: u32, deep: bool) -> Vec<SurvivingSectors> {
    if deep && sectors <= 9 {
        return (1..(1u64 << sectors) - 1).map(SurvivingSectors::Mask).collect();
    }

    let step = (sectors / 8).max(1);
    let positions = (0..sectors).filter(|sector| sector % step == 0 || *sector + 1 == sectors);
    let all = positions.flat_map(|sector| {
        let basic = [SurvivingSectors::First(sector), SurvivingSectors::Without(sector)];
        let extra = [SurvivingSectors::From(sector), SurvivingSectors::Only(sector)];
        basic.into_iter().chain(deep.then_some(extra).into_iter().flatten())
    });
    all.filter(|tear| !matches!(tear, SurvivingSectors::First(0) | SurvivingSectors::From(0))).collect()
}
