//! The world of one simulation run: nodes with their disks, the network and the history, plus the phases of the run.
//!
//! The phases are set-up, the fault phase, and healing, in which the cluster must recover and
//! is read once more. The history is the list of events that the checker reads; a process is a client, by its id there.
//! An incarnation is one run of a node's process.

use super::{
    Options, Step, Sums, admins, clients, finish, jobs, nemesis,
    net::{ClientPath, Net},
    nodes::{EPOCH_MS, Place, start_again},
    pipeline,
    quorum_guard::{Damage, Votes},
    reach::Reach,
    sometimes::{EXISTS, FAILED, RESET},
};
use crate::{
    history::{Because, Fact, History, Operation, What},
    observe,
};
use futures_util::future::BoxFuture;
use highwater::{
    client::{Client, Delivery, Host},
    controller::machine::ReplicaState,
};
use highwater_raft::{
    GroupId,
    env::{Env, TaskSet},
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::{sync::mpsc, time::Instant};

/// Time limit for set-up, and for each step of healing; beyond it the run counts as stuck.
const BOUND: Duration = Duration::from_secs(90);
/// Budget of task polls per virtual second, over all nodes: a hundred times what a normal run needs. Exceeding it is a
/// livelock.
const POLLS_MAX: u64 = 20_000_000;

/// The shared state of one simulation run.
pub(super) struct World {
    pub(super) options: Options,
    pub(super) env: Env,
    pub(super) net: Net,
    pub(super) sums: RefCell<Sums>,
    pub(super) ways: RefCell<Vec<(u32, ClientPath)>>,
    pub(super) reach: RefCell<Reach>,
    history: Rc<RefCell<History>>,
    begun: Instant,
    calm: Cell<bool>,
    over: Cell<bool>,
    /// Whether the work queue is empty and will get no more jobs.
    drained: Cell<bool>,
    /// The condition that the run is waiting for, for reports.
    waits: RefCell<String>,
    pub(super) nodes: RefCell<BTreeMap<u32, Place>>,
    pub(super) lives: Cell<u64>,
    pub(super) damaged: Cell<Option<Damage>>,
    /// The highest metadata version that any node had when it stopped.
    pub(super) known: Cell<u64>,
    pub(super) votes: RefCell<Votes>,
    /// Number of injected I/O errors on each node's disk, as of the last call of `record_disk_failures`.
    pub(super) failed: RefCell<BTreeMap<u32, u64>>,
    /// Channel for nodes that stopped by themselves: node, incarnation and reason.
    pub(super) stopped: mpsc::UnboundedSender<(u32, u64, String)>,
    /// The last known leader of each partition of the topic, as incarnation and node id.
    leaders: RefCell<BTreeMap<u32, (u64, u32)>>,
    /// Raft groups of the topic's partitions.
    groups: RefCell<BTreeSet<u64>>,
    /// The faults that were drawn from the seed so far, kept so that the run can be saved as a script.
    pub(super) drawn: RefCell<Vec<Step>>,
    /// Offsets that were delivered to the consumer group, per partition.
    got: RefCell<BTreeMap<u32, BTreeSet<u64>>>,
    /// The next offset that the listener (the workload's push subscriber) expects, per partition.
    pub(super) heard: RefCell<BTreeMap<u32, u64>>,
    /// Per partition, the offset of the record that was sent after the fault phase to probe its availability.
    pub(super) asked: RefCell<BTreeMap<u32, u64>>,
}

/// Runs a simulation; returns what it got stuck on, if anything, its coverage counters, and the faults that it drew.
pub(super) async fn run(options: Options, history: Rc<RefCell<History>>) -> (Option<String>, Sums, Vec<Step>) {
    let clients = TaskSet::default();
    let env = Env::simulated(options.seed, EPOCH_MS, clients.clone());
    let net = Net::new(&options, env.random_u64());
    let (stopped, stops) = mpsc::unbounded_channel();
    let world = Rc::new(World {
        env: env.clone(),
        net,
        sums: RefCell::default(),
        ways: RefCell::default(),
        reach: RefCell::default(),
        history,
        begun: Instant::now(),
        calm: Cell::new(false),
        over: Cell::new(false),
        drained: Cell::new(false),
        waits: RefCell::default(),
        nodes: RefCell::default(),
        lives: Cell::new(0),
        damaged: Cell::new(None),
        known: Cell::new(0),
        votes: RefCell::default(),
        failed: RefCell::default(),
        stopped,
        leaders: RefCell::default(),
        groups: RefCell::default(),
        drawn: RefCell::default(),
        got: RefCell::default(),
        heard: RefCell::default(),
        asked: RefCell::default(),
        options,
    });

    super::set_begun(Some(world.begun));
    world.let_be_late(&clients);
    if !world.options.storm.uneven.is_even() {
        world.note(0, What::RealTime);
    }
    highwater_raft::env::limit_polls(Some(POLLS_MAX));

    let hears = Rc::downgrade(&world);
    observe::listen(Some(Rc::new(move |label, fact| {
        if let Some(world) = hears.upgrade() {
            world.hear(label, fact);
        }
    })));

    let restarts = tokio::task::spawn_local(start_again(Rc::downgrade(&world), stops));
    let stuck = live(&world).await.err().map(|why| format!("{why}: {}", world.waits.borrow()));
    restarts.abort();
    let livelock = highwater_raft::env::limit_polls(None);
    let stuck = if livelock { Some(format!("{}: task poll budget exceeded", super::LIVELOCK)) } else { stuck };

    observe::listen(None);
    for node in world.everybody() {
        world.crash(node);
        world.count_failures(node);
    }

    let mut sums = world.sums.borrow().clone();
    world.net.reached().into_iter().for_each(|(what, times)| sums.reach(what, times));
    sums.add_time(world.options.full, world.now() / 1_000);
    (stuck, sums, world.drawn.take())
}

async fn live(world: &Rc<World>) -> Result<(), String> {
    bounded("the nodes to form a cluster and create the topic", async {
        for node in world.everybody() {
            world.nodes.borrow_mut().insert(node, Place::new(world, node));
        }
        let starting = world.everybody().map(|node| world.start(node));
        futures_util::future::join_all(starting).await;

        let client = clients::connect(world, 0).await;
        let Options { partitions, retention_ms, .. } = world.options;
        while let Err(error) = admins::create(world, &client, 0, &clients::topic(), partitions, retention_ms).await {
            if error.code() == Some(highwater::api::Code::TopicExists) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        world.know_groups(&client).await;
        jobs::create(world, &client).await;
        world.note(0, What::Topic { retention: world.options.retention_ms.is_some() });
        client.close();
    })
    .await?;

    // Client tasks are tagged too, so that the poll budget catches a spinning client as it does a node.
    let workload = TaskSet::default();
    let mut tasks = tokio::task::JoinSet::new();
    for process in 1..=3 {
        tasks.spawn_local(workload.tag(clients::produce(world.clone(), process)));
    }
    tasks.spawn_local(workload.tag(pipeline::produce(world.clone(), 1_000)));
    tasks.spawn_local(workload.tag(clients::read(world.clone(), 11, false)));
    if world.uneven().busy_ms > 0 {
        tasks.spawn_local(workload.tag(clients::read(world.clone(), 13, true)));
    }
    tasks.spawn_local(workload.tag(clients::listen(world.clone(), 12)));
    tasks.spawn_local(workload.tag(clients::watch(world.clone(), 31)));
    if world.options.storm.topics {
        tasks.spawn_local(workload.tag(admins::churn(world.clone(), 41)));
    }
    tasks.spawn_local(workload.tag(admins::reset(world.clone(), 42)));

    let mut workers = tokio::task::JoinSet::new();
    if world.options.queue.is_some() {
        tasks.spawn_local(workload.tag(jobs::produce(world.clone(), jobs::PRODUCER)));
        for process in jobs::WORKERS {
            workers.spawn_local(workload.tag(jobs::work(world.clone(), process)));
        }
    }

    let mut members = tokio::task::JoinSet::new();
    for process in 21..21 + world.options.storm.members {
        members.spawn_local(workload.tag(clients::join(world.clone(), process)));
    }

    let storm = tokio::task::spawn_local(nemesis::storm(world.clone()));
    tokio::time::sleep(Duration::from_secs(world.options.seconds)).await;
    world.calm.set(true);
    bounded("fault injection to end", async { drop(storm.await) }).await?;

    world.note(0, What::Healed);
    bounded("the cluster to become available", workload.tag(clients::ask_all(world.clone(), 61))).await?;
    bounded("producers, readers and watchers to finish", async {
        while let Some(ended) = tasks.join_next().await {
            ended.expect("a client's task panicked");
        }
    })
    .await?;

    if world.options.queue.is_some() {
        let finished = bounded("the queue to drain", jobs::finish(world)).await;
        world.drained.set(true);
        finished?;
        bounded("workers to finish", async { while workers.join_next().await.is_some() {} }).await?;
    }

    let logs = bounded("the final reads", finish::read_all(world)).await?;
    bounded("metadata to converge", finish::list_topics(world)).await?;

    let waiting = bounded("the consumer group to receive all records", async {
        while !world.group_has(&logs) {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
    let waiting = waiting.await.map_err(|why| format!("{why}: {}", world.group_misses(&logs)));
    world.over.set(true);
    waiting?;
    bounded("consumer group members to leave", async { while members.join_next().await.is_some() {} }).await?;

    let compared = bounded("replicas to converge", finish::compare_replicas(world, &logs)).await;
    compared?;
    bounded("replica replacements to finish", async {
        while let Some(what) = world.unsettled() {
            world.waits(what);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await
}

async fn bounded<T>(what: &str, future: impl Future<Output = T>) -> Result<T, String> {
    tokio::time::timeout(BOUND, future)
        .await
        .map_err(|_| format!("timed out after {} virtual s waiting for {what}", BOUND.as_secs()))
}

impl World {
    /// Returns the microseconds since the run began.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) fn note(&self, process: u32, what: What) {
        match &what {
            What::SendOk { .. } => self.sums.borrow_mut().acked += 1,
            What::SendFail { .. } => self.sums.borrow_mut().reach(FAILED, 1),
            What::AdminOk { operation: Operation::Reset { .. } } => self.sums.borrow_mut().reach(RESET, 1),
            What::AdminFail { because: Because::Exists, .. } => self.sums.borrow_mut().reach(EXISTS, 1),
            _ => {}
        }
        self.history.borrow_mut().push(self.now(), process, what);
    }

    /// Records the condition that the run is waiting for, to be reported if it gets stuck.
    pub(super) fn waits(&self, what: String) {
        tracing::debug!(what, "waiting");
        *self.waits.borrow_mut() = what;
    }

    pub(super) fn fault(&self, text: String) {
        tracing::info!(text, "fault event");
        self.note(0, What::Fault { text });
    }

    pub(super) fn given(&self, process: u32, group: u32, record: &Delivery) {
        let partition = record.partition;
        let offset = record.offset;
        let redelivered = record.redelivered;
        let value = crate::workload::decode(record);
        let epoch = record.leader_epoch;
        self.got.borrow_mut().entry(partition).or_default().insert(offset);
        self.note(process, What::Given { group, partition, offset, value, epoch, redelivered });
    }

    /// Whether the consumer group received every record in `logs`.
    fn group_has(&self, logs: &finish::Logs) -> bool {
        let got = self.got.borrow();
        let has = |(partition, log): (&u32, &Vec<(u64, u64)>)| {
            got.get(partition).map_or(log.is_empty(), |got| log.iter().all(|(offset, _)| got.contains(offset)))
        };
        logs.iter().all(has)
    }

    fn group_misses(&self, logs: &finish::Logs) -> String {
        let got = self.got.borrow();
        let line = |(partition, log): (&u32, &Vec<(u64, u64)>)| {
            let missing = log.iter().filter(|(offset, _)| got.get(partition).is_none_or(|got| !got.contains(offset)));
            format!("{} of {} records missing in partition {partition}", missing.count(), log.len())
        };
        logs.iter().map(line).collect::<Vec<_>>().join(", ")
    }

    /// Returns the ids of all nodes, up or down.
    pub(super) fn everybody(&self) -> std::ops::RangeInclusive<u32> {
        1..=self.options.nodes
    }

    /// Records a node's internal event in the history, and updates leaders, voters and coverage from it. `label` holds
    /// the incarnation and the node id.
    fn hear(&self, label: u64, fact: Fact) {
        self.votes.borrow_mut().hear(node_of(label), &fact);
        if matches!(fact, Fact::Faulty { .. }) {
            self.note_failures(node_of(label));
        }

        match &fact {
            Fact::Reached { what } => *self.sums.borrow_mut().reached.entry(what.clone()).or_default() += 1,
            Fact::Marks { group, partition, leads: true, .. } if self.groups.borrow().contains(group) => {
                self.leaders.borrow_mut().insert(*partition, (label >> 8, node_of(label)));
            }
            _ => {}
        }
        self.note(node_of(label), What::Saw { life: label >> 8, fact });
    }

    /// Returns the leader of a partition of the topic, if that node is up.
    pub(super) fn leader_of(&self, partition: u32) -> Option<u32> {
        self.leading(partition).map(|(_, node)| node)
    }

    /// Returns the incarnation and node id of a partition's leader, if that incarnation still runs.
    pub(super) fn leading(&self, partition: u32) -> Option<(u64, u32)> {
        self.leaders.borrow().get(&partition).copied().filter(|(life, node)| self.is_life(*node, *life))
    }

    /// Returns the nodes with a voting replica of a partition of the topic.
    pub(super) fn voters_of(&self, partition: u32) -> Vec<u32> {
        let group = usize::try_from(partition).ok().and_then(|nth| self.groups.borrow().iter().nth(nth).copied());
        let known = self.everybody().filter_map(|node| self.node(node)).next();
        let (Some(group), Some(node)) = (group, known) else { return Vec::new() };

        let metadata = node.controller().metadata();
        let Some(placement) = metadata.groups.get(&GroupId(group)) else { return Vec::new() };
        let votes = placement.replicas.iter().filter(|replica| replica.state == ReplicaState::Voter);
        votes.map(|replica| replica.node.0).collect()
    }

    async fn know_groups(&self, client: &Client) {
        let topic = loop {
            if let Ok(topic) = client.topic(&clients::topic()).await {
                break topic.id;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };

        loop {
            let known = self.everybody().filter_map(|node| self.node(node)).find_map(|node| {
                let metadata = node.controller().metadata();
                metadata.topic(topic).map(|topic| topic.partitions.iter().map(|group| group.0).collect::<Vec<_>>())
            });
            if let Some(groups) = known {
                self.note(0, What::Groups { groups: groups.clone() });
                return *self.groups.borrow_mut() = groups.into_iter().collect();
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Whether the fault phase has ended.
    pub(super) fn is_calm(&self) -> bool {
        self.calm.get()
    }

    /// Whether the fault phase has ended and the listener (the push subscriber) has received each partition's record in
    /// `probe_offsets`.
    pub(super) fn has_arrived(&self) -> bool {
        let heard = self.heard.borrow();
        let asked = self.asked.borrow();
        let has =
            |partition| asked.get(&partition).is_some_and(|at| heard.get(&partition).is_some_and(|next| next > at));
        self.is_calm() && (0..self.options.partitions).all(has)
    }

    /// Whether the work queue is empty and will get no more jobs.
    pub(super) fn is_drained(&self) -> bool {
        self.drained.get()
    }

    /// Whether the run is over.
    pub(super) fn is_over(&self) -> bool {
        self.over.get()
    }

    pub(super) fn host(&self, process: u32) -> WorldHost {
        WorldHost { env: self.env.clone(), wrong_by: self.wrong_by(process) }
    }

    /// Breaks all clients' connections to a node.
    pub(super) fn cut_clients(&self, node: u32) {
        self.net.cut_clients(node, self.ways.borrow().iter().map(|(_, way)| way));
    }

    /// Creates a client's transport to the nodes, with the base latency `delay`, replacing its previous one.
    pub(super) fn way_of(&self, process: u32, delay: Duration) -> ClientPath {
        let way = self.net.way(&self.env, process, self.line_of(process, delay));
        for node in self.reach.borrow().parted() {
            self.net.part_clients(*node, true, [&way].into_iter());
        }
        let mut ways = self.ways.borrow_mut();
        ways.retain(|(of, _)| *of != process);
        ways.push((process, way.clone()));
        way
    }

    /// Cuts client `process` off from all nodes for `duration`. Returns whether there is such a client; waits for
    /// `duration` in either case.
    pub(super) async fn deafen(&self, process: u32, time: Duration) -> bool {
        let way = self.ways.borrow().iter().find(|(of, _)| *of == process).map(|(_, way)| way.clone());
        let Some(way) = way else {
            tokio::time::sleep(time).await;
            return false;
        };

        self.is_deaf(process, true);
        self.net.deafen(&way, time);
        tokio::time::sleep(time).await;
        self.net.hear(&way, self.reach.borrow().parted());
        self.is_deaf(process, false);
        true
    }

    /// Partitions a node from all others until healed.
    pub(super) fn isolate(&self, node: u32) {
        self.everybody().filter(|other| *other != node).for_each(|other| self.partition(node, other));
    }
}

fn node_of(label: u64) -> u32 {
    u32::try_from(label & 0xff).unwrap_or(0)
}

/// A simulated client's source of time, randomness and tasks. It is outside the nodes, so their crashes do not affect
/// it.
pub(super) struct WorldHost {
    env: Env,
    /// Error of the client's wall clock, milliseconds.
    wrong_by: i64,
}

impl Host for WorldHost {
    fn now_ms(&self) -> i64 {
        i64::try_from(self.env.now_ms()).unwrap_or(i64::MAX).saturating_add(self.wrong_by)
    }
    fn random_u64(&self) -> u64 {
        self.env.random_u64()
    }
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.env.spawn_local(task);
    }
}

/// Connects a client for the final reads.
pub(super) async fn last_client(world: &World) -> Client {
    clients::connect(world, 99).await
}
