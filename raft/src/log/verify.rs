//! Verification of a whole segment from the medium, with the payloads that it refers to and the files beside it.

use super::{
    Pacer,
    context::DirectoryContext,
    index::SparseIndex,
    jobs::{RecyclerJob, Replacement, SegmentCheck},
    reference_table,
    references::ReferenceList,
    segment::{self, SegmentRange},
    segment_cursor::ReadMode,
    segment_scan::{Scanned, SegmentScan},
    staging::StagedWrites,
    state::SharedGroupState,
};
use highwater_util::StorageBug;
use std::{collections::BTreeSet, io, sync::Arc};
use tokio::sync::mpsc;

/// Why a segment is verified.
pub(super) enum Cause {
    /// A read has failed, possibly because of the index.
    FailedRead,
    /// A start has found a sign of damage among the names of the files.
    Suspicion,
    Scrub(Pacer),
}

/// Verifies the entries of `range`, and records and reports their damage. Does nothing if the segment is deleted or
/// rewritten meanwhile.
pub(super) async fn verify_segment(
    context: &DirectoryContext,
    shared: &Arc<SharedGroupState>,
    range: SegmentRange,
    cause: Cause,
) -> io::Result<()> {
    if range.entries().is_empty() || shared.state().unchanged_segment(&range).is_none() {
        return Ok(());
    }
    let owner = shared.owner;
    let pacer = if let Cause::Scrub(pacer) = &cause { Some(pacer.clone()) } else { None };
    let is_scrub = pacer.is_some();
    let mode = ReadMode::Medium(pacer);

    let follows_references = !(is_scrub && StorageBug::ScrubSkipsShared.is_injected());
    let mut scan = SegmentScan::open(context, owner, range, mode.clone(), follows_references).await?;
    let has_damaged_header = scan.has_damaged_header().await?;
    let mut index = SparseIndex::starting_at(range.segment.first);
    let mut damage = Vec::new();
    while let Some(scanned) = scan.next().await? {
        match scanned {
            Scanned::Intact(stored) => index.add(&stored.applied.stamp, stored.position, stored.reference.is_some()),
            Scanned::Damaged(found) => {
                index.add_damaged(found.entries.clone(), found.offsets.as_ref().map_or(0, |offsets| offsets.start));
                damage.push(found);
            }
        }
    }

    let has_damage = !damage.is_empty();
    if StorageBug::OpenSegmentGivenUp.is_injected() && has_damage && range.is_open {
        shared.mark_faulty("the open segment is damaged".into());
    }
    let is_index_incomplete = is_scrub && context.read_index_file(owner, &range, &mode).await.end < range.end;
    let lists = reference_table::lists_of(owner, &scan.references);
    let table_problem = check_table(context, shared, &range, &lists, has_damage).await?;

    let (had_damage, new_damage) = {
        let mut state = shared.state();
        let Some(segment) = state.unchanged_segment(&range) else { return Ok(()) };
        segment.max_timestamp = None;
        let had_damage = state.damage.iter().any(|known| range.entries().contains(&known.entries.start));
        (had_damage, state.set_damage(range.entries(), damage))
    };
    new_damage.iter().for_each(|damage| context.report_damage(shared, damage));
    table_problem.iter().for_each(|reason| context.report_replaced_file(reason));
    if has_damaged_header && !has_damage {
        context.report_replaced_file(&format!("{}: the header is corrupt", range.segment.path(owner)));
        let rewrite = Replacement::Segment(range.segment.first, Vec::new());
        context.submit_job(RecyclerJob::Repair(shared.clone(), rewrite, mpsc::channel(1).0));
    }

    let index = (!is_scrub || had_damage || has_damage || is_index_incomplete).then(|| Arc::new(index));
    if let Some(index) = &index {
        context.indexes.insert(owner, &range, index.clone());
    }
    if index.is_some() || table_problem.is_some() {
        let check = SegmentCheck { range, index, lists: table_problem.map(|_| lists), has_stray_files: !is_scrub };
        context.submit_job(RecyclerJob::SaveCheck(shared.clone(), Box::new(check)));
    }
    Ok(())
}

/// Returns what is wrong with a segment's reference table, given the lists that its entries call for.
async fn check_table(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    range: &SegmentRange,
    lists: &[ReferenceList],
    has_damage: bool,
) -> io::Result<Option<String>> {
    if !context.has_reference_tables() {
        return Ok(None);
    }
    let stored = match reference_table::read(context, shared.owner, &range.segment, true).await? {
        Ok(stored) => stored,
        Err(reason) => return Ok(Some(reason)),
    };
    let files = |lists: &[ReferenceList]| -> BTreeSet<u64> {
        lists.iter().filter(|list| list.first < range.end).map(|list| list.file).collect()
    };
    let is_wrong = !has_damage && files(&stored) != files(lists);
    Ok(is_wrong.then(|| format!("{} does not match its segment", range.segment.table_path(shared.owner))))
}

/// Writes what a verification has found. The marker of damage makes the next start verify the segment again.
pub(super) async fn save_check(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    check: &SegmentCheck,
) -> io::Result<()> {
    let SegmentCheck { range, index, lists, has_stray_files } = check;
    let owner = shared.owner;
    let (current, has_damage) = {
        let mut state = shared.state();
        let current = state.segment_range_of(range.segment.first);
        let (Some(_), Some(current)) = (state.unchanged_segment(range), current) else { return Ok(()) };
        (current, state.damage.iter().any(|damage| current.entries().contains(&damage.entries.start)))
    };

    let mut staged = StagedWrites::default();
    context.disk.create_directory(&segment::replica_dir(owner)).await?;
    if has_damage {
        context.disk.open(&range.segment.damage_marker_path(owner), true).await?;
        staged.add_directory(&segment::replica_dir(owner));
    } else {
        context.disk.remove(&range.segment.damage_marker_path(owner)).await?;
    }
    if *has_stray_files && !has_damage {
        let directory = segment::replica_dir(owner);
        let is_stray = |first: u64| first > range.segment.first && first < range.end;
        for name in context.disk.list(&directory).await? {
            if segment::parse_companion(&name).is_some_and(is_stray) {
                context.disk.remove(&format!("{directory}/{name}")).await?;
            }
        }
    }
    if let Some(lists) = lists {
        // The references in damaged entries are unknown, but their payloads may be readable again after a restart.
        if !has_damage {
            context.references.replace(owner, range.entries(), lists);
        }
        reference_table::stage(context, owner, &current, None, &mut staged).await?;
    }
    staged.commit(context).await?;
    match index {
        Some(index) => context.save_index(shared, range, index).await,
        None => Ok(()),
    }
}
