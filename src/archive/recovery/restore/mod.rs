//! Restores another cluster's state in this one, from the bucket.
//!
//! ```text
//!  topics, marked as incomplete ─▶ objects ─▶ queues ─▶ group offsets ─▶ users and ACLs ─▶ final settings, without the mark
//! ```
//! **Invariants**
//! - Every step can be repeated, on any node. A restore that has finished is never repeated.
//! - No topic serves clients before the ACLs apply.
//! - Nothing below the other cluster's prefix changes.

mod partitions;
mod positions;

use super::Catalog;
use crate::{
    BucketError, COMMAND_TIMEOUT, Service,
    format::{manifest::Key, names::Folder},
};
use highwater_broker::controller::machine::{
    AlterGroupSettings, AlterTopic, ChangeSecurity, Command, CreateTopic, Topic,
};
use highwater_protocol::{
    api::{ArchivedCluster, ClusterRestore, ClusterState, ErrorCode, Refused, TopicState},
    clock, construct,
    copy::{Copier, RestoreSettings, adapt_settings},
    limits,
    types::{RESTORE_SETTING, TopicId, TopicName, encode, security::SecurityChange},
};
use highwater_util::Backoff;
use std::{cell::RefCell, collections::BTreeSet, time::Duration};

/// The time for which a step is repeated while the cluster or the bucket is unavailable.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// The number of requests to partitions or coordinators that are in flight at a time.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// The number of items that a note names.
const NAMED_MAX: usize = 5;

pub(super) fn refusal(message: impl Into<String>) -> Refused {
    Refused::with_error_code(ErrorCode::ARCHIVE_REFUSED, message)
}

impl From<BucketError> for Refused {
    fn from(error: BucketError) -> Self {
        let is_transient = matches!(error, BucketError::Unavailable(_));
        Self::with_error_code(
            if is_transient { ErrorCode::ARCHIVE_UNAVAILABLE } else { ErrorCode::ARCHIVE_DAMAGED },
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
pub(super) async fn run(
    service: &Service,
    cluster: u64,
    source: u64,
    report: &RefCell<ClusterRestore>,
) -> Result<(), Refused> {
    if source == cluster {
        return Err(refusal(
            "this is the cluster that is to be restored; start a new one, with empty data directories",
        ));
    }
    if let Some(mut finished) = finished(service, cluster, source).await? {
        finished.notes.push("this is the report of an earlier restore; nothing was changed now".into());
        report.replace(finished);
        return Ok(());
    }

    if !service.bucket().list(&Folder::Restored.of(cluster)).await?.is_empty() {
        return Err(refusal("another cluster was restored here; start a new one, with empty data directories"));
    }

    let catalog = retry(async || Catalog::load(service.bucket(), source).await).await?;
    let Some(mut saved) = catalog.get::<ClusterState>(Key::Cluster)? else {
        let no_manifest =
            || refusal(format!("the bucket has no manifest of cluster {source:016x}; see `highwater archive list`"));
        return Err(catalog.unreadable.first().map_or_else(no_manifest, |error| refusal(error.to_string())));
    };
    retry(async || service.controller.sync(COMMAND_TIMEOUT).await.map_err(|error| error.to_api_error())).await?;
    retry(async || service.controller.ensure_feature_level(limits::ARCHIVE_SINCE, COMMAND_TIMEOUT).await).await?;

    service.controller.has_feature_level(limits::ROLES_SINCE, COMMAND_TIMEOUT).await;
    let (defaults, level) = (service.broker.default_settings(), service.controller.feature_level());
    saved.topics.iter_mut().for_each(|topic| adapt_settings(&mut topic.settings, &saved.defaults, &defaults, level));

    let restore =
        Restore { service, source, catalog: &catalog, report, unfinished: unfinished_topics(service, source, &saved)? };
    report.borrow_mut().partitions_total = saved.topics.iter().map(|topic| u64::from(topic.partitions)).sum();
    restore.note("these manifests cannot be read, so older state may be restored", &catalog.unreadable);
    restore.note(
        "these topics were not tiered, and have at most their archived records",
        saved.topics.iter().filter(|it| !it.is_tiered).map(|it| &it.name),
    );
    restore.note("these mirrors are not restored, and their topics are writable", &saved.mirrors);
    restore.run(&saved).await?;

    let mut finished = report.borrow().clone();
    finished.is_done = true;
    finished.omitted = Copier::Bucket.omissions_of(&saved);
    finished.clusters = vec![construct!(ArchivedCluster { id: source, written_ms: catalog.written_ms })];
    retry(async || service.bucket().put_value(Folder::Restored.name(cluster, &[source]), &finished).await).await?;
    report.replace(finished);
    Ok(())
}

/// Returns the topics that an earlier attempt has not finished. Fails if the cluster has topics of its own.
fn unfinished_topics(service: &Service, source: u64, saved: &ClusterState) -> Result<BTreeSet<TopicId>, Refused> {
    let metadata = service.metadata();
    let mut ids: BTreeSet<_> = saved.topics.iter().map(|topic| topic.id).collect();
    let is_foreign = |topic: &Topic| {
        !ids.contains(&topic.id) || topic.settings.get(RESTORE_SETTING).is_some_and(|it| it != format!("{source:016x}"))
    };
    let foreign = metadata.topics.iter().filter(|(_, topic)| is_foreign(topic)).map(|(name, _)| name);
    if let Some(names) = list(foreign) {
        return Err(refusal(format!(
            "a restore needs a cluster without topics; stop its clients, and delete these: {names}"
        )));
    }
    ids.retain(|id| metadata.topic(*id).is_none_or(|topic| topic.settings.is_restoring()));
    Ok(ids)
}

/// Names the first items; `None` if there are none.
fn list(items: impl IntoIterator<Item = impl ToString>) -> Option<String> {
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
}

impl Restore<'_> {
    async fn run(&self, saved: &ClusterState) -> Result<(), Refused> {
        let topics: Vec<_> = saved.topics.iter().filter(|topic| self.unfinished.contains(&topic.id)).collect();
        let nodes = u32::try_from(self.service.metadata().nodes.len()).unwrap_or(u32::MAX);
        for topic in &topics {
            self.create(topic, topic.replication_factor.min(nodes)).await?;
        }
        let reduced = saved.topics.iter().filter(|topic| topic.replication_factor > nodes);
        self.note("these topics have fewer replicas than before, for lack of nodes", reduced.map(|topic| &topic.name));

        let ends = self.restore_partitions(&saved.topics).await?;
        self.restore_queues(&topics, &ends).await?;
        self.restore_groups(&ends).await?;
        // Once a topic is finished, the cluster may have been in use.
        if topics.len() == saved.topics.len() {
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

    /// Creates a topic with its former id.
    async fn create(&self, topic: &TopicState, replication_factor: u32) -> Result<(), Refused> {
        let TopicState { name, id, partitions, settings, creator, replication_factor: _, is_tiered: _ } = topic.clone();
        let settings = RestoreSettings(&settings).initial(&format!("{:016x}", self.source));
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
