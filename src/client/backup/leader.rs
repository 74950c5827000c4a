//! Requests of a backup, a restore, a transaction or a deletion to one partition's leader. All are idempotent, so they are repeated
//! after any transient failure, and for longer than a single administrative request would be.

use crate::{
    Admin, AdminError, RequestError,
    connection::{cluster::Route, pool::NodeConnection},
};
use highwater_protocol::{
    api::{Code, Message, Refused},
    clock, limits,
    types::{TopicName, TopicPartition},
    wire::Frame,
};
use highwater_util::Backoff;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Time without progress after which a backup or restore fails.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// The leader of a partition, whichever node that is at the time.
pub(crate) struct Leader<'a> {
    admin: &'a Admin,
    topic: &'a TopicName,
    pub(crate) at: TopicPartition,
    failing_since: Option<Instant>,
    backoff: Backoff,
}

impl<'a> Leader<'a> {
    pub(crate) fn new(admin: &'a Admin, topic: &'a TopicName, at: TopicPartition) -> Self {
        Self { admin, topic, at, failing_since: None, backoff: RETRY_BACKOFF }
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.admin.client().request_timeout
    }

    /// Waits for a connection to the current leader.
    pub(crate) async fn connect(&mut self) -> Result<(Route, Arc<NodeConnection>), AdminError> {
        let cluster = &self.admin.client().cluster;
        loop {
            match cluster.route(self.at) {
                Some(route) => match cluster.connection(route.node).await {
                    Ok(connection) => return Ok((route, connection)),
                    Err(error) => self.prepare_retry(route, error).await?,
                },
                None => match cluster.unavailable_error(self.at) {
                    Some(refused) => return Err(self.rejected(refused)),
                    None => self.back_off("no leader is known".into()).await?,
                },
            }
        }
    }

    /// Sends a request until it succeeds. An error for the partition within a response counts as a rejection.
    pub(crate) async fn call(&mut self, request: Message) -> Result<Frame, AdminError> {
        let transactions_end_at = clock::now() + Duration::from_millis(limits::TRANSACTION_TIMEOUT_MS_MAX.into());
        loop {
            let (route, connection) = self.connect().await?;
            let response = connection.call(request.clone(), self.request_timeout()).await;
            // A leader that has nothing for a fetch is waiting for an open transaction.
            let is_empty = |frame: &Frame| matches!(&frame.message, Message::Fetched(it) if it.partitions.is_empty());
            if response.as_ref().is_ok_and(is_empty) && clock::now() < transactions_end_at {
                self.record_progress();
            }

            match response.and_then(check_response) {
                Ok(frame) => {
                    self.record_progress();
                    return Ok(frame);
                }
                Err(error) => self.prepare_retry(route, error).await?,
            }
        }
    }

    pub(crate) fn record_progress(&mut self) {
        self.failing_since = None;
        self.backoff = RETRY_BACKOFF;
    }

    /// Waits before the next attempt, or returns the error if there should be none.
    pub(crate) async fn prepare_retry(&mut self, route: Route, error: RequestError) -> Result<(), AdminError> {
        match &error {
            // A node may not know a new topic yet. `connect` notices one that was deleted.
            RequestError::Refused { refused } if matches!(refused.code, Code::NotLeader | Code::UnknownTopic) => {
                self.admin.client().cluster.handle_rejection(self.at, route, refused);
            }
            RequestError::Refused { refused } if !refused.code.is_retriable() => {
                return Err(self.rejected(refused.clone()));
            }
            RequestError::Unexpected { .. } | RequestError::Closed => return Err(error.into()),
            RequestError::Refused { .. } | RequestError::Unreachable { .. } | RequestError::TimedOut { .. } => {}
        }

        match (self.back_off(error.to_string()).await, error) {
            (Err(_), RequestError::Refused { refused }) if refused.code == Code::DiskFull => {
                Err(self.rejected(refused))
            }
            (result, _) => result,
        }
    }

    async fn back_off(&mut self, why: String) -> Result<(), AdminError> {
        if self.failing_since.get_or_insert_with(clock::now).elapsed() >= STALL_TIMEOUT {
            return Err(AdminError::NoLeader { topic: self.topic.to_string(), partition: self.at.partition, why });
        }
        self.admin.client().cluster.request_refresh();
        tokio::time::sleep(self.backoff.next_delay()).await;
        Ok(())
    }

    pub(crate) fn rejected(&self, refused: Refused) -> AdminError {
        AdminError::partition(self.topic, self.at.partition, refused)
    }
}

/// Turns a response that reports an error into that error.
pub(super) fn check_response(frame: Frame) -> Result<Frame, RequestError> {
    let refused = match &frame.message {
        Message::Refused(refused) => Some(refused.clone()),
        Message::Fetched(fetched) => match fetched.partitions.first() {
            Some(partition) if partition.error.is_some() || partition.bytes > 0 || partition.next_offset.is_some() => {
                partition.error.clone()
            }
            // A backup only asks for committed records.
            _ => Some(Refused::new(
                Code::NotReady,
                "an open transaction holds back the records, or the leader has not applied them yet",
            )),
        },
        Message::MirrorComparison(compared) => {
            compared.partitions.first().and_then(|partition| partition.error.clone())
        }
        Message::ListedOffsets(listed) => listed.partitions.first().and_then(|partition| partition.error.clone()),
        _ => None,
    };
    refused.map_or(Ok(frame), |refused| Err(RequestError::Refused { refused }))
}
