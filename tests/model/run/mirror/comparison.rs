//! Compares a mirror with its source, which the model judges.

use super::{super::Run, Mirror, NAME};
use crate::{
    clients::native::convert::parse,
    run::observer::{Snapshot, unreadable},
    script::GROUPS,
    spec::{
        DAY, HOUR, SECOND,
        access::{Acl, Operation, Resource, User},
        settings::TIERING,
    },
};
use anyhow::{Result, bail, ensure};
use highwater::NodeId;
use highwater_protocol::{
    api::{MirrorState, MirroredPartition},
    types::encode,
};
use std::collections::{BTreeMap, BTreeSet};

/// The time in which a mirror catches up.
const CATCH_UP_MS: u64 = 20 * SECOND;
/// The time in which it copies the groups' offsets, once it has everything else. They wait for its recovery point.
const OFFSETS_MS: u64 = 8 * SECOND;
/// The interval at which it copies unchanged offsets again, whose group may have expired there.
const REFRESH_MS: u64 = 30 * SECOND;

/// The start of the facts that an open transaction holds back.
const PROGRESS: &str = "progress of ";

/// A line for each thing that a mirror copies.
pub(super) type Facts = BTreeSet<String>;

/// Fails unless a copy has exactly the facts of its source.
pub(super) fn compare(source: &Facts, copy: &Facts) -> Result<()> {
    let missing = Vec::from_iter(source.difference(copy));
    let added = Vec::from_iter(copy.difference(source));
    let [missing_text, added_text] = [&missing, &added].map(|facts| format!("{facts:?}"));
    ensure!(missing.is_empty() && added.is_empty(), "the mirror lacks {missing_text:.900}, and adds {added_text:.900}");
    Ok(())
}

impl Run {
    /// Waits until the mirror equals its source and reports no problem. Returns the groups' offsets.
    ///
    /// While a transaction is open, the mirror need not have the source's progress, and no offsets are returned.
    pub(super) async fn catch_up(&mut self) -> Result<Facts> {
        self.resume_mirror().await?;
        let deadline_ms = self.bed.now_ms() + CATCH_UP_MS;
        loop {
            self.mirror().replace_outdated_copies().await?;
            let problems = self.solve_problems().await?;
            match self.compare_with_mirror().await {
                Ok(()) if problems.is_empty() => break,
                result if self.bed.now_ms() > deadline_ms => {
                    bail!("the mirror does not catch up: {result:?}; problems: {problems:?}")
                }
                result => {
                    self.trace.push(format!("  {} {:.200}", self.bed.now_ms(), format!("{problems:?} {result:?}")))
                }
            }
            self.wait_until(self.bed.now_ms() + SECOND).await?;
        }

        let mirror = self.mirror();
        mirror.copied = mirror.ids.keys().cloned().collect();
        if self.model.has_undecided_records() { Ok(Facts::new()) } else { self.wait_for_offsets().await }
    }

    /// Returns just after the mirror has copied the users and ACLs, which it does every few seconds.
    pub(super) async fn wait_for_security_round(&mut self) -> Result<()> {
        self.grant_eve([&Acl::allow(Some(User::Eve), Operation::Read, Resource::Group, "marker")]).await?;
        let deadline_ms = self.bed.now_ms() + CATCH_UP_MS;
        loop {
            let result = compare(&self.metadata_facts(), &self.mirror().standby.metadata_facts());
            if result.is_ok() || self.bed.now_ms() > deadline_ms {
                return result;
            }
            self.wait_until(self.bed.now_ms() + SECOND / 4).await?;
        }
    }

    async fn wait_for_offsets(&mut self) -> Result<Facts> {
        let may_lack_groups = self.bed.now_ms() + HOUR > self.mirror().created_ms + 7 * DAY;
        let deadline_ms = self.bed.now_ms() + OFFSETS_MS + if may_lack_groups { REFRESH_MS } else { 0 };
        loop {
            // The copy may have more, since the deletion of an offset is not copied.
            let offsets = self.group_facts().await?;
            let missing = &offsets - &self.mirror().standby.group_facts().await?;
            if missing.is_empty() {
                return Ok(offsets);
            }
            ensure!(self.bed.now_ms() <= deadline_ms, "the mirror does not copy the offsets {missing:?}");
            self.wait_until(self.bed.now_ms() + SECOND).await?;
        }
    }

    /// Checks that the standby has those of the `copied` offsets that are unchanged, and none beyond the end of a log.
    pub(super) async fn check_promoted_offsets(&mut self, copied: &Facts) -> Result<()> {
        let unchanged = copied & &self.group_facts().await?;
        let standby = &mut self.mirror().standby;
        let lost = &unchanged - &standby.group_facts().await?;
        ensure!(lost.is_empty(), "the promotion has lost the offsets {lost:?}");

        let topics = standby.observer.topics().await.map_err(unreadable)?;
        let mut offsets = Vec::new();
        for group in GROUPS {
            offsets.extend(standby.observer.group(group, &topics).await.map_err(unreadable)?);
        }
        let (_, Snapshot { logs, .. }) = standby.observer.wait_for_snapshot(&standby.bed, |_| true).await?;
        for ((topic, number), (offset, _)) in offsets {
            let end = logs[&topic].logs[number as usize].end;
            ensure!(offset <= end, "a group would skip the records {end}..{offset} of {topic}/{number}");
        }
        Ok(())
    }

    async fn compare_with_mirror(&mut self) -> Result<()> {
        // Topics and users take the longest to arrive, and the least to compare.
        compare(&self.metadata_facts(), &self.mirror().standby.metadata_facts())?;
        let compacted = self.mirror().compacted.clone();
        let mut source = self.content_facts(&compacted).await?;
        let mut copy = self.mirror().standby.content_facts(&compacted).await?;
        if self.model.has_undecided_records() {
            // With its older log starts, the copy may have further records.
            source.retain(|fact| !fact.starts_with(PROGRESS));
            copy.retain(|fact| source.contains(fact));
        }
        compare(&source, &copy)
    }

    /// Applies the manual's remedies to the problems that the source's cleanup explains, and returns all problems.
    async fn solve_problems(&mut self) -> Result<Vec<String>> {
        let mirror = self.mirror.as_mut().unwrap();
        let status = mirror.status().await?;
        ensure!(status.state == MirrorState::Mirroring, "the mirror is {:?}", status.state);
        for topic in &status.topics {
            for MirroredPartition { partition, lost, diverged_at, .. } in
                topic.partitions.iter().filter(|copy| copy.problem.is_some())
            {
                // The model has no schedules.
                let source = self.model.topics.get(&topic.name).and_then(|own| own.partitions.get(*partition as usize));
                let is_removed = |end: u64| source.is_none_or(|source| end <= source.start);
                let is_compacted = mirror.compacted.contains(&topic.name);
                match diverged_at {
                    // The marker of an open transaction may be gone.
                    Some(offset) if is_compacted || is_removed(offset + 1) => {
                        mirror.outdated.insert(topic.name.clone());
                    }
                    None if is_compacted || lost.last().is_some_and(|(_, end)| is_removed(*end)) => {
                        mirror.admin.resume_mirror(NAME).await?
                    }
                    _ => {}
                }
            }
        }
        Ok(status.all_problems())
    }

    /// Describes the topics, users, ACLs and quotas. It reads a node's state, since no request shows secrets.
    pub(super) fn metadata_facts(&self) -> Facts {
        let metadata = self.bed.cluster.node(NodeId(1)).unwrap().controller().metadata();
        let security = &metadata.security;
        let mut facts = Facts::from_iter(
            security.export().iter().map(|item| format!("{item} ({})", crc32c::crc32c(&encode(item)))),
        );

        for (name, topic) in &metadata.topics {
            facts.insert(format!("{name}: {} partitions", topic.partitions.len()));
            // Each cluster decides what it tiers, and has its own ids of queues.
            for (setting, value) in topic.settings.iter().filter(|(setting, _)| !TIERING.contains(setting)) {
                let words = Vec::from_iter(value.split(' ').filter(|word| !word.starts_with("id=")));
                facts.insert(format!("{name}: {setting} is {}", words.join(" ")));
            }
        }
        facts
    }

    /// Describes the logs and the queues.
    async fn content_facts(&mut self, compacted: &BTreeSet<String>) -> Result<Facts> {
        let snapshot = self.observer.snapshot(|_| true).await.map_err(unreadable)?;
        let mut facts = Facts::new();
        for (queue, report) in &snapshot.queues {
            facts.insert(format!(
                "{PROGRESS}{queue:?}: {:?} {:?} {}",
                report.unsettled, report.counts, report.failures_max
            ));
        }

        for (name, topic) in &snapshot.logs {
            for (number, (log, committed)) in topic.logs.iter().zip(&snapshot.committed[name].logs).enumerate() {
                facts.insert(format!("{PROGRESS}{name}/{number}: starts at {}", log.start));
                facts.insert(format!("{name}/{number}: ends at {}", log.end));
                if compacted.contains(name) {
                    // Each cluster compacts in its own time.
                    let records =
                        committed.entries.iter().filter_map(|(offset, entry)| Some((offset, entry.record.as_ref()?)));
                    let latest = BTreeMap::from_iter(
                        records.map(|(offset, record)| (record.key.as_ref().ok_or(offset), (offset, record))),
                    );
                    let present = latest.values().filter(|(_, record)| record.value.is_some());
                    facts.extend(present.map(|latest| format!("{name}/{number}: {latest:?}")));
                } else {
                    for (offset, entry) in &log.entries {
                        let is_committed = committed.entries.contains_key(offset);
                        facts.insert(format!("{name}/{number}: {offset} {is_committed} {entry:?}"));
                    }
                }
            }
        }
        Ok(facts)
    }

    async fn group_facts(&mut self) -> Result<Facts> {
        let topics = self.observer.topics().await.map_err(unreadable)?;
        let mut facts = Facts::new();
        for group in GROUPS {
            let offsets = self.observer.group(group, &topics).await.map_err(unreadable)?;
            facts.extend(offsets.iter().map(|offset| format!("group {group}: {offset:?}")));
        }
        Ok(facts)
    }
}

impl Mirror {
    /// Deletes the copies that cannot follow their sources, or has them copied again.
    async fn replace_outdated_copies(&mut self) -> Result<()> {
        if self.outdated.is_empty() {
            return Ok(());
        }
        // The dead-letter topics of a deleted topic are no longer selected with it.
        self.configure(|config| config.topics = vec!["*".into()]).await?;

        let status = self.status().await?;
        for name in std::mem::take(&mut self.outdated) {
            let copy = status.topics.iter().find(|topic| topic.name == name);
            ensure!(!self.copied.remove(&name) || copy.is_some(), "the mirror has deleted its copy of {name}");
            let Some(copy) = copy else { continue };

            // A schedule is deleted with its topic.
            let is_reported = copy.is_complete() && !copy.problems().is_empty() && !name.contains('.');
            if is_reported && self.admin.resync_mirror(NAME, &[parse(&name)]).await?.blockers.is_empty() {
                let side_topic = self.admin.describe_topic(&parse(&format!("{name}.unmirrored"))).await?;
                self.admin.delete_topic(&side_topic.name).await?;
            } else if self.standby.bed.partition_count(&name).is_some() {
                self.admin.delete_topic(&parse(&name)).await?;
                self.standby.bed.wait_for_metadata().await;
            }
        }
        Ok(())
    }
}
