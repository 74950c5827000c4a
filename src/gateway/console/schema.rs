//! The shapes of inputs and views. One declaration gives a struct, the checks of its JSON, and its OpenAPI schema.

use super::error::{Error, Result};
use highwater_protocol::types::units::Quantity;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The most characters of a client's text that an error repeats.
const QUOTED_CHARS_MAX: usize = 60;

/// The JSON form of a type.
pub(super) enum Shape {
    Boolean,
    Integer {
        min: i64,
        max: u64,
    },
    /// An integer, or a text with a unit.
    Quantity(Quantity),
    Number,
    Text,
    Nullable(Box<Shape>),
    List(Box<Shape>),
    Map(Box<Shape>),
    Object {
        name: &'static str,
        doc: &'static str,
        fields: Vec<Field>,
        is_input: bool,
    },
}

/// A field of a struct.
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) doc: &'static str,
    pub(super) shape: Shape,
}

/// A type with a JSON form.
pub(super) trait Schema {
    fn shape() -> Shape;
}

macro_rules! shapes {
    ($($type:ty $(where $item:ident)? => $shape:expr,)*) => {$(
        impl$(<$item: Schema>)? Schema for $type {
            fn shape() -> Shape {
                $shape
            }
        }
    )*};
}

shapes! {
    bool => Shape::Boolean,
    u32 => Shape::Integer { min: 0, max: u32::MAX.into() },
    u64 => Shape::Integer { min: 0, max: u64::MAX },
    i64 => Shape::Integer { min: i64::MIN, max: i64::MAX.unsigned_abs() },
    f64 => Shape::Number,
    String => Shape::Text,
    Option<T> where T => Shape::Nullable(Box::new(T::shape())),
    Vec<T> where T => Shape::List(Box::new(T::shape())),
    BTreeMap<String, T> where T => Shape::Map(Box::new(T::shape())),
}

macro_rules! structs {
    ($is_input:literal, #[$derive:meta], $(
        $(#[doc = $doc:literal])*
        struct $name:ident { $($(#[doc = $field_doc:literal])* $field:ident: $type:ty $(as $quantity:ident)?,)* }
    )*) => {$(
        $(#[doc = $doc])*
        #[derive(Clone, Debug, Default)]
        #[$derive]
        #[serde(default)]
        pub(crate) struct $name { $($(#[doc = $field_doc])* pub(crate) $field: $type,)* }

        impl $crate::console::schema::Schema for $name {
            fn shape() -> $crate::console::schema::Shape {
                $crate::console::schema::Shape::Object {
                    name: stringify!($name),
                    doc: concat!($($doc),*),
                    fields: vec![$(
                        $crate::console::schema::Field::of::<$type>(stringify!($field), concat!($($field_doc),*))
                            $(.measuring(highwater_protocol::types::units::Quantity::$quantity))?
                    ),*],
                    is_input: $is_input,
                }
            }
        }
    )*};
}

/// Declares the inputs of operations. Fields of text and numbers are required, unless they are `Option`s. An
/// `Option<u64> as Duration`, or as another [`Quantity`], also takes a text with a unit.
macro_rules! inputs {
    ($($structs:tt)*) => {
        $crate::console::schema::structs!(true, #[derive(serde::Serialize, serde::Deserialize)], $($structs)*);
    };
}

/// Declares the results of operations.
macro_rules! views {
    ($($structs:tt)*) => {
        $crate::console::schema::structs!(false, #[derive(serde::Serialize)], $($structs)*);
    };
}

pub(super) use {inputs, structs, views};

impl Field {
    pub(super) fn of<T: Schema>(name: &'static str, doc: &'static str) -> Self {
        Self { name, doc: doc.trim_start(), shape: T::shape() }
    }

    pub(super) fn measuring(self, quantity: Quantity) -> Self {
        Self { shape: Shape::Nullable(Box::new(Shape::Quantity(quantity))), ..self }
    }

    /// Whether an input must have this field.
    pub(super) fn is_required(&self) -> bool {
        matches!(self.shape, Shape::Integer { .. } | Shape::Number | Shape::Text | Shape::Object { .. })
    }
}

impl Shape {
    /// Returns the fields of a struct.
    pub(super) fn fields(&self) -> &[Field] {
        match self {
            Self::Object { fields, .. } => fields,
            _ => &[],
        }
    }

    /// Checks `value`, which errors call `path`, and converts its units.
    fn check(&self, value: &mut Value, path: &str) -> Result<()> {
        let child = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
        let expected = match (self, &mut *value) {
            (Self::Boolean, Value::Bool(_))
            | (Self::Number, Value::Number(_))
            | (Self::Text, Value::String(_))
            | (Self::Nullable(_), Value::Null) => return Ok(()),
            (Self::Nullable(shape), _) => return shape.check(value, path),
            (Self::List(shape), Value::Array(items)) => {
                let mut items = items.iter_mut().enumerate();
                return items.try_for_each(|(index, item)| shape.check(item, &format!("{path}[{index}]")));
            }
            (Self::Map(shape), Value::Object(items)) => {
                return items.iter_mut().try_for_each(|(name, item)| shape.check(item, &child(&shorten(name))));
            }
            (Self::Object { fields, .. }, Value::Object(items)) => {
                if let Some(name) = items.keys().find(|name| fields.iter().all(|field| field.name != *name)) {
                    let known: Vec<_> = fields.iter().map(|field| field.name).collect();
                    let advice = format!("the fields are: {}", known.join(", "));
                    return Err(Error::invalid(format!("unknown field {:?}", child(&shorten(name))), advice));
                }
                return fields.iter().try_for_each(|field| match items.get_mut(field.name) {
                    Some(item) => field.shape.check(item, &child(field.name)),
                    None if field.is_required() => {
                        Err(Error::invalid(format!("missing field {:?}", child(field.name)), field.doc))
                    }
                    None => Ok(()),
                });
            }
            (Self::Integer { min, max }, _) => match (value.as_u64(), value.as_i64()) {
                (Some(number), _) if number <= *max => return Ok(()),
                (None, Some(number)) if number >= *min => return Ok(()),
                _ => format!("an integer from {min} to {max}"),
            },
            (Self::Quantity(quantity), _) => match value.as_u64().or_else(|| quantity.parse(value.as_str()?).ok()) {
                Some(number) => {
                    *value = number.into();
                    return Ok(());
                }
                None => quantity.expected().0.into(),
            },
            (Self::Boolean, _) => "true or false".into(),
            (Self::Number, _) => "a number".into(),
            (Self::Text, _) => "a string".into(),
            (Self::List(_), _) => "an array".into(),
            (Self::Map(_) | Self::Object { .. }, _) => "an object".into(),
        };
        Err(Error::invalid(format!("invalid {path}: {}", shorten(&value.to_string())), format!("use {expected}")))
    }

    /// Converts the text of a parameter. Text that does not fit stays text, which the check then rejects.
    fn parse(&self, text: String) -> Value {
        match (self, text.as_str()) {
            (Self::Nullable(shape) | Self::List(shape), _) => shape.parse(text),
            (Self::Boolean, "true" | "on" | "1") => true.into(),
            (Self::Boolean, "false" | "off" | "0") => false.into(),
            (Self::Integer { .. } | Self::Number, _) => text.trim().parse().map_or(Value::String(text), Value::Number),
            _ => text.into(),
        }
    }

    /// Adds the parameters of a path, a query or a form to the fields of an input. Empty values count as absent.
    pub(super) fn add_pairs(&self, input: &mut Map<String, Value>, pairs: impl IntoIterator<Item = (String, String)>) {
        for (name, text) in pairs.into_iter().filter(|(_, text)| !text.is_empty()) {
            let shape = self.fields().iter().find(|field| field.name == name).map_or(&Self::Text, |field| &field.shape);
            let value = shape.parse(text);
            match (shape, input.get_mut(&name)) {
                (Self::List(_), Some(Value::Array(items))) => items.push(value),
                (Self::List(_), _) => _ = input.insert(name, vec![value].into()),
                _ => _ = input.insert(name, value),
            }
        }
    }

    /// Checks an input, and converts it to the type of this shape.
    pub(super) fn decode<T: DeserializeOwned>(&self, input: Map<String, Value>) -> Result<T> {
        let mut input = Value::Object(input);
        self.check(&mut input, "")?;
        serde_json::from_value(input).map_err(|error| Error::invalid(error.to_string(), "correct the request"))
    }
}

/// Builds an input from the pairs of a query or a form, which may have other fields too.
pub(super) fn from_pairs<T: Schema + DeserializeOwned>(pairs: impl IntoIterator<Item = (String, String)>) -> Result<T> {
    let shape = T::shape();
    let mut input = Map::new();
    let is_known = |(name, _): &(String, String)| shape.fields().iter().any(|field| field.name == name);
    shape.add_pairs(&mut input, pairs.into_iter().filter(is_known));
    shape.decode(input)
}

/// Cuts a client's text for an error message.
pub(super) fn shorten(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
