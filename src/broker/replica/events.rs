//! The queue of a replica's events. Any thread may push to it, and it outlives changes of the replica's role.
//!
//! A *turn* is one pass of the replica's actor over its pending events and requests. An event is *passive* if it only
//! reports that the log has accepted a proposal, or has flushed entries to disk.
//!
//! **Invariant:** a passive event triggers no turn unless something waits for it. It is handled by the next turn,
//! whatever causes that turn.

use crate::runtime::Wake;
use highwater_raft::{
    env::TaskGroup,
    group::{BarrierError, Event, Owner},
};
use parking_lot::Mutex;
use std::collections::VecDeque;

/// The queue of a replica's events: those from Raft, and those from the node and the replica's own tasks.
pub struct EventQueue {
    state: Mutex<Option<QueueState>>,
    wake: Wake,
    tasks: TaskGroup,
}

#[derive(Default)]
struct QueueState {
    events: VecDeque<ReplicaEvent>,
    /// The highest log index flushed to this replica's disk; `None` once a turn has taken the value.
    flushed: Option<u64>,
    /// Whether passive events trigger a turn.
    eager: bool,
}

pub(super) enum ReplicaEvent {
    Raft(Event),
    Barrier { round: u64, result: Result<u64, BarrierError> },
    Opened,
    Isolated { term: u64, isolated: bool },
    Resign { term: u64 },
    Close,
}

impl EventQueue {
    pub(super) fn new(wake: Wake, tasks: TaskGroup) -> Self {
        Self { state: Mutex::new(Some(QueueState::default())), wake, tasks }
    }

    pub(super) fn push(&self, event: ReplicaEvent) {
        // An event for a stopped replica is dropped outside of the lock, because the reply slots in it respond from
        // their `Drop`.
        let (discarded, needs_turn) = match (&mut *self.state.lock(), event) {
            (Some(state), ReplicaEvent::Raft(Event::Flushed { index })) => {
                state.flushed = state.flushed.max(Some(index));
                (None, state.eager)
            }
            (Some(state), event) => {
                let is_passive = matches!(event, ReplicaEvent::Raft(Event::HandedOver { .. }));
                state.events.push_back(event);
                (None, state.eager || !is_passive)
            }
            (None, event) => (Some(event), false),
        };

        drop(discarded);
        if needs_turn {
            self.wake.arm();
        }
    }

    /// Sets whether passive events trigger a turn, including those already queued.
    pub(super) fn set_wake_on_every_event(&self, eager: bool) {
        let missed = match &mut *self.state.lock() {
            Some(state) => {
                state.eager = eager;
                eager && (state.flushed.is_some() || !state.events.is_empty())
            }
            None => false,
        };
        if missed {
            self.wake.arm();
        }
    }

    pub(super) fn pop(&self) -> Option<ReplicaEvent> {
        self.state.lock().as_mut()?.events.pop_front()
    }

    /// Takes the highest index flushed to this replica's disk since the last call.
    pub(super) fn take_flushed_index(&self) -> Option<u64> {
        self.state.lock().as_mut()?.flushed.take()
    }

    /// Whether no event is queued.
    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().as_ref().is_none_or(|state| state.events.is_empty())
    }

    /// Drops the queued events and discards further ones.
    pub(super) fn shut_down(&self) {
        let remaining = self.state.lock().take();
        drop(remaining);
    }
}

impl Owner for EventQueue {
    fn event(&self, event: Event) {
        self.push(ReplicaEvent::Raft(event));
    }

    fn task_group(&self) -> Option<TaskGroup> {
        Some(self.tasks.clone())
    }
}
