//! The error of a text that is not a valid filter.

use crate::advice::Advice;

/// Maximum number of characters that an error quotes from the filter.
const EXCERPT_CHARS_MAX: usize = 40;

/// A text is not a valid [`Filter`](super::Filter).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid filter at position {position}: {problem}")]
pub struct FilterError {
    position: usize,
    problem: Box<str>,
    advice: Box<str>,
}

impl FilterError {
    /// An error about the character that contains the byte `index` of `text`.
    pub(super) fn new(text: &str, index: usize, problem: impl Into<Box<str>>, advice: impl Into<Box<str>>) -> Self {
        let position = text.char_indices().take_while(|(start, first)| start + first.len_utf8() <= index).count() + 1;
        Self { position, problem: problem.into(), advice: advice.into() }
    }

    /// The position of the problem, in characters. The first character has position 1, and the end of the text is one
    /// past the last.
    pub fn position(&self) -> usize {
        self.position
    }
}

impl Advice for FilterError {
    fn advice(&self) -> String {
        self.advice.to_string()
    }
}

/// Shortens a part of a filter for a message, and escapes its control characters.
pub(super) fn excerpt(text: &str) -> String {
    let mut excerpt = String::new();
    for (index, character) in text.chars().enumerate() {
        match character {
            _ if index == EXCERPT_CHARS_MAX => return excerpt + "...",
            '\'' | '"' | '\\' => excerpt.push(character),
            _ => excerpt.extend(character.escape_debug()),
        }
    }
    excerpt
}
