//! The actor of a replica that leads, for one term: it accepts requests, proposes commands, and responds once they are
//! applied.

use super::{
    Envelope, Replica, ReplicaLogic,
    follower::{FollowerActor, panic_reason, run_turn},
    turn::{LeaderState, Transition},
};
use crate::runtime::Turn;
use actix::{Actor, AsyncContext, Context, Handler, SpawnHandle};
use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
};
use tokio::time::Instant;

/// The actor that holds a [`Replica`] for one term as leader.
pub(super) struct LeaderActor<D: ReplicaLogic> {
    replica: Option<Replica<D>>,
    leading: LeaderState<D>,
    requests: VecDeque<D::Request>,
    timer: Option<(Instant, SpawnHandle)>,
}

impl<D: ReplicaLogic> LeaderActor<D> {
    pub(super) fn start(mut replica: Replica<D>) {
        let leading = match catch_unwind(AssertUnwindSafe(|| LeaderState::new(&mut replica))) {
            Ok(leading) => leading,
            Err(panic) => return replica.stop(Some(panic_reason(&*panic))),
        };
        replica.actors.clone().start(move |context: &mut Context<Self>| {
            replica.address.set_recipient(Some(context.address().recipient()));
            replica.wake.set_target(context.address().recipient());
            Self { replica: Some(replica), leading, requests: VecDeque::new(), timer: None }
        });
    }
}

impl<D: ReplicaLogic> Actor for LeaderActor<D> {
    type Context = Context<Self>;
}

impl<D: ReplicaLogic> Handler<Envelope<D::Request>> for LeaderActor<D> {
    type Result = ();

    fn handle(&mut self, Envelope(request): Envelope<D::Request>, _: &mut Self::Context) {
        if let Some(replica) = &self.replica {
            self.requests.push_back(request);
            replica.wake.arm();
        }
    }
}

impl<D: ReplicaLogic> Handler<Turn> for LeaderActor<D> {
    type Result = ();

    fn handle(&mut self, _: Turn, context: &mut Self::Context) {
        let Some(replica) = self.replica.take() else { return };
        self.replica = run_turn(replica, Some(&mut self.leading), &mut self.requests, &mut self.timer, context);
    }
}

impl<D: ReplicaLogic> Replica<D> {
    /// Hands the replica to a new leader or follower actor, according to its role, or stops the replica if `transition`
    /// says so.
    pub(super) fn apply_transition(self, transition: Transition) {
        match transition {
            Transition::Stay | Transition::HandOver if self.status.leading => LeaderActor::start(self),
            Transition::Stay | Transition::HandOver => FollowerActor::start(self),
            Transition::Close => self.stop(None),
            Transition::Failed(reason) => self.stop(Some(reason)),
        }
    }

    /// Stops the replica, and reports `failure` to the node if it is set. Queued requests and events are dropped, which
    /// responds to them.
    pub(super) fn stop(mut self, failure: Option<String>) {
        self.stopped = true;
        self.detach();
        self.logic.on_stopped();
        if let Some(reason) = failure {
            (self.identity.on_failed)(reason);
        }
    }

    fn detach(&self) {
        self.events.shut_down();
        self.wake.clear_target();
        self.address.set_recipient(None);
    }
}

impl<D: ReplicaLogic> Drop for Replica<D> {
    fn drop(&mut self) {
        // A simulated crash of the node drops the replica too, but without a panic: no failure is reported then.
        if !self.stopped && std::thread::panicking() {
            self.detach();
            (self.identity.on_failed)("replica actor panicked".into());
        }
    }
}
