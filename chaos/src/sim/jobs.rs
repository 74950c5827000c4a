//! Runs the work queue workload of `crate::jobs` in a simulation.

use super::{clients, world::World};
use crate::{
    history::What,
    jobs::{self, Run},
};
use highwater::client::Client;
use highwater_raft::env::Env;

pub(super) use jobs::{PRODUCER, WORKERS, is_of_queue, produce, work};

impl Run for World {
    fn note(&self, process: u32, what: What) {
        World::note(self, process, what);
    }

    fn waits(&self, what: String) {
        World::waits(self, what);
    }

    fn env(&self) -> &Env {
        &self.env
    }

    async fn connect(&self, process: u32) -> Client {
        clients::connect(self, process).await
    }

    fn is_calm(&self) -> bool {
        World::is_calm(self)
    }

    fn is_drained(&self) -> bool {
        World::is_drained(self)
    }
}

/// Creates the work queue, if the run's options specify one.
pub(super) async fn create(world: &World, client: &Client) {
    if let Some(mode) = world.options.queue {
        jobs::create(world, client, mode).await;
    }
}

pub(super) async fn finish(world: &World) {
    jobs::finish(world).await;
}
