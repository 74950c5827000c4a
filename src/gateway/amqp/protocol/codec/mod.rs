//! The AMQP type system.
//!
//! **Invariants**
//! - Decoding borrows from its input and never recurses: a list, map, array or described value stays encoded until the
//!   caller reads its items. Nesting therefore costs neither stack nor memory.
//! - Nothing is allocated by a length or count from the wire, only by the bytes that are present.

mod fields;
mod read;
mod write;

pub use fields::Fields;
pub(crate) use read::{Array, Decode, Described, List, Reader};
pub(crate) use write::{Encode, Symbols, Writer};

/// A value that borrows from its encoding.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Value<'a> {
    Null,
    Boolean(bool),
    Ubyte(u8),
    Ushort(u16),
    Uint(u32),
    Ulong(u64),
    Byte(i8),
    Short(i16),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    /// Milliseconds since 1970.
    Timestamp(i64),
    Uuid([u8; 16]),
    Binary(&'a [u8]),
    String(&'a str),
    Symbol(&'a str),
    List(List<'a>),
    /// Keys and values in turn.
    Map(List<'a>),
    Array(Array<'a>),
    Described(Described<'a>),
    /// A character or a decimal, with its format code.
    Opaque(u8, &'a [u8]),
}

impl<'a> Value<'a> {
    /// Returns the text of a string or a symbol.
    pub(crate) fn text(self) -> Option<&'a str> {
        match self {
            Self::String(text) | Self::Symbol(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the value of any integer type or of a timestamp.
    pub(crate) fn integer(self) -> Option<i128> {
        Some(match self {
            Self::Ubyte(value) => value.into(),
            Self::Ushort(value) => value.into(),
            Self::Uint(value) => value.into(),
            Self::Ulong(value) => value.into(),
            Self::Byte(value) => value.into(),
            Self::Short(value) => value.into(),
            Self::Int(value) => value.into(),
            Self::Long(value) | Self::Timestamp(value) => value.into(),
            _ => return None,
        })
    }
}

/// Format codes. The upper four bits give the width of the value, or of its size.
mod code {
    pub(super) const DESCRIBED: u8 = 0x00;
    pub(super) const NULL: u8 = 0x40;
    pub(super) const TRUE: u8 = 0x41;
    pub(super) const FALSE: u8 = 0x42;
    pub(super) const UINT_0: u8 = 0x43;
    pub(super) const ULONG_0: u8 = 0x44;
    pub(super) const LIST_0: u8 = 0x45;
    pub(super) const UBYTE: u8 = 0x50;
    pub(super) const BYTE: u8 = 0x51;
    pub(super) const SMALL_UINT: u8 = 0x52;
    pub(super) const SMALL_ULONG: u8 = 0x53;
    pub(super) const SMALL_INT: u8 = 0x54;
    pub(super) const SMALL_LONG: u8 = 0x55;
    pub(super) const BOOLEAN: u8 = 0x56;
    pub(super) const USHORT: u8 = 0x60;
    pub(super) const SHORT: u8 = 0x61;
    pub(super) const UINT: u8 = 0x70;
    pub(super) const INT: u8 = 0x71;
    pub(super) const FLOAT: u8 = 0x72;
    pub(super) const CHAR: u8 = 0x73;
    pub(super) const DECIMAL_32: u8 = 0x74;
    pub(super) const ULONG: u8 = 0x80;
    pub(super) const LONG: u8 = 0x81;
    pub(super) const DOUBLE: u8 = 0x82;
    pub(super) const TIMESTAMP: u8 = 0x83;
    pub(super) const DECIMAL_64: u8 = 0x84;
    pub(super) const DECIMAL_128: u8 = 0x94;
    pub(super) const UUID: u8 = 0x98;
    pub(super) const BINARY: u8 = 0xa0;
    pub(super) const STRING: u8 = 0xa1;
    pub(super) const SYMBOL: u8 = 0xa3;
    pub(super) const LIST: u8 = 0xc0;
    pub(super) const MAP: u8 = 0xc1;
    pub(super) const ARRAY: u8 = 0xe0;
    /// Set in the code of a variable-width type if its size and count have four bytes instead of one.
    pub(super) const WIDE: u8 = 0x10;
}

/// The descriptors of the described types that the gateway knows.
pub(crate) mod descriptor {
    /// Stands for a descriptor that has no known number.
    pub(crate) const UNKNOWN: u64 = u64::MAX;

    macro_rules! descriptors {
        ($($constant:ident = $number:literal, $name:literal;)*) => {
            $(pub(crate) const $constant: u64 = $number;)*

            /// Returns the number of a symbolic descriptor.
            pub(super) fn by_name(name: &str) -> u64 {
                match name {
                    $($name => $constant,)*
                    _ => UNKNOWN,
                }
            }
        };
    }

    descriptors! {
        OPEN = 0x10, "amqp:open:list";
        BEGIN = 0x11, "amqp:begin:list";
        ATTACH = 0x12, "amqp:attach:list";
        FLOW = 0x13, "amqp:flow:list";
        TRANSFER = 0x14, "amqp:transfer:list";
        DISPOSITION = 0x15, "amqp:disposition:list";
        DETACH = 0x16, "amqp:detach:list";
        END = 0x17, "amqp:end:list";
        CLOSE = 0x18, "amqp:close:list";
        ERROR = 0x1d, "amqp:error:list";
        RECEIVED = 0x23, "amqp:received:list";
        ACCEPTED = 0x24, "amqp:accepted:list";
        REJECTED = 0x25, "amqp:rejected:list";
        RELEASED = 0x26, "amqp:released:list";
        MODIFIED = 0x27, "amqp:modified:list";
        SOURCE = 0x28, "amqp:source:list";
        TARGET = 0x29, "amqp:target:list";
        COORDINATOR = 0x30, "amqp:coordinator:list";
        DECLARE = 0x31, "amqp:declare:list";
        DISCHARGE = 0x32, "amqp:discharge:list";
        DECLARED = 0x33, "amqp:declared:list";
        TRANSACTIONAL_STATE = 0x34, "amqp:transactional-state:list";
        SASL_MECHANISMS = 0x40, "amqp:sasl-mechanisms:list";
        SASL_INIT = 0x41, "amqp:sasl-init:list";
        SASL_CHALLENGE = 0x42, "amqp:sasl-challenge:list";
        SASL_RESPONSE = 0x43, "amqp:sasl-response:list";
        SASL_OUTCOME = 0x44, "amqp:sasl-outcome:list";
        HEADER = 0x70, "amqp:header:list";
        DELIVERY_ANNOTATIONS = 0x71, "amqp:delivery-annotations:map";
        MESSAGE_ANNOTATIONS = 0x72, "amqp:message-annotations:map";
        PROPERTIES = 0x73, "amqp:properties:list";
        APPLICATION_PROPERTIES = 0x74, "amqp:application-properties:map";
        DATA = 0x75, "amqp:data:binary";
        SEQUENCE = 0x76, "amqp:amqp-sequence:list";
        VALUE = 0x77, "amqp:amqp-value:*";
        FOOTER = 0x78, "amqp:footer:map";
        NO_LOCAL_FILTER = 0x0000_468c_0000_0003, "apache.org:no-local-filter:list";
        SELECTOR_FILTER = 0x0000_468c_0000_0004, "apache.org:selector-filter:string";
    }
}
