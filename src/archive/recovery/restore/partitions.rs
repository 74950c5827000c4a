//! Gives each partition its objects. Only the records in packs are downloaded; they become one more object.

use super::{CONCURRENT_REQUESTS_MAX, Restore, retry};
use crate::{
    BucketError,
    format::{
        manifest::{Key, Tail},
        names::{self, Folder},
    },
    recovery::tails::{Packs, WantedTail, end_transactions},
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use highwater_broker::{
    partition::{
        archive::ObjectContents,
        machine::archive::{ArchiveStep, Object},
    },
    peer::archive::send_restore_step,
};
use highwater_protocol::{
    api::{RecoveryPoint, Refused, TopicState},
    types::{TopicName, TopicPartition},
};
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

/// The size of the packed records that are in memory at a time.
const TAIL_BYTES_MAX: u64 = 128 << 20;
/// The objects in one command.
const OBJECTS_PER_STEP: usize = 4_096;

/// The end of each partition's log.
pub(super) type Ends = BTreeMap<TopicPartition, u64>;

/// What the manifests say of a partition.
struct Plan<'a> {
    name: &'a TopicName,
    partition: TopicPartition,
    log_start: u64,
    /// They cover the log from its start.
    objects: Vec<Object>,
    tail: Tail,
}

impl Plan<'_> {
    fn objects_end(&self) -> u64 {
        self.objects.last().map_or(self.log_start, |last| last.id.end)
    }
}

impl Restore<'_> {
    pub(super) async fn restore_partitions(&self, topics: &[TopicState]) -> Result<Ends, Refused> {
        let bucket = self.service.bucket();
        let all = topics.iter().flat_map(|topic| (0..topic.partitions).map(move |partition| (topic, partition)));
        let mut plans: Vec<_> = all.map(|(topic, partition)| self.plan(topic, partition)).collect::<Result<_, _>>()?;
        // Packs have this order.
        plans.sort_by_key(|plan| plan.partition);
        self.note(
            "these objects are missing, and readers will stop at them",
            retry(async || self.missing_objects(&plans).await).await?,
        );

        let packs = retry(async || Packs::list(bucket, self.source).await).await?;
        let (mut ends, mut unreadable, mut incomplete) = (Ends::new(), BTreeSet::new(), Vec::new());
        let mut rest = &plans[..];
        while !rest.is_empty() {
            let mut bytes = 0_u64;
            let fits = |plan: &&Plan<'_>| {
                bytes = bytes.saturating_add(plan.tail.bytes);
                bytes <= TAIL_BYTES_MAX
            };
            let plans;
            (plans, rest) = rest.split_at(rest.iter().take_while(fits).count().max(1));

            let tails: Cell<BTreeMap<_, _>> =
                Cell::new(plans.iter().filter_map(|plan| Some((plan.partition, self.wanted_tail(plan)?))).collect());
            let fill = async || {
                let mut filled = tails.take();
                let result = packs.fill(bucket, &mut filled).await;
                tails.set(filled);
                result
            };
            unreadable.extend(retry(fill).await?.iter().map(ToString::to_string));
            let mut tails = tails.into_inner();
            for plan in plans {
                let end = tails.get(&plan.partition).map_or(plan.objects_end(), |tail| tail.contents.offsets.end);
                incomplete.extend((end < plan.tail.end).then(|| format!("{}/{}", plan.name, plan.partition.partition)));
            }
            tails.values_mut().for_each(|tail| end_transactions(&mut tail.contents));

            let restores = plans.iter().map(|plan| self.restore_partition(plan, tails.remove(&plan.partition)));
            let points: Vec<_> = stream::iter(restores).buffered(CONCURRENT_REQUESTS_MAX).try_collect().await?;

            for (plan, point) in plans.iter().zip(points) {
                ends.insert(plan.partition, point.end);
                self.report.borrow_mut().partitions.push(point);
            }
        }

        self.report.borrow_mut().partitions.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        self.note("these packs cannot be read", unreadable);
        self.note("these partitions end earlier than their last manifest says, because packs are lost", incomplete);
        Ok(ends)
    }

    fn plan<'a>(&self, topic: &'a TopicState, partition: u32) -> Result<Plan<'a>, BucketError> {
        let partition = TopicPartition { topic: topic.id, partition };
        let tail: Tail = self.catalog.get(Key::Tail(partition))?.unwrap_or_default();
        let mut objects: Vec<Object> = self.catalog.get(Key::Objects(partition))?.unwrap_or_default();
        objects.retain(|object| object.id.end > tail.log_start);

        // What compaction has brought back to the disks of a topic that is no longer tiered is lost.
        let last_hole = objects.windows(2).rposition(|pair| pair[0].id.end < pair[1].start);
        objects.drain(..last_hole.map_or(0, |before| before + 1));
        let log_start = objects.first().map_or(0, |first| first.start).max(tail.log_start);
        Ok(Plan { name: &topic.name, partition, log_start, objects, tail })
    }

    fn wanted_tail(&self, plan: &Plan<'_>) -> Option<WantedTail> {
        let found = self.catalog.newest.get(&Key::Tail(plan.partition))?;
        let (first, last) = plan.tail.rounds?;
        let contents = ObjectContents { offsets: plan.objects_end()..plan.objects_end(), ..ObjectContents::default() };
        Some(WantedTail { writer: found.writer, term: found.entry.term, rounds: first..=last, contents })
    }

    /// Returns the names of the objects that the bucket does not list with their sizes.
    async fn missing_objects(&self, plans: &[Plan<'_>]) -> Result<Vec<String>, BucketError> {
        let objects = plans.iter().flat_map(|plan| plan.objects.iter().map(|it| ((plan.partition, it.id), it.bytes)));
        let mut missing: BTreeSet<_> = objects.filter(|(_, bytes)| *bytes > 0).collect();
        for cluster in missing.iter().map(|((_, id), _)| id.cluster).collect::<BTreeSet<_>>() {
            let visit = |listed: crate::store::Listed| {
                if let Some(object) = names::parse_object(&listed.name) {
                    missing.remove(&(object, listed.bytes));
                }
            };
            self.service.bucket().for_each(&Folder::Topics.of(cluster), visit).await?;
        }
        Ok(missing.into_iter().map(|((partition, id), _)| names::object(partition, id)).collect())
    }

    async fn restore_partition(&self, plan: &Plan<'_>, tail: Option<WantedTail>) -> Result<RecoveryPoint, Refused> {
        let tail = tail.map(|tail| tail.contents).filter(|contents| !contents.offsets.is_empty());
        let mut point = RecoveryPoint::empty(plan.name.clone(), plan.partition.partition);
        point.log_start = plan.log_start;
        point.end = tail.as_ref().map_or(plan.objects_end(), |tail| tail.offsets.end);
        let last_object = plan.objects.iter().rfind(|object| object.bytes > 0).map(|object| object.newest_ms);
        point.appended_ms =
            tail.as_ref().and_then(|tail| tail.batches.last()).map(|last| last.appended_ms).or(last_object);

        if point.end > 0 && self.unfinished.contains(&plan.partition.topic) {
            let mut objects = plan.objects.clone();
            if let Some(tail) = tail {
                objects.push(
                    retry(async || self.service.bucket().upload(plan.partition, 0, tail.clone()).await).await?.object,
                );
            }
            // A log without records still gets its start.
            for objects in objects.chunks(OBJECTS_PER_STEP).chain(objects.is_empty().then_some(&[][..])) {
                point.end =
                    self.send(plan.partition, &ArchiveStep::RestoreObjects(plan.log_start, objects.to_vec())).await?;
            }
        }
        self.report.borrow_mut().partitions_done += 1;
        Ok(point)
    }

    /// Commits a step in a partition, and returns the end of its log.
    pub(super) async fn send(&self, partition: TopicPartition, step: &ArchiveStep) -> Result<u64, Refused> {
        retry(async || send_restore_step(&self.service.controller, &*self.service.peer_client, partition, step).await)
            .await
    }
}
