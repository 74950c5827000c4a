//! Backup and restore (`operations/backup.md`).

use super::{
    Model,
    access::{Caller, Operation},
    groups::Commit,
    logic::{Answer, Objections, Reason, Truth, Window},
    producing::{Arrival, Source},
    queues::{Backlog, State},
    record::Record,
    rocketmq::GroupConfig,
    topics::{Entry, Partition, Topic},
};
use anyhow::Result;

/// Offsets, with their consumer groups.
type Commits = Vec<(String, Commit)>;

/// A topic and its dead-letter topics, with the offsets of their groups, and its scheduled records.
#[derive(Clone, Debug)]
pub struct Backup {
    topics: Vec<(String, Topic, Commits)>,
    scheduled: Vec<Arrival>,
    group_configs: Vec<(String, GroupConfig)>,
}

impl Backup {
    pub fn topic(&self) -> &str {
        &self.topics[0].0
    }

    /// Whether nothing has changed between two points in time, so that it is certain what a backup holds.
    pub fn has_same_content(&self, other: &Self) -> bool {
        let content = |backup: &Self| -> Vec<_> {
            let partitions = backup.topics.iter().flat_map(|(_, topic, _)| &topic.partitions);
            partitions.map(Partition::extent).collect()
        };
        let commits = |backup: &Self| backup.topics.iter().map(|topic| topic.2.len()).sum::<usize>();
        content(self) == content(other) && commits(self) == commits(other) && self.scheduled == other.scheduled
    }
}

impl Model {
    /// Returns what a backup of a topic holds now. A dead-letter topic with a name of its own may be shared, and is
    /// left out.
    pub fn backup(&self, name: &str) -> Backup {
        let queues = self.topics[name].queues.iter();
        let own = queues.filter(|(_, options)| options.dead.is_none()).map(|(queue, _)| format!("{name}.{queue}.dead"));
        let saved = |name: String| Some((name.clone(), self.topics.get(&name)?.clone(), self.commits_in(&name)));
        Backup {
            topics: [name.to_owned()].into_iter().chain(own).filter_map(saved).collect(),
            scheduled: self
                .arrivals
                .iter()
                .filter(|it| it.topic == name && it.source == Source::Schedule)
                .cloned()
                .collect(),
            group_configs: self
                .rocketmq_groups
                .clone()
                .into_iter()
                .filter(|(group, _)| self.reads(group, name))
                .collect(),
        }
    }

    /// The objections to a backup, which reads the topic, its schedule and its dead-letter topics.
    pub fn on_backup(&self, caller: Caller, name: &str) -> Objections {
        let has_records = |topic: &Topic| topic.partitions.iter().any(|it| it.start < it.end);
        let saved = self.backup(name).topics.into_iter().map(|(name, topic, _)| (name, has_records(&topic)));
        let schedule = (self.topics[name].schedule_partitions > 0)
            .then(|| (format!("{name}.later"), !self.scheduled(name).is_empty()));
        let denials = saved.chain(schedule).map(|(topic, is_read)| {
            (Truth::Maybe | is_read) & !self.allows_topic(caller.user, Operation::Read, &topic)
        });
        Objections::default().add(Reason::Denied, Truth::any(denials))
    }

    /// A restore creates a topic, and never changes one that exists.
    pub fn restore(&mut self, backup: &Backup, name: &str, with_groups: bool, answer: &Answer) -> Result<()> {
        let (_, saved, _) = &backup.topics[0];
        let closes_cycle =
            saved.queues.values().flat_map(|it| &it.dead).any(|dead| self.dead_letters_reach(dead, name));
        let objections = Objections::default().add(Reason::Exists, self.topics.contains_key(name));
        if objections.add(Reason::Invalid, Truth::from(closes_cycle)).judge(answer)?.is_none() {
            return Ok(());
        }

        // A group keeps the config that it has, and gets none while it reads other topics.
        for (group, config) in backup.group_configs.iter().filter(|_| with_groups) {
            if !self.topics.keys().any(|topic| self.reads(group, topic)) {
                self.allow_past_expiry(group);
                self.rocketmq_groups.entry(group.clone()).or_insert(*config);
            }
        }

        for (saved_name, saved, commits) in &backup.topics {
            let renamed = saved_name.replacen(backup.topic(), name, 1);
            if self.topics.contains_key(&renamed) {
                continue;
            }

            let rename = |record: Record| match record.header("dead-letter-topic") {
                Some(origin) if origin == backup.topic() && saved.is_implicit => {
                    let names = ["dead-letter-topic", "__dlq.errors.topic"]
                        .map(|header| record.header(header).and(Some(header)));
                    names.into_iter().flatten().fold(record, |record, header| record.with(header, name))
                }
                _ => record,
            };
            let partitions = saved.partitions.iter().map(|it| self.restored((&renamed, saved), it, &rename)).collect();
            self.topics.insert(
                renamed.clone(),
                Topic { partitions, replicas: None, dedup_ids: Default::default(), ..saved.clone() },
            );

            for (group, commit) in commits.iter().filter(|_| with_groups) {
                let offset = commit.offset.min(saved.partitions[commit.partition as usize].end);
                self.store_commit(group, Commit { topic: renamed.clone(), offset, ..commit.clone() });
            }
        }

        for arrival in &backup.scheduled {
            let due = Window { latest: arrival.due.latest.max(self.now.latest), ..arrival.due };
            self.arrivals.push(Arrival { topic: name.into(), due, since_ms: self.now.latest, ..arrival.clone() });
        }
        Ok(())
    }

    /// Committed records keep their offsets and ages, and jobs their attempts.
    pub(super) fn restored(
        &self,
        (name, topic): (&str, &Topic),
        saved: &Partition,
        rename: &dyn Fn(Record) -> Record,
    ) -> Partition {
        let mut partition = Partition { start: saved.start, end: saved.end, ..Partition::default() };
        for (&offset, entry) in saved.entries.iter().filter(|(_, entry)| self.is_committed(entry)) {
            let record = entry.record.clone().map(rename);
            let entry = Entry {
                is_for_jms_queue: record.as_ref().is_some_and(|record| record.is_marked_for_queue(name)),
                record,
                timestamp: entry.timestamp,
                arrived: entry.arrival_in_copy(self.now),
                ..Entry::default()
            };
            partition.entries.insert(offset, entry);
        }

        for (queue, saved) in &saved.backlogs {
            let mut backlog = Backlog::default();
            for (offset, job) in saved.jobs.iter().filter(|(_, job)| job.state != State::Settled) {
                let entry = partition.entries.get(offset).cloned().unwrap_or_default();
                backlog.push(queue, &topic.queues[queue], *offset, entry);
                let restored = backlog.jobs.get_mut(offset).unwrap();
                restored.failures = job.failures;
                restored.deliveries =
                    Window { earliest: job.failures.min(job.deliveries.earliest), latest: job.deliveries.latest + 1 };
                if let State::Waiting(ready) = job.state {
                    restored.state = State::Waiting(ready);
                }
            }
            partition.backlogs.insert(queue.clone(), backlog);
        }
        partition
    }
}
