//! The rehearsal's service: a process that embeds a node, and stores exactly one invoice for each order.

use highwater::{Client, GroupName, HandlerResult, Record, TopicName, Work, node::Node};
use highwater_harness::transactions::{format_ids, parse_ids};
use std::{path::Path, time::Duration};
use tokio::signal::unix::{SignalKind, signal};

pub(super) const ORDERS: TopicName = TopicName::from_static("orders");
pub(super) const INVOICES: TopicName = TopicName::from_static("invoices");
const BILLING: GroupName = GroupName::from_static("billing");
/// The distance from an order's id to its invoice's.
const INVOICE_IDS: u64 = 1 << 32;

/// Runs the service until SIGTERM.
///
/// # Errors
/// When the node fails.
#[tokio::main(flavor = "current_thread")]
pub async fn run_service(config: &Path) -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let mut terminate = signal(SignalKind::terminate())?;
    let node = Node::open(config).await?;

    // On the standby, the worker fails until its cluster is promoted.
    let work = async {
        loop {
            let client = node.client();
            let stopped =
                client.worker(BILLING).process(async move |order: Work| bill(client.clone(), order).await).await;
            tracing::info!(?stopped, "the worker has stopped");
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
    };
    tokio::select! {
        error = node.failed() => return Err(error.into()),
        _ = terminate.recv() => {}
        () = work => {}
    }
    Ok(node.shutdown_within(Duration::from_secs(15)).await?)
}

async fn bill(client: Client, order: Work) -> HandlerResult {
    let (id, _) = parse_ids(order.value.as_deref().unwrap_or_default());
    let mut transaction = client.transaction().timeout(Duration::from_secs(10));
    transaction.send(Record::new(INVOICES, format_ids(id.saturating_add(INVOICE_IDS), Some(id)))).await?;
    transaction.complete(&order);
    Ok(transaction.commit().await?)
}
