//! The world of one simulation run: nodes with their disks, the network and the history, plus the phases of the run.
//!
//! The phases are set-up, the fault phase, and healing, in which the cluster must recover and
//! is read once more. The history is the list of events that the checker reads; a process is a client, by its id there.
//! An incarnation is one run of a node's process.

use super::{
    Coverage, Options, Step, admins, clients, compaction,
    coverage::{GROUP_RESET, SEND_FAILED, TOPIC_EXISTS},
    final_checks, health, jobs,
    membership::{self, MoveCrashes, Roster},
    nemesis,
    net::{ClientTransport, Net},
    nodes::{NodeSlot, SIMULATION_START_UNIX_MS, restart_stopped_nodes},
    pipeline, protocols,
    quorum_guard::{LatestDiskDamage, VoterTracker},
    reachability::Reachability,
    storage::{self, Atlas},
};
use crate::{
    history::{EventKind, FailureReason, History, NodeEvent, Operation, Outages},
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
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// Budget of task polls per virtual second, over all nodes: a hundred times what a normal run needs. Exceeding it is a
/// livelock.
const POLLS_PER_SECOND_MAX: u64 = 20_000_000;

/// The shared state of one simulation run.
pub(super) struct World {
    pub(super) options: Options,
    pub(super) env: Env,
    pub(super) net: Net,
    pub(super) coverage: RefCell<Coverage>,
    pub(super) client_transports: RefCell<Vec<(u32, ClientTransport)>>,
    pub(super) reachability: RefCell<Reachability>,
    pub(super) outages: RefCell<Outages>,
    next_protocol_client_id: Cell<u32>,
    history: Rc<RefCell<History>>,
    started_at: Instant,
    faults_stopped: Cell<bool>,
    /// Held during a degradation, so that the workload outlasts it.
    pub(super) degradation: tokio::sync::Semaphore,
    /// The time that a commit may take while disks or links are slow; else 0.
    pub(super) slow_commit_ms: Cell<u64>,
    finished: Cell<bool>,
    /// Whether the work queue is empty and will get no more jobs.
    drained: Cell<bool>,
    /// The condition that the run is waiting for, for reports.
    wait_reason: RefCell<String>,
    pub(super) nodes: RefCell<BTreeMap<u32, NodeSlot>>,
    pub(super) roster: RefCell<Roster>,
    pub(super) move_crashes: MoveCrashes,
    /// Per leading node, the successor from which it is cut off as soon as it starts a leadership transfer.
    pub(super) cuts_at_transfer: RefCell<BTreeMap<u32, u32>>,
    pub(super) last_incarnation: Cell<u64>,
    pub(super) last_damage: Cell<Option<LatestDiskDamage>>,
    /// The highest metadata version that any node had when it stopped.
    pub(super) metadata_version_max: Cell<u64>,
    pub(super) voters: RefCell<VoterTracker>,
    pub(super) atlas: RefCell<Atlas>,
    /// Number of injected I/O errors on each node's disk, as of the last call of `record_disk_failures`.
    pub(super) disk_error_counts: RefCell<BTreeMap<u32, u64>>,
    /// Channel for nodes that stopped by themselves: node, incarnation and reason.
    pub(super) stop_sender: mpsc::UnboundedSender<(u32, u64, String)>,
    /// The last known leader of each partition of the topic, as incarnation and node id.
    leaders: RefCell<BTreeMap<u32, (u64, u32)>>,
    /// Raft groups of the topic's partitions.
    raft_groups: RefCell<BTreeSet<u64>>,
    /// The faults that were drawn from the seed so far, kept so that the run can be saved as a script.
    pub(super) drawn_faults: RefCell<Vec<Step>>,
    /// Offsets that were delivered to the consumer group, per partition.
    group_delivered: RefCell<BTreeMap<u32, BTreeSet<u64>>>,
    /// The next offset that the listener (the workload's push subscriber) expects, per partition.
    pub(super) listener_positions: RefCell<BTreeMap<u32, u64>>,
    /// Per partition, the offset of the record that was sent after the fault phase to probe its availability.
    pub(super) probe_offsets: RefCell<BTreeMap<u32, u64>>,
}

/// Runs a simulation; returns what it got stuck on, if anything, its coverage counters, and the faults that it drew.
pub(super) async fn run(options: Options, history: Rc<RefCell<History>>) -> (Option<String>, Coverage, Vec<Step>) {
    let clients = TaskSet::default();
    let env = Env::simulated(options.seed, SIMULATION_START_UNIX_MS, clients.clone());
    let net = Net::new(&options, env.random_u64());
    let (stopped, stops) = mpsc::unbounded_channel();
    let world = Rc::new(World {
        env: env.clone(),
        net,
        coverage: RefCell::default(),
        client_transports: RefCell::default(),
        reachability: RefCell::default(),
        outages: RefCell::default(),
        next_protocol_client_id: Cell::new(protocols::FIRST_CLIENT_ID),
        history,
        started_at: Instant::now(),
        faults_stopped: Cell::new(false),
        degradation: tokio::sync::Semaphore::new(1),
        slow_commit_ms: Cell::new(0),
        finished: Cell::new(false),
        drained: Cell::new(false),
        wait_reason: RefCell::default(),
        nodes: RefCell::default(),
        roster: RefCell::new(Roster::new(&options)),
        move_crashes: MoveCrashes::default(),
        cuts_at_transfer: RefCell::default(),
        last_incarnation: Cell::new(0),
        last_damage: Cell::new(None),
        metadata_version_max: Cell::new(0),
        voters: RefCell::default(),
        atlas: RefCell::default(),
        disk_error_counts: RefCell::default(),
        stop_sender: stopped,
        leaders: RefCell::default(),
        raft_groups: RefCell::default(),
        drawn_faults: RefCell::default(),
        group_delivered: RefCell::default(),
        listener_positions: RefCell::default(),
        probe_offsets: RefCell::default(),
        options,
    });

    super::set_started_at(Some(world.started_at));
    world.enable_poll_delays(&clients);
    if !world.options.schedule.perturbations.is_disabled() {
        world.record(0, EventKind::RealTime);
    }
    highwater_raft::env::limit_polls(Some(POLLS_PER_SECOND_MAX));

    let weak_world = Rc::downgrade(&world);
    observe::set_sink(Some(Rc::new(move |label, event| {
        if let Some(world) = weak_world.upgrade() {
            world.on_node_event(label, event);
        }
    })));

    let restarts = tokio::task::spawn_local(restart_stopped_nodes(Rc::downgrade(&world), stops));
    let stuck = run_phases(&world).await.err().map(|reason| format!("{reason}: {}", world.wait_reason.borrow()));
    restarts.abort();
    let livelock = highwater_raft::env::limit_polls(None);
    let stuck =
        if livelock { Some(format!("{}: task poll budget exceeded", super::LIVELOCK_MESSAGE_PREFIX)) } else { stuck };

    observe::set_sink(None);
    for node in world.node_ids() {
        world.crash(node);
        world.count_disk_failures(node);
    }

    let mut coverage = world.coverage.borrow().clone();
    world.net.coverage_counts().into_iter().for_each(|(point, count)| coverage.count_point(point, count));
    coverage.membership_runs = world.options.schedule.membership.is_some().into();
    coverage.add_time(world.options.full_mode, world.now_us() / 1_000);
    (stuck, coverage, world.drawn_faults.take())
}

async fn run_phases(world: &Rc<World>) -> Result<(), String> {
    with_timeout("the nodes to form a cluster and create the topic", async {
        for node in world.node_ids() {
            world.nodes.borrow_mut().insert(node, NodeSlot::new(world, node));
        }
        let starting = world.node_ids().map(|node| world.start(node));
        futures_util::future::join_all(starting).await;

        let client = clients::connect(world, 0).await;
        // A topic is spread only over the racks whose nodes have joined.
        let racks = &world.options.schedule.racks;
        while !racks.is_empty() && !client.admin().cluster_status().await.is_ok_and(|it| it.nodes.len() >= racks.len())
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let Options { partitions, retention_ms, .. } = world.options;
        while let Err(error) =
            admins::create_topic(world, &client, 0, &clients::topic(), partitions, retention_ms).await
        {
            if error.code() == Some(highwater::api::Code::TopicExists) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        world.load_raft_groups(&client).await;
        jobs::create_queue(world, &client).await;
        if world.options.schedule.compaction {
            compaction::create_topic(world, &client).await;
        }
        if world.options.schedule.transactions {
            super::transactions::create_topics(&**world, &client).await;
        }
        if world.options.schedule.subscriptions {
            protocols::subscriptions::create(world, &client).await;
        }
        world.record(0, EventKind::TopicCreated { retention: world.options.retention_ms.is_some() });
        client.close();
    })
    .await?;

    // Client tasks are tagged too, so that the poll budget catches a spinning client as it does a node.
    let workload = TaskSet::default();
    let mut tasks = tokio::task::JoinSet::new();
    for process in 1..=3 {
        tasks.spawn_local(workload.tag(clients::run_producer(world.clone(), process)));
    }
    tasks.spawn_local(workload.tag(pipeline::run_producer(world.clone(), 1_000)));
    tasks.spawn_local(workload.tag(clients::run_reader(world.clone(), 11, false)));
    if world.perturbations().busy_ms > 0 {
        tasks.spawn_local(workload.tag(clients::run_reader(world.clone(), 13, true)));
    }
    tasks.spawn_local(workload.tag(clients::run_push_subscriber(world.clone(), 12)));
    tasks.spawn_local(workload.tag(clients::watch_offsets(world.clone(), 31)));
    if world.options.schedule.churn_topics {
        tasks.spawn_local(workload.tag(admins::churn_topics(world.clone(), 41)));
    }
    tasks.spawn_local(workload.tag(admins::reset_offsets(world.clone(), 42)));

    for protocol in &world.options.protocols {
        for client in (0..world.options.partitions).flat_map(|partition| protocol.clients(world, partition)) {
            tasks.spawn_local(workload.tag(client));
        }
    }

    if world.options.schedule.subscriptions {
        tasks.spawn_local(workload.tag(protocols::subscriptions::run(world.clone())));
    }

    let mut observers = tokio::task::JoinSet::new();
    observers.spawn_local(storage::watch_repairs(world.clone()));
    for node in world.possible_node_ids().filter(|_| world.options.checks_health) {
        observers.spawn_local(workload.tag(health::watch(world.clone(), node)));
    }

    let mut workers = tokio::task::JoinSet::new();
    if world.options.queue.is_some() {
        tasks.spawn_local(workload.tag(jobs::produce(world.clone(), jobs::PRODUCER_CLIENT_ID)));
        for process in jobs::WORKER_CLIENT_IDS {
            workers.spawn_local(workload.tag(jobs::run_worker(world.clone(), process)));
        }
    }
    // A JMS consumer is not told of a lost lease, so it cannot keep the rules of the ordered modes.
    if world.options.has_amqp() && world.options.queue == Some(highwater::types::QueueMode::Any) {
        for process in protocols::amqp::jobs::CONSUMER_IDS {
            workers.spawn_local(workload.tag(protocols::amqp::jobs::run_consumer(world.clone(), process)));
        }
    }

    let mut members = tokio::task::JoinSet::new();
    for process in 21..21 + world.options.schedule.members {
        members.spawn_local(workload.tag(clients::run_group_member(world.clone(), process)));
    }

    let changes_membership = world.options.schedule.membership.is_some();
    let mut aimed_faults = tokio::task::JoinSet::new();
    if changes_membership {
        tasks.spawn_local(workload.tag(membership::request_changes(world.clone())));
        observers.spawn_local(workload.tag(membership::retire_removed_nodes(world.clone())));
    }
    let compacts = world.options.schedule.compaction;
    if compacts {
        tasks.spawn_local(workload.tag(compaction::write(world.clone())));
        tasks.spawn_local(workload.tag(compaction::scan(world.clone())));
    }
    let has_transactions = world.options.schedule.transactions;
    if has_transactions {
        tasks.spawn_local(workload.tag(super::transactions::run(world.clone())));
    }
    if changes_membership || compacts || has_transactions {
        aimed_faults.spawn_local(membership::crash_at_move_steps(world.clone()));
    }

    let injector = tokio::task::spawn_local(nemesis::run(world.clone()));
    tokio::time::sleep(Duration::from_secs(world.options.seconds)).await;
    drop(world.degradation.acquire().await);
    world.faults_stopped.set(true);
    with_timeout("fault injection to end", async {
        drop(injector.await);
        aimed_faults.join_next().await;
    })
    .await?;

    world.record(0, EventKind::Healed);
    with_timeout("the cluster to become available", workload.tag(clients::probe_availability(world.clone(), 61)))
        .await?;
    with_timeout("producers, readers and watchers to finish", async {
        while let Some(result) = tasks.join_next().await {
            result.expect("a client's task panicked");
        }
    })
    .await?;

    if changes_membership {
        with_timeout("membership changes to finish", membership::finish_changes(world)).await?;
    }

    if world.options.queue.is_some() {
        let finished = with_timeout("the queue to drain", jobs::finish(world)).await;
        world.drained.set(true);
        finished?;
        with_timeout("workers to finish", async { while workers.join_next().await.is_some() {} }).await?;
    }

    let logs = with_timeout("the final reads", final_checks::read_all(world)).await?;
    with_timeout("metadata to converge", final_checks::list_topics(world)).await?;

    let waiting = with_timeout("the consumer group to receive all records", async {
        while !world.group_received_all(&logs) {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
    let waiting = waiting.await.map_err(|reason| format!("{reason}: {}", world.describe_undelivered(&logs)));
    world.finished.set(true);
    waiting?;
    with_timeout("consumer group members to leave", async { while members.join_next().await.is_some() {} }).await?;

    with_timeout("the scrubs", storage::verify_disks(world)).await?;
    let compared = with_timeout("replicas to converge", final_checks::compare_replicas(world, &logs)).await;
    compared?;
    with_timeout("replica replacements to finish", async {
        while let Some(replacement) = world.pending_replacement() {
            world.set_wait_reason(replacement);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await?;

    if compacts {
        with_timeout("compaction to finish", compaction::finish(world)).await?;
    }

    if world.options.checks_health {
        health::wait_for_healthy_reports(world).await;
    }
    Ok(())
}

async fn with_timeout<T>(description: &str, future: impl Future<Output = T>) -> Result<T, String> {
    tokio::time::timeout(STEP_TIMEOUT, future)
        .await
        .map_err(|_| format!("timed out after {} virtual s waiting for {description}", STEP_TIMEOUT.as_secs()))
}

impl World {
    /// Returns the microseconds since the run began.
    pub(super) fn now_us(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) fn record(&self, process: u32, event: EventKind) {
        match &event {
            EventKind::SendOk { .. } => self.coverage.borrow_mut().acked += 1,
            EventKind::SendFail { .. } => self.coverage.borrow_mut().count_point(SEND_FAILED, 1),
            EventKind::AdminOk { operation: Operation::Reset { .. } } => {
                self.coverage.borrow_mut().count_point(GROUP_RESET, 1)
            }
            EventKind::AdminFail { reason: FailureReason::AlreadyExists, .. } => {
                self.coverage.borrow_mut().count_point(TOPIC_EXISTS, 1)
            }
            _ => {}
        }
        self.history.borrow_mut().push(self.now_us(), process, event);
    }

    /// Records the condition that the run is waiting for, to be reported if it gets stuck.
    pub(super) fn set_wait_reason(&self, reason: String) {
        tracing::debug!(reason, "waiting");
        *self.wait_reason.borrow_mut() = reason;
    }

    pub(super) fn record_fault(&self, text: String) {
        tracing::info!(description = text, "injected or healed a fault");
        self.record(0, EventKind::Fault { text });
    }

    pub(super) fn record_delivery(&self, process: u32, group: u32, record: &Delivery) {
        let partition = record.partition;
        let offset = record.offset;
        let redelivered = record.redelivered;
        let value = crate::workload::decode(record);
        let epoch = record.leader_epoch;
        self.group_delivered.borrow_mut().entry(partition).or_default().insert(offset);
        self.record(process, EventKind::Delivered { group, partition, offset, value, epoch, redelivered });
    }

    /// Whether the consumer group received every record in `logs`.
    fn group_received_all(&self, logs: &final_checks::Logs) -> bool {
        let delivered = self.group_delivered.borrow();
        let has = |(partition, log): (&u32, &Vec<(u64, u64)>)| {
            delivered
                .get(partition)
                .map_or(log.is_empty(), |delivered| log.iter().all(|(offset, _)| delivered.contains(offset)))
        };
        logs.iter().all(has)
    }

    fn describe_undelivered(&self, logs: &final_checks::Logs) -> String {
        let delivered = self.group_delivered.borrow();
        let line = |(partition, log): (&u32, &Vec<(u64, u64)>)| {
            let missing = log
                .iter()
                .filter(|(offset, _)| delivered.get(partition).is_none_or(|delivered| !delivered.contains(offset)));
            format!("{} of {} records missing in partition {partition}", missing.count(), log.len())
        };
        logs.iter().map(line).collect::<Vec<_>>().join(", ")
    }

    /// Returns an unused id for a client of another protocol.
    pub(super) fn new_protocol_client_id(&self) -> u32 {
        self.next_protocol_client_id.replace(self.next_protocol_client_id.get() + 1)
    }

    /// Returns all ids that a node has, had, or may get later.
    pub(super) fn possible_node_ids(&self) -> std::ops::RangeInclusive<u32> {
        1..=self.options.node_id_max()
    }

    /// Records a node's internal event in the history, and updates leaders, voters and coverage from it. `label` holds
    /// the incarnation and the node id.
    fn on_node_event(&self, label: u64, event: NodeEvent) {
        self.voters.borrow_mut().on_event(node_id_from_label(label), &event);
        self.atlas.borrow_mut().on_event(node_id_from_label(label), &event);
        self.aim_at_move_step(node_id_from_label(label), &event);
        if matches!(event, NodeEvent::Faulty { .. } | NodeEvent::EntriesDamaged { .. }) {
            self.record_disk_failures(node_id_from_label(label));
        }

        match &event {
            NodeEvent::CoveragePoint { name: point } => {
                *self.coverage.borrow_mut().reached.entry(point.clone()).or_default() += 1;
                if point == "transfer started" {
                    self.on_transfer_started(node_id_from_label(label));
                }
            }
            NodeEvent::Watermarks { group, partition, is_leader: true, .. }
                if self.raft_groups.borrow().contains(group) =>
            {
                self.leaders.borrow_mut().insert(*partition, (label >> 8, node_id_from_label(label)));
            }
            _ => {}
        }
        self.record(node_id_from_label(label), EventKind::Node { incarnation: label >> 8, node_event: event });
    }

    /// Returns the leader of a partition of the topic, if that node is up.
    pub(super) fn leader_of(&self, partition: u32) -> Option<u32> {
        self.leader_incarnation(partition).map(|(_, node)| node)
    }

    /// Returns the incarnation and node id of a partition's leader, if that incarnation still runs.
    pub(super) fn leader_incarnation(&self, partition: u32) -> Option<(u64, u32)> {
        self.leaders
            .borrow()
            .get(&partition)
            .copied()
            .filter(|(incarnation, node)| self.is_current_incarnation(*node, *incarnation))
    }

    /// Returns the nodes with a voting replica of a partition of the topic.
    pub(super) fn voters_of(&self, partition: u32) -> Vec<u32> {
        let group = usize::try_from(partition).ok().and_then(|nth| self.raft_groups.borrow().iter().nth(nth).copied());
        let running = self.node_ids().filter_map(|node| self.node(node)).next();
        let (Some(group), Some(node)) = (group, running) else { return Vec::new() };

        let metadata = node.controller().metadata();
        let Some(placement) = metadata.groups.get(&GroupId(group)) else { return Vec::new() };
        let voters = placement.replicas.iter().filter(|replica| replica.state == ReplicaState::Voter);
        voters.map(|replica| replica.node.0).collect()
    }

    async fn load_raft_groups(&self, client: &Client) {
        let topic = loop {
            if let Ok(topic) = client.topic(&clients::topic()).await {
                break topic.id;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };

        loop {
            let found = self.node_ids().filter_map(|node| self.node(node)).find_map(|node| {
                let metadata = node.controller().metadata();
                metadata.topic(topic).map(|topic| topic.partitions.iter().map(|group| group.0).collect::<Vec<_>>())
            });
            if let Some(groups) = found {
                self.record(0, EventKind::RaftGroups { groups: groups.clone() });
                return *self.raft_groups.borrow_mut() = groups.into_iter().collect();
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// With unloading, waits while all producers of the main topic pause, so that its replicas become idle. Each pause
    /// takes another share of its period, so that writes arrive before, during and after an unload.
    pub(super) async fn wait_while_producers_pause(&self) {
        const PERIOD_MS: u64 = 3_000;
        let now_ms = self.now_us() / 1_000;
        let period = now_ms / PERIOD_MS;
        let pause_ms =
            highwater_raft::observe::digest([&self.options.seed.to_be_bytes()[..], &period.to_be_bytes()[..]])
                % (PERIOD_MS * 3 / 4);
        if self.options.schedule.unloading && now_ms % PERIOD_MS < pause_ms {
            tokio::time::sleep(Duration::from_millis(pause_ms - now_ms % PERIOD_MS)).await;
        }
    }

    /// Whether the fault phase has ended.
    pub(super) fn faults_stopped(&self) -> bool {
        self.faults_stopped.get()
    }

    /// Whether the fault phase has ended and the listener (the push subscriber) has received each partition's record in
    /// `probe_offsets`.
    pub(super) fn push_subscriber_caught_up(&self) -> bool {
        let positions = self.listener_positions.borrow();
        let probes = self.probe_offsets.borrow();
        let has = |partition| {
            probes.get(&partition).is_some_and(|at| positions.get(&partition).is_some_and(|next| next > at))
        };
        self.faults_stopped() && (0..self.options.partitions).all(has)
    }

    /// Whether the work queue is empty and will get no more jobs.
    pub(super) fn is_work_queue_drained(&self) -> bool {
        self.drained.get()
    }

    /// Whether the run is over.
    pub(super) fn is_finished(&self) -> bool {
        self.finished.get()
    }

    pub(super) fn host(&self, process: u32) -> WorldHost {
        WorldHost { env: self.env.clone(), clock_skew_ms: self.clock_skew_ms(process) }
    }

    /// Breaks all clients' connections to a node.
    pub(super) fn break_client_connections(&self, node: u32) {
        self.net.break_client_connections(node, self.client_transports.borrow().iter().map(|(_, transport)| transport));
    }

    /// Creates a client's transport to the nodes, with the base latency `delay`, replacing its previous one.
    pub(super) fn new_client_transport(&self, process: u32, delay: Duration) -> ClientTransport {
        let transport = self.net.new_client_transport(&self.env, process, self.client_link(process, delay));
        for node in self.reachability.borrow().unreachable_nodes() {
            self.net.set_clients_blocked(*node, true, [&transport].into_iter());
        }
        let mut transports = self.client_transports.borrow_mut();
        transports.retain(|(owner, _)| *owner != process);
        transports.push((process, transport.clone()));
        transport
    }

    /// Cuts client `process` off from all nodes for `duration`. Returns whether there is such a client; waits for
    /// `duration` in either case.
    pub(super) async fn isolate_client(&self, process: u32, duration: Duration) -> bool {
        let transport = self
            .client_transports
            .borrow()
            .iter()
            .find(|(owner, _)| *owner == process)
            .map(|(_, transport)| transport.clone());
        let Some(transport) = transport else {
            tokio::time::sleep(duration).await;
            return false;
        };

        self.set_client_isolated(process, true);
        self.net.isolate_client(&transport, duration);
        tokio::time::sleep(duration).await;
        self.net.reconnect_client(&transport, self.reachability.borrow().unreachable_nodes());
        self.set_client_isolated(process, false);
        true
    }

    /// Partitions a node from all others until healed.
    pub(super) fn isolate_node(&self, node: u32) {
        self.node_ids().filter(|other| *other != node).for_each(|other| self.partition(node, other));
    }
}

fn node_id_from_label(label: u64) -> u32 {
    u32::try_from(label & 0xff).unwrap_or(0)
}

/// A simulated client's source of time, randomness and tasks. It is outside the nodes, so their crashes do not affect
/// it.
pub(super) struct WorldHost {
    env: Env,
    /// Error of the client's wall clock, milliseconds.
    clock_skew_ms: i64,
}

impl Host for WorldHost {
    fn kind(&self) -> highwater::client::HostKind {
        highwater::client::HostKind::Simulated
    }

    fn now_ms(&self) -> i64 {
        i64::try_from(self.env.now_ms()).unwrap_or(i64::MAX).saturating_add(self.clock_skew_ms)
    }
    fn random_u64(&self) -> u64 {
        self.env.random_u64()
    }
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.env.spawn_local(task);
    }
}

/// Connects a client for the final reads.
pub(super) async fn connect_final_client(world: &World) -> Client {
    clients::connect(world, 99).await
}
