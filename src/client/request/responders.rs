//! Finds out whether anything serves a topic, for requests that are not to wait for a handler to start.

use crate::{Admin, Client, Code, QueueQuery, TopicMetadata};
use highwater_protocol::{
    Error, ErrorKind, Result, clock,
    types::{GroupName, TopicName, settings::TopicSettings as _},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Time for which a responder that was found is assumed to be there.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// A worker is invisible between two of its requests, so queues are checked several times.
const QUEUE_CHECKS: u32 = 4;
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_millis(70);

/// The time at which the last check of a topic ended, and whether it found a responder. Locked during a check, so that
/// concurrent requests share one.
type LastCheck = tokio::sync::Mutex<Option<(Instant, bool)>>;

#[derive(Default)]
pub(crate) struct Responders(Mutex<BTreeMap<(TopicName, GroupName), Arc<LastCheck>>>);

impl Responders {
    pub(super) async fn require(&self, client: &Client, topic: &TopicName, group: &GroupName) -> Result<()> {
        let started = clock::now();
        let last_check = self.last_check((topic.clone(), group.clone()));
        let mut last_check = last_check.lock().await;
        let exists = match *last_check {
            Some((at, exists)) if at > started || exists && at.elapsed() < CACHE_TIME => exists,
            _ => {
                let exists = has_responder(&client.admin(), topic, group).await?;
                last_check.insert((clock::now(), exists)).1
            }
        };

        exists.then_some(()).ok_or_else(|| {
            Error::new(
                ErrorKind::NoResponders,
                format!("no worker or consumer of group {group} is reading topic {topic}"),
            )
        })
    }

    fn last_check(&self, key: (TopicName, GroupName)) -> Arc<LastCheck> {
        let mut checks = self.0.lock();
        if !checks.contains_key(&key) {
            let is_recent = |check: &LastCheck| {
                check.try_lock().is_ok_and(|check| check.is_some_and(|(at, _)| at.elapsed() < CACHE_TIME))
            };
            checks.retain(|_, check| Arc::strong_count(check) > 1 || is_recent(check));
        }
        checks.entry(key).or_default().clone()
    }
}

async fn has_responder(admin: &Admin, topic: &TopicName, group: &GroupName) -> Result<bool> {
    let mut topic = admin.describe_topic(topic).await?;
    let schedule = topic.settings.queues().find(|(_, queue)| queue.is_schedule());
    if let Some(destination) = schedule.and_then(|(_, queue)| queue.spec.dead_letter) {
        topic = admin.describe_topic(&destination).await?;
    }

    if topic.settings.has_queue(group) {
        return has_worker(admin, &[topic], group).await;
    }
    match admin.group_description(group).await {
        Err(error) if error.code() == Some(Code::UnknownGroup) => Ok(false),
        description => Ok(description?.members.iter().any(|(_, topics)| topics.contains(&topic.name))),
    }
}

/// Whether a worker waits for records of the queue, holds some, or settles some meanwhile.
async fn has_worker(admin: &Admin, topics: &[TopicMetadata], queue: &GroupName) -> Result<bool> {
    let mut first_accepted = None;
    for check in 0..QUEUE_CHECKS {
        if check > 0 {
            tokio::time::sleep(QUEUE_CHECK_INTERVAL).await;
        }

        let partitions = admin.inspect_queue_in(queue, topics, QueueQuery::default()).await?;
        let accepted: u64 = partitions.iter().map(|(partition, _)| partition.state.accepted).sum();
        // A leader before 0.1.4 does not say whether workers wait.
        if partitions
            .iter()
            .any(|(partition, details)| partition.state.leased > 0 || details.has_waiting_workers != Some(false))
            || *first_accepted.get_or_insert(accepted) != accepted
        {
            return Ok(true);
        }
    }
    Ok(false)
}
