//! Filters that select records by their headers: SQL-92 conditions, in the grammar of JMS message selectors.
//!
//! ```
//! # use highwater_protocol::{batch::RecordHeader, filter::Filter};
//! let filter: Filter = "region IN ('eu', 'uk') AND amount > 100".parse()?;
//! assert!(filter.matches(&[RecordHeader::new("region", "eu"), RecordHeader::new("amount", "250")]));
//! assert!(!filter.matches(&[RecordHeader::new("region", "eu")]));
//! # Ok::<(), highwater_protocol::filter::FilterError>(())
//! ```
//!
//! `docs/reference/filters.md` describes the language. Filters come from clients, so their cost is bounded: the length,
//! nesting and number of terms are limited, evaluation does not allocate, and each term takes time linear in the size
//! of the record's headers.

mod error;
mod expression;
#[doc(hidden)]
pub mod jms;
mod lexer;
mod parser;
mod pattern;
#[cfg(test)]
mod tests;
mod value;

pub use error::FilterError;
pub use value::{Properties, Value};

use crate::batch::RecordHeader;
use lexer::Dialect;
use std::{fmt, str::FromStr, sync::Arc};

/// A condition on the headers of a record, such as `region = 'eu' AND amount > 100`. Cloning is cheap.
///
/// Create one with [`str::parse`]. It is displayed as the text that it was parsed from, and two filters are equal if
/// their texts are.
#[derive(Clone)]
pub struct Filter(Arc<Inner>);

struct Inner {
    text: Box<str>,
    parsed: parser::Parsed,
}

impl Filter {
    /// Parses a JMS message selector, which must not be blank.
    #[doc(hidden)]
    pub fn from_selector(text: &str) -> Result<Self, FilterError> {
        // The text must be valid alone, or it could close the parenthesis.
        parser::parse(text, Dialect::Selector)?;
        format!("JMS({text})").parse()
    }

    /// Whether the condition is true for a record with these headers. A condition that is unknown, for example because
    /// a header is missing, does not match. If a name occurs twice, its last value counts.
    pub fn matches(&self, headers: &[RecordHeader]) -> bool {
        self.matches_properties(&value::Headers(headers))
    }

    /// Whether the condition is true for any source of named values.
    pub fn matches_properties(&self, properties: &dyn Properties) -> bool {
        self.0.parsed.condition.test(properties) == Some(true)
    }

    /// The text that the filter was parsed from.
    pub fn as_str(&self) -> &str {
        &self.0.text
    }

    /// Describes a part of the filter that is valid but probably a mistake, such as `region = eu`, which compares two
    /// headers.
    pub fn warning(&self) -> Option<&str> {
        self.0.parsed.warning.as_deref()
    }

    /// The number of terms, at least 1. Evaluation takes time proportional to this times the size of the headers.
    #[doc(hidden)]
    pub fn cost(&self) -> usize {
        self.0.parsed.terms
    }
}

impl FromStr for Filter {
    type Err = FilterError;

    fn from_str(text: &str) -> Result<Self, FilterError> {
        let parsed = parser::parse(text, Dialect::Filter)?;
        Ok(Self(Arc::new(Inner { text: text.into(), parsed })))
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Filter").field(&self.as_str()).finish()
    }
}

impl PartialEq for Filter {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.as_str() == other.as_str()
    }
}

impl Eq for Filter {}
