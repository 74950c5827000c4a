//! The node's side of fetch sequences. A client cannot know where a response will end, so it could not send the next
//! fetch before it has that response. The fetches of a sequence take turns, and each continues after the last.
//!
//! No guarantee depends on this state: each response says where it starts, and the client checks that.

use crate::{
    api::{Fetch, Fetched, FetchedPartition},
    types::TopicPartition,
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Number of sequences that a connection remembers. A forgotten one starts again at the requested offsets.
const SEQUENCES_MAX: usize = 16;
/// Longest wait for a turn. Slow reads must not add up to the client's timeout.
const TURN_WAIT_MAX: Duration = Duration::from_millis(500);

/// The sequences of one connection by id, the least recently used first.
#[derive(Default)]
pub struct FetchSequences(Mutex<VecDeque<(u64, Arc<Mutex<Progress>>)>>);

#[derive(Default)]
struct Progress {
    /// Offsets at which to continue, for partitions of the latest fetch.
    next_offsets: BTreeMap<TopicPartition, u64>,
    turns: u64,
    has_ended: bool,
}

/// The right to read for a sequence. If it is dropped unfinished, the next fetch starts at the same offsets.
pub struct Turn {
    progress: OwnedMutexGuard<Progress>,
    start_offsets: BTreeMap<TopicPartition, u64>,
    bytes_max: u32,
}

impl FetchSequences {
    /// Waits for the turn of `fetch`, and makes it continue its sequence without waiting for records. Returns `None` if
    /// it is to get an empty response. Cancel safe.
    pub async fn take_turn(&self, fetch: &mut Fetch) -> Option<Turn> {
        let progress = self.find_or_insert(fetch.sequence).await.lock_owned();
        let mut progress = tokio::time::timeout(TURN_WAIT_MAX, progress).await.ok().filter(|state| !state.has_ended)?;

        // The first partition may fill the response, so each is first in turn.
        let first = fetch.sequence.wrapping_add(progress.turns).checked_rem(fetch.partitions.len() as u64);
        fetch.partitions.rotate_left(first.and_then(|first| first.try_into().ok()).unwrap_or(0));
        progress.turns += 1;

        fetch.wait_ms_max = 0;
        let mut start_offsets = BTreeMap::new();
        for request in &mut fetch.partitions {
            let partition = TopicPartition { topic: request.topic, partition: request.partition };
            request.offset = request.offset.max(progress.next_offsets.get(&partition).copied().unwrap_or(0));
            start_offsets.insert(partition, request.offset);
        }
        Some(Turn { progress, start_offsets, bytes_max: fetch.bytes_max })
    }

    async fn find_or_insert(&self, id: u64) -> Arc<Mutex<Progress>> {
        let mut sequences = self.0.lock().await;
        let known = sequences.iter().position(|(known, _)| *known == id).and_then(|index| sequences.remove(index));
        let progress = known.map(|(_, progress)| progress).unwrap_or_default();
        if sequences.len() == SEQUENCES_MAX {
            sequences.pop_front();
        }
        sequences.push_back((id, progress.clone()));
        progress
    }
}

impl Turn {
    /// Records where the response ends, and adds to it where it starts.
    pub fn finish(mut self, fetched: &mut Fetched) {
        let Progress { next_offsets, has_ended, turns: _ } = &mut *self.progress;
        next_offsets.retain(|partition, _| self.start_offsets.contains_key(partition));

        let mut bytes = 0;
        for response in &fetched.partitions {
            let partition = TopicPartition { topic: response.topic, partition: response.partition };
            fetched.start_offsets.push(self.start_offsets.get(&partition).copied().unwrap_or(u64::MAX));
            next_offsets.extend(response.next_offset.map(|offset| (partition, offset)));
            bytes += u64::from(response.bytes);
        }

        // The client is to get an error once, and has room for only one batch beyond its limit.
        let has_error = |response: &FetchedPartition| response.error.is_some();
        *has_ended = fetched.partitions.iter().any(has_error) || (1..bytes).contains(&u64::from(self.bytes_max));
    }
}
