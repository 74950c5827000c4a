//! Restores another cluster's state in this one, or one of its [topics](mod@topic), from the bucket.
//!
//! ```text
//!  topics, marked as incomplete ─▶ objects ─▶ queues ─▶ group offsets ─▶ users and ACLs ─▶ final settings, without the mark
//! ```
//! **Invariants**
//! - Every step can be repeated, on any node. A restore that has finished is never repeated.
//! - No topic serves clients before the ACLs apply.
//! - Nothing below the other cluster's prefix changes.
//! - The other cluster's objects are claimed before they are listed.

mod partitions;
mod positions;
mod topic;

pub(super) use topic::topic;

use super::Catalog;
use crate::{
    BucketError, COMMAND_TIMEOUT, POLL_INTERVAL, Service,
    format::{
        manifest::Key,
        names::{self, Folder},
    },
    lineage::{Ancestry, Descent, continuations, successor},
};
use highwater_broker::controller::machine::{
    AlterGroupSettings, AlterTopic, ChangeSecurity, Command, CreateTopic, Topic,
};
use highwater_client::LetterRenaming;
use highwater_protocol::{
    api::{ArchivedCluster, ClusterRestore, ClusterState, ErrorCode, Refused, TopicState},
    clock, construct,
    copy::{Copier, RestoreSettings, adapt_settings},
    limits,
    types::{
        RESTORE_SETTING, TopicId, TopicName, TopicPartition, encode,
        security::SecurityChange,
        settings::{RETENTION_BYTES, RETENTION_MS, TopicSettings as _, UNLIMITED},
    },
};
use highwater_util::{ArchiveBug, Backoff};
use std::{cell::RefCell, collections::BTreeSet, time::Duration};

/// The time for which a step is repeated while the cluster or the bucket is unavailable.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// The number of requests to partitions or coordinators that are in flight at a time.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// The number of items that a note names.
const NAMED_MAX: usize = 5;

/// What is restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Cluster(Descent),
    /// The name of the original, and that of the copy.
    Topic(TopicName, TopicName),
}

/// Returns the number that identifies a topic's unfinished restore.
pub(super) fn mark_of(topic: &Topic) -> Option<u64> {
    names::parse_hex(topic.settings.get(RESTORE_SETTING)?)
}

pub(super) fn refusal(message: impl Into<String>) -> Refused {
    Refused::with_error_code(ErrorCode::ARCHIVE_REFUSED, message)
}

impl From<BucketError> for Refused {
    fn from(error: BucketError) -> Self {
        Self::with_error_code(
            if error.is_transient() { ErrorCode::ARCHIVE_UNAVAILABLE } else { ErrorCode::ARCHIVE_DAMAGED },
            error.to_string(),
        )
    }
}

/// Repeats a step while it fails in a way that may pass.
async fn retry<T, E: Into<Refused>>(step: impl AsyncFn() -> Result<T, E>) -> Result<T, Refused> {
    // A slow download may take longer than the timeout before it fails for the first time.
    let mut failing_since = None;
    let is_retried = |error: &Refused| {
        error.code.is_retriable() && failing_since.get_or_insert_with(clock::now).elapsed() < STALL_TIMEOUT
    };
    highwater_util::retry(RETRY_BACKOFF, is_retried, || async { step().await.map_err(Into::into) }).await
}

/// Returns the report of the finished restore from `source`, if there is one.
pub(super) async fn finished(
    service: &Service,
    cluster: u64,
    source: u64,
) -> Result<Option<ClusterRestore>, BucketError> {
    let reports = service.bucket().list(&Folder::Restored.of(cluster)).await?;
    match reports.iter().find(|listed| listed.name == Folder::Restored.name(cluster, &[source])) {
        Some(listed) => service.bucket().get_value(listed).await.map(Some),
        None => Ok(None),
    }
}

/// Restores the cluster `source` in this one, whose id is `cluster`, and keeps `report` current.
pub(super) async fn cluster(
    service: &Service,
    cluster: u64,
    source: u64,
    descent: Descent,
    report: &RefCell<ClusterRestore>,
) -> Result<(), Refused> {
    if service.metadata().archive_ids().any(|own| own == source) {
        return Err(refusal(
            "this is the cluster that is to be restored; start a new one, with empty data directories, or add --topic",
        ));
    }
    let claim = async || retry(async || Ancestry::record(service.bucket(), cluster, &[source], descent).await).await;
    if let Some(mut finished) = finished(service, cluster, source).await? {
        if descent != Descent::Drill {
            claim().await?;
        }
        finished.notes.push("this is the report of an earlier restore; nothing was changed now".into());
        report.replace(finished);
        return Ok(());
    }

    if service.metadata().cluster_id != Some(cluster)
        || !service.bucket().list(&Folder::Restored.of(cluster)).await?.is_empty()
    {
        return Err(refusal("another cluster was restored here; start a new one, with empty data directories"));
    }

    let (catalog, mut saved) = load(service, source).await?;
    let unfinished = unfinished_topics(service, source, &saved)?;
    claim().await?;
    let restore =
        Restore { service, source, mark: source, catalog: &catalog, report, unfinished, original: None, letters: None };
    restore.prepare(&mut saved);
    restore.note(
        "these clusters continue the same one, and may have newer records",
        retry(async || continuations(service, source).await).await?,
    );
    restore.note(
        "an earlier attempt has finished these topics, which end earlier than shown if the original has run since",
        saved.topics.iter().filter(|topic| !restore.unfinished.contains(&topic.id)).map(|topic| &topic.name),
    );
    restore.note("these mirrors are not restored, and their topics are writable", &saved.mirrors);
    restore.run(&saved).await?;

    let mut finished = report.borrow().clone();
    finished.is_done = true;
    finished.omitted = Copier::Bucket.omissions_of(&saved);
    let written_ms = catalog.written_ms.filter(|_| restore.unfinished.len() == saved.topics.len());
    finished.clusters = vec![construct!(ArchivedCluster { id: source, written_ms })];
    retry(async || service.bucket().put_value(Folder::Restored.name(cluster, &[source]), &finished).await).await?;
    // Each node reports an incomplete restore until its next poll.
    tokio::time::sleep(2 * POLL_INTERVAL).await;
    report.replace(finished);
    Ok(())
}

/// Reads the state of `source`, and makes sure that this cluster can take it.
async fn load(service: &Service, source: u64) -> Result<(Catalog, ClusterState), Refused> {
    let catalog = retry(async || Catalog::load_with_ancestors(service.bucket(), source).await).await?;
    let has_own_state = catalog.newest.get(&Key::Cluster).is_some_and(|found| found.cluster == source);
    if let Some(successor) = successor(service.bucket(), source).await?.filter(|_| !has_own_state) {
        return Err(refusal(format!(
            "cluster {successor:016x} has taken over cluster {source:016x}; restore that one"
        )));
    }
    let Some(saved) = catalog.get::<ClusterState>(Key::Cluster)? else {
        let no_manifest =
            || refusal(format!("the bucket has no manifest of cluster {source:016x}; see `highwater archive list`"));
        return Err(catalog.unreadable.first().map_or_else(no_manifest, |error| refusal(error.to_string())));
    };

    // A restore cannot be repeated, so it must not fall back on older state for lack of a key.
    if let Some(error @ BucketError::Unreadable { name, is_damaged: false, .. }) = catalog.unreadable.last()
        && names::parse_numbers::<3>(name).map(|[written_ms, ..]| written_ms) == catalog.written_ms
    {
        return Err(refusal(format!(
            "{error}; give the nodes its key, or move such manifests away to restore older state"
        )));
    }

    retry(async || service.controller.sync(COMMAND_TIMEOUT).await.map_err(|error| error.to_api_error())).await?;
    retry(async || service.controller.ensure_feature_level(limits::ARCHIVE_SINCE, COMMAND_TIMEOUT).await).await?;
    // Such a cluster may have object lists, which older nodes would misread.
    let history = catalog.newest.get(&Key::Cluster).and_then(|found| found.entry.history.as_ref());
    if history.is_some_and(|history| history.deleted.is_some()) {
        retry(async || service.controller.ensure_feature_level(limits::ARCHIVE_REPAIR_SINCE, COMMAND_TIMEOUT).await)
            .await?;
    }
    service.controller.has_feature_level(limits::ROLES_SINCE, COMMAND_TIMEOUT).await;
    Ok((catalog, saved))
}

/// Returns the topics that an earlier attempt has not finished. Fails if the cluster has topics of its own.
fn unfinished_topics(service: &Service, source: u64, saved: &ClusterState) -> Result<BTreeSet<TopicId>, Refused> {
    let metadata = service.metadata();
    let mut ids: BTreeSet<_> = saved.topics.iter().map(|topic| topic.id).collect();
    let is_foreign = |topic: &Topic| !ids.contains(&topic.id) || mark_of(topic).is_some_and(|mark| mark != source);
    let foreign = metadata.topics.iter().filter(|(_, topic)| is_foreign(topic)).map(|(name, _)| name);
    if let Some(names) = list(foreign) {
        return Err(refusal(format!(
            "a restore without --topic needs a cluster without topics; use a new one, or stop the clients of this one and \
             delete these: {names}"
        )));
    }
    if let Some(names) =
        list(saved.topics.iter().filter(|topic| metadata.is_recoverable(topic.id)).map(|topic| &topic.name))
    {
        return Err(refusal(format!(
            "these topics of an earlier attempt are in their grace period; purge them first: {names}"
        )));
    }
    ids.retain(|id| metadata.topic(*id).is_none_or(|topic| topic.settings.is_restoring()));
    Ok(ids)
}

/// Names the first items; `None` if there are none.
pub(crate) fn list(items: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    let mut items = items.into_iter();
    let mut names: Vec<_> = items.by_ref().take(NAMED_MAX).map(|item| item.to_string()).collect();
    names.extend(Some(items.count()).filter(|more| *more > 0).map(|more| format!("and {more} more")));
    (!names.is_empty()).then(|| names.join(", "))
}

struct Restore<'a> {
    service: &'a Service,
    source: u64,
    catalog: &'a Catalog,
    report: &'a RefCell<ClusterRestore>,
    unfinished: BTreeSet<TopicId>,
    /// What [`mark_of`] returns for these topics.
    mark: u64,
    /// The id of the original, if a single topic is copied.
    original: Option<TopicId>,
    /// Present if that is a dead-letter topic, and gets another name.
    letters: Option<LetterRenaming>,
}

impl Restore<'_> {
    /// Returns the partition from which one of this cluster is restored.
    fn origin(&self, partition: TopicPartition) -> TopicPartition {
        TopicPartition { topic: self.original.unwrap_or(partition.topic), ..partition }
    }

    /// Gives the topics the settings that were in effect, and notes what is doubtful about the source.
    fn prepare(&self, saved: &mut ClusterState) {
        let Self { service, catalog, .. } = self;
        self.report.borrow_mut().partitions_total = saved.topics.iter().map(|topic| u64::from(topic.partitions)).sum();
        self.note("these manifests cannot be read, so older state may be restored", &catalog.unreadable);
        let has_key = service.bucket().config().key_file.is_some();
        let unencrypted = catalog.newest.values().filter(|found| has_key && !found.is_encrypted);
        self.note(
            "these manifests are not encrypted, so anyone with access to the bucket could have written them",
            BTreeSet::from_iter(unencrypted.map(|found| &found.manifest)),
        );
        let inherited = catalog.newest.values().map(|found| found.cluster).filter(|cluster| *cluster != self.source);
        self.note(
            "the cluster had not saved all its state yet, so a part comes from these ancestors",
            BTreeSet::from_iter(inherited).iter().map(|cluster| format!("{cluster:016x}")),
        );
        let names =
            |is_selected: fn(&&TopicState) -> bool| saved.topics.iter().filter(is_selected).map(|topic| &topic.name);
        self.note(
            "these topics were not tiered, and have at most their archived records",
            names(|topic| !topic.is_tiered),
        );
        self.note(
            "these topics were still being restored, and are incomplete",
            names(|topic| topic.settings.restoring_backup().is_some()),
        );
        if saved.defaults.is_empty() {
            self.note(
                "the original's default retention is unknown, so these topics keep all records until you set retention.ms",
                names(|topic| topic.is_tiered && topic.settings.value_of(RETENTION_MS).is_none()),
            );
        }

        let (defaults, level) = (service.broker.default_settings(), service.controller.feature_level());
        let unlimited = [RETENTION_MS, RETENTION_BYTES].map(|name| (name.into(), UNLIMITED.into())).into();
        for topic in &mut saved.topics {
            let inherited = match saved.defaults.is_empty() && topic.is_tiered {
                _ if ArchiveBug::DefaultsNotRestored.is_injected() => &defaults,
                true => &unlimited,
                false => &saved.defaults,
            };
            adapt_settings(&mut topic.settings, inherited, &defaults, level);
        }
    }

    async fn run(&self, saved: &ClusterState) -> Result<(), Refused> {
        let topics: Vec<_> = saved.topics.iter().filter(|topic| self.unfinished.contains(&topic.id)).collect();
        let nodes = u32::try_from(self.service.metadata().nodes.len()).unwrap_or(u32::MAX);
        for topic in &topics {
            self.create(topic, topic.replication_factor.min(nodes)).await?;
        }
        let reduced = saved.topics.iter().filter(|topic| topic.replication_factor > nodes);
        self.note("these topics have fewer replicas than before, for lack of nodes", reduced.map(|topic| &topic.name));

        let logs = self.restore_partitions(&saved.topics).await?;
        self.restore_queues(&topics, &logs).await?;
        self.restore_groups(&logs).await?;
        // Once a topic is finished, the cluster may have been in use.
        if topics.len() == saved.topics.len() && self.original.is_none() {
            self.restore_access(saved).await?;
        }

        for topic in topics {
            self.alter(&topic.name, RestoreSettings(&topic.settings).last()).await?;
        }
        Ok(())
    }

    fn note(&self, text: &str, items: impl IntoIterator<Item = impl ToString>) {
        self.report.borrow_mut().notes.extend(list(items).map(|items| format!("{text}: {items}")));
    }

    async fn execute(&self, command: Command) -> Result<(), Refused> {
        let controller = &self.service.controller;
        retry(async || {
            controller.execute(command.clone(), COMMAND_TIMEOUT).await.map(drop).map_err(|it| it.to_api_error())
        })
        .await
    }

    async fn alter(&self, name: &TopicName, settings: Vec<(String, Option<String>)>) -> Result<(), Refused> {
        self.execute(Command::AlterTopic(AlterTopic {
            name: name.clone(),
            settings,
            partitions: 0,
            avoid: BTreeSet::new(),
        }))
        .await
    }

    async fn create(&self, topic: &TopicState, replication_factor: u32) -> Result<(), Refused> {
        let TopicState { name, id, partitions, settings, creator, replication_factor: _, is_tiered: _ } = topic.clone();
        let settings = RestoreSettings(&settings).initial(&format!("{:016x}", self.mark));
        let avoid = BTreeSet::new();
        self.execute(Command::CreateTopic(CreateTopic {
            name,
            id,
            partitions,
            replication_factor,
            settings,
            avoid,
            creator,
        }))
        .await
    }

    /// Restores the settings of consumer groups, and the users, tokens, keys, ACLs and quotas.
    async fn restore_access(&self, saved: &ClusterState) -> Result<(), Refused> {
        for (group, settings) in &saved.group_settings {
            let changes = settings.iter().map(|(name, value)| (name.clone(), Some(value.clone()))).collect();
            self.execute(Command::AlterGroupSettings(AlterGroupSettings { group: group.clone(), changes })).await?;
        }

        let security = self.service.metadata().security.clone();
        let present: BTreeSet<_> = security.export().iter().map(encode).collect();
        let mut changes: Vec<_> = saved.security.iter().filter(|it| !present.contains(&encode(it))).cloned().collect();
        changes
            .extend((saved.security_mode != security.mode()).then_some(SecurityChange::SetMode(saved.security_mode)));
        for changes in changes.chunks(limits::SECURITY_CHANGES_MAX) {
            let seed = self.service.broker.seed_for(&security);
            self.execute(Command::ChangeSecurity(ChangeSecurity { changes: changes.to_vec(), seed })).await?;
        }
        Ok(())
    }
}
