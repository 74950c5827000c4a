//! Checks that topics exist from their creation to their deletion, and at no other time.
//!
//! The check tracks the possible states of each topic: present, absent, or both. A response leaves one state, or both
//! if another request was concurrent; a pending request may take effect at any later time. Clients retry when a
//! response is lost, so a creation that is rejected because the topic exists, or a deletion rejected because it does
//! not, may itself have made the change. Such a rejection shows only the current state.

use super::{Anomaly, anomaly};
use crate::history::{Event, EventKind, FailureReason, Operation};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut topics: BTreeMap<&str, TopicState> = BTreeMap::new();
    for event in events {
        match &event.kind {
            EventKind::Admin { operation }
            | EventKind::AdminOk { operation }
            | EventKind::AdminFail { operation, .. }
            | EventKind::AdminInfo { operation } => {
                let Some((name, change)) = to_topic_change(operation) else { continue };
                let kind = topics.entry(name).or_default().handle_event(event.process, change, &event.kind);
                anomalies.extend(kind.map(|kind| topic_anomaly(kind, name, event)));
            }
            EventKind::TopicsListed { topics: listed, is_final } => {
                for name in listed.keys().filter(|name| !topics.contains_key(name.as_str())) {
                    anomalies.push(anomaly(
                        "topic of nobody",
                        0,
                        format!("topic {name} is listed at {} µs, but no client created it", event.at),
                    ));
                }
                if *is_final {
                    for (name, topic) in &topics {
                        let kind = topic.check_final_listing(listed.get(*name).copied());
                        anomalies.extend(kind.map(|kind| topic_anomaly(kind, name, event)));
                    }
                }
            }
            _ => {}
        }
    }
}

/// A requested change to a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TopicChange {
    /// Create the topic with this many partitions.
    Create(u32),
    /// Grow the topic to at least this many partitions.
    Alter(u32),
    Delete,
}

fn to_topic_change(operation: &Operation) -> Option<(&str, TopicChange)> {
    match operation {
        Operation::Create { topic, partitions } => Some((topic, TopicChange::Create(*partitions))),
        Operation::Alter { topic, partitions } => Some((topic, TopicChange::Alter(*partitions))),
        Operation::Delete { topic } => Some((topic, TopicChange::Delete)),
        Operation::Reset { .. } | Operation::Membership { .. } => None,
    }
}

/// The possible states of a topic.
struct TopicState {
    /// Whether the topic may exist; `may_be_absent` may be true at the same time.
    may_be_present: bool,
    may_be_absent: bool,
    /// Pending requests by client id, each with the value of `response_count` when it was made.
    pending: BTreeMap<u32, (TopicChange, u64)>,
    /// Numbers of creations and deletions that may still take effect: pending, or with an unknown outcome.
    pending_creations: u64,
    pending_deletions: u64,
    response_count: u64,
    /// Lower bound on the topic's number of partitions, if it exists.
    partitions_min: u32,
    /// All partition counts that were requested.
    requested_partitions: BTreeSet<u32>,
}

impl Default for TopicState {
    fn default() -> Self {
        Self {
            may_be_present: false,
            may_be_absent: true,
            pending: BTreeMap::new(),
            pending_creations: 0,
            pending_deletions: 0,
            response_count: 0,
            partitions_min: 0,
            requested_partitions: BTreeSet::new(),
        }
    }
}

impl TopicState {
    /// Processes an admin event; returns the kind of anomaly, if any.
    fn handle_event(&mut self, process: u32, change: TopicChange, kind: &EventKind) -> Option<&'static str> {
        match kind {
            EventKind::Admin { .. } => self.record_request(process, change),
            EventKind::AdminOk { .. } => return self.record_success(process, change),
            EventKind::AdminFail { reason, .. } => return self.record_rejection(process, *reason),
            _ => self.record_unknown_outcome(process, change),
        }
        None
    }

    fn record_request(&mut self, process: u32, change: TopicChange) {
        if let TopicChange::Create(partitions) | TopicChange::Alter(partitions) = change {
            self.requested_partitions.insert(partitions);
        }
        if let Some((previous, _)) = self.pending.insert(process, (change, self.response_count)) {
            self.adjust_pending_count(previous, |count| count - 1);
        }
        self.adjust_pending_count(change, |count| count + 1);
        self.allow_for_pending_changes();
    }

    /// Applies `adjust` to the count of creations or of deletions that may still take effect, whichever `change` is.
    fn adjust_pending_count(&mut self, change: TopicChange, adjust: impl FnOnce(u64) -> u64) {
        match change {
            TopicChange::Create(_) => self.pending_creations = adjust(self.pending_creations),
            TopicChange::Delete => self.pending_deletions = adjust(self.pending_deletions),
            // An alteration does not change whether the topic exists.
            TopicChange::Alter(_) => {}
        }
    }

    /// Marks the topic as possibly present if a creation may still take effect, and as possibly absent if a deletion
    /// may.
    fn allow_for_pending_changes(&mut self) {
        self.may_be_present |= self.may_be_absent && self.pending_creations > 0;
        self.may_be_absent |= self.may_be_present && self.pending_deletions > 0;
    }

    /// Removes the pending request of client `process`; returns whether no other request completed since this one
    /// was made.
    fn remove_pending(&mut self, process: u32) -> bool {
        let Some((change, since)) = self.pending.remove(&process) else { return false };
        self.adjust_pending_count(change, |count| count - 1);
        self.response_count += 1;
        since + 1 == self.response_count
    }

    /// Records that the topic existed, or did not, at some moment since client `process` made its request;
    /// returns the kind of anomaly, if any.
    fn observe_existence(&mut self, process: u32, exists: bool) -> Option<&'static str> {
        let was_exclusive = self.remove_pending(process);
        let violation = match exists {
            true if !self.may_be_present => Some("topic came back"),
            false if !self.may_be_absent => Some("topic lost"),
            _ => None,
        };
        (self.may_be_present, self.may_be_absent) = (exists || !was_exclusive, !exists || !was_exclusive);
        self.allow_for_pending_changes();
        violation.filter(|_| was_exclusive)
    }

    fn record_success(&mut self, process: u32, change: TopicChange) -> Option<&'static str> {
        match change {
            TopicChange::Create(partitions) => {
                let already_existed = !self.may_be_absent;
                self.partitions_min = partitions;
                self.observe_existence(process, true).or(already_existed.then_some("topic made twice"))
            }
            TopicChange::Alter(partitions) => {
                self.partitions_min = self.partitions_min.max(partitions);
                self.observe_existence(process, true)
            }
            TopicChange::Delete => self.observe_existence(process, false),
        }
    }

    fn record_rejection(&mut self, process: u32, reason: FailureReason) -> Option<&'static str> {
        match reason {
            FailureReason::AlreadyExists => self.observe_existence(process, true),
            FailureReason::NotFound => self.observe_existence(process, false),
            FailureReason::NotSent => {
                self.remove_pending(process);
                None
            }
        }
    }

    fn record_unknown_outcome(&mut self, process: u32, change: TopicChange) {
        self.remove_pending(process);
        self.adjust_pending_count(change, |count| count + 1);
    }

    /// Checks the topic's partition count in the run's last topic listing (`None`: not listed); returns the kind of
    /// anomaly, if any.
    fn check_final_listing(&self, partitions: Option<u32>) -> Option<&'static str> {
        match partitions {
            None if !self.may_be_absent => Some("topic lost"),
            Some(_) if !self.may_be_present => Some("topic came back"),
            Some(partitions)
                if partitions < self.partitions_min || !self.requested_partitions.contains(&partitions) =>
            {
                Some("partitions differ")
            }
            _ => None,
        }
    }
}

fn topic_anomaly(kind: &'static str, name: &str, event: &Event) -> Anomaly {
    let json = serde_json::to_string(&event.kind).unwrap_or_default();
    anomaly(kind, 0, format!("{name} at {} µs: {json}", event.at))
}
