//! A simulated operator, who runs a seeded sequence of the manual's procedures and of plausible mistakes, and follows the
//! advice of status. After each step, the [`checker`] looks for records that have lost their last copy or their offset.
//! Each restore and repair must also keep what status and its plan have promised.

mod checker;
mod steps;

use super::*;
use checker::{Checker, Log};
use highwater::client::WithoutSurvivor;
use highwater_raft::{
    env::{Env, TaskSet},
    testing::search,
};

const STEPS: usize = 10;
/// The number of times that advice is followed before status must be clean.
const ADVICE_ROUNDS_MAX: usize = 20;

/// A cluster, and what the operator knows of it.
struct Site {
    world: World,
    log: Log,
    /// The id under which it last wrote to the bucket.
    id: u64,
}

struct Operator {
    random: Env,
    checker: Checker,
    /// The cluster that clients use.
    site: Site,
    /// The stopped clusters from which it descends, unless they are taken over.
    originals: Vec<Site>,
    /// The cluster that was started last. It starts the next one, so that their addresses differ.
    newest: TestCluster,
    snapshot: Option<(Vec<DiskSnapshot>, Log)>,
    key_file: tempfile::NamedTempFile,
    replicas: u32,
    object_age_ms: u64,
}

async fn read_log(world: &World, topic: &TopicName) -> Result<Log> {
    Ok(read(&world.client, topic).await?.iter().map(|(_, offset, value)| (*offset, number_of(value))).collect())
}

impl Operator {
    fn one_in(&self, count: u64) -> bool {
        self.random.random_below(count) == 0
    }

    fn choose<T>(&self, mut choices: Vec<T>) -> Option<T> {
        let index = usize::try_from(self.random.random_below(choices.len().max(1) as u64)).unwrap();
        (index < choices.len()).then(|| choices.swap_remove(index))
    }

    /// Stops a cluster, and gives its nodes the current `[archive]` section.
    fn configure(&self, world: &World) {
        world.stop();
        for node in world.cluster.nodes() {
            world.cluster.configure(node, |config| {
                config.archive.object_age_ms = self.object_age_ms;
                config.archive.key_file = (!self.checker.keys.is_empty()).then(|| self.key_file.path().into());
            });
        }
    }

    async fn check(&mut self) -> Result<()> {
        self.checker.check_bucket(&self.site.world.bucket)?;
        let found = match read_log(&self.site.world, &ORDERS).await {
            Ok(found) => found,
            Err(error) => {
                self.follow_advice().await.with_context(|| format!("after {error:#}"))?;
                read_log(&self.site.world, &ORDERS).await.context("although status is clean")?
            }
        };
        self.checker.check_log(&self.site.log, &found)?;
        self.site.log = found;
        Ok(())
    }

    /// Runs the commands that status names, until it names no problem.
    async fn follow_advice(&mut self) -> Result<()> {
        let admin = self.site.world.client.admin();
        let mut problems = String::new();
        for _ in 0..ADVICE_ROUNDS_MAX {
            sleep(secs(5)).await;
            problems = self.site.world.problems().await.join("\n");
            if problems.is_empty() {
                return Ok(());
            }

            // A command that fails is repeated in the next round.
            if problems.contains("`highwater repair`")
                && let Ok(plan) = admin.plan_repair().await
            {
                let _ = admin.repair(&plan, WithoutSurvivor::Skip).await;
            }
            if let Some((command, _)) = problems.split_once(" --discard-newer`") {
                self.discard_newer(u64::from_str_radix(&command[command.len() - 16..], 16)?).await;
            } else if problems.contains("if this one descends from it, take it over")
                && let Some(original) = self.originals.last()
            {
                self.discard_newer(original.id).await;
            } else if let Some((start, _)) = problems.split_once(" continues the same history") {
                // It is a fork that a return to older disks has abandoned.
                let (bucket, folder) = (&self.site.world.bucket, format!("{}/", &start[start.len() - 16..]));
                bucket.objects(&folder).keys().for_each(|name| bucket.set_object(name, None));
                self.forfeit_other_histories();
            }
        }
        anyhow::bail!("status still says: {problems}")
    }

    /// Returns the records that status promises to a restore.
    async fn promised(&self) -> Log {
        let restorable_ms = async || Some(self.site.world.restorable_ms().await).filter(|time_ms| *time_ms > 0);
        let promise = timeout(secs(10), wait_for("a recovery point", restorable_ms)).await;
        self.checker.before(&self.site.log, promise.ok().and_then(Result::ok).unwrap_or(0))
    }

    async fn discard_newer(&mut self, source: u64) {
        if self.site.world.client.admin().take_over_archive_and_discard_newer(source).await.is_ok() {
            self.originals.retain(|original| original.id != source);
            self.snapshot = None;
            self.forfeit_other_histories();
        }
    }

    fn forfeit_other_histories(&mut self) {
        let all = 0..self.checker.acknowledged_ms.len() as u64;
        self.checker.forfeited.extend(all.filter(|number| !self.site.log.values().any(|own| own == number)));
    }
}

async fn simulate(world: World, seed: u64) -> Result<()> {
    let random = Env::simulated(seed, 0, TaskSet::default());
    let mut operator = Operator {
        checker: Checker::default(),
        newest: world.cluster.clone(),
        site: Site { id: world.cluster_id(), world, log: Log::new() },
        originals: Vec::new(),
        snapshot: None,
        key_file: tempfile::NamedTempFile::new()?,
        replicas: if random.random_below(2) == 0 { 1 } else { 3 },
        object_age_ms: if random.random_below(3) == 0 { 2_000 } else { 8_000 },
        random,
    };
    let local_ms = if operator.one_in(4) { "3600000" } else { "0" };
    let topic = tiered(ORDERS).replication_factor(operator.replicas).setting("local.retention.ms", local_ms);
    operator.site.world.create(topic).await?;

    let chosen: Vec<_> = (0..STEPS).filter_map(|_| operator.choose(steps::CHOICES.into())).collect();
    let script = [&steps::FIRST[..], &chosen, &steps::LAST].concat();
    for (done, step) in script.iter().enumerate() {
        let run = async {
            operator.run(*step).await?;
            operator.check().await
        };
        Box::pin(run).await.with_context(|| format!("{:?}", &script[..=done]))?;
    }
    Ok(())
}

/// Returns a line for each seed that fails.
pub(super) fn failures(seeds: Range<u64>) -> impl Iterator<Item = String> {
    seeds.filter_map(|seed| {
        let error = run_on(3, seed, async |world| simulate(world, seed).await).err()?;
        Some(format!("seed {seed}: {error:#}")).inspect(|line| eprintln!("{line}"))
    })
}

#[test]
fn no_procedure_destroys_the_last_copy() {
    let _without_bugs = INJECTION.read();
    assert_eq!(failures(search::chosen_seeds().unwrap_or(0..search::size(1, 40))).count(), 0);
}
