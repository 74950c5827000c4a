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
pub struct Wake(Arc<Aim>);

#[derive(Default)]
struct Aim {
    state: AtomicU8,
    target: ArcSwapOption<Recipient<Turn>>,
}

const RESTING: u8 = 0;
const ARMED: u8 = 1;
const TURNING: u8 = 2;
const AGAIN: u8 = 3;

impl Aim {
    fn send(&self) {
        if let Some(target) = &*self.target.load() {
            target.do_send(Turn);
        }
    }
}

impl Wake {
    /// Ensures that a turn starts after this call.
    pub fn arm(&self) {
        let next = |state| match state {
            RESTING => Some(ARMED),
            TURNING => Some(AGAIN),
            _ => None,
        };
        if self.0.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, next) == Ok(RESTING) {
            self.0.send();
        }
    }

    /// Marks the start of a turn: work that arrives from now on needs another turn.
    pub fn taken(&self) {
        self.0.state.swap(TURNING, Ordering::AcqRel);
    }

    /// Marks the end of a turn after which the actor keeps running. The next turn, if one was armed meanwhile, runs
    /// after the thread's other tasks.
    pub fn over(&self, env: &Env) {
        let rests = self.0.state.compare_exchange(TURNING, RESTING, Ordering::AcqRel, Ordering::Acquire);
        if rests == Err(AGAIN) {
            self.0.state.store(ARMED, Ordering::Release);
            let aim = self.0.clone();
            env.spawn_local(async move { aim.send() });
        }
    }

    /// Directs future turns to `target` and sends it one.
    pub fn aim(&self, target: Recipient<Turn>) {
        self.0.target.store(Some(Arc::new(target.clone())));
        self.0.state.store(ARMED, Ordering::Release);
        target.do_send(Turn);
    }

    /// Stops sending turns.
    pub fn rest(&self) {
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
    struct Busy(Wake, Rc<RefCell<Vec<&'static str>>>);

    impl Actor for Busy {
        type Context = Context<Self>;
        fn started(&mut self, context: &mut Self::Context) {
            self.0.aim(context.address().recipient());
        }
    }

    impl Handler<Turn> for Busy {
        type Result = ();
        fn handle(&mut self, _: Turn, _: &mut Self::Context) {
            self.0.taken();
            self.1.borrow_mut().push("turn");
            if self.1.borrow().len() < 20 {
                self.0.arm();
            }
            self.0.over(&Env::real());
        }
    }

    #[tokio::test]
    async fn between_two_turns_others_have_theirs() {
        let said = Rc::<RefCell<Vec<_>>>::default();
        let actor_log = said.clone();
        let task_log = said.clone();
        let test = async {
            runtime::start(&Env::real(), |_| Busy(Wake::default(), actor_log));
            tokio::task::spawn_local(async move { task_log.borrow_mut().push("another") });
            while said.borrow().len() < 20 {
                tokio::task::yield_now().await;
            }
        };
        tokio::task::LocalSet::new().run_until(test).await;

        let place = said.borrow().iter().position(|word| *word == "another");
        assert!(place.is_some_and(|place| place < 3), "{:?}", said.borrow());
    }
}
