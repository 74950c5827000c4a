//! Runs the work queue workload of `crate::jobs` in a simulation.

use super::{clients, world::World};
use crate::{
    history::EventKind,
    jobs::{self, QueueHarness},
};
use highwater::client::Client;
use highwater_raft::env::Env;

pub(super) use jobs::{PRODUCER_CLIENT_ID, WORKER_CLIENT_IDS, is_queue_topic, produce, run_worker};

impl QueueHarness for World {
    fn record(&self, process: u32, event: EventKind) {
        World::record(self, process, event);
    }

    fn set_wait_reason(&self, reason: String) {
        World::set_wait_reason(self, reason);
    }

    fn env(&self) -> &Env {
        &self.env
    }

    async fn connect(&self, process: u32) -> Client {
        clients::connect(self, process).await
    }

    fn faults_stopped(&self) -> bool {
        World::faults_stopped(self)
    }

    fn is_drained(&self) -> bool {
        World::is_work_queue_drained(self)
    }
}

/// Creates the work queue, if the run's options specify one.
pub(super) async fn create_queue(world: &World, client: &Client) {
    if let Some(mode) = world.options.queue {
        jobs::create_queue(world, client, mode).await;
    }
}

pub(super) async fn finish(world: &World) {
    jobs::drain_and_record_outcomes(world).await;
}
