//! Checks that topics exist from their creation to their deletion, and at no other time.
//!
//! The check tracks the possible states of each topic: present, absent, or both. A response leaves one state, or both
//! if another request was concurrent; a pending request may take effect at any later time. Clients retry when a
//! response is lost, so a creation that is rejected because the topic exists, or a deletion rejected because it does
//! not, may itself have made the change. Such a rejection shows only the current state.

use super::{Anomaly, anomaly};
use crate::chaos::history::{Because, Event, Operation, What};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(events: &[Event], found: &mut Vec<Anomaly>) {
    let mut topics: BTreeMap<&str, Topic> = BTreeMap::new();
    for event in events {
        match &event.what {
            What::Admin { operation }
            | What::AdminOk { operation }
            | What::AdminFail { operation, .. }
            | What::AdminInfo { operation } => {
                let Some((name, wish)) = wish(operation) else { continue };
                let kind = topics.entry(name).or_default().take(event.process, wish, &event.what);
                found.extend(kind.map(|kind| tell(kind, name, event)));
            }
            What::Topics { topics: named, last } => {
                for name in named.keys().filter(|name| !topics.contains_key(name.as_str())) {
                    found.push(anomaly("topic of nobody", 0, format!("{name} exists at {} µs", event.at)));
                }
                if *last {
                    for (name, topic) in &topics {
                        let kind = topic.listed(named.get(*name).copied());
                        found.extend(kind.map(|kind| tell(kind, name, event)));
                    }
                }
            }
            _ => {}
        }
    }
}

/// A requested change to a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wish {
    /// Create the topic with this many partitions.
    Create(u32),
    /// Grow the topic to at least this many partitions.
    Alter(u32),
    Delete,
}

fn wish(operation: &Operation) -> Option<(&str, Wish)> {
    match operation {
        Operation::Create { topic, partitions } => Some((topic, Wish::Create(*partitions))),
        Operation::Alter { topic, partitions } => Some((topic, Wish::Alter(*partitions))),
        Operation::Delete { topic } => Some((topic, Wish::Delete)),
        Operation::Reset { .. } => None,
    }
}

/// The possible states of a topic.
struct Topic {
    /// Whether the topic may exist; `may_be_absent` may be true at the same time.
    present: bool,
    absent: bool,
    /// Pending requests by client id, each with the value of `response_count` when it was made.
    open: BTreeMap<u32, (Wish, u64)>,
    /// Numbers of creations and deletions that may still take effect: pending, or with an unknown outcome.
    creations: u64,
    deletions: u64,
    answers: u64,
    /// Lower bound on the topic's number of partitions, if it exists.
    least: u32,
    /// All partition counts that were requested.
    asked: BTreeSet<u32>,
}

impl Default for Topic {
    fn default() -> Self {
        Self {
            present: false,
            absent: true,
            open: BTreeMap::new(),
            creations: 0,
            deletions: 0,
            answers: 0,
            least: 0,
            asked: BTreeSet::new(),
        }
    }
}

impl Topic {
    /// Processes an admin event; returns the kind of anomaly, if any.
    fn take(&mut self, process: u32, wish: Wish, what: &What) -> Option<&'static str> {
        match what {
            What::Admin { .. } => self.asked(process, wish),
            What::AdminOk { .. } => return self.done(process, wish),
            What::AdminFail { because, .. } => return self.refused(process, *because),
            _ => self.unknown(process, wish),
        }
        None
    }

    fn asked(&mut self, process: u32, wish: Wish) {
        if let Wish::Create(partitions) | Wish::Alter(partitions) = wish {
            self.asked.insert(partitions);
        }
        if let Some((before, _)) = self.open.insert(process, (wish, self.answers)) {
            self.count(before, |wishes| wishes - 1);
        }
        self.count(wish, |wishes| wishes + 1);
        self.may();
    }

    /// Applies `adjust` to the count of creations or of deletions that may still take effect, whichever `change` is.
    fn count(&mut self, wish: Wish, adjust: impl FnOnce(u64) -> u64) {
        match wish {
            Wish::Create(_) => self.creations = adjust(self.creations),
            Wish::Delete => self.deletions = adjust(self.deletions),
            // An alteration does not change whether the topic exists.
            Wish::Alter(_) => {}
        }
    }

    /// Marks the topic as possibly present if a creation may still take effect, and as possibly absent if a deletion
    /// may.
    fn may(&mut self) {
        self.present |= self.absent && self.creations > 0;
        self.absent |= self.present && self.deletions > 0;
    }

    /// Removes the pending request of client `process`; returns whether no other request completed since this one
    /// was made.
    fn answered(&mut self, process: u32) -> bool {
        let Some((wish, since)) = self.open.remove(&process) else { return false };
        self.count(wish, |wishes| wishes - 1);
        self.answers += 1;
        since + 1 == self.answers
    }

    /// Records that the topic existed, or did not, at some moment since client `process` made its request;
    /// returns the kind of anomaly, if any.
    fn is(&mut self, process: u32, there: bool) -> Option<&'static str> {
        let alone = self.answered(process);
        let wrong = match there {
            true if !self.present => Some("topic came back"),
            false if !self.absent => Some("topic lost"),
            _ => None,
        };
        (self.present, self.absent) = (there || !alone, !there || !alone);
        self.may();
        wrong.filter(|_| alone)
    }

    fn done(&mut self, process: u32, wish: Wish) -> Option<&'static str> {
        match wish {
            Wish::Create(partitions) => {
                let twice = !self.absent;
                self.least = partitions;
                self.is(process, true).or(twice.then_some("topic made twice"))
            }
            Wish::Alter(partitions) => {
                self.least = self.least.max(partitions);
                self.is(process, true)
            }
            Wish::Delete => self.is(process, false),
        }
    }

    fn refused(&mut self, process: u32, because: Because) -> Option<&'static str> {
        match because {
            Because::Exists => self.is(process, true),
            Because::Unknown => self.is(process, false),
            Because::NotSent => {
                self.answered(process);
                None
            }
        }
    }

    fn unknown(&mut self, process: u32, wish: Wish) {
        self.answered(process);
        self.count(wish, |wishes| wishes + 1);
    }

    /// Checks the topic's partition count in the run's last topic listing (`None`: not listed); returns the kind of
    /// anomaly, if any.
    fn listed(&self, partitions: Option<u32>) -> Option<&'static str> {
        match partitions {
            None if !self.absent => Some("topic lost"),
            Some(_) if !self.present => Some("topic came back"),
            Some(partitions) if partitions < self.least || !self.asked.contains(&partitions) => {
                Some("partitions differ")
            }
            _ => None,
        }
    }
}

fn tell(kind: &'static str, name: &str, event: &Event) -> Anomaly {
    let said = serde_json::to_string(&event.what).unwrap_or_default();
    anomaly(kind, 0, format!("{name} at {} µs: {said}", event.at))
}
