//! Opening a data directory: identity, recovery, the new WAL file, the groups, then the threads.
//!
//! The directory's *metadata* are small key-value pairs, stored in the write-ahead log (WAL). A *frame* is the data of
//! one flush.

use super::{
    OpenError, Options,
    cache::PayloadCache,
    context::DirectoryContext,
    core::DirectoryCore,
    entry::ReplicaKey,
    frame, identity,
    io::{GROUPS_DIR, read_medium},
    jobs::RecyclerJob,
    load::{keep_references, load_group},
    reader::{ReadPurpose, ReaderPool},
    recovery::{RecoveredWal, recover},
    reference_table,
    replay::{DAMAGE_REASON_KEY, ReplayedGroup},
    segment::{self, SegmentRange},
    state::SharedGroupState,
    summary_schedule::SummarySchedule,
    verify::{self, Cause},
    wal::WalWriter,
    wal_files,
    wal_recycler::WalRecycler,
    wal_rotation::Rotation,
};
use crate::{
    DirectoryId, GroupId, ReplicaId,
    disk::{BLOCK, Disk, FdRetryDisk},
    env::{Env, LocalFuture},
    observe,
};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// Longest wait of a start for the files of earlier starts to be retired. The recycler continues in the background.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(10);

/// Opened data directory with its faulty groups and metadata.
pub(super) struct OpenedDirectory {
    pub(super) core: Arc<DirectoryCore>,
    pub(super) faulty: FaultyGroups,
    pub(super) metadata: BTreeMap<String, Bytes>,
}

pub(super) async fn open(disk: Arc<dyn Disk>, options: Options, env: Env) -> Result<OpenedDirectory, OpenError> {
    let disk: Arc<dyn Disk> = Arc::new(FdRetryDisk(disk));
    // This comes first, so that the directory of a later release stays unchanged.
    let stored_id = match identity::read(&*disk).await {
        Err(OpenError::Damaged { .. }) if wal_files::read_newest_file_marker(&*disk).await?.is_some() => None,
        other => other?,
    };

    disk.create_directory(wal_files::WAL_DIR).await?;
    disk.create_directory(GROUPS_DIR).await?;
    disk.sync_directory("").await?;

    let existing_id = match stored_id {
        Some(stored) => Some(stored),
        None => recover_identity(&*disk).await?,
    };
    let (id, version) = existing_id.unwrap_or_else(|| (DirectoryId(env.random_u64()), identity::FIRST_VERSION));

    let recovered = recover(&*disk, id, existing_id.is_none(), &env).await?;
    let context = Arc::new(DirectoryContext::new((id, version), disk, options, env));
    context.summaries.slot.store(recovered.summary_slot, Relaxed);
    context.damage.is_only_copy.store(recovered.replay.is_only_copy(), Relaxed);
    let (wal, recovered, jobs_rx) = create_first_wal_file(&context, recovered).await?;
    if existing_id.is_some() {
        remove_orphaned_replicas(&context, &recovered.replay.groups).await?;
    }

    let jobs = wal.recycler_jobs.clone();
    let live_files = context.files.end_positions().into_iter().map(|(sequence, _)| sequence);
    let files = live_files.chain(recovered.obsolete_files.iter().chain(&recovered.shared_files).copied()).collect();
    let _ = context.recycler_jobs.set(jobs.downgrade());
    let (wal, faulty, suspects) = load_groups(&context, wal, recovered.replay.groups, &files).await?;
    if stored_id.is_none() {
        identity::store(&*context.disk, id, version).await?;
    }

    context.report_damaged_wal_files(&recovered.replay.damaged_files, !faulty.is_empty()).await;

    // Only now is it known which files the segments refer to.
    let has_damage = !faulty.is_empty() || !context.damage.groups.lock().is_empty();
    for sequence in recovered.obsolete_files {
        // An operator may have put it back, with entries that the log has no place for.
        if has_damage && sequence < recovered.tail_file {
            context.set_aside_wal_file(sequence).await;
        }
        if !context.keep_if_referenced(sequence).await? {
            context.disk.remove(&wal_files::path(sequence)).await?;
        }
    }
    recovered.shared_files.iter().for_each(|sequence| context.references.request_check(*sequence));
    if context.has_space_to_reclaim() {
        let _ = jobs.send(RecyclerJob::Reclaim);
    }

    let metadata = wal.metadata.clone();
    context.update_free_bytes();
    let core = spawn_threads(&context, wal, jobs, jobs_rx)?;
    for (shared, range) in suspects {
        let context = context.clone();
        let work = move || async move { verify::verify_segment(&context, &shared, range, Cause::Suspicion).await };
        drop(core.readers.run(ReadPurpose::Scrub, work));
    }
    retire_files_of_short_runs(&context).await;
    Ok(OpenedDirectory { core, faulty, metadata })
}

/// Each start adds a WAL file. If earlier processes ended before they could retire theirs, this one may too, so it
/// retires them first.
async fn retire_files_of_short_runs(context: &DirectoryContext) {
    let mut files = context.files.end_positions();
    files.pop();
    files.retain(|(_, end)| *end < context.options.wal_file_bytes / 2);
    let Some((newest, _)) = files.last().filter(|_| files.len() > context.options.wal_files_max) else { return };

    let (done, retired) = oneshot::channel();
    context.submit_job(RecyclerJob::Retire(*newest));
    context.submit_job(RecyclerJob::Barrier(done));
    let _ = tokio::time::timeout(RETIRE_TIMEOUT, retired).await;
}

/// Finds the id and version of a directory without a valid identity file. Returns `None` after an interrupted first
/// start, which leaves no more than the first frame of a WAL file. A directory with more data was in use and has lost the identity
/// file since (an incomplete restore, a careless deletion).
async fn recover_identity(disk: &dyn Disk) -> Result<Option<(DirectoryId, u16)>, OpenError> {
    let mut used = !disk.list(GROUPS_DIR).await?.is_empty();
    for name in disk.list(wal_files::WAL_DIR).await? {
        if let Some(sequence) = wal_files::parse_sequence(&name).filter(|_| !used) {
            let file = disk.open(&wal_files::path(sequence), false).await?;
            let bytes = read_medium(&*file, 0, usize::try_from(file.len().await?).unwrap_or(usize::MAX)).await?.bytes;
            let blocks = bytes.chunks(usize::try_from(BLOCK).expect("block size fits in usize")).skip(1);
            used = blocks.into_iter().any(frame::has_frame_magic);
        }
    }
    if !used {
        return Ok(None);
    }

    let Some((id, _)) = wal_files::read_newest_file_marker(disk).await? else {
        let reason = "the file is missing but the directory contains records: restore the file, or move the directory \
                   away to start empty";
        return Err(OpenError::Damaged { file: identity::PATH.into(), why: reason.into() });
    };
    tracing::warn!(directory = %id, file = identity::PATH, "identity file is missing or corrupt, recreating it from the WAL");

    let mut version = identity::FIRST_VERSION;
    for replica in disk.list(GROUPS_DIR).await? {
        for name in disk.list(&format!("{GROUPS_DIR}/{replica}")).await.unwrap_or_default() {
            if reference_table::is_table_name(&name) {
                return Ok(Some((id, identity::VERSION_WITH_REFERENCE_TABLES)));
            }
            if name.ends_with(".refs") {
                version = identity::VERSION_WITH_SHARED_FILES;
            }
        }
    }
    Ok(Some((id, version)))
}

/// Metadata key that counts the starts of the directory. The count is in each WAL file's first frame, so it is durable
/// before the node serves any request. A peer that remembers a higher count, or the same count from another process,
/// has seen data that this disk lost.
const START_COUNT_KEY: &str = "log.starts";

/// Returns how often the directory was opened, according to its metadata; 0 if no count is stored.
pub(super) fn start_count(metadata: &BTreeMap<String, Bytes>) -> u64 {
    metadata.get(START_COUNT_KEY).and_then(|bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?))).unwrap_or(0)
}

type JobReceiver = mpsc::UnboundedReceiver<RecyclerJob>;

/// Creates this process's first WAL file, durably. Its first frame has the hard state of all groups, and a copy of the
/// previous process's last frame (the tail), which may never have been synced.
async fn create_first_wal_file(
    context: &Arc<DirectoryContext>,
    mut recovered: RecoveredWal,
) -> io::Result<(WalWriter, RecoveredWal, JobReceiver)> {
    recovered.spares.drain(..).for_each(|spare| context.spares.add(spare));
    for (sequence, file, end) in std::mem::take(&mut recovered.files) {
        context.files.insert(sequence, file, end);
    }
    let sequence = recovered.next_sequence;
    // Files without a first frame must stay until a later one has it. Starts that keep failing there leave small ones.
    let unused_files = recovered.obsolete_files.iter().filter(|file| **file > recovered.tail_file).count();
    if context.spares.count() == 0 && !context.is_short_of_space() && unused_files < context.options.wal_files_max {
        wal_files::create_spare(&*context.disk, &context.spares, sequence, context.options.wal_file_bytes).await?;
    }
    let mut rotation = Rotation::default();
    let file = rotation.next_file(context, sequence).await?;
    wal_files::note_initial_len(&mut recovered.replay.metadata, sequence, file.len().await?);
    context.files.insert(sequence, file.clone(), 0);

    let (jobs, jobs_rx) = mpsc::unbounded_channel();
    let replay = &recovered.replay;
    let mut wal = WalWriter {
        context: context.clone(),
        recycler_jobs: jobs,
        sequence,
        file,
        rotation,
        summaries: SummarySchedule::new(),
        last_seals: None,
        position: 0,
        sync_seq: recovered.sync_seq,
        digest: recovered.digest,
        groups: replay.groups.iter().map(|(group, replayed)| (*group, replayed.hard_state.clone())).collect(),
        metadata: replay.metadata.clone(),
        damage_locations: replay.known_damage.iter().chain(&replay.new_damage).copied().collect(),
        retired_below: 0,
        cache: PayloadCache::new(context.options.cache_bytes),
        bytes_since_retire: context.options.wal_file_bytes,
        applying: BTreeMap::new(),
    };

    let starts = start_count(&wal.metadata) + 1;
    wal.metadata.insert(START_COUNT_KEY.into(), Bytes::copy_from_slice(&starts.to_be_bytes()));

    let tail_file = recovered.tail_file;
    let (old_locations, mut records) = recovered.take_tail_as_records();
    let tail_len = records.len();
    records.extend(recovered.replay.restate());
    let positions = wal.write_first_frame(&records).await?;
    recovered.update_entry_locations(&old_locations, tail_file, sequence, &positions);
    recovered.replay.locate_restated(&records[tail_len..], sequence, &positions[tail_len..]);

    // The previous start wrote only the frame that has now been copied. This one may fail as early.
    if let Some(position) = recovered.obsolete_files.iter().position(|file| *file == tail_file) {
        context.disk.remove(&wal_files::path(recovered.obsolete_files.remove(position))).await?;
    }
    Ok((wal, recovered, jobs_rx))
}

/// Deletes the directories of replicas that were removed or replaced before a crash; those of faulty replicas stay.
async fn remove_orphaned_replicas(
    context: &DirectoryContext,
    replayed: &BTreeMap<GroupId, ReplayedGroup>,
) -> io::Result<()> {
    let disk = &*context.disk;
    for name in disk.list(GROUPS_DIR).await? {
        let path = format!("{GROUPS_DIR}/{name}");
        let Some(ReplicaKey { group, replica }) = segment::parse_replica_dir(&path) else { continue };
        if replayed.get(&group).is_none_or(|current| current.hard_state.replica != replica) {
            if context.is_set_aside(ReplicaKey { group, replica }).await? {
                keep_references(context, ReplicaKey { group, replica }).await?;
                continue;
            }
            tracing::info!(raft_group = %group, %replica, "deleting files of removed replica");
            disk.remove(&path).await?;
        }
    }
    Ok(())
}

type FaultyGroups = BTreeMap<GroupId, (ReplicaId, String)>;
/// Segments that have to be verified.
type Suspects = Vec<(Arc<SharedGroupState>, SegmentRange)>;

/// Opens the groups. A group that cannot be opened is marked faulty in its hard state, which is written at the start of
/// the next WAL file. `files` has the sequences of all WAL files and shared files.
async fn load_groups(
    context: &DirectoryContext,
    mut wal: WalWriter,
    replayed: BTreeMap<GroupId, ReplayedGroup>,
    files: &BTreeSet<u64>,
) -> io::Result<(WalWriter, FaultyGroups, Suspects)> {
    let mut faulty = FaultyGroups::new();
    let mut suspects = Suspects::new();
    for (group, replayed_group) in replayed {
        let owner = ReplicaKey { group, replica: replayed_group.hard_state.replica };
        let is_quarantined = replayed_group.is_quarantined;
        let loaded = match replayed_group.hard_state.faulty.clone() {
            Some(reason) => Err(reason),
            None => load_group(context, owner, replayed_group, files).await?,
        };

        let reason = match loaded {
            Ok(loaded) => {
                context.groups().insert(group, loaded.shared.clone());
                if !is_quarantined {
                    suspects.extend(loaded.suspects.into_iter().map(|range| (loaded.shared.clone(), range)));
                    continue;
                }
                String::from_utf8_lossy(&wal.metadata.get(DAMAGE_REASON_KEY).cloned().unwrap_or_default()).into_owned()
            }
            Err(reason) => {
                keep_references(context, owner).await?;
                if let Some(hard_state) = wal.groups.get_mut(&group) {
                    hard_state.faulty = Some(reason.clone());
                }
                reason
            }
        };
        tracing::error!(raft_group = %group, replica = %owner.replica, reason, "Raft group is faulty");
        observe::replica_faulty(group, owner.replica, &reason);
        faulty.insert(group, (owner.replica, reason));
    }
    Ok((wal, faulty, suspects))
}

fn spawn_threads(
    context: &Arc<DirectoryContext>,
    wal: WalWriter,
    jobs: mpsc::UnboundedSender<RecyclerJob>,
    jobs_rx: JobReceiver,
) -> io::Result<Arc<DirectoryCore>> {
    let (ops, ops_rx) = mpsc::unbounded_channel();
    let (wal_wakeups, wakeups) = mpsc::channel(1);
    let readers = ReaderPool::start(context)?;
    let core =
        Arc::new(DirectoryCore { context: context.clone(), wal_ops: ops, wal_wakeups, readers, recycler_jobs: jobs });
    context.env.spawn_thread("log-wal", move || -> LocalFuture { Box::pin(wal.run(ops_rx, wakeups)) })?;
    let recycler = WalRecycler::new(context.clone(), Arc::downgrade(&core), jobs_rx);
    context.env.spawn_thread("log-recycler", move || -> LocalFuture { Box::pin(recycler.run()) })?;
    Ok(core)
}
