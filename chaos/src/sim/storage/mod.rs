//! Decaying disks: bit errors, bad sectors and lost files, which stay unnoticed until a node reads or scrubs them.
//!
//! ```text
//!  fault ─▶ inventory of the disk, before and after ─▶ destroyed entries ─▶ atlas: is a safe copy left? ─▶ damage
//!  end of the run ─▶ each node scrubs ─▶ inventories: everything is intact, and equal on all replicas
//! ```
//! Damage that may make a replica faulty also needs the consent of the [quorum guard](super::quorum_guard).

mod atlas;
mod damage;
mod inventory;

pub use damage::DamageKind;
pub use inventory::FileKind;

pub(super) use atlas::Atlas;
pub(super) use damage::{Target, draw_damage};

use super::world::World;
use crate::history::{EventKind, StorageEvent};
use futures_util::{FutureExt as _, future::join_all};
use highwater_raft::log::{Pacer, ScrubPosition};
use inventory::{EntryId, EntryKey};
use std::{collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const DAMAGE_ON_STOPPED_NODE: &str = "damage on a stopped node";
const SINGLE_COPY_LEFT: &str = "entry left with one intact copy";
const DISK_LOST_BESIDE_DAMAGE: &str = "disk lost while another is damaged";

/// Pause between two inspections of a damaged disk.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);
/// Time that the nodes have at the end of a run to repair all damage.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(40);

/// Returns the coverage points of damage that the simulator counts itself.
pub(super) fn coverage_points() -> impl Iterator<Item = &'static str> {
    let kinds = DamageKind::ALL.map(DamageKind::coverage_point).into_iter();
    let files = FileKind::ALL.map(FileKind::coverage_point);
    kinds.chain(files).chain([DAMAGE_ON_STOPPED_NODE, SINGLE_COPY_LEFT, DISK_LOST_BESIDE_DAMAGE])
}

/// Updates the atlas as nodes repair their damage, until the task is dropped.
pub(super) async fn watch_repairs(world: Rc<World>) {
    loop {
        sleep(INSPECTION_INTERVAL).await;
        world.note_repairs();
    }
}

/// Has each node scrub its disk, waits for the repairs, and records the damage that remains.
pub(super) async fn verify_disks(world: &World) {
    if world.options.schedule.scrub_ms.is_none() {
        join_all(world.node_ids().map(|node| scrub(world, node))).await;
    }

    let deadline = Instant::now() + REPAIR_TIMEOUT;
    let mut problems = find_problems(world);
    while !problems.is_empty() && Instant::now() < deadline {
        sleep(INSPECTION_INTERVAL).await;
        problems = find_problems(world);
    }
    for (node, text) in problems {
        world.record(node, EventKind::Storage(StorageEvent::NotRepaired { text }));
    }
}

/// Runs one pass of a node's scrubber, unthrottled.
async fn scrub(world: &World, id: u32) {
    let (Some(node), Some(tasks)) = (world.node(id), world.tasks_of(id)) else { return };
    let pacer: Pacer = Arc::new(|_| std::future::ready(()).boxed());
    let mut next = Some(ScrubPosition::default());
    while let Some(position) = next {
        next = tasks.tag(node.directory().scrub_next(position, pacer.clone())).await.unwrap_or_else(|error| {
            super::record_failure(format!("failed to scrub node {id}: {error}"));
            None
        });
    }
}

/// Lists the damage on each node, and the entries in its segments that differ from another node's.
fn find_problems(world: &World) -> Vec<(u32, String)> {
    let mut problems = Vec::new();
    let mut first_copies: BTreeMap<EntryKey, (u32, EntryId)> = BTreeMap::new();
    for node in world.node_ids() {
        let inventory = world.inventory(node);
        problems.extend(world.describe_damage(node, &inventory).into_iter().map(|text| (node, text)));

        for (key, id) in inventory.in_segments {
            let (other, expected) = *first_copies.entry(key).or_insert((node, id));
            if id != expected {
                problems.push((node, format!("entry {} of Raft group {} differs from node {other}'s", key.1, key.0)));
            }
        }
    }
    problems
}
