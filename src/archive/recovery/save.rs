//! A node's rounds of packs and manifests.
//!
//! **Invariants**
//! - A round counts only once its manifest is stored. After a failure, the next one repeats its work.
//! - The positions of consumer groups and work queues are saved one round after they were read. By then the records that
//!   their processing has written are saved too, on whichever node, so a restore repeats work and skips none.
//!   The exceptions are reported as problems: uploads that are behind, or that a long transaction holds back.
//! - Each entry is saved again once per `delete_delay_ms`, so that old manifests can be deleted.

use crate::{
    BucketError, Service,
    format::{
        manifest::{Entry, Key, Manifest, SavedQueues, Tail},
        names::Folder,
        pack::{Slice, encode_pack},
    },
    health::Reporter,
    leader_term,
    uploader::contents::{read_batches, total_bytes},
};
use highwater_broker::{controller::CONTROLLER_GROUP, partition::Handle};
use highwater_protocol::{
    api::Binary,
    clock,
    copy::Copier,
    types::{RESTORE_SETTING, TopicPartition, encode},
};
use serde::Serialize;
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

/// The longest wait before a failed round is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The number of rounds for which an open transaction may hold back a recovery point before that is a problem.
const HELD_ROUNDS_MAX: u32 = 3;

/// For each partition that this node leads, the revision of its archive in the last stored manifest.
pub(crate) type SavedRevisions = RefCell<BTreeMap<TopicPartition, u64>>;

/// What the stored manifests of this process hold.
#[derive(Clone, Default)]
struct Saved {
    /// The term of each entry, and a checksum or a revision of its value.
    entries: BTreeMap<Key, (u64, u64)>,
    tails: BTreeMap<TopicPartition, (u64, Tail)>,
    /// Positions that have been read, each with its term and the end of the log that it refers to.
    positions: BTreeMap<Key, (u64, u64, Rc<[u8]>)>,
    /// The end of each full tail whose records an open transaction keeps out of objects, and the rounds that have seen it.
    held: BTreeMap<TopicPartition, (u64, u32)>,
}

impl Saved {
    fn problem(&self, service: &Service) -> Option<String> {
        let (partition, (offset, _)) = self.held.iter().find(|(_, (_, rounds))| *rounds > HELD_ROUNDS_MAX)?;
        let name = service.partitions.find(*partition)?.name();
        Some(format!("a restore would lose the records of {name} from offset {offset}, because a transaction is open"))
    }
}

/// Runs for as long as the node does.
pub(crate) async fn save_periodically(service: &Service, cluster: u64, revisions: &SavedRevisions) {
    let bucket = service.bucket();
    let interval = Duration::from_millis(bucket.config().recovery_interval_ms);
    let delete_delay = Duration::from_millis(bucket.config().delete_delay_ms);
    let mut saved = Saved::default();
    let mut refresh_at = clock::now() + delete_delay;
    let mut failures = 0;
    loop {
        let started = clock::now();
        if started >= refresh_at {
            refresh_at = started + delete_delay;
            saved.entries.clear();
        }

        let (writer, number) = bucket.next_round();
        let round = Round {
            service,
            cluster,
            writer,
            number,
            earlier: &saved,
            next: Saved::default(),
            entries: Vec::new(),
            pack: Pack::default(),
        };
        // The packs of a longer round could be taken for those of a failed one.
        let timed_out = || BucketError::Unavailable("it takes longer than archive.delete_delay_ms".into());
        match tokio::time::timeout(delete_delay, round.run()).await.unwrap_or_else(|_| Err(timed_out())) {
            Ok(next) => {
                let revision = |(key, (_, revision)): (&Key, &(u64, u64))| match key {
                    Key::Objects(partition) => Some((*partition, *revision)),
                    _ => None,
                };
                revisions.replace(next.entries.iter().filter_map(revision).collect());
                (saved, failures) = (next, 0);
                bucket.findings().set(Reporter::Manifests, saved.problem(service));
                tokio::time::sleep_until(started + interval).await;
            }
            Err(error) => {
                failures += 1;
                let problem = format!("a restore would lose recent records, because no manifest can be saved: {error}");
                bucket.findings().set(Reporter::Manifests, (failures > 2).then_some(problem));
                tokio::time::sleep(interval.min(RETRY_DELAY)).await;
            }
        }
    }
}

/// The slices of the next pack.
#[derive(Default)]
struct Pack {
    slices: Vec<Slice>,
    bytes: u64,
    number: u64,
}

struct Round<'a> {
    service: &'a Service,
    cluster: u64,
    writer: u64,
    number: u64,
    earlier: &'a Saved,
    next: Saved,
    entries: Vec<Entry>,
    pack: Pack,
}

impl Round<'_> {
    async fn run(mut self) -> Result<Saved, BucketError> {
        let service = self.service;
        let started_ms = service.bucket().env().now_ms();
        for (coordinator, term, groups) in service.groups.export_all().await {
            let groups: Vec<_> = groups.into_iter().map(|group| group.carried_by(Copier::Bucket)).collect();
            self.save_position(Key::Offsets(coordinator.0), u64::MAX);
            self.next.positions.insert(Key::Offsets(coordinator.0), (term, 0, encode(&groups)[..].into()));
        }

        let metadata = service.metadata();
        let is_archived =
            |handle: &&Handle| handle.archive().is_some() || metadata.tiering_of(handle.partition().topic).is_some();
        let handles: Vec<_> = service
            .partitions
            .all()
            .values()
            .filter(|it| leader_term(it).is_some())
            .filter(is_archived)
            .cloned()
            .collect();
        for handle in handles {
            self.save_partition(&handle, metadata.tiering_of(handle.partition().topic).is_some()).await?;
        }
        self.store_pack().await?;

        // A new leader's metadata may lag behind that which its predecessor has saved.
        let leader = service.controller.leaders().get(CONTROLLER_GROUP).filter(|_| service.leads_controller());
        if let Some(leader) = leader {
            let is_saved = self.earlier.entries.get(&Key::Cluster).is_some_and(|(term, _)| *term == leader.epoch);
            if is_saved || service.controller.sync(crate::COMMAND_TIMEOUT).await.is_ok() {
                let mut state = service.broker.export_for_bucket().carried_by(Copier::Bucket);
                state.topics.iter_mut().for_each(|topic| topic.settings.retain(|(name, _)| name != RESTORE_SETTING));
                self.save_value(Key::Cluster, leader.epoch, &state);
            }
        }

        // Even an empty manifest shows that the cluster is running.
        let name = Folder::Manifests.name(self.cluster, &[started_ms, self.writer, self.number]);
        service.bucket().put_value(name, &Manifest { entries: self.entries }).await?;
        service.bucket().metrics().archive.manifest_timestamp_seconds.set((started_ms / 1_000).cast_signed());
        Ok(self.next)
    }

    /// Adds an entry, unless one with this term and fingerprint is saved.
    fn save(&mut self, key: Key, term: u64, fingerprint: u64, body: impl FnOnce() -> Vec<u8>) {
        self.next.entries.insert(key, (term, fingerprint));
        if self.earlier.entries.get(&key) != Some(&(term, fingerprint)) {
            self.entries.push(Entry { key, term, body: Binary(body()) });
        }
    }

    fn save_bytes(&mut self, key: Key, term: u64, body: &[u8]) {
        self.save(key, term, (body.len() as u64) << 32 | u64::from(crc32c::crc32c(body)), || body.to_vec());
    }

    fn save_value(&mut self, key: Key, term: u64, value: &impl Serialize) {
        self.save_bytes(key, term, &encode(value));
    }

    /// Saves the position that an earlier round has read, if the records up to `saved_end` suffice for it. Returns
    /// whether the next one may be read.
    fn save_position(&mut self, key: Key, saved_end: u64) -> bool {
        let Some((term, end, body)) = self.earlier.positions.get(&key) else { return true };
        if *end <= saved_end {
            self.save_bytes(key, *term, body);
        } else {
            self.next.positions.insert(key, (*term, *end, body.clone()));
        }
        *end <= saved_end
    }

    async fn save_partition(&mut self, handle: &Handle, is_tiered: bool) -> Result<(), BucketError> {
        let partition = handle.partition();
        let Some(term) = leader_term(handle) else { return Ok(()) };
        let state = handle.inspect(|it| {
            let cursors = it.export().0.iter().map(|(id, cursor)| (*id, cursor.clone())).collect();
            let queues = SavedQueues { end: it.next_offset(), cursors };
            (it.archive().clone(), it.log_start(), it.last_stable(), it.compacted_end(), queues)
        });
        let Ok((archive, log_start, last_stable, compacted_end, queues)) = state.await else { return Ok(()) };
        if leader_term(handle) != Some(term) {
            return Ok(());
        }

        // The packs that are needed begin anew with each upload, so that the older ones can be deleted.
        let start = archive.end(log_start);
        let continues = |(earlier_term, tail): &(u64, Tail)| {
            *earlier_term == term && is_tiered && (tail.start == start || (start == log_start && start < tail.end))
        };
        let empty = Tail { start, end: start, ..Tail::default() };
        let mut tail = Tail {
            log_start,
            ..self.earlier.tails.get(&partition).copied().filter(continues).map_or(empty, |it| it.1)
        };
        if is_tiered && tail.end < queues.end && start >= compacted_end {
            self.extend_tail(handle, term, &mut tail, queues.end).await?;
        }

        if is_tiered && (last_stable..queues.end).contains(&tail.end) {
            let earlier = self.earlier.held.get(&partition).filter(|(offset, _)| *offset == tail.end);
            self.next.held.insert(partition, (tail.end, earlier.map_or(1, |(_, rounds)| rounds.saturating_add(1))));
        }

        self.save(Key::Objects(partition), term, archive.revision(), || encode(archive.objects()).into());
        self.save_value(Key::Tail(partition), term, &tail);
        self.next.tails.insert(partition, (term, tail));
        if self.save_position(Key::Queues(partition), tail.end) && !queues.cursors.is_empty() {
            self.next.positions.insert(Key::Queues(partition), (term, queues.end, encode(&queues)[..].into()));
        }
        Ok(())
    }

    async fn extend_tail(&mut self, handle: &Handle, term: u64, tail: &mut Tail, end: u64) -> Result<(), BucketError> {
        // Beyond this, the uploader is behind, and would have to share the bandwidth with copies that it soon replaces.
        let object_bytes = self.service.bucket().config().object_bytes;
        let Some(bytes_max) = (2 * object_bytes).checked_sub(tail.bytes).filter(|bytes| *bytes > 0) else {
            return Ok(());
        };
        // The uploader reports records that cannot be read.
        let Ok(contents) = read_batches(handle, tail.end..end, bytes_max.min(object_bytes)).await else {
            return Ok(());
        };
        if contents.offsets.is_empty() {
            return Ok(());
        }

        let bytes = total_bytes(&contents.batches);
        tail.end = contents.offsets.end;
        tail.bytes += bytes;
        tail.rounds = Some((tail.rounds.map_or(self.number, |(first, _)| first), self.number));
        self.pack.slices.push(Slice { partition: handle.partition(), term, contents });
        self.pack.bytes += bytes;
        if self.pack.bytes >= object_bytes { self.store_pack().await } else { Ok(()) }
    }

    async fn store_pack(&mut self) -> Result<(), BucketError> {
        let next = Pack { number: self.pack.number + 1, ..Pack::default() };
        let Pack { slices, number, .. } = std::mem::replace(&mut self.pack, next);
        if slices.is_empty() {
            return Ok(());
        }
        let bucket = self.service.bucket();
        let writer = bucket.writer(Folder::Packs.name(self.cluster, &[self.writer, self.number, number]));
        bucket.put(bucket.env().compute(move || encode_pack(writer, slices)).await).await
    }
}
