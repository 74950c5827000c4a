//! Property test: any order of operations with crashes in between, compared to a model of a few numbers.
//! Everything about an entry is a function of its index and term.

use super::*;
use parking_lot::Mutex;
use proptest::prelude::*;

/// Distance between segment boundaries, in entries.
const BOUNDARY: u64 = 24;

#[derive(Clone, Debug)]
enum Op {
    Append {
        count: u8,
        wait: bool,
    },
    Truncate {
        back: u8,
    },
    Term,
    Vote(u8),
    Apply {
        count: u8,
    },
    Install {
        ahead: u8,
    },
    /// Installs a checkpoint at an entry that is not applied yet. With `same_term` its term matches the log's, so later
    /// entries stay.
    Overtake {
        by: u8,
        follows: bool,
    },
    Trim {
        part: u8,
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

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        12 => (1u8..12, any::<bool>()).prop_map(|(count, wait)| Op::Append { count, wait }),
        2 => any::<u8>().prop_map(|back| Op::Truncate { back }),
        1 => Just(Op::Term),
        2 => any::<u8>().prop_map(Op::Vote),
        10 => (1u8..30).prop_map(|count| Op::Apply { count }),
        1 => (1u8..40).prop_map(|ahead| Op::Install { ahead }),
        2 => (any::<u8>(), any::<bool>()).prop_map(|(by, follows)| Op::Overtake { by, follows }),
        2 => any::<u8>().prop_map(|part| Op::Trim { part }),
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

fn size(index: u64) -> usize {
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

    fn next(&self) -> u64 {
        self.start + self.terms.len() as u64
    }

    fn term_of(&self, index: u64) -> u64 {
        index.checked_sub(self.start).map_or(self.base_term, |at| self.terms[usize::try_from(at).unwrap()])
    }

    fn entry(&self, index: u64) -> Entry {
        entry(index, self.term_of(index), size(index))
    }

    fn id(&self, index: u64) -> LogId {
        LogId { term: self.term_of(index), index }
    }
}

struct World {
    node: Node,
    directory: Option<Directory>,
    group: Option<Group>,
    model: Model,
    /// Checkpoint that the test supplies when the log requests a restart checkpoint.
    newest: Arc<Mutex<Option<Checkpoint>>>,
}

impl World {
    async fn new(seed: u64) -> Self {
        let node = Node::new(seed);
        let directory = node.open().await;
        let group = create(&directory, G).await;
        let mut world =
            Self { node, directory: Some(directory), group: Some(group), model: Model::new(), newest: Arc::default() };
        world.serve_checkpoints();
        world
    }

    fn group(&self) -> &Group {
        self.group.as_ref().unwrap()
    }

    fn serve_checkpoints(&mut self) {
        let newest = self.newest.clone();
        self.group().set_checkpointer(Box::new(move |reply| {
            if let Some(checkpoint) = newest.lock().clone() {
                let _ = reply.send(checkpoint);
            }
        }));
    }

    fn apply(&mut self, upto: u64) {
        let from = self.model.applied;
        for index in from..upto {
            self.group().note_applied(vec![stamp(index)]);
            let at = checkpoint(self.model.id(index));
            if index % BOUNDARY == BOUNDARY - 1 {
                self.group().seal(at.clone());
            }
            *self.newest.lock() = Some(at);
        }
        self.model.applied = self.model.applied.max(upto);
    }

    async fn step(&mut self, op: Op) {
        let model = &mut self.model;
        let group = self.group.as_ref().unwrap();
        match op {
            Op::Append { count, wait } => {
                let first = model.next();
                model.terms.extend(std::iter::repeat_n(model.term, count.into()));
                let entries = (first..model.next()).map(|i| model.entry(i)).collect();
                if wait {
                    append(group, entries).await.unwrap();
                    model.acked = model.next();
                } else {
                    group.append(entries, Box::new(|_| ()));
                }
            }
            Op::Truncate { back } => {
                let floor = model.applied.max(model.start);
                let next = model.next() - (u64::from(back) % (model.next() - floor + 1)).min(10);
                if next > 0 && next >= floor {
                    truncate(group, next - 1).await.unwrap();
                    model.terms.truncate(usize::try_from(next - model.start).unwrap());
                    model.acked = next;
                }
            }
            Op::Term => model.term += 1,
            Op::Vote(vote) => {
                let (done, wait) = waiter();
                group.save_vote(Bytes::copy_from_slice(&[vote]), done);
                wait.await.unwrap().unwrap();
                (model.vote, model.acked) = (Some(vote), model.next());
            }
            Op::Apply { count } => {
                let upto = (model.applied + u64::from(count)).min(model.next());
                self.apply(upto);
            }
            Op::Install { ahead } => {
                let index = model.next() + u64::from(ahead);
                let term = model.term;
                self.install(LogId { term, index }).await;
            }
            Op::Overtake { by, follows } => {
                if let Some(waiting) = model.next().checked_sub(model.applied).filter(|waiting| *waiting > 0) {
                    let last = model.id(model.applied + u64::from(by) % waiting);
                    model.term += u64::from(!follows);
                    self.install(if follows { last } else { LogId { term: self.model.term, ..last } }).await;
                }
            }
            Op::Trim { part } => self.trim(part).await,
            Op::Read { from, bytes } => self.read(from, bytes.into()).await,
            Op::Idle => sealed().await,
            Op::PowerLoss => self.restart(|node| node.power_loss()).await,
            Op::Kill => self.restart(|node| node.kill()).await,
            Op::Close => {
                self.directory.as_ref().unwrap().close().await;
                self.model.acked = self.model.next();
                self.restart(|node| node.power_loss()).await;
            }
        }
    }

    async fn install(&mut self, last: LogId) {
        let model = &mut self.model;
        let (done, wait) = waiter();
        self.group.as_ref().unwrap().install(checkpoint(last), done);
        wait.await.unwrap().unwrap();
        *self.newest.lock() = Some(checkpoint(last));

        let follows = last.index < model.next() && model.id(last.index) == last;
        let gone = if follows { usize::try_from(last.index + 1 - model.start).unwrap() } else { model.terms.len() };
        model.terms.drain(..gone);
        (model.start, model.base_term) = (last.index + 1, last.term);
        (model.applied, model.acked, model.purged) = (last.index + 1, model.next(), Some(last));
        model.log_start = offset_at(last.index + 1);
    }

    async fn trim(&mut self, part: u8) {
        let group = self.group.as_ref().unwrap();
        let end = offset_at(self.model.applied);
        let to = self.model.log_start + (end - self.model.log_start) * u64::from(part) / 255;
        let upto = group.trim(to);
        self.model.log_start = to;

        if let Some(upto) = upto {
            assert!(upto.index < self.model.applied && self.model.purged < Some(upto));
            let base = group.base_checkpoint().await.unwrap().expect("a purge point must have a checkpoint");
            assert_eq!(base, checkpoint(upto));
            let (done, wait) = waiter();
            group.purge(upto, done);
            wait.await.unwrap().unwrap();
            self.model.purged = Some(upto);
            self.model.acked = self.model.next();
        }
    }

    async fn read(&self, from: u8, bytes: usize) {
        let group = self.group();
        let model = &self.model;
        let first = model.purged.map_or(0, |p| p.index + 1);
        let from = first + (model.next() - first) * u64::from(from) / 256;
        let found = group.read(from, u64::MAX, bytes).await.unwrap();
        assert_eq!(found.is_empty(), from >= model.next(), "from {from} of {}", model.next());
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

    async fn restart(&mut self, how: impl FnOnce(&mut Node)) {
        self.reopen(how).await;
        self.check_recovered().await;
    }

    async fn reopen(&mut self, how: impl FnOnce(&mut Node)) {
        (self.group, self.directory) = (None, None);
        how(&mut self.node);
        let directory = self.node.open().await;
        assert_eq!(health(&directory, G), Health::Good);
        self.group = directory.group(G);
        self.directory = Some(directory);
        self.serve_checkpoints();
    }

    async fn check_recovered(&mut self) {
        let group = self.group.as_ref().unwrap();
        let model = &mut self.model;
        let next = group.last().map_or(0, |l| l.index + 1);
        assert!((model.acked..=model.next()).contains(&next), "{next} of {}..={}", model.acked, model.next());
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
        let mut seen = purged;
        while seen < next {
            let entries = group.read(seen, next, 50_000).await.unwrap();
            assert!(!entries.is_empty(), "read returned nothing at index {seen}, below end index {next}");
            for entry in entries {
                assert_eq!(entry, model.entry(seen));
                seen += 1;
            }
        }

        let mut terms: Vec<LogId> = model.purged.into_iter().collect();
        for index in purged..next {
            if terms.last().is_none_or(|t| t.term < model.term_of(index)) {
                terms.push(model.id(index));
            }
        }
        assert_eq!(group.terms(), terms);

        // The state machine resumes from the checkpoint and applies the entries again.
        let upto = model.applied.min(next);
        assert!(group.applied().map_or(0, |a| a.index + 1) <= upto, "only applied entries may be moved to segments");
        model.applied = from;
        *self.newest.lock() = None;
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
    fn log_matches_model_after_any_operations_and_crashes(
        seed in 0u64..1000,
        ops in prop::collection::vec(op(), 1..120),
    ) {
        run(seed, ops);
    }
}

fn run(seed: u64, ops: Vec<Op>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(async {
        let mut world = World::new(seed).await;
        for op in ops.into_iter().chain([Op::Close]) {
            let said = format!("{op:?}");
            // An operation that hangs fails the test like any other error, so it is shrunk too.
            let step = tokio::time::timeout(Duration::from_secs(600), world.step(op)).await;
            assert!(step.is_ok(), "{said} timed out");
        }
    }));
}

/// `first_kept`, the search used by time-based retention, finds the first entry to keep wherever in the log that entry
/// is.
#[test]
fn the_first_that_is_kept_is_found() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(async {
        let mut world = segmented(6).await;
        for trimmed in [false, true] {
            if trimmed {
                world.step(Op::Trim { part: 90 }).await;
            }

            let applied = world.model.applied;
            let log_start = world.model.log_start;
            for kept in (0..applied + 2).step_by(3) {
                let found = world.group().first_kept(|entry| entry.index >= kept).await.unwrap();
                let serves = |stamp: &Stamp| stamp.offset_end > stamp.offset.max(log_start);
                let expected = (kept..applied).map(stamp).find(serves).map(|stamp| stamp.offset);
                assert_eq!(found, expected, "from entry {kept} of {applied}, trimmed: {trimmed}");
            }
        }
    }));
}

#[test]
fn a_damaged_segment_is_set_aside_and_replaced() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(async {
        let mut world = World::new(4).await;
        for _ in 0..40 {
            world.step(Op::Append { count: 11, wait: true }).await;
            world.step(Op::Apply { count: 12 }).await;
            world.step(Op::Idle).await;
        }

        let segments: Vec<String> =
            world.node.disk.files().into_iter().map(|(path, _)| path).filter(|p| p.ends_with(".seg")).collect();
        world.node.disk.flip_bit(&segments[1], 5000, 1);
        let first = BOUNDARY;
        let end = 2 * BOUNDARY;
        let hurt = |result: Result<Vec<Applied>, ReadError>| {
            assert!(
                matches!(result, Err(ReadError::Damaged { first: f, end: e }) if (f, e) == (first, end)),
                "{result:?}"
            );
        };

        hurt(world.group().read_applied(offset_at(first), usize::MAX).await);
        assert_eq!(world.group().read(first + 1, end, 10).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        for life in 0..2 {
            hurt(world.group().read_applied(offset_at(first), usize::MAX).await);
            assert_eq!(world.group().damaged(), vec![(first, end)]);
            for good in [first - 2, end + 2] {
                let found = world.group().read_applied(offset_at(good), 10).await.unwrap();
                assert!(found[0].stamp.offset <= offset_at(good), "neighbouring segments must stay readable");
            }
            if life == 0 {
                world.reopen(|node| node.power_loss()).await;
            }
        }

        let fetched: Vec<Applied> =
            (first..end).map(|i| Applied { entry: world.model.entry(i), stamp: stamp(i) }).collect();
        assert!(
            world.group().replace_segment(fetched[1..].to_vec()).await.is_err(),
            "an incomplete range must be rejected"
        );

        let changes: [fn(&mut Applied); 5] = [
            |applied| applied.stamp.offset += 1,
            |applied| applied.stamp.offset_end += 1,
            |applied| applied.stamp.index += 1,
            |applied| applied.entry.index += 1,
            |applied| applied.entry.term += 1,
        ];
        for change in changes {
            for at in [0, fetched.len() / 2, fetched.len() - 1] {
                let mut others = fetched.clone();
                change(&mut others[at]);
                assert!(world.group().replace_segment(others).await.is_err(), "modified entry {at} must be rejected");
            }
        }

        world.group().replace_segment(fetched).await.unwrap();
        assert_eq!(world.group().damaged(), vec![]);

        world.step(Op::PowerLoss).await;
        for part in [0, 10, 14, 20, 30, 60] {
            world.step(Op::Read { from: part, bytes: 3000 }).await;
        }
        let found = world.group().read_applied(offset_at(first + 3), usize::MAX).await.unwrap();
        assert_eq!(
            found.last().unwrap().entry.index,
            end - 1,
            "the read must reach the segment's last entry that has records"
        );
    }));
}

/// A deleted segment file makes its group faulty instead of going unnoticed.
#[test]
fn a_missing_segment_is_missed() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(async {
        for trims in [false, true] {
            let mut world = World::new(4).await;
            for _ in 0..40 {
                world.step(Op::Append { count: 11, wait: true }).await;
                world.step(Op::Apply { count: 12 }).await;
                world.step(Op::Idle).await;
            }
            if trims {
                world.step(Op::Trim { part: 100 }).await;
                world.step(Op::Idle).await;
            }

            let files = world.node.disk.files();
            let mut segments = files.into_iter().map(|(path, _)| path).filter(|path| path.ends_with(".seg"));
            let oldest = segments.next().unwrap();
            assert!(segments.count() > 2, "other segments must remain");
            world.directory = None;
            world.group = None;
            world.node.kill();
            crate::disk::Disk::remove(&*world.node.disk, &oldest).await.unwrap();

            let health = health(&world.node.open().await, G);
            assert!(matches!(&health, Health::Faulty(why) if why.contains("is missing")), "{health:?}");
        }
    }));
}

/// Segment files from before the install of a checkpoint, left behind by a crash, are not loaded as part of the log.
#[test]
fn a_crash_right_after_an_install_leaves_no_old_segment() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(async {
        let mut world = World::new(2).await;
        for _ in 0..30 {
            world.step(Op::Append { count: 11, wait: true }).await;
            world.step(Op::Apply { count: 12 }).await;
        }
        world.step(Op::Idle).await;

        world.step(Op::Install { ahead: 3 }).await;
        assert!(
            world.node.disk.files().iter().any(|(path, _)| path.ends_with(".seg")),
            "the crash must happen before the old segments are deleted"
        );

        world.reopen(|node| node.kill()).await;
        assert_eq!(world.group().start_offset(), world.model.log_start);
        assert_eq!(
            world.group().shared.state().segments.len(),
            1,
            "only the segment that starts after the installed checkpoint must be loaded"
        );
        assert!(matches!(world.group().read_applied(0, 10).await, Err(ReadError::BelowStart { .. })));
    }));
}

#[test]
fn files_retire_and_segments_go() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(async {
        let mut world = World::new(1).await;
        for round in 0..60u8 {
            world.step(Op::Append { count: 11, wait: true }).await;
            world.step(Op::Apply { count: 12 }).await;
            world.step(Op::Idle).await;
            world.step(Op::Read { from: round, bytes: 5000 }).await;
        }

        assert!(
            world.directory.as_ref().unwrap().stats().wal_files <= 4,
            "{:?}",
            world.directory.as_ref().unwrap().stats()
        );
        assert_eq!(world.directory.as_ref().unwrap().stats().stalls, 0);

        let segments = |w: &World| w.node.disk.files().iter().filter(|(path, _)| path.ends_with(".seg")).count();
        let before = segments(&world);
        assert!(before > 5, "{:?}", world.node.disk.files());

        world.step(Op::PowerLoss).await;
        for part in [0u8, 40, 90, 150, 200, 220] {
            world.step(Op::Read { from: part, bytes: u16::from(part) * 77 }).await;
        }

        world.step(Op::Trim { part: 200 }).await;
        world.step(Op::Idle).await;
        assert!(segments(&world) < before);
        for part in [0, 100, 255] {
            world.step(Op::Read { from: part, bytes: 900 }).await;
        }

        world.step(Op::Install { ahead: 9 }).await;
        world.step(Op::Idle).await;
        assert_eq!(segments(&world), 0);

        world.step(Op::Append { count: 5, wait: true }).await;
        world.step(Op::PowerLoss).await;
    }));
}

/// Acknowledged entries that continue an installed checkpoint survive a power loss at any moment of the install.
#[test]
fn entries_behind_an_installed_checkpoint_stay() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(async {
        for (seed, follows) in (0..40).flat_map(|seed| [(seed, true), (seed, false)]) {
            let mut world = World::new(seed).await;
            world.step(Op::Append { count: 10, wait: true }).await;

            let last = LogId { index: 4, term: if follows { 1 } else { 2 } };
            world.group().install(checkpoint(last), Box::new(|_| ()));
            tokio::time::sleep(Duration::from_micros(seed * 50)).await;
            world.group = None;
            world.directory = None;
            world.node.power_loss();

            for _ in 0..2 {
                let directory = world.node.open().await;
                let group = directory.group(G).unwrap();
                let installed = group.purged() == Some(last);
                let from = if installed { 5 } else { 0 };
                let next = group.last().unwrap().index + 1;

                // Entries that contradict the checkpoint are gone with the install at the latest.
                let ends: &[u64] = match (follows, installed) {
                    (true, _) => &[10],
                    (false, true) => &[5],
                    (false, false) => &[10, 5],
                };
                assert!(
                    ends.contains(&next),
                    "unexpected end index {next} (same term: {follows}, installed: {installed})"
                );
                let found = group.read(from, u64::MAX, usize::MAX).await.unwrap();
                assert_eq!(found.len() as u64, next - from);
                drop((group, directory));
                world.node.kill();
            }
        }
    }));
}

/// Returns a `Harness` whose log has enough applied entries to fill several segments.
async fn segmented(seed: u64) -> World {
    let mut world = World::new(seed).await;
    for _ in 0..40 {
        world.step(Op::Append { count: 11, wait: true }).await;
        world.step(Op::Apply { count: 12 }).await;
        world.step(Op::Idle).await;
    }
    world
}

/// A second purge or install is requested once the first is durable, and is lost in a crash. The lost request must not
/// have deleted any file that the next start needs.
#[test]
fn what_is_not_durable_yet_takes_no_file_away() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(async {
        for (seed, installs) in (0..12).map(|seed| (seed, seed % 2 == 0)) {
            let mut world = segmented(seed).await;
            let group = world.group().clone();
            let disk = world.node.disk.clone();
            let ids = if installs {
                [1, 9].map(|ahead| LogId { term: world.model.term, index: world.model.next() + ahead })
            } else {
                [1, 3].map(|segments| {
                    group.trim(offset_at(segments * BOUNDARY)).expect("a segment must start at this offset")
                })
            };

            let ask = move |group: &Group, id, done| match installs {
                true => group.install(checkpoint(id), done),
                false => group.purge(id, done),
            };
            let later = group.clone();
            let done = move |result: io::Result<()>| {
                result.unwrap();
                disk.drag(".wal", 100_000);
                ask(&later, ids[1], Box::new(|_| ()));
                // A large frame rarely survives a power loss intact, so the second request is most likely lost.
                let last = later.last().unwrap();
                later.append(vec![entry(last.index + 1, last.term, 40_000)], Box::new(|_| ()));
            };

            ask(&group, ids[0], Box::new(done));
            sealed().await;

            world.node.disk.drag("", 1);
            (world.group, world.directory) = (None, None);
            world.node.power_loss();
            assert_eq!(health(&world.node.open().await, G), Health::Good, "seed {seed}, installs: {installs}");
        }
    }));
}

#[test]
fn the_files_of_a_forgotten_replica_go_at_the_next_start() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(local(async {
        for removed in [true, false] {
            let mut world = segmented(4).await;
            let own = |world: &World| {
                let files = world.node.disk.files().into_iter().map(|(path, _)| path);
                files.filter(|path| path.starts_with("groups/")).collect::<Vec<_>>()
            };

            if removed {
                world.directory.as_ref().unwrap().remove(G).await.unwrap();
            }
            (world.group, world.directory) = (None, None);
            world.node.kill();

            let before = own(&world);
            assert!(before.len() > 2, "the crash must happen before the files are deleted: {before:?}");
            if !removed {
                let oldest = before.iter().find(|path| path.ends_with(".seg")).unwrap();
                crate::disk::Disk::remove(&*world.node.disk, oldest).await.unwrap();
            }

            let directory = world.node.open().await;
            assert_eq!(directory.groups().len(), usize::from(!removed), "a faulty replica must stay listed");
            assert_eq!(own(&world).is_empty(), removed);
        }
    }));
}
