//! Mirrors on simulated clusters: of a scripted Kafka broker, and of a second cluster. `tests/interop/mirror` uses the
//! real Kafka.

mod from_highwater;
mod from_kafka;
mod operator;
mod pair;
mod progress;
mod rejoin;
mod replaced_sources;
mod simulation;
mod switchover;

use crate::simulated::*;
use anyhow::{Context as _, Result};
use highwater::{Admin, Client, TopicName, client::MirrorStatus, testing::TestCluster};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const MIRROR: &str = "dr";
const ORDERS: TopicName = TopicName::from_static("orders");

fn on_cluster(nodes: u16, test: impl AsyncFnOnce(TestCluster)) {
    let _without_bugs = INJECTION.read();
    without_panics(|| TestCluster::builder().nodes(nodes).run(async |cluster| test(cluster).await));
}

async fn status(admin: &Admin) -> Option<MirrorStatus> {
    admin.mirrors().await.ok()?.pop()
}

async fn wait_for_status(admin: &Admin, condition: impl Fn(&MirrorStatus) -> bool) -> Result<MirrorStatus> {
    match wait_for("a status", async || status(admin).await.filter(&condition)).await {
        Ok(status) => Ok(status),
        Err(error) => Err(error.context(format!("{:?}", admin.mirrors().await))),
    }
}

/// Waits until the mirror has everything that the source has now.
async fn wait_until_copied(admin: &Admin) -> Result<MirrorStatus> {
    sleep(Duration::from_secs(2)).await;
    let is_copied = |status: &MirrorStatus| {
        let mut topics = status.topics.iter().filter(|topic| topic.state.is_mirror()).peekable();
        topics.peek().is_some()
            && topics.all(|it| it.lag() == Some(0) && it.fetched_ms_ago().is_some_and(|ms| ms < 2_000))
    };
    wait_for_status(admin, is_copied).await
}
