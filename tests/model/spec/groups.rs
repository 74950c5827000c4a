//! Consumer groups and their committed offsets (`guides/producing-and-consuming.md`).

use super::{
    DAY, Model,
    access::{Caller, Operation, Resource},
    logic::{Answer, Objections, Reason, Truth, Window},
    reading::{Offsets, Position, Read, check_offsets},
    record::{Filter, ID, Protocol, Stored},
};
use anyhow::{Result, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// A topic and one of its partitions.
pub type TopicPartition = (String, u32);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    pub offsets: BTreeMap<TopicPartition, Committed>,
    /// When the group was last used.
    pub(super) used: Window,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    pub(super) offset: Window,
    /// Whether the group may have no offset at all.
    is_optional: bool,
    metadata: String,
}

impl Committed {
    /// Notes that the partition starts again, without records.
    pub(super) fn lose(&mut self) {
        (self.offset, self.is_optional) = (Window::at(0), true);
    }
}

#[derive(Clone, Debug)]
pub struct Commit {
    pub topic: String,
    pub partition: u32,
    pub offset: u64,
    pub metadata: String,
}

/// A member that joins a group, reads all that the group has not committed, commits and leaves.
#[derive(Clone, Debug)]
pub struct Consume {
    pub group: String,
    pub topics: Vec<String>,
    pub filter: Option<Filter>,
    /// It does not finish the records whose ids are multiples of this.
    pub skips_every: u64,
    /// Whether it commits in a transaction, and if so, whether that is committed.
    pub transaction: Option<bool>,
}

impl Consume {
    pub fn finishes(&self, stored: &Stored) -> bool {
        stored.record.number(ID).is_none_or(|id| !id.is_multiple_of(self.skips_every))
    }
}

impl Group {
    /// A group without members is deleted after a week without commits or resets.
    pub(super) fn expiry(&self) -> Window {
        self.used.plus(7 * DAY)
    }
}

impl Model {
    /// An idle group may have expired since the last observation. Call this before a change that prevents its expiry.
    pub(super) fn allow_past_expiry(&mut self, name: &str) {
        let may_have_expired = self.may_have_expired(name);
        let offsets = self.groups.get_mut(name).into_iter().flat_map(|group| group.offsets.values_mut());
        offsets.for_each(|committed| committed.is_optional |= may_have_expired);
    }

    fn use_group(&mut self, name: &str) -> &mut Group {
        self.allow_past_expiry(name);
        let group = self.groups.entry(name.into()).or_default();
        group.used = self.now;
        group
    }

    pub(super) fn store_commit(&mut self, group: &str, Commit { topic, partition, offset, metadata }: Commit) {
        let committed = Committed { offset: Window::at(offset), is_optional: false, metadata };
        self.use_group(group).offsets.insert((topic, partition), committed);
    }

    pub(super) fn on_commit(&self, caller: Caller, group: &str, topic: &str, partition: u32) -> Objections {
        self.on_partition(caller, Operation::Read, topic, partition).and(self.on_group(caller, Operation::Read, group))
    }

    /// A commit from outside the group may move its offset in either direction.
    pub fn commit(&mut self, caller: Caller, group: &str, commit: &Commit, answer: &Answer) -> Result<()> {
        if self.on_commit(caller, group, &commit.topic, commit.partition).judge(answer)?.is_some() {
            self.store_commit(group, commit.clone());
        }
        Ok(())
    }

    /// Returns what a member of a group reads of a topic. Without a committed offset, it starts at the first record.
    pub fn backlog_of(&self, request: &Consume, topic: &str) -> Read {
        let mut read = Read { filter: request.filter, ..self.whole(topic) };
        let commits = self.commits_in(topic).into_iter().filter(|(group, _)| *group == request.group);
        read.starts.extend(commits.map(|(_, commit)| (commit.partition, commit.offset)));
        read
    }

    pub fn on_consume(&self, caller: Caller, request: &Consume) -> Objections {
        let topics = request.topics.iter().map(|topic| self.on_topic(caller, Operation::Read, topic));
        topics.fold(self.on_group(caller, Operation::Read, &request.group), Objections::and)
    }

    /// A member commits each partition up to its first record that is not finished, and may pass those that it skips.
    pub fn consumed(&mut self, request: &Consume, read: &Read, records: &[Stored]) {
        for (&number, &start) in &read.starts {
            let mut allowed =
                Window { earliest: start, latest: self.partition(&read.topic, number).unwrap().end.max(start) };
            for stored in records.iter().filter(|stored| stored.position.unwrap().0 == number) {
                let offset = stored.position.unwrap().1;
                if !request.finishes(stored) || request.transaction == Some(false) {
                    allowed.latest = offset;
                    break;
                }
                allowed.earliest = offset + 1;
            }

            let offsets = &mut self.use_group(&request.group).offsets;
            let key = (read.topic.clone(), number);
            let is_optional = allowed.earliest == start && offsets.get(&key).is_none_or(|old| old.is_optional);
            offsets.insert(key, Committed { offset: allowed, is_optional, metadata: String::new() });
        }
    }

    /// Judges a reset, whose answer has the new offsets. `before` has what [`Self::offsets_at`] returned for each
    /// topic.
    pub fn reset(
        &mut self,
        caller: Caller,
        group: &str,
        position: Position,
        before: &BTreeMap<String, Vec<Window>>,
        answer: &Answer<BTreeMap<String, Offsets>>,
    ) -> Result<()> {
        let objections =
            before.keys().map(|topic| self.on_commit(caller, group, topic, 0).and(self.on_position(topic, position)));
        let objections =
            objections.fold(Objections::default().add(Reason::NotFound, self.lacks_group(group)), Objections::and);
        let Some(reset) = objections.judge(answer)? else { return Ok(()) };

        ensure!(reset.keys().eq(before.keys()), "the reset concerns {:?}", before.keys());
        for (topic, offsets) in reset {
            check_offsets(offsets, &before[topic], &self.offsets_at(topic, position))?;
            for (&partition, &offset) in offsets {
                self.store_commit(group, Commit { topic: topic.clone(), partition, offset, metadata: String::new() });
            }
        }
        Ok(())
    }

    /// Whether a group may not exist. One without offsets can exist too.
    fn lacks_group(&self, name: &str) -> Truth {
        Truth::maybe_if(
            self.groups.get(name).is_none_or(|group| group.offsets.is_empty()) || self.may_have_expired(name),
        )
    }

    /// A group with a RocketMQ config does not expire.
    fn may_have_expired(&self, name: &str) -> bool {
        let is_idle = self.groups.get(name).is_some_and(|group| group.expiry().is_before(self.now).is_possible());
        is_idle && !self.rocketmq_groups.contains_key(name)
    }

    /// Whether a group that had offsets at the last observation may have expired by `time_ms`.
    pub fn has_expiring_group(&self, time_ms: u64) -> bool {
        let may_expire = |group: &Group| !group.offsets.is_empty() && group.expiry().earliest <= time_ms;
        self.groups.iter().any(|(name, group)| may_expire(group) && !self.rocketmq_groups.contains_key(name))
    }

    /// A list has the groups that the caller may describe, or all if it may describe the cluster.
    pub fn list_groups(&self, caller: Caller, answer: &Answer<BTreeSet<String>>) -> Result<()> {
        let listed = Objections::default().judge(answer)?.unwrap();
        for name in self.groups.keys() {
            let may_describe = |resource, name| self.allows(caller.user, Operation::Describe, resource, name);
            let is_visible =
                may_describe(Resource::Group, name) || may_describe(Resource::Cluster, super::access::CLUSTER);
            let is_listed = !self.lacks_group(name) & is_visible;
            ensure!(is_listed.allows(listed.contains(name)), "{name} must be listed: {is_listed:?}");
        }
        Ok(())
    }

    /// Judges the lag of each partition that has a committed offset. It counts offsets, whether or not they have
    /// records.
    pub fn lag(&self, group: &str, topic: &str, lags: &Offsets) -> Result<()> {
        for (_, Commit { partition, offset, .. }) in self.commits_in(topic).into_iter().filter(|it| it.0 == group) {
            let log = self.partition(topic, partition).unwrap();
            let expected = Window {
                earliest: log.end.saturating_sub(offset.max(log.start)),
                latest: log.end.saturating_sub(offset),
            };
            ensure!(
                lags.get(&partition).is_some_and(|lag| expected.contains(*lag)),
                "partition {partition} lags by {expected:?}"
            );
        }
        Ok(())
    }

    /// Returns the topics in which a group has offsets.
    pub fn topics_of(&self, group: &str) -> BTreeSet<String> {
        self.groups
            .get(group)
            .into_iter()
            .flat_map(|group| group.offsets.keys())
            .map(|(topic, _)| topic.clone())
            .collect()
    }

    pub fn delete_group(&mut self, caller: Caller, group: &str, answer: &Answer) -> Result<()> {
        let objections = self.on_group_with_queues(caller, Operation::Delete, group);
        let objections = objections.add(Reason::NotFound, self.lacks_group(group));
        if objections.judge(answer)?.is_some() {
            self.groups.remove(group);
            self.rocketmq_groups.remove(group);
            // RocketMQ's request also removes the queues of the group's gRPC consumers.
            self.topics
                .values_mut()
                .filter(|_| caller.via == Protocol::Remoting)
                .for_each(|topic| topic.remove_queue(group));
        }
        Ok(())
    }

    pub fn delete_offset(&mut self, caller: Caller, group: &str, key: &TopicPartition, answer: &Answer) -> Result<()> {
        let objections =
            self.on_partition(caller, Operation::Read, &key.0, key.1).add(Reason::NotFound, self.lacks_group(group));
        let objections = objections.and(self.on_group(caller, Operation::Delete, group));
        if let (Some(()), Some(group)) = (objections.judge(answer)?, self.groups.get_mut(group)) {
            group.offsets.remove(key);
            group.used.latest = self.now.latest;
        }
        Ok(())
    }

    /// Judges what a client is told of a group's offsets in a topic.
    pub fn committed(&self, caller: Caller, group: &str, topic: &str, answer: &Answer<Offsets>) -> Result<()> {
        // A topic that the client may not describe is left out, or fails the request.
        let topic_objections = self.on_topic(caller, Operation::Describe, topic);
        let is_hidden = topic_objections.refuses().is_certain();
        let objections = self.on_group(caller, Operation::Describe, group).and(topic_objections.optional());
        let Some(got) = objections.add(Reason::NotFound, self.lacks_group(group)).judge(answer)? else { return Ok(()) };

        let offsets = self.groups.get(group).into_iter().flat_map(|group| &group.offsets);
        let visible = offsets.filter(|((own, _), _)| own == topic && !is_hidden);
        let mut expected: Offsets =
            visible.map(|((_, number), committed)| (*number, committed.offset.earliest)).collect();
        // RocketMQ may give a group without an offset the start of the queue.
        for (number, at_zero) in
            (0..).zip(self.starts_at_zero(topic)).filter(|_| caller.via == Protocol::Remoting && !is_hidden)
        {
            if at_zero.is_certain() || (at_zero.is_possible() && got.contains_key(&number)) {
                expected.entry(number).or_insert(0);
            }
        }
        ensure!(*got == expected || (got.is_empty() && self.may_have_expired(group)), "they are {expected:?}");
        Ok(())
    }

    /// Compares a group with its offsets and their metadata in the cluster.
    pub fn observe_group(&mut self, name: &str, observed: &BTreeMap<TopicPartition, (u64, String)>) -> Result<()> {
        let has_expired = observed.is_empty() && self.may_have_expired(name);
        let group = self.groups.entry(name.into()).or_default();
        if has_expired {
            group.offsets.clear();
        }

        group.offsets.retain(|key, committed| !committed.is_optional || observed.contains_key(key));
        let agrees = |(committed, (offset, metadata)): (&Committed, &(u64, String))| {
            committed.offset.contains(*offset) && (committed.metadata.is_empty() || committed.metadata == *metadata)
        };
        let is_equal =
            group.offsets.keys().eq(observed.keys()) && group.offsets.values().zip(observed.values()).all(agrees);
        if !is_equal {
            self.pending.push(format!("group {name} has {observed:?} instead of {:?}", group.offsets));
            return Ok(());
        }

        for (key, (offset, metadata)) in observed {
            let committed = Committed { offset: Window::at(*offset), is_optional: false, metadata: metadata.clone() };
            group.offsets.insert(key.clone(), committed);
        }
        Ok(())
    }

    /// A promoted mirror has all of a group's offsets. It also keeps those that were deleted at its source.
    pub fn move_group_to_mirror(&mut self, name: &str, copied: &BTreeMap<TopicPartition, (u64, String)>) -> Result<()> {
        let may_have_expired = self.may_have_expired(name);
        let group = self.groups.entry(name.into()).or_default();
        group.used.latest = self.now.latest;
        ensure!(
            may_have_expired || group.offsets.keys().all(|key| copied.contains_key(key)),
            "the mirror has only {copied:?} of {group:?}"
        );
        for (key, (offset, metadata)) in copied {
            let kept = Committed { offset: Window::at(*offset), is_optional: false, metadata: metadata.clone() };
            group.offsets.entry(key.clone()).or_insert(kept);
        }
        Ok(())
    }

    /// A group that reads a topic starts at offset 0 in a partition that is added.
    pub(super) fn start_groups_in(&mut self, topic: &str, added: std::ops::Range<u32>) {
        for group in self.groups.values_mut() {
            let start = Committed { offset: Window::at(0), is_optional: true, metadata: String::new() };
            group.offsets.extend(added.clone().map(|number| ((topic.into(), number), start.clone())));
        }
    }

    /// Returns the offsets of all groups in a topic.
    pub(super) fn commits_in(&self, topic: &str) -> Vec<(String, Commit)> {
        let offsets = self.groups.iter().flat_map(|(name, group)| group.offsets.iter().map(move |it| (name, it)));
        let commit = |(group, ((_, partition), it)): (&String, (&TopicPartition, &Committed))| {
            let (offset, metadata) = (it.offset.earliest, it.metadata.clone());
            (group.clone(), Commit { topic: topic.into(), partition: *partition, offset, metadata })
        };
        offsets.filter(|(_, ((own, _), _))| own == topic).map(commit).collect()
    }
}
