//! Runs the work queue workload of `crate::chaos::jobs` on real nodes.

use super::{AGAIN, CATCH_UP, Load};
use crate::chaos::{
    history::What,
    jobs::{self, Run},
};
use crate::{
    client::{Builder, Client},
    types::QueueMode,
};
use anyhow::Context as _;
use highwater_raft::env::Env;
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};
use tokio::{task::JoinSet, time::timeout};

struct Queue {
    load: Rc<Load>,
    addresses: Vec<String>,
    env: Env,
    waits: RefCell<String>,
    is_drained: Cell<bool>,
}

impl Run for Queue {
    fn note(&self, process: u32, what: What) {
        self.load.note(process, what);
    }

    fn waits(&self, what: String) {
        self.waits.replace(what);
    }

    fn env(&self) -> &Env {
        &self.env
    }

    async fn connect(&self, _: u32) -> Client {
        loop {
            let builder = Client::builder().dialer(self.load.dialer.clone());
            match self.addresses.iter().cloned().fold(builder, Builder::bootstrap).connect().await {
                Ok(client) => return client,
                Err(_) => tokio::time::sleep(AGAIN).await,
            }
        }
    }

    fn is_calm(&self) -> bool {
        self.load.over.get().is_some()
    }

    fn is_drained(&self) -> bool {
        self.is_drained.get()
    }
}

impl Load {
    /// Creates the work queue, sends jobs until the load stops, and runs workers until the queue is empty.
    pub(in crate::chaos::real) async fn work(
        self: Rc<Self>,
        mode: QueueMode,
        addresses: Vec<String>,
    ) -> anyhow::Result<()> {
        let queue = Rc::new(Queue {
            load: self,
            addresses,
            env: Env::real(),
            waits: RefCell::default(),
            is_drained: Cell::default(),
        });
        let late = || format!("timed out after {} s waiting for {}", CATCH_UP.as_secs(), queue.waits.borrow());

        timeout(CATCH_UP, jobs::create(&*queue, &queue.load.client, mode)).await.with_context(late)?;
        let mut workers = JoinSet::new();
        for process in jobs::WORKERS {
            workers.spawn_local(jobs::work(queue.clone(), process));
        }
        jobs::produce(queue.clone(), jobs::PRODUCER).await;

        timeout(CATCH_UP, jobs::finish(&*queue)).await.with_context(late)?;
        queue.is_drained.set(true);
        timeout(CATCH_UP, workers.join_all()).await.context("timed out waiting for the workers to stop")?;
        Ok(())
    }
}
