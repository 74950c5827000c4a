//! Liveness checks: finds operations that stall although they could make progress.
//!
//! Availability is derived from [`EventKind::Reachability`] and from the nodes' reports on their replicas. A partition
//! can take records while the same majority of its voters is up and connected; a client can progress while it reaches
//! all of those. A wait counts from when the last of these conditions became true. If no voters were reported, all
//! nodes are needed.
//!
//! A process is a client, identified by its id in the history. Times are microseconds since the start of the run.

use super::{Anomaly, anomaly, group_place};
use crate::chaos::history::{Event, Fact, Partition, Value, What};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Longest wait of a reader for a record that is already acknowledged.
const READ_US: u64 = 5_000_000;
/// Longest wait of a consumer group, whose members join and leave, for a record that is already acknowledged.
const GROUP_US: u64 = 30_000_000;
/// Longest time without an acknowledgement while a producer's records wait for one.
const WRITE_US: u64 = 10_000_000;
/// Longest wait of a record for its acknowledgement while no fault is active and the partition acknowledges other
/// producers' records.
const BEHIND_US: u64 = 2_000_000;
/// Time by which a record's outcome (acknowledgement or failure) may come later than its producer's delivery timeout.
const OUTCOME_US: u64 = 1_000_000;
/// Failures of sends that are at most this far apart count as those of one batch, whose timeout runs from its first
/// record.
const TOGETHER_US: u64 = 10_000;
/// Time after a fault during which sends may fail.
const FAULT_US: u64 = 5_000_000;
/// Time after a leader change during which sends may fail.
const LEADER_US: u64 = 1_500_000;
/// Number of elections of one Raft group within [`ELECTION_CHURN_WINDOW_US`] that is an anomaly when there is no fault.
const ELECTIONS: usize = 4;
const RESTLESS_US: u64 = 10_000_000;

pub(super) fn check(events: &[Event], found: &mut Vec<Anomaly>) {
    if !events.iter().any(|event| matches!(event.what, What::Reach { .. })) {
        return;
    }

    let mut ages = Ages::default();
    for event in events {
        ages.take(event, found);
    }
    ages.judge(events.last().map_or(0, |event| event.at), found);
}

/// State of the liveness check: reachability, voters, and waiting clients.
#[derive(Default)]
struct Ages {
    reach: Reach,
    votes: Votes,
    /// Cached results of `available_since`, by process and partition; cleared when reachability or voters change.
    known: BTreeMap<(u32, Partition), Option<u64>>,
    /// Whether retention may delete records during the run.
    retention: bool,
    /// Per process, in microseconds: a producer's delivery timeout, or the time by which a reader may exceed
    /// `READ_WAIT_MAX_US`.
    patience: BTreeMap<u32, u64>,
    producers: BTreeMap<(u32, Partition), Producer>,
    readers: BTreeMap<(u32, Partition), Reader>,
    /// Per partition, each new highest acknowledged offset with the time of its acknowledgement.
    acked: BTreeMap<Partition, Vec<(u64, u64)>>,
    /// Times of the latest elections of each Raft group.
    led: BTreeMap<u64, VecDeque<u64>>,
}

#[derive(Default)]
struct Producer {
    /// Records that have neither been acknowledged nor failed yet, each with the time of its send.
    open: BTreeMap<Value, u64>,
    /// Time of the producer's last acknowledgement.
    last: u64,
    /// Time of the last failure, and the send time of the oldest record that failed with it.
    failed: (u64, u64),
}

struct Reader {
    /// The next offset that the reader should receive, once known.
    next: Option<u64>,
    /// Time of the reader's last delivery, or of its start.
    last: u64,
}

/// Returns the pseudo process id that stands for all readers of a consumer group.
fn of_group(group: u32) -> u32 {
    u32::MAX - group
}

fn is_group(process: u32) -> bool {
    process > u32::MAX / 2
}

impl Ages {
    fn take(&mut self, event: &Event, found: &mut Vec<Anomaly>) {
        let now = event.at;
        let process = event.process;
        match &event.what {
            What::Reach { well, apart, parted, deaf } => {
                self.judge(now, found);
                self.reach.change(now, [well, parted, deaf], apart);
                self.known.clear();
            }
            What::Wiped => {
                self.votes.opened.retain(|_, (place, _)| place.node != process);
                self.known.clear();
            }
            What::Groups { groups } => self.votes.groups.clone_from(groups),
            What::Topic { retention } => self.retention = *retention,
            // Records that retention removes before a consumer group reaches them are never delivered.
            What::Joined { group } if !self.retention => {
                for partition in (0..).take(self.votes.groups.len()) {
                    let whose = (of_group(*group), partition);
                    self.readers.entry(whose).or_insert(Reader { next: Some(0), last: now });
                }
            }
            What::Patience { ms } => drop(self.patience.insert(process, ms * 1_000)),
            // Requested elections do not count towards "leaders restless"; the latest election still excuses failed
            // sends.
            What::Transfer { .. } => {
                self.led.values_mut().for_each(|led| drop(led.drain(..led.len().saturating_sub(1))))
            }
            What::Send { partition, value } if self.patience.contains_key(&process) => {
                self.producers.entry((process, *partition)).or_default().open.insert(*value, now);
            }
            What::SendOk { partition, value, offset, .. } => {
                self.ended(now, (process, *partition), *value, true, found);
                let acked = self.acked.entry(*partition).or_default();
                if acked.last().is_none_or(|(last, _)| last < offset) {
                    acked.push((*offset, now));
                }
            }
            What::SendFail { partition, value } | What::SendInfo { partition, value } => {
                self.ended(now, (process, *partition), *value, false, found);
            }
            What::Seek { partition } => {
                self.readers.insert((process, *partition), Reader { next: None, last: now });
            }
            What::Poll { partition, records, assigned: true } => {
                if let Some((last, _)) = records.last() {
                    self.given(now, (process, *partition), *last, found);
                }
            }
            What::OutOfRange { partition, .. } => drop(self.readers.remove(&(process, *partition))),
            What::Rests => {
                self.judge_readers(now, found);
                self.readers.retain(|(of, _), _| *of != process);
            }
            What::Given { group, partition, offset, .. } => {
                self.given(now, (of_group(*group), *partition), *offset, found);
            }
            What::Saw { life, fact } => self.hear(now, process, *life, fact, found),
            _ => {}
        }
    }

    fn hear(&mut self, now: u64, node: u32, life: u64, fact: &Fact, found: &mut Vec<Anomaly>) {
        match fact {
            Fact::Leads { group, .. } => self.elected(now, *group, found),
            Fact::Opened { group, .. } | Fact::Voters { group, .. } | Fact::Faulty { group, .. } => {
                if self.votes.groups.contains(group) {
                    self.judge(now, found);
                    self.known.clear();
                }
                self.votes.hear(now, node, life, fact);
            }
            _ => {}
        }
    }

    /// Records an election, and reports frequent ones that no fault explains.
    fn elected(&mut self, now: u64, group: u64, found: &mut Vec<Anomaly>) {
        let calm = self.reach.calm();
        let led = self.led.entry(group).or_default();
        led.push_back(now);
        if led.len() > ELECTIONS {
            led.pop_front();
        }

        let first = led.front().copied().unwrap_or(now);
        if led.len() == ELECTIONS && now - first <= RESTLESS_US && calm.is_some_and(|calm| calm + FAULT_US <= first) {
            let text = format!(
                "Raft group {group} had {ELECTIONS} elections within {} while no fault was active",
                secs(now - first)
            );
            found.push(anomaly("leaders restless", group_place(group), text));
            led.clear();
        }
    }

    /// Records the outcome of a send, and reports it if it is late or an unexplained failure.
    fn ended(&mut self, now: u64, whose: (u32, Partition), value: Value, ok: bool, found: &mut Vec<Anomaly>) {
        self.judge_producer(now, whose, found);

        let Some(producer) = self.producers.get_mut(&whose) else { return };
        let Some(sent) = producer.open.remove(&value) else { return };
        let from = sent.max(producer.last);

        if ok {
            producer.last = now;
        } else {
            let oldest = if now - producer.failed.0 <= TOGETHER_US { producer.failed.1.min(sent) } else { sent };
            producer.failed = (now, oldest);
        }

        let oldest = producer.failed.1;
        let (process, partition) = whose;
        let patience = self.patience.get(&process).copied().unwrap_or(u64::MAX);
        found.extend(late_outcome(now - sent, patience, process, partition));

        if ok && self.is_left_behind(partition, from, now) {
            let text = format!(
                "process {process} waited {} for an acknowledgement while other producers received theirs",
                secs(now - from)
            );
            found.push(anomaly("left behind", partition, text));
        }

        let led = self.votes.groups.get(partition as usize).and_then(|group| self.led.get(group)?.back().copied());
        let settled = (self.reach.changed + FAULT_US).max(led.unwrap_or(0) + LEADER_US);
        if !ok && settled <= oldest && self.since(whose).is_some() {
            let text = format!("process {process}: a send failed after {} while no fault was active", secs(now - sent));
            found.push(anomaly("failed for nothing", partition, text));
        }
    }

    /// Whether a producer that waited from `from` to `now` was starved: no fault was active, and other producers'
    /// records were acknowledged in each quarter of the wait's last [`STARVATION_MAX_US`].
    fn is_left_behind(&self, partition: Partition, from: u64, now: u64) -> bool {
        let acked = self.acked.get(&partition).map_or(&[][..], Vec::as_slice);
        let count = |quarters| acked.partition_point(|(_, at)| *at < now - quarters * BEHIND_US / 4);
        now - from > BEHIND_US
            && self.reach.calm().is_some_and(|calm| calm + FAULT_US <= from)
            && (0..4).all(|quarter| count(quarter) > count(quarter + 1))
    }

    /// Records that a reader received records up to offset `last_offset`.
    fn given(&mut self, now: u64, whose: (u32, Partition), last: u64, found: &mut Vec<Anomaly>) {
        self.judge_reader(now, whose, found);
        if let Some(reader) = self.readers.get_mut(&whose) {
            // Records may be redelivered to a consumer group, so its position only increases.
            let next = if is_group(whose.0) { reader.next.max(Some(last + 1)) } else { Some(last + 1) };
            *reader = Reader { next, last: now };
        }
    }

    /// Reports all producers and readers that have waited too long by `now`.
    fn judge(&mut self, now: u64, found: &mut Vec<Anomaly>) {
        for whose in self.producers.keys().copied().collect::<Vec<_>>() {
            self.judge_producer(now, whose, found);
        }
        self.judge_readers(now, found);
    }

    fn judge_readers(&mut self, now: u64, found: &mut Vec<Anomaly>) {
        for whose in self.readers.keys().copied().collect::<Vec<_>>() {
            self.judge_reader(now, whose, found);
        }
    }

    fn judge_producer(&mut self, now: u64, whose: (u32, Partition), found: &mut Vec<Anomaly>) {
        let (process, partition) = whose;
        let Some(producer) = self.producers.get(&whose) else { return };
        let Some(sent) = producer.open.values().next().copied() else { return };
        let waits = producer.open.len();
        let from = sent.max(producer.last);

        if now - from <= WRITE_US {
            return;
        }

        let patience = self.patience.get(&process).copied().unwrap_or(u64::MAX);
        let late = late_outcome(now - sent, patience, process, partition);
        let gap = self.since(whose).map(|since| now.saturating_sub(since.max(from))).filter(|gap| *gap > WRITE_US);
        let gap = gap.map(|gap| {
            let text = format!("process {process}: {waits} records waited {} for an acknowledgement", secs(gap));
            anomaly("write gap", partition, text)
        });

        if late.is_none() && gap.is_none() {
            return;
        }

        found.extend(late.into_iter().chain(gap));
        // Restart the wait, so that it is reported once.
        if let Some(producer) = self.producers.get_mut(&whose) {
            producer.last = now;
        }
    }

    fn judge_reader(&mut self, now: u64, whose: (u32, Partition), found: &mut Vec<Anomaly>) {
        let (process, partition) = whose;
        let Some(Reader { next, last }) = self.readers.get(&whose) else { return };

        let most = if is_group(process) { GROUP_US } else { READ_US };
        let most = most + self.patience.get(&process).copied().unwrap_or(0);
        if now - last <= most {
            return;
        }

        let next = *next;
        let last = *last;
        let Some(since) = self.since(whose) else { return };

        let acked = self.acked.get(&partition).map_or(&[][..], Vec::as_slice);
        let first = match next {
            Some(next) => acked.partition_point(|(offset, _)| *offset < next),
            // The reader's start offset is unknown: it may lie past everything that was acknowledged by then.
            None => acked.partition_point(|(_, at)| *at < since.max(last) + most),
        };
        let Some((offset, at)) = acked.get(first) else { return };

        let waited = now.saturating_sub(since.max(last).max(*at));
        if waited <= most {
            return;
        }

        let who = if is_group(process) {
            format!("consumer group {}", u32::MAX - process)
        } else {
            format!("process {process}")
        };
        let text = format!("{who} had not received offset {offset} {} after its acknowledgement", secs(waited));
        found.push(anomaly("read late", partition, text));
        if let Some(reader) = self.readers.get_mut(&whose) {
            reader.last = now;
        }
    }

    /// Returns since when a process has been able to progress in a partition.
    fn since(&mut self, whose: (u32, Partition)) -> Option<u64> {
        if let Some(known) = self.known.get(&whose) {
            return *known;
        }

        let (process, partition) = whose;
        let since = match is_group(process) {
            // A consumer group depends on many members and on a coordinator elsewhere, so it must progress only while
            // there is no fault.
            true => self.reach.calm(),
            false => self.reach.hears(process).and_then(|hears| {
                let (sets, places) = self.votes.of(partition).unwrap_or_else(|| self.reach.of_all());
                Some(hears.max(self.reach.majority(&sets, &places)?))
            }),
        };

        self.known.insert(whose, since);
        since
    }
}

/// Returns an anomaly if a record's `age` exceeds its producer's delivery `timeout` by more than `OUTCOME_GRACE_US`.
fn late_outcome(age: u64, patience: u64, process: u32, partition: Partition) -> Option<Anomaly> {
    let is_late = age > patience.saturating_add(OUTCOME_US);
    let text =
        || format!("process {process}: a send with a timeout of {} had no outcome for {}", secs(patience), secs(age));
    is_late.then(|| anomaly("outcome late", partition, text()))
}

fn secs(us: u64) -> String {
    format!("{}.{} s", us / 1_000_000, us / 100_000 % 10)
}

/// Health and reachability of nodes and clients, with the time since which each has been healthy.
#[derive(Default)]
struct Reach {
    begun: Option<u64>,
    /// All nodes that were ever healthy.
    all: BTreeSet<u32>,
    well: BTreeMap<u32, u64>,
    apart: BTreeSet<(u32, u32)>,
    parted: BTreeSet<u32>,
    deaf: BTreeSet<u32>,
    /// Times at which the link from one node to another was restored.
    joined: BTreeMap<(u32, u32), u64>,
    unparted: BTreeMap<u32, u64>,
    heard: BTreeMap<u32, u64>,
    changed: u64,
}

impl Reach {
    fn change(&mut self, now: u64, sets: [&BTreeSet<u32>; 3], apart: &BTreeSet<(u32, u32)>) {
        let [well, parted, deaf] = sets;
        self.begun.get_or_insert(now);
        self.changed = now;

        self.all.extend(well);
        self.well.retain(|node, _| well.contains(node));
        for node in well {
            self.well.entry(*node).or_insert(now);
        }

        self.joined.extend(self.apart.difference(apart).map(|way| (*way, now)));
        self.unparted.extend(self.parted.difference(parted).map(|node| (*node, now)));
        self.heard.extend(self.deaf.difference(deaf).map(|process| (*process, now)));
        (self.apart, self.parted, self.deaf) = (apart.clone(), parted.clone(), deaf.clone());
    }

    /// Returns since when no fault has been active.
    fn calm(&self) -> Option<u64> {
        let is_calm = self.apart.is_empty() && self.parted.is_empty() && self.deaf.is_empty();
        (is_calm && self.well.len() == self.all.len()).then_some(self.changed)
    }

    /// Returns since when a client has been able to reach nodes.
    fn hears(&self, process: u32) -> Option<u64> {
        let heard = self.heard.get(&process).copied().or(self.begun);
        heard.filter(|_| !self.deaf.contains(&process))
    }

    /// Returns since when a node has been healthy and reachable by clients.
    fn node(&self, node: u32) -> Option<u64> {
        let well = self.well.get(&node).copied().filter(|_| !self.parted.contains(&node))?;
        Some(well.max(self.unparted.get(&node).copied().unwrap_or(0)))
    }

    /// Returns since when two nodes have been connected both ways.
    fn pair(&self, a: u32, b: u32) -> Option<u64> {
        let way = |way| (!self.apart.contains(&way)).then(|| self.joined.get(&way).copied().unwrap_or(0));
        Some(way((a, b))?.max(way((b, a))?))
    }

    /// Returns voter sets that require all nodes, for when no voters were reported.
    fn of_all(&self) -> (Vec<BTreeSet<u64>>, Vec<Place>) {
        let place = |node: &u32| Place { replica: u64::from(*node), node: *node, since: 0 };
        (self.all.iter().map(|node| [u64::from(*node)].into()).collect(), self.all.iter().map(place).collect())
    }

    /// Returns the earliest time since which a majority of each set has been up and connected.
    fn majority(&self, sets: &[BTreeSet<u64>], places: &[Place]) -> Option<u64> {
        let up = places.iter().filter_map(|place| Some((place, self.node(place.node)?.max(place.since))));
        let up: Vec<_> = up.take(8).collect();

        let since = |some: u32| {
            let some: Vec<_> = up.iter().enumerate().filter(|(n, _)| some >> n & 1 == 1).map(|(_, one)| *one).collect();
            let has = |replica: &&u64| some.iter().any(|(place, _)| place.replica == **replica);
            if !sets.iter().all(|set| 2 * set.iter().filter(has).count() > set.len()) {
                return None;
            }

            let mut since = some.iter().map(|(_, since)| *since).max()?;
            for (n, (a, _)) in some.iter().enumerate() {
                for (b, _) in &some[..n] {
                    since = since.max(self.pair(a.node, b.node)?);
                }
            }
            Some(since)
        };

        (1..1u32 << up.len()).filter_map(since).min()
    }
}

/// An open replica, with its node and the time since which it counts towards a majority.
#[derive(Clone, Copy)]
struct Place {
    replica: u64,
    node: u32,
    since: u64,
}

/// The voters of each partition, and their nodes.
#[derive(Default)]
struct Votes {
    groups: Vec<u64>,
    /// Per Raft group, the log index and voter sets (two during a membership change) of the newest membership entry.
    voters: BTreeMap<u64, (u64, Vec<BTreeSet<u64>>)>,
    opened: BTreeMap<(u64, u64), (Place, u64)>,
    /// Per node, the latest incarnation that opened a replica.
    lives: BTreeMap<u32, u64>,
}

impl Votes {
    fn hear(&mut self, now: u64, node: u32, life: u64, fact: &Fact) {
        match fact {
            Fact::Opened { group, replica, .. } => {
                self.lives.insert(node, life);
                self.opened.insert((*group, *replica), (Place { replica: *replica, node, since: now }, life));
            }
            Fact::Faulty { group, replica, .. } => drop(self.opened.remove(&(*group, *replica))),
            Fact::Voters { group, index, sets } if self.voters.get(group).is_none_or(|(newest, _)| newest < index) => {
                let set = |set: &str| set.split(',').filter_map(|replica| replica.parse().ok()).collect();
                let before = self.voters.insert(*group, (*index, sets.split(' ').map(set).collect()));

                // A learner was open earlier, but counts towards a majority only from now on.
                let before = before.map(|(_, sets)| sets).unwrap_or_default();
                for (_, (place, _)) in self.opened.range_mut((*group, 0)..=(*group, u64::MAX)) {
                    if before.iter().any(|set| !set.contains(&place.replica)) {
                        place.since = now;
                    }
                }
            }
            _ => {}
        }
    }

    /// Returns the voter sets of a partition, and those of its voters that are open.
    fn of(&self, partition: Partition) -> Option<(Vec<BTreeSet<u64>>, Vec<Place>)> {
        let group = self.groups.get(partition as usize)?;
        let (_, sets) = self.voters.get(group)?;
        let voters: BTreeSet<u64> = sets.iter().flatten().copied().collect();
        let open = voters.iter().filter_map(|replica| self.opened.get(&(*group, *replica)));
        let open = open.filter(|(place, life)| self.lives.get(&place.node) == Some(life));
        Some((sets.clone(), open.map(|(place, _)| *place).collect()))
    }
}
