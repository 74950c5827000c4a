//! Output of `produce --delay` and `--at`. Such records wait in a separate *schedule topic* until they are due. This
//! module collects their ids for `schedule cancel`, and explains messages that name the schedule topic.

use crate::{
    cli::output::Output,
    client::{Acked, SendError},
    types::TopicName,
};
use serde::Serialize;

/// Maximum number of ids shown to a person; JSON output has all.
const SHOWN_MAX: usize = 10;

/// An input line's number, with the id (`partition:offset`) of its record in the schedule topic.
#[derive(Serialize)]
pub(super) struct Id {
    line: u64,
    id: String,
}

/// The scheduled records of one run.
pub(super) struct Scheduled {
    topic: TopicName,
    schedule: TopicName,
    ids_max: usize,
    pub(super) ids: Vec<Id>,
}

impl Scheduled {
    pub(super) fn new(topic: TopicName, schedule: TopicName, output: Output) -> Self {
        let ids_max = if output == Output::Json { usize::MAX } else { SHOWN_MAX };
        Self { topic, schedule, ids_max, ids: Vec::new() }
    }

    /// Stores an acknowledged record's id (`partition:offset`). Only a quorum acknowledgement is sure to carry the
    /// offset.
    pub(super) fn note(&mut self, line: u64, acked: &Acked) {
        if let Some(offset) = acked.offset.filter(|_| self.ids.len() < self.ids_max) {
            self.ids.push(Id { line, id: format!("{}:{offset}", acked.partition) });
        }
    }

    /// Returns the hint on how to cancel this run's records; `acked` is the number that were acknowledged.
    pub(super) fn how_to_cancel(&self, acked: u64) -> String {
        let topic = &self.topic;
        if acked > self.ids.len() as u64 {
            return format!("to cancel, look up the ids with `highwater schedule list {topic}`");
        }
        let ids: Vec<_> = self.ids.iter().map(|it| it.id.as_str()).collect();
        format!("to cancel: `highwater schedule cancel {topic} {}`", ids.join(" "))
    }

    /// Replaces the schedule topic's name by the user's topic in an unknown-partition error: both have the same
    /// partitions.
    pub(super) fn rename(&self, error: &mut SendError) {
        if let SendError::UnknownPartition { topic, .. } = error {
            topic.clone_from(&self.topic);
        }
    }

    /// Returns a function that appends an explanation to messages that name the schedule topic. The name is not
    /// replaced, since that topic has its own leaders and settings.
    pub(super) fn explainer(of: Option<&Self>) -> impl Fn(String) -> String + use<> {
        let names = of.map(|it| (it.schedule.clone(), it.topic.clone()));
        move |said| match names.as_ref().filter(|(schedule, _)| said.contains(schedule.as_str())) {
            Some((schedule, topic)) => format!("{said} (scheduled records of {topic} are stored in topic {schedule})"),
            None => said,
        }
    }
}
