//! Kafka's share sessions: a share consumer's partitions and record locks at one node.
//!
//! A share group has a work queue of its name on each topic that it reads (`queue`). A lock is a timed lease that ends
//! with its session, and every delivery that is not accepted counts as a failure.
//!
//! **Invariant:** a session ends when its client closes it, or when all connections that have opened it are closed.

mod queue;

pub use queue::PartitionOffsets;

use super::{AcquireResponse, Leaseholder};
use crate::{
    Broker,
    operations::group_settings::{ALLOWS_RENEWAL, LOCK_DURATION},
};
use futures_util::future::join_all;
use highwater_protocol::{
    api::{self, Lease, Refused, SettleResult, Verdict},
    limits,
    types::{GroupName, TopicId, TopicName, TopicPartition, security::Operation},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
};

/// Number of a session's topics whose queues are updated at a time, so that their commands share log entries.
const CONCURRENT_QUEUE_UPDATES_MAX: usize = 64;

/// A session's principal, group and member id.
type SessionKey = (String, GroupName, String);

/// The share sessions of a node. Clients may use a session on other connections than the one that has opened it.
#[derive(Clone, Default)]
pub(in crate::operations) struct ShareSessions(Arc<Mutex<BTreeMap<SessionKey, Weak<ShareSession>>>>);

/// Removes the sessions that have ended, whenever their map has doubled or is full.
fn forget_ended(sessions: &mut BTreeMap<SessionKey, Weak<ShareSession>>) {
    if sessions.len().is_power_of_two() || sessions.len() >= limits::SHARE_SESSIONS_MAX {
        sessions.retain(|_, session| session.upgrade().is_some_and(|session| !session.is_closed()));
    }
}

/// One share consumer at this node.
pub struct ShareSession {
    group: GroupName,
    member: String,
    holder: Leaseholder,
    state: Mutex<SessionState>,
}

#[derive(Default)]
struct SessionState {
    /// The epoch of the next request.
    epoch: i32,
    is_closed: bool,
    /// The number of requests that have opened the session.
    openings: u64,
    partitions: BTreeSet<TopicPartition>,
    /// The version of the metadata in which the queues of `partitions` were found to match the group's settings.
    checked_version: u64,
    /// Whether a lasting failure to update a queue was logged.
    has_warned: bool,
}

/// Why a request cannot use its share session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareSessionError {
    /// The node has no such session.
    NotFound,
    /// The request's epoch is not the session's next one.
    InvalidEpoch,
    /// The node has reached its limit of sessions.
    TooManySessions,
    /// The session would exceed its limit of partitions.
    TooManyPartitions,
}

/// What a share consumer says about records that it has locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acknowledgement {
    /// They were processed.
    Accept,
    /// They should be delivered again.
    Release,
    /// They cannot be processed.
    Reject,
    /// The consumer needs more time.
    Renew,
}

/// The acknowledgements for one partition, each for the offsets `first .. end`.
pub(crate) type PartitionAcknowledgements = (TopicPartition, Vec<(u64, u64, Acknowledgement)>);

impl ShareSession {
    /// The epoch of a request that opens a session.
    pub const OPEN: i32 = 0;
    /// The epoch of a request that closes its session.
    pub const CLOSE: i32 = -1;

    /// Whether the session has ended.
    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Adds partitions, and then removes others. Locks on the removed ones stay.
    pub fn update(&self, added: &[TopicPartition], removed: &[TopicPartition]) -> Result<(), ShareSessionError> {
        let mut state = self.state.lock();
        for partition in added {
            if state.partitions.len() >= limits::PARTITIONS_PER_SESSION_MAX as usize
                && !state.partitions.contains(partition)
            {
                return Err(ShareSessionError::TooManyPartitions);
            }
            if state.partitions.insert(*partition) {
                state.checked_version = 0;
            }
        }
        removed.iter().for_each(|partition| _ = state.partitions.remove(partition));
        Ok(())
    }

    /// Ends the session, and releases the records that it has locked.
    pub fn close(&self) {
        *self.state.lock() = SessionState { is_closed: true, ..SessionState::default() };
        self.holder.release_all();
    }
}

impl Broker {
    /// Opens or finds a member's session for a request with this epoch; requires `Read` on the group. The caller keeps
    /// a session that it has opened for as long as its connection lasts.
    pub fn share_session(
        &self,
        group: &GroupName,
        member: &str,
        epoch: i32,
    ) -> Result<Result<Arc<ShareSession>, ShareSessionError>, Refused> {
        self.check(Operation::Read, group.into())?;
        let key = (self.caller().principal().to_string(), group.clone(), member.to_owned());
        let mut sessions = self.share_sessions.0.lock();
        let session = match sessions.get(&key).and_then(Weak::upgrade).filter(|session| !session.is_closed()) {
            Some(session) => session,
            None if epoch != ShareSession::OPEN => return Ok(Err(ShareSessionError::NotFound)),
            None => {
                forget_ended(&mut sessions);
                if sessions.len() >= limits::SHARE_SESSIONS_MAX {
                    return Ok(Err(ShareSessionError::TooManySessions));
                }
                let holder = self.new_leaseholder();
                let session =
                    ShareSession { group: group.clone(), member: member.into(), holder, state: Mutex::default() };
                let session = Arc::new(session);
                sessions.insert(key, Arc::downgrade(&session));
                session
            }
        };
        drop(sessions);

        let mut state = session.state.lock();
        match epoch {
            // The member keeps its locks.
            ShareSession::OPEN => {
                *state = SessionState { epoch: 1, openings: state.openings + 1, ..SessionState::default() }
            }
            ShareSession::CLOSE => {}
            _ if epoch == state.epoch => state.epoch = epoch.checked_add(1).unwrap_or(1),
            _ => return Ok(Err(ShareSessionError::InvalidEpoch)),
        }
        drop(state);
        Ok(Ok(session))
    }

    /// Returns the duration of a group's locks in milliseconds, and whether its members may renew them.
    pub fn share_lock_terms(&self, session: &ShareSession) -> (u32, bool) {
        let settings = self.settings_of_group(&session.group);
        (settings.number(&LOCK_DURATION), settings.text(&ALLOWS_RENEWAL) == "true")
    }

    /// Applies acknowledgements, and returns for each partition whether the session held the locks that they name.
    pub async fn share_acknowledge(
        &self,
        session: &ShareSession,
        acknowledgements: Vec<PartitionAcknowledgements>,
    ) -> Vec<(TopicPartition, Result<bool, Refused>)> {
        let acknowledge = async |(at, ranges): PartitionAcknowledgements| {
            let TopicPartition { topic, partition } = at;
            let mut verdicts = Vec::new();
            let mut leases = Vec::new();
            for (first, end, acknowledgement) in ranges {
                let lease = Lease { first, end, ..Lease::default() };
                let verdict = match acknowledgement {
                    Acknowledgement::Accept => Verdict::Accept,
                    Acknowledgement::Release => {
                        Verdict::Release { delay_ms: Some(0), reason: "released by the share consumer".into() }
                    }
                    Acknowledgement::Reject => Verdict::Reject { reason: "rejected by the share consumer".into() },
                    Acknowledgement::Renew => {
                        leases.push(lease);
                        continue;
                    }
                };
                verdicts.push((lease, verdict));
            }

            let group = session.group.clone();
            let mut is_held = Ok(true);
            if !leases.is_empty() {
                let partitions =
                    vec![api::RenewPartition { topic, partition, leases, running_alone: None, lease_ms: None }];
                let renew = api::Renew { group: group.clone(), partitions };
                is_held = all_applied(self.clone().renew(session.holder.clone(), renew).await);
            }
            if !verdicts.is_empty() && is_held.is_ok() {
                let settle =
                    api::Settle { group, partitions: vec![api::SettlePartition { topic, partition, verdicts }] };
                let is_settled = all_applied(self.settle(&session.holder, settle).await);
                is_held = is_settled.map(|is_settled| is_settled && is_held == Ok(true));
            }
            (at, is_held)
        };
        let mut pending = Vec::new();
        for partition in acknowledgements {
            pending.push(acknowledge(partition));
        }
        join_all(pending).await
    }

    /// Locks records in the session's partitions, within the limits of an [`api::Acquire`] that are given. Creates
    /// or updates the group's queues first; `offsets_at` finds the offsets of a time in a topic.
    pub async fn share_fetch(
        &self,
        session: &ShareSession,
        (records_max, bytes_max, wait_ms): (u32, u32, u32),
        offsets_at: &impl AsyncFn(&TopicName, i64) -> Result<PartitionOffsets, Refused>,
    ) -> Result<AcquireResponse, Refused> {
        let (mut partitions, epoch, openings) = {
            let state = session.state.lock();
            let partitions: Vec<_> = state.partitions.iter().map(|it| (it.topic, it.partition)).collect();
            (partitions, state.epoch, state.openings)
        };
        let failures = self.update_session_queues(session, &partitions, offsets_at).await;

        // Each fetch begins at another partition, so that none starves.
        let first = usize::try_from(epoch).unwrap_or(0).checked_rem(partitions.len()).unwrap_or(0);
        partitions.rotate_left(first);
        let options = api::AcquireOptions {
            worker: session.member.clone(),
            request: self.env.random_u64() | 1,
            ..Default::default()
        };
        let group = session.group.clone();
        let acquire = api::Acquire { group: group.clone(), partitions, records_max, bytes_max, wait_ms, options };
        let mut response = self.clone().acquire_locks(session.holder.clone(), acquire).await?;

        // A client that has closed or reopened its session meanwhile, on another connection, ignores this response.
        if session.is_closed() || session.state.lock().openings != openings {
            let returned = |it: api::AcquiredPartition| api::SettlePartition {
                topic: it.topic,
                partition: it.partition,
                verdicts: it.leases.into_iter().map(|lease| (lease, Verdict::Return)).collect(),
            };
            let partitions = response.header.partitions.into_iter().map(returned).collect();
            let _ = self.settle(&session.holder, api::Settle { group, partitions }).await;
            return Ok(AcquireResponse::default());
        }

        for partition in &mut response.header.partitions {
            if let Some(error) = partition.error.as_mut().filter(|error| error.code == api::Code::UnknownGroup) {
                *error = failures.get(&partition.topic).unwrap_or(error).clone();
            }
        }
        Ok(response)
    }

    /// Creates or updates the queues of a session's ordered `partitions`, and returns the errors by topic.
    async fn update_session_queues(
        &self,
        session: &ShareSession,
        partitions: &[(TopicId, u32)],
        offsets_at: &impl AsyncFn(&TopicName, i64) -> Result<PartitionOffsets, Refused>,
    ) -> BTreeMap<TopicId, Refused> {
        let mut failures = BTreeMap::<TopicId, Refused>::new();
        let version = self.controller.with_metadata(|metadata| metadata.version);
        if session.state.lock().checked_version == version {
            return failures;
        }

        let mut topics: Vec<TopicId> = partitions.iter().map(|(topic, _)| *topic).collect();
        topics.dedup();
        for topics in topics.chunks(CONCURRENT_QUEUE_UPDATES_MAX) {
            let update = |topic: &TopicId| Box::pin(self.update_share_queue(&session.group, *topic, offsets_at));
            let results = join_all(topics.iter().map(update).collect::<Vec<_>>()).await;
            failures.extend(topics.iter().zip(results).filter_map(|(topic, result)| Some((*topic, result.err()?))));
        }

        let mut state = session.state.lock();
        if failures.is_empty() {
            state.checked_version = version;
        }
        // Clients do not show the error's message.
        let is_lasting = |error: &&Refused| !error.code.is_retriable() && error.code != api::Code::UnknownTopic;
        if let Some(error) = failures.values().find(is_lasting).filter(|_| !state.has_warned) {
            state.has_warned = true;
            tracing::warn!(group = %session.group, error = error.message, "cannot create or update a share group's queue");
        }
        failures
    }
}

/// Whether all verdicts or renewals for the only partition of a request took effect.
fn all_applied(response: Result<api::Settled, Refused>) -> Result<bool, Refused> {
    let api::SettledPartition { error, results } = response?.partitions.pop().unwrap_or_default();
    error.map_or_else(|| Ok(results.iter().all(|result| *result == SettleResult::Applied)), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_share_sessions_are_forgotten_long_before_the_limit() {
        let mut sessions = BTreeMap::new();
        for member in 0..100 {
            forget_ended(&mut sessions);
            sessions.insert((String::new(), GroupName::from_static("workers"), member.to_string()), Weak::new());
        }
        assert_eq!(sessions.len(), 1);
    }
}
