//! Gives each partition its objects. Only the records in packs are downloaded; they become one more object.

use super::{CONCURRENT_REQUESTS_MAX, Restore, retry};
use crate::{
    BucketError,
    bucket::if_readable,
    format::names::Folder,
    inventory::{self, Stored, clusters_of},
    lists::{self, Expanded},
    recovery::{
        SavedLog,
        tails::{Packs, WantedTail, end_transactions},
    },
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use highwater_broker::{
    partition::machine::archive::{ArchiveStep, Object},
    peer::archive::send_restore_step,
};
use highwater_protocol::{
    api::{RecoveryPoint, Refused, TopicState},
    types::TopicPartition,
};
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

/// The size of the packed records that are in memory at a time.
const TAIL_BYTES_MAX: u64 = 128 << 20;
/// The objects in one command.
const OBJECTS_PER_STEP: usize = 4_096;

/// The offsets of each partition's log.
pub(super) type Logs = BTreeMap<TopicPartition, std::ops::Range<u64>>;

/// A partition of this cluster, and what the bucket has for it.
struct Plan<'a> {
    topic: &'a TopicState,
    target: TopicPartition,
    saved: SavedLog,
}

impl Restore<'_> {
    pub(super) async fn restore_partitions(&self, topics: &[TopicState]) -> Result<Logs, Refused> {
        let bucket = self.service.bucket();
        let plans = retry(async || self.plan(topics).await).await?;
        let packs = retry(async || Packs::list(bucket, plans.iter().map(|plan| plan.saved.cluster)).await).await?;
        let (mut logs, mut unreadable, mut incomplete) = (Logs::new(), BTreeSet::new(), Vec::new());
        let mut gaps = Vec::new();
        let mut rest = &plans[..];
        while !rest.is_empty() {
            let mut bytes = 0_u64;
            let fits = |plan: &&Plan<'_>| {
                bytes = bytes.saturating_add(plan.saved.tail.bytes);
                bytes <= TAIL_BYTES_MAX
            };
            let plans;
            (plans, rest) = rest.split_at(rest.iter().take_while(fits).count().max(1));

            let wanted =
                |Plan { saved, .. }: &Plan<'_>| Some((saved.partition, saved.wanted_tail(saved.objects_end())?));
            let tails: Cell<BTreeMap<_, _>> = Cell::new(plans.iter().filter_map(wanted).collect());
            let fill = async || {
                let mut filled = tails.take();
                let result = packs.fill(bucket, &mut filled).await;
                tails.set(filled);
                result
            };
            unreadable.extend(retry(fill).await?.iter().map(ToString::to_string));
            let mut tails = tails.into_inner();

            for Plan { topic, target, saved } in plans {
                let lost = tails.get(&saved.partition).into_iter().flat_map(|tail| &tail.gaps);
                gaps.extend(
                    lost.map(|gap| format!("{} to {} of {}/{}", gap.start, gap.end - 1, topic.name, target.partition)),
                );
            }
            let restores = plans.iter().map(|plan| self.restore_partition(plan, tails.remove(&plan.saved.partition)));
            // A copy holds whole objects in memory.
            let concurrency = if self.original.is_some() { 2 } else { CONCURRENT_REQUESTS_MAX };
            let points: Vec<_> = stream::iter(restores).buffered(concurrency).try_collect().await?;

            for (plan, point) in plans.iter().zip(points) {
                let is_incomplete = point.end < plan.saved.tail.end + point.aborted_transactions;
                incomplete.extend(is_incomplete.then(|| format!("{}/{}", point.topic, point.partition)));
                logs.insert(plan.target, point.log_start.min(point.end)..point.end);
                self.report.borrow_mut().partitions.push(point);
            }
        }

        self.report.borrow_mut().partitions.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        self.note("these packs cannot be read", unreadable);
        self.note(
            "these offsets are lost with their packs; transactions that were open there are aborted, and those that began \
             there are incomplete",
            gaps,
        );
        self.note("these partitions end earlier than their last manifest says, because packs are lost", incomplete);
        Ok(logs)
    }

    /// Compares the manifests with the stored objects. The plans have the order of the packs.
    async fn plan<'a>(&self, topics: &'a [TopicState]) -> Result<Vec<Plan<'a>>, BucketError> {
        let bucket = self.service.bucket();
        let mut plans = Vec::new();
        for topic in topics {
            for target in (0..topic.partitions).map(|partition| TopicPartition { topic: topic.id, partition }) {
                plans.push(Plan {
                    topic,
                    target,
                    saved: SavedLog::new(self.catalog, self.source, self.origin(target))?,
                });
            }
        }
        plans.sort_by_key(|plan| plan.saved.partition);

        let clusters = |saved: &SavedLog| clusters_of(&saved.objects).into_iter().chain([saved.cluster]);
        let mut digests = BTreeMap::<_, u64>::new();
        for cluster in BTreeSet::from_iter(plans.iter().flat_map(|plan| clusters(&plan.saved))) {
            let visit = |listed| {
                if let Some((partition, object)) = inventory::parse(&listed) {
                    let digest = digests.entry(partition).or_default();
                    *digest = digest.wrapping_add(object.digest());
                }
            };
            bucket.for_each(&Folder::Topics.of(cluster), visit).await?;
        }

        let differs = |Plan { saved, .. }: &&mut Plan<'_>| {
            digests.get(&saved.partition).copied().unwrap_or(0) != lists::digest(&saved.objects)
                || saved.objects.iter().any(|object| !bucket.has_key(object.key_id))
        };
        let checks = stream::iter(plans.iter_mut().filter(differs)).map(|plan| self.check_objects(plan));
        let problems: Vec<_> = checks.buffered(CONCURRENT_REQUESTS_MAX).try_collect().await?;
        self.note("these objects are missing or unreadable", problems.into_iter().flatten());
        Ok(plans)
    }

    /// Adds the objects that are newer than the manifest, and describes those that readers will stop at.
    async fn check_objects(&self, Plan { topic, target, saved }: &mut Plan<'_>) -> Result<Option<String>, BucketError> {
        let (bucket, partition) = (self.service.bucket(), saved.partition);
        let stored =
            Stored::list(bucket, partition, clusters_of(&saved.objects).into_iter().chain([saved.cluster])).await?;
        let is_plain =
            self.service.metadata().topic(target.topic).is_some_and(|topic| topic.settings.compaction().is_none());
        if is_plain && topic.is_tiered {
            saved.extend(&self.service.cache, &stored.0).await?;
        }

        let Expanded { objects, unreadable } = Expanded::load(bucket, partition, &saved.objects).await?;
        let absent = objects
            .iter()
            .filter(|object| object.list.is_none())
            .filter_map(|object| stored.check(bucket, partition, object).err());
        let mut errors = unreadable.into_iter().map(|(_, error)| error).chain(absent);
        Ok(errors
            .next()
            .map(|first| format!("{} of {}/{} ({first})", errors.count() + 1, topic.name, partition.partition)))
    }

    async fn restore_partition(&self, plan: &Plan<'_>, tail: Option<WantedTail>) -> Result<RecoveryPoint, Refused> {
        let (bucket, saved, target) = (self.service.bucket(), &plan.saved, plan.target);
        let (mut tail, gaps) = tail.map(|tail| (tail.contents, tail.gaps)).unwrap_or_default();
        tail.batches = self.adapt_batches(tail.batches).await;
        let mut point = RecoveryPoint::empty(plan.topic.name.clone(), target.partition);
        // The source may have saved more since an earlier attempt finished the topic, so a take-over cannot rely on it.
        point.topic_id = self.unfinished.contains(&target.topic).then_some(saved.partition.topic);
        point.aborted_transactions = end_transactions(&mut tail, &gaps).len() as u64;
        point.first_gap = gaps.first().map(|gap| gap.start);
        point.log_start = saved.log_start;
        point.end = tail.offsets.end.max(saved.objects_end());
        let last_object = saved.objects.iter().rfind(|object| object.bytes > 0).map(|object| object.newest_ms);
        point.appended_ms = tail.batches.last().map(|last| last.appended_ms).or(last_object);

        if point.end > 0 && self.unfinished.contains(&target.topic) {
            let mut objects = match self.original {
                Some(_) => self.copy_objects(saved, target).await.map(|()| Vec::new())?,
                None => self.collect_in_lists(plan).await?,
            };
            if !tail.offsets.is_empty() {
                let object = retry(async || bucket.upload(target, 0, tail.clone()).await).await?.object;
                objects.push(Object { is_partial: !gaps.is_empty(), ..object });
            }
            // A log without records still gets its start.
            for objects in objects.chunks(OBJECTS_PER_STEP).chain(objects.is_empty().then_some(&[][..])) {
                point.end = self.send(target, &ArchiveStep::RestoreObjects(saved.log_start, objects.to_vec())).await?;
            }
        }
        self.report.borrow_mut().partitions_done += 1;
        Ok(point)
    }

    /// Returns a partition's objects, with lists in place of the long runs that release 0.1.3 saves.
    async fn collect_in_lists(&self, plan: &Plan<'_>) -> Result<Vec<Object>, Refused> {
        let mut objects = plan.saved.objects.clone();
        while let Some(positions) = lists::next_to_collect(&objects, u64::MAX).filter(|_| plan.topic.is_tiered)
            && self.service.check_upgraded().await.is_ok()
        {
            let store = async || {
                if_readable(lists::store(self.service.bucket(), plan.target, 0, &objects[positions.clone()]).await)
            };
            let Some(list) = retry(store).await? else { break };
            objects.splice(positions, [list.object]);
        }
        Ok(objects)
    }

    /// Commits a step in a partition, and returns the end of its log.
    pub(super) async fn send(&self, partition: TopicPartition, step: &ArchiveStep) -> Result<u64, Refused> {
        retry(async || send_restore_step(&self.service.controller, &*self.service.peer_client, partition, step).await)
            .await
    }
}
