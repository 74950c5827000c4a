//! Advice on errors, for the person who reads them.
//!
//! Every public error enum of the workspace implements [`Advice`] by a `match` that names each variant, so that a new
//! variant does not compile without its advice. The errors of `highwater-raft` implement it in `raft.rs`, because that
//! crate cannot depend on this one.

#[cfg(feature = "node")]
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

/// Appends an error's advice to its message. A broker's error already has its advice, after a semicolon.
#[doc(hidden)]
pub fn message_with_advice(error: impl Advice + std::error::Error) -> String {
    match (format!("{error:#}"), error.advice()) {
        (text, _) if has_advice(&text) => text,
        // Nested brackets are hard to read.
        (text, advice) if advice.contains('(') => format!("{text}; {advice}"),
        (text, advice) => format!("{text} ({advice})"),
    }
}

/// Whether a message has advice after a semicolon. Semicolons in parentheses belong to details, such as a quoted cause.
fn has_advice(message: &str) -> bool {
    let mut prefixes = message.match_indices("; ").map(|(at, _)| &message[..at]);
    prefixes.any(|prefix| prefix.matches('(').count() == prefix.matches(')').count())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_text_after_semicolon_is_advice_unless_it_is_in_parentheses() {
        assert!(has_advice("topic t does not exist (node 1); create it"));
        assert!(!has_advice("delivery timed out (attempts: 3; last error: not the leader; refresh metadata)"));
    }
}
