//! Fetch sessions (KIP-227): a request lists only the partitions whose position has changed, and a response only those
//! that have news. A connection has at most one session, which ends with it.

use super::encode::{FetchPartitionData, FetchTopicData};
use crate::kafka::{
    error::ErrorCode,
    wire::{FetchRequest, StrBytes, Uuid, fetch_request::FetchPartition},
};
use highwater_protocol::types::NAME_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// The most partitions in a session. A client with more lists them in each fetch.
const PARTITIONS_MAX: usize = 10_000;
/// The epoch of a request that opens a session. A negative one wants none.
const OPENING_EPOCH: i32 = 0;

/// A topic of a fetch, with its partitions.
pub(super) type Topic = (StrBytes, Uuid, Vec<FetchPartition>);

pub(in crate::kafka) struct FetchSession {
    pub(super) id: i32,
    next_epoch: i32,
    /// In the order in which they are read.
    partitions: Vec<Member>,
}

struct Member {
    name: StrBytes,
    id: Uuid,
    request: FetchPartition,
    /// The log start, the last stable offset and the high watermark that the client knows.
    known: Option<[i64; 3]>,
}

impl FetchSession {
    /// Returns the session in which a request is served, if any, and all that it fetches.
    pub(super) fn resume(
        current: Option<Self>,
        request: &mut FetchRequest,
        new_id: impl FnOnce() -> i32,
    ) -> Result<(Option<Self>, Vec<Topic>), ErrorCode> {
        let listed = || request.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
        let mut session = match (request.session_epoch, current) {
            (OPENING_EPOCH, _) if listed().next().is_some() => {
                Some(Self { id: new_id(), next_epoch: 0, partitions: Vec::new() })
            }
            (..=OPENING_EPOCH, _) => None,
            (epoch, Some(it)) if it.id == request.session_id && it.next_epoch == epoch => Some(it),
            (_, Some(it)) if it.id == request.session_id => return Err(ErrorCode::InvalidFetchSessionEpoch),
            _ => return Err(ErrorCode::FetchSessionIdNotFound),
        };

        let is_too_large =
            session.as_ref().is_some_and(|it| it.partitions.len() + listed().count() > 2 * PARTITIONS_MAX)
                || request.topics.iter().any(|topic| topic.topic.len() > NAME_BYTES_MAX);
        session = session.filter(|_| !is_too_large).map(|it| it.updated(request));
        match session.filter(|it| it.partitions.len() <= PARTITIONS_MAX) {
            Some(session) => {
                let topics = session.topics();
                Ok((Some(session), topics))
            }
            None if request.session_epoch > OPENING_EPOCH => Err(ErrorCode::FetchSessionIdNotFound),
            None => Ok((None, request.topics.drain(..).map(|it| (it.topic, it.topic_id, it.partitions)).collect())),
        }
    }

    fn updated(mut self, request: &FetchRequest) -> Self {
        // A forgotten partition has `None`.
        let mut changes = BTreeMap::new();
        for topic in &request.topics {
            changes.extend(
                topic.partitions.iter().map(|it| ((it.partition, *topic.topic_id.as_bytes(), &*topic.topic), Some(it))),
            );
        }
        for topic in request.forgotten_topics_data.iter().filter(|_| request.session_epoch > OPENING_EPOCH) {
            changes.extend(topic.partitions.iter().map(|it| ((*it, *topic.topic_id.as_bytes(), &*topic.topic), None)));
        }

        let mut existing = BTreeSet::new();
        self.partitions.retain_mut(|member| {
            let key = (member.request.partition, *member.id.as_bytes());
            let mut candidates = changes.range((key.0, key.1, "")..).take_while(|(it, _)| (it.0, it.1) == key);
            let Some((key, change)) = candidates.find(|(it, _)| it.2 == &*member.name) else { return true };
            existing.insert(*key);
            change.map(|request| member.request = request.clone()).is_some()
        });

        for topic in &request.topics {
            // A slice of the request would keep all its bytes.
            let name = StrBytes::from(topic.topic.to_string());
            for request in &topic.partitions {
                let key = (request.partition, *topic.topic_id.as_bytes(), &*topic.topic);
                if changes[&key].is_some() && existing.insert(key) {
                    self.partitions.push(Member {
                        name: name.clone(),
                        id: topic.topic_id,
                        request: request.clone(),
                        known: None,
                    });
                }
            }
        }
        Self { next_epoch: self.next_epoch.checked_add(1).unwrap_or(1), ..self }
    }

    fn topics(&self) -> Vec<Topic> {
        let runs = self.partitions.chunk_by(|a, b| (a.id, &a.name) == (b.id, &b.name));
        runs.map(|run| (run[0].name.clone(), run[0].id, run.iter().map(|it| it.request.clone()).collect())).collect()
    }

    /// Removes the partitions without news from the results of [`topics`](Self::topics). Those with records are read
    /// last next time, so that they cannot starve the others.
    pub(super) fn keep_news(&mut self, results: &mut Vec<FetchTopicData>) {
        let (mut members, mut served) = (std::mem::take(&mut self.partitions).into_iter(), Vec::new());
        let mut has_news = |data: &FetchPartitionData| {
            let Some(mut member) = members.next() else { return true };
            let is_plain =
                data.error == ErrorCode::None && data.preferred_replica < 0 && data.diverging_epoch.is_none();
            let known = is_plain.then_some([data.log_start, data.last_stable, data.high_watermark]);
            let has_changed = std::mem::replace(&mut member.known, known) != known || !is_plain;
            if data.records.is_empty() { &mut self.partitions } else { &mut served }.push(member);
            has_changed || !data.records.is_empty()
        };
        results.retain_mut(|topic| {
            topic.partitions.retain(&mut has_news);
            !topic.partitions.is_empty()
        });
        self.partitions.append(&mut served);
    }
}
