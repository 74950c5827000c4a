//! The actor of a replica that does not lead: it applies committed entries, publishes the new state, and serves
//! readers.
//!
//! A *turn* is one pass of a replica's actor over its pending events and requests (`turn.rs`).

use super::{
    Envelope, Replica, ReplicaLogic,
    turn::{LeaderState, Transition, TurnResult},
};
use crate::runtime::{self, Turn};
use actix::{Actor, ActorContext, AsyncContext, Context, Handler, SpawnHandle};
use highwater_protocol::clock;
use std::{
    any::Any,
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
};
use tokio::time::Instant;

/// The actor that holds a [`Replica`] while the replica does not lead.
pub(super) struct FollowerActor<D: ReplicaLogic> {
    replica: Option<Replica<D>>,
    requests: VecDeque<D::Request>,
    timer: Option<(Instant, SpawnHandle)>,
}

impl<D: ReplicaLogic> FollowerActor<D> {
    pub(super) fn start(replica: Replica<D>) {
        replica.actors.clone().start(move |context: &mut Context<Self>| {
            replica.address.set_recipient(Some(context.address().recipient()));
            replica.wake.set_target(context.address().recipient());
            Self { replica: Some(replica), requests: VecDeque::new(), timer: None }
        });
    }
}

impl<D: ReplicaLogic> Actor for FollowerActor<D> {
    type Context = Context<Self>;
}

impl<D: ReplicaLogic> Handler<Envelope<D::Request>> for FollowerActor<D> {
    type Result = ();

    fn handle(&mut self, Envelope(request): Envelope<D::Request>, _: &mut Self::Context) {
        if let Some(replica) = &self.replica {
            self.requests.push_back(request);
            replica.wake.arm();
        }
    }
}

impl<D: ReplicaLogic> Handler<Turn> for FollowerActor<D> {
    type Result = ();

    fn handle(&mut self, _: Turn, context: &mut Self::Context) {
        let Some(replica) = self.replica.take() else { return };
        self.replica = run_turn(replica, None, &mut self.requests, &mut self.timer, context);
    }
}

/// Runs a turn of a replica. Returns the replica if it stays with this actor; otherwise the actor stops.
pub(super) fn run_turn<D: ReplicaLogic, A: Actor<Context = Context<A>> + Handler<Turn>>(
    mut replica: Replica<D>,
    leading: Option<&mut LeaderState<D>>,
    requests: &mut VecDeque<D::Request>,
    timer: &mut Option<(Instant, SpawnHandle)>,
    context: &mut Context<A>,
) -> Option<Replica<D>> {
    let transition = match catch_unwind(AssertUnwindSafe(|| replica.run_turn(leading, requests))) {
        Ok(TurnResult { next_turn: next, transition: Transition::Stay }) => {
            set_timer(timer, next, context);
            replica.wake.end_turn(&replica.env);
            return Some(replica);
        }
        Ok(TurnResult { transition, .. }) => transition,
        Err(panic) => Transition::Failed(panic_reason(&*panic)),
    };

    context.stop();
    replica.apply_transition(transition);
    None
}

/// Sets the actor's single timer, which triggers a turn at `next` even if no message arrives.
fn set_timer<A>(timer: &mut Option<(Instant, SpawnHandle)>, next: Option<Instant>, context: &mut Context<A>)
where
    A: Actor<Context = Context<A>> + Handler<Turn>,
{
    if timer.as_ref().map(|(at, _)| *at) == next {
        return;
    }
    if let Some((_, old)) = timer.take() {
        context.cancel_future(old);
    }
    *timer = next.map(|at| {
        let wait = at.saturating_duration_since(clock::now());
        (at, context.notify_later(Turn, wait))
    });
}

/// Formats the payload of a panic in a turn as the reason for the replica's failure.
pub(super) fn panic_reason(panic: &(dyn Any + Send)) -> String {
    format!("replica actor panicked: {}", runtime::panic_message(panic))
}
