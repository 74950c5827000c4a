//! Performs the steps of the plan, each with the commands that the manual gives an operator.

use super::{
    Rehearsal, TIMEOUT,
    cluster::Cluster,
    ledger::Workload,
    native,
    plan::{Action, Side, Step},
    status::{self, Status},
    wait_until,
};
use anyhow::{Context as _, bail, ensure};
use rustix::process::Signal;
use serde_json::Value;
use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::sleep;

/// The founder that becomes the service with an embedded node when it is upgraded.
pub(super) const SERVICE_NODE: u32 = 3;
const SYNC_DELAY: Duration = Duration::from_millis(500);
const SLOW_TIME: Duration = Duration::from_secs(8);
/// The byte that overwrites the start of a damaged record's marker.
const DAMAGE: u8 = b'!';

impl Rehearsal {
    pub(super) async fn perform(&self, Step { action, side, node }: Step) -> anyhow::Result<()> {
        let cluster = self.cluster(side);
        match action {
            Action::Upgrade => self.upgrade(cluster, node).await,
            Action::Finalize => {
                cluster.run("cluster finalize-upgrade").await?;
                wait_until(async || {
                    let upgrade = &cluster.query::<Value>("cluster status").await?["upgrade"];
                    ensure!(upgrade["finalized"] == true, "the status has the upgrade {upgrade}");
                    Ok(())
                })
                .await
            }
            Action::Kill | Action::ReplaceDisk => {
                wait_until_safe_to_stop(cluster, node).await?;
                self.observe_outage(side, node, async { cluster.stop(node, Signal::KILL).await.map(drop) }).await?;
                if action == Action::ReplaceDisk {
                    fs::remove_dir_all(cluster.data_dir(node))?;
                }
                cluster.start(node)?;
                cluster.wait_until_ready(node).await
            }
            Action::Pause => {
                wait_until_safe_to_stop(cluster, node).await?;
                self.observe_outage(side, node, async { cluster.signal(node, Signal::STOP) }).await?;
                cluster.signal(node, Signal::CONT)
            }
            Action::Slow => {
                cluster.delay_syncs(node, SYNC_DELAY);
                sleep(SLOW_TIME).await;
                self.wait_for_progress(&[Workload::NativeStream]).await?;
                cluster.delay_syncs(node, Duration::ZERO);
                Ok(())
            }
            Action::Damage => {
                // The first record is in the write-ahead log, and the second usually in a segment.
                self.damage(cluster, node, 20).await?;
                self.damage(cluster, node, 180).await
            }
            Action::Grow => {
                let config = cluster.run_at("", &format!("config node --from node-1.toml --node {node}")).await?;
                cluster.add(node, &self.new, &config).await?;
                cluster.wait_until_ready(node).await?;
                status::wait_until_healthy(cluster).await?;
                cluster.run("cluster rebalance").await?;
                ensure!(Status::read(cluster).await?.replicas_of(node) > 0, "the new node has no replicas");
                Ok(())
            }
            Action::Shrink => {
                let remove = async { cluster.run(&format!("cluster remove {node}")).await.map(drop) };
                cluster.wait_for_exit(node, remove).await?;
                cluster.forget(node);
                Ok(fs::remove_dir_all(cluster.data_dir(node))?)
            }
            Action::Switchover => {
                // A mirror does not copy the settings of tiered storage.
                if self.switchovers.get() == 0 {
                    self.tier_topics(cluster).await?;
                }
                // On a slow host, the JMS consumer needs more than the default timeout for its prefetched messages.
                cluster.run(&format!("mirror switchover dr --timeout {}s", TIMEOUT.as_secs())).await?;
                self.switchovers.update(|count| count + 1);
                Ok(())
            }
        }
    }

    async fn upgrade(&self, cluster: &Cluster, node: u32) -> anyhow::Result<()> {
        cluster.command_line.replace(self.new.program.clone());
        cluster.install(node, if node == SERVICE_NODE { &self.service } else { &self.new });
        wait_until_safe_to_stop(cluster, node).await?;
        let status = cluster.stop(node, Signal::TERM).await?;
        ensure!(status.success(), "the node ended with {status}; see {:?}", cluster.log(node));
        cluster.start(node)?;
        cluster.wait_until_ready(node).await
    }

    /// Stops a node, and checks that the status tells the truth and that writes continue. Measures the write gap if
    /// the node led a partition of the stream.
    async fn observe_outage(
        &self,
        side: Side,
        node: u32,
        stop: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let topic: Value = self.primary().query("topic describe stream").await?;
        let partitions = (1..).zip(topic["partitions"].as_array().context("the stream has no partitions")?);
        let is_led = |(_, partition): &(u64, &Value)| side == self.primary_side() && partition["leader"] == node;
        let producers: Vec<u64> = partitions.filter(is_led).map(|(producer, _)| producer).collect();

        let stopped_at = self.now();
        stop.await?;
        status::check_outage(self.cluster(side), node).await?;
        self.wait_for_progress(&[Workload::NativeStream]).await?;

        let ledger = self.ledger.borrow();
        let gap_of = |producer: u64| {
            let acks = ledger.stream_acks.iter().filter(|(at, value)| *at > stopped_at && value >> 32 == producer);
            let times: Vec<_> = [stopped_at].into_iter().chain(acks.map(|(at, _)| *at)).chain([ledger.now()]).collect();
            times.windows(2).map(|pair| pair[1] - pair[0]).max()
        };
        self.write_gaps.borrow_mut().extend(producers.into_iter().filter_map(gap_of).max());
        Ok(())
    }

    /// Overwrites a byte in the files of a running node, in the stream's record that has `age` newer ones. A scrub
    /// must find and repair it.
    async fn damage(&self, cluster: &Cluster, node: u32, age: usize) -> anyhow::Result<()> {
        let damage_found = async || {
            let storage = Status::read(cluster).await?.storage;
            anyhow::Ok(storage.iter().find(|storage| storage.node == node).map_or(0, |storage| storage.damage_found))
        };
        let found_before = damage_found().await?;

        // The node may recycle or delete a damaged file before the scrub reads it. A newer record is damaged then.
        for attempt in 1..=5 {
            let acked = self.ledger.borrow().stream_acks.iter().rev().take(age / attempt).next_back().copied();
            let (_, value) = acked.context("the stream has no records")?;
            let marker = native::marker(value);
            let damaged = overwrite(&cluster.data_dir(node), &marker)?;
            cluster.run(&format!("cluster scrub --node {node}")).await?;
            if damage_found().await? > found_before {
                return Ok(());
            }

            let remains = |(path, at): &&(PathBuf, usize)| {
                let bytes = fs::read(path).unwrap_or_default();
                let is_there = bytes.get(*at) == Some(&DAMAGE) && bytes[at + 1..].starts_with(&marker.as_bytes()[1..]);
                // A recycled file of the write-ahead log has unused copies of old records after the new ones.
                is_there && !native::has_later_marker(&bytes[..*at], value)
            };
            if let Some((path, at)) = damaged.iter().find(remains) {
                bail!("after a scrub, the status reports no damage, but byte {at} of {path:?} is damaged");
            }
            sleep(Duration::from_secs(1)).await;
        }
        bail!("found no record to damage")
    }

    /// Waits until both clusters report the truth, still enforce their ACLs, and serve all workloads.
    pub(super) async fn wait_for_recovery(&self) -> anyhow::Result<()> {
        let check = async |cluster: &Cluster| {
            status::wait_until_healthy(cluster).await?;
            ensure_acls_enforced(cluster).await
        };
        let standby = self.cluster(self.primary_side().other());
        let mirror = wait_until(async || {
            let state = &standby.query::<Value>("mirror status dr").await?[0]["state"];
            ensure!(state == "mirroring", "the mirror on {} is {state}", standby.name);
            Ok(())
        });
        tokio::try_join!(check(self.primary()), check(standby), mirror, self.wait_for_progress(&Workload::ALL))?;
        Ok(())
    }

    async fn wait_for_progress(&self, workloads: &[Workload]) -> anyhow::Result<()> {
        let since = self.now();
        let progress = wait_until(async || self.ledger.borrow().ensure_progress(workloads, since)).await;
        progress
            .with_context(|| format!("no progress (the native clients' last waits: {:?})", self.wait_reasons.borrow()))
    }
}

async fn wait_until_safe_to_stop(cluster: &Cluster, node: u32) -> anyhow::Result<()> {
    wait_until(async || cluster.run(&format!("cluster safe-to-stop {node}")).await).await.map(drop)
}

/// Checks that a client without a login sees no topics.
pub(super) async fn ensure_acls_enforced(cluster: &Cluster) -> anyhow::Result<()> {
    let listed = wait_until(async || cluster.run_at(&cluster.url(None), "topic list -o json").await).await?;
    ensure!(listed.trim() == "[]", "{} shows its topics to an anonymous client", cluster.name);
    Ok(())
}

/// Overwrites the first byte of `marker` in each file below `dir` that has it. Returns the files and positions.
fn overwrite(dir: &Path, marker: &str) -> anyhow::Result<Vec<(PathBuf, usize)>> {
    let mut damaged = Vec::new();
    // The node may delete any file meanwhile.
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            damaged.extend(overwrite(&path, marker)?);
        } else if path.extension().is_some()
            && let Some(at) = memchr::memmem::find(&fs::read(&path).unwrap_or_default(), marker.as_bytes())
            && let Ok(file) = File::options().write(true).open(&path)
        {
            file.write_all_at(&[DAMAGE], at as u64)?;
            damaged.push((path, at));
        }
    }
    Ok(damaged)
}
