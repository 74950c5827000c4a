//! Finds anomalies in a history, in linear passes over its events. Uses no product code, only what clients observed and
//! what nodes reported about themselves. Names follow Jepsen's Kafka workload where it has one.
//!
//! **Owns:** the [`history`] of a run, and the rules below. **May use:** no other crate of Highwater.
//!
//! A value is the unique number that a test record carries. The final read is the read of all partitions at the end of
//! a run, after healing (the end of all injected faults). An incarnation is one run of a node's process. A waiter is a
//! fetch that is parked until its partition reaches a threshold (an offset or a byte count); a turn is one round in
//! which a replica handles its pending messages.
//!
//! | family | anomaly | definition |
//! |---|---|---|
//! | `writes` | lost write | a value that was acknowledged, or read despite an unknown outcome, is missing at or below the last offset of the final read; or one that was acknowledged without an offset is missing |
//! | | unseen | a value was acknowledged above the last offset of the final read |
//! | | inconsistent offset | one offset holds two values, by acks, reads or the final read |
//! | | duplicate | one value at two offsets |
//! | | aborted read | a value that certainly was not appended was read |
//! | | gap | the final read misses an offset between two others |
//! | | value of nobody | a partition holds a value that no producer sent to it |
//! | | no final read | values were acknowledged in a partition that the final read left out |
//! | | damaged batch | a batch was served that fails verification |
//! | | trimmed without cause | an acknowledged or read value is below the final log start, although the topic has no retention |
//! | | epochs differ | an offset was delivered with two leader epochs, epochs decrease as offsets increase, or a record was acknowledged in an epoch before its own |
//! | | served late | after healing, a write or a change of a topic took more than 20 s |
//! | `order` | reordered | two values of one producer are stored in a different order than they were sent |
//! | | nonmonotonic send | a producer's later value was acknowledged at a lower offset |
//! | | internal poll skip, internal nonmonotonic poll | within one poll an assigned reader skipped records or went back; or a group member skipped acknowledged records or went back, and the later record was not marked as redelivered |
//! | | poll skip, nonmonotonic poll | an assigned reader skipped records or went back between two polls |
//! | | G0 | a value was acknowledged before a value at a lower offset was sent |
//! | | G1c | a value was read before a value at a lower offset was sent |
//! | `watermarks` | watermark regressed | a query returned less than an earlier response, acknowledgement or delivery had shown; or a replica's watermark went back within one incarnation |
//! | | log start regressed | a replica's log start went back within one incarnation |
//! | | false out-of-range | a consumer between the final log start and end received an out-of-range error |
//! | `retention` | trimmed too early | a log start moved past a record that is younger than the retention time, and clock skew does not explain it |
//! | `compaction` | latest value lost | a reader of the compacted topic, or a replica at the end, lacks the last acknowledged value of a key |
//! | | key came back | at the end a replica has a value for a key whose last write is an acknowledged tombstone |
//! | | tombstone missed | a reader that took less than `delete.retention.ms` received a value, and passed its tombstone's offset without receiving that |
//! | | offset changed | a record was found at another offset than it was acknowledged at |
//! | | not compacted, compacted replicas differ | at the end a replica has a superseded record or an expired tombstone; two replicas have different records |
//! | `replicas` | replicas differ | two replicas of a partition are not equal at the end |
//! | | entries differ | two replicas applied different entries at one index |
//! | | checkpoints differ | two replicas' states differ at one boundary |
//! | | two leaders | two replicas of a Raft group lead the same term |
//! | `quorums` | disjoint majorities | two replicas of a Raft group could be elected, each by the membership in its own log, without a common voter |
//! | | promoted too early | a replica became a voter although it lacked more than 64 of the entries that were committed before it was created |
//! | | voter deleted | an intact replica was deleted while it was a committed voter, or became one afterwards |
//! | `membership` | change unfinished | at the end a replica is still moving, a node is still being removed, a draining node leads, or the controller or a coordinator lacks voters |
//! | | change lost | at the end an accepted change has not taken effect, although no later request could override it |
//! | | replica not deleted | at the end a node stores a replica that is not assigned to it |
//! | | voters differ | at the end a Raft group's committed voters are not those in the metadata |
//! | `durability` | durable entries lost | a replica started with fewer entries than it had reported durable |
//! | | state ahead of its log | a replica started with a state that includes entries missing from its log |
//! | | stopped by itself | a node stopped, although its disk was healthy |
//! | `storage` | damaged by itself | a node found its files damaged, although no fault modified them since their last repair |
//! | | replica given up | a replica became faulty through damage that its peers could have repaired |
//! | | intact copy ignored | a node reported entries as lost, although another replica has them |
//! | | damage not repaired | at the end, after a scrub, an entry or a file on a node does not verify, or differs from another replica's |
//! | `groups` | group lost | a consumer group never received a record of the final read |
//! | | group unmarked | a consumer group received an offset twice and the later delivery was not marked as redelivered |
//! | | ownership overlaps | a member was assigned a partition that another member had not released |
//! | `subscriptions` | subscription missed | a group of Kafka's consumer protocol, a share group or a JMS subscription never received an acknowledged record |
//! | | settled then received | such a group received a record that it asked for after its commit or acknowledgement was confirmed |
//! | | delivery not counted, two owners | two deliveries of a record both had the count 1; two members owned one partition |
//! | `commits` | commit regressed | a consumer group's committed offset went back without a reset, in its coordinator's log or in responses, or fell below an acknowledged commit |
//! | | reset lost | after an acknowledged reset and before any commit, a query returned another committed offset |
//! | | reset of nobody | a coordinator's log has a reset that was never requested |
//! | `topics` | topic lost | a topic is missing although its creation was acknowledged and its deletion was never requested |
//! | | topic came back | a topic exists although its deletion was acknowledged and no later creation was requested |
//! | | topic made twice | a topic's creation was acknowledged while the topic existed |
//! | | topic of nobody | a topic exists that was never requested |
//! | | partitions differ | at the end a topic has fewer partitions than were acknowledged, or a number that was never requested |
//! | `wakeups` | woken late | a waiter was not woken in the virtual instant in which its threshold was reached; in real time: before its replica reported two more turns |
//! | `credit` | credit overdrawn | more was sent to a subscription than was granted |
//! | `queues` | key overlap, key reordered | a job was delivered while another job of its key was being processed, or after a later job of its key |
//! | | settled then delivered | a job was redelivered after it was acknowledged as done |
//! | | credit exceeded, released twice | a worker held more jobs than its credit; a scheduled job was released to its topic twice |
//! | | attempts lost | a job was delivered with fewer attempts or failures than its acknowledged failures imply |
//! | | repeat unmarked | two deliveries of a job were both not marked as redelivered |
//! | | repeated by planned move | a job that had not failed was delivered again, although leaders moved only by plan and no worker crashed |
//! | | charged without failure | a job was delivered with more failures than workers had reported, and no worker was lost while it ran only that job |
//! | | dead without cause | a job was dead-lettered, but was not rejected, did not use up its attempts, and no worker was lost while it ran only that job |
//! | | filter ignored, job skipped | a worker received a job that its filter does not match; a job left the queue although no worker received it |
//! | | job lost | an acknowledged job that was not cancelled is missing from the queue's topic |
//! | | job damaged, dead letter damaged | a job in the queue's topic, or its dead letter, differs from what was sent |
//! | | released early | a scheduled job was delivered before its due time, by more than any clock was ahead |
//! | | cancelled then released | a scheduled job arrived although its cancellation was confirmed |
//! | | dead-lettered twice, left in two ways, left in none or two ways | a job did not end exactly once, as done or as a dead letter; or the queue's own counts disagree with that |
//! | `transactions` | aborted read | a record of an aborted transaction was read |
//! | | lost write, duplicate | a record of a transaction whose commit was confirmed is missing; a record is stored twice |
//! | | torn transaction | some records of a transaction are visible at the end, and others are not |
//! | | input processed twice, input skipped | a consumer group that commits its offsets with its output has committed two outputs for a record, or none |
//! | | result without job done, job done without result | workers that settle jobs in the transaction of their results have committed two results for a job, or none |
//! | `liveness` | write gap | a producer's records waited over 10 s for an acknowledgement, while a majority of the partition's voters was up, connected and reachable |
//! | | left behind | a producer had no acknowledgement for 2 s while others kept receiving theirs, with no fault active |
//! | | outcome late | a record had no outcome a second after its producer's delivery timeout |
//! | | failed for nothing | a record failed, and neither a fault nor a change of leader came shortly before it was sent |
//! | | read late | a reader received nothing for 5 s, a consumer group for 30 s, while an acknowledged record was available to it |
//! | | leaders restless | a Raft group elected a leader four times within 10 s, with no fault active |
//! | `health` | problem not reported | a partition has had no quorum, or a voter has lacked a committed entry, for 10 s, and a node's status or metrics omit that twice in a row |
//! | | false health alarm | the cluster has been healthy for 20 s, and a node has reported a problem throughout the last 10 s |
//!
//! Where each operation touches one partition once, an order of offsets that contradicts real time is the only cycle
//! that can exist, and G0 and G1c are its two kinds. Write cycles between transactions are allowed, as in Kafka.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
#![forbid(unsafe_code)]

mod commits;
mod compaction;
mod credit;
mod durability;
mod groups;
mod health;
pub mod history;
mod index;
mod liveness;
mod lower_bounds;
mod membership;
mod order;
mod queues;
mod quorums;
mod replicas;
mod retention;
mod storage;
mod subscriptions;
#[cfg(test)]
mod tests;
mod topics;
mod transactions;
mod wakeups;
mod watermarks;
mod writes;

pub use membership::find_unfinished_changes;
pub use queues::count_done_jobs;
pub use transactions::count_committed_transactions;

use crate::history::{History, Partition};
use index::HistoryIndex;

/// A violation of a guarantee, found in a history, with the evidence for it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct Anomaly {
    /// The name of the broken rule, as in the table of this module.
    pub kind: &'static str,
    /// The number of the affected partition, or the id of the Raft group if no partition of the run's topic is
    /// concerned.
    pub partition: Partition,
    /// The evidence, as text.
    pub evidence: String,
}

/// The result of checking a history: counts of records, and the anomalies found.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Verdict {
    /// Number of values handed to producers.
    pub sent: u64,
    /// Number of values that were acknowledged.
    pub acked: u64,
    /// Number of sends that failed, or whose outcome is unknown.
    pub failed: u64,
    /// Number of values that were acknowledged 5 s or more after their send.
    pub late: u64,
    /// Number of values in the final read.
    pub read: u64,
    /// Number of deliveries to consumer groups that were marked as redelivered.
    pub redelivered: u64,
    /// The anomalies, by kind; the shortest evidence of each kind first.
    pub anomalies: Vec<Anomaly>,
}

impl Verdict {
    /// Whether there is no anomaly.
    pub fn is_clean(&self) -> bool {
        self.anomalies.is_empty()
    }

    /// Counts the anomalies of a kind.
    pub fn count(&self, kind: &str) -> usize {
        self.anomalies.iter().filter(|a| a.kind == kind).count()
    }

    /// Returns one line of text per kind of anomaly, with its count and its shortest evidence.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        let kinds = self.anomalies.chunk_by(|a, b| a.kind == b.kind);
        kinds.map(|group| {
            format!("{} x {} in partition {}: {}", group.len(), group[0].kind, group[0].partition, group[0].evidence)
        })
    }
}

/// Runs all checks on a history and returns the verdict.
pub fn check(history: &History) -> Verdict {
    let events = &history.events;
    let index = HistoryIndex::build(events);
    let mut anomalies = Vec::new();

    writes::check(events, &index, &mut anomalies);
    order::check(events, &index, &mut anomalies);
    watermarks::check(events, &index, &mut anomalies);
    retention::check(events, &index, &mut anomalies);
    compaction::check(events, &mut anomalies);
    subscriptions::check(events, &mut anomalies);
    replicas::check(events, &mut anomalies);
    quorums::check(events, &mut anomalies);
    membership::check(events, &mut anomalies);
    durability::check(events, &mut anomalies);
    storage::check(events, &mut anomalies);
    groups::check(events, &index, &mut anomalies);
    commits::check(events, &mut anomalies);
    topics::check(events, &mut anomalies);
    wakeups::check(events, &mut anomalies);
    credit::check(events, &mut anomalies);
    queues::check(events, &mut anomalies);
    transactions::check(events, &mut anomalies);
    liveness::check(events, &mut anomalies);
    health::check(events, &mut anomalies);

    anomalies.sort_by(|a: &Anomaly, b| (a.kind, a.evidence.len(), a).cmp(&(b.kind, b.evidence.len(), b)));
    anomalies.dedup();

    Verdict {
        sent: index.sent,
        acked: (index.acked.len() + index.acked_without_offset.len()) as u64,
        failed: index.sends_failed,
        late: index.sends_late,
        read: index.final_reads.values().map(|log| log.len() as u64).sum(),
        redelivered: index.redelivered,
        anomalies,
    }
}

fn anomaly(kind: &'static str, partition: Partition, evidence: String) -> Anomaly {
    Anomaly { kind, partition, evidence }
}

/// Converts a Raft group id for an anomaly's `partition` field.
fn raft_group_as_partition(group: u64) -> Partition {
    Partition::try_from(group).unwrap_or(Partition::MAX)
}
