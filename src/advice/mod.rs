//! Advice on errors, for the person who reads them.
//!
//! Every public error enum of the workspace implements [`Advice`] by a `match` that names each variant, so that a new
//! variant does not compile without its advice. The errors of `highwater-raft` implement it in `raft.rs`, because that
//! crate cannot depend on this one.

#[cfg(feature = "node-core")]
mod raft;

use crate::types::{NAME_BYTES_MAX, NameError};

/// A program's next step after an error.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaction {
    /// The same request may succeed later, at the same node.
    Retry {
        /// How long to wait first, in milliseconds.
        after_ms: u32,
    },
    /// The same request may succeed elsewhere: find the leader (or the consumer group's coordinator) again, then retry.
    Refresh,
    /// The request itself is wrong or not allowed: it will never succeed unchanged.
    Reject,
    /// The caller must stop: continuing would give wrong results or lose data.
    Stop,
}

impl Reaction {
    /// Whether sending the same request again can help.
    pub const fn is_retriable(self) -> bool {
        matches!(self, Self::Retry { .. } | Self::Refresh)
    }
}

/// Advice on what to do about an error. Every error type implements it; the error's `Display` says what happened.
pub trait Advice {
    /// Returns the next step for the program that got the error.
    #[doc(hidden)]
    fn reaction(&self) -> Reaction {
        Reaction::Reject
    }
    /// Returns the next step for a human reader: one sentence that begins with a verb and has no full stop.
    fn advice(&self) -> String;
}

impl Advice for NameError {
    fn advice(&self) -> String {
        match self {
            Self::Empty { what } => format!("specify a {what} name"),
            Self::TooLong { what, .. } => format!("choose a {what} name of at most {NAME_BYTES_MAX} bytes"),
            Self::Character { what, .. } => format!("use only letters, digits, '.', '_' and '-' in the {what} name"),
            Self::Reserved { what, .. } => format!("choose another {what} name"),
        }
    }
}
