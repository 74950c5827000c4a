//! Property test: any order of operations with crashes in between, compared to a model of a few numbers.
//! Everything about an entry is a function of its index and term.

mod scenarios;

use super::*;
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
