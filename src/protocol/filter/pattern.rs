//! The patterns of `LIKE`, matched in time linear in the length of the text.
//!
//! A pattern is split at each `%`. Its first and last parts are anchored at the ends of the text. Each part between
//! them is matched at its leftmost position, which leaves the most text for the others, so nothing is tried twice.

use crate::limits;

/// The characters of a part of a pattern. `None` stands for `_`.
type Part = Vec<Option<char>>;

const _: () = assert!(limits::FILTER_WILDCARD_PART_CHARS_MAX <= u128::BITS as usize);

#[derive(Debug)]
pub(super) struct Pattern {
    prefix: Part,
    middle: Vec<Search>,
    /// `None` if the pattern has no `%`.
    suffix: Option<Part>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PatternError {
    /// The escape character is not followed by `%`, `_` or itself.
    InvalidEscape,
    /// A part between two `%` contains `_` and is longer than the limit.
    PartTooLong,
}

impl Pattern {
    pub(super) fn like(pattern: &str, escape: Option<char>) -> Result<Self, PatternError> {
        let mut parts = Vec::new();
        let mut part = Part::new();
        let mut characters = pattern.chars();
        while let Some(character) = characters.next() {
            match character {
                _ if Some(character) == escape => {
                    let escaped = characters.next().filter(|next| ['%', '_', character].contains(next));
                    part.push(Some(escaped.ok_or(PatternError::InvalidEscape)?));
                }
                '%' => parts.push(std::mem::take(&mut part)),
                '_' => part.push(None),
                _ => part.push(Some(character)),
            }
        }

        let mut parts = parts.into_iter();
        let Some(prefix) = parts.next() else { return Ok(Self { prefix: part, middle: Vec::new(), suffix: None }) };
        let middle = parts.filter(|part| !part.is_empty()).map(|part| Search::new(&part)).collect::<Result<_, _>>()?;
        Ok(Self { prefix, middle, suffix: Some(part) })
    }

    pub(super) fn starts_with(text: &str) -> Self {
        Self { prefix: text.chars().map(Some).collect(), middle: Vec::new(), suffix: Some(Part::new()) }
    }

    pub(super) fn ends_with(text: &str) -> Self {
        Self { prefix: Part::new(), middle: Vec::new(), suffix: Some(text.chars().map(Some).collect()) }
    }

    pub(super) fn contains(text: &str) -> Self {
        Self { prefix: Part::new(), middle: vec![Search::Literal(text.into())], suffix: Some(Part::new()) }
    }

    pub(super) fn matches(&self, text: &str) -> bool {
        let fits = |expected: &Option<char>, actual: Option<char>| actual.is_some() && expected.or(actual) == actual;
        let mut rest = text.chars();
        if !self.prefix.iter().all(|expected| fits(expected, rest.next())) {
            return false;
        }

        let Some(suffix) = &self.suffix else { return rest.next().is_none() };
        suffix.iter().rev().all(|expected| fits(expected, rest.next_back()))
            && self.middle.iter().try_fold(rest.as_str(), |rest, search| search.text_after_match(rest)).is_some()
    }
}

/// A part between two `%`.
#[derive(Debug)]
enum Search {
    Literal(Box<str>),
    /// A part with `_`, for the Shift-And algorithm: bit i of a mask stands for the part's character i.
    Wildcards {
        /// For each literal character, in sorted order, its positions.
        masks: Vec<(char, u128)>,
        /// The positions of `_`.
        any: u128,
        /// The last position.
        last: u128,
    },
}

impl Search {
    fn new(part: &[Option<char>]) -> Result<Self, PatternError> {
        if let Some(literal) = part.iter().copied().collect::<Option<String>>() {
            return Ok(Self::Literal(literal.into()));
        }
        if part.len() > limits::FILTER_WILDCARD_PART_CHARS_MAX {
            return Err(PatternError::PartTooLong);
        }

        let mut masks: Vec<(char, u128)> = Vec::new();
        let mut any = 0;
        for (position, expected) in part.iter().enumerate() {
            match *expected {
                None => any |= 1 << position,
                Some(character) => match masks.binary_search_by_key(&character, |(listed, _)| *listed) {
                    Ok(index) => masks[index].1 |= 1 << position,
                    Err(index) => masks.insert(index, (character, 1 << position)),
                },
            }
        }
        Ok(Self::Wildcards { masks, any, last: 1 << (part.len() - 1) })
    }

    /// Returns the text after the leftmost match.
    fn text_after_match<'a>(&self, text: &'a str) -> Option<&'a str> {
        let (masks, any, last) = match self {
            Self::Literal(literal) => return text.split_once(&**literal).map(|(_, after)| after),
            Self::Wildcards { masks, any, last } => (masks, any, last),
        };

        // Bit i is set while the last i + 1 characters match the start of the part.
        let mut matched = 0u128;
        let mut rest = text.chars();
        while matched & last == 0 {
            let character = rest.next()?;
            let index = masks.binary_search_by_key(&character, |(listed, _)| *listed);
            matched = ((matched << 1) | 1) & (any | index.map_or(0, |index| masks[index].1));
        }
        Some(rest.as_str())
    }
}
