//! The queue of a replica's events. Any thread may push to it, and it outlives changes of the replica's role.
//!
//! A *turn* is one pass of the replica's actor over its pending events and requests. An event is *passive* if it only
//! reports that the log has accepted a proposal, or has flushed entries to disk.
//!
//! **Invariant:** a passive event triggers no turn unless something waits for it. It is handled by the next turn,
//! whatever causes that turn.

use crate::runtime::Wake;
use highwater_raft::group::{BarrierError, Event, Owner};
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;

/// The queue of a replica's events: those from Raft, and those from the node and the replica's own tasks.
pub struct EventQueue {
    notes: Mutex<Option<Notes>>,
    wake: Wake,
}

#[derive(Default)]
struct Notes {
    events: VecDeque<Note>,
    /// The highest log index flushed to this replica's disk; `None` once a turn has taken the value.
    flushed: Option<u64>,
    /// Whether passive events trigger a turn.
    eager: bool,
}

pub(super) enum Note {
    Raft(Event),
    Barrier { round: u64, result: Result<u64, BarrierError> },
    Opened,
    Deaf { term: u64, deaf: bool },
    Close,
}

impl EventQueue {
    pub(super) fn new(wake: Wake) -> Self {
        Self { notes: Mutex::new(Some(Notes::default())), wake }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Notes>> {
        self.notes.lock()
    }

    pub(super) fn push(&self, note: Note) {
        // An event for a stopped replica is dropped outside of the lock, because the reply slots in it respond from
        // their `Drop`.
        let (refused, wanted) = match (&mut *self.lock(), note) {
            (Some(notes), Note::Raft(Event::Flushed { index })) => {
                notes.flushed = notes.flushed.max(Some(index));
                (None, notes.eager)
            }
            (Some(notes), note) => {
                let calm = matches!(note, Note::Raft(Event::HandedOver { .. }));
                notes.events.push_back(note);
                (None, notes.eager || !calm)
            }
            (None, note) => (Some(note), false),
        };

        drop(refused);
        if wanted {
            self.wake.arm();
        }
    }

    /// Sets whether passive events trigger a turn, including those already queued.
    pub(super) fn be_eager(&self, eager: bool) {
        let missed = match &mut *self.lock() {
            Some(notes) => {
                notes.eager = eager;
                eager && (notes.flushed.is_some() || !notes.events.is_empty())
            }
            None => false,
        };
        if missed {
            self.wake.arm();
        }
    }

    pub(super) fn pop(&self) -> Option<Note> {
        self.lock().as_mut()?.events.pop_front()
    }

    /// Takes the highest index flushed to this replica's disk since the last call.
    pub(super) fn flushed(&self) -> Option<u64> {
        self.lock().as_mut()?.flushed.take()
    }

    /// Whether no event is queued.
    pub(super) fn is_empty(&self) -> bool {
        self.lock().as_ref().is_none_or(|notes| notes.events.is_empty())
    }

    pub(super) fn close(&self) {
        self.push(Note::Close);
    }

    /// Drops the queued events and discards further ones.
    pub(super) fn end(&self) {
        let rest = self.lock().take();
        drop(rest);
    }
}

impl Owner for EventQueue {
    fn event(&self, event: Event) {
        self.push(Note::Raft(event));
    }
}
