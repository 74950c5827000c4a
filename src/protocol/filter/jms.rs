//! What a JMS message selector sees of a record: `JMS(condition)` evaluates its condition on this view of the headers.
//!
//! The AMQP gateway stores each property of a message as a header with a text value, and lists the types of those
//! that are not strings in [`header::TYPES`]. JMS's own fields are headers of their JMS names, except where the broker
//! has a header of the same meaning.

use super::{Properties, Value, value::parse_number};
use crate::types::{EXPIRY_HEADER, PRIORITY_HEADER, parse_priority};

/// The names of the headers that hold the parts of a JMS message.
pub mod header {
    /// Marks a record that was sent through AMQP, and holds what no other header does.
    pub const ENVELOPE: &str = "amqp-envelope";
    /// The AMQP types of the properties that are not strings: `count:int,price:double`.
    pub const TYPES: &str = "amqp-types";
    /// The property `priority`, whose own name the broker reserves.
    pub const PRIORITY_PROPERTY: &str = "amqp-priority-property";
    /// `NON_PERSISTENT`, or absent.
    pub const DELIVERY_MODE: &str = "JMSDeliveryMode";
    pub const TIMESTAMP: &str = "JMSTimestamp";
    pub const GROUP_SEQUENCE: &str = "JMSXGroupSeq";
}

/// Returns the names and types that the value of [`header::TYPES`] lists.
pub fn listed_types(list: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    str::from_utf8(list).unwrap_or_default().split(',').filter_map(|entry| entry.rsplit_once(':'))
}

/// Headers as the typed properties and fields of a JMS message.
pub(super) struct Message<'a>(pub(super) &'a dyn Properties);

impl Properties for Message<'_> {
    fn get(&self, name: &str) -> Value<'_> {
        let bytes = |name| self.0.get(name).bytes();
        let number = |name| bytes(name).and_then(parse_number);
        match name {
            "JMSPriority" => Value::Integer(parse_priority(bytes(PRIORITY_HEADER)).into()),
            "JMSExpiration" => number(EXPIRY_HEADER).unwrap_or(Value::Integer(0)),
            header::TIMESTAMP | header::GROUP_SEQUENCE => number(name).unwrap_or(Value::Null),
            header::DELIVERY_MODE if bytes(name).is_none() => Value::String("PERSISTENT"),
            PRIORITY_HEADER => self.property(header::PRIORITY_PROPERTY),
            _ => self.property(name),
        }
    }
}

impl Message<'_> {
    fn property(&self, name: &str) -> Value<'_> {
        let value = self.0.get(name);
        let Value::Untyped(bytes) = value else { return value };
        let list = self.0.get(header::TYPES).bytes().unwrap_or_default();
        let listed = listed_types(list).find(|(listed, _)| *listed == name).map(|(_, kind)| kind);

        let text = || str::from_utf8(bytes).ok();
        let typed = match listed {
            // The headers of other protocols have no types, so they keep the conversions of a filter.
            None if matches!(self.0.get(header::ENVELOPE), Value::Null) => None,
            None | Some("symbol") => text().map(Value::String),
            Some("binary") => None,
            Some("boolean") => value.to_boolean().map(Value::Boolean),
            Some("float" | "double") => text().and_then(|text| text.parse().ok()).map(Value::Float),
            Some(_) => parse_number(bytes),
        };
        typed.unwrap_or(value)
    }
}
