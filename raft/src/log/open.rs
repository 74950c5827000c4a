//! Opening a data directory: identity, recovery, the new WAL file, the groups, then the threads.
//!
//! The directory's *metadata* are small key-value pairs, stored in the write-ahead log (WAL). A *frame* is the data of
//! one flush.

use super::{
    OpenError, Options,
    cache::Cache,
    common::Common,
    core::{Core, Job},
    entry::Owner,
    frame,
    io::{GROUPS, write_whole},
    load::load,
    reader::Readers,
    recovery::{Recovered, recover},
    replay::Replayed,
    segment,
    wal::Wal,
    wal_recycler::WalRecycler,
    walfiles,
};
use crate::{
    DirectoryId, GroupId, ReplicaId,
    disk::{BLOCK, Disk, Waiting},
    env::{Env, LocalFuture},
    observe,
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::{collections::BTreeMap, io, sync::Arc};
use tokio::sync::mpsc;

/// Name of the file with the directory's id: `magic u64 | version u16 | id u64 | crc u32`. A first start writes it as
/// its last file.
const IDENTITY: &str = "directory";
const MAGIC: u64 = 0x5249_445f_5257_4748;
const VERSION: u16 = 1;

/// Opened data directory with its faulty groups and metadata.
pub(super) struct Opened {
    pub(super) core: Arc<Core>,
    pub(super) faulty: Faulty,
    pub(super) notes: BTreeMap<String, Bytes>,
}

pub(super) async fn open(disk: Arc<dyn Disk>, options: Options, env: Env) -> Result<Opened, OpenError> {
    let disk: Arc<dyn Disk> = Arc::new(Waiting(disk));
    disk.create_directory(walfiles::FOLDER).await?;
    disk.create_directory(GROUPS).await?;
    disk.sync_directory("").await?;

    let stored = identity(&*disk).await?;
    let known = match stored {
        Some(id) => Some(id),
        None => nameless(&*disk).await?,
    };
    let id = known.unwrap_or_else(|| DirectoryId(env.random_u64()));

    let recovered = recover(&*disk, id, known.is_none(), &env).await?;
    let common = Arc::new(Common::new(id, disk, options, env));
    let (wal, recovered, jobs_rx) = first_file(&common, recovered).await?;
    if stored.is_none() {
        store_identity(&*common.disk, id).await?;
    }

    for path in &recovered.junk {
        common.disk.remove(path).await?;
    }
    if known.is_some() {
        remove_forgotten(&*common.disk, &recovered.replay.groups).await?;
    }

    let jobs = wal.jobs.clone();
    let (wal, faulty) = groups(&common, wal, recovered.replay.groups).await?;
    let notes = wal.notes.clone();
    common.measure();
    let core = start(&common, wal, jobs, jobs_rx)?;
    Ok(Opened { core, faulty, notes })
}

async fn identity(disk: &dyn Disk) -> Result<Option<DirectoryId>, OpenError> {
    if !disk.list("").await?.iter().any(|name| name == IDENTITY) {
        return Ok(None);
    }
    decode_identity(&disk.open(IDENTITY, false).await?.read_at(0, 64).await?).map(Some)
}

/// Finds the id of a directory whose identity file is missing. Returns `None` after an interrupted first start, which
/// leaves no more than the first frame of a WAL file. A directory with more data was in use and has lost the identity
/// file since (an incomplete restore, a careless deletion).
async fn nameless(disk: &dyn Disk) -> Result<Option<DirectoryId>, OpenError> {
    let mut used = !disk.list(GROUPS).await?.is_empty();
    for name in disk.list(walfiles::FOLDER).await? {
        if let Some(sequence) = walfiles::sequence(&name).filter(|_| !used) {
            let file = disk.open(&walfiles::path(sequence), false).await?;
            let bytes = file.read_at(0, usize::try_from(file.len().await?).unwrap_or(usize::MAX)).await?;
            let blocks = bytes.chunks(usize::try_from(BLOCK).expect("block size fits in usize")).skip(1);
            used = blocks.into_iter().any(frame::looks_like_one);
        }
    }
    if !used {
        return Ok(None);
    }

    let Some((id, _)) = walfiles::noted(disk).await? else {
        let why = "the file is missing but the directory contains records: restore the file, or move the directory \
                   away to start empty";
        return Err(OpenError::Damaged { file: IDENTITY.into(), why: why.into() });
    };
    tracing::warn!(directory = %id, file = IDENTITY, "identity file is missing, recreating it from the WAL");
    Ok(Some(id))
}

pub(super) fn decode_identity(bytes: &Bytes) -> Result<DirectoryId, OpenError> {
    let damaged = |why: &str| OpenError::Damaged { file: IDENTITY.into(), why: why.into() };
    if bytes.len() != 22 {
        return Err(damaged("invalid length"));
    }
    let mut from = bytes.clone();
    let magic = from.get_u64_le();
    let version = from.get_u16_le();
    let id = from.get_u64_le();
    if from.get_u32_le() != crc32c::crc32c(&bytes[..18]) || magic != MAGIC {
        return Err(damaged("checksum mismatch"));
    }
    if version != VERSION {
        return Err(OpenError::Version { file: IDENTITY.into(), found: version, known: VERSION });
    }
    Ok(DirectoryId(id))
}

pub(super) fn encode_identity(id: DirectoryId) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u64_le(MAGIC);
    out.put_u16_le(VERSION);
    out.put_u64_le(id.0);
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.freeze()
}

async fn store_identity(disk: &dyn Disk, id: DirectoryId) -> io::Result<()> {
    write_whole(disk, "", IDENTITY, encode_identity(id)).await
}

/// Metadata key that counts the starts of the directory. The count is in each WAL file's first frame, so it is durable
/// before the node serves any request. A peer that remembers a higher count, or the same count from another process,
/// has seen data that this disk lost.
const STARTS: &str = "log.starts";

/// Returns how often the directory was opened, according to its metadata; 0 if no count is stored.
pub(super) fn starts(notes: &BTreeMap<String, Bytes>) -> u64 {
    notes.get(STARTS).and_then(|bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?))).unwrap_or(0)
}

type Jobs = mpsc::UnboundedReceiver<Job>;

/// Creates this process's first WAL file, durably. Its first frame has the hard state of all groups, and a copy of the
/// previous process's last frame (the tail), which may never have been synced.
async fn first_file(common: &Arc<Common>, mut recovered: Recovered) -> io::Result<(Wal, Recovered, Jobs)> {
    recovered.spares.drain(..).for_each(|spare| common.spares.add(spare));
    for (sequence, file, end) in std::mem::take(&mut recovered.files) {
        common.files.insert(sequence, file, end);
    }
    let sequence = recovered.next_sequence;
    if common.spares.count() == 0 {
        walfiles::make_spare(&*common.disk, &common.spares, sequence, common.options.wal_file_bytes).await?;
    }
    let file = walfiles::create(&*common.disk, common.id, &common.spares, sequence).await?;
    common.files.insert(sequence, file.clone(), 0);

    let (jobs, jobs_rx) = mpsc::unbounded_channel();
    let replay = &recovered.replay;
    let mut wal = Wal {
        common: common.clone(),
        jobs,
        sequence,
        file,
        position: 0,
        sync_seq: recovered.sync_seq,
        digest: recovered.digest,
        groups: replay.groups.iter().map(|(group, known)| (*group, known.hard.clone())).collect(),
        notes: replay.notes.clone(),
        damages: replay.known_damages.iter().chain(&replay.damages).copied().collect(),
        retired: 0,
        cache: Cache::new(common.options.cache_bytes),
        fresh: common.options.wal_file_bytes,
        applying: BTreeMap::new(),
    };

    let starts = starts(&wal.notes) + 1;
    wal.notes.insert(STARTS.into(), Bytes::copy_from_slice(&starts.to_be_bytes()));

    let from = recovered.tail_file;
    let (was, raw) = recovered.take_tail();
    let positions = wal.write_first(&raw).await?;
    recovered.relocate(&was, from, sequence, &positions);
    Ok((wal, recovered, jobs_rx))
}

/// Deletes the directories of replicas that were removed or replaced before a crash; those of faulty replicas stay.
async fn remove_forgotten(disk: &dyn Disk, replayed: &BTreeMap<GroupId, Replayed>) -> io::Result<()> {
    for name in disk.list(GROUPS).await? {
        let path = format!("{GROUPS}/{name}");
        let Some(Owner { group, replica }) = segment::owner(&path) else { continue };
        if replayed.get(&group).is_none_or(|known| known.hard.replica != replica) {
            tracing::info!(%group, %replica, "deleting files of removed replica");
            disk.remove(&path).await?;
        }
    }
    Ok(())
}

type Faulty = BTreeMap<GroupId, (ReplicaId, String)>;

/// Opens the groups. A group with damaged files is marked faulty in its hard state, which is written at the start of
/// the next WAL file.
async fn groups(common: &Common, mut wal: Wal, replayed: BTreeMap<GroupId, Replayed>) -> io::Result<(Wal, Faulty)> {
    let mut faulty = Faulty::new();
    for (group, known) in replayed {
        let owner = Owner { group, replica: known.hard.replica };
        let loaded = match known.hard.faulty.clone() {
            Some(why) => Err(why),
            None => load(common, owner, known).await?,
        };

        match loaded {
            Ok(shared) => drop(common.groups().insert(group, shared)),
            Err(why) => {
                tracing::error!(%group, replica = %owner.replica, why, "Raft group is faulty");
                observe::faulty(group, owner.replica, &why);
                if let Some(hard) = wal.groups.get_mut(&group) {
                    hard.faulty = Some(why.clone());
                }
                faulty.insert(group, (owner.replica, why));
            }
        }
    }
    Ok((wal, faulty))
}

fn start(common: &Arc<Common>, wal: Wal, jobs: mpsc::UnboundedSender<Job>, jobs_rx: Jobs) -> io::Result<Arc<Core>> {
    let (ops, ops_rx) = mpsc::unbounded_channel();
    let readers = Readers::start(common)?;
    let core = Arc::new(Core { common: common.clone(), ops, readers, jobs });
    common.env.spawn_thread("log-wal", move || -> LocalFuture { Box::pin(wal.run(ops_rx)) })?;
    let recycler = WalRecycler::new(common.clone(), Arc::downgrade(&core));
    common.env.spawn_thread("log-recycler", move || -> LocalFuture { Box::pin(recycler.run(jobs_rx)) })?;
    Ok(core)
}
