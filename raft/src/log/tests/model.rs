//! Property test: any order of operations with crashes in between, compared to a model of a few numbers.
//! Everything about an entry is a function of its index and term.

use super::{
    super::{checkpoint as files, segment},
    *,
};
use parking_lot::Mutex;
use proptest::prelude::*;

/// Distance between segment boundaries, in entries.
const ENTRIES_PER_SEGMENT: u64 = 24;

#[derive(Clone, Debug)]
enum Op {
    Append {
        count: u8,
        wait: bool,
    },
    Truncate {
        back: u8,
    },
    NextTerm,
    Vote(u8),
    Apply {
        count: u8,
    },
    Install {
        ahead: u8,
    },
    /// Installs a checkpoint at an entry that is not applied yet. With `same_term` its term matches the log's, so later
    /// entries stay.
    InstallWithinLog {
        distance: u8,
        same_term: bool,
    },
    Trim {
        fraction: u8,
    },
    Read {
        from: u8,
        bytes: u16,
    },
    Idle,
    PowerLoss,
    Kill,
    Close,
}

fn arbitrary_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        12 => (1u8..12, any::<bool>()).prop_map(|(count, wait)| Op::Append { count, wait }),
        2 => any::<u8>().prop_map(|back| Op::Truncate { back }),
        1 => Just(Op::NextTerm),
        2 => any::<u8>().prop_map(Op::Vote),
        10 => (1u8..30).prop_map(|count| Op::Apply { count }),
        1 => (1u8..40).prop_map(|ahead| Op::Install { ahead }),
        2 => (any::<u8>(), any::<bool>()).prop_map(|(distance, same_term)| Op::InstallWithinLog { distance, same_term }),
        2 => any::<u8>().prop_map(|fraction| Op::Trim { fraction }),
        6 => (any::<u8>(), any::<u16>()).prop_map(|(from, bytes)| Op::Read { from, bytes }),
        1 => Just(Op::Idle),
        2 => Just(Op::PowerLoss),
        1 => Just(Op::Kill),
        1 => Just(Op::Close),
    ]
}

/// Expected content of the log.
struct Model {
    /// Term of each entry from `start` on.
    terms: Vec<u64>,
    /// Index of the first entry in `terms`.
    start: u64,
    base_term: u64,
    term: u64,
    vote: Option<u8>,
    /// Index below which all entries are applied.
    applied: u64,
    /// Index below which all entries are acknowledged as durable.
    acked: u64,
    purged: Option<LogId>,
    log_start: u64,
}

fn payload_len(index: u64) -> usize {
    usize::try_from(index * 379 % 3000).unwrap() + if index % 37 == 5 { 20_000 } else { 0 }
}

fn offset_at(index: u64) -> u64 {
    (0..index).map(|i| i % 3).sum()
}

fn stamp(index: u64) -> Stamp {
    let note = Bytes::from(vec![7; usize::try_from(index % 5).unwrap()]);
    let max_timestamp = if index.is_multiple_of(3) { -1 } else { i64::try_from(index).unwrap() * 10 };
    Stamp { index, offset: offset_at(index), offset_end: offset_at(index + 1), max_timestamp, note }
}

fn checkpoint(last: LogId) -> Checkpoint {
    let machine = Bytes::from(format!("machine at {}", last.index));
    Checkpoint { last, offset: offset_at(last.index + 1), membership: Bytes::from_static(b"members"), machine }
}

impl Model {
    fn new() -> Self {
        Self {
            terms: Vec::new(),
            start: 0,
            base_term: 1,
            term: 1,
            vote: None,
            applied: 0,
            acked: 0,
            purged: None,
            log_start: 0,
        }
    }

    fn next_index(&self) -> u64 {
        self.start + self.terms.len() as u64
    }

    fn term_of(&self, index: u64) -> u64 {
        index.checked_sub(self.start).map_or(self.base_term, |at| self.terms[usize::try_from(at).unwrap()])
    }

    fn entry(&self, index: u64) -> Entry {
        entry(index, self.term_of(index), payload_len(index))
    }

    fn log_id(&self, index: u64) -> LogId {
        LogId { term: self.term_of(index), index }
    }
}

/// Whether segments copy all payloads, or refer to most of them in every other WAL file.
#[derive(Clone, Copy, Debug)]
enum Payloads {
    Copied,
    Shared,
}

impl Payloads {
    async fn open(self, node: &TestNode) -> Directory {
        let Self::Shared = self else { return node.open().await };
        let directory = node.open_with(Options { wal_file_bytes: 32 << 10, ..small_options() }).await;
        directory.allow_shared_files();
        directory
    }
}

struct Harness {
    node: TestNode,
    directory: Option<Directory>,
    group: Option<Group>,
    model: Model,
    payloads: Payloads,
    /// Checkpoint that the test supplies when the log requests a restart checkpoint.
    latest_checkpoint: Arc<Mutex<Option<Checkpoint>>>,
}

impl Harness {
    async fn new(seed: u64) -> Self {
        Self::with_payloads(seed, Payloads::Copied).await
    }

    async fn with_payloads(seed: u64, payloads: Payloads) -> Self {
        let node = TestNode::new(seed);
        let directory = payloads.open(&node).await;
        let group = create_group(&directory, GROUP_A).await;
        let mut harness = Self {
            payloads,
            node,
            directory: Some(directory),
            group: Some(group),
            model: Model::new(),
            latest_checkpoint: Arc::default(),
        };
        harness.serve_checkpoints();
        harness
    }

    fn group(&self) -> &Group {
        self.group.as_ref().unwrap()
    }

    fn serve_checkpoints(&mut self) {
        let latest_checkpoint = self.latest_checkpoint.clone();
        self.group().set_checkpointer(Box::new(move |reply| {
            if let Some(checkpoint) = latest_checkpoint.lock().clone() {
                let _ = reply.send(checkpoint);
            }
        }));
    }

    fn apply(&mut self, upto: u64) {
        let from = self.model.applied;
        for index in from..upto {
            self.group().note_applied(vec![stamp(index)]);
            let current = checkpoint(self.model.log_id(index));
            if index % ENTRIES_PER_SEGMENT == ENTRIES_PER_SEGMENT - 1 {
                self.group().seal(current.clone());
            }
            *self.latest_checkpoint.lock() = Some(current);
        }
        self.model.applied = self.model.applied.max(upto);
    }

    async fn step(&mut self, op: Op) {
        let model = &mut self.model;
        let group = self.group.as_ref().unwrap();
        match op {
            Op::Append { count, wait } => {
                let first = model.next_index();
                model.terms.extend(std::iter::repeat_n(model.term, count.into()));
                let entries = (first..model.next_index()).map(|i| model.entry(i)).collect();
                if wait {
                    append(group, entries).await.unwrap();
                    model.acked = model.next_index();
                } else {
                    group.append(entries, Box::new(|_| ()));
                }
            }
            Op::Truncate { back } => {
                let floor = model.applied.max(model.start);
                let next = model.next_index() - (u64::from(back) % (model.next_index() - floor + 1)).min(10);
                if next > 0 && next >= floor {
                    truncate(group, next - 1).await.unwrap();
                    model.terms.truncate(usize::try_from(next - model.start).unwrap());
                    model.acked = next;
                }
            }
            Op::NextTerm => model.term += 1,
            Op::Vote(vote) => {
                let (done, wait) = completion_channel();
                group.save_vote(Bytes::copy_from_slice(&[vote]), done);
                wait.await.unwrap().unwrap();
                (model.vote, model.acked) = (Some(vote), model.next_index());
            }
            Op::Apply { count } => {
                let upto = (model.applied + u64::from(count)).min(model.next_index());
                self.apply(upto);
            }
            Op::Install { ahead } => {
                let index = model.next_index() + u64::from(ahead);
                let term = model.term;
                self.install(LogId { term, index }).await;
            }
            Op::InstallWithinLog { distance, same_term } => {
                if let Some(unapplied) =
                    model.next_index().checked_sub(model.applied).filter(|unapplied| *unapplied > 0)
                {
                    let last = model.log_id(model.applied + u64::from(distance) % unapplied);
                    model.term += u64::from(!same_term);
                    self.install(if same_term { last } else { LogId { term: self.model.term, ..last } }).await;
                }
            }
            Op::Trim { fraction } => self.trim(fraction).await,
            Op::Read { from, bytes } => self.read(from, bytes.into()).await,
            Op::Idle => wait_for_seal().await,
            Op::PowerLoss => self.restart(|node| node.power_loss()).await,
            Op::Kill => self.restart(|node| node.kill()).await,
            Op::Close => {
                self.directory.as_ref().unwrap().close().await;
                self.model.acked = self.model.next_index();
                self.restart(|node| node.power_loss()).await;
            }
        }
    }

    async fn install(&mut self, last: LogId) {
        let model = &mut self.model;
        let (done, wait) = completion_channel();
        self.group.as_ref().unwrap().install(checkpoint(last), done);
        wait.await.unwrap().unwrap();
        *self.latest_checkpoint.lock() = Some(checkpoint(last));

        let same_term = last.index < model.next_index() && model.log_id(last.index) == last;
        let removed =
            if same_term { usize::try_from(last.index + 1 - model.start).unwrap() } else { model.terms.len() };
        model.terms.drain(..removed);
        (model.start, model.base_term) = (last.index + 1, last.term);
        (model.applied, model.acked, model.purged) = (last.index + 1, model.next_index(), Some(last));
        model.log_start = offset_at(last.index + 1);
    }

    async fn trim(&mut self, fraction: u8) {
        let group = self.group.as_ref().unwrap();
        let end = offset_at(self.model.applied);
        let to = self.model.log_start + (end - self.model.log_start) * u64::from(fraction) / 255;
        let upto = group.trim(to);
        self.model.log_start = to;

        if let Some(upto) = upto {
            assert!(upto.index < self.model.applied && self.model.purged < Some(upto));
            let base = group.base_checkpoint().await.unwrap().expect("a purge point must have a checkpoint");
            assert_eq!(base, checkpoint(upto));
            let (done, wait) = completion_channel();
            group.purge(upto, done);
            wait.await.unwrap().unwrap();
            self.model.purged = Some(upto);
            self.model.acked = self.model.next_index();
        }
    }

    async fn read(&self, from: u8, bytes: usize) {
        let group = self.group();
        let model = &self.model;
        let first = model.purged.map_or(0, |p| p.index + 1);
        let from = first + (model.next_index() - first) * u64::from(from) / 256;
        let found = group.read(from, u64::MAX, bytes).await.unwrap();
        assert_eq!(found.is_empty(), from >= model.next_index(), "from {from} of {}", model.next_index());
        for (entry, index) in found.iter().zip(from..) {
            assert_eq!(*entry, model.entry(index));
        }

        let end = offset_at(model.applied);
        let offset = model.log_start + (end - model.log_start) * (bytes as u64 % 256) / 256;
        let applied = group.read_applied(offset, bytes).await.unwrap();
        assert_eq!(applied.is_empty(), offset >= end, "offset {offset} of {}..{end}", model.log_start);
        let mut expected = offset;
        for (i, Applied { entry, stamp: found }) in applied.into_iter().enumerate() {
            assert!(if i == 0 {
                (found.offset..found.offset_end).contains(&expected)
            } else {
                found.offset == expected
            });
            expected = found.offset_end;
            assert_eq!(found, stamp(entry.index));
            assert_eq!(entry, model.entry(entry.index));
        }

        self.find_time(bytes).await;
    }

    async fn find_time(&self, bytes: usize) {
        let group = self.group();
        let model = &self.model;
        let time = i64::try_from(bytes % 4000).unwrap();
        let found = group.find_time(time).await.unwrap();
        let first = (0..model.applied).map(stamp).find(|s| s.max_timestamp >= time && s.offset_end > model.log_start);
        assert_eq!(found, first.map(|s| s.offset));
    }

    async fn restart(&mut self, crash: impl FnOnce(&mut TestNode)) {
        self.reopen(crash).await;
        self.check_recovered().await;
    }

    async fn reopen(&mut self, crash: impl FnOnce(&mut TestNode)) {
        (self.group, self.directory) = (None, None);
        crash(&mut self.node);
        let directory = self.payloads.open(&self.node).await;
        assert_eq!(health(&directory, GROUP_A), Health::Good);
        self.group = directory.group(GROUP_A);
        self.directory = Some(directory);
        self.serve_checkpoints();
    }

    async fn check_recovered(&mut self) {
        let group = self.group.as_ref().unwrap();
        let model = &mut self.model;
        let next = group.last().map_or(0, |l| l.index + 1);
        assert!(
            (model.acked..=model.next_index()).contains(&next),
            "{next} of {}..={}",
            model.acked,
            model.next_index()
        );
        model.terms.truncate(usize::try_from(next - model.start).unwrap());
        model.acked = next;

        assert_eq!(group.vote(), model.vote.map(|v| Bytes::copy_from_slice(&[v])));
        assert_eq!(group.purged(), model.purged);

        let restart = group.restart_checkpoint();
        assert!(restart.as_ref().map(|r| r.last) >= model.purged);
        let from = restart.as_ref().map_or(0, |r| r.last.index + 1);
        if let Some(restart) = restart {
            assert_eq!(restart, checkpoint(restart.last));
        }

        let purged = model.purged.map_or(0, |p| p.index + 1);
        let mut read_index = purged;
        while read_index < next {
            let entries = group.read(read_index, next, 50_000).await.unwrap();
            assert!(!entries.is_empty(), "read returned nothing at index {read_index}, below end index {next}");
            for entry in entries {
                assert_eq!(entry, model.entry(read_index));
                read_index += 1;
            }
        }

        let mut terms: Vec<LogId> = model.purged.into_iter().collect();
        for index in purged..next {
            if terms.last().is_none_or(|t| t.term < model.term_of(index)) {
                terms.push(model.log_id(index));
            }
        }
        assert_eq!(group.terms(), terms);

        // The state machine resumes from the checkpoint and applies the entries again.
        let upto = model.applied.min(next);
        assert!(group.applied().map_or(0, |a| a.index + 1) <= upto, "only applied entries may be moved to segments");
        model.applied = from;
        *self.latest_checkpoint.lock() = None;
        self.apply(upto);

        // A trim is an entry: it may be lost with those that were not flushed.
        self.model.log_start = self.model.log_start.min(offset_at(upto));
        self.group().trim(self.model.log_start);
    }
}

proptest! {
    // Shrinking is bounded, so that a failure is reported within a minute.
    #![proptest_config(ProptestConfig {
        cases: 48, failure_persistence: None, max_shrink_iters: 300, max_shrink_time: 30_000, ..Default::default()
    })]

    #[test]
    fn raft_log_matches_reference_model_after_random_operations_and_crashes(
        seed in 0u64..1000,
        ops in prop::collection::vec(arbitrary_op(), 1..120),
    ) {
        run_ops(seed, Payloads::Copied, ops.clone());
        run_ops(seed, Payloads::Shared, ops);
    }
}

fn run_ops(seed: u64, payloads: Payloads, ops: Vec<Op>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut harness = Harness::with_payloads(seed, payloads).await;
        for op in ops.into_iter().chain([Op::Close]) {
            let op_name = format!("{op:?}");
            // An operation that hangs fails the test like any other error, so it is shrunk too.
            let step = tokio::time::timeout(Duration::from_secs(600), harness.step(op)).await;
            assert!(step.is_ok(), "{op_name} timed out");
        }

        // The recycler first retires the WAL files that the restarts have added.
        tokio::time::sleep(Duration::from_secs(10)).await;
        // Nothing may keep a shared file once the group is gone.
        harness.directory.as_ref().unwrap().remove(GROUP_A).await.unwrap();
        wait_for_seal().await;
        assert_eq!(harness.node.files_ending_with(".shared"), Vec::<String>::new());
    }));
}

/// The WAL closes while the recycler moves entries to segments, so that the move is never recorded.
#[test]
fn closing_the_log_saves_no_restart_checkpoint_beyond_the_recorded_segments() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut interrupted_moves = 0;
        for appends in 1..16 {
            let mut harness = Harness::with_payloads(0, Payloads::Shared).await;
            harness.node.disk.slow_down_syncs(".seg", 100);
            for _ in 0..appends {
                harness.step(Op::Append { count: 11, wait: true }).await;
            }
            harness.step(Op::Apply { count: 7 }).await;
            harness.directory.as_ref().unwrap().close().await;

            let state = harness.group().shared.state();
            let saved = state.restart_checkpoint.as_ref().map(|checkpoint| checkpoint.last);
            assert!(saved <= state.recorded, "{saved:?} after {appends} appends");
            interrupted_moves += usize::from(state.moved > state.recorded);
        }
        assert!(interrupted_moves > 0);
    }));
}

/// Release `70eead6` could save such a checkpoint while it shut down.
#[test]
fn restart_checkpoint_beyond_the_recorded_segments_is_ignored() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let trim = Op::Trim { fraction: 200 };
        for (rounds, op) in [(0, Op::Idle), (0, Op::Install { ahead: 3 }), (40, Op::Idle), (40, trim)] {
            let mut harness = Harness::new(4).await;
            for _ in 0..rounds {
                harness.step(Op::Append { count: 11, wait: true }).await;
                harness.step(Op::Apply { count: 12 }).await;
            }
            for op in [Op::Idle, op, Op::Idle, Op::Append { count: 5, wait: true }, Op::Apply { count: 3 }] {
                harness.step(op).await;
            }

            let owner = harness.group().shared.owner;
            let ahead = checkpoint(harness.model.log_id(harness.model.applied - 1));
            let disk: &dyn crate::disk::Disk = &*harness.node.disk;
            assert!(harness.group().shared.state().recorded < Some(ahead.last));
            disk.create_directory(&segment::replica_dir(owner)).await.unwrap();
            files::write(disk, owner, &files::restart_checkpoint_path(owner), &ahead).await.unwrap();

            for op in [Op::Kill, Op::Apply { count: 2 }, Op::Read { from: 0, bytes: 255 }, Op::Close] {
                harness.step(op).await;
            }
        }
    }));
}

/// `first_kept`, the search used by time-based retention, finds the first entry to keep wherever in the log that entry
/// is.
#[test]
fn log_retention_finds_the_first_entry_to_keep_at_any_position_in_the_log() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut harness = harness_with_segments(6).await;
        for trimmed in [false, true] {
            if trimmed {
                harness.step(Op::Trim { fraction: 90 }).await;
            }

            let applied = harness.model.applied;
            let log_start = harness.model.log_start;
            for keep_from in (0..applied + 2).step_by(3) {
                let found = harness.group().first_kept(|entry| entry.index >= keep_from).await.unwrap();
                let has_records = |stamp: &Stamp| stamp.offset_end > stamp.offset.max(log_start);
                let expected = (keep_from..applied).map(stamp).find(has_records).map(|stamp| stamp.offset);
                assert_eq!(found, expected, "from entry {keep_from} of {applied}, trimmed: {trimmed}");
            }
        }
    }));
}

#[test]
fn damaged_segment_is_quarantined_and_can_be_replaced() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut harness = Harness::new(4).await;
        for _ in 0..40 {
            harness.step(Op::Append { count: 11, wait: true }).await;
            harness.step(Op::Apply { count: 12 }).await;
            harness.step(Op::Idle).await;
        }

        let segments: Vec<String> =
            harness.node.disk.files().into_iter().map(|(path, _)| path).filter(|p| p.ends_with(".seg")).collect();
        harness.node.disk.flip_bit(&segments[1], 5000, 1);
        let first = ENTRIES_PER_SEGMENT;
        let end = 2 * ENTRIES_PER_SEGMENT;
        let assert_damaged = |result: Result<Vec<Applied>, ReadError>| {
            assert!(
                matches!(result, Err(ReadError::Damaged { first: f, end: e }) if (f, e) == (first, end)),
                "{result:?}"
            );
        };

        assert_damaged(harness.group().read_applied(offset_at(first), usize::MAX).await);
        assert_eq!(harness.group().read(first + 1, end, 10).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        for incarnation in 0..2 {
            assert_damaged(harness.group().read_applied(offset_at(first), usize::MAX).await);
            assert_eq!(harness.group().damaged(), vec![(first, end)]);
            for intact in [first - 2, end + 2] {
                let found = harness.group().read_applied(offset_at(intact), 10).await.unwrap();
                assert!(found[0].stamp.offset <= offset_at(intact), "neighbouring segments must stay readable");
            }
            if incarnation == 0 {
                harness.reopen(|node| node.power_loss()).await;
            }
        }

        let fetched: Vec<Applied> =
            (first..end).map(|i| Applied { entry: harness.model.entry(i), stamp: stamp(i) }).collect();
        assert!(
            harness.group().replace_segment(fetched[1..].to_vec()).await.is_err(),
            "an incomplete range must be rejected"
        );

        let corruptions: [fn(&mut Applied); 5] = [
            |applied| applied.stamp.offset += 1,
            |applied| applied.stamp.offset_end += 1,
            |applied| applied.stamp.index += 1,
            |applied| applied.entry.index += 1,
            |applied| applied.entry.term += 1,
        ];
        for corrupt in corruptions {
            for position in [0, fetched.len() / 2, fetched.len() - 1] {
                let mut modified = fetched.clone();
                corrupt(&mut modified[position]);
                assert!(
                    harness.group().replace_segment(modified).await.is_err(),
                    "modified entry {position} must be rejected"
                );
            }
        }

        harness.group().replace_segment(fetched).await.unwrap();
        assert_eq!(harness.group().damaged(), vec![]);

        harness.step(Op::PowerLoss).await;
        for fraction in [0, 10, 14, 20, 30, 60] {
            harness.step(Op::Read { from: fraction, bytes: 3000 }).await;
        }
        let found = harness.group().read_applied(offset_at(first + 3), usize::MAX).await.unwrap();
        assert_eq!(
            found.last().unwrap().entry.index,
            end - 1,
            "the read must reach the segment's last entry that has records"
        );
    }));
}

/// A deleted segment file makes its group faulty instead of going unnoticed.
#[test]
fn replica_is_marked_faulty_at_startup_when_a_segment_file_is_missing() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        for trimmed in [false, true] {
            let mut harness = Harness::new(4).await;
            for _ in 0..40 {
                harness.step(Op::Append { count: 11, wait: true }).await;
                harness.step(Op::Apply { count: 12 }).await;
                harness.step(Op::Idle).await;
            }
            if trimmed {
                harness.step(Op::Trim { fraction: 100 }).await;
                harness.step(Op::Idle).await;
            }

            let files = harness.node.disk.files();
            let mut segments = files.into_iter().map(|(path, _)| path).filter(|path| path.ends_with(".seg"));
            let oldest = segments.next().unwrap();
            assert!(segments.count() > 2, "other segments must remain");
            harness.directory = None;
            harness.group = None;
            harness.node.kill();
            crate::disk::Disk::remove(&*harness.node.disk, &oldest).await.unwrap();

            let health = health(&harness.node.open().await, GROUP_A);
            assert!(matches!(&health, Health::Faulty(reason) if reason.contains("is missing")), "{health:?}");
        }
    }));
}

/// Segment files from before the install of a checkpoint, left behind by a crash, are not loaded as part of the log.
#[test]
fn segments_made_obsolete_by_an_installed_checkpoint_are_not_loaded_after_a_crash() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut harness = Harness::new(2).await;
        for _ in 0..30 {
            harness.step(Op::Append { count: 11, wait: true }).await;
            harness.step(Op::Apply { count: 12 }).await;
        }
        harness.step(Op::Idle).await;

        harness.step(Op::Install { ahead: 3 }).await;
        assert!(
            harness.node.disk.files().iter().any(|(path, _)| path.ends_with(".seg")),
            "the crash must happen before the old segments are deleted"
        );

        harness.reopen(|node| node.kill()).await;
        assert_eq!(harness.group().start_offset(), harness.model.log_start);
        assert_eq!(
            harness.group().shared.state().segments.len(),
            1,
            "only the segment that starts after the installed checkpoint must be loaded"
        );
        assert!(matches!(harness.group().read_applied(0, 10).await, Err(ReadError::BelowStart { .. })));
    }));
}

#[test]
fn wal_files_are_recycled_and_obsolete_segments_deleted() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut harness = Harness::new(1).await;
        for round in 0..60u8 {
            harness.step(Op::Append { count: 11, wait: true }).await;
            harness.step(Op::Apply { count: 12 }).await;
            harness.step(Op::Idle).await;
            harness.step(Op::Read { from: round, bytes: 5000 }).await;
        }

        assert!(
            harness.directory.as_ref().unwrap().stats().wal_files <= 4,
            "{:?}",
            harness.directory.as_ref().unwrap().stats()
        );
        assert_eq!(harness.directory.as_ref().unwrap().stats().stalls, 0);

        let count_segments =
            |w: &Harness| w.node.disk.files().iter().filter(|(path, _)| path.ends_with(".seg")).count();
        let before = count_segments(&harness);
        assert!(before > 5, "{:?}", harness.node.disk.files());

        harness.step(Op::PowerLoss).await;
        for fraction in [0u8, 40, 90, 150, 200, 220] {
            harness.step(Op::Read { from: fraction, bytes: u16::from(fraction) * 77 }).await;
        }

        harness.step(Op::Trim { fraction: 200 }).await;
        harness.step(Op::Idle).await;
        assert!(count_segments(&harness) < before);
        for fraction in [0, 100, 255] {
            harness.step(Op::Read { from: fraction, bytes: 900 }).await;
        }

        harness.step(Op::Install { ahead: 9 }).await;
        harness.step(Op::Idle).await;
        assert_eq!(count_segments(&harness), 0);

        harness.step(Op::Append { count: 5, wait: true }).await;
        harness.step(Op::PowerLoss).await;
    }));
}

/// Acknowledged entries that continue an installed checkpoint survive a power loss at any moment of the install.
#[test]
fn log_entries_following_a_checkpoint_survive_power_loss_during_its_installation() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        for (seed, same_term) in (0..40).flat_map(|seed| [(seed, true), (seed, false)]) {
            let mut harness = Harness::new(seed).await;
            harness.step(Op::Append { count: 10, wait: true }).await;

            let last = LogId { index: 4, term: if same_term { 1 } else { 2 } };
            harness.group().install(checkpoint(last), Box::new(|_| ()));
            tokio::time::sleep(Duration::from_micros(seed * 50)).await;
            harness.group = None;
            harness.directory = None;
            harness.node.power_loss();

            for _ in 0..2 {
                let directory = harness.node.open().await;
                let group = directory.group(GROUP_A).unwrap();
                let installed = group.purged() == Some(last);
                let from = if installed { 5 } else { 0 };
                let next = group.last().unwrap().index + 1;

                // Entries that contradict the checkpoint are gone with the install at the latest.
                let valid_ends: &[u64] = match (same_term, installed) {
                    (true, _) => &[10],
                    (false, true) => &[5],
                    (false, false) => &[10, 5],
                };
                assert!(
                    valid_ends.contains(&next),
                    "unexpected end index {next} (same term: {same_term}, installed: {installed})"
                );
                let found = group.read(from, u64::MAX, usize::MAX).await.unwrap();
                assert_eq!(found.len() as u64, next - from);
                drop((group, directory));
                harness.node.kill();
            }
        }
    }));
}

/// Returns a `Harness` whose log has enough applied entries to fill several segments.
async fn harness_with_segments(seed: u64) -> Harness {
    let mut harness = Harness::new(seed).await;
    for _ in 0..40 {
        harness.step(Op::Append { count: 11, wait: true }).await;
        harness.step(Op::Apply { count: 12 }).await;
        harness.step(Op::Idle).await;
    }
    harness
}

/// A second purge or install is requested once the first is durable, and is lost in a crash. The lost request must not
/// have deleted any file that the next start needs.
#[test]
fn log_deletes_no_files_until_the_purge_or_checkpoint_installation_is_durable() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        for (seed, installs) in (0..12).map(|seed| (seed, seed % 2 == 0)) {
            let mut harness = harness_with_segments(seed).await;
            let group = harness.group().clone();
            let disk = harness.node.disk.clone();
            let ids = if installs {
                [1, 9].map(|ahead| LogId { term: harness.model.term, index: harness.model.next_index() + ahead })
            } else {
                [1, 3].map(|segments| {
                    group.trim(offset_at(segments * ENTRIES_PER_SEGMENT)).expect("a segment must start at this offset")
                })
            };

            let request = move |group: &Group, id, done| match installs {
                true => group.install(checkpoint(id), done),
                false => group.purge(id, done),
            };
            let group_handle = group.clone();
            let done = move |result: io::Result<()>| {
                result.unwrap();
                disk.slow_down_syncs(".wal", 100_000);
                request(&group_handle, ids[1], Box::new(|_| ()));
                // A large frame rarely survives a power loss intact, so the second request is most likely lost.
                let last = group_handle.last().unwrap();
                group_handle.append(vec![entry(last.index + 1, last.term, 40_000)], Box::new(|_| ()));
            };

            request(&group, ids[0], Box::new(done));
            wait_for_seal().await;

            harness.node.disk.slow_down_syncs("", 1);
            (harness.group, harness.directory) = (None, None);
            harness.node.power_loss();
            assert_eq!(health(&harness.node.open().await, GROUP_A), Health::Good, "seed {seed}, installs: {installs}");
        }
    }));
}

#[test]
fn leftover_files_of_removed_replica_are_deleted_at_next_startup() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        for removed in [true, false] {
            let mut harness = harness_with_segments(4).await;
            let group_files = |harness: &Harness| {
                let files = harness.node.disk.files().into_iter().map(|(path, _)| path);
                files.filter(|path| path.starts_with("groups/")).collect::<Vec<_>>()
            };

            if removed {
                harness.directory.as_ref().unwrap().remove(GROUP_A).await.unwrap();
            }
            (harness.group, harness.directory) = (None, None);
            harness.node.kill();

            let before = group_files(&harness);
            assert!(before.len() > 2, "the crash must happen before the files are deleted: {before:?}");
            if !removed {
                let oldest = before.iter().find(|path| path.ends_with(".seg")).unwrap();
                crate::disk::Disk::remove(&*harness.node.disk, oldest).await.unwrap();
            }

            let directory = harness.node.open().await;
            assert_eq!(directory.groups().len(), usize::from(!removed), "a faulty replica must stay listed");
            assert_eq!(group_files(&harness).is_empty(), removed);
        }
    }));
}
