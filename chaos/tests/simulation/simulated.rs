//! What the tests on simulated clusters share.

use anyhow::{Context as _, Result};
use highwater::{Client, TopicName};
use parking_lot::RwLock;
use std::{cell::Cell, sync::Once, time::Duration};
use tokio::time::{sleep, timeout};

pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Injected bugs affect the whole process, so a test that injects one runs alone.
pub(crate) static INJECTION: RwLock<()> = RwLock::new(());

/// Fails if a task of a node panics during `run`. The node itself would only restart it.
pub(crate) fn without_panics<T>(run: impl FnOnce() -> T) -> T {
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
pub(crate) async fn wait_for<T>(condition: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> Result<T> {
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

/// Returns the partition, the offset and the value of each committed record.
pub(crate) async fn read(client: &Client, topic: &TopicName) -> Result<Vec<(u32, u64, String)>> {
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
