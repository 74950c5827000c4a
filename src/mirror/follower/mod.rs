//! Copies the records of the mirrored partitions that this node leads.
//!
//! Each mirror has one task that finds the partitions' leaders at the source, and one fetch loop for each of those.
//! A second such task copies from its side topics, with this cluster as the source.
//!
//! **Invariant:** memory does not depend on the backlog. A loop holds two responses: one is appended while the next is
//! fetched. The loops of a node share [`FETCHED_BYTES_MAX`].

mod ages;
mod batches;
mod fetch_loop;
mod history;
mod legacy;
mod markers;
mod partition;
mod probe;
mod progress;
mod queues;
mod report;

pub(crate) use partition::Follower;
pub(crate) use probe::probe;
pub(crate) use report::STALL_TIMEOUT;

use crate::{
    Node, POLL_INTERVAL,
    error::{Error, Result},
    source::{Leader, Source, Topic},
    tasks::Tasks,
};
use futures_util::future::join3;
use highwater_broker::controller::machine::Metadata;
use highwater_protocol::{
    api::MirrorState,
    clock,
    types::{TopicId, TopicPartition},
};
use highwater_util::{Backoff, retry};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::time::Instant;

/// The bytes that all fetch loops of a node request at a time.
const FETCHED_BYTES_MAX: u32 = 24 << 20;
/// Interval at which the source's leaders are looked up while nothing fails.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Backoff = Backoff::new(POLL_INTERVAL, Duration::from_secs(5));

/// The followers of the partitions that this node leads.
#[derive(Default)]
pub(crate) struct Followers {
    by_partition: RefCell<BTreeMap<TopicPartition, Rc<Follower>>>,
    /// The number of fetch loops of each task.
    loops: RefCell<BTreeMap<(String, Origin), usize>>,
}

/// Where the followers of one task fetch from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Source,
    SideTopics,
}

impl Follower {
    fn origin(&self) -> Origin {
        if self.shared_end.is_some() { Origin::SideTopics } else { Origin::Source }
    }
}

impl Followers {
    pub(crate) fn all(&self) -> Vec<Rc<Follower>> {
        self.by_partition.borrow().values().cloned().collect()
    }

    /// Returns the followers of a mirror that have something to fetch.
    fn active(&self, metadata: &Metadata, link: &str, origin: Origin) -> Vec<Rc<Follower>> {
        let all = self.by_partition.borrow();
        let own = all.values().filter(|follower| follower.link == link && follower.origin() == origin);
        own.filter(|follower| follower.is_active(metadata)).cloned().collect()
    }

    /// Creates a follower for each new leadership or role, and drops the others.
    fn update(&self, node: &Node, metadata: &Metadata) {
        let mut before = self.by_partition.take();
        if metadata.mirrors.topics.is_empty() {
            return;
        }
        let followers = node.led_partitions().into_iter().filter_map(|handle| {
            let partition = handle.partition();
            let (linked, _) = metadata.mirrors.find(partition.topic)?;
            let state = metadata.mirrors.state_of(partition.topic)?;
            let is_current = |follower: &Rc<Follower>| follower.is_current(&handle, linked, state);
            let new = || Follower::new(handle.clone(), metadata).map(Rc::new);
            Some((partition, before.remove(&partition).filter(is_current).or_else(new)?))
        });
        self.by_partition.replace(followers.collect());
    }
}

pub(crate) async fn run(node: &Node) {
    let mut links = Tasks::new();
    loop {
        let metadata = node.metadata();
        node.followers.update(node, &metadata);
        let followers = node.followers.all();
        let active = followers.iter().filter(|follower| follower.is_active(&metadata));
        let active = BTreeSet::from_iter(active.map(|follower| (follower.link.as_str(), follower.origin())));
        node.followers.loops.borrow_mut().retain(|(link, origin), _| active.contains(&(link.as_str(), *origin)));

        let with_url = |(name, origin): (&str, Origin)| {
            Some((name.to_owned(), origin, metadata.mirrors.links.get(name)?.config.source.clone()))
        };
        links.set(active.into_iter().filter_map(with_url).collect(), |(name, origin, url)| {
            crate::source::reload::until_reloaded(node, name.clone(), follow(node, name, origin, url))
        });
        drop(followers);
        links.run_during(tokio::time::sleep(POLL_INTERVAL)).await;
    }
}

/// A partition here, with its leader at the source.
type Route = (Rc<Follower>, Leader);

/// What the tasks of one mirror share on this node.
struct Link<'a> {
    node: &'a Node,
    name: String,
    origin: Origin,
    source: Source,
    /// The source's topics, by name.
    topics: RefCell<Option<BTreeMap<String, Topic>>>,
    /// The partitions of each of the source's nodes.
    routes: RefCell<BTreeMap<u32, Vec<Route>>>,
    /// Whether something has failed that newer metadata of the source may fix.
    needs_lookup: Cell<bool>,
    /// The time until which the throttle holds back fetches, and its rate when that was set.
    throttled_until: Cell<(Instant, Option<u64>)>,
}

async fn follow(node: &Node, name: String, origin: Origin, url: String) {
    let report = |error: &Error| {
        let followers = node.followers.active(&node.metadata(), &name, origin);
        followers.iter().for_each(|follower| follower.fail(error.clone()));
        true
    };
    let connect = || async {
        match origin {
            Origin::Source => Source::connect_mirror(node, &name, &url).await,
            Origin::SideTopics => Source::local(node).await,
        }
    };
    let Ok(source) = retry(RETRY_BACKOFF, report, connect).await else { return };

    let link = &Link {
        node,
        name,
        origin,
        source,
        topics: RefCell::default(),
        routes: RefCell::default(),
        needs_lookup: Cell::new(true),
        throttled_until: Cell::new((clock::now(), None)),
    };
    let fetch = async {
        let mut loops = Tasks::new();
        loop {
            link.route();
            loops.set(link.routes.borrow().keys().copied().collect(), |leader| fetch_loop::run(link, leader));
            loops.run_during(tokio::time::sleep(POLL_INTERVAL)).await;
        }
    };
    join3(link.look_up_leaders(), fetch, progress::run(link)).await;
}

impl Link<'_> {
    fn followers(&self, metadata: &Metadata) -> Vec<Rc<Follower>> {
        self.node.followers.active(metadata, &self.name, self.origin)
    }

    async fn look_up_leaders(&self) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            self.needs_lookup.set(false);
            let metadata = self.node.metadata();
            // All of the mirror's topics, so that a new leader here finds its source at once.
            let names = metadata.mirrors.topics_of(&self.name).filter_map(|(id, _)| metadata.name_of(id).cloned());
            match self.source.topics(Some(names.collect())).await {
                Ok(topics) => {
                    drop(self.topics.replace(Some(topics.into_iter().map(|it| (it.name.clone(), it)).collect())))
                }
                Err(error) => {
                    // Another cluster may have taken the source's place.
                    if !error.is_transient() {
                        self.topics.take();
                        self.routes.take();
                    }
                    self.needs_lookup.set(true);
                    self.followers(&metadata).iter().for_each(|it| it.explain_stall(&error));
                }
            }

            let next = clock::now() + LOOKUP_INTERVAL;
            tokio::time::sleep(backoff.next_delay()).await;
            while !self.needs_lookup.get() && clock::now() < next {
                backoff = RETRY_BACKOFF;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Assigns each partition to the fetch loop of its leader at the source.
    fn route(&self) {
        let Some(topics) = &*self.topics.borrow() else { return };
        let mut routes = BTreeMap::<_, Vec<_>>::new();
        for follower in self.followers(&self.node.metadata()) {
            let (topic, partition) = (topics.get(follower.source_name.as_str()), follower.handle.partition().partition);
            let is_missing = |it: &Topic| {
                it.id == follower.source_id && it.error.is_none() && it.leaders.len() <= partition as usize
            };
            follower.fetches.borrow_mut().is_missing_at_source = topic.is_some_and(is_missing);
            match find_leader(topic, follower.source_id, partition) {
                Ok(leader) => routes.entry(leader.node).or_default().push((follower, leader)),
                Err(error) => {
                    self.needs_lookup.set(self.needs_lookup.get() || follower.state != MirrorState::Promoted);
                    follower.explain_stall(&error);
                }
            }
        }
        self.node.followers.loops.borrow_mut().insert((self.name.clone(), self.origin), routes.len());
        self.routes.replace(routes);
    }
}

fn find_leader(topic: Option<&Topic>, id: TopicId, partition: u32) -> Result<Leader> {
    let Some(topic) = topic else {
        return Err(Error::Unavailable(
            "the source no longer has the topic; delete it here, or promote it with --topics and --force".into(),
        ));
    };
    topic.error.clone().map_or(Ok(()), Err)?;
    if topic.id != id {
        let problem = "the topic has been deleted and created again at the source; run `highwater mirror resync`";
        return Err(Error::Invalid(problem.into()));
    }
    let leader = topic
        .leaders
        .get(partition as usize)
        .ok_or_else(|| Error::Unavailable("the source lacks this partition".into()))?;
    leader.ok_or_else(|| Error::Unavailable("the partition has no leader at the source".into()))
}
