//! The order in which applying a file changes topics. A queue creates a missing dead-letter topic with default
//! settings, so a topic that the file defines must exist before the queues that send to it.

use super::Definition;
use highwater_protocol::types::security::DerivedTopic;
use std::collections::{BTreeMap, BTreeSet};

/// For each topic, the topics to which its queues send records.
pub(super) struct DeadLetterGraph(BTreeMap<String, Vec<String>>);

/// Returns the topic to which a queue sends its dead letters, or a schedule its due records.
pub(super) fn target_of(topic: &str, group: &str, options: &super::Values) -> String {
    options.get("dead").cloned().unwrap_or_else(|| DerivedTopic::dead_letters_of(format_args!("{topic}.{group}")))
}

impl DeadLetterGraph {
    pub(super) fn new(topics: &BTreeMap<String, Definition>) -> Self {
        let mut graph = BTreeMap::new();
        for (name, topic) in topics {
            let targets = topic.queues.iter().map(|(group, options)| target_of(name, group, options));
            graph.insert(name.clone(), targets.filter(|target| topics.contains_key(target)).collect());
        }
        Self(graph)
    }

    /// Lists `roots` and the topics that they lead to, each once and after its targets, except within a cycle.
    pub(super) fn targets_first<'a>(&'a self, roots: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
        let mut order = Vec::new();
        let mut visited = BTreeSet::new();
        // Each topic on the current path, with the number of its targets that have been followed.
        let mut path: Vec<(&str, usize)> = Vec::new();
        for root in roots {
            path.extend(visited.insert(root).then_some((root, 0)));
            while let Some((topic, followed)) = path.pop() {
                match self.0.get(topic).and_then(|targets| targets.get(followed)) {
                    Some(target) => {
                        path.push((topic, followed + 1));
                        path.extend(visited.insert(target.as_str()).then_some((target.as_str(), 0)));
                    }
                    None => order.push(topic),
                }
            }
        }
        order
    }

    /// Whether records that are sent to `from` can arrive in `to`.
    pub(super) fn leads_to(&self, from: &str, to: &str) -> bool {
        self.targets_first([from].into_iter()).contains(&to)
    }
}
