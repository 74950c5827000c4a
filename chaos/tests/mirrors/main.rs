//! Mirrors on simulated clusters: of a scripted Kafka broker, and of a second cluster. `tests/interop/mirror` uses the
//! real Kafka.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod from_highwater;
mod from_kafka;
mod simulation;

use anyhow::{Context as _, Result};
use highwater::{Admin, Client, TopicName, client::MirrorStatus, testing::TestCluster};
use parking_lot::RwLock;
use std::{cell::Cell, sync::Once, time::Duration};
use tokio::time::{sleep, timeout};

const MIRROR: &str = "dr";
const ORDERS: TopicName = TopicName::from_static("orders");
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Injected bugs affect the whole process, so a test that injects one runs alone.
static INJECTION: RwLock<()> = RwLock::new(());

fn on_cluster(nodes: u16, test: impl AsyncFnOnce(TestCluster)) {
    let _without_bugs = INJECTION.read();
    without_panics(|| TestCluster::builder().nodes(nodes).run(async |cluster| test(cluster).await));
}

/// Fails if a task of a node panics during `run`. The node itself would only restart it.
fn without_panics<T>(run: impl FnOnce() -> T) -> T {
    thread_local!(static HAS_PANICKED: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            print(panic);
        }));
    });

    let result = run();
    assert!(!HAS_PANICKED.take(), "a task has panicked");
    result
}

/// Polls until there is a result, in virtual time.
async fn wait_for<T>(condition: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    let polling = async {
        loop {
            match poll().await {
                Some(found) => return found,
                None => sleep(Duration::from_millis(100)).await,
            }
        }
    };
    timeout(WAIT_TIMEOUT, polling).await.with_context(|| format!("waiting for {condition}"))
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

/// Returns the partition, the offset and the value of each committed record.
async fn read(client: &Client, topic: &TopicName) -> Result<Vec<(u32, u64, String)>> {
    let read_all = async {
        let mut reader = client.read_all(topic).await?;
        let mut records = Vec::new();
        while let Some(batch) = reader.next().await? {
            records.extend(batch.iter().map(|it| (it.partition, it.offset, it.text().unwrap_or_default().to_owned())));
        }
        records.sort();
        anyhow::Ok(records)
    };
    timeout(WAIT_TIMEOUT, read_all).await.with_context(|| format!("reading {topic}"))?
}
