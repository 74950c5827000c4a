//! A cluster under load, with a store that is slow, fails and completes writes late, and with crashes at each step of an
//! upload, a round of manifests and a sweep. `HIGHWATER_SEEDS=0..20` covers each step with each delay first.

use super::*;
use futures_util::FutureExt as _;
use highwater_raft::testing::search;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

const STATE: TopicName = TopicName::from_static("state");
const CRASHES: u64 = 5;
/// The requests at which nodes crash.
const STEPS: [(&str, &str); 5] =
    [("put", RECORDS), ("put", "/packs/"), ("put", "/manifests/"), ("list", "/topics"), ("delete", "")];
/// The times after which they do: before the request arrives, before its response, and before and after the commit.
const DELAYS_MS: [u64; 4] = [0, 75, 101, 110];
const LATENCY: Duration = Duration::from_millis(100);

#[derive(Default)]
struct History {
    is_stopping: Cell<bool>,
    acknowledged: RefCell<BTreeSet<u64>>,
    aborted: RefCell<BTreeSet<u64>>,
    /// The last acknowledged number of each key of `state`.
    latest: RefCell<BTreeMap<u64, u64>>,
    /// The number that readers have found at each position of `orders`.
    seen: RefCell<BTreeMap<(u32, u64), u64>>,
}

impl History {
    fn numbers(&self, first: u64) -> impl Iterator<Item = u64> {
        (first..).take_while(|_| !self.is_stopping.get())
    }

    async fn produce(&self, world: &World) -> Result<()> {
        for number in self.numbers(0) {
            if world.client.publish(Record::new(ORDERS, value(number))).await.is_ok() {
                self.acknowledged.borrow_mut().insert(number);
            }
            if world.client.publish(Record::new(STATE, value(number)).key((number % 20).to_string())).await.is_ok() {
                self.latest.borrow_mut().insert(number % 20, number);
            }
            sleep(Duration::from_millis(150)).await;
        }
        Ok(())
    }

    async fn transact(&self, world: &World) -> Result<()> {
        for number in self.numbers(50_000) {
            let commits = number % 2 == 0;
            let transact = async {
                let mut transaction = world.client.transaction().timeout(secs(10));
                transaction.send(Record::new(ORDERS, value(number))).await?;
                transaction.write_records().await?;
                sleep(secs(1)).await;
                if commits {
                    transaction.commit().await
                } else {
                    transaction.abort();
                    Ok(())
                }
            };
            if !commits {
                self.aborted.borrow_mut().insert(number);
            }
            if matches!(timeout(secs(15), transact).await, Ok(Ok(()))) && commits {
                self.acknowledged.borrow_mut().insert(number);
            }
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    async fn read_repeatedly(&self, world: &World) -> Result<()> {
        for _ in self.numbers(0) {
            self.check_orders(world).await?;
            sleep(secs(10)).await;
        }
        Ok(())
    }

    /// Checks that a reader gets each acknowledged record once, no aborted one, and the same at each offset as before.
    async fn check_orders(&self, world: &World) -> Result<()> {
        // An open transaction holds back later records.
        let expected = match self.is_stopping.get() {
            true => self.acknowledged.borrow().clone(),
            false => self.seen.borrow().values().copied().collect(),
        };
        let mut found = BTreeSet::new();
        for (partition, offset, value) in read(&world.client, &ORDERS).await? {
            let number = number_of(&value);
            ensure!(
                found.insert(number) && !self.aborted.borrow().contains(&number),
                "record {number} is repeated or aborted"
            );
            let earlier = *self.seen.borrow_mut().entry((partition, offset)).or_insert(number);
            ensure!(earlier == number, "offset {offset} of partition {partition} has changed");
        }
        ensure!(expected.is_subset(&found), "lost records: {:?}", Vec::from_iter(expected.difference(&found)));
        Ok(())
    }

    async fn check_state(&self, world: &World) -> Result<()> {
        let numbers = read(&world.client, &STATE).await?.into_iter().map(|(.., value)| number_of(&value));
        let found: Vec<_> = numbers.collect();
        for (key, latest) in self.latest.borrow().iter() {
            let values: Vec<_> = found.iter().filter(|number| *number % 20 == *key).collect();
            ensure!(values.len() == 1 && values[0] >= latest, "key {key} has {values:?} instead of {latest}");
        }
        Ok(())
    }

    async fn crash(&self, world: &World, seed: u64) -> Result<()> {
        for choice in seed..seed + CRASHES {
            let index = |count: usize, choice: u64| usize::try_from(choice).unwrap() % count;
            let (operation, part) = STEPS[index(STEPS.len(), choice)];
            let topic = if choice % 3 == 0 { STATE } else { ORDERS };
            let leader = world.cluster.leader(&topic, 0).await;
            timeout(WAIT_TIMEOUT, world.bucket.next_request(operation, part))
                .await
                .with_context(|| format!("no {operation} {part}"))?;
            sleep(Duration::from_millis(DELAYS_MS[index(DELAYS_MS.len(), choice)])).await;

            let victims: Vec<_> = world.cluster.nodes().filter(|node| *node == leader || choice % 7 == 6).collect();
            match choice % 3 {
                1 => world.cluster.isolate(leader),
                _ => victims.iter().for_each(|node| world.cluster.lose_power(*node)),
            }
            sleep(secs(4)).await;
            world.cluster.heal();
            for node in victims {
                world.cluster.start(node).await;
            }

            for enabled in ["false", "true"].into_iter().filter(|_| choice % 4 == 3) {
                wait_for("a change of the topic", async || world.set(&topic, TIERED, enabled).await.ok()).await?;
                sleep(secs(4)).await;
            }
            sleep(secs(3)).await;
        }
        self.is_stopping.set(true);
        Ok(())
    }
}

async fn simulate(world: World, seed: u64) -> Result<()> {
    world.create(tiered(ORDERS).partitions(2)).await?;
    world.create(compacted(tiered(STATE))).await?;
    let jitter = Duration::from_millis(400 * (seed / 20 % 2));
    world.bucket.set_faults(StoreFaults {
        latency: LATENCY,
        jitter,
        failing_percent: 5,
        late_writes: Some(secs(20)),
        only: None,
    });

    let history = History::default();
    let load = [
        history.produce(&world).boxed_local(),
        history.transact(&world).boxed_local(),
        history.read_repeatedly(&world).boxed_local(),
    ];
    futures_util::try_join!(history.crash(&world, seed), futures_util::future::try_join_all(load))?;
    world.bucket.set_faults(StoreFaults::default());
    sleep(secs(25)).await;

    world.wait_until_evicted(&ORDERS).await?;
    world.expect_no_orphans(&[ORDERS, STATE]).await?;
    history.check_orders(&world).await?;
    history.check_state(&world).await?;
    world.wait_until_healthy().await?;

    let restored = world.second().await;
    let report = restored.restore(world.cluster_id()).await?;
    ensure!(report.notes.is_empty(), "{:?}", report.notes);
    history.check_orders(&restored).await.context("in the restored cluster")?;
    history.check_state(&restored).await.context("in the restored cluster")
}

#[test]
fn every_record_stays_readable_and_no_orphan_remains() {
    let _without_bugs = INJECTION.read();
    let seeds = search::chosen_seeds().unwrap_or(0..search::size(1, 40));
    let run = |seed| {
        run_on(3, seed, async |world| simulate(world, seed).await).err().map(|error| format!("seed {seed}: {error:#}"))
    };
    let failures: Vec<_> = seeds.filter_map(run).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
