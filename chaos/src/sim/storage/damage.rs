//! Faults that damage files, and their choice by the nemesis.

use super::{
    DAMAGE_ON_STOPPED_NODE, SINGLE_COPY_LEFT,
    inventory::{BLOCK, Content, DiskImage, Extent, FileKind, Inventory, to_usize},
};
use crate::sim::{
    faults::{Fault, NodeRef},
    nemesis::{random_between, random_choice, random_downtime_ms, random_node},
    world::World,
};
use highwater_raft::{observe::digest, testing::disk::SimDisk};
use serde::{Deserialize, Serialize};
use std::{ops::Range, rc::Rc};

/// Number of places that a fault tries before it is skipped, because each holds a last copy.
const PLACES_MAX: u64 = 8;

/// A way in which a file is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DamageKind {
    /// One bit changes.
    BitError,
    /// Reads of a block of 4 KiB fail until it is written again.
    BadSector,
    /// The file disappears.
    LostFile,
}

impl DamageKind {
    pub(super) const ALL: [Self; 3] = [Self::BitError, Self::BadSector, Self::LostFile];

    pub(super) fn coverage_point(self) -> &'static str {
        match self {
            Self::BitError => "damage: bit error",
            Self::BadSector => "damage: bad sector",
            Self::LostFile => "damage: lost file",
        }
    }
}

impl FileKind {
    pub(super) const ALL: [Self; 7] = [
        Self::OpenSegment,
        Self::SealedSegment,
        Self::Shared,
        Self::Wal,
        Self::Index,
        Self::References,
        Self::Checkpoint,
    ];

    pub(super) fn coverage_point(self) -> &'static str {
        match self {
            Self::OpenSegment => "damage to an open segment",
            Self::SealedSegment => "damage to a sealed segment",
            Self::Shared => "damage to a shared file",
            Self::Wal => "damage to a WAL file",
            Self::Index => "damage to an index",
            Self::References => "damage to a reference table",
            Self::Checkpoint => "damage to a checkpoint",
        }
    }
}

/// The part of a disk in which a fault chooses its place.
#[derive(Clone, Copy)]
pub(in crate::sim) enum Target<'a> {
    /// Any file of this kind.
    Kind(FileKind),
    /// The entries in files of this kind that are closest to the entry that the previous fault aimed at.
    NearPrevious(FileKind),
    /// Any file whose path contains this text.
    PathContaining(&'a str),
}

/// Damage at a certain place.
struct Damage<'a> {
    kind: DamageKind,
    path: &'a str,
    bytes: Range<usize>,
    bit: u8,
}

impl<'a> Damage<'a> {
    fn within(extent: &'a Extent, kind: DamageKind, random: u64) -> Self {
        let position = extent.bytes.start + to_usize((random >> 24) % extent.bytes.len() as u64);
        let block = position / BLOCK * BLOCK;
        let bytes = match kind {
            DamageKind::BitError => position..position + 1,
            DamageKind::BadSector => block..block + BLOCK,
            DamageKind::LostFile => 0..usize::MAX,
        };
        Self { kind, path: &extent.path, bytes, bit: random.to_be_bytes()[0] % 8 }
    }

    fn overlaps(&self, extent: &Extent) -> bool {
        extent.path == self.path && extent.bytes.start < self.bytes.end && self.bytes.start < extent.bytes.end
    }

    /// Returns the image as it would be after the damage.
    fn preview(&self, image: &DiskImage) -> DiskImage {
        let mut after = image.clone();
        if let Some(mut content) = after.0.remove(self.path).filter(|_| self.kind != DamageKind::LostFile) {
            content.iter_mut().take(self.bytes.end).skip(self.bytes.start).for_each(|byte| *byte = !*byte);
            after.0.insert(self.path.into(), content);
        }
        after
    }

    fn apply(&self, disk: &SimDisk) {
        match self.kind {
            DamageKind::BitError => disk.flip_bit(self.path, self.bytes.start as u64, self.bit),
            DamageKind::BadSector => disk.fail_reads(self.path, self.bytes.start as u64..self.bytes.end as u64),
            DamageKind::LostFile => disk.lose_file(self.path),
        }
    }
}

impl World {
    /// Damages a node's file at a place that `random` selects, unless that would destroy the last copy of an entry or
    /// endanger a majority. Returns whether it did.
    pub(in crate::sim) fn damage_file(
        self: &Rc<Self>,
        node: u32,
        target: Target<'_>,
        kind: DamageKind,
        random: u64,
    ) -> bool {
        let image = self.disk_image(node);
        let replicas = self.atlas.borrow().replicas_on(node);
        let before = Inventory::read(&image, &replicas);
        let places = self.places(&before, target);
        if places.is_empty() || self.is_starting(node) {
            return false;
        }

        let others = self.other_disks(node);
        let mut may_become_faulty = None;
        for attempt in 0..PLACES_MAX {
            let random = digest([&random.to_be_bytes()[..], &attempt.to_be_bytes()[..]]);
            let extent = places[to_usize(random % places.len() as u64)];
            let damage = Damage::within(extent, kind, random);

            // A loss of power may take an unsynced seal, and make the frame before it the last one.
            let may_look_torn = kind == DamageKind::BitError
                && self.unsynced_bytes(node) > 0
                && before.extents[before.last_sealed.clone()].iter().any(|extent| damage.overlaps(extent));
            if may_look_torn {
                continue;
            }

            let is_vital = before.extents.iter().any(|it| it.content == Content::Vital && damage.overlaps(it));
            if is_vital && !*may_become_faulty.get_or_insert_with(|| self.may_make_faulty(node)) {
                continue;
            }
            let destroyed = before.destroyed_in(&Inventory::read(&damage.preview(&image), &replicas));
            let copies = self.fewest_copies(&others, &destroyed).filter(|_| !is_vital);
            if copies.is_some_and(|copies| copies < self.copies_min()) {
                continue;
            }

            self.with_disk(node, |disk| damage.apply(disk));
            self.record_fault(format!(
                "node {node}: {kind:?} in {} at byte {}; entries {:?} to {:?}",
                damage.path,
                damage.bytes.start,
                destroyed.keys().next(),
                destroyed.keys().next_back()
            ));
            if is_vital {
                self.note_vital_damage(node);
            }
            self.add_damage(node, &before, destroyed, copies == Some(1));
            if let Content::Entry(key) = extent.content {
                self.atlas.borrow_mut().last_target = Some(key);
            }

            let mut coverage = self.coverage.borrow_mut();
            coverage.count_point(kind.coverage_point(), 1);
            coverage.count_point(extent.kind.coverage_point(), 1);
            coverage.count_point(DAMAGE_ON_STOPPED_NODE, (!self.is_running(node)).into());
            coverage.count_point(SINGLE_COPY_LEFT, (copies == Some(1)).into());
            return true;
        }
        false
    }

    /// Returns the extents among which a fault chooses.
    fn places<'i>(&self, inventory: &'i Inventory, target: Target<'_>) -> Vec<&'i Extent> {
        let is_target = |extent: &&Extent| match target {
            Target::Kind(kind) | Target::NearPrevious(kind) => extent.kind == kind,
            Target::PathContaining(text) => extent.path.contains(text),
        };
        let mut places: Vec<_> = inventory.extents.iter().filter(is_target).collect();

        if let (Target::NearPrevious(_), Some((group, index))) = (target, self.atlas.borrow().last_target) {
            places.sort_by_key(|extent| match extent.content {
                Content::Entry(key) if key.0 == group => key.1.abs_diff(index),
                _ => u64::MAX,
            });
            places.truncate(3);
        }
        places
    }
}

/// Draws damage to several nodes at once, often in the same or in neighbouring entries. The first node may be stopped
/// meanwhile. Afterwards nodes may restart, so that they read their files, or one may lose its disk.
pub(in crate::sim) fn draw_damage(world: &World) -> Fault {
    use DamageKind::{BadSector, BitError, LostFile};
    let first = random_node(world);
    let mut faults = Vec::new();
    if world.env.random_below(4) == 0 {
        faults.push(Fault::Kill { node: first, down_ms: random_downtime_ms(world) });
    }

    let mut node = first;
    let mut file = random_choice(world, &FileKind::ALL);
    for nth in 0..random_between(world, 1, 6) {
        let near = nth > 0 && world.env.random_below(2) == 0;
        if !near {
            let with_entries = [FileKind::OpenSegment, FileKind::SealedSegment, FileKind::Shared];
            file = random_choice(world, &[&FileKind::ALL[..], &with_entries].concat());
        }
        let how = random_choice(world, &[BitError, BitError, BadSector, BadSector, LostFile]);
        let random = world.env.random_u64() >> 1;
        faults.push(Fault::Damage { node: NodeRef::Node(node), file, how, near, random });
        node = world.next_node(node);
    }

    let down_ms = random_downtime_ms(world);
    faults.extend(match world.env.random_below(8) {
        0 | 1 => Some(Fault::Crash { node: first, down_ms }),
        2 => Some(Fault::Blackout { down_ms }),
        3 | 4 => world.pick_node_to_damage().map(|node| Fault::Wipe { node, down_ms }),
        _ => None,
    });
    Fault::Concurrent { faults }
}
