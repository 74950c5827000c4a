//! Objects that are missing or unreadable: their verification, their replacement, and the part of `highwater repair` that
//! gives up those without a copy.
//!
//! **Invariant:** damage to one object changes no other, and costs only the records that have no intact copy.

mod replace;
mod salvage;
mod scrub;

pub(crate) use salvage::{Salvager, Unrecoverable};

use crate::{
    BucketError, PartitionError, Service,
    bucket::if_readable,
    format::names,
    health::{Damage, Reporter},
    leader_term, lists,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use highwater_broker::partition::{Handle, machine::archive::Object};
use highwater_protocol::{api::LostObject, construct, types::TopicPartition};
use replace::Replacer;
use std::time::Duration;

/// The interval at which damaged objects are read again, since an operator may have put them back.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
const CONCURRENT_CHECKS_MAX: usize = 8;

/// The blocks that a verification reads after the index.
#[derive(Clone, Copy)]
pub(crate) enum Blocks {
    None,
    /// The block with this number, modulo their count.
    One(usize),
    All,
}

/// Whether the disks have all of an object's retained records.
pub(crate) fn is_local(handle: &Handle, object: &Object) -> bool {
    handle.local_start() <= object.start.max(handle.watermarks().log_start)
}

/// Runs for as long as the node does.
pub(crate) async fn run(service: &Service) {
    let round = async || {
        // The damage stays reported, and the next round tries again.
        let _ = service.recheck_damage(|_| true).await;
        if service.bucket().findings().has_problem(Reporter::Scrub) {
            service.scrub().await;
        }
    };
    service.controller.background().periodic("check damaged objects", RECHECK_INTERVAL, round).await;
}

impl Service {
    /// Reads an object, and records what is wrong with it.
    pub(crate) async fn verify(
        &self,
        partition: TopicPartition,
        object: Object,
        blocks: Blocks,
    ) -> Result<(), BucketError> {
        let mut block = None;
        let mut read = async || {
            if object.list.is_some() || object.bytes == 0 {
                return lists::members(self.bucket(), partition, object).await.map(drop);
            }
            let open = self.cache.download_index(partition, object).await?;
            let count = open.index.blocks.len();
            let numbers = match blocks {
                Blocks::None => 0..0,
                Blocks::One(number) => number % count..number % count + 1,
                Blocks::All => 0..count,
            };
            for number in numbers {
                self.cache.download_block(&open, *block.insert(number)).await?;
            }
            Ok(())
        };

        let Err(mut error) = read().await else { return Ok(()) };
        if error.is_transient() {
            // A store that serves other objects withholds this one, as for a storage class or a disabled key.
            self.cache.check_marker().await?;
            error = match read().await {
                Ok(()) => return Ok(()),
                Err(BucketError::Unavailable(reason)) => {
                    let (name, problem) = (names::object(partition, object.id), format!("not readable: {reason}"));
                    BucketError::Unreadable { name, problem, is_damaged: false }
                }
                Err(error) => error,
            };
        }
        self.bucket().findings().record_damage(partition, object, block, &error);
        Err(error)
    }

    /// Whether an object has no known damage, and these blocks of it can be read.
    pub(crate) async fn is_intact(
        &self,
        partition: TopicPartition,
        object: Object,
        blocks: Blocks,
    ) -> Result<bool, BucketError> {
        Ok(!self.bucket().findings().is_damaged(partition, object.id)
            && if_readable(self.verify(partition, object, blocks).await)?.is_some())
    }

    /// Reads these objects completely, and returns whether they have all their records.
    ///
    /// # Errors
    /// Fails if the bucket is unavailable.
    pub async fn are_intact(&self, partition: TopicPartition, objects: Vec<Object>) -> Result<bool, BucketError> {
        let check =
            async |object: Object| Ok(!object.is_partial && self.is_intact(partition, object, Blocks::All).await?);
        let checks = stream::iter(objects).map(check).buffer_unordered(CONCURRENT_CHECKS_MAX);
        match checks.try_all(std::future::ready).await {
            Ok(false) => self.cache.check_marker().await.map(|()| false),
            result => result,
        }
    }

    /// Reads the damaged objects of the selected partitions again, and replaces those whose records have another copy.
    pub(crate) async fn recheck_damage(&self, is_selected: impl Fn(TopicPartition) -> bool) -> Result<(), BucketError> {
        let findings = self.bucket().findings();
        for damaged in findings.damaged().chunk_by(|a, b| a.partition == b.partition) {
            let partition = damaged[0].partition;
            let Some(handle) = self.partitions.find(partition).filter(|_| is_selected(partition)) else { continue };
            let mut replacer = Replacer::new(self, &handle);
            for &Damage { object, block, .. } in damaged {
                let blocks = block.map_or(Blocks::None, Blocks::One);
                let is_over = replacer.find(object.id).await?.is_none()
                    || (if_readable(self.verify(partition, object, blocks).await)?.is_some()
                        && self.bucket().has_key(object.key_id));
                if is_over {
                    findings.forget_damage(partition, object.id);
                } else if leader_term(&handle).is_some()
                    && let Err(error) = Box::pin(replacer.replace(object, Unrecoverable::Wait)).await
                {
                    tracing::warn!(partition = %handle.name(), %error, "failed to replace a damaged object");
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the missing and damaged objects that this node knows of, and whose records are not on its disk.
    pub async fn lost_objects(&self) -> Vec<LostObject> {
        let describe = |Damage { partition, object, error, .. }| {
            let handle =
                self.partitions.find(partition).filter(|handle| error.is_loss() && !is_local(handle, &object))?;
            let offsets = (object.start.max(handle.watermarks().log_start), object.id.end);
            Some(construct!(LostObject {
                partition: handle.name(),
                offsets,
                name: names::object(partition, object.id)
            }))
        };
        let lost: Vec<_> = self.bucket().findings().damaged().into_iter().filter_map(describe).collect();
        if lost.is_empty() || self.cache.check_marker().await.is_ok() { lost } else { Vec::new() }
    }

    /// Replaces the named objects by what can be read of them, in the partitions that this node leads. Returns how many
    /// of them that concerns.
    ///
    /// # Errors
    /// Describes the first object that could not be replaced.
    pub async fn skip_lost_objects(&self, lost: &[LostObject]) -> Result<usize, String> {
        let ids: Vec<_> = lost.iter().filter_map(|object| names::parse_object(&object.name)).collect();
        let mut count = 0;
        for ids in ids.chunk_by(|a, b| a.0 == b.0) {
            let partition = ids[0].0;
            let Some(handle) = self.partitions.find(partition).filter(|it| leader_term(it).is_some()) else { continue };
            let skip = async {
                let mut replacer = Replacer::new(self, &handle);
                for (_, id) in ids {
                    let Some(object) = replacer.find(*id).await? else { continue };
                    match self.verify(partition, object, Blocks::All).await {
                        Ok(()) => self.bucket().findings().forget_damage(partition, *id),
                        Err(error) if error.is_loss() => replacer.replace(object, Unrecoverable::Skip).await?,
                        Err(error) => return Err(PartitionError::from(error)),
                    }
                }
                Ok(())
            };
            Box::pin(skip).await.map_err(|error| format!("{}: {error}", handle.name()))?;
            count += ids.len();
        }
        self.publish_problems();
        Ok(count)
    }
}
