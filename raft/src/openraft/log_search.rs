//! The start of replication to a follower: finding the end of its log, without sending it entries that it has.
//!
//! openraft bisects the log with appends of old entries, one round trip each. Instead, the leader asks once with empty
//! appends, from the end of the log, and then answers openraft's appends [locally](super::followers).

use super::{
    codec::Request,
    network::{ReplicaCallError, ReplicaClient},
    stream::{APPEND_TIMEOUT, AppendPipeline},
    types::{LogId, TypeConfig, to_openraft_log_id},
};
use crate::{
    log, observe,
    transport::{Lane, rpc::APPEND},
};
use ::openraft::{
    EntryPayload,
    errors::RPCError,
    raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult},
};
use futures_util::{
    Stream, StreamExt as _,
    future::try_join_all,
    stream::{self, iter},
};
use std::{ops::Range, sync::atomic::Ordering::Relaxed};

type Append = AppendEntriesRequest<TypeConfig>;

/// What becomes of the first append of a stream.
enum Start {
    /// The follower has its entries, up to this one.
    Known(Option<LogId>),
    /// It is sent, without the entries that the follower has.
    Send(Append),
}

/// Returns the responses to a stream of appends.
pub(super) fn replicate<S: Stream<Item = Append> + Unpin + Send + 'static>(
    client: &ReplicaClient,
    mut input: S,
) -> impl Stream<Item = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>> + Send {
    let start = async move {
        let Some(first) = input.next().await else { return iter(None).left_stream() };
        match client.start_with(first).await {
            Ok(Start::Send(first)) => AppendPipeline::new(client, iter([first]).chain(input)).right_stream(),
            // openraft continues in a new stream.
            Ok(Start::Known(last)) => iter(Some(Ok(Ok(last)))).left_stream(),
            Err(error) => iter(Some(Err(error.into()))).left_stream(),
        }
    };
    stream::once(start).flatten()
}

/// Returns the indexes to ask about next: the last of those that are in doubt, ever more distant ones, and the first.
fn probes(doubtful: &Range<u64>) -> impl Iterator<Item = u64> {
    let distances =
        (0..u64::BITS).map(|power| 1 << power).take_while(|distance| *distance < doubtful.end - doubtful.start);
    distances.map(|distance| doubtful.end - distance).chain([doubtful.start])
}

impl ReplicaClient {
    async fn start_with(&self, mut append: Append) -> Result<Start, ReplicaCallError> {
        let (shared, term) = (&self.shared, append.vote.leader_id.term);
        let last = append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id);
        let ends_log = shared.log.last().map(|end| end.index) <= last.map(|last| last.index);
        if append.entries.is_empty() && ends_log {
            return Ok(Start::Send(append));
        }
        if shared.net.is_suspected(self.node) {
            return Err(ReplicaCallError::Suspected { node: self.node });
        }

        let is_new_group = ends_log && append.entries.iter().all(|it| !matches!(it.payload, EntryPayload::Normal(_)));
        let acknowledged = || shared.followers.acknowledged(self.target, term);
        if !is_new_group && !self.has_searched.load(Relaxed) && acknowledged().is_none() {
            self.search(&append).await?;
            self.has_searched.store(true, Relaxed);
        }

        let Some(known) = acknowledged() else { return Ok(Start::Send(append)) };
        let count = append.entries.partition_point(|entry| entry.log_id.index <= known);
        append.prev_log_id = append.entries.drain(..count).next_back().map(|entry| entry.log_id).or(append.prev_log_id);
        if last.is_some_and(|last| last.index > known) {
            return Ok(Start::Send(append));
        }

        if ends_log {
            // No later append may tell the follower what is committed.
            self.notify(Lane::Data, APPEND, &Request::Heartbeat(append));
        }
        observe::reached("append answered locally");
        shared.followers.count_local_response();
        Ok(Start::Known(last))
    }

    /// Finds the follower's last entry of earlier terms that matches. Each response is recorded as its progress.
    async fn search(&self, append: &Append) -> Result<(), ReplicaCallError> {
        let terms = self.shared.log.terms();
        let own_term = terms.iter().find(|first| first.term >= append.vote.leader_id.term);
        let Some((first, own_term)) = terms.first().zip(own_term) else { return Ok(()) };
        let has_entry = async |index: u64| {
            let term = terms.iter().rfind(|first| first.index <= index).map_or(0, |first| first.term);
            let prev_log_id = Some(to_openraft_log_id(log::LogId { term, index }));
            let probe =
                Append { vote: append.vote, prev_log_id, entries: Vec::new(), leader_commit: append.leader_commit };
            self.send_heartbeat(Lane::Data, probe, APPEND_TIMEOUT).await.map(|result| (index, result))
        };

        let mut doubtful = first.index..own_term.index;
        // Most followers have all entries.
        let mut count = 1;
        while !doubtful.is_empty() {
            let indexes = Vec::from_iter(probes(&doubtful).take(count));
            for (index, result) in try_join_all(indexes.into_iter().map(&has_entry)).await? {
                match result {
                    Ok(_) => doubtful.start = doubtful.start.max(index + 1),
                    Err(StreamAppendError::Conflict(_)) => doubtful.end = doubtful.end.min(index),
                    // The append gets this response too, which openraft then sees.
                    Err(StreamAppendError::HigherVote(_)) => return Ok(()),
                }
            }
            count = usize::MAX;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_are_dense_at_the_end_and_include_the_start() {
        assert_eq!(Vec::from_iter(probes(&(5..30))), [29, 28, 26, 22, 14, 5]);
        assert_eq!(Vec::from_iter(probes(&(5..7))), [6, 5]);
        assert_eq!(Vec::from_iter(probes(&(5..6))), [5]);
    }
}
