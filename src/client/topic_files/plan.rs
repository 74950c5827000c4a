//! Compares a file with the cluster, has the cluster check each change, and makes the changes.

use super::{
    Definition, Values,
    file::{Entry, FileTopic, Place, Problems, TopicsFile},
    order::{DeadLetterGraph, target_of},
    toml_key,
};
use crate::{Admin, AdminError, ClusterChange, Code, NewTopic, StateCopier};
use highwater_protocol::{
    Error,
    api::ExportedCluster,
    copy::Copier,
    limits::ROLES_SINCE,
    types::{
        QueueConfig, TopicName,
        queue_options::{join_queue, split_queue},
        roles::{PROTOCOL_OPTION, ROLE_SETTING},
        settings::{TopicSettings as _, queue_group, queue_setting},
    },
};
use serde::Serialize;
use std::collections::BTreeMap;

const PARTITIONS: &str = "partitions";
const REPLICATION_FACTOR: &str = "replication_factor";

/// What applying the file does about a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Action {
    /// Creates a topic.
    Create,
    /// Adds a setting, a queue or an option.
    Add,
    /// Changes a value.
    Change,
    /// Leaves in place what the file does not mention.
    Keep,
    /// Leaves in place what cannot be changed.
    Refuse,
}

/// One difference between the file and the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Difference {
    /// What applying the file does about it.
    pub action: Action,
    /// Name of the topic.
    pub topic: String,
    /// The key within the topic's table; absent for the topic as a whole.
    pub key: Option<String>,
    /// The value in the cluster.
    pub current: Option<String>,
    /// The value in the file.
    pub new: Option<String>,
    /// Why the value is kept, or its change is refused.
    pub reason: Option<String>,
}

/// The changes to one topic.
#[derive(Debug)]
struct Step {
    name: TopicName,
    is_new: bool,
    /// The new number of partitions; 0 is the default for a new topic, and no change for an existing one.
    partitions: u32,
    /// The new replication factor, with the same meaning of 0.
    replication_factor: u32,
    /// The settings to set, queues included.
    settings: Vec<Entry<String>>,
    differences: Vec<Difference>,
}

/// Changes that the cluster has found valid, in the order in which they are made.
#[derive(Debug)]
#[must_use = "a plan changes nothing until `Admin::apply_topics` is called"]
pub struct Plan {
    steps: Vec<Step>,
    /// The differences between the file and the cluster.
    pub differences: Vec<Difference>,
    /// The number of topics that exist, and that the file does not mention.
    pub other_topics: usize,
}

impl Plan {
    pub(super) async fn new(admin: &Admin, file: &TopicsFile) -> highwater_protocol::Result<Self> {
        let mut current = BTreeMap::new();
        let ExportedCluster { state: cluster, feature_level, .. } =
            StateCopier(admin, Copier::Export).export_cluster(None).await?;
        current.extend(cluster.topics.into_iter().map(|topic| (topic.name.to_string(), Definition::new(topic))));
        let mut defaults = file.defaults.clone();
        defaults.retain(|setting| cluster.defaults.get(&setting.name) != Some(&setting.value));

        let mut problems = Problems::default();
        let mut merged = current.clone();
        let mut steps = BTreeMap::new();
        for topic in &file.topics {
            let name = topic.name.as_str();
            // An export has roles that nobody has asked for, and those must not finalize an upgrade.
            let mut wanted = topic.clone();
            let lacks_roles = feature_level < ROLES_SINCE && wanted.remove_roles();
            let mut step = Step::new(&wanted, &defaults, current.get(name), merged.entry(name.to_owned()).or_default());
            if lacks_roles {
                let kept = Difference::new(name, Some(ROLE_SETTING.into()), Some("by name"), None);
                step.differences.push(Difference { reason: Some("the upgrade is not finalized".into()), ..kept });
            }
            step.validate(admin, topic, &mut problems).await?;
            steps.insert(name.to_owned(), step);
        }

        let graph = DeadLetterGraph::new(&merged);
        for topic in &file.topics {
            check_cycles(topic, &current, &merged, &graph, &mut problems);
        }
        problems.check(&file.name)?;

        let order = graph.targets_first(file.topics.iter().map(|topic| topic.name.as_str()));
        let mut steps: Vec<_> = order.into_iter().filter_map(|name| steps.remove(name)).collect();
        let differences = steps.iter_mut().flat_map(|step| std::mem::take(&mut step.differences)).collect();
        Ok(Self { other_topics: merged.len() - steps.len(), steps, differences })
    }

    /// Whether applying the plan starts to move replicas, which continues in the background.
    pub fn moves_replicas(&self) -> bool {
        self.steps.iter().any(|step| !step.is_new && step.replication_factor > 0)
    }

    pub(super) async fn apply(&self, admin: &Admin) -> highwater_protocol::Result<()> {
        for step in &self.steps {
            step.apply(admin).await.map_err(Error::from).map_err(|error| {
                let message = format!("stopped at topic {}, and earlier changes remain", step.name);
                let advice = format!("{}, then apply the file again", error.advice());
                Error::new(error.kind(), message).with_advice(advice).with_maybe_done(true).with_source(error)
            })?;
        }
        Ok(())
    }
}

impl Difference {
    /// Describes a value that differs. Without `new`, the file does not mention it.
    fn new(topic: &str, key: Option<String>, current: Option<&str>, new: Option<&str>) -> Self {
        let action = match (current, new) {
            (_, None) => Action::Keep,
            (None, Some(_)) => Action::Add,
            (Some(_), Some(_)) => Action::Change,
        };
        let reason = new.is_none().then(|| "not in the file".to_owned());
        let current = current.map(str::to_owned);
        Self { action, topic: topic.to_owned(), key, current, new: new.map(str::to_owned), reason }
    }
}

impl Step {
    /// Compares a topic with its `current` definition, and applies its settings and queues to `merged`.
    fn new(
        topic: &FileTopic,
        defaults: &[Entry<String>],
        current: Option<&Definition>,
        merged: &mut Definition,
    ) -> Self {
        let mut step = Self {
            name: topic.name.clone(),
            is_new: current.is_none(),
            partitions: 0,
            replication_factor: 0,
            settings: Vec::new(),
            differences: Vec::new(),
        };
        if merged.settings.restoring_backup().is_some() {
            step.record(None, Some("exists"), Some("as in the file"));
            step.refuse(None, "the topic is being restored from a backup");
            return step;
        }

        let partitions = topic.partitions.as_ref().map(|entry| entry.value);
        let replication_factor = topic.replication_factor.as_ref().map(|entry| entry.value);
        match current {
            Some(current) => {
                step.partitions = step.compare_count(PARTITIONS, current.partitions, partitions);
                step.replication_factor =
                    step.compare_count(REPLICATION_FACTOR, current.replication_factor, replication_factor);
            }
            None => {
                let describe = |count: Option<u32>| count.map_or_else(|| "default".into(), |count| count.to_string());
                let shape = format!("partitions={} replicas={}", describe(partitions), describe(replication_factor));
                let creation = Difference::new(topic.name.as_str(), None, None, Some(&shape));
                step.differences.push(Difference { action: Action::Create, ..creation });
                step.partitions = partitions.unwrap_or(0);
                step.replication_factor = replication_factor.unwrap_or(0);
            }
        }

        let inherited = defaults.iter().filter(|default| {
            (step.is_new || merged.settings.get(&default.name) == Some(&default.value))
                && topic.settings.iter().all(|own| own.name != default.name)
        });
        let settings: Vec<_> = topic.settings.iter().chain(inherited).cloned().collect();
        step.compare_settings(&settings, &mut merged.settings);
        for default in defaults.iter().filter(|default| !merged.settings.contains_key(&default.name)) {
            let kept =
                Difference::new(topic.name.as_str(), Some(default.name.clone()), Some("this cluster's default"), None);
            step.differences.push(Difference { reason: Some("[defaults] applies only to new topics".into()), ..kept });
        }
        for queue in &topic.queues {
            step.compare_queue(queue, &mut merged.queues);
        }
        for group in merged.queues.keys().filter(|group| topic.queues.iter().all(|queue| queue.name != **group)) {
            step.record(Some(format!("queues.{}", toml_key(group))), Some("exists"), None);
        }
        step
    }

    fn record(&mut self, key: Option<String>, current: Option<&str>, new: Option<&str>) {
        self.differences.push(Difference::new(self.name.as_str(), key, current, new));
    }

    /// Refuses the changes of a key, and of those within its table.
    fn refuse(&mut self, key: Option<&str>, reason: &str) {
        for difference in self.differences.iter_mut().filter(|difference| difference.action != Action::Keep) {
            let own = difference.key.as_deref();
            if own == key || own.and_then(|own| own.strip_prefix(key?)).is_some_and(|rest| rest.starts_with('.')) {
                difference.action = Action::Refuse;
                difference.reason = Some(reason.to_owned());
            }
        }
    }

    /// Returns the new count, or 0 if it stays.
    fn compare_count(&mut self, key: &str, current: u32, new: Option<u32>) -> u32 {
        let Some(new) = new.filter(|new| *new != current) else { return 0 };
        self.record(Some(key.to_owned()), Some(&current.to_string()), Some(&new.to_string()));
        new
    }

    fn compare_settings(&mut self, wanted: &[Entry<String>], settings: &mut Values) {
        for setting in wanted {
            let current = settings.insert(setting.name.clone(), setting.value.clone());
            if current.as_ref() != Some(&setting.value) {
                self.record(Some(setting.name.clone()), current.as_deref(), Some(&setting.value));
                self.settings.push(setting.clone());
            }
        }
        for (name, value) in settings
            .iter()
            .filter(|(name, _)| *name != ROLE_SETTING && wanted.iter().all(|setting| setting.name != **name))
        {
            self.record(Some(name.clone()), Some(value), None);
        }
    }

    fn compare_queue(&mut self, queue: &Entry<Vec<Entry<String>>>, queues: &mut BTreeMap<String, Values>) {
        let mut options = queues.get(&queue.name).cloned().unwrap_or_default();
        options.extend(queue.value.iter().map(|option| (option.name.clone(), option.value.clone())));
        options.retain(|_, value| !value.is_empty());
        // In the cluster's form, 60s equals 1m. The cluster reports a text that does not parse.
        let text = join_queue(&options);
        let text = text.parse::<QueueConfig>().map_or(text, |config| config.to_string());
        let options = split_queue(&text);

        let key = format!("queues.{}", toml_key(&queue.name));
        let current = queues.insert(queue.name.clone(), options.clone());
        match &current {
            None => self.record(Some(key), None, Some(&text)),
            Some(current) => {
                let added = options.keys().filter(|name| !current.contains_key(*name));
                for name in current.keys().chain(added) {
                    let key = Some(format!("{key}.{name}"));
                    let old = current.get(name).map(String::as_str);
                    let new = options.get(name).map(String::as_str);
                    if old != new {
                        self.record(key, old, new.or(Some("default")));
                    } else if !queue.value.iter().any(|option| option.name == *name) && !is_default(name, old) {
                        self.record(key, old, None);
                    }
                }
            }
        }

        if current.as_ref() != Some(&options) {
            let name = queue_setting(&queue.name);
            self.settings.push(Entry { name, value: text, place: queue.place.clone() });
        }
    }

    /// Has the cluster check the step. Fails only if the cluster gives no verdict.
    async fn validate(
        &mut self,
        admin: &Admin,
        topic: &FileTopic,
        problems: &mut Problems,
    ) -> highwater_protocol::Result<()> {
        if self.is_new || !self.settings.is_empty() {
            self.refuse_denied_queues(admin).await;
            let rejection = verdict(self.try_settings(admin, &self.settings).await)?;
            for (place, message) in self.locate(admin, topic, rejection).await? {
                problems.add(&place, message);
            }
        }
        if self.is_new {
            return Ok(());
        }

        if self.partitions > 0
            && let Some(reason) = verdict(admin.validate_change(&self.name, Vec::new(), self.partitions).await)?
        {
            self.partitions = 0;
            self.refuse(Some(PARTITIONS), &reason);
        }
        if self.replication_factor > 0
            && let Some(reason) = verdict(admin.plan_change(self.replication_change()).await.map(drop))?
        {
            self.replication_factor = 0;
            self.refuse(Some(REPLICATION_FACTOR), &reason);
        }
        Ok(())
    }

    /// Leaves out the queues that the caller may not set up on a topic that it manages, such as another user's.
    async fn refuse_denied_queues(&mut self, admin: &Admin) {
        let denial = async |step: &Self, settings: &[Entry<String>]| {
            step.try_settings(admin, settings).await.err().filter(|error| error.code() == Some(Code::Denied))
        };
        if denial(self, &self.settings).await.is_none() || denial(self, &[]).await.is_some() {
            return;
        }

        for setting in std::mem::take(&mut self.settings) {
            match queue_group(&setting.name).zip(denial(self, std::slice::from_ref(&setting)).await) {
                Some((group, error)) => self.refuse(Some(&format!("queues.{}", toml_key(group))), &error.to_string()),
                None => self.settings.push(setting),
            }
        }
    }

    async fn try_settings(&self, admin: &Admin, settings: &[Entry<String>]) -> Result<(), AdminError> {
        let settings = name_value_pairs(settings);
        match self.is_new {
            true => admin.validate_creation(&self.name, self.partitions, self.replication_factor, settings).await,
            false => admin.validate_change(&self.name, settings, 0).await,
        }
    }

    /// Finds the keys that cause a rejection, by checking them one at a time.
    async fn locate(
        &self,
        admin: &Admin,
        topic: &FileTopic,
        rejection: Option<String>,
    ) -> highwater_protocol::Result<Vec<(Place, String)>> {
        let Some(rejection) = rejection else { return Ok(Vec::new()) };
        if let Some(rejection) = verdict(self.try_settings(admin, &[]).await)? {
            // Either the topic as such, its replication factor, or else its number of partitions.
            let create = |replicas| admin.validate_creation(&self.name, 1, replicas, Vec::new());
            let culprit = match (verdict(create(1).await)?, verdict(create(self.replication_factor).await)?) {
                (Some(_), _) => None,
                (None, Some(_)) => topic.replication_factor.as_ref(),
                (None, None) => topic.partitions.as_ref(),
            };
            return Ok(vec![(culprit.map_or(&topic.place, |entry| &entry.place).clone(), rejection)]);
        }

        let mut found = Vec::new();
        for setting in &self.settings {
            let rejection = verdict(self.try_settings(admin, std::slice::from_ref(setting)).await)?;
            found.extend(rejection.map(|rejection| (setting.place.clone(), rejection)));
        }
        Ok(if found.is_empty() { vec![(topic.place.clone(), rejection)] } else { found })
    }

    fn replication_change(&self) -> ClusterChange {
        ClusterChange::ReplicationFactor { topic: self.name.clone(), replicas: self.replication_factor }
    }

    async fn apply(&self, admin: &Admin) -> Result<(), AdminError> {
        let settings = name_value_pairs(&self.settings);
        if self.is_new {
            let topic = NewTopic::new(self.name.clone());
            let topic = topic.partitions(self.partitions).replication_factor(self.replication_factor);
            let topic = settings.into_iter().fold(topic, |topic, (name, value)| topic.setting(name, value));
            return admin.create_topic(topic).await.map(drop);
        }

        // Partitions go first: an ordered queue that the file adds would forbid them.
        if self.partitions > 0 {
            admin.alter_topic(&self.name, Vec::new(), self.partitions).await?;
        }
        if !settings.is_empty() {
            let settings = settings.into_iter().map(|(name, value)| (name, Some(value))).collect();
            admin.alter_topic(&self.name, settings, 0).await?;
        }
        if self.replication_factor > 0 {
            // Planned again, since the earlier steps have placed replicas too.
            admin.apply_plan(&admin.plan_change(self.replication_change()).await?, None).await?;
        }
        Ok(())
    }
}

fn name_value_pairs(settings: &[Entry<String>]) -> Vec<(String, String)> {
    settings.iter().map(|setting| (setting.name.clone(), setting.value.clone())).collect()
}

fn is_default(option: &str, value: Option<&str>) -> bool {
    option == PROTOCOL_OPTION
        || split_queue(&QueueConfig::default().to_string()).get(option).map(String::as_str) == value
}

/// Separates the cluster's rejection of a change from a failure to get its verdict.
fn verdict(result: Result<(), AdminError>) -> highwater_protocol::Result<Option<String>> {
    let is_verdict = |code: Code| !code.is_retriable() && !matches!(code, Code::Denied | Code::Unsupported);
    match result {
        Ok(()) => Ok(None),
        Err(error) if error.code().is_some_and(is_verdict) => Ok(Some(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Reports each queue of the topic whose new target closes a cycle. The cluster checks one topic at a time, and so
/// misses a cycle between topics that are both new.
fn check_cycles(
    topic: &FileTopic,
    current: &BTreeMap<String, Definition>,
    merged: &BTreeMap<String, Definition>,
    graph: &DeadLetterGraph,
    problems: &mut Problems,
) {
    let name = topic.name.as_str();
    for queue in &topic.queues {
        let target_in = |topics: &BTreeMap<String, Definition>| {
            Some(target_of(name, &queue.name, topics.get(name)?.queues.get(&queue.name)?))
        };
        if let Some(target) = target_in(merged).filter(|target| target_in(current).as_ref() != Some(target))
            && target != name
            && graph.leads_to(&target, name)
        {
            let message =
                format!("dead letters would return from {target} to {name}; choose another dead-letter topic");
            problems.add(&queue.place, message);
        }
    }
}
