//! The values that filters compute with, and the rules for converting and comparing them.

use crate::batch::RecordHeader;
use std::cmp::Ordering;

/// Length of the longest text that is read as a number, in bytes, so that a conversion takes constant time.
const NUMBER_BYTES_MAX: usize = 64;

/// A source of named values for [`Filter::matches_properties`](super::Filter::matches_properties), such as the typed
/// properties of a JMS message.
pub trait Properties {
    /// Returns the value of this name, or [`Value::Null`] if there is none.
    fn get(&self, name: &str) -> Value<'_>;
}

/// The value of a property.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub enum Value<'a> {
    /// No value. Any comparison with it is unknown.
    Null,
    /// A boolean.
    Boolean(bool),
    /// An exact number. The type holds both `i64` and `u64`.
    Integer(i128),
    /// An approximate number.
    Float(f64),
    /// A string that is never converted: comparing it with a number or a boolean is false, as in JMS.
    String(&'a str),
    /// Bytes that take the type of what they are compared with, like the value of a record header. If they cannot be
    /// converted, the comparison is unknown.
    Untyped(&'a [u8]),
}

/// The headers of a record as untyped properties.
pub(super) struct Headers<'a>(pub(super) &'a [RecordHeader]);

impl Properties for Headers<'_> {
    fn get(&self, name: &str) -> Value<'_> {
        let header = self.0.iter().rfind(|header| header.name == name);
        header.and_then(|header| header.value.as_deref()).map_or(Value::Null, Value::Untyped)
    }
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Comparison {
    pub(super) fn is_equality(self) -> bool {
        matches!(self, Self::Equal | Self::NotEqual)
    }

    /// Compares two values. `None` is unknown.
    pub(super) fn apply(self, left: Value<'_>, right: Value<'_>) -> Option<bool> {
        let ordering = match (left.converted_for(right), right.converted_for(left)) {
            (Value::Null, _) | (_, Value::Null) => return None,
            (Value::Boolean(left), Value::Boolean(right)) if self.is_equality() => left.cmp(&right),
            (Value::Untyped(left), Value::Untyped(right)) => match (parse_number(left), parse_number(right)) {
                (Some(left), Some(right)) => return self.apply(left, right),
                _ => left.cmp(right),
            },
            (Value::Integer(left), Value::Integer(right)) => left.cmp(&right),
            (left, right) => match (left.bytes().zip(right.bytes()), left.float().zip(right.float())) {
                (Some((left, right)), _) => left.cmp(right),
                (_, Some((left, right))) => left.partial_cmp(&right)?,
                (None, None) => return Some(false),
            },
        };
        Some(self.holds_for(ordering))
    }

    fn holds_for(self, ordering: Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::NotEqual => ordering.is_ne(),
            Self::Less => ordering.is_lt(),
            Self::LessOrEqual => ordering.is_le(),
            Self::Greater => ordering.is_gt(),
            Self::GreaterOrEqual => ordering.is_ge(),
        }
    }
}

/// An arithmetic operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
}

impl Operator {
    /// Computes with two values. The result is null if one is not a number, on overflow and on division by zero.
    pub(super) fn apply(self, left: Value<'_>, right: Value<'_>) -> Value<'static> {
        let result = match (left.to_number(), right.to_number()) {
            (Value::Integer(left), Value::Integer(right)) => self.apply_to_integers(left, right).map(Value::Integer),
            (left, right) => {
                left.float().zip(right.float()).and_then(|(left, right)| self.apply_to_floats(left, right))
            }
        };
        result.unwrap_or(Value::Null)
    }

    fn apply_to_integers(self, left: i128, right: i128) -> Option<i128> {
        match self {
            Self::Add => left.checked_add(right),
            Self::Subtract => left.checked_sub(right),
            Self::Multiply => left.checked_mul(right),
            Self::Divide => left.checked_div(right),
        }
    }

    fn apply_to_floats(self, left: f64, right: f64) -> Option<Value<'static>> {
        finite(match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
        })
    }
}

impl<'a> Value<'a> {
    /// The value as a condition. `None` is unknown.
    pub(super) fn to_boolean(self) -> Option<bool> {
        match self {
            Self::Boolean(value) => Some(value),
            Self::Untyped(bytes) if bytes.eq_ignore_ascii_case(b"true") => Some(true),
            Self::Untyped(bytes) if bytes.eq_ignore_ascii_case(b"false") => Some(false),
            _ => None,
        }
    }

    /// The bytes of a string or of an untyped value.
    pub(super) fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Self::String(text) => Some(text.as_bytes()),
            Self::Untyped(bytes) => Some(bytes),
            _ => None,
        }
    }

    fn float(self) -> Option<f64> {
        match self {
            Self::Integer(value) => Some(value as f64),
            Self::Float(value) => Some(value),
            _ => None,
        }
    }

    fn to_number(self) -> Self {
        match self {
            Self::Integer(_) | Self::Float(_) => self,
            Self::Untyped(bytes) => parse_number(bytes).unwrap_or(Self::Null),
            _ => Self::Null,
        }
    }

    /// Converts an untyped value that is compared with a number or a boolean.
    fn converted_for(self, other: Value<'_>) -> Self {
        match (self, other) {
            (Self::Untyped(_), Value::Integer(_) | Value::Float(_)) => self.to_number(),
            (Self::Untyped(_), Value::Boolean(_)) => self.to_boolean().map_or(Self::Null, Self::Boolean),
            _ => self,
        }
    }
}

/// Reads a decimal number. An integer that is too large is not rounded to a float, which would make long ids equal.
pub(super) fn parse_number(bytes: &[u8]) -> Option<Value<'static>> {
    if bytes.len() > NUMBER_BYTES_MAX {
        return None;
    }
    let text = str::from_utf8(bytes).ok()?;
    match text.contains(['.', 'e', 'E']) {
        true => finite(text.parse().ok()?),
        false => text.parse().ok().map(Value::Integer),
    }
}

fn finite(value: f64) -> Option<Value<'static>> {
    value.is_finite().then_some(Value::Float(value))
}
