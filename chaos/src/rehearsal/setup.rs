//! The start of a rehearsal: two clusters of the previous release, with users, topics, a bucket and a mirror.

use super::{Rehearsal, TIMEOUT, cluster::Cluster, native, plan::Side, ports::Port, status, wait_until};
use anyhow::Context as _;
use highwater_raft::env::Env;
use serde::Deserialize;
use std::{fs, rc::Rc};

/// The topics besides those of the harness's workloads, with the options of `topic create`.
const TOPICS: [&str; 11] = [
    "stream --partitions 3",
    "orders --partitions 2 --queue billing --mode keyed --attempts 100 --backoff 0s --lease 10s",
    "invoices",
    "kafka-stream --partitions 2",
    "kafka-input --partitions 2",
    "kafka-copies",
    "prices --set cleanup.policy=compact --set max.compaction.lag.ms=20000",
    "rocketmq-stream --partitions 2",
    "rocketmq-transactions",
    "jms-input",
    "jms-copies",
];

/// The commands that give the applications and the mirror their rights.
const ACLS: [&str; 4] = [
    "acl add shop --role producer,consumer,worker --topic * --group * --transactional-id *",
    "acl add shop --operation delete --topic work.later",
    "acl add mirror --role consumer --topic * --group *",
    "acl add mirror --operation alter --on-cluster",
];

#[derive(Deserialize)]
struct AccessKey {
    id: String,
    secret: String,
}

impl Rehearsal {
    pub(super) async fn set_up(self: &Rc<Self>) -> anyhow::Result<()> {
        let [east, west] = Side::BOTH.map(|side| self.cluster(side));
        let secrets = self.dir.join("secrets");
        fs::create_dir(&secrets)?;
        for user in ["admin", "mirror", "shop"] {
            fs::write(secrets.join(format!("{user}.password")), format!("{:016x}", Env::real().random_u64()))?;
        }
        tokio::try_join!(self.found_secured(east), self.found_secured(west))?;

        // The mirror copies the applications' user to the standby.
        east.run("user create shop --new-password-file ../secrets/shop.password").await?;
        let AccessKey { id, secret } = east.query("user key create shop").await?;
        fs::write(secrets.join("shop.key"), format!("{id} {secret}"))?;

        for topic in TOPICS {
            east.run(&format!("topic create {topic}")).await?;
        }
        let admin = highwater::connect(east.url(Some("admin"))).await?;
        let created = tokio::time::timeout(TIMEOUT, native::create_topics(self, &admin)).await;
        created.with_context(|| format!("timed out waiting for {:?}", self.wait_reasons.borrow()))?;
        admin.close();
        self.tier_topics(east).await?;

        let [from, reverse] = [east, west].map(|cluster| {
            let (addresses, name) = (cluster.addresses(Port::Native), cluster.name);
            format!("highwater://{addresses}?ca={name}-ca.pem&user=mirror&secret_file=mirror.password")
        });
        west.run(&format!("mirror create dr --topics * --from {from} --reverse {reverse}")).await.map(drop)
    }

    async fn found_secured(&self, cluster: &Cluster) -> anyhow::Result<()> {
        cluster.found(&self.old, |_| self.archive.clone()).await?;
        let anonymous = cluster.url(None);
        cluster.run_at(&anonymous, "user create admin --new-password-file ../secrets/admin.password").await?;
        cluster.run_at(&anonymous, "acl add admin --role admin").await?;
        status::wait_until_healthy(cluster).await?;

        cluster.run("user create mirror --new-password-file ../secrets/mirror.password").await?;
        for command in ACLS {
            cluster.run(command).await?;
        }
        wait_until(async || cluster.run("security enforce").await).await.map(drop)
    }

    /// Tiers all topics of the workloads. Their schedules and dead letters follow.
    pub(super) async fn tier_topics(&self, cluster: &Cluster) -> anyhow::Result<()> {
        for topic in topic_names() {
            let settings = "--set remote.storage.enable=true --set local.retention.ms=30000";
            cluster.run(&format!("topic alter {topic} {settings}")).await?;
        }
        Ok(())
    }
}

/// Returns the topics that the workloads write to.
pub(super) fn topic_names() -> impl Iterator<Item = &'static str> {
    let own = TOPICS.into_iter().filter_map(|options| options.split(' ').next());
    own.chain(["work", "txn.input", "txn.copies", "txn.jobs", "txn.results"])
}
