//! A node's rounds of packs and manifests.
//!
//! **Invariants**
//! - A round counts only once its manifest is stored. After a failure, the next one repeats its work.
//! - The [positions](super::positions) of consumer groups and work queues are saved after the results of their work.
//! - Each entry is saved again once per `delete_delay_ms`, so that old manifests can be deleted.
//! - A leader saves nothing before it has compared its state with the bucket, and never less than its predecessor.

use super::{
    SavedLog,
    positions::{Position, Positions, Reading},
    verify::check_presence,
};
use crate::{
    BucketError, PartitionError, SHORT_POLL_INTERVAL, Service,
    comparison::{SeenTopics, compare_cluster, identify_entry},
    format::{
        manifest::{Entry, Key, Manifest, SavedQueues, Tail, TopicHistory},
        names::Folder,
        pack::{Slice, encode_pack},
    },
    health::Reporter,
    leader_term,
    lineage::Ancestry,
    store::Listed,
    uploader::contents::{read_batches, total_bytes},
};
use highwater_broker::{controller::CONTROLLER_GROUP, partition::Handle};
use highwater_protocol::{
    api::Binary,
    clock,
    copy::Copier,
    limits::ARCHIVE_REPAIR_SINCE,
    types::{TopicPartition, encode},
};
use highwater_raft::GroupId;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The longest wait before a failed round is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The longest time for which a round waits for new leaders to compare their logs with the bucket.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of rounds for which an open transaction may hold back a recovery point before that is a problem.
const HELD_ROUNDS_MAX: u32 = 3;

/// For each partition that this node leads, the revision of its archive in the last stored manifest.
pub(crate) type SavedRevisions = RefCell<BTreeMap<TopicPartition, u64>>;

/// What the stored manifests of this process hold.
#[derive(Clone, Default)]
struct Saved {
    /// The term of each entry, a checksum or a revision of its value, and the round that has saved it.
    entries: BTreeMap<Key, (u64, u64, u64)>,
    /// The entries that only one manifest has. The next repeats them, so that a restore survives damage to either.
    single: BTreeSet<Key>,
    /// The manifests and the packs that are still needed, by their rounds.
    manifests: Vec<(u64, Listed)>,
    packs: Vec<(u64, Listed)>,
    /// The time up to which everything is saved, in milliseconds since 1970.
    complete_ms: u64,
    /// The controller and the coordinators that agree with the bucket, with their terms.
    compared: Vec<(GroupId, u64)>,
    /// Why they are not saved.
    obstacle: Option<String>,
    tails: BTreeMap<TopicPartition, (u64, Tail)>,
    positions: Positions,
    /// The end of each full tail whose records an open transaction keeps out of objects, and the rounds that have seen it.
    held: BTreeMap<TopicPartition, (u64, u32)>,
}

impl Saved {
    /// Forgets the manifests and packs that no entry needs, and returns the others.
    fn needed(&mut self) -> Vec<Listed> {
        let rounds: BTreeSet<_> = self.entries.values().map(|(.., round)| *round).collect();
        let last = self.manifests.last().map(|(round, _)| *round);
        self.manifests.retain(|(round, _)| rounds.contains(round) || Some(*round) == last);
        let spans: BTreeSet<_> = self.tails.values().filter_map(|(_, tail)| tail.rounds).collect();
        self.packs.retain(|(round, _)| spans.iter().any(|(first, last)| (first..=last).contains(&round)));
        self.manifests.iter().chain(&self.packs).map(|(_, listed)| listed.clone()).collect()
    }

    fn problem(&self, service: &Service) -> Option<String> {
        let (partition, (offset, _)) = self.held.iter().find(|(_, (_, rounds))| *rounds > HELD_ROUNDS_MAX)?;
        let name = service.partitions.find(*partition)?.name();
        Some(format!("a restore would lose the records of {name} from offset {offset}, because a transaction is open"))
    }
}

/// Runs for as long as the node does.
pub(crate) async fn save_periodically(service: &Service, cluster: u64, revisions: &SavedRevisions, seen: &SeenTopics) {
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

        let is_compared =
            || service.led_partitions().iter().all(|(handle, term)| bucket.agrees(handle.partition(), *term));
        while !is_compared() && started.elapsed() < interval.min(COMPARISON_TIMEOUT) {
            tokio::time::sleep(SHORT_POLL_INTERVAL).await;
        }

        let round = async {
            check_presence(bucket, cluster).await?;
            if bucket.findings().saved().is_empty() {
                saved = Saved::default();
                bucket.check_mounted().await?;
            }
            let number = bucket.next_round();
            let (manifests, packs, positions) =
                (saved.manifests.clone(), saved.packs.clone(), saved.positions.without_recency());
            let next = Saved { manifests, packs, positions, ..Saved::default() };
            let (entries, pack, reading) = Default::default();
            let round = Round { service, cluster, number, started, earlier: &saved, next, entries, pack, reading };
            // The packs of a longer round could be taken for those of a failed one.
            let timed_out = || BucketError::Unavailable("it takes longer than archive.delete_delay_ms".into());
            tokio::time::timeout(delete_delay, round.run(seen)).await.unwrap_or_else(|_| Err(timed_out()))
        };
        match round.await {
            // The scrub has found damage meanwhile.
            Ok(_) if !saved.manifests.is_empty() && bucket.findings().saved().is_empty() => {}
            Ok(next) => {
                let revision = |(key, (_, revision, _)): (&Key, &(u64, u64, u64))| match key {
                    Key::Objects(partition) => Some((*partition, *revision)),
                    _ => None,
                };
                revisions.replace(next.entries.iter().filter_map(revision).collect());
                (saved, failures) = (next, 0);
                bucket.findings().set_saved(saved.complete_ms, saved.needed());
                saved.positions.publish(service);
                bucket.findings().set(Reporter::Manifests, saved.obstacle.clone().or_else(|| saved.problem(service)));
                bucket.findings().set(Reporter::Positions, saved.positions.problem(service, interval));
                let is_held_back = saved.obstacle.is_some() || bucket.findings().has_problem(Reporter::Restore);
                let pause = if is_held_back || saved.complete_ms == 0 { interval.min(RETRY_DELAY) } else { interval };
                tokio::time::sleep_until(started + pause).await;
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
    number: u64,
    started: Instant,
    earlier: &'a Saved,
    next: Saved,
    entries: Vec<Entry>,
    pack: Pack,
    reading: Reading,
}

impl Round<'_> {
    async fn run(mut self, seen: &SeenTopics) -> Result<Saved, BucketError> {
        let (service, bucket) = (self.service, self.service.bucket());
        let started_ms = bucket.env().now_ms();
        self.next.complete_ms = started_ms;
        let source = self.restore_in_progress().await?;
        let problem = source.map(|source| {
            format!(
                "the restore is incomplete; unless it is running, run `highwater archive restore {source:016x}` again"
            )
        });
        bucket.findings().set(Reporter::Restore, problem);
        match source {
            Some(_) => self.hold_back(None),
            None => {
                self.save_cluster(seen).await?;
                for (handle, term) in service.led_partitions() {
                    let complete_ms = self.save_partition(&handle, term).await?;
                    self.next.complete_ms = self.next.complete_ms.min(complete_ms.unwrap_or(self.earlier.complete_ms));
                }
                self.store_pack().await?;
                self.save_positions().await;
                if service.leads_controller() && has_leaderless_partition(service) {
                    self.next.complete_ms = 0;
                }
            }
        }

        // Even an empty manifest shows that the cluster is running.
        let name = Folder::Manifests.name(self.cluster, &[started_ms, bucket.writer_id(), self.number]);
        let bytes = bucket.put_value(name.clone(), &Manifest { entries: self.entries }).await?;
        self.next.manifests.push((self.number, Listed { name, bytes }));
        bucket.metrics().archive.manifest_timestamp_seconds.set((started_ms / 1_000).cast_signed());
        Ok(self.next)
    }

    fn hold_back(&mut self, obstacle: Option<String>) {
        self.next.complete_ms = self.earlier.complete_ms;
        self.next.obstacle = obstacle;
    }

    /// Returns the cluster that is being restored here. Until that is done, its own manifests are the better source.
    async fn restore_in_progress(&self) -> Result<Option<u64>, BucketError> {
        let metadata = self.service.metadata();
        let marks: BTreeSet<_> = metadata.topics.values().filter_map(super::restore::mark_of).collect();
        if marks.is_empty() {
            return Ok(None);
        }
        let ancestry = Ancestry::load(self.service.bucket(), self.cluster).await?;
        Ok(ancestry.ancestors.first().copied().filter(|source| marks.contains(source)))
    }

    /// Saves the state of the coordinators and of the controller, as far as this node leads them.
    async fn save_cluster(&mut self, seen: &SeenTopics) -> Result<(), BucketError> {
        let service = self.service;
        let coordinators = service.groups.export_all().await;
        let leader = service.controller.leaders().get(CONTROLLER_GROUP).filter(|_| service.leads_controller());
        let controller = leader.map(|leader| (CONTROLLER_GROUP, leader.epoch));
        let led: Vec<_> = coordinators.iter().map(|(group, term, _)| (*group, *term)).chain(controller).collect();

        let new: Vec<_> = led.iter().copied().filter(|led| !self.earlier.compared.contains(led)).collect();
        if !new.is_empty() {
            let catalog = service.bucket().catalog(self.cluster, clock::now()).await?;
            if let Err(error) = compare_cluster(service, self.cluster, &catalog, &new, seen).await {
                self.hold_back((!matches!(error, PartitionError::Outdated)).then(|| error.to_string()));
                return Ok(());
            }
        }
        self.next.compared = led;

        for (coordinator, term, groups) in coordinators {
            let groups: Vec<_> = groups.into_iter().map(|group| group.carried_by(Copier::Bucket)).collect();
            let position = Position { term, body: encode(&groups)[..].into(), queue_starts: BTreeMap::new() };
            self.reading.insert(Key::Offsets(coordinator.0), position);
        }
        if let Some((_, term)) = controller {
            self.next.positions.observe(&self.earlier.positions, (CONTROLLER_GROUP, term), 0, clock::now(), 0);
            let records_deletions = service.controller.feature_level() >= ARCHIVE_REPAIR_SINCE;
            let body = encode(&service.broker.export_for_bucket().carried_by(Copier::Bucket));
            let metadata = service.metadata();
            seen.add(&metadata);
            let deleted = records_deletions.then(|| Vec::from_iter(metadata.archive.deleted.iter().copied()));
            let checksum = fingerprint(&[&body[..], &encode(&deleted)].concat());
            if let Some(entry) = self.save(Key::Cluster, term, checksum, || body.into()) {
                let last_entry = identify_entry(service, None).await;
                entry.history = Some(TopicHistory { version: metadata.version, deleted, last_entry });
            }
        }
        Ok(())
    }

    /// Adds an entry and returns it, unless one with this term and fingerprint is saved twice.
    fn save(&mut self, key: Key, term: u64, fingerprint: u64, body: impl FnOnce() -> Vec<u8>) -> Option<&mut Entry> {
        let saved = self.earlier.entries.get(&key).filter(|saved| (saved.0, saved.1) == (term, fingerprint));
        self.next.single.extend(saved.is_none().then_some(key));
        let saved = saved.filter(|_| !self.earlier.single.contains(&key));
        self.next.entries.insert(key, saved.copied().unwrap_or((term, fingerprint, self.number)));
        if saved.is_some() {
            return None;
        }
        self.entries.push(Entry { key, term, body: Binary(body()), history: None, damaged: Vec::new() });
        self.entries.last_mut()
    }

    async fn save_positions(&mut self) {
        let reading = std::mem::take(&mut self.reading);
        self.next.positions.advance(self.service, reading.clone()).await;
        for (key, position) in reading {
            if let Key::Offsets(coordinator) = key
                && self.service.controller.feature_level() >= ARCHIVE_REPAIR_SINCE
            {
                let body = encode(&position.groups_ahead_of(self.next.positions.passed.get(&key)));
                self.save(Key::Readers(coordinator), position.term, fingerprint(&body), || body.into());
            }
        }
        for (key, Position { term, body, .. }) in self.next.positions.passed.clone() {
            self.save(key, term, fingerprint(&body), || body.to_vec());
        }
    }

    /// Returns the time up to which the partition's records are saved, if it has saved them.
    async fn save_partition(&mut self, handle: &Handle, term: u64) -> Result<Option<u64>, BucketError> {
        let (bucket, partition) = (self.service.bucket(), handle.partition());
        if !bucket.agrees(partition, term) {
            return Ok(None);
        }
        let is_tiered =
            self.service.controller.with_metadata(|metadata| metadata.tiering_of(partition.topic).is_some());
        let inspected_at = clock::now();
        let state = handle.inspect(|it| {
            let cursors = it.export().0.iter().map(|(id, cursor)| (*id, cursor.clone())).collect();
            let queues = SavedQueues { end: it.next_offset(), cursors };
            (it.archive().clone(), it.log_start(), it.last_stable(), it.compacted_end(), queues)
        });
        let Ok((archive, log_start, last_stable, compacted_end, queues)) = state.await else { return Ok(None) };
        if leader_term(handle) != Some(term) {
            return Ok(None);
        }

        // The packs that are needed begin anew with each upload, so that the older ones can be deleted.
        let start = archive.end(log_start);
        let continues = |(earlier_term, tail): &(u64, Tail)| {
            // No upload may be due for a tail that is full of records that retention has removed.
            let is_trimmed = start == log_start && start < tail.end && tail.bytes < tail_bytes_max(self.service);
            *earlier_term == term && is_tiered && (tail.start == start || is_trimmed)
        };
        let empty = Tail { start, end: start, ..Tail::default() };
        let mut tail = Tail {
            log_start,
            ..self.earlier.tails.get(&partition).copied().filter(continues).map_or(empty, |it| it.1)
        };
        if is_tiered && tail.end < queues.end && start >= compacted_end {
            self.extend_tail(handle, term, &mut tail, queues.end).await?;
        }

        // An earlier entry may have more: records that cannot be read here, or whose survivors of compaction are not
        // uploaded yet.
        if is_tiered && (start < compacted_end || (tail.end < queues.end && tail.rounds.is_none())) {
            let catalog = bucket.catalog(self.cluster, self.started).await?;
            if SavedLog::new(&catalog, self.cluster, partition)?.end() > start {
                return Ok(None);
            }
        }

        if is_tiered && (last_stable..queues.end).contains(&tail.end) {
            let earlier = self.earlier.held.get(&partition).filter(|(offset, _)| *offset == tail.end);
            self.next.held.insert(partition, (tail.end, earlier.map_or(1, |(_, rounds)| rounds.saturating_add(1))));
        }

        self.save(Key::Objects(partition), term, archive.revision(), || encode(archive.objects()).into());
        let damaged = bucket.findings().damaged_in(partition);
        let checksum = fingerprint(&encode(&(tail, &damaged)));
        if let Some(entry) = self.save(Key::Tail(partition), term, checksum, || encode(&tail).into()) {
            entry.damaged = damaged;
        }
        self.next.tails.insert(partition, (term, tail));

        // A pack that ends early may lack markers, but objects have only stable records.
        let stable_end = if tail.end < queues.end { start } else { last_stable };
        self.next.positions.observe(
            &self.earlier.positions,
            (handle.group(), term),
            queues.end,
            inspected_at,
            stable_end,
        );
        if !queues.cursors.is_empty() {
            let queue_starts = queues.cursors.iter().map(|(id, cursor)| (*id, cursor.start())).collect();
            self.reading
                .insert(Key::Queues(partition), Position { term, body: encode(&queues)[..].into(), queue_starts });
        }

        let last_object = archive.objects().iter().rfind(|object| object.id.end <= start && object.bytes > 0);
        let newest_ms = tail.newest_ms.or(last_object.map(|object| object.newest_ms));
        Ok(Some(if is_tiered && tail.end < queues.end { newest_ms.unwrap_or(0) } else { u64::MAX }))
    }

    async fn extend_tail(&mut self, handle: &Handle, term: u64, tail: &mut Tail, end: u64) -> Result<(), BucketError> {
        let object_bytes = self.service.bucket().config().object_bytes;
        let Some(bytes_max) = tail_bytes_max(self.service).checked_sub(tail.bytes).filter(|bytes| *bytes > 0) else {
            return Ok(());
        };
        // The uploader reports records that cannot be read.
        let Ok(contents) = read_batches(handle, tail.end..end, bytes_max).await else {
            return Ok(());
        };
        if contents.offsets.is_empty() {
            return Ok(());
        }

        let bytes = total_bytes(&contents.batches);
        tail.end = contents.offsets.end;
        tail.bytes += bytes;
        tail.newest_ms =
            contents.batches.last().filter(|last| last.offsets().end == tail.end).map(|last| last.appended_ms);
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
        let writer = bucket.writer(Folder::Packs.name(self.cluster, &[bucket.writer_id(), self.number, number]));
        let written = bucket.env().compute(move || encode_pack(writer, slices)).await;
        self.next.packs.push((self.number, Listed { name: written.name.clone(), bytes: written.bytes }));
        bucket.put(written).await
    }
}

/// Beyond this, the uploader is behind, and would have to share the bandwidth with copies that it soon replaces.
fn tail_bytes_max(service: &Service) -> u64 {
    2 * service.bucket().config().object_bytes
}

/// No node reports the recovery point of such a partition.
fn has_leaderless_partition(service: &Service) -> bool {
    let (metadata, mut live) = (service.metadata(), service.peer_client.live_peers());
    live.push(service.controller.node());
    let tiered = metadata.topics.values().filter(|topic| metadata.tiering_of(topic.id).is_some());
    let mut leaders =
        tiered.flat_map(|topic| &topic.partitions).map(|group| service.controller.leaders().get(*group)?.node);
    leaders.any(|leader| leader.is_none_or(|leader| !live.contains(&leader)))
}

fn fingerprint(body: &[u8]) -> u64 {
    (body.len() as u64) << 32 | u64::from(crc32c::crc32c(body))
}
