//! Scheduling of an actor's *turns*, the passes in which it does all its pending work. At most one `Turn` message is
//! pending. To *arm* a turn is to request one.

use actix::{Message, Recipient};
use arc_swap::ArcSwapOption;
use highwater_raft::env::Env;
use std::sync::{
    Arc,
    atomic::{AtomicU8, Ordering},
};

/// The message that makes an actor process all its pending work in one pass.
#[derive(Clone, Copy, Debug)]
pub struct Turn;

impl Message for Turn {
    type Result = ();
}

/// A scheduler of at most one pending [`Turn`], for use from any thread. It outlives the actors that it targets: a turn
/// armed for the old actor is armed again for the new one. Clones share the same state.
///
/// ```text
///  idle ──arm──▶ armed ──start_turn──▶ running ──arm──▶ running and rearmed
///   ▲              ▲                      │                     │
///   └─ end_turn ───┼──────────────────────┘                     │
///                  └─ end_turn: after the thread's other tasks ─┘
/// ```
/// An actor's mailbox is emptied before any other task of its thread runs. So a turn armed during a turn is sent by a
/// separate task.
#[derive(Clone, Default)]
pub struct Wake(Arc<WakeState>);

#[derive(Default)]
struct WakeState {
    state: AtomicU8,
    target: ArcSwapOption<Recipient<Turn>>,
}

const IDLE: u8 = 0;
const ARMED: u8 = 1;
const RUNNING: u8 = 2;
const REARMED: u8 = 3;

impl WakeState {
    fn send_turn_message(&self) {
        if let Some(target) = &*self.target.load() {
            target.do_send(Turn);
        }
    }
}

impl Wake {
    /// Ensures that a turn starts after this call.
    pub fn arm(&self) {
        let next = |state| match state {
            IDLE => Some(ARMED),
            RUNNING => Some(REARMED),
            _ => None,
        };
        if self.0.state.try_update(Ordering::AcqRel, Ordering::Acquire, next) == Ok(IDLE) {
            self.0.send_turn_message();
        }
    }

    /// Marks the start of a turn: work that arrives from now on needs another turn.
    pub fn start_turn(&self) {
        self.0.state.swap(RUNNING, Ordering::AcqRel);
    }

    /// Marks the end of a turn after which the actor keeps running. The next turn, if one was armed meanwhile, runs
    /// after the thread's other tasks.
    pub fn end_turn(&self, env: &Env) {
        let exchanged = self.0.state.compare_exchange(RUNNING, IDLE, Ordering::AcqRel, Ordering::Acquire);
        if exchanged == Err(REARMED) {
            self.0.state.store(ARMED, Ordering::Release);
            let state = self.0.clone();
            env.spawn_local(async move { state.send_turn_message() });
        }
    }

    /// Directs future turns to `target` and sends it one.
    pub fn set_target(&self, target: Recipient<Turn>) {
        self.0.target.store(Some(Arc::new(target.clone())));
        self.0.state.store(ARMED, Ordering::Release);
        target.do_send(Turn);
    }

    /// Stops sending turns.
    pub fn clear_target(&self) {
        self.0.target.store(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime;
    use actix::{Actor, AsyncContext as _, Context, Handler};
    use std::{cell::RefCell, rc::Rc};

    /// A test actor that always has more work.
    struct BusyActor(Wake, Rc<RefCell<Vec<&'static str>>>);

    impl Actor for BusyActor {
        type Context = Context<Self>;
        fn started(&mut self, context: &mut Self::Context) {
            self.0.set_target(context.address().recipient());
        }
    }

    impl Handler<Turn> for BusyActor {
        type Result = ();
        fn handle(&mut self, _: Turn, _: &mut Self::Context) {
            self.0.start_turn();
            self.1.borrow_mut().push("turn");
            if self.1.borrow().len() < 20 {
                self.0.arm();
            }
            self.0.end_turn(&Env::real());
        }
    }

    #[tokio::test]
    async fn busy_actor_yields_to_other_tasks() {
        let log = Rc::<RefCell<Vec<_>>>::default();
        let actor_log = log.clone();
        let task_log = log.clone();
        let test = async {
            runtime::start(&Env::real(), |_| BusyActor(Wake::default(), actor_log));
            tokio::task::spawn_local(async move { task_log.borrow_mut().push("another") });
            while log.borrow().len() < 20 {
                tokio::task::yield_now().await;
            }
        };
        tokio::task::LocalSet::new().run_until(test).await;

        let position = log.borrow().iter().position(|entry| *entry == "another");
        assert!(position.is_some_and(|position| position < 3), "{:?}", log.borrow());
    }
}
