//! Fetch sessions (KIP-227): a request lists only the partitions whose position has changed, and a response only those
//! that have news. A connection has at most one session, which ends with it.
//!
//! **Invariant:** each partition of a session is in `active`, or the broker watches it and the client knows the
//! watermarks with which the watch began. So a fetch needs to check only the active partitions and the watch's changes.

use super::{
    encode::{FetchPartitionData, FetchTopicData},
    position::{self, ReadPosition},
};
use crate::kafka::{
    client::{Client, to_kafka_offset},
    error::ErrorCode,
    handler::CloseReason,
    wire::{FetchRequest, StrBytes, Uuid, fetch_request::FetchPartition, message},
};
use highwater_broker::session::PartitionWatch;
use highwater_protocol::{clock, limits, types::NAME_BYTES_MAX};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::time::Instant;

/// The most partitions in a session. A client with more lists them in each fetch.
const PARTITIONS_MAX: usize = 10_000;
/// The epoch of a request that opens a session. A negative one wants none.
const OPENING_EPOCH: i32 = 0;
/// Time between checks of all partitions for a client that names a rack. The replica that should serve it depends on the
/// health of other nodes, which the watch does not report.
const RACK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A topic of a fetch, with its partitions.
pub(super) type Topic = (StrBytes, Uuid, Vec<FetchPartition>);

/// A partition's index, and its topic's id and name, of which a request sets one.
type Key = (i32, [u8; 16], Rc<str>);

pub(in crate::kafka) struct FetchSession {
    pub(super) id: i32,
    next_epoch: i32,
    members: BTreeMap<Key, Member>,
    /// The partitions that the current fetch reads, and that the next one checks again.
    active: Vec<Key>,
    watch: PartitionWatch<Key>,
    last_rank: u64,
    /// The version and the isolation level of the last fetch that used the watch, and whether it named a rack.
    mode: (i16, i8, bool),
    all_checked_at: Instant,
}

struct Member {
    name: StrBytes,
    request: FetchPartition,
    /// Partitions are read in ascending order of this.
    rank: u64,
    /// The log start, the last stable offset and the high watermark that the client knows.
    known: Option<[i64; 3]>,
}

impl FetchSession {
    /// Takes the connection's session, and applies a request to it. Returns `None` for a request that is served without.
    pub(super) fn resume(client: &Client, request: &FetchRequest) -> Result<Option<Self>, ErrorCode> {
        let listed: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
        let session = match (request.session_epoch, client.fetch_session.take()) {
            (OPENING_EPOCH, _) if listed > 0 => Self::new(client),
            (..=OPENING_EPOCH, _) => return Ok(None),
            (epoch, Some(it)) if it.id == request.session_id && it.next_epoch == epoch => it,
            (_, Some(it)) if it.id == request.session_id => return Err(ErrorCode::InvalidFetchSessionEpoch),
            _ => return Err(ErrorCode::FetchSessionIdNotFound),
        };

        let is_too_large = session.members.len() + listed > 2 * PARTITIONS_MAX
            || request.topics.iter().any(|topic| topic.topic.len() > NAME_BYTES_MAX);
        let session = (!is_too_large).then(|| session.updated(request));
        match session.filter(|session| session.members.len() <= PARTITIONS_MAX) {
            None if request.session_epoch > OPENING_EPOCH => Err(ErrorCode::FetchSessionIdNotFound),
            session => Ok(session),
        }
    }

    fn new(client: &Client) -> Self {
        Self {
            id: i32::try_from(client.env.random_u64() >> 34).unwrap_or(0) + 1,
            next_epoch: 0,
            members: BTreeMap::new(),
            active: Vec::new(),
            watch: PartitionWatch::new(&client.broker),
            last_rank: 0,
            mode: (0, 0, false),
            all_checked_at: clock::now(),
        }
    }

    fn updated(mut self, request: &FetchRequest) -> Self {
        for topic in &request.topics {
            let key_name: Rc<str> = Rc::from(&*topic.topic);
            // A slice of the request, such as its name or a tagged field, would keep all its bytes.
            let name = StrBytes::from(topic.topic.to_string());
            for listed in &topic.partitions {
                let request = message!(FetchPartition {
                    partition: listed.partition,
                    current_leader_epoch: listed.current_leader_epoch,
                    fetch_offset: listed.fetch_offset,
                    last_fetched_epoch: listed.last_fetched_epoch,
                    partition_max_bytes: listed.partition_max_bytes,
                });
                let key = (listed.partition, *topic.topic_id.as_bytes(), key_name.clone());
                if let Some(member) = self.members.get_mut(&key) {
                    member.request = request;
                } else {
                    self.last_rank += 1;
                    let member = Member { name: name.clone(), request, rank: self.last_rank, known: None };
                    self.members.insert(key.clone(), member);
                }
                self.active.push(key);
            }
        }

        for topic in request.forgotten_topics_data.iter().filter(|_| request.session_epoch > OPENING_EPOCH) {
            let key_name: Rc<str> = Rc::from(&*topic.topic);
            for partition in &topic.partitions {
                let key = (*partition, *topic.topic_id.as_bytes(), key_name.clone());
                self.members.remove(&key);
                self.watch.remove(&key);
            }
        }

        self.next_epoch = self.next_epoch.checked_add(1).unwrap_or(1);
        self
    }

    /// Waits for records, as far as the watch can. Returns the partitions to read, and how long the read may still wait,
    /// in milliseconds.
    pub(super) async fn select(
        &mut self,
        client: &Client,
        (version, request): (i16, &FetchRequest),
        wait_ms: u32,
    ) -> Result<(Vec<Topic>, u32), CloseReason> {
        let deadline = clock::now() + Duration::from_millis(wait_ms.min(limits::FETCH_WAIT_MS_MAX).into());
        // The watch counts no bytes. And it reports a record just after its producer is acknowledged, which could be too
        // late for a fetch that does not wait.
        let can_watch = request.min_bytes == 1 && wait_ms > 0 && !self.members.is_empty();
        let news = if can_watch { self.wait_for_news(client, (version, request), deadline).await? } else { None };

        let mut members: Vec<(&Key, &Member)> = match &news {
            Some(keys) => keys.iter().filter_map(|key| self.members.get_key_value(key)).collect(),
            None => self.members.iter().collect(),
        };
        members.sort_unstable_by_key(|(_, member)| member.rank);
        self.active = members.iter().map(|&(key, _)| key.clone()).collect();

        let mut topics = Vec::new();
        for run in members.chunk_by(|(a, _), (b, _)| a.1 == b.1 && a.2 == b.2) {
            let (key, first) = run[0];
            let partitions = run.iter().map(|(_, member)| member.request.clone()).collect();
            topics.push((first.name.clone(), Uuid::from_bytes(key.1), partitions));
        }

        let remaining = if news.is_some() { Duration::ZERO } else { deadline.saturating_duration_since(clock::now()) };
        Ok((topics, u32::try_from(remaining.as_micros().div_ceil(1_000)).unwrap_or(wait_ms)))
    }

    /// Waits until a partition has records, or until the deadline, and returns the partitions that may have news. Returns
    /// `None` if the wait must include a partition that cannot be watched.
    async fn wait_for_news(
        &mut self,
        client: &Client,
        (version, request): (i16, &FetchRequest),
        deadline: Instant,
    ) -> Result<Option<BTreeSet<Key>>, CloseReason> {
        let has_rack = !request.rack_id.is_empty();
        let mode = (version, request.isolation_level, has_rack);
        let is_new_mode = std::mem::replace(&mut self.mode, mode) != mode;
        let is_new_login = !client.has_watched.replace(true);
        let is_rack_check_due = has_rack && clock::now() >= self.all_checked_at + RACK_CHECK_INTERVAL;
        let mut checks_all = is_new_mode || is_new_login || is_rack_check_due;

        let mut unchecked: BTreeSet<Key> = self.active.drain(..).collect();
        let mut news = BTreeSet::new();
        loop {
            let changes = self.watch.take_changes();
            unchecked.extend(changes.keys);
            if std::mem::take(&mut checks_all) || changes.affects_all {
                unchecked.extend(self.members.keys().cloned());
                self.all_checked_at = clock::now();
            }

            let mut has_records = false;
            let mut is_all_watched = true;
            while let Some(key) = unchecked.pop_first() {
                let Some(member) = self.members.get(&key) else { continue };
                let topic = (&member.name, Uuid::from_bytes(key.1));
                match position::classify(client, (version, request), topic, &member.request).await {
                    Some(ReadPosition::Behind) => has_records = true,
                    Some(ReadPosition::AtEnd(partition, seen)) => {
                        let current = [seen.log_start, seen.last_stable, seen.high_watermark].map(to_kafka_offset);
                        if self.watch.insert(&client.broker, &key, partition, seen).is_err() {
                            is_all_watched = false;
                        } else if member.known == Some(current) {
                            continue;
                        }
                    }
                    None => is_all_watched = false,
                }
                news.insert(key);
            }
            if has_records || !is_all_watched {
                return Ok(has_records.then_some(news));
            }

            let has_changes = tokio::select! {
                biased;
                () = client.wait_until_closing() => return Err("this node is shutting down".into()),
                has_changes = self.watch.wait(&client.broker, deadline) => has_changes,
            };
            if !has_changes {
                return Ok(Some(news));
            }
        }
    }

    /// Removes the partitions without news from the results for those of [`select`](Self::select). Those with records
    /// are read last next time, so that they cannot starve the others.
    pub(super) fn keep_news(&mut self, results: &mut Vec<FetchTopicData>) {
        let mut keys = self.active.iter();
        let mut has_news = |data: &FetchPartitionData| {
            let Some(key) = keys.next() else { return true };
            let Some(member) = self.members.get_mut(key) else { return true };
            let is_plain =
                data.error == ErrorCode::None && data.preferred_replica < 0 && data.diverging_epoch.is_none();
            let known = is_plain.then_some([data.log_start, data.last_stable, data.high_watermark]);
            let has_changed = std::mem::replace(&mut member.known, known) != known || !is_plain;
            if !data.records.is_empty() {
                self.last_rank += 1;
                member.rank = self.last_rank;
            }
            has_changed || !data.records.is_empty()
        };
        results.retain_mut(|topic| {
            topic.partitions.retain(&mut has_news);
            !topic.partitions.is_empty()
        });
    }
}
