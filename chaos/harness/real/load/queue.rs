//! Runs the workloads of `crate::jobs` and `crate::transactions` on real nodes.

use super::{CATCH_UP_TIMEOUT, Load, RETRY_DELAY};
use crate::{
    jobs::{self, QueueHarness, QueueWorkload},
    transactions,
};
use anyhow::Context as _;
use highwater_checker::history::EventKind;
use highwater_client::{Builder, Client};
use highwater_protocol::types::QueueMode;
use highwater_raft::env::Env;
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};
use tokio::{task::JoinSet, time::timeout};

struct RealQueueHarness {
    load: Rc<Load>,
    workload: QueueWorkload,
    addresses: Vec<String>,
    env: Env,
    wait_reason: RefCell<String>,
    is_drained: Cell<bool>,
}

impl RealQueueHarness {
    fn new(load: Rc<Load>, workload: QueueWorkload, addresses: Vec<String>) -> Self {
        Self {
            load,
            workload,
            addresses,
            env: Env::real(),
            wait_reason: RefCell::default(),
            is_drained: Cell::default(),
        }
    }

    fn timeout_message(&self) -> String {
        format!("timed out after {} s waiting for {}", CATCH_UP_TIMEOUT.as_secs(), self.wait_reason.borrow())
    }
}

impl QueueHarness for RealQueueHarness {
    fn workload(&self) -> &QueueWorkload {
        &self.workload
    }

    fn record(&self, process: u32, kind: EventKind) {
        self.load.record(process, kind);
    }

    fn set_wait_reason(&self, reason: String) {
        self.wait_reason.replace(reason);
    }

    fn env(&self) -> &Env {
        &self.env
    }

    async fn connect(&self, _: u32) -> Client {
        loop {
            let builder = Client::builder().dialer(self.load.dialer.clone());
            match self.addresses.iter().cloned().fold(builder, Builder::bootstrap).connect().await {
                Ok(client) => return client,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    fn faults_stopped(&self) -> bool {
        self.load.stopped_at.get().is_some()
    }

    fn is_drained(&self) -> bool {
        self.is_drained.get()
    }
}

impl Load {
    /// Runs transactions until the load stops, and until all their records are processed.
    pub(in crate::real) async fn run_transaction_workload(
        self: Rc<Self>,
        addresses: Vec<String>,
    ) -> anyhow::Result<()> {
        let harness = RealQueueHarness::new(self, QueueWorkload::default(), addresses);
        let created = timeout(CATCH_UP_TIMEOUT, transactions::create_topics(&harness, &harness.load.client)).await;
        created.with_context(|| harness.timeout_message())?;

        let overdue = async {
            while !harness.faults_stopped() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            tokio::time::sleep(CATCH_UP_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = transactions::run(&harness, async {}) => Ok(()),
            () = overdue => Err(anyhow::Error::msg(harness.timeout_message())),
        }
    }

    /// Creates the work queue, sends jobs until the load stops, and runs workers until the queue is empty.
    pub(in crate::real) async fn run_queue_workload(
        self: Rc<Self>,
        mode: QueueMode,
        addresses: Vec<String>,
    ) -> anyhow::Result<()> {
        let harness = Rc::new(RealQueueHarness::new(self, QueueWorkload::mixed(mode), addresses));
        let timeout_message = || harness.timeout_message();

        timeout(CATCH_UP_TIMEOUT, jobs::create_queue(&*harness, &harness.load.client, mode))
            .await
            .with_context(timeout_message)?;
        let mut workers = JoinSet::new();
        for process in jobs::WORKER_CLIENT_IDS {
            workers.spawn_local(jobs::run_worker(harness.clone(), process));
        }
        jobs::produce(harness.clone(), jobs::PRODUCER_CLIENT_ID).await;

        timeout(CATCH_UP_TIMEOUT, jobs::drain_and_record_outcomes(&*harness)).await.with_context(timeout_message)?;
        harness.is_drained.set(true);
        timeout(CATCH_UP_TIMEOUT, workers.join_all()).await.context("timed out waiting for the workers to stop")?;
        Ok(())
    }
}
