//! The recycler thread: recycles WAL files, and does all other work that no append should wait for.
//!
//! A WAL file is retired in these steps: move applied entries to segments (synced) → write restart checkpoints → copy
//! the other entries to the newest file ("carry forward") → sync a `Retired` record → recycle. A crash in between
//! repeats work but loses none.
//!
//! A *checkpoint* is a snapshot of a group's state machine; the next start resumes applying from the *restart*
//! checkpoint, which the group's *owner* (the replica code that uses its log) supplies. The *purge point* is the last
//! entry that Raft has dropped.

use super::{
    Checkpoint, Entry, LogId, checkpoint,
    common::{Common, Running},
    core::{Append, Body, Core, Job},
    entry::{self, Owner},
    io::{closed, waiter},
    reader::{self, Cold},
    record::Record,
    segment::{self, Segment},
    segment_writer::move_applied,
    state::{Place, Shared},
    walfiles,
};
use crate::{clock, disk::BLOCK, observe};
use highwater_util::Bug;
use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// Time limit for a group's owner to supply a restart checkpoint. A missing checkpoint only makes the next start
/// slower.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(5);
/// Delay before an owner whose checkpoint timed out is asked again. Otherwise each WAL file, which all groups share,
/// would wait for that owner.
const SILENT: Duration = Duration::from_secs(60);
/// Maximum payload bytes that are carried forward in one WAL record, unless a single entry is larger.
const CARRY_BYTES: usize = 1 << 20;
/// Number of attempts to move one group's entries out of a WAL file; after them the file stays until the next `Retire`
/// job.
const ROUNDS: usize = 4;

pub(super) struct WalRecycler {
    common: Arc<Common>,
    core: Weak<Core>,
    spares_made: u64,
}

impl WalRecycler {
    pub(super) fn new(common: Arc<Common>, core: Weak<Core>) -> Self {
        Self { common, core, spares_made: 0 }
    }

    /// Runs jobs until all senders are dropped.
    pub(super) async fn run(mut self, mut jobs: mpsc::UnboundedReceiver<Job>) {
        let _running = Running(self.common.clone());
        while let Some(job) = jobs.recv().await {
            if self.common.failure().is_some() {
                continue;
            }
            match self.serve(job).await {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
                Err(error) => self.stop(error),
                Ok(()) => {}
            }
        }
    }

    /// Stops the directory after a storage error, WAL thread included.
    fn stop(&self, error: io::Error) {
        self.common.fail(&error);
        if let Some(core) = self.core.upgrade() {
            core.submit(Body::Fail(error), Box::new(|_| ()));
        }
    }

    async fn serve(&mut self, job: Job) -> io::Result<()> {
        match job {
            Job::Retire(upto) => self.retire(upto).await,
            Job::Spare => self.spare().await,
            Job::Installed(shared, last) => installed(&self.common, &shared, last).await,
            Job::Purged(shared, upto) => self.purged(&shared, upto).await,
            Job::Forgotten(owner) => self.common.disk.remove(&segment::folder(owner)).await,
            Job::Barrier(tx) => {
                let _ = tx.send(());
                Ok(())
            }
        }
    }

    async fn spare(&mut self) -> io::Result<()> {
        if self.common.spares.count() > 0 {
            return Ok(());
        }
        self.spares_made += 1;
        let newest = self.common.files.ends().last().map_or(0, |(sequence, _)| *sequence);
        let name = (newest << 8) | (self.spares_made & 0xff) | (1 << 63);
        walfiles::make_spare(&*self.common.disk, &self.common.spares, name, self.common.options.wal_file_bytes).await
    }

    /// Retires the WAL files with numbers up to `upto`, oldest first. Stops early after a file of which more than a
    /// quarter had to be carried forward.
    async fn retire(&mut self, upto: u64) -> io::Result<()> {
        let files = self.common.files.ends();
        let usual = self.common.options.wal_file_bytes.next_multiple_of(BLOCK);
        for (file, end) in files.iter().filter(|(file, _)| *file <= upto) {
            let core = self.core.upgrade().ok_or_else(closed)?;
            let Some(carried) = self.empty(&core, *file).await? else {
                tracing::warn!(file, "WAL file still has live entries, postponing recycling");
                return Ok(());
            };

            core.write(None, Record::Retired { next: file + 1 }).await?;
            self.common.files.remove(*file);
            walfiles::recycle(&*self.common.disk, &self.common.spares, *file, *end > usual).await?;
            observe::reached("write-ahead log file recycled");
            if carried > self.common.options.wal_file_bytes / 4 {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Moves the live entries of all groups out of a WAL file. Returns the bytes carried forward; `None` when the file
    /// is still needed.
    async fn empty(&self, core: &Core, file: u64) -> io::Result<Option<u64>> {
        let groups: Vec<_> = self.common.groups().values().cloned().collect();
        let mut carried = 0;
        for shared in groups {
            match self.empty_of(core, &shared, file).await {
                Ok(Some(bytes)) => carried += bytes,
                Ok(None) => return Ok(None),
                // Only this replica is damaged. The WAL's files do not wait for its replacement, which may never come.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    shared.mark_faulty(error.to_string());
                    note_fault(core, &shared).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Some(carried))
    }

    /// Moves one group's live entries out of a WAL file. Returns the bytes carried forward; `None` when the group still
    /// needs the file.
    async fn empty_of(&self, core: &Core, shared: &Arc<Shared>, file: u64) -> io::Result<Option<u64>> {
        if note_fault(core, shared).await? {
            return Ok(Some(0));
        }

        let mut carried = 0;
        let mut rounds = 0;
        while holds(shared, file) {
            rounds += 1;
            if rounds > ROUNDS {
                return Ok(None);
            }
            if rounds == 1 {
                self.checkpointed(core, shared).await?;
            }
            if Bug::RecycledEarly.is_injected() {
                break;
            }
            carried += self.carry(core, shared, file).await?;
        }
        Ok(Some(carried))
    }

    /// Moves applied entries to segments. Then saves the state machine's checkpoint as the restart checkpoint, if it is
    /// newer than the saved one and all entries that it covers are in segments.
    async fn checkpointed(&self, core: &Core, shared: &Shared) -> io::Result<()> {
        let found = ask(shared).await;
        inject_checkpoint_ahead(&self.common, shared.owner, found.as_ref()).await?;
        move_applied(&self.common, core, shared).await?;

        let Some(found) = found else { return Ok(()) };
        let fits = {
            let state = shared.state();
            let newer = state.restart.as_ref().is_none_or(|known| known.last < found.last);
            newer && state.installed.is_none() && !state.gone && state.moved >= Some(found.last)
        };

        if fits {
            checkpoint::write(&*self.common.disk, shared.owner, &checkpoint::restart_path(shared.owner), &found)
                .await?;
            let mut state = shared.state();
            if state.restart.as_ref().is_none_or(|known| known.last < found.last) {
                state.restart = Some(found);
            }
        }
        Ok(())
    }

    /// Carries a group's entries in the WAL file `file` forward to the newest file. Returns their size in bytes.
    async fn carry(&self, core: &Core, shared: &Arc<Shared>, file: u64) -> io::Result<u64> {
        let mut bytes = 0;
        while let Some(colds) = next_carry(shared, file) {
            let cached =
                colds.iter().map(|c| shared.state().slot(c.head.id.index)?.cached()).collect::<Option<Vec<_>>>();
            let entries = match cached {
                Some(entries) => entries,
                None => match reader::read_wal(&self.common, shared, &colds).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(bytes),
                    other => other?,
                },
            };
            bytes += colds.iter().map(|cold| cold.head.size()).sum::<u64>();
            observe::reached("tail carried forward");
            queue_carry(core, shared, file, &colds, entries).await?;
        }
        Ok(bytes)
    }

    /// Deletes whole segments that are below both the log start and `upto`, the purge point that the next start would
    /// find.
    async fn purged(&self, shared: &Shared, upto: LogId) -> io::Result<()> {
        let gone: Vec<Segment> = {
            let mut state = shared.state();
            let start = state.start_offset;
            let keep = state.segments.iter().rposition(|s| s.offset <= start && s.base <= Some(upto)).unwrap_or(0);
            state.segments.drain(..keep).collect()
        };
        remove_segments(&self.common, shared.owner, gone).await
    }
}

/// With the injected bug `CheckpointAhead`, saves the restart checkpoint before the entries that it covers are durable.
async fn inject_checkpoint_ahead(common: &Common, owner: Owner, candidate: Option<&Checkpoint>) -> io::Result<()> {
    let (true, Some(candidate)) = (Bug::CheckpointAhead.is_injected(), candidate) else { return Ok(()) };
    common.disk.create_directory(&segment::folder(owner)).await?;
    common.disk.sync_directory(super::io::GROUPS).await?;
    checkpoint::write(&*common.disk, owner, &checkpoint::restart_path(owner), candidate).await
}

/// Returns whether a replica is faulty. If so, records that in the WAL, so that the next start knows it without the
/// damaged file.
async fn note_fault(core: &Core, shared: &Shared) -> io::Result<bool> {
    let written = {
        let state = shared.state();
        let Some(why) = state.fault.clone() else { return Ok(false) };
        // Queued under the lock: after the replica's removal, the record would mark its successor.
        (!state.fault_noted && !state.gone).then(|| core.write(Some(shared.owner.group), Record::Faulty(why)))
    };
    if let Some(written) = written {
        written.await?;
        shared.state().fault_noted = true;
    }
    Ok(true)
}

/// Deletes the files of segments. Not synced: files that reappear after a crash are deleted at the next start.
pub(super) async fn remove_segments(
    common: &Common,
    owner: Owner,
    gone: impl IntoIterator<Item = Segment>,
) -> io::Result<()> {
    for segment in gone {
        let path = segment.path(owner);
        let path = if segment.damaged { path + segment::ASIDE } else { path };
        for path in [path, segment.index_path(owner), segment.base_path(owner)] {
            common.disk.remove(&path).await?;
        }
    }
    Ok(())
}

/// Whether a group still needs a WAL file.
fn holds(shared: &Shared, file: u64) -> bool {
    let state = shared.state();
    !state.gone && state.slots.iter().any(|slot| matches!(slot.place, Place::Wal { file: f, .. } if f == file))
}

/// Asks the owner for a restart checkpoint, and waits until the log knows that the entries covered by it are applied.
/// Returns `None` if the owner supplies none in time.
async fn ask(shared: &Shared) -> Option<Checkpoint> {
    let ask = {
        let state = shared.state();
        if state.silent_until.is_some_and(|until| clock::now() < until) {
            return None;
        }
        state.checkpointer.clone()?
    };

    let (tx, rx) = oneshot::channel();
    ask(tx);
    let wait = async {
        let found = rx.await.ok()?;
        loop {
            let moved = shared.applied_moved.notified();
            if shared.state().applied >= Some(found.last) {
                return Some(found);
            }
            moved.await;
        }
    };

    let answer = tokio::time::timeout(CHECKPOINT_WAIT, wait).await;
    shared.state().silent_until = answer.is_err().then(|| clock::now() + SILENT);
    answer.ok().flatten()
}

/// Returns the next consecutive entries that are still stored in `file`, up to `CARRY_BYTES` of payload but at least
/// one.
fn next_carry(shared: &Shared, file: u64) -> Option<Vec<Cold>> {
    let state = shared.state();
    let mut run: Vec<Cold> = Vec::new();
    let mut bytes = 0;
    for slot in &state.slots {
        match slot.place {
            Place::Wal { file: f, position } if f == file => {
                bytes += slot.head.len as usize;
                if bytes > CARRY_BYTES && !run.is_empty() {
                    break;
                }
                run.push(Cold { head: slot.head, file, position });
            }
            _ if run.is_empty() => {}
            _ => break,
        }
    }
    (!run.is_empty() && !state.gone).then_some(run)
}

async fn queue_carry(
    core: &Core,
    shared: &Arc<Shared>,
    file: u64,
    colds: &[Cold],
    entries: Vec<Entry>,
) -> io::Result<()> {
    let first = colds[0].head.id.index;
    let end = first + colds.len() as u64;
    let encoded = entry::encode(shared.owner, entries);
    let (done, wait) = waiter();

    let queued = {
        let state = shared.state();
        let same = |cold: &Cold| {
            state
                .slot(cold.head.id.index)
                .is_some_and(|s| s.head == cold.head && s.place == Place::Wal { file, position: cold.position })
        };
        if state.gone || !colds.iter().all(same) {
            return Ok(());
        }

        let append = Append {
            shared: shared.clone(),
            first,
            end,
            epoch: state.epoch,
            carried_from: Some(file),
            at: encoded.entries.iter().map(|e| e.at).collect(),
            parts: encoded.parts,
            len: encoded.len,
        };
        // Queued under the lock, so that no truncation comes between the check and the record.
        core.queue(Body::Append(append), done)
    };

    if let Err(refused) = queued {
        refused.answer();
    }
    wait.await.unwrap_or_else(|_| Err(closed()))
}

/// Writes the checkpoint that was installed at `last` to checkpoint files, so that the WAL file with the install record
/// can retire, and deletes the segments that the checkpoint replaced. A later install, which may not be durable yet,
/// has a job of its own.
pub(super) async fn installed(common: &Common, shared: &Shared, last: LogId) -> io::Result<()> {
    let (checkpoint, newer) = {
        let state = shared.state();
        let Some(checkpoint) = state.installed.clone().filter(|checkpoint| checkpoint.last == last) else {
            return Ok(());
        };
        (checkpoint, state.restart.as_ref().is_some_and(|restart| restart.last > last))
    };

    let owner = shared.owner;
    let folder = segment::folder(owner);
    common.disk.create_directory(&folder).await?;
    common.disk.sync_directory(super::io::GROUPS).await?;

    let first = Segment::behind(Some(checkpoint.last), checkpoint.offset);
    checkpoint::write(&*common.disk, owner, &first.base_path(owner), &checkpoint).await?;
    if !newer {
        checkpoint::write(&*common.disk, owner, &checkpoint::restart_path(owner), &checkpoint).await?;
    }

    remove_below(common, owner, first.first).await?;
    let mut state = shared.state();
    if state.installed.as_ref() == Some(&checkpoint) {
        state.installed = None;
    }
    Ok(())
}

/// Deletes the files of segments that begin below the index `first`, durably.
async fn remove_below(common: &Common, owner: Owner, first: u64) -> io::Result<()> {
    let folder = segment::folder(owner);
    for name in common.disk.list(&folder).await? {
        let starts_at = name.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
        if starts_at.is_some_and(|at| at < first) {
            common.disk.remove(&format!("{folder}/{name}")).await?;
        }
    }
    // Synced here: once the WAL file with the install record is gone, nothing else distinguishes old files from new
    // ones.
    common.disk.sync_directory(&folder).await
}
