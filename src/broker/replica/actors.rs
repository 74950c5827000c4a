//! The task in which the actors of a replica run, one after another. It shares a [`TaskGroup`] with the replica's Raft
//! tasks, so that a proposal or a committed entry passes between them without waiting for the runtime.

use crate::runtime::{self, Env};
use actix::{Actor, Context};
use highwater_raft::env::{LocalFuture, TaskGroup};
use std::{
    cell::Cell,
    rc::{Rc, Weak},
};

/// The place for a replica's next actor. The task ends when an actor stops without a successor.
#[derive(Clone)]
pub(super) struct ActorSequence(Weak<Cell<Option<LocalFuture>>>);

impl ActorSequence {
    /// Spawns the task on the current arbiter. The first actor must be started before the caller yields.
    pub(super) fn spawn(env: &Env) -> (Self, TaskGroup) {
        let next = Rc::new(Cell::new(None));
        let sequence = Self(Rc::downgrade(&next));
        let task = async move {
            while let Some(actor) = next.take() {
                actor.await;
            }
        };
        (sequence, TaskGroup::with_local_task(env, Box::pin(task)))
    }

    /// Creates an actor, which runs once the current one has stopped.
    pub(super) fn start<A: Actor<Context = Context<A>>>(&self, create: impl FnOnce(&mut Context<A>) -> A) {
        let (_, actor) = runtime::create_task(create);
        if let Some(next) = self.0.upgrade() {
            next.set(Some(actor));
        }
    }
}
