//! Topics, their settings and their work queues as a TOML file: the library side of `highwater cluster export` and
//! `highwater cluster apply`. Needs the Cargo feature `topic-files`, which the default features include.
//!
//! ```
//! # mod highwater { pub use {highwater_client::{self as client, *}, highwater_protocol::Result}; }
//! use highwater::{Admin, client::topic_files::TopicsFile};
//!
//! async fn deploy(admin: &Admin) -> highwater::Result<()> {
//!     let plan = admin.plan_topics(&TopicsFile::read("topics.toml")?).await?;
//!     println!("{:#?}", plan.differences);
//!     admin.apply_topics(&plan).await
//! }
//! ```
//!
//! **Invariant:** applying a file changes only what the file states, and nothing unless the whole file is valid.

mod file;
mod order;
mod plan;

pub use file::TopicsFile;
pub use plan::{Action, Difference, Plan};

use super::{Admin, StateCopier, TopicMetadata};
use highwater_protocol::{
    api::TopicState,
    copy::Copier,
    types::{
        TopicName,
        queue_options::split_queue,
        settings::{TopicSettings as _, queue_group},
        text::needs_escape,
    },
};
use serde::Serialize;
use std::collections::BTreeMap;

/// Settings or options by name, with their values as text.
type Values = BTreeMap<String, String>;

impl Admin {
    /// Returns the definitions of all topics and their work queues.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn export_topics(&self) -> highwater_protocol::Result<Export> {
        let state = StateCopier(self, Copier::Export).export_cluster(None).await?.state;
        let omitted = Copier::Export.omissions_of(&state);
        let mut export =
            Export { topics: BTreeMap::new(), defaults: state.defaults, omitted, being_restored: Vec::new() };
        for topic in state.topics {
            match topic.settings.restoring_backup().is_some() {
                true => export.being_restored.push(topic.name),
                false => drop(export.topics.insert(topic.name.to_string(), Definition::new(topic))),
            }
        }
        Ok(export)
    }

    /// Compares a file with the cluster, and has the cluster check each change without making it.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`](highwater_protocol::ErrorKind::Invalid), with lines and keys, if the cluster would reject
    /// anything but a new number of partitions or replicas for an existing topic, or a queue for which the caller lacks
    /// rights. Those appear as [`Action::Refuse`], and do not stop the other changes.
    pub async fn plan_topics(&self, file: &TopicsFile) -> highwater_protocol::Result<Plan> {
        Plan::new(self, file).await
    }

    /// Makes the changes of a plan. It deletes nothing.
    ///
    /// # Errors
    /// Fails at the first change that the cluster rejects or does not confirm. Earlier changes remain, as they do when
    /// the future is dropped: plan again to make the rest.
    pub async fn apply_topics(&self, plan: &Plan) -> highwater_protocol::Result<()> {
        plan.apply(self).await
    }
}

/// The topics of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Export {
    /// The topics, by name.
    pub topics: BTreeMap<String, Definition>,
    /// The settings that the topics inherit from the nodes' config. A cluster with others sets them on its new topics.
    pub defaults: BTreeMap<String, String>,
    /// The parts of a cluster's state that no export holds.
    pub omitted: Vec<String>,
    /// Topics that were left out because their restore from a backup has not finished.
    #[serde(skip)]
    pub being_restored: Vec<TopicName>,
}

impl Export {
    /// Formats the topics as a file that [`TopicsFile::parse`] reads. The text has no final line break.
    pub fn to_toml(&self) -> String {
        let mut text =
            String::from("# Topics, settings and work queues, for `highwater cluster apply`.\n# Not copied:");
        text.extend(self.omitted.iter().map(|part| format!("\n# - {part}")));
        text.extend((!self.defaults.is_empty()).then(|| toml_table("defaults", &self.defaults)));

        for (name, Definition { partitions, replication_factor, settings, queues }) in &self.topics {
            let topic = format!("topics.{}", toml_key(name));
            text += &format!("\n\n[{topic}]\npartitions = {partitions}\nreplication_factor = {replication_factor}");
            text.extend((!settings.is_empty()).then(|| toml_table(&format!("{topic}.settings"), settings)));
            text.extend(
                queues
                    .iter()
                    .map(|(group, options)| toml_table(&format!("{topic}.queues.{}", toml_key(group)), options)),
            );
        }
        text
    }
}

/// A topic as the file describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Definition {
    /// Number of partitions.
    pub partitions: u32,
    /// Number of replicas of each partition.
    pub replication_factor: u32,
    /// The settings that the topic has of its own, by name.
    pub settings: BTreeMap<String, String>,
    /// The options of each work queue, by the queue's name.
    pub queues: BTreeMap<String, BTreeMap<String, String>>,
}

impl From<&TopicMetadata> for Definition {
    fn from(topic: &TopicMetadata) -> Self {
        Self::new(TopicState::from(topic.clone()).carried_by(Copier::Export))
    }
}

impl Definition {
    fn new(topic: TopicState) -> Self {
        let TopicState { partitions, replication_factor, settings, name: _, id: _, creator: _, is_tiered: _ } = topic;
        let mut definition = Self { partitions, replication_factor, ..Self::default() };
        for (name, value) in settings {
            match queue_group(&name) {
                Some(group) => drop(definition.queues.insert(group.to_owned(), split_queue(&value))),
                None => drop(definition.settings.insert(name, value)),
            }
        }
        definition
    }
}

fn toml_table(path: &str, values: &Values) -> String {
    let mut text = format!("\n\n[{path}]");
    for (name, value) in values {
        let is_integer = value.parse::<i64>().is_ok_and(|number| number.to_string() == *value);
        text += &format!("\n{} = {}", toml_key(name), if is_integer { value.clone() } else { toml_string(value) });
    }
    text
}

fn toml_key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if is_bare { name.to_owned() } else { toml_string(name) }
}

/// Quotes a text. It escapes everything that the output would otherwise escape in its own way.
fn toml_string(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            c if needs_escape(c) => {
                quoted += &format!("\\u{:04X}", u32::from(c));
            }
            c => quoted.push(c),
        }
    }
    quoted + "\""
}
