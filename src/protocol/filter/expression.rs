//! The syntax tree of a filter, and its evaluation in three-valued logic.
//!
//! A chain of operators of one precedence is a single node, so the height of the tree depends only on the nesting,
//! which the parser limits. Evaluating and dropping a tree therefore need a bounded stack.

use super::{
    jms,
    pattern::Pattern,
    value::{Comparison, Operator, Properties, Value},
};

#[derive(Debug)]
pub(super) enum Expression {
    /// A number, a boolean or null.
    Constant(Value<'static>),
    String(Box<str>),
    Property(Box<str>),
    /// An operand, and the operations that are applied to it from left to right.
    Arithmetic(Box<Self>, Vec<(Operator, Self)>),
    Not(Box<Self>),
    And(Vec<Self>),
    Or(Vec<Self>),
    Compare(Comparison, Box<[Self; 2]>),
    /// A value, its lower bound and its upper bound.
    Between(Box<[Self; 3]>),
    In(Box<Self>, Box<List>),
    Like(Box<Self>, Box<Pattern>),
    IsNull(Box<Self>),
    /// A condition on the record as a JMS message.
    Jms(Box<Self>),
}

/// The literals of an `IN` list.
#[derive(Debug, Default)]
pub(super) struct List {
    /// Sorted, for binary search.
    pub(super) strings: Vec<Box<str>>,
    pub(super) constants: Vec<Value<'static>>,
}

impl Expression {
    /// Evaluates a condition. `None` is unknown.
    pub(super) fn test(&self, properties: &dyn Properties) -> Option<bool> {
        match self {
            Self::Not(operand) => operand.test(properties).map(|value| !value),
            Self::And(operands) => all(operands.iter().map(|operand| operand.test(properties))),
            Self::Or(operands) => any(operands.iter().map(|operand| operand.test(properties))),
            Self::Compare(comparison, operands) => {
                comparison.apply(operands[0].evaluate(properties), operands[1].evaluate(properties))
            }
            Self::Between(operands) => {
                let [value, low, high] = operands.each_ref().map(|operand| operand.evaluate(properties));
                all([Comparison::GreaterOrEqual.apply(value, low), Comparison::LessOrEqual.apply(value, high)])
            }
            Self::In(operand, list) => list.contains(operand.evaluate(properties)),
            Self::Like(operand, pattern) => match operand.evaluate(properties) {
                Value::Null => None,
                Value::String(text) => Some(pattern.matches(text)),
                Value::Untyped(bytes) => str::from_utf8(bytes).ok().map(|text| pattern.matches(text)),
                _ => Some(false),
            },
            Self::IsNull(operand) => Some(matches!(operand.evaluate(properties), Value::Null)),
            Self::Jms(condition) => condition.test(&jms::Message(properties)),
            Self::Constant(_) | Self::String(_) | Self::Property(_) | Self::Arithmetic(..) => {
                self.evaluate(properties).to_boolean()
            }
        }
    }

    fn evaluate<'a>(&'a self, properties: &'a dyn Properties) -> Value<'a> {
        match self {
            Self::Constant(value) => *value,
            Self::String(text) => Value::String(text),
            Self::Property(name) => properties.get(name),
            Self::Arithmetic(first, operations) => {
                operations.iter().fold(first.evaluate(properties), |result, (operator, operand)| {
                    operator.apply(result, operand.evaluate(properties))
                })
            }
            Self::Not(_)
            | Self::And(_)
            | Self::Or(_)
            | Self::Compare(..)
            | Self::Between(_)
            | Self::In(..)
            | Self::Like(..)
            | Self::IsNull(_)
            | Self::Jms(_) => self.test(properties).map_or(Value::Null, Value::Boolean),
        }
    }
}

impl List {
    fn contains(&self, value: Value<'_>) -> Option<bool> {
        if matches!(value, Value::Null) {
            return None;
        }
        let is_listed = |bytes: &[u8]| self.strings.binary_search_by(|listed| listed.as_bytes().cmp(bytes)).is_ok();
        if value.bytes().is_some_and(is_listed) {
            return Some(true);
        }
        // In JMS, a list has only strings, and says nothing about a value of another type.
        if self.constants.is_empty() && value.bytes().is_none() {
            return None;
        }
        any(self.constants.iter().map(|constant| Comparison::Equal.apply(value, *constant)))
    }
}

/// True if one condition is true; otherwise unknown if one is unknown.
fn any(conditions: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    let mut result = Some(false);
    for condition in conditions {
        match condition {
            Some(true) => return Some(true),
            Some(false) => {}
            None => result = None,
        }
    }
    result
}

/// False if one condition is false; otherwise unknown if one is unknown.
fn all(conditions: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    let negate = |condition: Option<bool>| condition.map(|value| !value);
    negate(any(conditions.into_iter().map(negate)))
}
