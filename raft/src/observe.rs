//! Internal events of a node that no client sees, emitted on one `tracing` target for checkers.
//!
//! A simulation always subscribes; on a real node `RUST_LOG=highwater::observe=trace` does. Without a subscriber each
//! call costs one relaxed load; costly values are computed only if [`is_on`]. Fields are numbers, booleans and short
//! texts; `fact` names the kind. The subscriber identifies the node by the current task.

use crate::{GroupId, ReplicaId, log::LogId};
use std::{collections::BTreeSet, ops::Range};

/// The `tracing` target of the events that this module emits.
pub const TARGET: &str = "highwater::observe";

/// Whether a subscriber listens to the events of this module.
#[inline]
pub fn is_on() -> bool {
    tracing::enabled!(target: TARGET, tracing::Level::TRACE)
}

/// Reports a coverage point: the code reached the state `what`, which a batch of simulation runs must reach to be
/// meaningful.
#[inline]
pub fn reached(what: &'static str) {
    tracing::trace!(target: TARGET, fact = "reached", what);
}

/// Reports that a replica became the leader of a term.
#[inline]
pub(crate) fn leader_elected(group: GroupId, replica: ReplicaId, term: u64) {
    tracing::trace!(target: TARGET, fact = "leads", group = group.0, replica = replica.0, term);
}

/// Reports that a replica's entries below index `end` are on disk.
#[inline]
pub(crate) fn entries_flushed(group: GroupId, replica: ReplicaId, end: u64) {
    tracing::trace!(target: TARGET, fact = "kept", group = group.0, replica = replica.0, end);
}

/// Reports that a replica truncates its log from index `end` on.
#[inline]
pub(crate) fn log_truncated(group: GroupId, replica: ReplicaId, end: u64) {
    tracing::trace!(target: TARGET, fact = "cut", group = group.0, replica = replica.0, end);
}

/// Reports a Raft group's voters as of a committed entry: `1,2,3`, or during a change `1,2,3 1,2,4`.
pub(crate) fn voters_committed(
    group: GroupId,
    index: u64,
    sets: impl Iterator<Item = impl Iterator<Item = ReplicaId>>,
) {
    tracing::trace!(target: TARGET, fact = "voters", group = group.0, index, sets = format_voter_sets(sets));
}

/// Reports that a replica appended a blank entry (no `sets`) or a membership entry, or installed a checkpoint.
pub(crate) fn raft_entry_appended(group: GroupId, replica: ReplicaId, id: LogId, sets: &[BTreeSet<ReplicaId>]) {
    let sets = sets.iter().map(|set| set.iter().copied());
    tracing::trace!(
        target: TARGET,
        fact = "appended",
        group = group.0,
        replica = replica.0,
        term = id.term,
        index = id.index,
        sets = format_voter_sets(sets)
    );
}

fn format_voter_sets(sets: impl Iterator<Item = impl Iterator<Item = ReplicaId>>) -> String {
    let set = |voters: &mut dyn Iterator<Item = ReplicaId>| {
        voters.map(|replica| replica.0.to_string()).collect::<Vec<_>>().join(",")
    };
    sets.map(|mut voters| set(&mut voters)).collect::<Vec<_>>().join(" ")
}

/// Reports that a node begins to delete a replica's files.
#[inline]
pub(crate) fn replica_deleted(group: GroupId, replica: ReplicaId) {
    tracing::trace!(target: TARGET, fact = "deleted", group = group.0, replica = replica.0);
}

/// Reports a replica's start: its log ends before index `end`, and its state machine has applied the entries below
/// `state`.
#[inline]
pub(crate) fn replica_opened(group: GroupId, replica: ReplicaId, end: u64, state: u64) {
    tracing::trace!(target: TARGET, fact = "opened", group = group.0, replica = replica.0, end, state);
}

/// Reports that a node considers a replica's files damaged.
#[inline]
pub(crate) fn replica_faulty(group: GroupId, replica: ReplicaId, why: &str) {
    tracing::trace!(target: TARGET, fact = "faulty", group = group.0, replica = replica.0, why);
}

/// Reports that a node has found damaged entries.
#[inline]
pub(crate) fn entries_damaged(group: GroupId, entries: &Range<u64>, reason: &str) {
    let Range { start: first, end } = *entries;
    tracing::trace!(target: TARGET, fact = "entries_damaged", group = group.0, first, end, reason);
}

/// Reports that a node has found no intact copy of damaged entries on any replica.
#[inline]
pub(crate) fn entries_lost(group: GroupId, entries: &Range<u64>) {
    let Range { start: first, end } = *entries;
    tracing::trace!(target: TARGET, fact = "entries_lost", group = group.0, first, end);
}

/// Reports that a node closes a failed replica, and reopens it after `delay`.
#[inline]
pub fn replica_failed(group: GroupId, delay: std::time::Duration) {
    let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
    tracing::trace!(target: TARGET, fact = "failed", group = group.0, delay_ms);
}

/// A digest of bytes (FNV-1a), for comparing replicas.
pub fn digest<'b>(parts: impl IntoIterator<Item = &'b [u8]>) -> u64 {
    parts
        .into_iter()
        .flatten()
        .fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3))
}
