//! Two clusters under load, with crashes at each step of a switchover and of a failover.
//!
//! The seed selects the step, and who crashes at it. `HIGHWATER_SEEDS=0..42` covers all choices.

use super::{from_highwater::create_mirror, *};
use anyhow::ensure;
use futures_util::future::{join, join_all, join4};
use highwater::{
    GroupName, NewQueue, NewTopic, NodeId, Record,
    client::{MirrorState, Promotion, PromotionMode},
    testing::mirrors,
};
use highwater_protocol::construct;
use highwater_raft::testing::search;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
};

const BILLING: GroupName = GroupName::from_static("billing");
const SEEDS_WITHOUT_CRASHES: u64 = 2;
const OLD: usize = 0;
const NEW: usize = 1;
/// The states that the two clusters go through, in order. A failover has the last three.
const STEPS: [(usize, MirrorState); 5] = [
    (NEW, MirrorState::SwitchingOver),
    (OLD, MirrorState::Draining),
    (NEW, MirrorState::Promoted),
    (OLD, MirrorState::Mirroring),
    (NEW, MirrorState::Reversed),
];

struct World {
    clusters: [TestCluster; 2],
    clients: [Client; 2],
    schedule: TopicName,
    /// The time for which a worker holds its jobs, and for which a transaction stays open.
    durations: [Duration; 2],
    is_stopping: Cell<bool>,
    history: RefCell<History>,
}

/// What the clients of each cluster have seen, by the values of the records.
#[derive(Default)]
struct History {
    acknowledged: [BTreeSet<String>; 2],
    leased: [BTreeSet<String>; 2],
    completed: [BTreeSet<String>; 2],
}

impl World {
    async fn new(first: TestCluster, seed: u64) -> Result<Self> {
        let second = first.start_second_cluster().await;
        let clients = [first.client().await, second.client().await];
        let admin = clients[OLD].admin();
        admin.create_topic(NewTopic::new(ORDERS).partitions(2)).await?;
        admin.ensure_queue(NewQueue::new(BILLING, [ORDERS]).attempts(100).lease(Duration::from_secs(10))).await?;
        let schedule = admin.ensure_schedule(&ORDERS).await?;
        drop(create_mirror(&first, &second).await?);
        let durations = if seed.is_multiple_of(2) { [7, 3] } else { [1, 7] }.map(Duration::from_secs);
        Ok(Self {
            clusters: [first, second],
            clients,
            schedule,
            durations,
            is_stopping: Cell::new(false),
            history: RefCell::default(),
        })
    }

    /// Runs the clients of both clusters during `steps`. Those of the mirror keep trying.
    async fn with_load(&self, steps: impl Future<Output = Result<()>>) -> Result<()> {
        let load =
            |side| join4(self.produce(side, false), self.produce(side, true), self.transact(side), self.work(side));
        let steps = async {
            sleep(Duration::from_secs(4)).await;
            let result = steps.await;
            sleep(Duration::from_secs(4)).await;
            self.is_stopping.set(true);
            result
        };
        join(steps, join_all([OLD, NEW].map(load))).await.0
    }

    async fn produce(&self, side: usize, is_scheduled: bool) {
        let producer = self.clients[side].producer().delivery_timeout(Duration::from_secs(5)).build();
        for number in (0..).take_while(|_| !self.is_stopping.get()) {
            let value = format!("{} {side}.{number}", if is_scheduled { "scheduled" } else { "plain" });
            let record = Record::new(ORDERS, value.clone());
            let record = if is_scheduled {
                record.deliver_at(&self.schedule, self.clusters[side].now_ms() + 2_000)
            } else {
                record
            };
            if producer.publish(record).await.is_ok() {
                self.history.borrow_mut().acknowledged[side].insert(value);
            }
            sleep(Duration::from_millis(if is_scheduled { 400 } else { 150 })).await;
        }
    }

    async fn transact(&self, side: usize) {
        for number in (0..).take_while(|_| !self.is_stopping.get()) {
            let values = [0, 1].map(|partition| format!("pair {side}.{number} {partition}"));
            let commit = async {
                let mut transaction = self.clients[side].transaction().timeout(Duration::from_secs(10));
                for (partition, value) in (0..).zip(&values) {
                    transaction.send(Record::new(ORDERS, value.clone()).partition(partition)).await?;
                }
                transaction.write_records().await?;
                sleep(self.durations[1]).await;
                transaction.commit().await
            };
            match timeout(Duration::from_secs(15), commit).await {
                Ok(Ok(())) => self.history.borrow_mut().acknowledged[side].extend(values),
                _ => sleep(Duration::from_millis(500)).await,
            }
        }
    }

    async fn work(&self, side: usize) {
        let work = async || {
            let mut jobs = self.clients[side].worker(BILLING).topics([ORDERS]).concurrency(256).jobs().await?;
            while let Some(jobs) = jobs.batch(256).await {
                let jobs = jobs?;
                let values: Vec<_> = jobs.iter().map(|job| job.record.text().unwrap().to_owned()).collect();
                self.history.borrow_mut().leased[side].extend(values.clone());
                sleep(if self.is_stopping.get() { Duration::ZERO } else { self.durations[0] }).await;
                highwater::Job::done_all(jobs).await?;
                self.history.borrow_mut().completed[side].extend(values);
            }
            anyhow::Ok(())
        };
        let until_stopped = async {
            while !self.is_stopping.get() {
                sleep(Duration::from_millis(200)).await;
            }
            // The last transactions end, and the last scheduled records fall due.
            sleep(Duration::from_secs(25)).await;
        };
        let retrying = async {
            loop {
                drop(work().await);
                sleep(Duration::from_millis(500)).await;
            }
        };
        tokio::select! {
            biased;
            () = until_stopped => {}
            () = retrying => {}
        }
    }

    /// Cuts the power of one node or of a whole cluster when one of `steps` is reached. The first seeds have no crash.
    async fn crash(&self, seed: u64, steps: &[(usize, MirrorState)]) {
        let Some(choice) = seed.checked_sub(SEEDS_WITHOUT_CRASHES) else { return };
        let choice = usize::try_from(choice).unwrap();
        let (step, victim) = (choice % steps.len(), choice / steps.len() / 2);
        let has_reached = async |(side, state): &(usize, MirrorState)| {
            status(&self.clients[*side].admin()).await.is_some_and(|it| it.state == *state)
        };
        while !join_all(steps[step..].iter().map(has_reached)).await.contains(&true) {
            sleep(Duration::from_millis(15)).await;
        }

        let cluster = &self.clusters[(step + choice / steps.len()) % 2];
        let is_victim = |node: &NodeId| victim % 4 == 0 || victim % 4 == node.0 as usize;
        cluster.nodes().filter(is_victim).for_each(|node| cluster.lose_power(node));
        sleep(Duration::from_secs(2)).await;
        for node in cluster.nodes() {
            cluster.start(node).await;
        }
    }

    async fn promote(&self, mode: PromotionMode) -> Result<()> {
        let admin = self.clients[NEW].admin();
        // The crashes must not cancel a switchover.
        let timeout_ms = (mode == PromotionMode::Switchover).then_some(600_000);
        let promotion = construct!(Promotion { mode, timeout_ms });
        let is_promoted =
            async || admin.promote_mirror(MIRROR, promotion.clone()).await.ok().filter(|plan| plan.blockers.is_empty());
        wait_for("the promotion", is_promoted).await.map(drop)
    }

    async fn wait_until_reversed(&self) -> Result<()> {
        wait_for_status(&self.clients[NEW].admin(), |status| status.state == MirrorState::Reversed).await.map(drop)
    }

    /// Checks that both clusters end with the same log, whose records have all been delivered. Returns their values.
    async fn final_values(&self, is_failover: bool) -> Result<BTreeSet<String>> {
        let status = wait_until_copied(&self.clients[OLD].admin()).await?;
        ensure!(status.all_problems().is_empty(), "the old primary has problems: {:?}", status.all_problems());
        let open = status.topics.iter().flat_map(|topic| &topic.partitions).find(|it| !it.open_transactions.is_empty());
        ensure!(open.is_none(), "a transaction hangs: {open:?}");

        let records = read(&self.clusters[NEW].client().await, &ORDERS).await?;
        ensure!(
            records == read(&self.clusters[OLD].client().await, &ORDERS).await?,
            "the clusters have different records"
        );
        let values: BTreeSet<_> = records.iter().map(|(.., value)| value.clone()).collect();
        // After a failover, the copy of a schedule may be older than that of its target.
        let mut seen = BTreeSet::new();
        let repeated = records.iter().map(|(.., value)| value).filter(|value| !seen.insert(*value));
        ensure_empty("the log repeats", repeated.filter(|value| !(is_failover && value.starts_with("scheduled"))))?;

        let history = self.history.borrow();
        ensure!(
            history.acknowledged.iter().chain(&history.leased).all(|seen| !seen.is_empty()),
            "a cluster has had no load"
        );
        ensure_empty("the new primary has lost", history.acknowledged[NEW].difference(&values))?;
        ensure_empty(
            "no worker has got",
            values.iter().filter(|it| !history.leased.iter().any(|seen| seen.contains(*it))),
        )?;
        Ok(values)
    }
}

fn ensure_empty<'a>(problem: &str, values: impl Iterator<Item = &'a String>) -> Result<()> {
    let values: Vec<_> = values.take(5).collect();
    ensure!(values.is_empty(), "{problem} {values:?}");
    Ok(())
}

async fn switchover(cluster: TestCluster, seed: u64) -> Result<()> {
    let world = World::new(cluster, seed).await?;
    let steps = async {
        let switch = async { world.promote(PromotionMode::Switchover).await.and(world.wait_until_reversed().await) };
        join(switch, timeout(WAIT_TIMEOUT, world.crash(seed, &STEPS))).await.0
    };
    world.with_load(steps).await?;

    let values = world.final_values(false).await?;
    let history = world.history.take();
    ensure_empty("the switchover has lost", history.acknowledged[OLD].difference(&values))?;
    let mut halves = BTreeMap::<_, u32>::new();
    values
        .iter()
        .filter(|value| value.starts_with("pair"))
        .for_each(|value| *halves.entry(&value[..value.len() - 2]).or_default() += 1);
    ensure!(halves.values().all(|count| *count == 2), "a transaction is torn");
    // A crash ends leases, so that the jobs are delivered again, as they would be within one cluster.
    let delivered = if seed < SEEDS_WITHOUT_CRASHES { &history.leased[OLD] } else { &history.completed[OLD] };
    ensure_empty("both clusters have delivered", delivered.intersection(&history.leased[NEW]))
}

async fn failover(cluster: TestCluster, seed: u64) -> Result<()> {
    let world = World::new(cluster, seed).await?;
    let steps = async {
        mirrors::dialer().isolate(Duration::from_secs(6));
        sleep(Duration::from_secs(3)).await;
        let switch = async { world.promote(PromotionMode::Forced).await.and(world.wait_until_reversed().await) };
        join(switch, timeout(WAIT_TIMEOUT, world.crash(seed, &STEPS[2..]))).await.0
    };
    world.with_load(steps).await?;

    let mut values = world.final_values(true).await?;
    let client = world.clusters[OLD].client().await;
    let side_topics =
        client.admin().topics().await?.into_iter().filter(|topic| topic.name.as_str().contains(".unmirrored"));
    for topic in side_topics {
        values.extend(read(&client, &topic.name).await?.into_iter().map(|(.., value)| value));
    }
    ensure_empty("no topic has", world.history.take().acknowledged[OLD].difference(&values))
}

fn run(is_failover: bool, seed: u64) -> Result<()> {
    let scenario =
        async |cluster| if is_failover { failover(cluster, seed).await } else { switchover(cluster, seed).await };
    without_panics(|| TestCluster::builder().seed(seed).run(scenario)).with_context(|| format!("seed {seed}"))
}

fn run_seeds(is_failover: bool) {
    let _without_bugs = INJECTION.read();
    let seeds = search::chosen_seeds().unwrap_or(0..search::size(SEEDS_WITHOUT_CRASHES + 1, 84));
    let failures: Vec<_> =
        seeds.filter_map(|seed| run(is_failover, seed).err()).map(|error| format!("{error:#}")).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn switchover_loses_nothing_and_delivers_nothing_twice() {
    run_seeds(false);
}

#[test]
fn failover_keeps_the_unmirrored_records_of_the_old_primary() {
    run_seeds(true);
}

#[cfg(feature = "injected-bugs")]
#[test]
#[ignore = "takes minutes in a debug build; `tests/run full mirror` runs it"]
fn every_injected_bug_is_detected() {
    use highwater_util::MirrorBug::{self, *};

    let _alone = INJECTION.write();
    for bug in MirrorBug::ALL {
        bug.set_injected(true);
        let is_failover = matches!(bug, DivergenceIgnored | UnmirroredDropped | TransactionsLeftOpen);
        let result = (0..SEEDS_WITHOUT_CRASHES).try_for_each(|seed| run(is_failover, seed));
        bug.set_injected(false);
        println!("{}: {:.200}", bug.name(), format!("{:#}", result.expect_err(bug.name())));
    }
}
