//! Runs the transaction workload of `highwater_harness::transactions` in a simulation.

use super::{protocols::amqp, world::World};
use crate::history::NodeEvent;
use highwater_harness::transactions;
use std::rc::Rc;

pub(super) use transactions::{create_topics, is_transaction_topic};

/// The steps of a transaction, which the product reports by `observe::reached`.
const STEPS: [&str; 6] = [
    "transaction: enlisted",
    "transaction: offsets staged",
    "transaction: verdicts staged",
    "transaction: decided",
    "transaction: marker applied",
    "transaction: all markers applied",
];
/// A crash is aimed at one in this many steps, and at fewer after each hit.
const CRASH_ONE_IN: u64 = 25;

pub(super) async fn run(world: Rc<World>) {
    if world.options.has_amqp() {
        amqp::transactions::run(&world).await;
    } else {
        transactions::run(&*world, async {}).await;
    }
}

impl World {
    /// Returns the step of a transaction that an event marks, and the chance of a crash there. A script that lists its
    /// faults gets no others.
    pub(super) fn transaction_step_of(&self, event: &NodeEvent) -> Option<(&'static str, u64)> {
        let NodeEvent::CoveragePoint { name } = event else { return None };
        let index = STEPS.iter().position(|step| step == name && self.options.script.is_none())?;
        // Only some transactions have offsets or verdicts.
        Some((STEPS[index], if STEPS[index].ends_with("staged") { CRASH_ONE_IN / 5 } else { CRASH_ONE_IN }))
    }
}
