//! Forwards the pending records of one queue in one partition, during one term of its leader.
//!
//! ```text
//!  chunk n + 1   read, encode ─┐
//!  chunk n       append ───────┼─ at the same time
//!  chunk n − 1   settle ───────┘
//! ```
//! One append is in flight at a time, so appends cannot overtake each other; a chunk is about as large as a producer's
//! window instead. A *pass* starts from the committed state, and ends at anything but a plain success.

use super::{
    Forwarder, LEADERSHIP_CHECK_INTERVAL,
    steps::{CHUNK_FIRST, CHUNK_MAX, ChunkSize, Outcome, PassError, Position, Route, Source},
};
use crate::{
    partition::{Handle, Unavailable},
    runtime::{BytePool, Work},
};
use futures_util::future::BoxFuture;
use highwater_util::{Backoff, Bug};
use std::{collections::BTreeMap, time::Duration};

/// The delays before a failed pass is repeated.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
/// The retry delay from which a failure is reported. A new target has no leader for a moment.
const REPORTED_RETRY_DELAY_MIN: Duration = Duration::from_millis(160);

/// The state of one queue's forwarding; see the module docs.
pub(super) struct Pipeline<'a> {
    source: Source<'a>,
    pool: &'a BytePool,
    chunk_size: ChunkSize,
    backoff: Backoff,
    work: Work,
    /// Whether the partition's queues were upgraded during the last pass.
    was_upgraded: bool,
    /// The reasons why records cannot be copied, by offset. Finding that out can take seconds.
    uncopyable: BTreeMap<u64, String>,
    reported: Option<String>,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(node: &'a Forwarder, handle: &'a Handle, queue: u64) -> Self {
        Self {
            source: Source::new(node, handle, queue),
            pool: &node.pool,
            chunk_size: CHUNK_FIRST,
            backoff: RETRY_BACKOFF,
            work: node.controller.background().work("forward dead letters or scheduled records"),
            was_upgraded: false,
            uncopyable: BTreeMap::new(),
            reported: None,
        }
    }

    /// Forwards records until none is pending or the leader's term ends.
    pub(super) async fn run(mut self) {
        loop {
            let result = match self.source.inspect(Position::of).await {
                Ok(Some(position)) if position.next.is_some() || !position.set_aside.is_empty() => {
                    self.run_pass(position).await
                }
                Ok(_) => return self.report(None),
                Err(error) => Err(error.into()),
            };

            match result {
                Ok(()) => {}
                Err(PassError::Blocked(reason)) => {
                    self.work.fail(format_args!("{}: {reason}", self.source.handle.name()));
                    if self.backoff.peek() >= REPORTED_RETRY_DELAY_MIN {
                        self.report(Some(reason));
                    }
                    tokio::time::sleep(self.backoff.next_delay()).await;
                }
                Err(error @ PassError::Uncopyable { offset, .. }) => {
                    tracing::warn!(partition = %self.source.handle.name(), %error, "cannot forward a record");
                    self.uncopyable.insert(offset, error.to_string());
                    self.report(Some(error.to_string()));
                }
                Err(PassError::SourceUnavailable(_)) => {
                    self.report(None);
                    return tokio::time::sleep(LEADERSHIP_CHECK_INTERVAL).await;
                }
            }
        }
    }

    /// Forwards records from `position` on, or takes one step that this needs first.
    async fn run_pass(&mut self, position: Position) -> Result<(), PassError> {
        let Position { is_upgraded, next, set_aside, .. } = &position;
        if std::mem::replace(&mut self.was_upgraded, *is_upgraded) != *is_upgraded {
            self.uncopyable.clear();
        }
        self.uncopyable.retain(|offset, _| set_aside.iter().chain(next).any(|(_, pending)| pending == offset));

        let Some(route) = self.source.find_route(&position).await? else { return Ok(()) };
        let target = route.encoder.target();
        let Some((ordinal, offset)) = *next else {
            // An earlier leader, perhaps of another release, may have set aside a record that this one can copy.
            return match set_aside.iter().find(|(_, offset)| !self.uncopyable.contains_key(offset)) {
                Some((ordinal, _)) => self.source.start_producer(target, *ordinal).await,
                None => Err(PassError::Blocked(self.uncopyable.values().next().cloned().unwrap_or_default())),
            };
        };

        match self.uncopyable.get(&offset) {
            None => self.forward(&route, ordinal).await,
            Some(_) if *is_upgraded => self.source.start_producer(target, ordinal + 1).await,
            // An older leader would not recognize a record that was set aside.
            Some(reason) => Err(PassError::Blocked(format!("{reason}; finish the upgrade of all nodes"))),
        }
    }

    /// Forwards chunks from `ordinal` on. No pending record that the producer covers has a lower ordinal.
    async fn forward(&mut self, route: &Route, ordinal: u64) -> Result<(), PassError> {
        let source = self.source;
        let target = route.encoder.target();
        let append_error = |reason| PassError::Blocked(format!("failed to append to {}: {reason}", route.target_name));
        if source.node.controller.leader_of(target).is_none() && !Bug::BuriedWithoutCopy.is_injected() {
            return Err(append_error("the target partition has no leader".to_owned()));
        }

        let mut prepared = source.prepare(route, ordinal, &mut self.chunk_size, self.pool).await?;
        let mut settling: Option<BoxFuture<'static, Result<u64, Unavailable>>> = None;
        while let Some((chunk, permit)) = prepared.take() {
            let selection = &chunk.selection;
            let append = async {
                let outcome = source.append(route, &chunk).await;
                drop(permit);
                if let Some(previous) = settling.take() {
                    previous.await?;
                }
                if outcome == Outcome::Appended {
                    settling = Some(source.settle(selection));
                }
                Ok::<_, Unavailable>(outcome)
            };

            let is_pipelined = route.encoder.is_upgraded
                && self.chunk_size.bytes == CHUNK_MAX.bytes
                && source.node.controller.metadata().version == route.metadata_version;
            let prepare_next = async {
                if !is_pipelined {
                    return None;
                }
                let ordinal = selection.ordinal + selection.count();
                // The next pass starts at this chunk, and handles its error.
                source.prepare(route, ordinal, &mut self.chunk_size, self.pool).await.ok()?
            };

            let (outcome, next) = futures_util::future::join(append, prepare_next).await;
            prepared = next.filter(|_| outcome == Ok(Outcome::Appended));
            match outcome? {
                Outcome::Appended => self.record_success(),
                Outcome::AlreadyStored(count) if !Bug::ForwardingRestarts.is_injected() => {
                    let stored = source.select(route, selection.ordinal, CHUNK_MAX.records.min(count.into())).await?;
                    if let Some(stored) = stored {
                        settling = Some(source.settle(&stored));
                    }
                    self.record_success();
                }
                Outcome::Gap if route.encoder.is_upgraded => {
                    return Err(append_error("the target partition's leader has changed".to_owned()));
                }
                Outcome::AlreadyStored(_) | Outcome::Gap | Outcome::ProducerUnusable => {
                    return source.start_producer(target, selection.ordinal).await;
                }
                Outcome::Failed(reason) => {
                    self.pool = &source.node.retry_pool;
                    self.chunk_size = CHUNK_FIRST;
                    return Err(append_error(reason));
                }
            }
        }

        if let Some(last) = settling {
            last.await?;
        }
        Ok(())
    }

    fn record_success(&mut self) {
        self.pool = &self.source.node.pool;
        self.chunk_size.bytes = CHUNK_MAX.bytes;
        self.backoff.reset();
        self.work.succeed();
        self.report(self.uncopyable.values().next().cloned());
    }

    /// Sets or clears the reason that the queue reports.
    fn report(&mut self, reason: Option<String>) {
        if self.reported == reason {
            return;
        }

        self.source.handle.report_forwarding_error(self.source.queue, reason.clone());
        self.reported = reason;
    }
}
