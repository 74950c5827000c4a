//! What this node knows of the mirrors: for `DescribeMirrors`, the cluster's health, the metrics and the log.

use crate::{
    Node,
    error::{Error, Result},
    follower::STALL_TIMEOUT,
};
use highwater_broker::{
    controller::machine::{LinkState, Metadata},
    metrics::{MirrorLabel, MirroredTopicLabels},
};
use highwater_protocol::{
    api::{MirrorList, MirrorStatus, MirroredPartition, MirroredTopic},
    clock, construct,
    types::{TopicId, TopicPartition},
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// The most problems, and the most notes, of one job of a coordinator.
const FINDINGS_MAX: usize = 100;
/// The most problems of one mirror that are logged and sent to the other nodes.
const PUBLISHED_PROBLEMS_MAX: usize = 10;

/// The result of one round of a coordinator's job.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) problems: Vec<String>,
    pub(crate) notes: Vec<String>,
}

/// The latest outcomes of the coordinators on this node, by mirror and job.
#[derive(Default)]
pub(crate) struct Findings(RefCell<BTreeMap<(String, &'static str), Finding>>);

#[derive(Default)]
struct Finding {
    outcome: Outcome,
    /// The last error, and the time since which the job has been failing.
    failure: Option<(Error, Instant)>,
}

impl Findings {
    /// Records the result of a job, which is named by what it does: "copy the topics".
    pub(crate) fn record(&self, mirror: &str, job: &'static str, result: Result<Outcome>) {
        let mut findings = self.0.borrow_mut();
        let finding = findings.entry((mirror.into(), job)).or_default();
        match result {
            Ok(mut outcome) => {
                outcome.problems.truncate(FINDINGS_MAX);
                outcome.notes.truncate(FINDINGS_MAX);
                *finding = Finding { outcome, failure: None };
            }
            Err(error) => {
                finding.failure = Some((error, finding.failure.take().map_or_else(clock::now, |(_, since)| since)))
            }
        }
    }

    pub(crate) fn forget(&self, is_forgotten: impl Fn(&str) -> bool) {
        self.0.borrow_mut().retain(|(mirror, _), _| !is_forgotten(mirror));
    }

    fn add_to(&self, status: &mut MirrorStatus) {
        for ((_, job), finding) in self.0.borrow().iter().filter(|((mirror, _), _)| *mirror == status.name) {
            status.problems.extend_from_slice(&finding.outcome.problems);
            status.notes.extend_from_slice(&finding.outcome.notes);
            if let Some((error, since)) = &finding.failure {
                let needs_attention = !error.is_transient() || clock::now() >= *since + STALL_TIMEOUT;
                let list = if needs_attention { &mut status.problems } else { &mut status.notes };
                list.push(format!("cannot {job}: {error}"));
            }
        }
    }
}

/// Describes all mirrors, with the partitions that this node leads.
pub(crate) async fn describe(node: &Node) -> MirrorList {
    let mut transactions = BTreeMap::new();
    for follower in node.followers.all().iter().filter(|follower| follower.handle.has_open_transactions()) {
        // Those of this cluster's own producers have a number.
        let open = follower.handle.open_transactions(None).await.unwrap_or_default();
        let open = open.into_iter().filter(|it| it.ticket.number == 0);
        let open = open.filter_map(|it| Some((it.ticket.producer.producer, it.first_offset?)));
        transactions.insert(follower.handle.partition(), open.collect());
    }
    list(node, &node.metadata(), transactions)
}

fn list(
    node: &Node,
    metadata: &Metadata,
    mut transactions: BTreeMap<TopicPartition, Vec<(highwater_protocol::types::ProducerId, u64)>>,
) -> MirrorList {
    let mut partitions = BTreeMap::<TopicId, Vec<MirroredPartition>>::new();
    for follower in node.followers.all() {
        let partition = follower.handle.partition();
        let Some(link) = metadata.mirrors.links.get(&follower.link) else { continue };
        let mut report = follower.report(metadata, link.acknowledged_ms);
        report.open_transactions = transactions.remove(&partition).unwrap_or_default();
        partitions.entry(partition.topic).or_default().push(report);
    }

    let mut mirrors = Vec::new();
    for (name, link) in &metadata.mirrors.links {
        let topics = metadata.mirrors.topics_of(name).filter_map(|(id, _)| {
            Some(construct!(MirroredTopic {
                name: metadata.name_of(id)?.to_string(),
                state: metadata.mirrors.state_of(id)?,
                partition_count: u32::try_from(metadata.topic(id)?.partitions.len()).ok()?,
                partitions: partitions.remove(&id).unwrap_or_default(),
            }))
        });
        let mut topics: Vec<_> = topics.collect();
        topics.sort_unstable_by(|a, b| a.name.cmp(&b.name));

        let mut status = construct!(MirrorStatus {
            name: name.clone(),
            config: link.config.clone(),
            state: link.state.into(),
            topics
        });
        status.notes.extend(link.cancel_reason.clone());
        if link.keeps_writers {
            status.problems.push("no jobs are leased, for a switchover to the other cluster".into());
        } else if let LinkState::Draining(_) = link.state {
            status.problems.push(format!(
                "the topics are read-only for a switchover to the other cluster; if that cluster is lost and they stay \
                 so, run `highwater mirror promote {name} --force`"
            ));
        }
        node.findings.add_to(&mut status);
        if link.state == (LinkState::Promoted { is_forced: true, is_reversed: false }) && link.config.reverse.is_some()
        {
            status.notes.push(format!(
                "the old primary has not become the mirror yet; if it is gone for good, run `highwater mirror delete {name}`"
            ));
        }
        mirrors.push(status);
    }
    MirrorList { version: metadata.version, mirrors }
}

/// Keeps the metrics and the cluster's health up to date, and logs each new problem.
pub(crate) async fn publish(node: &Node) {
    let (controller, metrics) = (&node.service.controller, &node.service.broker.metrics().mirrors);
    let mut published = BTreeSet::new();
    let round = async || {
        let mirrors = list(node, &node.metadata(), BTreeMap::new()).mirrors;
        let followers = node.followers.all();

        let mut problems = Vec::new();
        let (mut lags, mut ages, mut problem_counts) = (Vec::new(), Vec::new(), Vec::new());
        for mirror in mirrors {
            let own = mirror.all_problems();
            let MirrorStatus { name, topics, .. } = mirror;
            for topic in topics.iter().filter(|topic| topic.state.is_mirror()) {
                let lag = topic.partitions.iter().filter_map(MirroredPartition::lag).reduce(u64::saturating_add);
                let labels = MirroredTopicLabels { mirror: name.clone(), topic: topic.name.clone() };
                lags.extend(lag.map(|lag| (labels, lag)));
            }
            let age =
                followers.iter().filter(|follower| follower.link == name).map(|follower| follower.fetch_age()).max();
            ages.push((MirrorLabel { mirror: name.clone() }, age.unwrap_or_default().as_secs()));

            problems.extend(own.iter().take(PUBLISHED_PROBLEMS_MAX).map(|problem| format!("mirror {name}: {problem}")));
            problem_counts.push((MirrorLabel { mirror: name }, own.len() as u64));
        }
        metrics.lag_records.replace(lags);
        metrics.fetch_age_seconds.replace(ages);
        metrics.problems.replace(problem_counts);

        // The details of a problem may change with every fetch.
        let subject = |problem: &String| problem.split(": ").take(2).collect::<String>();
        for problem in problems.iter().filter(|problem| !published.contains(&subject(problem))) {
            tracing::warn!(%problem, "mirror needs attention");
        }
        published = problems.iter().map(subject).collect();
        if controller.replica_health().set_mirror_problems(controller.node(), problems) {
            controller.leaders().notify_subscribers();
        }
    };
    controller.background().periodic("publish the status of mirrors", PUBLISH_INTERVAL, round).await;
}

/// Returns the state of a mirror in the whole cluster.
pub(crate) async fn gather(node: &Node, name: &str) -> Result<MirrorStatus> {
    let mirrors = node.client.admin().mirrors().await.map_err(Error::local)?;
    mirrors
        .into_iter()
        .find(|mirror| mirror.name == name)
        .ok_or_else(|| Error::local(format!("mirror {name} is not known yet")))
}
