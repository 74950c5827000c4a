//! What follows a source besides its records. It runs on the controller leader, one task for each mirror.

pub(crate) mod groups;
pub(crate) mod hand_over;
pub(crate) mod own_offsets;
pub(crate) mod security;
pub(crate) mod side_topics;
pub(crate) mod switchover;
pub(crate) mod topics;

use crate::{
    Node, POLL_INTERVAL,
    error::{Error, Result},
    recovery_point::{RecoveryPoint, store_if_old},
    source::Source,
    status::Outcome,
    tasks::Tasks,
};
use futures_util::future::{join, join3, join5};
use highwater_broker::controller::machine::{Link, LinkState};
use highwater_protocol::{api::MirrorState, clock};
use highwater_util::{Backoff, retry};
use std::{cell::Cell, collections::BTreeSet, time::Duration};

const TOPICS_INTERVAL: Duration = Duration::from_secs(5);
const GROUPS_INTERVAL: Duration = Duration::from_secs(1);
const SECURITY_INTERVAL: Duration = Duration::from_secs(5);
const WATCH_INTERVAL: Duration = Duration::from_secs(10);
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(500);
/// How many times as long as its rounds take a job pauses, so that a large source is not kept busy.
const PAUSE_FACTOR: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A mirror in one state, with a client of its source.
pub(crate) struct Mirror<'a> {
    pub(crate) node: &'a Node,
    pub(crate) name: &'a str,
    pub(crate) link: &'a Link,
    pub(crate) source: &'a Source,
}

pub(crate) async fn run(node: &Node) {
    join(coordinate_mirrors(node), side_topics::finish_rejoins(node)).await;
}

async fn coordinate_mirrors(node: &Node) {
    let controller = &node.service.controller;
    let mut tasks = Tasks::new();
    loop {
        let metadata = node.metadata();
        let is_leader = controller.leader() == Some(controller.node());
        let links = metadata.mirrors.links.iter().filter(|(_, link)| is_leader && has_work(link));
        // A task starts again with each change of its mirror's state or config.
        let keys: BTreeSet<_> = links
            .map(|(name, link)| (name.clone(), link.since, highwater_protocol::types::encode(&link.config)))
            .collect();
        node.findings.forget(|mirror| !keys.iter().any(|(name, ..)| name == mirror));
        tasks.set(keys, |(name, ..)| crate::source::reload::until_reloaded(node, name.clone(), coordinate(node, name)));
        tasks.run_during(tokio::time::sleep(POLL_INTERVAL)).await;
    }
}

fn has_work(link: &Link) -> bool {
    match MirrorState::from(link.state) {
        MirrorState::Mirroring | MirrorState::SwitchingOver | MirrorState::Promoted => true,
        MirrorState::Draining => link.timeout_ms > 0,
        MirrorState::Paused => link.config.reverse.is_some(),
        _ => false,
    }
}

async fn coordinate(node: &Node, name: String) {
    node.findings.forget(|mirror| mirror == name);
    let Some(link) = node.metadata().mirrors.links.get(&name).cloned() else { return };
    match link.state {
        LinkState::SwitchingOver => return switchover::run(node, &name, &link).await,
        LinkState::Draining(attempt) => return switchover::expire_drain(node, &name, &link, attempt).await,
        _ => {}
    }

    let Some(source) = connect(node, &name, &link).await else { return };
    let mirror = Mirror { node, name: &name, link: &link, source: &source };
    if is_watching(&link) {
        return mirror.repeat("watch the source", WATCH_INTERVAL, async || Ok(topics::watch(&mirror).await)).await;
    }
    if link.state != LinkState::Mirroring {
        return mirror.repeat("hand over", HAND_OVER_INTERVAL, async || hand_over::step(&mirror).await).await;
    }

    join3(
        mirror.repeat("reopen the source", TOPICS_INTERVAL, async || hand_over::step(&mirror).await),
        mirror.repeat("set aside unmirrored records", GROUPS_INTERVAL, async || {
            side_topics::after_failover(&mirror).await
        }),
        mirror.copy_state(),
    )
    .await;
}

/// Whether the source of a promoted mirror is only checked for new records. It is expected to go away.
fn is_watching(link: &Link) -> bool {
    MirrorState::from(link.state) == MirrorState::Promoted && link.config.reverse.is_none()
}

async fn connect(node: &Node, name: &str, link: &Link) -> Option<Source> {
    const CONNECT: &str = "connect to the source";
    let backoff = Backoff::constant(if is_watching(link) { WATCH_INTERVAL } else { GROUPS_INTERVAL });
    let report = |error: &Error| {
        if !is_watching(link) {
            node.findings.record(name, CONNECT, Err(error.clone()));
        }
        true
    };
    let source = retry(backoff, report, || Source::connect_mirror(node, name, &link.config.source)).await.ok()?;
    node.findings.record(name, CONNECT, Ok(Outcome::default()));
    Some(source)
}

impl Mirror<'_> {
    /// Keeps copying everything that the followers do not. Never returns.
    async fn copy_state(&self) {
        let (mut groups, mut security) = (groups::Copier::default(), security::Copier::default());
        let (mut point, reached) = (RecoveryPoint::default(), Cell::new(None));
        let measure = async || {
            // The other jobs report a source that fails.
            let outcome = point.advance(self).await.unwrap_or_default();
            reached.set(point.reached);
            Ok(outcome)
        };
        join5(
            self.repeat("copy the topics", TOPICS_INTERVAL, async || topics::copy(self).await),
            self.repeat("copy the group offsets", GROUPS_INTERVAL, async || groups.copy(self).await),
            self.repeat("copy the users and ACLs", SECURITY_INTERVAL, async || security.copy(self).await),
            self.repeat("measure the lag", TOPICS_INTERVAL, measure),
            self.repeat("store the recovery point", TOPICS_INTERVAL, async || store_if_old(self, reached.get()).await),
        )
        .await;
    }

    async fn repeat(&self, job: &'static str, interval: Duration, mut round: impl AsyncFnMut() -> Result<Outcome>) {
        let mut previous = Duration::ZERO;
        let pause = Cell::new(interval);
        let timed_round = async || {
            let started = clock::now();
            self.node.findings.record(self.name, job, round().await);
            // A single slow round is a delay in the network, after which the copy is outdated.
            let elapsed = clock::now() - started;
            pause.set(interval.max((elapsed.min(previous) * PAUSE_FACTOR).min(PAUSE_MAX)));
            previous = elapsed;
        };
        self.node.service.controller.background().periodic_from_now(job, || pause.get(), timed_round).await;
    }
}
