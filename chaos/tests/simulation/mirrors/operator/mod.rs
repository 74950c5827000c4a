//! A simulated operator of a primary and its standby, who runs a seeded sequence of failovers, switchovers and rebuilds
//! while single partitions lag. The [`clients`] of each cluster keep running after it has lost its role.
//!
//! After each step, all work on the primary's records must have its results there, and no acknowledged record is gone.

mod checker;
mod clients;

use super::{pair::*, *};
use anyhow::ensure;
use clients::Clients;
use highwater::{
    NewQueue, NewTopic, Record,
    client::{MirrorState, Promotion, PromotionMode},
};
use highwater_raft::{
    env::{Env, TaskSet},
    testing::search,
};
use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

const STEPS: usize = 3;
const PARTITIONS: u32 = 2;
const AUDITS: TopicName = TopicName::from_static("audits");
const DEAD: TopicName = TopicName::from_static("dead");
const SCHEDULE: TopicName = TopicName::from_static("orders.later");
/// The topics to which clients write.
const TOPICS: [TopicName; 3] = [ORDERS, RESULTS, AUDITS];

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The primary is down, or only cut off, and returns later.
    Failover {
        is_down: bool,
    },
    /// The new primary fails too, as soon as the former one has begun to set its records aside.
    TwoFailovers,
    Switchover,
    /// The primary is destroyed, and an empty cluster becomes the standby.
    Rebuild,
}

const CHOICES: [Step; 6] = [
    Step::Failover { is_down: true },
    Step::Failover { is_down: false },
    Step::TwoFailovers,
    Step::TwoFailovers,
    Step::Switchover,
    Step::Rebuild,
];

/// A cluster, with the applications that are configured for it.
struct Member {
    site: Rc<Site>,
    clients: Option<Clients>,
}

/// What the clients have seen, and what the operator has accepted. Records are known by their values.
#[derive(Default)]
struct History {
    acknowledged: BTreeSet<String>,
    /// The scheduled records that a promoted cluster had.
    scheduled: BTreeSet<String>,
    /// The records whose only copies were on a destroyed cluster.
    destroyed: BTreeSet<String>,
    /// The results that a cluster had set aside when it was promoted. It may remember their work as done.
    set_aside: BTreeSet<String>,
    /// The writes that a cluster acknowledged although it knew of its successor.
    late: Vec<String>,
}

struct Operator {
    primary: Member,
    standby: Member,
    /// The cluster that was started last, which owns the next one.
    newest: TestCluster,
    history: Rc<RefCell<History>>,
    random: Env,
}

impl Operator {
    async fn new(first: TestCluster, seed: u64) -> Result<Self> {
        let newest = first.start_second_cluster().await;
        let standby = Member { site: Rc::new(Site::new(newest.clone()).await), clients: None };
        let site = Rc::new(Site::new(first).await);
        for topic in TOPICS {
            site.admin.create_topic(NewTopic::new(topic).partitions(PARTITIONS)).await?;
        }
        site.admin.ensure_queue(NewQueue::new(BILLING, [ORDERS]).attempts(3).dead_letter(DEAD)).await?;
        site.admin.ensure_schedule(&ORDERS).await?;
        standby.site.mirror(&site).await;

        let (history, random) = (Rc::default(), Env::simulated(seed, 0, TaskSet::default()));
        let mut operator = Self { primary: Member { site, clients: None }, standby, newest, history, random };
        operator.start_clients();
        Ok(operator)
    }

    fn choose<T: Clone>(&self, choices: &[T]) -> T {
        choices[usize::try_from(self.random.random_below(choices.len() as u64)).unwrap()].clone()
    }

    fn start_clients(&mut self) {
        let site = self.primary.site.clone();
        self.primary.clients.get_or_insert_with(|| Clients::start(site, self.history.clone()));
    }

    /// Makes one partition lag by about a minute, and lets the clients work meanwhile.
    async fn add_lag(&self) -> Result<()> {
        self.standby.site.set_throttled(true).await;
        let (topic, partition) = (self.choose(&TOPICS), self.choose(&[0, 1]));
        for _ in 0..50 {
            let filler = (0..1_250).map(|_| format!("{:016x}", self.random.random_u64())).collect::<String>();
            self.primary.site.client.publish(Record::new(topic.clone(), filler).partition(partition)).await?;
        }
        sleep(Duration::from_secs(10 + self.random.random_below(10))).await;
        Ok(())
    }

    /// Promotes the standby by force, and points the applications to it.
    async fn fail_over(&mut self) -> Result<()> {
        let scheduled = self.standby.site.values(&SCHEDULE).await;
        self.history.borrow_mut().scheduled.extend(scheduled);
        self.set_demoted(false);
        self.standby.site.promote(PromotionMode::Forced).await;
        std::mem::swap(&mut self.primary, &mut self.standby);
        self.start_clients();
        Ok(())
    }

    async fn wait_until_demoted(&self) {
        self.standby.site.wait_for_state(MirrorState::Mirroring).await;
        self.set_demoted(true);
    }

    /// Says whether the standby must reject the writes of its clients.
    fn set_demoted(&self, is_demoted: bool) {
        self.standby.clients.iter().for_each(|clients| clients.set_demoted(is_demoted));
    }

    async fn run(&mut self, step: Step) -> Result<()> {
        self.add_lag().await?;
        match step {
            Step::Failover { is_down } => {
                match is_down {
                    true => self.primary.site.stop(),
                    false => highwater::testing::mirrors::dialer().isolate(Duration::from_secs(15)),
                }
                self.fail_over().await?;
                sleep(Duration::from_secs(10)).await;
                self.standby.site.start().await;
            }
            Step::TwoFailovers => self.fail_over_twice().await?,
            Step::Switchover => {
                self.set_demoted(false);
                let plan = self.standby.site.admin.promote_mirror(MIRROR, Promotion::new(PromotionMode::Switchover));
                ensure!(plan.await?.blockers.is_empty(), "the switchover is blocked");
                self.standby.site.wait_for_state(MirrorState::Reversed).await;
                std::mem::swap(&mut self.primary, &mut self.standby);
                self.start_clients();
            }
            Step::Rebuild => self.rebuild().await?,
        }

        self.wait_until_demoted().await;
        self.standby.site.set_throttled(false).await;
        sleep(Duration::from_secs(10)).await;
        Ok(())
    }

    async fn fail_over_twice(&mut self) -> Result<()> {
        let before = checker::all_values(&self.primary.site).await?;
        let side_topics = checker::side_topics(&self.primary.site).await?.len();
        self.primary.site.stop();
        self.fail_over().await?;
        self.standby.site.start().await;
        self.wait_until_demoted().await;
        let has_more =
            async || (checker::side_topics(&self.standby.site).await.ok()?.len() > side_topics).then_some(());
        wait_for("a side topic", has_more).await?;
        sleep(Duration::from_millis(self.random.random_below(6_000))).await;

        self.primary.site.stop();
        self.fail_over().await?;
        let after = checker::all_values(&self.primary.site).await?;
        checker::ensure_empty("the former primary has deleted", before.difference(&after))?;

        let set_aside = checker::values_of(&self.primary.site, checker::side_topics(&self.primary.site).await?).await?;
        self.history.borrow_mut().set_aside.extend(set_aside);
        self.standby.site.start().await;
        Ok(())
    }

    async fn rebuild(&mut self) -> Result<()> {
        self.primary.clients = None;
        self.primary.site.stop();
        self.fail_over().await?;
        let kept = checker::all_values(&self.primary.site).await?;
        let destroyed = &self.history.borrow().acknowledged - &kept;
        self.history.borrow_mut().destroyed.extend(destroyed);

        self.newest = self.newest.start_second_cluster().await;
        // Its clock begins where that of the first cluster did.
        let behind_ms = self.primary.site.cluster.now_ms() - self.newest.now_ms();
        self.newest.advance_wall_clock(Duration::from_millis(behind_ms));
        self.standby = Member { site: Rc::new(Site::new(self.newest.clone()).await), clients: None };
        self.standby.site.mirror(&self.primary.site).await;
        Ok(())
    }
}

async fn simulate(cluster: TestCluster, seed: u64) -> Result<()> {
    let mut operator = Operator::new(cluster, seed).await?;
    let script: Vec<_> = (0..STEPS).map(|_| operator.choose(&CHOICES)).collect();
    for (done, step) in script.iter().enumerate() {
        let run = async {
            operator.run(*step).await?;
            operator.check().await
        };
        Box::pin(run).await.with_context(|| format!("{:?}", &script[..=done]))?;
    }
    Ok(())
}

#[test]
fn no_sequence_of_promotions_skips_work_or_loses_records() {
    let _without_bugs = INJECTION.read();
    let failures = search::chosen_seeds().unwrap_or(0..search::size(1, 40)).filter_map(|seed| {
        let cluster = TestCluster::builder().nodes(1).seed(seed);
        let error = without_panics(|| cluster.run(async |cluster| simulate(cluster, seed).await)).err()?;
        Some(format!("seed {seed}: {error:#}")).inspect(|line| eprintln!("{line}"))
    });
    assert_eq!(failures.count(), 0);
}
