//! Loads a group at start: hard state and entries from the WAL, segments by their names, checkpoints from their files.
//!
//! The *purge point* is the last entry that Raft has dropped. An *install* replaces the start of the log by a
//! checkpoint (a snapshot).

use super::{
    Checkpoint, Damage, LogId, checkpoint,
    context::DirectoryContext,
    entry::{EntryHeader, ReplicaKey},
    io::{TEMPORARY_SUFFIX, into_damage, is_damage, is_out_of_space},
    purge,
    record::SegmentProgress,
    reference_table,
    references::ReferenceList,
    replay::{ReplayedEntry, ReplayedGroup},
    segment::{self, DAMAGED_SUFFIX, Segment, SegmentRange},
    state::{EntryLocation, EntrySlot, GroupState, SharedGroupState},
    wal_files,
};
use highwater_util::Bug;
use std::{collections::BTreeSet, io, sync::Arc};

/// A group that can be opened.
pub(super) struct LoadedGroup {
    pub(super) shared: Arc<SharedGroupState>,
    /// The segments that have to be verified, because the names of the files suggest damage.
    pub(super) suspects: Vec<SegmentRange>,
}

/// The files of one replica while it is loaded.
struct ReplicaFiles<'a> {
    context: &'a DirectoryContext,
    owner: ReplicaKey,
    names: BTreeSet<String>,
    /// Indexes of entries whose segment has to be verified.
    suspects: BTreeSet<u64>,
    /// The first index of the first segment, if that is missing together with its base checkpoint.
    lost_base: Option<u64>,
}

/// Loads a group; the inner error says why it is faulty. `files` has the sequences of all WAL files and shared files.
pub(super) async fn load_group(
    context: &DirectoryContext,
    owner: ReplicaKey,
    replayed: ReplayedGroup,
    files: &BTreeSet<u64>,
) -> io::Result<Result<LoadedGroup, String>> {
    let names = match context.disk.list(&segment::replica_dir(owner)).await.map_err(into_damage) {
        Err(error) if is_damage(&error) => return Ok(Err(format!("{}: {error}", segment::replica_dir(owner)))),
        other => other?.into_iter().collect(),
    };
    let mut stored = ReplicaFiles { context, owner, names, suspects: BTreeSet::new(), lost_base: None };
    stored.finish_interrupted_work(replayed.hard_state.moved.as_ref()).await?;
    let segments = stored.find_segments(&replayed).await?;

    for entry in replayed.entries.values().filter(|entry| entry.header.len >= context.large_payload_bytes_min()) {
        context.files.add_large_payload_bytes(entry.file, entry.header.len.into());
    }
    let is_quarantined = replayed.is_quarantined;
    let mut state = build_state(replayed, segments);
    let [applied, purged, last] = [state.applied, state.purged, state.last].map(|id| id.map_or(0, |id| id.index + 1));
    if purged > applied || last != state.next_index() {
        return Ok(Err(format!("the purge point {:?} does not fit the stored entries", state.purged)));
    }
    if state.segments.last().is_some_and(|open| open.first > state.moved_end() || open.offset > state.moved_offset) {
        return Ok(Err(format!("the open segment begins after the last entry in segments, {:?}", state.moved)));
    }
    state.damaged_bases.extend(stored.lost_base.map(|first| (first, "the oldest checkpoint is missing".into())));
    // A checkpoint past the end shows that the WAL has lost records, so the files that it does not know must stay.
    if let Err(reason) = load_restart_checkpoint(context, owner, &stored.names, &mut state).await? {
        return Ok(Err(reason));
    }
    stored.remove_obsolete_files(&state).await?;
    stored.load_references(&state, files).await?;
    state.debug_assert_invariants();

    let mut suspects: Vec<_> = stored.suspects.iter().filter_map(|index| state.segment_range_of(*index)).collect();
    suspects.dedup_by_key(|range| range.segment.first);
    let pending_install = state.installed.as_ref().map(|checkpoint| checkpoint.last);
    let damage: Vec<Damage> = if is_quarantined { Vec::new() } else { state.all_damage() };
    let shared = SharedGroupState::new(owner, state);
    damage.iter().for_each(|damage| context.report_damage(&shared, damage));
    if let Some(last) = pending_install {
        match purge::persist_installed_checkpoint(context, &shared, last).await {
            Err(error) if is_out_of_space(&error) => {}
            other => other?,
        }
    }
    Ok(Ok(LoadedGroup { shared, suspects }))
}

/// Adds the references of a faulty replica to the index, as far as they can be read: its payloads stay, like its files.
pub(super) async fn keep_references(context: &DirectoryContext, owner: ReplicaKey) -> io::Result<()> {
    for name in context.disk.list(&segment::replica_dir(owner)).await.unwrap_or_default() {
        let lists = match Segment::parse(&name).filter(|_| context.has_reference_tables()) {
            Some(segment) => reference_table::read(context, owner, &segment, false).await?.unwrap_or_default(),
            None => Vec::from_iter(ReferenceList::parse(owner, &name)),
        };
        lists.into_iter().for_each(|list| context.references.add(list));
    }
    Ok(())
}

impl ReplicaFiles<'_> {
    fn path(&self, name: &str) -> String {
        format!("{}/{name}", segment::replica_dir(self.owner))
    }

    async fn remove(&mut self, name: &str) -> io::Result<()> {
        self.names.remove(name);
        self.context.disk.remove(&self.path(name)).await
    }

    async fn rename(&mut self, from: &str, segment: &Segment) -> io::Result<()> {
        let path = segment.path(self.owner);
        self.context.disk.rename(&self.path(from), &path).await?;
        self.names.remove(from);
        self.names.extend(path.rsplit('/').next().map(String::from));
        self.context.disk.sync_directory(&segment::replica_dir(self.owner)).await
    }

    /// Deletes temporary files, and gives repaired and quarantined segments their own names.
    async fn finish_interrupted_work(&mut self, moved: Option<&SegmentProgress>) -> io::Result<()> {
        let is_unusual = |name: &&String| !name.ends_with(".seg") && segment::parse_companion(name).is_none();
        for name in self.names.iter().filter(is_unusual).cloned().collect::<Vec<_>>() {
            if let Some(repaired) = Segment::parse_repaired(&name) {
                match moved.is_some_and(|it| (it.segment_first, it.segment_len) == (repaired.first, repaired.len)) {
                    true => self.rename(&name, &repaired).await?,
                    false => self.remove(&name).await?,
                }
            } else if let Some(original) = name.strip_suffix(DAMAGED_SUFFIX)
                && let Some(quarantined) = Segment::parse(original)
            {
                self.suspects.insert(quarantined.first);
                match self.names.contains(original) {
                    true => self.remove(&name).await?,
                    false => self.rename(&name, &quarantined).await?,
                }
            } else if name.ends_with(TEMPORARY_SUFFIX) {
                self.remove(&name).await?;
            }
        }
        Ok(())
    }

    /// Lists the retained segments that the WAL has recorded, the open one last. A first or last one whose file is
    /// missing is listed too; the entries of any other then count as part of the one before it.
    async fn find_segments(&mut self, replayed: &ReplayedGroup) -> io::Result<Vec<Segment>> {
        let purged = replayed.hard_state.purged;
        // Files from before an install may still be there.
        let from = replayed.installed.as_ref().map_or(0, |checkpoint| checkpoint.last.index + 1);
        let open = self.open_segment(replayed).await?;
        let sealed = self.names.iter().filter_map(|name| Segment::parse(name));
        let mut segments: Vec<_> = sealed.filter(|it| (from..open.first).contains(&it.first)).chain([open]).collect();

        // Deletions of segments below the purge point are not synced, so the files may be there again.
        if let Some(first_retained) = segments.iter().rposition(|segment| segment.base <= purged) {
            segments.drain(..first_retained);
        } else if segments[0].first > from {
            let mut first = Segment::starting_after(purged, 0);
            if purged.is_some() {
                match read_checkpoint(self.context, self.owner, &first.base_path(self.owner)).await? {
                    Ok(Some(base)) => first.offset = base.offset,
                    // All offsets before the next segment then count as damaged.
                    _ => self.lost_base = Some(first.first),
                }
            }
            self.suspects.insert(first.first);
            segments.insert(0, first);
        }
        Ok(segments)
    }

    async fn open_segment(&mut self, replayed: &ReplayedGroup) -> io::Result<Segment> {
        let Some(moved) = &replayed.hard_state.moved else { return Ok(Segment::starting_after(None, 0)) };
        let first = moved.segment_first;
        if moved.segment_len == 0 {
            return Ok(Segment::starting_after((first > 0).then_some(moved.upto), moved.segment_offset));
        }

        let named = self.names.range(format!("{first:016x}")..).find_map(|name| Segment::parse(name));
        let open = named.filter(|segment| segment.first == first).unwrap_or_else(|| {
            let term = moved.terms.iter().rfind(|id| id.index < first).map_or(0, |id| id.term);
            Segment::starting_after(first.checked_sub(1).map(|index| LogId { term, index }), moved.segment_offset)
        });
        let len = async { self.context.disk.open(&open.path(self.owner), false).await?.len().await }.await;
        if !len.is_ok_and(|len| len >= moved.segment_len) {
            self.suspects.insert(first);
        }
        Ok(Segment { len: moved.segment_len, ..open })
    }

    /// Deletes the files of segments that are purged, or that the WAL has not recorded. The files that remain of a
    /// segment in between show that it is missing.
    async fn remove_obsolete_files(&mut self, state: &GroupState) -> io::Result<()> {
        let (first, open) = (state.segments[0].first, state.segments[state.segments.len() - 1]);
        let has_tables = self.context.has_reference_tables();
        let mut obsolete = Vec::new();
        let mut has_unrecorded_list = false;
        for name in &self.names {
            let Some(index) = segment::parse_first_index(name) else { continue };
            let is_obsolete = if ReferenceList::parse(self.owner, name).is_some() {
                has_unrecorded_list |= index >= state.moved_end();
                has_tables || !(first..state.moved_end()).contains(&index)
            } else if Segment::parse(name).is_some() || segment::parse_companion(name).is_some() {
                let is_unwritten = index == open.first && open.len == 0 && !name.ends_with(".base");
                !(first..=open.first).contains(&index)
                    || is_unwritten
                    || (reference_table::is_table_name(name) && !has_tables)
            } else {
                continue;
            };
            if is_obsolete {
                obsolete.push(name.clone());
            } else if segment::parse_companion(name).is_some()
                && (name.ends_with(DAMAGED_SUFFIX) || state.segment_at(index).is_none())
            {
                self.suspects.insert(index);
            }
        }

        for name in &obsolete {
            self.remove(name).await?;
        }
        // Lists of writes that the WAL has not recorded must not reappear once their entries are written again.
        if has_unrecorded_list {
            self.context.disk.sync_directory(&segment::replica_dir(self.owner)).await?;
        }
        Ok(())
    }

    /// Adds the replica's reference lists to the index. A segment that refers to a missing file is a suspect.
    async fn load_references(&mut self, state: &GroupState, files: &BTreeSet<u64>) -> io::Result<()> {
        let ReplicaFiles { context, owner, .. } = *self;
        let ranges = (0..state.segments.len()).map(|position| state.segment_range(position));
        for range in ranges.filter(|range| context.has_reference_tables() && !range.entries().is_empty()) {
            reference_table::load(context, owner, &range).await?;
        }
        for name in &self.names {
            let lists = match segment::parse_first_index(name) {
                // The payloads of a missing segment stay, in case its file is restored.
                Some(first) if reference_table::is_table_name(name) && state.segment_at(first).is_none() => {
                    let missing = Segment { first, ..state.segments[0] };
                    reference_table::read(context, owner, &missing, false).await?.unwrap_or_default()
                }
                _ => Vec::from_iter(ReferenceList::parse(owner, name)),
            };
            lists.into_iter().for_each(|list| context.references.add(list));
        }

        let lists = context.references.lists_of(owner, 0..u64::MAX);
        self.suspects.extend(lists.iter().filter(|list| !files.contains(&list.file)).map(|list| list.first));
        Ok(())
    }
}

fn build_state(replayed: ReplayedGroup, segments: Vec<Segment>) -> GroupState {
    let ReplayedGroup { hard_state: hard, entries, installed, .. } = replayed;
    let mut state = GroupState { segments, installed, ..GroupState::default() };
    let first_retained = state.segments.iter().find(|segment| segment.base >= hard.purged);
    state.start_offset = first_retained.unwrap_or(&state.segments[0]).offset;
    state.vote = hard.vote;
    state.applied_before_restart = hard.applied;
    state.offset_before_restart = hard.outline.applied_offset;
    state.purged = hard.purged;
    state.terms.extend(hard.purged);

    let visible_from = hard.purged.map_or(0, |p| p.index + 1);
    if let Some(moved) = &hard.moved {
        state.moved = Some(moved.upto);
        state.applied = Some(moved.upto);
        state.last = Some(moved.upto);
        state.first = moved.upto.index + 1;
        state.next_offset = moved.offset;
        state.moved_offset = moved.offset;
        state.recorded = Some(moved.upto);
    }

    let entry_ids = entries.values().map(|replayed| replayed.header.id);
    for id in
        hard.moved.iter().flat_map(|m| m.terms.iter().copied()).chain(entry_ids).filter(|id| id.index >= visible_from)
    {
        push_term_if_new(&mut state.terms, id);
    }

    for replayed in entries.into_values() {
        state.last = Some(replayed.header.id);
        let location = EntryLocation::Wal { file: replayed.file, position: replayed.position };
        let ReplayedEntry { header, file, position, is_damaged } = replayed;
        state.slots.push_back(EntrySlot { header, epoch: 0, location, payload: None, stamp: None, is_damaged });
        if is_damaged {
            state.wal_damage.get_or_insert_with(|| match header == EntryHeader::damaged(header.id) {
                true => "the entries are missing from the write-ahead log".into(),
                false => format!("{}: entry at byte {position} is corrupt", wal_files::path(file)),
            });
        }
    }
    state.last = state.last.max(hard.purged);
    state
}

fn push_term_if_new(terms: &mut Vec<LogId>, id: LogId) {
    if terms.last().is_none_or(|t| t.term < id.term) {
        terms.push(id);
    }
}

/// Loads the newest checkpoint from which the state machine can restart into `state`. It must lie between the purge
/// point and the last entry; the inner error says why the group is faulty otherwise.
async fn load_restart_checkpoint(
    context: &DirectoryContext,
    owner: ReplicaKey,
    names: &BTreeSet<String>,
    state: &mut GroupState,
) -> io::Result<Result<(), String>> {
    let path = checkpoint::restart_checkpoint_path(owner);
    let read = if names.is_empty() { Ok(None) } else { read_checkpoint(context, owner, &path).await? };
    if let Err(reason) = &read {
        context.report_replaced_file(reason);
        context.disk.remove(&path).await?;
    }
    let mut stored = read.unwrap_or_default();
    // The entries between the recorded segments and a later checkpoint get their stamps only by being applied again.
    // Releases 0.1.0 and 0.1.1 could save such a checkpoint while they shut down.
    let skips_entries = |stored: &mut Checkpoint| {
        state.moved < Some(stored.last) && Some(stored.last) <= state.last && !Bug::CheckpointAhead.is_injected()
    };
    if let Some(ignored) = stored.take_if(skips_entries) {
        let index = ignored.last.index;
        tracing::warn!(raft_group = %owner.group, index, "checkpoint is ahead of the segments; replaying the log");
    }
    state.restart_checkpoint =
        stored.into_iter().chain(state.installed.clone()).max_by_key(|checkpoint| checkpoint.last);

    for segment in state.segments.iter().filter(|segment| segment.base >= state.purged) {
        if state.restart_checkpoint.as_ref().map(|c| c.last) >= state.purged {
            break;
        }
        if let Ok(Some(base)) = read_checkpoint(context, owner, &segment.base_path(owner)).await? {
            state.restart_checkpoint = Some(base);
        }
    }

    let restart = state.restart_checkpoint.as_ref().map(|c| c.last);
    if restart < state.purged {
        return Ok(Err(format!("no checkpoint at or after the purge point {:?}", state.purged)));
    }
    if restart > state.last && !Bug::CheckpointAhead.is_injected() {
        return Ok(Err(format!("checkpoint {restart:?} is past the end of the log at {:?}", state.last)));
    }
    Ok(Ok(()))
}

async fn read_checkpoint(
    context: &DirectoryContext,
    owner: ReplicaKey,
    path: &str,
) -> io::Result<Result<Option<Checkpoint>, String>> {
    match checkpoint::read(&*context.disk, owner, path).await {
        Err(error) if is_damage(&error) => Ok(Err(error.to_string())),
        other => other.map(Ok),
    }
}
